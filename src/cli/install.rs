//! `sampan install`: installs or upgrades the service and waits until the node works.

use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use sampan_config::{Role, Settings, k3s_variables};
use sampan_installer::arguments::{Flag, parse_role, role_name};
use sampan_installer::environment::{self, Variables};
use sampan_installer::k3s::{self, K3sMode};
use sampan_installer::manifest::DEFAULT_DATA_DIR;
use sampan_installer::plan::{self, Request};
use sampan_installer::tools::Tool;
use sampan_installer::{Error, Manifest, Outcome, PreviousInstallation, Refusal, Upgrade};
use sampan_util::text::shell_word;

use crate::{options, print, tools};

const DRY_RUN: &str = "--dry-run";
const WORDS: &str = "OPTIONS";
const DETAILS: &str = "\
The options of the previous installation are kept unless given again; --NAME= removes one.
--dry-run checks the options and says what would be installed.

Environment:
  SAMPAN_URL, SAMPAN_TOKEN
      Join this server: as an agent, unless the role `server` is given
  SAMPAN_BIN_DIR
      Directory for the executable [default: as before, else /usr/local/bin]
  SAMPAN_RELEASE_KEY
      minisign public key that must sign upgrades, unless one is installed
  SAMPAN_RUNTIME_ARCHIVE
      On a new node, install containerd and runc from this .tar.gz instead of packages
  SAMPAN_SKIP_START=1
      Install without starting
  K3S_*, INSTALL_K3S_*
      On a new node, install in k3s mode: with k3s's variables, files and names
  Other SAMPAN_* variables, HTTP_PROXY, HTTPS_PROXY and NO_PROXY are passed to the service.";

pub(crate) fn cli() -> Command {
    // Which options are valid depends on the role, which may come from the previous installation.
    let words = Arg::new(WORDS)
        .num_args(0..)
        .allow_hyphen_values(true)
        .trailing_var_arg(true)
        .help("server or agent (default: the installed role, else server), then its options; see `sampan install server --help`");
    Command::new("install")
        .about("Install sampan as a service, or change its options")
.long_about("Install or upgrade this executable as a service, start it and wait until the node is ready")
        .override_usage("sampan install [server|agent] [OPTIONS]")
        .after_help(DETAILS)
        .arg(words)
}

pub(crate) fn run(matches: &ArgMatches) -> anyhow::Result<()> {
    let words = matches.get_many::<String>(WORDS).into_iter().flatten();
    let mut words: Vec<&str> = words.map(String::as_str).collect();
    // It may stand before the role.
    words.sort_by_key(|word| *word == DRY_RUN);
    let named = words.first().and_then(|word| parse_role(word));
    words.drain(..usize::from(named.is_some()));
    if let Some(word) = words.iter().find(|word| matches!(**word, "-h" | "--help")) {
        let command = command(named.unwrap_or(Role::Server));
        let mut command =
            crate::examples::add(command, "install").max_term_width(crate::MAX_HELP_WIDTH);
        print::say(match *word {
            "-h" => command.render_help(),
            _ => command.render_long_help(),
        });
        return Ok(());
    }
    Ok(install(named, &words)?)
}

