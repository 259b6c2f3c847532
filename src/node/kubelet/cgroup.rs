//! The cgroups above the containers: one for all pods, one per QoS class and one per pod.
//!
//! They share a parent derived from the data directory, so that two nodes on one kernel do not
//! collide: `/sampan-<id>/kubepods/{,burstable/,besteffort/}pod<uid>`. The runtime creates
//! container cgroups below the pod's. [`driver`] writes the files, [`resources`] computes a pod's
//! limits and [`usage`] reads statistics. With the systemd driver each level is a slice, named as
//! systemd requires.

pub mod driver;
pub mod io;
pub mod kernel_log;
mod memory_guard;
mod nested;
pub mod resources;
mod systemd;
pub mod usage;

pub use driver::{Hierarchy, Version};
pub use memory_guard::MemoryRoom;
pub use nested::RootFault;
pub use resources::{Resources, pod_resources};
pub use usage::Usage;

use crate::qos;
use sampan_cri::import::oci;
use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no cgroup file system with the cpu controller is mounted")]
    NotMounted,
    #[error("systemd refused {method} for {slice}: {reason}")]
    Systemd {
        method: &'static str,
        slice: String,
        reason: String,
    },
    #[error("cannot {action} {}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

/// The cgroup driver. The kubelet must use the same one as the runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    Cgroupfs,
    Systemd,
}

impl Driver {
    fn child(self, parent: &str, name: &str) -> String {
        match self {
            Self::Cgroupfs => format!("{parent}/{name}"),
            Self::Systemd => systemd::child(parent, name),
        }
    }

    /// The inverse of [`Self::child`], from the directory's name.
    fn name(self, directory: &str) -> String {
        match self {
            Self::Cgroupfs => directory.to_owned(),
            Self::Systemd => systemd::name(directory),
        }
    }
}

/// The cgroups of one node. Calls write to the kernel and return quickly, except
/// [`Cgroups::remove_pod`].
#[derive(Debug, Clone)]
pub struct Cgroups {
    hierarchy: Hierarchy,
    driver: Driver,
    /// The top cgroup, which holds everything of this node.
    top: String,
    kubepods: String,
}

/// The QoS classes that have an intermediate cgroup between `kubepods` and the pod.
const CLASS_DIRECTORIES: [(&str, &str); 2] = [
    (qos::BURSTABLE, "burstable"),
    (qos::BEST_EFFORT, "besteffort"),
];

impl Cgroups {
    /// Detects the mounted cgroup hierarchies.
    pub fn detect(agent_dir: &Path) -> Result<Self, Error> {
        Ok(Self::new(Hierarchy::detect()?, agent_dir))
    }

    /// The v2 root and its enabled controllers. Call before creating cgroups to get the host's
    /// original state.
    pub fn root_subtree_control(&self) -> Result<Option<(PathBuf, String)>, Error> {
        self.hierarchy.root_subtree_control()
    }

    pub fn new(hierarchy: Hierarchy, agent_dir: &Path) -> Self {
        let digest = oci::digest(agent_dir.as_os_str().as_encoded_bytes());
        let id = &digest.trim_start_matches("sha256:")[..12];
        Self {
            hierarchy,
            driver: Driver::Cgroupfs,
            top: format!("/sampan-{id}"),
            kubepods: format!("/sampan-{id}/kubepods"),
        }
    }

    /// The same cgroups under the names that a runtime with this driver expects.
    #[must_use]
    pub fn with_driver(self, driver: Driver) -> Self {
        let top = driver.child("", &self.driver.name(self.top.trim_start_matches('/')));
        Self {
            kubepods: driver.child(&top, "kubepods"),
            top,
            driver,
            ..self
        }
    }

    /// Creates a cgroup if it is missing and sets its limits.
    fn apply(&self, path: &str, resources: &Resources) -> Result<(), Error> {
        self.hierarchy.create(path)?;
        self.set_limits(path, resources)
    }

    fn set_limits(&self, path: &str, resources: &Resources) -> Result<(), Error> {
        if self.driver == Driver::Systemd {
            systemd::apply(path, resources)?;
            // systemd has enabled only the controllers that its own settings need.
            self.hierarchy.create(path)?;
        }
        self.hierarchy.apply(path, resources)
    }

    fn remove(&self, path: &str) -> Result<(), Error> {
        if self.driver == Driver::Systemd {
            systemd::stop(path)?;
        }
        self.hierarchy.remove(path)
    }

    pub fn version(&self) -> Version {
        self.hierarchy.version()
    }

    /// The cgroup of all pods.
    pub fn kubepods(&self) -> &str {
        &self.kubepods
    }

