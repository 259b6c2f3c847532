//! Creates, updates and removes cgroups, in v1 and v2.
//!
//! v1 has one hierarchy per controller (or group of controllers); v2 has a unified hierarchy.

use super::Error;
use super::resources::{Resources, shares_of_weight, weight};
use sampan_util::mountinfo;
use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    V1,
    V2,
}

/// Where the hierarchies are mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hierarchy {
    V1 { mounts: Vec<Mount> },
    V2 { root: PathBuf },
}

/// A mounted v1 hierarchy, or the controller-less v2 hierarchy that systemd uses in hybrid mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    pub path: PathBuf,
    pub controllers: Vec<String>,
}

/// In v1, cgroups are created only for the controllers that the kubelet writes or reads.
const USED: [&str; 5] = ["cpu", "cpuacct", "cpuset", "memory", "pids"];
/// Controllers enabled in `cgroup.subtree_control`, if the kernel has them.
pub(super) const DELEGATED: [&str; 6] = ["cpu", "cpuset", "memory", "pids", "io", "hugetlb"];

/// A value for one cgroup file. In v1 the controller selects the hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CgroupSetting {
    controller: &'static str,
    file: String,
    value: String,
    /// The file is missing on some kernels.
    optional: bool,
}

impl Hierarchy {
    pub fn detect() -> Result<Self, Error> {
        let path = Path::new(mountinfo::PATH);
        let text = fs::read(path).map_err(file_error("read", path))?;
        Self::from_mountinfo(text)
    }

    /// Whether limits of this controller can be set. Raspberry Pi OS boots without `memory`.
    pub fn has_controller(&self, name: &str) -> bool {
        match self {
            Self::V1 { mounts } => mounts.iter().any(|mount| mount.has(name)),
            Self::V2 { root } => fs::read_to_string(root.join("cgroup.controllers"))
                .is_ok_and(|text| text.split_whitespace().any(|one| one == name)),
        }
    }

    pub(super) fn from_mountinfo(text: impl AsRef<[u8]>) -> Result<Self, Error> {
        let mut v1: Vec<Mount> = Vec::new();
        let mut v2: Vec<PathBuf> = Vec::new();
        for info in mountinfo::parse(text.as_ref()) {
            let (mount, options) = (info.mount_point, info.super_options);
            match info.fs_type.as_str() {
                "cgroup2" => v2.push(mount),
                "cgroup" if !v1.iter().any(|known| known.path == mount) => v1.push(Mount {
                    path: mount,
                    controllers: options.split(',').map(str::to_owned).collect(),
                }),
                _ => {}
            }
        }
        let main = Path::new("/sys/fs/cgroup");
        if let Some(root) = v2.iter().find(|path| *path == main) {
            return Ok(Self::V2 { root: root.clone() });
        }
        if !v1.iter().any(|mount| mount.has("cpu")) {
            return match v2.into_iter().next() {
                Some(root) if v1.is_empty() => Ok(Self::V2 { root }),
                _ => Err(Error::NotMounted),
            };
        }
        v1.extend(v2.into_iter().map(|path| Mount {
            path,
            controllers: Vec::new(),
        }));
        Ok(Self::V1 { mounts: v1 })
    }

    pub fn version(&self) -> Version {
        match self {
            Self::V1 { .. } => Version::V1,
            Self::V2 { .. } => Version::V2,
        }
    }

    /// The root of a v2 hierarchy and its current `cgroup.subtree_control`.
    pub fn root_subtree_control(&self) -> Result<Option<(PathBuf, String)>, Error> {
        let Self::V2 { root } = self else {
            return Ok(None);
        };
        let file = root.join("cgroup.subtree_control");
        let controllers = fs::read_to_string(&file).map_err(file_error("read", &file))?;
        Ok(Some((root.clone(), controllers.trim().to_owned())))
    }

    /// Creates a cgroup and its ancestors, ready to hold processes.
    pub(super) fn create(&self, path: &str) -> Result<(), Error> {
        match self {
            Self::V1 { mounts } => {
                for mount in mounts.iter().filter(|mount| mount.is_used()) {
                    for folder in steps(&mount.path, path) {
                        make(&folder)?;
                        if mount.has("cpuset") {
                            inherit_cpuset(&folder)?;
                        }
                    }
                }
                Ok(())
            }
            Self::V2 { root } => {
                let mut above = root.clone();
                for folder in steps(root, path) {
                    delegate(&above)?;
                    make(&folder)?;
                    above = folder;
                }
                delegate(&above)
            }
        }
    }

