//! Locates the runtime's executables.

use super::Error;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const UPDATE_POLL_INTERVAL: Duration = Duration::from_secs(15);
/// A package manager replaces the files one by one, so they must stay unchanged for this long.
const UPDATE_SETTLED: Duration = Duration::from_secs(2);

/// Searched after PATH: service managers often hand down a short one.
pub const STANDARD_DIRS: [&str; 6] = [
    "/usr/local/sbin",
    "/usr/local/bin",
    "/usr/sbin",
    "/usr/bin",
    "/sbin",
    "/bin",
];

/// Each is the name of a program and of its runtime handler.
pub const RUNC: &str = "runc";
pub const CRUN: &str = "crun";
/// Runtime handlers beside runc, and their programs. Each has a RuntimeClass of its name, as in k3s.
pub const OTHER_RUNTIMES: [(&str, &str); 2] =
    [(CRUN, CRUN), ("nvidia", "nvidia-container-runtime")];
pub const SHIM: &str = "containerd-shim-runc-v2";
/// Where NVIDIA's GPU operator installs its runtime.
const NVIDIA_TOOLKIT: &str = "/usr/local/nvidia/toolkit";

/// The inode, size and modification time of an executable.
pub(super) type FileVersion = (u64, u64, i64);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binaries {
    pub containerd: PathBuf,
    /// What containerd gets as PATH, so that it finds its shim, runc and the mount helpers.
    pub search_path: String,
    own: PathBuf,
    /// Of containerd and of its shim.
    pub(super) versions: [Option<FileVersion>; 2],
    pub(super) crun: Option<(PathBuf, FileVersion)>,
}

impl Binaries {
    /// What is installed now; `None` while an executable is missing.
    pub(super) fn current(&self) -> Option<Self> {
        find(&self.own, &self.search_path).ok()
    }

    /// Returns once containerd or its shim has been replaced. A new shim may not work under the old daemon.
    /// With `follows_crun`, also once crun has changed: containerd reads its handlers and their features only at its start.
    pub(super) async fn replaced(&self, follows_crun: bool) {
        let differs = |new: &Self| {
            (&new.containerd, new.versions) != (&self.containerd, self.versions)
                || (follows_crun && new.crun != self.crun)
        };
        let mut broken = None;
        loop {
            tokio::time::sleep(UPDATE_POLL_INTERVAL).await;
            let Some(new) = self.current().filter(differs) else {
                continue;
            };
            tokio::time::sleep(UPDATE_SETTLED).await;
            if self.current().as_ref() != Some(&new) {
                continue;
            }

            let mut probe = Command::new(&new.containerd);
            probe
                .arg("--version")
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            let status = sampan_util::task::spawn_blocking(move || probe.status()).await;
            if matches!(status, Ok(Ok(status)) if status.success()) {
                return;
            }
            if broken.replace(new.versions) != Some(new.versions) {
                tracing::warn!(path = %new.containerd.display(), "the new containerd does not run; keeping the old process");
            }
        }
    }
}

/// The search order: `own`, PATH, then the standard directories.
fn directories(own: &Path, path: &str) -> Vec<PathBuf> {
    let mut folders = vec![own.to_owned()];
    let listed = path.split(':').filter(|folder| !folder.is_empty());
    for folder in listed.chain(STANDARD_DIRS) {
        let folder = PathBuf::from(folder);
        if !folders.contains(&folder) {
            folders.push(folder);
        }
    }
    folders
}

/// A program of the host, searched like containerd.
pub fn locate(own: &Path, name: &str) -> Option<PathBuf> {
    let all = directories(own, &std::env::var("PATH").unwrap_or_default());
    all.iter()
        .map(|directory| directory.join(name))
        .find(|path| is_executable(path))
}

/// Those of [`OTHER_RUNTIMES`] that are installed. For crun, a copy in `fallback` will do.
pub fn other_runtimes(own: &Path, fallback: &Path) -> Vec<(&'static str, PathBuf)> {
    let find = |program| {
        // Like runc, it is resolved through PATH at each call, so running containers outlast its move or removal.
        if program == CRUN
            && locate(own, CRUN)
                .or_else(|| locate(fallback, CRUN))
                .is_some()
        {
            return Some(CRUN.into());
        }
        locate(own, program).or_else(|| locate(NVIDIA_TOOLKIT.as_ref(), program))
    };
    OTHER_RUNTIMES
        .into_iter()
        .filter_map(|(handler, program)| Some((handler, find(program)?)))
        .collect()
}

pub(super) fn file_version(path: &Path) -> Option<FileVersion> {
    let file = path.metadata().ok()?;
    Some((file.ino(), file.len(), file.mtime()))
}

/// Finds containerd, its shim and runc.
pub fn find(own: &Path, path: &str) -> Result<Binaries, Error> {
    let folders = directories(own, path);
    let locate = |name: &'static str| {
        folders
            .iter()
            .map(|folder| folder.join(name))
            .find(|candidate| is_executable(candidate))
            .ok_or_else(|| Error::NotInstalled {
                name,
                own: own.to_owned(),
            })
    };
    let containerd = locate("containerd")?;
    let versions = [&containerd, &locate(SHIM)?].map(|path| file_version(path));
    locate(RUNC)?;
    let crun = locate(CRUN).ok().and_then(|path| {
        let version = file_version(&path)?;
        Some((path, version))
    });
    let search_path: Vec<String> = folders
        .iter()
        .map(|folder| folder.display().to_string())
        .collect();
    Ok(Binaries {
        containerd,
        search_path: search_path.join(":"),
        own: own.to_owned(),
        versions,
        crun,
    })
}

fn is_executable(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn our_own_folder_comes_first_and_all_are_searched() {
        let own = std::env::temp_dir().join(format!("sampan-binaries-{}", std::process::id()));
        std::fs::create_dir_all(&own).unwrap();
        for name in ["containerd", "containerd-shim-runc-v2", "runc"] {
            let path = own.join(name);
            std::fs::write(&path, "").unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
        let found = find(&own, "/opt/x").unwrap();
        assert_eq!(found.containerd, own.join("containerd"));
        assert!(found.search_path.contains(":/opt/x:/usr/local/sbin:"));
        std::fs::remove_dir_all(&own).unwrap();
    }
}
