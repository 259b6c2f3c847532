//! Finds sampan's processes, mounts and files on this machine.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use sampan_host::{Change, Journal};
use sampan_installer::Manifest;
use sampan_kubelet::cgroup::Cgroups;
use sampan_kubelet::dirs::Dirs;
use sampan_kubelet::runtime::shims::Shims;
use sampan_kubelet::runtime::supervisor::{self, RuntimeSettings};
use sampan_util::disk;
use sampan_util::mountinfo::{self, MountInfo};

use super::processes::{self, Process};
use crate::cni_results as results;

/// sampan's processes, mounts and files on this machine.
#[derive(Debug)]
pub(super) struct Footprint {
    pub(super) data_dir: PathBuf,
    pub(super) installed: Option<Manifest>,
    /// The PID that holds the data directory's lock.
    pub(super) sampan: Option<i32>,
    /// containerd processes, which may outlive sampan.
    pub(super) runtime: Vec<Process>,
    pub(super) shims: Vec<Process>,
    /// The cgroups of the containers.
    pub(super) cgroups: Vec<PathBuf>,
    /// The mounts of pods and containers, deepest first.
    pub(super) mounts: Vec<PathBuf>,
    /// Shim sockets and CNI results in directories that all containerd instances share.
    pub(super) leftovers: Vec<PathBuf>,
    pub(super) journal: Option<Journal>,
    pub(super) data: bool,
    /// The directories of local-path volumes in the data directory.
    pub(super) volumes: Vec<PathBuf>,
    pub(super) has_replicated_volumes: bool,
}

impl Footprint {
    pub(super) fn changes(&self) -> Vec<Change> {
        let journal = self.journal.as_ref();
        let entries = journal.map(Journal::entries).unwrap_or_default();
        entries
            .into_iter()
            .rev()
            .map(|entry| entry.change)
            .collect()
    }
}

/// All that an uninstall acts on. A directory that is not Sampan's counts as no data, and refuses a purge.
pub(super) fn inspect(
    data_dir: &Path,
    installed: Option<Manifest>,
    purge: bool,
) -> anyhow::Result<Footprint> {
    let exists = disk::exists(data_dir)?;
    let data = exists && super::purge::is_data_dir(data_dir, installed.is_some())?;
    anyhow::ensure!(
        data || !exists || !purge,
        "{} is not a data directory of Sampan, so --purge does not touch it: name the right one with --data-dir, or leave out --purge",
        data_dir.display()
    );
    Ok(Footprint {
        data,
        volumes: if purge {
            volumes(data_dir)?
        } else {
            Vec::new()
        },
        ..inspect_host(data_dir, installed, &mountinfo::read()?)?
    })
}

/// All but the data.
pub(super) fn inspect_host(
    data_dir: &Path,
    installed: Option<Manifest>,
    mount_table: &[MountInfo],
) -> anyhow::Result<Footprint> {
    let agent_dir = data_dir.join("agent");
    let runtime = runtime_settings(data_dir);
    let config = runtime.containerd_dir().join("config.toml");
    let cgroups = Cgroups::detect(&agent_dir).map(|cgroups| cgroups.directories());
    let (mut places, journal) = previous_locations(data_dir)?;
    places.push(RuntimeLocation {
        state: runtime.state_dir(),
        cgroups: cgroups.unwrap_or_default(),
    });
    let found = inspect_locations(&places, data_dir, journal, mount_table);
    // Do not unmount a disk that the user has mounted elsewhere in the data directory.
    let containerd =
        fs::canonicalize(runtime.containerd_dir()).unwrap_or_else(|_| runtime.containerd_dir());
    let dirs = Dirs::new(&agent_dir);
    let mounts = mounts_below(
        mount_table,
        &[
            &dirs.pods,
            &dirs.root.join(sampan_kubelet::plugins::PLUGINS),
            &containerd,
        ],
    );
    let mut containerds = processes::all();
    containerds.retain(|one| one.has_argument(&config) || found.runtime.contains(one));
    Ok(Footprint {
        installed,
        sampan: holder(data_dir),
        has_replicated_volumes: sampan_replication::host::is_in_use_by(&agent_dir),
        runtime: containerds,
        mounts: [mounts, found.mounts].concat(),
        ..found
    })
}

