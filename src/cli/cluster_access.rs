//! The options and credentials of the commands that work through a kubeconfig.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgMatches, ValueHint, value_parser};
use sampan_client::HttpsTransport;
use sampan_client::kubeconfig::{Connection, KubeconfigError};
use sampan_compose::commands::ClusterAccess;
use sampan_config::Settings;
use sampan_diagnose::kind::check_name;
use sampan_diagnose::{LocalNode, Source};
use sampan_net::{TcpDialer, Trust};

use crate::options::{Installation, local_command};

const KUBECONFIG: &str = "kubeconfig";
const CONTEXT: &str = "context";
const DATA_DIR: &str = "data-dir";
const TIMEOUT: &str = "timeout";
const MAX_TIMEOUT: Duration = Duration::from_secs(600);
pub(crate) const NAMESPACE: &str = "namespace";

fn option(name: &'static str, value: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value)
}

pub(crate) fn kubeconfig_arguments() -> [Arg; 2] {
    [
        option(KUBECONFIG, "FILE")
            .value_hint(ValueHint::FilePath)
            .value_parser(value_parser!(PathBuf))
            .help(
                "Kubeconfig to use [env: KUBECONFIG] [default: this server's, else ~/.kube/config]",
            ),
        option(CONTEXT, "NAME").help("Context of the kubeconfig [default: its current one]"),
    ]
}

pub(crate) fn arguments() -> [Arg; 5] {
    let [kubeconfig, context] = kubeconfig_arguments();
    [
        option(NAMESPACE, "NAMESPACE")
            .short('n')
            .value_parser(|text: &str| check_name(text).map(str::to_owned))
            .help("The namespace [default: the kubeconfig context's if you name an object, otherwise all namespaces]"),
        kubeconfig,
        context,
        option(DATA_DIR, "DIR")
            .value_hint(ValueHint::DirPath)
            .help("Data directory of this machine's server or agent [default: the installed one]"),
        option(TIMEOUT, "DURATION")
            .value_parser(parse_timeout)
            .default_value("2s")
            .help("How long the API server or a kubelet may take to respond"),
    ]
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let parsed = sampan_config::units::duration(text);
    let valid = parsed.filter(|timeout| !timeout.is_zero() && *timeout <= MAX_TIMEOUT);
    valid.ok_or_else(|| "expected a duration up to 10m, such as 5s".to_owned())
}

pub(crate) struct Access {
    pub(crate) source: Source,
    /// Of the kubeconfig's context.
    pub(crate) default_namespace: String,
}

impl Access {
    pub(crate) fn of(matches: &ArgMatches) -> anyhow::Result<Self> {
        let data_dir = matches.get_one::<String>(DATA_DIR);
        let flag = data_dir.map(|directory| format!("--{DATA_DIR}={directory}"));
        let words = ["why".to_owned()].into_iter().chain(flag);
        let installed = local_command("why", &[]).try_get_matches_from(words)?;
        let settings = Installation::of(&installed)?.settings;
        if settings.is_trial {
            crate::print::warn(
                "sampan: warning: this machine holds a trial restore, in which no node reports and no Pod runs; that says nothing about the real cluster",
            );
        }
        let context = matches.get_one::<String>(CONTEXT).map(String::as_str);
        let connection = Connection::load(&kubeconfigs(matches, &settings), context)?;
        let timeout = matches.get_one(TIMEOUT).copied().unwrap_or(MAX_TIMEOUT);
        let namespace = connection.namespace.as_deref().unwrap_or("default");
        Ok(Self {
            default_namespace: check_name(namespace)?.to_owned(),
            source: Source::new(
                &connection,
                &connection.credentials()?,
                local_node(&settings, &connection),
                timeout,
            )?,
        })
    }
}

/// For a command that has [`kubeconfig_arguments`] and also works on a server's files: the kubeconfig to go through instead.
pub(crate) fn remote(matches: &ArgMatches) -> anyhow::Result<Option<Connection>> {
    let settings = Installation::of(matches)?.settings;
    let paths = kubeconfigs(matches, &settings);
    let context = matches.get_one::<String>(CONTEXT).map(String::as_str);
    if matches.contains_id(KUBECONFIG) || context.is_some() {
        return Ok(Some(Connection::load(&paths, context)?));
    }
    // Without any kubeconfig, the local command works or says what is missing.
    if matches.contains_id(DATA_DIR) || !paths.iter().any(|path| std::fs::File::open(path).is_ok())
    {
        return Ok(None);
    }

    // Only `KUBECONFIG` leads root on a server to another cluster.
    let is_on_server = settings.server_dir().join("tls/client-admin.key").exists();
    if is_on_server && std::env::var_os("KUBECONFIG").is_none_or(|list| list.is_empty()) {
        return Ok(None);
    }
    let connection = Connection::load(&paths, None)?;
    let is_own = local_node(&settings, &connection).is_some_and(|node| node.is_server);
    Ok((!is_own).then_some(connection))
}

