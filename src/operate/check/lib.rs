//! The node's self-checks. `sampan check`, `sampan status` and the node condition `NodeCheckFailed` all evaluate the one
//! table in [`rules`].
//!
//! [`facts`] reads the machine, [`probes`] sends the few packets that are needed, and the rules are pure functions of both.

mod addresses;
mod boot;
mod disks;
mod facts;
#[cfg_attr(not(test), warn(clippy::disallowed_methods))]
pub mod inspect;
mod link;
mod probes;
mod rules;
mod sites;

use std::fmt;

use k8s_openapi::api::core::v1::Node;
use sampan_config::{IsDisabled, Settings};
use sampan_reasons::checks::CheckResult;
use sampan_types::{annotation, keys};

use facts::Facts;

pub use disks::DiskScanner;
pub use probes::ProbeSchedule;
pub use probes::Probes;
pub use sampan_kubelet::runtime::selection::Status as RuntimeStatus;
pub use sampan_reasons::checks::Severity;
pub use sites::ProbeScope;

/// The names of the checks that the list of problems refers to.
pub const DISK_SPACE: &str = "disk space";
pub const REBOOT: &str = "reboot";
pub const MOUNTS: &str = "mounts";
pub const INGRESS_PORTS: &str = "ingress ports";

/// What is wrong, and the remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub subject: &'static str,
    pub severity: Severity,
    pub message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        CheckResult {
            severity: self.severity,
            check: self.subject,
            message: &self.message,
        }
        .fmt(f)
    }
}

/// The results of the checks that apply to this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The subjects without a finding.
    pub passed: Vec<&'static str>,
    pub findings: Vec<Finding>,
    /// Which OCI runtime new Pods get, and why; `None` if that is not known, or not Sampan's choice.
    pub default_runtime: Option<RuntimeStatus>,
}

impl Report {
    pub fn errors(&self) -> impl Iterator<Item = &Finding> {
        let is_error = |finding: &&Finding| finding.severity == Severity::Error;
        self.findings.iter().filter(is_error)
    }
}

/// Checks this machine, in the calling thread's network namespace. Changes nothing. Without `scan`, it leaves out the
/// disks and mounts, which can take seconds and give only warnings.
pub fn run(
    settings: &Settings,
    is_disabled: IsDisabled<'_>,
    probes: &Probes,
    scan: Option<DiskScanner>,
) -> Report {
    rules::evaluate(&Facts::gather(settings, is_disabled, probes.clone(), scan))
}

/// Logs a clock that is behind the certificates, which otherwise shows only as failed TLS handshakes.
pub fn log_clock(settings: &Settings) {
    if let Some(problem) = rules::late_clock(&facts::Clock::read(settings)) {
        tracing::error!("{problem}");
    }
}

/// Says so if sampan has run on the data directory and does not now.
pub fn stopped(settings: &Settings) -> Option<String> {
    if let Err(problem) = sampan_installer::data_disk::check(&settings.data_dir) {
        return Some(problem.to_string());
    }
    if let Err(sampan_installer::Error::Refused(refusal)) =
        sampan_installer::data_location::check(&settings.data_dir, false)
    {
        return Some(refusal.to_string());
    }
    let is_stopped = sampan_data_dir::is_running(&settings.data_dir) == Some(false);
    is_stopped.then(|| rules::not_running(&settings.data_dir))
}

/// Whether only root can check this installation: a node, or a control plane of another user.
pub fn needs_root(settings: &Settings) -> bool {
    if rustix::process::geteuid().is_root() {
        return false;
    }
    let keys = std::fs::read_dir(settings.server_dir().join("tls"));
    let is_denied = keys
        .as_ref()
        .is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied);
    // Who can read a server's keys has started it, and so without a node.
    is_denied || (keys.is_err() && !settings.disable_agent)
}

/// Why an agent or a server that runs has not joined yet.
pub fn waiting(settings: &Settings) -> Option<String> {
    let directories = [settings.agent_dir().join("tls"), settings.server_dir()];
    let why = directories
        .iter()
        .find_map(|directory| sampan_cluster::join::why_waiting(directory))?;
    Some(format!(
        "this machine has not joined its cluster yet: {why}"
    ))
}

/// When the process that runs on the data directory began, in seconds since 1970.
pub fn running_since(settings: &Settings) -> Option<i64> {
    sampan_data_dir::running_since(&settings.data_dir)
}

/// The warning of a node at which a reboot has stopped.
pub fn failed_reboot(node: &Node) -> Option<Finding> {
    Some(Finding {
        subject: REBOOT,
        severity: Severity::Warning,
        message: annotation(&node.metadata, keys::REBOOT_FAILURE)?.to_owned(),
    })
}