    /// Writes the limits set in `resources` and leaves the others unchanged.
    pub(super) fn apply(&self, path: &str, resources: &Resources) -> Result<(), Error> {
        for setting in settings(self.version(), resources) {
            let Some(folder) = self.directory(setting.controller, path) else {
                continue;
            };
            let file = folder.join(&setting.file);
            if !file.exists() && (setting.optional || !self.has_controller(setting.controller)) {
                continue;
            }
            fs::write(&file, &setting.value).map_err(file_error("write", &file))?;
        }
        Ok(())
    }

    /// Kills the processes in a cgroup and below, and removes it from all hierarchies.
    pub(super) fn remove(&self, path: &str) -> Result<(), Error> {
        let mut delay = Duration::from_millis(1);
        let mut last = None;
        // Killed processes leave their cgroup with a short delay.
        while delay < Duration::from_secs(2) {
            last = None;
            for folder in self.directories(path) {
                if let Err(error) = remove_tree(&folder) {
                    last = Some(file_error("remove", &folder)(error));
                }
            }
            if last.is_none() {
                return Ok(());
            }
            std::thread::sleep(delay);
            delay *= 2;
        }
        last.map_or(Ok(()), Err)
    }

    /// Names of the cgroups directly below.
    pub(super) fn children(&self, path: &str) -> BTreeSet<String> {
        self.directories(path)
            .iter()
            .flat_map(|folder| subdirectories(folder))
            .filter_map(|folder| folder.file_name()?.to_str().map(str::to_owned))
            .collect()
    }

    /// The processes in those children of a cgroup that are selected by name, and in their descendants.
    pub(crate) fn processes_below(&self, path: &str, select: impl Fn(&str) -> bool) -> Vec<i32> {
        let mut pending = self
            .directory("cpu", path)
            .map_or_else(Vec::new, |top| subdirectories(&top));
        pending.retain(|child| select(&child.file_name().unwrap_or_default().to_string_lossy()));

        let mut found = Vec::new();
        while let Some(directory) = pending.pop() {
            let listed = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
            // A process of another PID namespace is listed as 0.
            found.extend(
                listed
                    .lines()
                    .flat_map(str::parse::<i32>)
                    .filter(|pid| *pid > 0),
            );
            pending.extend(subdirectories(&directory));
        }
        found
    }

    /// A cgroup's CPU weight, as v1 shares.
    pub(super) fn cpu_shares(&self, path: &str) -> Option<u64> {
        let folder = self.directory("cpu", path)?;
        let number = |name: &str| {
            fs::read_to_string(folder.join(name))
                .ok()?
                .trim()
                .parse()
                .ok()
        };
        match self.version() {
            Version::V1 => number("cpu.shares"),
            Version::V2 => number("cpu.weight").map(shares_of_weight),
        }
    }

    /// The CRI `unified` settings for containers below `path` (v2 only): an OOM kill takes all
    /// processes of the container, and swap is disabled.
    pub fn container_files(&self, path: &str) -> HashMap<String, String> {
        let Self::V2 { root } = self else {
            return HashMap::new();
        };
        // The container's cgroup does not exist yet, so check kernel support in the one at `path`.
        let folder = root.join(path.trim_start_matches('/'));
        [("memory.oom.group", "1"), ("memory.swap.max", "0")]
            .into_iter()
            .filter(|(name, _)| folder.join(name).exists())
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    /// The directory with a cgroup's files for one controller.
    pub(super) fn directory(&self, controller: &str, path: &str) -> Option<PathBuf> {
        let root = match self {
            Self::V2 { root } => root,
            Self::V1 { mounts } => &mounts.iter().find(|mount| mount.has(controller))?.path,
        };
        Some(root.join(path.trim_start_matches('/')))
    }

    fn directories(&self, path: &str) -> Vec<PathBuf> {
        let path = path.trim_start_matches('/');
        match self {
            Self::V2 { root } => vec![root.join(path)],
            Self::V1 { mounts } => mounts.iter().map(|mount| mount.path.join(path)).collect(),
        }
    }
}

impl Mount {
    fn has(&self, controller: &str) -> bool {
        self.controllers.iter().any(|own| own == controller)
    }

    fn is_used(&self) -> bool {
        USED.iter().any(|name| self.has(name))
    }
}

/// Each directory along `path` below `root`, outermost first.
fn steps(root: &Path, path: &str) -> Vec<PathBuf> {
    let mut folder = root.to_owned();
    path.split('/')
        .filter(|part| !part.is_empty())
        .map(|part| {
            folder.push(part);
            folder.clone()
        })
        .collect()
}

pub(super) fn make(folder: &Path) -> Result<(), Error> {
    match fs::create_dir(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            Err(file_error("create", folder)(error))
        }
        _ => Ok(()),
    }
}