fn volumes(data_dir: &Path) -> Result<Vec<PathBuf>, disk::Error> {
    let storage = data_dir.join("storage");
    // A purge removes a symlink, not its target.
    if !disk::entry(&storage)?.is_some_and(|entry| entry.is_dir()) {
        return Ok(Vec::new());
    }
    let mut volumes = disk::list(&storage)?.unwrap_or_default();
    volumes.retain(|path| !path.ends_with(sampan_config::VOLUME_WORK_DIRECTORY));
    Ok(volumes)
}

fn runtime_settings(data_dir: &Path) -> RuntimeSettings {
    RuntimeSettings::new(data_dir.join("agent"), PathBuf::new(), PathBuf::new())
}

/// A runtime's state directory and cgroups, which are outside the data directory. Their names derive from its path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RuntimeLocation {
    pub(super) state: PathBuf,
    pub(super) cgroups: Vec<PathBuf>,
}

impl RuntimeLocation {
    fn socket(&self) -> PathBuf {
        self.state.join("containerd.sock")
    }

    /// Whether another sampan runs its containerd there.
    pub(super) fn is_in_use(&self) -> bool {
        UnixStream::connect(self.socket()).is_ok()
            && supervisor::unsupervised(&self.state).is_none()
    }
}

/// The runtime locations of the data directory's previous paths, and the journal that records them.
pub(super) fn previous_locations(
    data_dir: &Path,
) -> anyhow::Result<(Vec<RuntimeLocation>, Option<Journal>)> {
    let path = data_dir.join("agent/host-journal");
    let exists = sampan_data_dir::unless_foreign(disk::metadata(&path))?.is_some();
    let journal = exists.then(|| Journal::open(path)).transpose()?;
    let entries = journal.as_ref().map(Journal::entries).unwrap_or_default();
    let changes: Vec<Change> = entries.into_iter().map(|entry| entry.change).collect();
    let own = runtime_settings(data_dir).state_dir();
    Ok((places_beside(&own, &changes), journal))
}

fn places_beside(own: &Path, changes: &[Change]) -> Vec<RuntimeLocation> {
    let states = changes.iter().filter_map(|change| match change {
        Change::Directory {
            path,
            recursive: true,
        } if path != own && path.parent() == own.parent() => Some(path),
        _ => None,
    });
    let place = |state: &PathBuf| {
        let id = state.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("sampan-{id}");
        let cgroups = changes.iter().filter_map(|change| match change {
            Change::Cgroup { path } if path.ends_with(&name) => Some(path.clone()),
            _ => None,
        });
        RuntimeLocation {
            state: state.clone(),
            cgroups: cgroups.collect(),
        }
    };
    states.map(place).collect()
}

