//! What the command line gives an upgrade: its options, this machine's settings and credentials, and its output.

use std::fmt::Display;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use sampan_backup::Capture;
use sampan_client::HttpsTransport;
use sampan_config::Settings;

/// The flags that a cluster upgrade passes to the upgrade of its own server.
pub const CHECK: &str = "check";
pub const ALLOW_UNSIGNED: &str = "allow-unsigned";
pub const ALLOW_DOWNGRADE: &str = "allow-downgrade";
/// Hidden: this is the first server of a cluster upgrade.
pub const ROLLOUT: &str = "rollout";

static PRINTER: OnceLock<Printer> = OnceLock::new();

pub struct Options {
    pub source: Option<String>,
    pub sha256: Option<String>,
    /// The release of the order for which the service has started this upgrade.
    pub order: Option<String>,
    /// For the health gate.
    pub timeout: Duration,
    pub batch_size: u16,
    pub is_check: bool,
    /// It is part of a cluster upgrade.
    pub is_rollout: bool,
    pub with_runtime: bool,
    pub allow_unsigned: bool,
    pub allow_downgrade: bool,
}

/// The installation, as far as it takes the option parser or the component table to know it.
pub trait Host {
    fn settings(&self, data_dir: &Path) -> anyhow::Result<Settings>;

    fn is_agent(&self, settings: &Settings) -> anyhow::Result<bool>;

    /// Connects with this machine's credentials, whatever its role.
    fn connect(&self, settings: &Settings) -> anyhow::Result<HttpsTransport>;

    /// Fails on an agent or a witness.
    fn connect_as_admin(&self, settings: &Settings) -> anyhow::Result<HttpsTransport>;

    /// See [`sampan_config::IsDisabled`].
    fn disabled(&self, settings: &Settings) -> impl Fn(&str) -> bool + Sync;

    /// Captures the running server's state for a backup.
    fn capture(&self, settings: &Settings) -> impl Future<Output = anyhow::Result<Capture>>;
}

/// Receives the lines of an upgrade. Like a logger, it is installed once in a process.
pub struct Printer {
    pub say: fn(String),
    pub warn: fn(String),
}

impl Printer {
    pub fn install(self) {
        PRINTER.get_or_init(|| self);
    }
}

pub(super) fn say(line: String) {
    if let Some(printer) = PRINTER.get() {
        (printer.say)(format!("sampan: {line}"));
    }
}

pub(super) fn warn(line: impl Display) {
    if let Some(printer) = PRINTER.get() {
        (printer.warn)(line.to_string());
    }
}