/// A new version 1 cpuset is empty, and nothing may run in an empty one.
fn inherit_cpuset(folder: &Path) -> Result<(), Error> {
    for name in ["cpuset.cpus", "cpuset.mems"] {
        let file = folder.join(name);
        let own = fs::read_to_string(&file).map_err(file_error("read", &file))?;
        if !own.trim().is_empty() {
            continue;
        }
        let Some(above) = folder.parent().map(|parent| parent.join(name)) else {
            continue;
        };
        let value = fs::read_to_string(&above).map_err(file_error("read", &above))?;
        fs::write(&file, value.trim()).map_err(file_error("write", &file))?;
    }
    Ok(())
}

/// Enables controllers for the children of a v2 cgroup, one by one so that a failure does not
/// affect the others.
fn delegate(folder: &Path) -> Result<(), Error> {
    let available = folder.join("cgroup.controllers");
    let available = fs::read_to_string(&available).map_err(file_error("read", &available))?;
    let control = folder.join("cgroup.subtree_control");
    for name in DELEGATED {
        if available.split_whitespace().any(|own| own == name)
            && let Err(error) = fs::write(&control, format!("+{name}"))
        {
            tracing::debug!(controller = name, folder = %folder.display(), %error, "failed to enable a cgroup controller");
        }
    }
    Ok(())
}