    /// The parent cgroup for pods of a QoS class (`Guaranteed`, `Burstable`, `BestEffort`).
    pub fn class_path(&self, class: &str) -> String {
        match CLASS_DIRECTORIES.iter().find(|(name, _)| *name == class) {
            Some((_, folder)) => self.driver.child(&self.kubepods, folder),
            None => self.kubepods.clone(),
        }
    }

    /// A pod's cgroup: the sandbox's `cgroup_parent`.
    pub fn pod_path(&self, class: &str, uid: &str) -> String {
        self.driver
            .child(&self.class_path(class), &format!("pod{uid}"))
    }

    /// The directory of a pod's memory cgroup; `None` if the kernel does not account for memory.
    pub fn pod_memory_directory(&self, class: &str, uid: &str) -> Option<PathBuf> {
        let path = self.pod_path(class, uid);
        let directory = self.hierarchy.directory("memory", &path);
        directory.filter(|_| self.hierarchy.has_controller("memory"))
    }

    /// Creates `kubepods` and the QoS cgroups; `node` limits all pods together.
    pub fn prepare_node(&self, node: &Resources) -> Result<(), Error> {
        self.apply(&self.kubepods, &self.without_kills(node))?;
        for (class, _) in CLASS_DIRECTORIES {
            self.hierarchy.create(&self.class_path(class))?;
        }
        self.set_class_shares(qos::BEST_EFFORT, resources::MIN_SHARES)?;
        self.weigh_burstable()
    }

    /// Drops a memory limit below current usage: pods outlive a kubelet restart, and it would
    /// OOM-kill some.
    fn without_kills(&self, node: &Resources) -> Resources {
        let used = self.usage(&self.kubepods).working_set_bytes.unwrap_or(0);
        let used = i64::try_from(used).unwrap_or(i64::MAX);
        let mut node = node.clone();
        if let Some(limit) = node.memory_limit.filter(|limit| (1..used).contains(limit)) {
            tracing::warn!(
                used,
                limit,
                "Pods already use more than the allocatable memory; that limit is not enforced until the next start"
            );
            node.memory_limit = None;
        }
        node
    }

    /// Sets the Burstable cgroup's CPU shares to the sum of its pod cgroups' shares.
    fn weigh_burstable(&self) -> Result<(), Error> {
        let class = self.class_path(qos::BURSTABLE);
        let pods = self.hierarchy.children(&class);
        let shares = pods
            .iter()
            .filter_map(|pod| self.hierarchy.cpu_shares(&format!("{class}/{pod}")));
        let sum: u64 = shares.sum();
        let sum = sum.clamp(resources::MIN_SHARES, resources::MAX_SHARES);
        self.set_class_shares(qos::BURSTABLE, sum)
    }

    fn set_class_shares(&self, class: &str, cpu_shares: u64) -> Result<(), Error> {
        let weight = Resources {
            cpu_shares: Some(cpu_shares),
            ..Resources::default()
        };
        self.set_limits(&self.class_path(class), &weight)
    }

    /// Creates a pod's cgroup or updates its limits.
    pub fn apply_pod(&self, class: &str, uid: &str, resources: &Resources) -> Result<(), Error> {
        self.apply(&self.pod_path(class, uid), resources)?;
        self.class_changed(class)
    }

    /// Kills the processes in a pod's cgroup and removes it. Searches all QoS classes, since a
    /// deleted pod's class is unknown. Blocks until the processes have exited.
    pub fn remove_pod(&self, uid: &str) -> Result<(), Error> {
        for (class, _) in self.pods().iter().filter(|(_, other)| other == uid) {
            self.remove(&self.pod_path(class, uid))?;
            self.class_changed(class)?;
        }
        Ok(())
    }

    fn class_changed(&self, class: &str) -> Result<(), Error> {
        match class {
            qos::BURSTABLE => self.weigh_burstable(),
            _ => Ok(()),
        }
    }

    /// All pods that have a cgroup, as (class, uid).
    pub fn pods(&self) -> BTreeSet<(&'static str, String)> {
        let mut pods = BTreeSet::new();
        for class in [qos::GUARANTEED, qos::BURSTABLE, qos::BEST_EFFORT] {
            for name in self.hierarchy.children(&self.class_path(class)) {
                if let Some(uid) = self.driver.name(&name).strip_prefix("pod") {
                    pods.insert((class, uid.to_owned()));
                }
            }
        }
        pods
    }