/// Connects as the kubeconfig's user. `command` goes into the user agent.
pub(crate) fn transport(connection: &Connection, command: &str) -> anyhow::Result<HttpsTransport> {
    Ok(HttpsTransport::with_servers(
        vec![connection.server.clone()],
        connection.trust.clone(),
        &connection.credentials()?,
        &format!("sampan-{command}"),
        Arc::new(TcpDialer),
    )?)
}

/// The settings of this machine, for a command without options of the installation.
pub(crate) fn installed_settings() -> anyhow::Result<Settings> {
    let matches = local_command("sampan", &[]).try_get_matches_from(["sampan"])?;
    Ok(Installation::of(&matches)?.settings)
}

/// The cluster that the [`kubeconfig_arguments`] of `sampan compose` choose.
pub(crate) fn for_compose(matches: &ArgMatches) -> anyhow::Result<ClusterAccess> {
    let settings = installed_settings()?;
    let context = matches.get_one::<String>(CONTEXT).map(String::as_str);
    let connection = Connection::load(&kubeconfigs(matches, &settings), context).map_err(
        |error| match &error {
            KubeconfigError::Read(_, cause) => {
                anyhow::anyhow!("{error}; {}", kubeconfig_advice(cause))
            }
            _ => error.into(),
        },
    )?;
    let local = local_node(&settings, &connection);
    if local.is_some() {
        crate::connection::refuse_trial(&settings)?;
    }
    Ok(ClusterAccess {
        transport: transport(&connection, "compose")?,
        server: connection.server,
        local,
        settings,
    })
}

/// What to do about a kubeconfig that cannot be read.
pub(crate) fn kubeconfig_advice(error: &std::io::Error) -> &'static str {
    if error.kind() == std::io::ErrorKind::PermissionDenied {
        "run this on a server with sudo, or set KUBECONFIG"
    } else {
        "run this on a server once it has started (see `sampan status`), or set KUBECONFIG"
    }
}

/// The flags that lead kubectl to the same cluster. It finds a list of files in `KUBECONFIG` by itself.
pub(crate) fn kubectl_flags(matches: &ArgMatches) -> anyhow::Result<Vec<OsString>> {
    let mut flags = Vec::new();
    if let [path] = &kubeconfigs(matches, &installed_settings()?)[..] {
        flags.extend(["--kubeconfig".into(), path.into()]);
    }
    if let Some(context) = matches.get_one::<String>(CONTEXT) {
        flags.push(format!("--context={context}").into());
    }
    Ok(flags)
}

fn kubeconfigs(matches: &ArgMatches, settings: &Settings) -> Vec<PathBuf> {
    if let Some(path) = matches.get_one::<PathBuf>(KUBECONFIG) {
        return vec![path.clone()];
    }
    if let Some(list) = std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        let paths = std::env::split_paths(&list);
        return paths.filter(|path| !path.as_os_str().is_empty()).collect();
    }
    let own = &settings.write_kubeconfig;
    let home = std::env::home_dir().map(|home| home.join(".kube/config"));
    let home = home.filter(|path| std::fs::File::open(own).is_err() && path.exists());
    vec![home.unwrap_or_else(|| own.clone())]
}

/// This machine, if the kubeconfig trusts the CA of the cluster that it belongs to.
fn local_node(settings: &Settings, connection: &Connection) -> Option<LocalNode> {
    let Trust::Authorities(trusted) = &connection.trust else {
        return None;
    };
    let has_ca = |directory: PathBuf| {
        let own = std::fs::read_to_string(directory.join("tls/server-ca.crt"));
        own.is_ok_and(|own| !own.trim().is_empty() && trusted.contains(own.trim()))
    };
    let is_server = has_ca(settings.server_dir());
    (is_server || has_ca(settings.agent_dir())).then(|| LocalNode {
        name: sampan_data_dir::stored_node_name(settings),
        data_dir: settings.data_dir.clone(),
        is_server,
    })
}