fn remove_tree(folder: &Path) -> io::Result<()> {
    if !folder.exists() {
        return Ok(());
    }
    for child in subdirectories(folder) {
        remove_tree(&child)?;
    }
    kill_all(folder);
    match fs::remove_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn kill_all(folder: &Path) {
    let procs = fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
    for pid in procs.lines().filter_map(|line| line.parse().ok()) {
        let Some(pid) = rustix::process::Pid::from_raw(pid) else {
            continue;
        };
        if let Err(error) = rustix::process::kill_process(pid, rustix::process::Signal::KILL) {
            tracing::trace!(%error, "a process was gone before it was killed");
        }
    }
}

fn subdirectories(folder: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(folder) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .collect()
}

/// The file writes for `resources`, in order.
pub(super) fn settings(version: Version, resources: &Resources) -> Vec<CgroupSetting> {
    let mut list = Vec::new();
    let mut set = |controller, file: &str, value: String, optional| {
        list.push(CgroupSetting {
            controller,
            file: file.to_owned(),
            value,
            optional,
        });
    };
    let or_max = |value: i64| match value {
        value if value > 0 => value.to_string(),
        _ => "max".to_owned(),
    };
    match version {
        Version::V1 => {
            if let Some(shares) = resources.cpu_shares {
                set("cpu", "cpu.shares", shares.to_string(), false);
            }
            if let Some(quota) = resources.cpu_quota {
                let period = resources.cpu_period.to_string();
                set("cpu", "cpu.cfs_period_us", period, true);
                let quota = if quota > 0 { quota } else { -1 };
                set("cpu", "cpu.cfs_quota_us", quota.to_string(), true);
            }
            if let Some(limit) = resources.memory_limit {
                let limit = if limit > 0 { limit } else { -1 };
                set("memory", "memory.limit_in_bytes", limit.to_string(), false);
            }
        }
        Version::V2 => {
            if let Some(shares) = resources.cpu_shares {
                set("cpu", "cpu.weight", weight(shares).to_string(), false);
            }
            if let Some(quota) = resources.cpu_quota {
                let value = format!("{} {}", or_max(quota), resources.cpu_period);
                set("cpu", "cpu.max", value, true);
            }
            if let Some(limit) = resources.memory_limit {
                set("memory", "memory.max", or_max(limit), false);
            }
        }
    }
    if let Some(limit) = resources.pids_limit {
        set("pids", "pids.max", or_max(limit), true);
    }
    for (size, limit) in &resources.huge_pages {
        let file = match version {
            Version::V1 => format!("hugetlb.{size}.limit_in_bytes"),
            Version::V2 => format!("hugetlb.{size}.max"),
        };
        set("hugetlb", &file, limit.to_string(), true);
    }
    list
}

pub(super) fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::File {
        action,
        path,
        source,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const SEPARATE: &str = "\
31 23 0:28 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755
32 31 0:29 / /sys/fs/cgroup/cpu,cpuacct rw,relatime - cgroup cgroup rw,cpu,cpuacct
35 31 0:32 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
40 31 0:37 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,name=systemd
41 31 0:38 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
";

    #[test]
    fn both_versions_are_recognised() {
        let v1 = Hierarchy::from_mountinfo(SEPARATE).unwrap();
        assert_eq!(v1.version(), Version::V1);
        assert_eq!(
            v1.directory("cpuacct", "/a/b").unwrap(),
            Path::new("/sys/fs/cgroup/cpu,cpuacct/a/b")
        );
        assert_eq!(v1.directory("pids", "/a"), None);
        assert_eq!(v1.directories("/a").len(), 4);
        let v2 = "24 1 0:22 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw,nsdelegate\n";
        assert_eq!(
            Hierarchy::from_mountinfo(v2).unwrap().version(),
            Version::V2
        );
        assert!(Hierarchy::from_mountinfo("").is_err());
    }

    #[test]
    fn cpu_limits_are_set_without_the_memory_controller() {
        let root = std::env::temp_dir().join(format!("sampan-no-memory-{}", std::process::id()));
        fs::create_dir_all(root.join("pod")).unwrap();
        fs::write(root.join("cgroup.controllers"), "cpuset cpu io pids\n").unwrap();
        fs::write(root.join("pod/cpu.max"), "max 100000").unwrap();
        let hierarchy = Hierarchy::V2 { root: root.clone() };
        assert!(hierarchy.has_controller("cpu") && !hierarchy.has_controller("memory"));
        let limits = Resources {
            cpu_quota: Some(50_000),
            memory_limit: Some(1 << 20),
            ..Resources::default()
        };
        hierarchy.apply("/pod", &limits).unwrap();
        let cpu = fs::read_to_string(root.join("pod/cpu.max")).unwrap();
        assert_eq!(cpu, "50000 100000");
        assert!(!root.join("pod/memory.max").exists());
        fs::remove_dir_all(&root).unwrap();

        let lines = SEPARATE.lines().filter(|line| !line.contains("memory"));
        let v1 = Hierarchy::from_mountinfo(lines.collect::<Vec<_>>().join("\n")).unwrap();
        assert!(v1.has_controller("cpu") && !v1.has_controller("memory"));
    }

    fn texts(version: Version, resources: &Resources) -> Vec<String> {
        settings(version, resources)
            .iter()
            .map(|setting| format!("{}={}", setting.file, setting.value))
            .collect()
    }

    #[test]
    fn the_same_limits_in_both_forms() {
        let resources = Resources {
            cpu_shares: Some(1024),
            cpu_quota: Some(50_000),
            memory_limit: Some(1 << 20),
            pids_limit: Some(-1),
            ..Resources::default()
        };
        assert_eq!(
            texts(Version::V1, &resources),
            [
                "cpu.shares=1024",
                "cpu.cfs_period_us=100000",
                "cpu.cfs_quota_us=50000",
                "memory.limit_in_bytes=1048576",
                "pids.max=max",
            ]
        );
        assert_eq!(
            texts(Version::V2, &resources),
            [
                "cpu.weight=100",
                "cpu.max=50000 100000",
                "memory.max=1048576",
                "pids.max=max",
            ]
        );
    }

    #[test]
    fn containers_die_whole_and_are_not_swapped_out_where_the_kernel_can() {
        let root = std::env::temp_dir().join(format!("sampan-files-{}", std::process::id()));
        fs::create_dir_all(root.join("pods")).unwrap();
        fs::write(root.join("pods/memory.oom.group"), "0\n").unwrap();
        let v2 = Hierarchy::V2 { root: root.clone() };
        let expected = HashMap::from([("memory.oom.group".to_owned(), "1".to_owned())]);
        assert_eq!(v2.container_files("/pods"), expected);
        let v1 = Hierarchy::from_mountinfo(SEPARATE).unwrap();
        assert_eq!(v1.container_files("/pods"), HashMap::new());
        fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn version_2_passes_controllers_on_at_each_level() {
        let root = std::env::temp_dir().join(format!("sampan-cgroup-{}", std::process::id()));
        for folder in ["", "a", "a/b"] {
            let folder = root.join(folder);
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join("cgroup.controllers"), "cpu memory\n").unwrap();
        }
        let hierarchy = Hierarchy::V2 { root: root.clone() };
        hierarchy.create("/a/b").unwrap();
        for folder in ["", "a", "a/b"] {
            let control = root.join(folder).join("cgroup.subtree_control");
            assert_eq!(fs::read_to_string(control).unwrap(), "+memory");
        }
        assert_eq!(hierarchy.children("/a"), BTreeSet::from(["b".to_owned()]));
        fs::remove_dir_all(&root).unwrap();
    }
}