pub(crate) fn install(named: Option<Role>, words: &[&str]) -> Result<(), Error> {
    sampan_installer::restrict_umask();
    let previous = PreviousInstallation::read()?;
    let mut caller = environment::current();
    let mut report = |line: String| print::say(format_args!("sampan: {line}"));

    // As in k3s, the arguments follow those of INSTALL_K3S_EXEC, and so win over them.
    let exec = k3s::exec_words(&caller)?;
    let exec_role = exec.first().and_then(|word| parse_role(word));
    let exec = exec.iter().skip(usize::from(exec_role.is_some()));
    let mut words: Vec<&str> = exec
        .map(String::as_str)
        .chain(words.iter().copied())
        .collect();
    let is_dry_run = words.contains(&DRY_RUN);
    words.retain(|word| *word != DRY_RUN);
    let host = k3s::Host::inspect(&expected_data_dir(&words))?;
    let is_k3s_mode = k3s::applies(&caller, &previous, &host)?;
    let default_role = k3s::default_role(&caller, &previous).filter(|_| is_k3s_mode);
    let named = named.or(exec_role).or(default_role);

    let has_server_flag = words
        .iter()
        .any(|word| word.split('=').next() == Some("--server"));
    let role = plan::role(named, has_server_flag, &caller, &previous)?;
    let k3s_mode = is_k3s_mode
        .then(|| K3sMode::take(role, &mut caller, &previous))
        .transpose()?;
    let stored = previous.arguments.as_ref().map(|stored| &stored.flags[..]);
    let stored = stored.unwrap_or_default();
    let mut request = request(role, &words, stored)?;
    let removed = request.removed.clone();
    if k3s_mode.as_ref().is_some_and(|mode| mode.replaces_flags) {
        for name in request.replace_flags(stored) {
            report(format!(
                "removing --{name}, which INSTALL_K3S_EXEC does not have"
            ));
        }
    }
    // A stored flag would take precedence over the variable.
    let has_k3s_url = caller
        .get(k3s_variables::URL)
        .is_some_and(|url| !url.is_empty());
    if has_k3s_url && stored.iter().any(|flag| flag.name == "server") {
        request.removed.push("server".to_owned());
    }

    let mut config = plan::merge(role, request, &caller, &previous)?;
    if let Some(mode) = &k3s_mode {
        let service = mode.service.clone();
        report(format!(
            "k3s mode: k3s's variables and files are read, and the service is also called {service}"
        ));
        config
            .environment
            .insert(k3s::SERVICE_VARIABLE.to_owned(), service);
        if mode.is_new_node {
            // SAFETY: this subcommand has started no thread.
            unsafe { std::env::set_var(k3s::environment::NEW_NODE_VARIABLE, "1") };
        }
        for warning in &mode.warnings {
            print::warn(format_args!("sampan: warning: {warning}"));
        }
    } else if host.has_k3s_files && !host.is_migrated {
        print::warn(
            "sampan: warning: k3s's files in /etc/rancher/k3s, /etc/default and /etc/sysconfig and its manifests are not read, because this node is not in k3s mode",
        );
    }
    if !config.inherited.is_empty() {
        let flags: Vec<String> = config.inherited.iter().map(Flag::to_string).collect();
        report(format!(
            "options as before: {} {}",
            role_name(role),
            flags.join(" ")
        ));
    }

    adopt_environment(&config.environment);
    let matches = parse(role, &config.arguments.words()[1..])?;
    let settings = options::settings(&matches, role)
        .map_err(|error| Refusal::InvalidOptions(sampan_util::chain(&*error)))?;
    let settings = sampan_backup::trial::confine(settings)?;
    for name in &removed {
        let Some(path) = options::file_that_sets(&matches, name) else {
            continue;
        };
        let problem = format!("{} still sets {name}: remove it there too", path.display());
        // Starting would replace the cluster in etcd by the backup that was meant for another datastore.
        if name == "datastore-endpoint" {
            return Err(Refusal::InvalidOptions(problem).into());
        }
        print::warn(format_args!("sampan: warning: {problem}"));
    }
    if settings.cluster_reset || settings.cluster_reset_restore_path.is_some() {
        return Err(Refusal::Reset.into());
    }
    // The URL came from a configuration file, which agents and joining servers share.
    if role == Role::Server
        && settings.server.is_some()
        && named.is_none()
        && previous.arguments.is_none()
    {
        return Err(Refusal::NoRole.into());
    }
    if is_dry_run {
        sampan_installer::check(
            &config,
            &settings,
            &caller,
            &previous,
            k3s_mode.as_ref(),
            &mut report,
        )?;
        let flags = String::from_iter(config.arguments.flags.iter().map(|flag| format!(" {flag}")));
        report(format!(
            "would install this executable and start the service as `sampan {}{flags}`. Nothing was changed.",
            role_name(role)
        ));
        return Ok(());
    }
    let is_known_to_owner =
        settings.write_kubeconfig.exists() && previous.arguments.is_some() && print::is_terminal();
    let replaces = Upgrade::executable_of(&settings.data_dir) != std::env::current_exe().ok();
    let man_page = crate::completion::render("man").unwrap_or_default();
    let outcome = sampan_installer::install(
        config,
        &settings,
        &caller,
        &previous,
        k3s_mode.as_ref(),
        &man_page,
        &mut report,
    )?;
    if replaces {
        sampan_cluster::release::end_rollout(&settings);
    }
    match outcome {
        Outcome::NotStarted => report("installed, not started".to_owned()),
        Outcome::Ready if is_known_to_owner && !settings.is_trial => report("ready".to_owned()),
        Outcome::Ready => report(format!("ready{}", next_steps(role, &settings))),
        Outcome::AwaitsCni => report(format!(
            "the API serves, and the node becomes Ready once you have installed a CNI plugin{}",
            next_steps(role, &settings)
        )),
    }
    Ok(())
}

