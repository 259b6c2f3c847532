//! Finds what a machine has of k3s. Nothing is changed, and nothing of k3s is run.

use std::path::{Path, PathBuf};

use sampan_util::disk;

use super::environment::DIRECTORIES;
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
    pub(super) fn of(path: &Path) -> Result<Self, disk::Error> {
        let of_node = ["server/tls", "server/db", "agent/tls"].map(|name| path.join(name));
        if files::exists(&path.join(MODE_MARKER))? {
            Ok(Self::K3sMode)
        } else if files::first_existing(of_node)?.is_some() {
            Ok(Self::Native)
        } else {
            Ok(Self::New)
        }
    }
}

/// The facts that decide on k3s mode.
#[derive(Debug)]
pub struct Host {
    /// A service, data or executable of k3s itself.
    pub real_k3s: Option<PathBuf>,
    /// Whether configuration, variables or manifests are in k3s's directories.
    pub has_k3s_files: bool,
    /// A migrated agent has no data of its own before its first start, only its configuration.
    pub is_migrated: bool,
    pub data_dir: DataDir,
}

impl Host {
    /// `data_dir` is the one that the installation is expected to get.
    pub fn inspect(data_dir: &Path) -> Result<Self, disk::Error> {
        let variables = DIRECTORIES.into_iter().flat_map(|directory| {
            ["k3s", "k3s-agent"].map(|service| Path::new(directory).join(service))
        });
        let paths = [CONFIG_FILE, REGISTRIES_FILE].map(PathBuf::from);
        let has_k3s_files = files::first_existing(paths.into_iter().chain(variables))?.is_some()
            || has_entries(&Path::new(CONFIG_FILE).with_added_extension("d"))?
            || has_entries(Path::new(MANIFESTS_DIR))?;
        let own_config = disk::read(Path::new(OWN_CONFIG_FILE))?.unwrap_or_default();
        let real_k3s = real_service()?
            .or(real_data(Path::new(DATA_DIR))?)
            .or_else(real_executable);
        let data_dir = match real_data(data_dir)? {
            Some(_) if files::is_same(data_dir, Path::new(DATA_DIR)) => DataDir::New,
            _ => DataDir::of(data_dir)?,
        };
        Ok(Self {
            real_k3s,
            has_k3s_files,
            is_migrated: String::from_utf8_lossy(&own_config).contains(MIGRATION_HEADER.trim_end()),
            data_dir,
        })
    }
}

fn has_entries(directory: &Path) -> Result<bool, disk::Error> {
    if !files::exists(directory)? || !disk::is_dir(directory)? {
        return Ok(false);
    }
    Ok(disk::list(directory)?.is_some_and(|paths| !paths.is_empty()))
}

/// A path that k3s itself has written in `directory`. Sampan uses some of the same names, but it also leaves a lock file.
pub fn real_data(directory: &Path) -> Result<Option<PathBuf>, disk::Error> {
    if files::exists(&directory.join("lock"))? {
        return Ok(None);
    }
    files::first_existing(REAL_DATA.map(|name| directory.join(name)))
}

fn real_service() -> Result<Option<PathBuf>, disk::Error> {
    for path in REAL_SERVICES.map(PathBuf::from) {
        if files::exists(&path)? && !aliases::is_marked(&path)? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// A playbook for an air gap copies the executable to that name before it runs the installer.
fn real_executable() -> Option<PathBuf> {
    let checksum = |path: &Path| files::checksum(path).ok();
    programs::find("k3s", None)
        .filter(|path| checksum(path) != checksum(Path::new("/proc/self/exe")))
}