/// Finds the processes, mounts and leftovers at these locations.
#[expect(clippy::disallowed_methods, reason = "cgroups are in memory")]
pub(super) fn inspect_locations(
    places: &[RuntimeLocation],
    data_dir: &Path,
    journal: Option<Journal>,
    mount_table: &[MountInfo],
) -> Footprint {
    let sockets: Vec<PathBuf> = places.iter().map(RuntimeLocation::socket).collect();
    let is_shim = |process: &Process| {
        let is_ours = sockets.iter().any(|socket| process.has_argument(socket));
        is_ours && process.is_named("containerd-shim")
    };
    let states: Vec<&Path> = places.iter().map(|place| &*place.state).collect();
    let namespaces = Vec::from_iter(
        states
            .iter()
            .flat_map(|state| Shims::new(state).shared_network_namespaces()),
    );
    let results = namespaces.iter().flat_map(|path| network_results(path));
    let leftovers = |state: &&Path| [shim_sockets(state), network_results(state)].concat();
    let pinned = states.iter().flat_map(|state| Shims::new(state).pinned());
    let cgroups = places.iter().flat_map(|place| &place.cgroups);
    Footprint {
        data_dir: data_dir.to_owned(),
        installed: None,
        sampan: None,
        runtime: states
            .iter()
            .filter_map(|state| Process::read(supervisor::unsupervised(state)?))
            .collect(),
        shims: processes::all().into_iter().filter(is_shim).collect(),
        cgroups: cgroups.filter(|path| path.exists()).cloned().collect(),
        mounts: pinned
            .chain(namespaces.clone())
            .chain(mounts_below(mount_table, &states))
            .collect(),
        leftovers: states
            .iter()
            .flat_map(leftovers)
            .chain(results)
            .chain(namespaces.clone())
            .collect(),
        journal,
        data: false,
        volumes: Vec::new(),
        has_replicated_volumes: false,
    }
}

/// The process that holds the lock of a data directory.
#[expect(
    clippy::disallowed_methods,
    reason = "the uninstall then fails to take the lock"
)]
fn holder(data_dir: &Path) -> Option<i32> {
    if !sampan_data_dir::is_running(data_dir)? {
        return None;
    }
    let text = fs::read_to_string(data_dir.join("lock")).ok()?;
    let pid = text.trim().parse().unwrap_or(0);
    (pid != std::process::id().cast_signed()).then_some(pid)
}

pub(super) fn mounts_below(mount_table: &[MountInfo], folders: &[&Path]) -> Vec<PathBuf> {
    let mut mounts: Vec<PathBuf> = mount_table
        .iter()
        .map(|mount| mount.mount_point.clone())
        .filter(|path| {
            let below = |folder: &&Path| path.starts_with(folder) && path != *folder;
            folders.iter().any(below)
        })
        .collect();
    mounts.sort_unstable();
    mounts.dedup();
    mounts.reverse();
    mounts
}

/// The sockets of our shims are in a directory that all containerd instances share.
#[expect(clippy::disallowed_methods, reason = "/run is in memory")]
fn shim_sockets(state: &Path) -> Vec<PathBuf> {
    let shims = Shims::new(state);
    let sockets = &shims.used() | &shims.pinned();
    sockets.into_iter().filter(|path| path.exists()).collect()
}

/// The cached CNI results of our sandboxes, recognised by the state directory or the namespace that they mention.
#[expect(
    clippy::disallowed_methods,
    reason = "a result that is missed only stays"
)]
fn network_results(state: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(results::CACHE_DIR).into_iter().flatten();
    let state = state.display().to_string();
    let mut found: Vec<PathBuf> = files
        .flatten()
        .map(|file| file.path())
        .filter(|path| fs::read_to_string(path).is_ok_and(|text| text.contains(&state)))
        .collect();
    found.sort_unstable();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_is_found_where_the_data_was_before() {
        let folder = |path: &str, recursive| Change::Directory {
            path: path.into(),
            recursive,
        };
        let group = |path: &str| Change::Cgroup { path: path.into() };
        let changes = [
            folder("/run/containerd", false),
            folder("/run/sampan", false),
            folder("/run/sampan/old", true),
            group("/sys/fs/cgroup/sampan-old"),
            folder("/run/sampan/new", true),
            group("/sys/fs/cgroup/sampan-new"),
        ];
        let place = |id: &str| RuntimeLocation {
            state: format!("/run/sampan/{id}").into(),
            cgroups: vec![format!("/sys/fs/cgroup/sampan-{id}").into()],
        };
        let beside = |own: &str| places_beside(Path::new(own), &changes);
        assert_eq!(beside("/run/sampan/new"), [place("old")]);
        assert_eq!(beside("/run/sampan/newer"), [place("old"), place("new")]);
        assert_eq!(places_beside(Path::new("/run/sampan/new"), &[]), []);
    }
}