/// The data directory as far as it is known without k3s's files, whose use depends on what it holds.
fn expected_data_dir(words: &[&str]) -> PathBuf {
    let mut positions = words.iter().enumerate().rev();
    let given = positions.find_map(|(index, word)| match *word {
        "--data-dir" | "-d" => words.get(index + 1).copied(),
        _ => word.strip_prefix("--data-dir="),
    });
    let configured = || {
        let matches = options::local_command("install", &[]).try_get_matches_from(["install"]);
        let installation = options::Installation::of(&matches.ok()?).ok()?;
        Some(installation.settings.data_dir)
    };
    let given = given.filter(|path| !path.is_empty()).map(PathBuf::from);
    given
        .or_else(configured)
        .unwrap_or_else(|| DEFAULT_DATA_DIR.into())
}

/// Replaces the `SAMPAN_*` variables of this process with `variables`, so that options resolve as in the service.
pub(crate) fn adopt_environment(variables: &Variables) {
    let stale = environment::current().into_keys();
    for name in stale.filter(|name| name.starts_with("SAMPAN_")) {
        // SAFETY: the subcommands that call this have started no thread.
        unsafe { std::env::remove_var(name) };
    }
    for (name, value) in variables
        .iter()
        .filter(|(name, _)| name.starts_with("SAMPAN_"))
    {
        // SAFETY: as above.
        unsafe { std::env::set_var(name, value) };
    }
}

fn command(role: Role) -> Command {
    options::command("install", role)
        .no_binary_name(true)
        .override_usage(format!("sampan install {} [OPTIONS]", role_name(role)))
        .after_help(DETAILS)
}

fn parse(role: Role, words: &[impl AsRef<str>]) -> Result<ArgMatches, Refusal> {
    let parsed = command(role).try_get_matches_from(words.iter().map(AsRef::as_ref));
    parsed.map_err(|error| {
        let _usage_status = options::report(&error);
        Refusal::InvalidOptions(match error.kind() {
            ErrorKind::UnknownArgument => "unknown option".to_owned(),
            _ => "invalid options".to_owned(),
        })
    })
}

/// The given options under their canonical names, in the order given.
fn request(role: Role, words: &[&str], stored: &[Flag]) -> Result<Request, Refusal> {
    let command = command(role);
    let removable = |word: &str| {
        let name = word.strip_prefix("--")?.strip_suffix('=')?;
        let known = command.get_arguments().filter_map(Arg::get_long);
        let mut names = known.chain(stored.iter().map(|flag| flag.name.as_str()));
        names.any(|known| known == name).then(|| name.to_owned())
    };
    let removed = words.iter().filter_map(|word| removable(word)).collect();
    let rest: Vec<&&str> = words
        .iter()
        .filter(|word| removable(word).is_none())
        .collect();
    let matches = parse(role, &rest)?;
    let mut flags = Vec::new();
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        if matches.value_source(id) == Some(ValueSource::CommandLine) {
            let indices = matches.indices_of(id).into_iter().flatten();
            let values = matches.get_raw(id).into_iter().flatten();
            flags.extend(indices.zip(values.map(|value| flag(argument, &value.to_string_lossy()))));
        }
    }
    flags.sort_by_key(|(index, _)| *index);
    let flags = flags.into_iter().map(|(_, flag)| flag).collect();
    Ok(Request { flags, removed })
}