    /// This node's top directory in every hierarchy, including those that only the runtime uses.
    pub fn directories(&self) -> Vec<PathBuf> {
        let parent = self.top.trim_start_matches('/');
        match &self.hierarchy {
            Hierarchy::V1 { mounts } => mounts.iter().map(|m| m.path.join(parent)).collect(),
            Hierarchy::V2 { root } => vec![root.join(parent)],
        }
    }

    /// Removes everything of this node, for an uninstall or a test.
    pub fn remove_all(&self) -> Result<(), Error> {
        self.remove(&self.top)
    }

    /// Usage of the cgroup at `path`; `/` is the whole machine.
    pub fn usage(&self, path: &str) -> Usage {
        usage::read(&self.hierarchy, path)
    }

    /// How many processes of the cgroup were killed for lack of memory.
    pub fn oom_kills(&self, path: &str) -> Option<u64> {
        usage::out_of_memory(&self.hierarchy, path)
    }

    /// Whether a container was OOM-killed; `None` if the counters cannot decide. Its cgroup may be
    /// gone, and the pod's counter covers children only in v2, and then all containers together.
    pub fn was_oom_killed(&self, pod_path: &str, container_id: &str) -> Option<bool> {
        let kills = |path: &str| self.oom_kills(path);
        if let Some(kills) = self
            .container_path(pod_path, container_id)
            .and_then(|path| kills(&path))
        {
            return Some(kills > 0);
        }
        let is_exact = self.version() == Version::V2 && kills(pod_path) == Some(0);
        is_exact.then_some(false)
    }

    /// The cgroup of a container, for as long as it exists.
    pub fn container_path(&self, pod_path: &str, container_id: &str) -> Option<String> {
        // With systemd the runtime adds a prefix of its own and `.scope`; CRI-O has another for its monitor.
        let entries = std::fs::read_dir(self.hierarchy.directory("cpu", pod_path)?).ok()?;
        let mut names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let name = names.find(|name| name.contains(container_id) && !name.contains("conmon"))?;
        Some(format!("{pod_path}/{name}"))
    }

    pub fn pod_usage(&self, class: &str, uid: &str) -> Usage {
        self.usage(&self.pod_path(class, uid))
    }

    /// See [`Hierarchy::container_files`].
    pub fn container_files(&self) -> HashMap<String, String> {
        self.hierarchy.container_files(&self.kubepods)
    }

    /// Whether the kernel accounts for swap. Otherwise the runtime fails on a limit for it.
    pub fn can_limit_swap(&self) -> bool {
        let file = match self.version() {
            Version::V1 => "memory.memsw.limit_in_bytes",
            Version::V2 => "memory.swap.max",
        };
        let directory = self.hierarchy.directory("memory", &self.kubepods);
        directory.is_some_and(|directory| directory.join(file).exists())
    }

    pub fn hierarchy(&self) -> &Hierarchy {
        &self.hierarchy
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::fs;

    #[test]
    fn pods_are_slices_with_the_systemd_driver() {
        let root = std::env::temp_dir().join(format!("sampan-slices-{}", std::process::id()));
        let plain = Cgroups::new(Hierarchy::V2 { root: root.clone() }, Path::new("/d/agent"));
        let top = plain.top.replace('-', "_");
        let cgroups = plain.with_driver(Driver::Systemd);
        let path = cgroups.pod_path(qos::BURSTABLE, "a-1");
        assert_eq!(
            path,
            format!(
                "{top}.slice{top}-kubepods.slice{top}-kubepods-burstable.slice{top}-kubepods-burstable-poda_1.slice"
            )
        );
        fs::create_dir_all(root.join(&path[1..])).unwrap();
        let found = BTreeSet::from([(qos::BURSTABLE, "a-1".to_owned())]);
        assert_eq!(cgroups.pods(), found);
        fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn pods_of_unknown_class_leave_no_cgroup() {
        let root = std::env::temp_dir().join(format!("sampan-class-{}", std::process::id()));
        let cgroups = Cgroups::new(Hierarchy::V2 { root: root.clone() }, Path::new("/d/agent"));
        let folder = |class, uid| root.join(cgroups.pod_path(class, uid).trim_start_matches('/'));
        for (class, uid) in [
            (qos::BURSTABLE, "1"),
            (qos::GUARANTEED, "2"),
            (qos::BEST_EFFORT, "3"),
        ] {
            fs::create_dir_all(folder(class, uid)).unwrap();
        }
        cgroups.remove_pod("1").unwrap();
        cgroups.remove_pod("2").unwrap();
        assert_eq!(
            cgroups.pods(),
            BTreeSet::from([(qos::BEST_EFFORT, "3".to_owned())])
        );
        fs::remove_dir_all(&root).unwrap();
    }
}
