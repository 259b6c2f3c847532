//! Paths of pod files, all below the agent's data directory.

use crate::pod;
use k8s_openapi::api::core::v1::Pod;
use std::path::{Path, PathBuf};

/// Max length of a path component, in bytes.
pub const MAX_NAME_LEN: usize = 255;

/// The directories of the kubelet.
#[derive(Debug, Clone)]
pub struct Dirs {
    /// The agent's directory.
    pub root: PathBuf,
    /// One directory per pod uid.
    pub pods: PathBuf,
    pub logs: PathBuf,
    /// One link per container, to its log.
    pub log_links: PathBuf,
    pub seccomp: PathBuf,
}

impl Dirs {
    /// Resolves symlinks, because these paths are compared with the mount table.
    pub fn new(agent_dir: &Path) -> Self {
        let real = |path: PathBuf| path.canonicalize().unwrap_or(path);
        let agent_dir = real(agent_dir.to_owned());
        Self {
            pods: real(agent_dir.join("pods")),
            logs: real(agent_dir.join("logs")),
            log_links: agent_dir.join("log-links"),
            seccomp: agent_dir.join("seccomp"),
            root: agent_dir,
        }
    }

    /// The real path of `relative` below the root; `pods` may be a symlink to another disk.
    pub fn resolve(&self, relative: &Path) -> PathBuf {
        match relative.strip_prefix("pods") {
            Ok(rest) => self.pods.join(rest),
            Err(_) => self.root.join(relative),
        }
    }

    pub fn of(&self, pod: &Pod) -> PodDirs {
        PodDirs {
            root: self.pods.join(pod::uid(pod)),
            logs: self.logs.join(Self::log_name(pod)),
            agent: self.root.clone(),
        }
    }

    /// `namespace_name_uid`, as log collectors expect. A long name is truncated to fit.
    pub fn log_name(pod: &Pod) -> String {
        let mut start = format!("{}_{}", pod::namespace(pod), pod::name(pod));
        let end = format!("_{}", pod::uid(pod));
        start.truncate(start.floor_char_boundary(MAX_NAME_LEN.saturating_sub(end.len())));
        start + &end
    }
}

#[derive(Debug, Clone)]
pub struct PodDirs {
    pub root: PathBuf,
    pub logs: PathBuf,
    /// The agent's directory.
    pub agent: PathBuf,
}

impl PodDirs {
    pub fn volume(&self, plugin: &str, name: &str) -> PathBuf {
        self.root.join("volumes").join(plugin).join(name)
    }

    pub fn subpath(&self, volume: &str, container: &str, index: usize) -> PathBuf {
        let base = self.root.join("volume-subpaths");
        base.join(volume).join(container).join(index.to_string())
    }

    /// Whether a path has the form of [`Self::subpath`].
    pub(crate) fn is_subpath(path: &Path) -> bool {
        let base = path.ancestors().nth(3);
        base.is_some_and(|base| base.ends_with("volume-subpaths"))
    }

    pub fn hosts(&self) -> PathBuf {
        self.root.join("etc-hosts")
    }

    /// The termination message file of one container run.
    pub fn message(&self, container: &str, run: &str) -> PathBuf {
        self.root.join("containers").join(container).join(run)
    }

    pub fn container_logs(&self, container: &str) -> PathBuf {
        self.logs.join(container)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn pods_of_the_longest_names_have_logs() {
        let mut pod = Pod::default();
        pod.metadata.namespace = Some("n".repeat(63));
        pod.metadata.name = Some("p".repeat(253));
        pod.metadata.uid = Some("0b8a9ffb-8a49-4a4f-a2a9-a6bb2c8f2d1e".to_owned());
        let name = Dirs::log_name(&pod);
        assert_eq!(name.len(), MAX_NAME_LEN);
        assert!(name.ends_with("p_0b8a9ffb-8a49-4a4f-a2a9-a6bb2c8f2d1e"));
    }

    #[test]
    fn a_data_directory_behind_a_link_has_its_real_paths() {
        let base = std::env::temp_dir()
            .canonicalize()
            .unwrap()
            .join(format!("sampan-link-{}", rand::random::<u64>()));
        std::fs::create_dir_all(base.join("disk/agent")).unwrap();
        std::os::unix::fs::symlink("disk", base.join("data")).unwrap();
        assert_eq!(
            Dirs::new(&base.join("data/agent")).pods,
            base.join("disk/agent/pods")
        );
        std::fs::remove_dir_all(base).unwrap();
    }
}