fn flag(argument: &Arg, value: &str) -> Flag {
    let name = argument.get_long().unwrap_or_default();
    let is_switch = !argument.get_action().takes_values()
        || argument
            .get_num_args()
            .is_some_and(|count| count.min_values() == 0);
    if is_switch && value == "true" {
        return Flag::new(name, None);
    }
    // The service does not run in the caller's working directory.
    let kinds = argument.get_value_names().unwrap_or_default();
    let is_path = kinds
        .iter()
        .any(|kind| matches!(kind.as_str(), "FILE" | "DIR"));
    match std::path::absolute(value) {
        Ok(path) if is_path && Path::new(value).is_relative() => Flag::new(name, path.to_str()),
        _ => Flag::new(name, Some(value)),
    }
}

/// The end of the sentence that states the outcome, and what to do next.
fn next_steps(role: Role, settings: &Settings) -> String {
    if role == Role::Agent {
        return ": the agent runs and has joined. On the server: sudo sampan status".to_owned();
    }
    let has_kubectl = tools::has_kubectl(settings);
    if settings.is_trial {
        let objects = if has_kubectl {
            "; sudo sampan kubectl get all -A"
        } else {
            ""
        };
        return format!(": the trial runs. See: sudo sampan status{objects}");
    }
    if settings.witness {
        return ": the witness runs and has joined. See: sudo sampan member list".to_owned();
    }
    let manifest = Manifest::read().ok().flatten().unwrap_or_default();
    let first_step = if Tool::Kubectl.works_as_typed(&manifest) {
        "Use the cluster:\n  sudo kubectl get nodes".to_owned()
    } else if has_kubectl {
        "Use the cluster:\n  sudo sampan kubectl get nodes".to_owned()
    } else {
        format!(
            "See the cluster:\n  sudo sampan status\nkubectl is not installed: {}",
            tools::KUBECTL.how_to_get
        )
    };
    let kubeconfig = shell_word(&settings.write_kubeconfig.to_string_lossy());
    format!(
        ".

{first_step}
Run an app, in the directory of its Compose file:
  sudo sampan compose up
With helm, k9s and other tools, as root:
  export KUBECONFIG={kubeconfig}
With ctr:
  sudo sampan ctr images list
As another user:
  mkdir -p ~/.kube && (umask 077; sudo cat {kubeconfig} >~/.kube/sampan) && export KUBECONFIG=~/.kube/sampan
For another machine, print a kubeconfig:
  sudo sampan kubeconfig
Add a node by pasting there the line that this prints:
  sudo sampan token create --print-join-command
Or run the installer there with the token from {token} (valid until `sampan node revoke` is first used):
  SAMPAN_URL=https://THIS-MACHINE:{port} SAMPAN_TOKEN=TOKEN
Uninstall:
  sudo sampan uninstall",
        token = settings.server_dir().join("node-token").display(),
        port = settings.https_listen_port,
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn options_become_canonical_flags() {
        let words = "--tls-san a --debug --node-name= --gone= --kubelet-arg=x= --data-dir d --disable-agent=false";
        let words: Vec<&str> = words.split(' ').collect();
        let request = request(Role::Server, &words, &[Flag::new("gone", None)]).unwrap();
        let flags: Vec<String> = request.flags.iter().map(Flag::to_string).collect();
        let here = std::env::current_dir().unwrap();
        let expected = format!(
            "--tls-san=a --debug --kubelet-arg=x= --data-dir={}/d --disable-agent=false",
            here.display()
        );
        assert_eq!(flags.join(" "), expected);
        assert_eq!(request.removed, ["node-name", "gone"]);
    }

    #[test]
    fn an_option_that_a_file_still_sets_is_found() {
        let path = std::env::temp_dir().join(format!("sampan-still-set-{}", std::process::id()));
        std::fs::write(&path, "datastore-endpoint: http://a\nserver: ''\n").unwrap();
        let matches = parse(Role::Server, &[format!("--config={}", path.display())]).unwrap();
        let found = ["datastore-endpoint", "server", "token"]
            .map(|name| options::file_that_sets(&matches, name));
        assert_eq!(found, [Some(path.clone()), None, None]);
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn removing_an_unknown_option_is_refused() {
        assert!(request(Role::Server, &["--node-nmae="], &[]).is_err());
    }
}
