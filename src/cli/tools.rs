//! `sampan kubectl`, `sampan ctr` and `sampan crictl`: run the real tool against this node.

pub(crate) mod k3s_command;

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Arg, ArgMatches, Command, value_parser};
use sampan_config::Settings;
use sampan_daemon::tools::runtime_socket;
use sampan_installer::tools::private_name;
use sampan_installer::{Manifest, environment, programs};

use crate::options::{Installation, local_command};
use crate::print;

const ARGUMENTS: &str = "ARGUMENTS";

type Defaults = fn(&Settings) -> Vec<(&'static str, OsString)>;

pub(crate) struct Tool {
    name: &'static str,
    about: &'static str,
    pub(crate) how_to_get: &'static str,
    /// Variables that point the tool at this node. Those the user has set take precedence, as do the tool's flags.
    defaults: Defaults,
}

pub(crate) const KUBECTL: Tool = Tool {
    name: "kubectl",
    about: "Run kubectl with this server's kubeconfig",
    how_to_get: "run install.sh again with network access, or see https://kubernetes.io/docs/tasks/tools/",
    defaults: |settings| {
        let path = &settings.write_kubeconfig;
        if let (None, Err(error)) = (std::env::var_os("KUBECONFIG"), std::fs::File::open(path)) {
            print::warn(format_args!(
                "sampan: warning: cannot read {}: {error}; {}",
                path.display(),
                crate::cluster_access::kubeconfig_advice(&error)
            ));
        }
        vec![("KUBECONFIG", path.into())]
    },
};

pub(crate) const CTR: Tool = Tool {
    name: "ctr",
    about: "Run ctr against this node's containerd (namespace k8s.io)",
    how_to_get: "it is in your distribution's package containerd (containerd-ctr on Alpine and openSUSE)",
    defaults: |settings| {
        vec![
            ("CONTAINERD_ADDRESS", runtime_socket(settings).into()),
            ("CONTAINERD_NAMESPACE", "k8s.io".into()),
        ]
    },
};

pub(crate) const CRICTL: Tool = Tool {
    name: "crictl",
    about: "Run crictl against this node's container runtime",
    how_to_get: "run install.sh again with network access, install the package cri-tools, or see https://github.com/kubernetes-sigs/cri-tools/releases",
    defaults: |settings| {
        let endpoint = format!("unix://{}", runtime_socket(settings).display());
        vec![
            ("CONTAINER_RUNTIME_ENDPOINT", endpoint.clone().into()),
            ("IMAGE_SERVICE_ENDPOINT", endpoint.into()),
        ]
    },
};

/// The tool that a link of this name stands for.
pub(crate) fn named(name: &str) -> Option<Tool> {
    [KUBECTL, CTR, CRICTL]
        .into_iter()
        .find(|tool| tool.name == name)
}

/// Whether `sampan kubectl` works on the installed machine. The installer runs from another directory than the one it installs into.
pub(crate) fn has_kubectl(settings: &Settings) -> bool {
    let files = Manifest::read().ok().flatten().unwrap_or_default().files;
    let is_kubectl =
        |path: &PathBuf| path.ends_with(KUBECTL.name) || path.ends_with(private_name(KUBECTL.name));
    KUBECTL.find(settings).is_some() || files.iter().any(is_kubectl)
}

impl Tool {
    pub(crate) fn cli(&self) -> Command {
        let arguments = Arg::new(ARGUMENTS)
            .num_args(0..)
            .allow_hyphen_values(true)
            .trailing_var_arg(true)
            .value_parser(value_parser!(OsString))
            .help("Passed to the tool unchanged");
        Command::new(self.name)
            .about(self.about)
            .disable_help_flag(true)
            .arg(arguments)
    }

    /// Replaces this process with the tool, so it returns only an error.
    pub(crate) fn run(&self, matches: &ArgMatches) -> anyhow::Result<()> {
        let arguments = matches
            .get_many::<OsString>(ARGUMENTS)
            .into_iter()
            .flatten();
        let settings = node_settings()?;
        self.exec(&settings, arguments, self.defaults)
    }

    /// Runs the tool for a link under its name. A user who cannot read the server's kubeconfig keeps the one in `~/.kube`.
    pub(crate) fn run_as_link(&self, arguments: &[OsString]) -> anyhow::Result<()> {
        let settings = node_settings()?;
        let has_own_kubeconfig = std::env::var_os("HOME")
            .is_some_and(|home| Path::new(&home).join(".kube/config").exists());
        let is_unreadable = std::fs::File::open(&settings.write_kubeconfig).is_err();
        if self.name == KUBECTL.name && has_own_kubeconfig && is_unreadable {
            return self.exec(&settings, arguments.iter(), |_| Vec::new());
        }
        self.exec(&settings, arguments.iter(), self.defaults)
    }

    /// Runs the tool for a command whose arguments choose the cluster.
    pub(crate) fn run_without_defaults(&self, arguments: &[OsString]) -> anyhow::Result<()> {
        let settings = crate::cluster_access::installed_settings()?;
        self.exec(&settings, arguments.iter(), |_| Vec::new())
    }

    /// Like [`Self::run_without_defaults`], but returns the command, for a caller that goes on afterwards.
    pub(crate) fn without_defaults(
        &self,
        arguments: &[OsString],
    ) -> anyhow::Result<std::process::Command> {
        let settings = crate::cluster_access::installed_settings()?;
        self.command(&settings, arguments.iter(), |_| Vec::new())
    }

    /// The installer puts kubectl and crictl next to sampan, and a release's ctr below the agent's directory.
    fn find(&self, settings: &Settings) -> Option<PathBuf> {
        let own = std::env::current_exe().unwrap_or_default();
        Some(settings.agent_dir().join("bin").join(self.name))
            .filter(|private| private.is_file())
            .or_else(|| programs::find(self.name, own.parent()))
            .or_else(|| programs::find(&private_name(self.name), own.parent()))
    }

    fn exec<'a>(
        &self,
        settings: &Settings,
        arguments: impl Iterator<Item = &'a OsString>,
        defaults: Defaults,
    ) -> anyhow::Result<()> {
        let mut command = self.command(settings, arguments, defaults)?;
        Err(command.exec())
            .with_context(|| format!("cannot run {}", command.get_program().display()))
    }

    fn command<'a>(
        &self,
        settings: &Settings,
        arguments: impl Iterator<Item = &'a OsString>,
        defaults: Defaults,
    ) -> anyhow::Result<std::process::Command> {
        let program = self
            .find(settings)
            .with_context(|| format!("{} is not installed: {}", self.name, self.how_to_get))?;
        let mut command = std::process::Command::new(program);
        command.args(arguments);
        for (name, value) in defaults(settings) {
            if std::env::var_os(name).is_none_or(|set| set.is_empty()) {
                command.env(name, value);
            }
        }
        // The service's token is not for the tool or its plugins.
        command.env_remove("SAMPAN_TOKEN");
        Ok(command)
    }
}

/// The settings of the installed service, as far as this user may read them, under the caller's own variables.
pub(crate) fn node_settings() -> anyhow::Result<Settings> {
    let mut variables = environment::installed().unwrap_or_default();
    variables.extend(environment::current());
    crate::install::adopt_environment(&variables);
    let matches = local_command("tool", &[]).try_get_matches_from(["tool"])?;
    Ok(Installation::of(&matches)?.settings)
}
