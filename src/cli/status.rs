//! `sampan status`: reports the readiness of the server and all nodes, or on an agent that of its own node.

pub(crate) mod brief;
mod output;
mod remote;
mod traffic;

use std::io::{ErrorKind, IsTerminal as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use clap::{Arg, ArgAction, ArgMatches, Command};
use k8s_openapi::api::core::v1::Node;
use sampan_check::Probes;
use sampan_client::{Client, Credentials, HttpsTransport, ListParams};
use sampan_cluster::tunnel::{self, TunnelList};
use sampan_config::Settings;
use sampan_daemon::components::{Disabled, tunnel_status};
use sampan_diagnose::disk::largest_paths;
use sampan_net::{TcpDialer, Trust};
use sampan_pki::{CertificateInfo, Identity, PrivateKey};
use sampan_reasons::status::{NODE_LINE, NOT_INSTALLED, SERVER_LINE};
use sampan_reboot::command as reboot;
use sampan_util::disk;
use serde_json::json;

use self::output::Output;
use crate::format;
use crate::options::{Installation, local_command};
use crate::{print, problems};

const QUIET: &str = "quiet";

/// Options that locate the server and say whether it has a node.
const SHOWN_OPTIONS: &[&str] = &[
    "data-dir",
    "bind-address",
    "https-listen-port",
    "disable-agent",
];

pub(crate) fn cli() -> Command {
    format::with_json(local_command("status", SHOWN_OPTIONS))
        .about("Show whether the server and the nodes are ready")
.long_about("Show whether the server and the nodes are ready, what `sampan check` finds on this machine, and on a server the problems of the cluster. Through a kubeconfig, it shows only the cluster's part")
        .arg(
            Arg::new(QUIET)
                .long(QUIET)
                .action(ArgAction::SetTrue)
                .help("Only set the exit code; in a script, also print the reason for a failure to standard error"),
        )
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let is_quiet = matches.get_flag(QUIET);
    let mut out = Output::new(format::is_json(matches) && !is_quiet);
    let result = match crate::remote::current() {
        Some(cluster) => crate::connection::block_on(remote::report(cluster, is_quiet, &mut out)),
        None => {
            let installation = Installation::of(matches)?;
            anyhow::ensure!(
                !sampan_check::needs_root(&installation.settings),
                "only root can read the state of this machine: run `sudo sampan status`"
            );
            report(installation, is_quiet, &mut out)
        }
    };
    out.finish(&result);
    // Installers of all versions poll with --quiet, and show why they still wait.
    if is_quiet && std::io::stderr().is_terminal() {
        return result.map_err(|_| crate::Reported.into());
    }
    result
}

fn report(installation: Installation, is_quiet: bool, out: &mut Output) -> anyhow::Result<()> {
    let Installation { settings, problems } = installation;
    for problem in problems.iter().filter(|_| !is_quiet) {
        print::warn(format_args!("sampan: warning: {problem}"));
    }
    if !is_quiet && settings.is_trial {
        let lines = crate::restore::trial::status(&settings.data_dir);
        out.say_all(lines);
    }
    if let Some(problem) = sampan_check::stopped(&settings) {
        anyhow::bail!(problem);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let is_disabled = Disabled::lookup(&settings);
    // Scripts poll until the node is ready. They should not wait for what can only add warnings then.
    let (probes, list) = match is_quiet {
        true => (Probes::default(), Ok(Default::default())),
        false => runtime.block_on(async {
            tokio::join!(
                Probes::run(&settings, &is_disabled, sampan_check::ProbeScope::Home),
                problems::fetch(&settings)
            )
        }),
    };
    let scan = (!is_quiet).then_some(largest_paths as sampan_check::DiskScanner);
    let checked = sampan_check::run(&settings, &is_disabled, &probes, scan);

    let ready_word = (!is_quiet).then(|| problems::ready(&list, &checked));
    let ready = runtime.block_on(show_readiness(&settings, ready_word, out));
    // A scan of the disk may still run.
    runtime.shutdown_background();
    if !is_quiet {
        out.record(problems::to_json(&list, &checked));
        let disabled = Disabled::in_effect(&settings);
        for component in disabled.names() {
            out.say(format_args!("{component}: disabled"));
        }
        let errors = sampan_daemon::manifest_errors(&settings.server_dir());
        for error in errors.iter().filter(|_| !disabled.contains("manifests")) {
            out.say(format_args!("manifests: {error}"));
        }
        out.say_all(&checked.findings);
        let node = sampan_data_dir::stored_node_name(&settings).unwrap_or_default();
        out.say_all(problems::lines(&list, &node, &checked, out.is_brief()));
    }
    ready?;
    match checked.errors().next() {
        Some(first) => anyhow::bail!("the check of this machine failed: {}", first.subject),
        None => Ok(()),
    }
}

/// Fails unless the server and this machine's node are ready. Without a word for that state, it prints nothing.
async fn show_readiness(
    settings: &Settings,
    ready_word: Option<&str>,
    out: &mut Output,
) -> anyhow::Result<()> {
    let is_quiet = ready_word.is_none();
    if let Some(problem) = sampan_check::waiting(settings) {
        anyhow::bail!(problem);
    }
    let client_config = ClientConfig::of(settings)?;
    // Before readiness: without a quorum this is the explanation. If the server is down, the next request says so.
    if !is_quiet && !client_config.is_agent {
        let members = crate::member::list(&client_config.transport("sampan-status")?).await;
        out.record(json!({"members": members.as_ref().ok()}));
        out.say_all(crate::member::status(&members.unwrap_or_default()));
    }
    if settings.witness {
        let ready = client_config
            .transport("sampan-status")?
            .get_path("/readyz")
            .await;
        ready
            .context("the witness is not ready: it has no quorum, or cannot write; see its log")?;
        if !is_quiet {
            out.say("witness: ready");
        }
        return Ok(());
    }
    let shows_tunnels = !is_quiet && !Disabled::in_effect(settings).contains("tunnel");
    if shows_tunnels && !settings.disable_agent {
        out.say_all(tunnel_status(settings));
    }
    let (health, nodes) = fetch_health(&client_config).await?;
    if settings.is_trial {
        // Its nodes and backups are the real cluster's.
        ready_word.inspect(|word| out.say(format_args!("{SERVER_LINE}{word}")));
        return Ok(());
    }
    if let Some(why) = (health.lines()).find_map(|line| line.strip_prefix("[-]etcd-quota failed: "))
    {
        anyhow::bail!("the store does not accept writes: {why}");
    }
    let own = LocalNode {
        name: sampan_data_dir::stored_node_name(settings),
        since: sampan_check::running_since(settings),
    };
    let report = Report::of(&health, &nodes, &own, ready_word.unwrap_or_default());
    if !is_quiet {
        show_nodes(&report, &nodes, ready_word.unwrap_or_default(), out);
    }
    if !is_quiet {
        let client = Client::new(Arc::new(client_config.transport("sampan-status")?));
        let links = traffic::lines(&client, &nodes, client_config.is_agent).await;
        out.say_first(links, "links");
    }
    // A server that has not been restarted since an upgrade has no such list.
    if shows_tunnels
        && !client_config.is_agent
        && let Ok(tunnels) = list_tunnels(&client_config).await
    {
        out.say_first(tunnel_lines(&tunnels, &nodes, &own), "tunnels");
    }
    if !is_quiet && !client_config.is_agent {
        let client = sampan_client::Client::new(std::sync::Arc::new(
            client_config.transport("sampan-status")?,
        ));
        let identities = crate::node::status(&client, settings).await;
        out.say_all(identities);
        out.say_all(reboot::status(&client).await);
        let rotation = crate::certificate::unfinished_rotation(settings);
        if let Some(line) = rotation.unwrap_or_else(|error| Some(format!("unknown: {error:#}"))) {
            out.say(format_args!("certificates: {line}"));
        }
        show_backups(client, settings, out).await;
    }
    if !settings.disable_agent && !report.is_ready {
        anyhow::bail!("the node of this machine is not ready");
    }
    Ok(())
}

fn show_nodes(report: &Report, nodes: &[Node], ready_word: &str, out: &mut Output) {
    out.record(json!({"nodes": Vec::from_iter(nodes.iter().map(crate::node::list::to_json))}));
    if out.is_brief() {
        out.say_all(brief::nodes(report.lines.clone(), ready_word));
    } else {
        out.say_all(&report.lines);
    }
    out.say_all(crate::version_floor::status(nodes));
    let reboots = nodes.iter().filter_map(reboot::pending);
    out.say_first(reboots.collect(), "pending reboots");
}

async fn show_backups(client: Client, settings: &Settings, out: &mut Output) {
    match crate::volume::status(client, settings, out.is_brief()).await {
        Ok(lines) => out.say_all(lines),
        Err(error) => out.say(format_args!("backup: unknown: {error:#}")),
    }
}

/// The node of this machine.
#[derive(Default)]
struct LocalNode {
    /// `None` before its first start.
    name: Option<String>,
    /// When the running process started, in seconds since 1970. An older Node status is stale.
    since: Option<i64>,
}

/// This machine's API endpoints and credentials: the administrator's on a server, the node's on an agent.
pub(crate) struct ClientConfig {
    servers: Vec<String>,
    identity: Identity,
    trust: Trust,
    /// The only Node that a node may read.
    node: Option<String>,
    is_agent: bool,
}

/// A file of the node. The error is a [`disk::Error`] if the file is at fault, and not the caller.
fn read_own_file(path: &Path) -> anyhow::Result<String> {
    std::fs::read_to_string(path).or_else(|cause| match cause.kind() {
        ErrorKind::PermissionDenied => Err(anyhow::anyhow!(
            "run this with sudo: only root can read {}",
            path.display()
        )),
        ErrorKind::NotFound | ErrorKind::NotADirectory => {
            Err(cause).context(NOT_INSTALLED.format([&path.display()]))
        }
        _ => Err(disk::Error::unreadable(path, cause).into()),
    })
}

/// Like [`read_own_file`], for a key or certificate that `parse` must accept.
fn read_pem<T>(
    path: &Path,
    parse: fn(&str) -> Result<T, sampan_pki::Error>,
) -> anyhow::Result<String> {
    let text = read_own_file(path)?;
    parse(&text).map_err(|error| disk::Error::damaged(path, error))?;
    Ok(text)
}

impl ClientConfig {
    pub(crate) fn of(settings: &Settings) -> anyhow::Result<Self> {
        Self::with_agent_identity(settings, "client-kubelet")
    }

    /// On an agent it uses the certificate of this name; on a server always the administrator's.
    pub(crate) fn with_agent_identity(settings: &Settings, name: &str) -> anyhow::Result<Self> {
        if settings.witness {
            return Ok(Self {
                servers: vec![settings.local_url()],
                identity: sampan_daemon::witness::client_identity(settings)?,
                // On this machine, and nothing secret is sent: its certificate lasts one year, and is made at its start.
                trust: Trust::Anything,
                node: None,
                is_agent: false,
            });
        }
        let agent = settings.agent_dir().join("tls");
        let server = settings.server_dir().join("tls");
        let is_agent = !server.exists() && agent.exists();
        let (directory, name) = match is_agent {
            true => (agent, name),
            false => (server, "client-admin"),
        };
        anyhow::ensure!(
            !is_agent || !matches!(directory.join("client-kubelet.crt").try_exists(), Ok(false)),
            "this machine has not joined its cluster yet"
        );
        let certificate = |name: &str| read_pem(&directory.join(name), CertificateInfo::from_pem);
        let identity = Identity {
            certificate_pem: certificate(&format!("{name}.crt"))?,
            key_pem: read_pem(&directory.join(format!("{name}.key")), PrivateKey::from_pem)?,
        };
        let trust = Trust::Authorities(certificate("server-ca.crt")?);
        if !is_agent {
            return Ok(Self {
                servers: vec![settings.local_url()],
                identity,
                trust,
                node: None,
                is_agent,
            });
        }
        let servers = directory.join("servers.json");
        Ok(Self {
            servers: serde_json::from_str(&read_own_file(&servers)?)
                .map_err(|error| disk::Error::damaged(&servers, error))?,
            node: sampan_data_dir::stored_node_name(settings),
            is_agent,
            identity,
            trust,
        })
    }

    /// The same credentials, for the server at `address`.
    pub(crate) fn at(self, address: &str) -> Self {
        let servers = vec![format!("https://{address}")];
        Self { servers, ..self }
    }

    pub(crate) fn is_agent(&self) -> bool {
        self.is_agent
    }

    pub(crate) fn transport(&self, user_agent: &str) -> anyhow::Result<HttpsTransport> {
        Ok(HttpsTransport::with_servers(
            self.servers.clone(),
            self.trust.clone(),
            &Credentials::Certificate(self.identity.clone()),
            user_agent,
            Arc::new(TcpDialer),
        )?)
    }
}

/// The server's verbose `/readyz` response, and the nodes.
async fn fetch_health(client_config: &ClientConfig) -> anyhow::Result<(String, Vec<Node>)> {
    let transport = client_config.transport("sampan-status")?;
    let health = readiness_checks(&transport, &client_config.servers.join(", ")).await?;
    let client = Client::new(Arc::new(transport));
    let nodes = match &client_config.node {
        Some(name) => vec![client.get(None, name).await.map_err(|error| {
            if error.is_not_found() {
                anyhow::anyhow!(
                    "the node {name} has not registered yet. If it was deleted, it registers again within five minutes, or at once when sampan is restarted"
                )
            } else {
                error.into()
            }
        })?],
        None => client.list(None, &ListParams::default()).await?,
    };
    Ok((health, nodes))
}

/// The verbose `/readyz` response of the server at `address`. Fails unless that is ready.
async fn readiness_checks(transport: &HttpsTransport, address: &str) -> anyhow::Result<String> {
    let health = match transport.get_path("/readyz?verbose").await {
        Ok(health) => health,
        Err(error) => {
            let mut summary = format!("the server at {address} is not ready");
            // The list withholds the reasons; a check's own route has them.
            let has_failed = |check: &&str| error.to_string().contains(&format!("[-]{check}"));
            if let Some(check) = ["raft", "etcd-readiness"].into_iter().find(has_failed)
                && let Err(why) = transport.get_path(&format!("/readyz/{check}")).await
                && let Some((_, reason)) = why.to_string().rsplit_once("error: ")
            {
                summary = format!("{summary}: {}\nall checks", reason.trim());
            }
            return Err(error).context(summary);
        }
    };
    Ok(String::from_utf8_lossy(&health).into_owned())
}

async fn list_tunnels(client_config: &ClientConfig) -> anyhow::Result<TunnelList> {
    let transport = client_config.transport("sampan-status")?;
    Ok(serde_json::from_slice(
        &transport.get_path(tunnel::PATH).await?,
    )?)
}

/// How this server reaches each of the other nodes.
fn tunnel_lines(tunnels: &TunnelList, nodes: &[Node], own: &LocalNode) -> Vec<String> {
    let names = nodes.iter().filter_map(|node| node.metadata.name.as_ref());
    let line = |name: &String| match tunnels.nodes.get(name) {
        Some(from) => format!("tunnel from {name}: connected ({})", from.ip()),
        None => format!("tunnel from {name}: none; its kubelet and Pods are dialed directly"),
    };
    let others = names.filter(|name| Some(*name) != own.name.as_ref());
    others.map(line).collect()
}

struct Report {
    lines: Vec<String>,
    /// Whether this machine's node is ready.
    is_ready: bool,
}

impl Report {
    fn of(health: &str, nodes: &[Node], own: &LocalNode, ready_word: &str) -> Self {
        let mut report = Self {
            lines: vec![format!("{SERVER_LINE}{ready_word}")],
            is_ready: false,
        };
        let failing = health
            .lines()
            .filter_map(|line| line.strip_prefix("[-]part/"));
        report
            .lines
            .extend(failing.map(|line| format!("{SERVER_LINE}{line}")));
        for node in nodes {
            let name = node.metadata.name.as_deref().unwrap_or_default();
            let is_own = node.metadata.name.is_some() && node.metadata.name == own.name;
            let (ready, why) = readiness(node, own.since.filter(|_| is_own));
            report.is_ready |= ready && is_own;
            report.lines.push(match pressure(node) {
                _ if !ready => format!("{NODE_LINE}{name}: not ready: {why}"),
                Some(resource) => {
                    format!("{NODE_LINE}{name}: evicts Pods: it is short of {resource}")
                }
                None => format!("{NODE_LINE}{name}: {ready_word}"),
            });
        }
        report
    }
}

/// What a node lacks, for which it evicts Pods and takes no new ones.
pub(crate) fn pressure(node: &Node) -> Option<&'static str> {
    let conditions = node.status.as_ref()?.conditions.iter().flatten();
    let mut holding = conditions.filter(|one| one.status == "True");
    holding.find_map(|one| match one.type_.as_str() {
        "DiskPressure" => Some("disk space"),
        "MemoryPressure" => Some("memory"),
        "PIDPressure" => Some("process IDs"),
        _ => None,
    })
}

/// A heartbeat before `since` does not count.
pub(crate) fn readiness(node: &Node, since: Option<i64>) -> (bool, String) {
    let conditions = node
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let Some(ready) = conditions
        .into_iter()
        .find(|condition| condition.type_ == "Ready")
    else {
        return (false, "it has not reported yet".to_owned());
    };
    let reported_at = ready
        .last_heartbeat_time
        .as_ref()
        .map(|time| time.0.as_second());
    if reported_at < since {
        return (
            false,
            "it has not reported since sampan was started".to_owned(),
        );
    }
    let why = ready.message.clone().unwrap_or_default();
    (ready.status == "True", why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_shows_its_own_options_and_server_options_are_accepted() {
        let help = cli().render_help().to_string();
        for name in SHOWN_OPTIONS {
            assert!(help.contains(&format!("--{name}")), "{name}: {help}");
        }
        assert!(
            !help.contains("--cluster-cidr") && !help.contains("--kubelet-arg"),
            "{help}"
        );
        let given = ["status", "--cluster-cidr=10.44.0.0/16", "--quiet"];
        assert!(cli().try_get_matches_from(given).is_ok());
    }

    #[test]
    fn a_broken_configuration_file_is_only_a_warning() {
        let path = std::env::temp_dir().join(format!("sampan-broken-{}.yaml", std::process::id()));
        let path = path.display().to_string();
        for (text, port) in [
            ("{ not yaml", 6443),
            ("https-listen-port: 7443\nbogus: 1\n", 7443),
        ] {
            assert!(std::fs::write(&path, text).is_ok());
            let given = ["status", "--config", &path, "--data-dir", "/nowhere"];
            let found = cli()
                .try_get_matches_from(given)
                .map(|matches| Installation::of(&matches));
            assert!(
                matches!(&found, Ok(Ok(found)) if found.problems.len() == 1
                    && found.settings.https_listen_port == port
                    && found.settings.data_dir.as_os_str() == "/nowhere"),
                "{text}"
            );
        }
        assert!(std::fs::remove_file(&path).is_ok());
        let given = ["status", "--https-listen-port=x"];
        let refused = cli()
            .try_get_matches_from(given)
            .map(|matches| Installation::of(&matches).is_err());
        assert!(matches!(refused, Ok(true)), "an invalid flag is an error");
    }

    #[test]
    fn a_node_without_a_status_is_not_ready() {
        let report = Report::of(
            "[+]ping ok\n",
            &[Node::default()],
            &LocalNode::default(),
            "ready",
        );
        assert!(!report.is_ready);
        assert!(report.lines[1].ends_with("not ready: it has not reported yet"));
    }

    #[test]
    fn only_this_start_of_this_machines_node_counts() {
        let node = |name: &str, reported_at: &str| -> Node {
            let ready = serde_json::json!({"type": "Ready", "status": "True", "lastHeartbeatTime": reported_at});
            let node =
                serde_json::json!({"metadata": {"name": name}, "status": {"conditions": [ready]}});
            serde_json::from_value(node).unwrap_or_default()
        };
        let own = LocalNode {
            name: Some("a".to_owned()),
            since: Some(100),
        };
        let rows = [
            (
                &own,
                node("a", "1970-01-01T00:01:40Z"),
                true,
                "node a: ready",
            ),
            (
                &own,
                node("a", "1970-01-01T00:01:39Z"),
                false,
                "node a: not ready: it has not reported since sampan was started",
            ),
            (
                &own,
                node("b", "1970-01-01T00:01:39Z"),
                false,
                "node b: ready",
            ),
            (
                &LocalNode::default(),
                node("a", "1970-01-01T00:01:40Z"),
                false,
                "node a: ready",
            ),
        ];
        for (own, node, is_ready, line) in rows {
            let report = Report::of("", &[node], own, "ready");
            assert_eq!(
                (report.is_ready, report.lines[1].as_str()),
                (is_ready, line)
            );
        }
    }

    #[test]
    fn a_node_that_evicts_pods_is_not_called_ready() {
        let holds = |kind: &str| serde_json::json!({"type": kind, "status": "True"});
        let conditions = [holds("Ready"), holds("DiskPressure")];
        let node =
            serde_json::json!({"metadata": {"name": "a"}, "status": {"conditions": conditions}});
        let nodes = [serde_json::from_value(node).unwrap_or_default()];
        let report = Report::of("", &nodes, &LocalNode::default(), "ready");
        assert_eq!(
            report.lines[1],
            "node a: evicts Pods: it is short of disk space"
        );
    }

    #[test]
    fn failing_components_are_named() {
        let health = "[+]ping ok\n[+]part/dns ok\n[-]part/kube-proxy failed: it exited unexpectedly\nreadyz check passed\n";
        let report = Report::of(health, &[], &LocalNode::default(), "ready");
        let component = "server: kube-proxy failed: it exited unexpectedly";
        assert_eq!(report.lines, ["server: ready", component]);
    }
}
