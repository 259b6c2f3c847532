//! Finds what a machine has of k3s. Nothing is changed, and nothing of k3s is run.

use std::path::{Path, PathBuf};

use super::{CONFIG_FILE, DATA_DIR, MANIFESTS_DIR, MIGRATION_HEADER, REGISTRIES_FILE, aliases};
use crate::{files, programs};

/// In the data directory of a node in k3s mode, so that the mode outlasts an uninstall that keeps the data.
pub(super) const MODE_MARKER: &str = "k3s-mode";
const OWN_CONFIG_FILE: &str = "/etc/sampan/config.yaml";
/// Below k3s's data directory. Only a k3s that has run leaves these; playbooks create other paths there beforehand.
const REAL_DATA: [&str; 4] = [
    "server/db",
    "server/tls",
    "agent/client-kubelet.crt",
    "agent/containerd",
];
const REAL_SERVICES: [&str; 6] = [
    "/etc/systemd/system/k3s.service",
    "/etc/systemd/system/k3s-agent.service",
    "/usr/lib/systemd/system/k3s.service",
    "/usr/lib/systemd/system/k3s-agent.service",
    "/etc/init.d/k3s",
    "/etc/init.d/k3s-agent",
];

/// What a data directory of Sampan holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataDir {
    /// Neither a cluster nor a node's identity.
    New,
    /// A node that was installed in k3s mode.
    K3sMode,
    /// Any other node, such as a migrated one.
    Native,
}

impl DataDir {
    pub(super) fn of(path: &Path) -> Self {
        let has = |name: &&str| path.join(name).exists();
        if has(&MODE_MARKER) {
            Self::K3sMode
        } else if ["server/tls", "server/db", "agent/tls"].iter().any(has) {
            Self::Native
        } else {
            Self::New
        }
    }
}

/// The facts that decide on k3s mode.
#[derive(Debug)]
pub struct Host {
    /// A service, data or executable of k3s itself.
    pub real_k3s: Option<PathBuf>,
    /// Whether configuration or manifests are in k3s's directories.
    pub has_k3s_files: bool,
    /// A migrated agent has no data of its own before its first start, only its configuration.
    pub is_migrated: bool,
    pub data_dir: DataDir,
}

impl Host {
    /// `data_dir` is the one that the installation is expected to get.
    pub fn inspect(data_dir: &Path) -> Self {
        let has_entries = |path: &Path| path.read_dir().is_ok_and(|mut all| all.next().is_some());
        let has_k3s_files = Path::new(CONFIG_FILE).exists()
            || Path::new(REGISTRIES_FILE).exists()
            || has_entries(&Path::new(CONFIG_FILE).with_added_extension("d"))
            || has_entries(Path::new(MANIFESTS_DIR));
        let own_config = std::fs::read_to_string(OWN_CONFIG_FILE).unwrap_or_default();
        let real_k3s = real_service()
            .or_else(|| real_data(Path::new(DATA_DIR)))
            .or_else(real_executable);
        let data_dir = match real_data(data_dir) {
            Some(_) if files::is_same(data_dir, Path::new(DATA_DIR)) => DataDir::New,
            _ => DataDir::of(data_dir),
        };
        Self {
            real_k3s,
            has_k3s_files,
            is_migrated: own_config.contains(MIGRATION_HEADER.trim_end()),
            data_dir,
        }
    }
}

/// A path that k3s itself has written in `directory`. Sampan uses some of the same names, but it also leaves a lock file.
pub fn real_data(directory: &Path) -> Option<PathBuf> {
    if directory.join("lock").exists() {
        return None;
    }
    let mut paths = REAL_DATA.iter().map(|name| directory.join(name));
    paths.find(|path| path.exists())
}

fn real_service() -> Option<PathBuf> {
    let mut paths = REAL_SERVICES.iter().map(PathBuf::from);
    paths.find(|path| path.exists() && !aliases::is_marked(path))
}

/// A playbook for an air gap copies the executable to that name before it runs the installer.
fn real_executable() -> Option<PathBuf> {
    let checksum = |path: &Path| files::checksum(path).ok();
    programs::find("k3s", None)
        .filter(|path| checksum(path) != checksum(Path::new("/proc/self/exe")))
}
