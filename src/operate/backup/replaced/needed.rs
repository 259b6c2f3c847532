//! Decides which replaced data must stay: what is in use, and what an unfinished restore may have to go back to.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use sampan_client::nodes::annotation;
use sampan_client::{Client, ListParams};
use sampan_cluster::backup::DATA;
use sampan_config::Settings;
use sampan_data_dir::replaced::{self, REMOVING};
use sampan_data_dir::{RECOVERY_FILE, REPORTED_FILE, RESTORED_STORE};
use sampan_store::SqliteOptions;
use sampan_store::raft::LostWrites;
use sampan_types::keys;
use sampan_util::{disk, mountinfo};

use super::{Kind, ReplacedData, resolve, search};

/// What the cluster says about its volumes.
#[derive(Default)]
pub struct ClusterVolumes {
    /// Those of all `local` and hostPath PersistentVolumes.
    pub paths: Vec<PathBuf>,
    /// Whether a restore, a move or an undo of any volume is unfinished.
    pub has_hold: bool,
    /// For each volume that is being restored or moved, and each claim without one: how the name of its directory ends.
    unsettled: Vec<String>,
}

impl ClusterVolumes {
    pub async fn read(client: &Client) -> Result<Self, sampan_client::Error> {
        let all = ListParams::default();
        let volumes: Vec<PersistentVolume> = client.list(None, &all).await?;
        let claims: Vec<PersistentVolumeClaim> = client.list(None, &all).await?;
        Ok(Self::of(&volumes, &claims))
    }

    pub(super) fn of(volumes: &[PersistentVolume], claims: &[PersistentVolumeClaim]) -> Self {
        let mut cluster = Self::default();
        let mut settled = BTreeSet::new();
        for volume in volumes {
            let path = volume.spec.as_ref().and_then(|spec| {
                let local = spec.local.as_ref().map(|local| &local.path);
                local
                    .or(spec.host_path.as_ref().map(|host| &host.path))
                    .map(PathBuf::from)
            });
            let has = |key| annotation(&volume.metadata, key).is_some();
            cluster.has_hold |= has(keys::HOLD);
            if has(keys::HOLD) || has(keys::RECOVER) {
                let name = path.as_deref().and_then(Path::file_name);
                cluster
                    .unsettled
                    .extend(name.map(|name| name.to_string_lossy().into_owned()));
            } else {
                settled.extend(volume.metadata.name.as_ref());
            }
            cluster.paths.extend(path);
        }

        for claim in claims {
            let volume = claim
                .spec
                .as_ref()
                .and_then(|spec| spec.volume_name.as_ref());
            if volume.is_none_or(|volume| !settled.contains(volume)) {
                let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
                let name = claim.metadata.name.as_deref().unwrap_or_default();
                cluster.unsettled.push(format!("_{namespace}_{name}"));
            }
        }
        cluster
    }

    fn is_unsettled(&self, name: &str) -> bool {
        let stem = replaced::split_time(name).map_or(name, |(stem, _)| stem);
        // A long name was cut to make room for the time.
        self.unsettled
            .iter()
            .any(|end| stem.ends_with(end) || (stem.len() > 200 && end.starts_with(stem)))
    }
}

/// What may still need replaced data, at one moment.
pub struct Needs<'a> {
    settings: &'a Settings,
    /// `None` if the cluster did not respond.
    cluster: Option<&'a ClusterVolumes>,
    /// This machine's mount points and volumes, and the files behind its loop devices.
    used_paths: Vec<PathBuf>,
    /// What any container has mounted, relative to its file system.
    mount_roots: BTreeSet<PathBuf>,
    /// The open files and working directories of all processes, each as its process sees it.
    open_paths: BTreeSet<PathBuf>,
    /// The directories of volumes that this machine does not have.
    missing_volumes: Vec<PathBuf>,
}

impl<'a> Needs<'a> {
    pub fn observe(
        settings: &'a Settings,
        cluster: Option<&'a ClusterVolumes>,
    ) -> anyhow::Result<Self> {
        let mounts = mountinfo::read()?.into_iter();
        let mut used_paths = Vec::from_iter(mounts.map(|mount| mount.mount_point));
        let mut missing_volumes = Vec::new();
        let own = ["db", "tls"].map(|name| settings.server_dir().join(name));
        for path in cluster
            .iter()
            .flat_map(|cluster| &cluster.paths)
            .chain(&own)
        {
            let real = resolve(path).ok().flatten();
            missing_volumes.extend(real.is_none().then(|| path.clone()));
            used_paths.push(real.unwrap_or_else(|| path.clone()));
        }

        // Most entries of these two directories have no such file, and a process may end at any time.
        for device in disk::list(Path::new("/sys/block"))?.unwrap_or_default() {
            let image = disk::read_text(&device.join("loop/backing_file"))
                .ok()
                .flatten();
            used_paths.extend(image.map(|image| PathBuf::from(image.trim_end())));
        }
        let processes = disk::list(Path::new("/proc"))?.unwrap_or_default();
        let tables = processes
            .iter()
            .filter_map(|process| disk::read(&process.join("mountinfo")).ok()?);
        let mounts = tables.flat_map(|table| mountinfo::parse(&table));
        let mount_roots = mounts.map(|mount| mount.root).collect();
        Ok(Self {
            settings,
            cluster,
            used_paths,
            mount_roots,
            open_paths: processes
                .iter()
                .flat_map(|process| open_paths(process))
                .collect(),
            missing_volumes,
        })
    }

    /// Why the data must stay, if it must. It also stays if that cannot be determined.
    pub fn reason_to_keep(&self, data: &ReplacedData) -> Option<String> {
        match self.check(data) {
            Ok(reason) => reason.map(str::to_owned),
            Err(error) => Some(format!("{error:#}")),
        }
    }

    /// Whether a volume that lay inside the replaced one was set aside with it, and has not come back.
    fn holds_missing_volume(&self, data: &ReplacedData, name: &str) -> Result<bool, disk::Error> {
        let Some((stem, _)) = replaced::split_time(name) else {
            return Ok(false);
        };
        for volume in &self.missing_volumes {
            let parents = volume
                .ancestors()
                .skip(1)
                .filter(|parent| parent.ends_with(stem));
            for relative in parents.filter_map(|parent| volume.strip_prefix(parent).ok()) {
                if disk::exists(&data.path.join(relative))? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn check(&self, data: &ReplacedData) -> anyhow::Result<Option<&'static str>> {
        let name = data.path.file_name().unwrap_or_default();
        if self
            .used_paths
            .iter()
            .any(|path| path.starts_with(&data.path))
            || self.mount_roots.iter().flatten().any(|part| part == name)
        {
            return Ok(Some("a mount or a volume uses it"));
        }
        if data.kind == Kind::Volume && self.open_paths.iter().flatten().any(|part| part == name) {
            return Ok(Some("a process has files in it open"));
        }
        let name = name.to_string_lossy();
        if name.starts_with(REMOVING) {
            return Ok(None);
        }
        if self.holds_missing_volume(data, &name)? {
            return Ok(Some(
                "it holds the directory of another volume, which is missing",
            ));
        }

        let server_dir = self.settings.server_dir();
        if disk::exists(&server_dir.join(RESTORED_STORE))?
            || disk::exists(&server_dir.join(RECOVERY_FILE))?
        {
            return Ok(Some("the restored server has not started yet"));
        }
        let store = server_dir.join("db");
        let has_store = || {
            anyhow::Ok(
                disk::exists(&store.join("state.db"))?
                    || disk::exists(&sampan_etcd::Marker::path(&store))?,
            )
        };
        Ok(match data.kind {
            Kind::Volume | Kind::Replica => match self.cluster {
                Some(cluster) => cluster
                    .is_unsettled(&name)
                    .then_some("its claim waits for a restore, a move or a volume"),
                None => Some("only the cluster knows whether a restore needs it"),
            },
            Kind::Server if is_locked(&data.path)? => Some("its restore is running"),
            _ if !has_store()? => Some("this server has no other store yet"),
            Kind::Server => {
                awaits_rerun(data)?.then_some("its restore was interrupted; run that again")
            }
            // A replaced store can be read only with the keys that it had.
            Kind::Store | Kind::Keys => is_rejoining(&data.path.with_file_name(""))?
                .then_some("this server has not caught up with the others yet"),
            Kind::Damaged => {
                let pending = LostWrites::pending(&SqliteOptions::new(&store))?;
                (!pending.is_empty()).then_some("its lost writes have not been reported yet")
            }
        })
    }
}

/// The open files and the working directory of an entry of `/proc`.
fn open_paths(process: &Path) -> impl Iterator<Item = PathBuf> {
    let mut links = disk::list(&process.join("fd"))
        .ok()
        .flatten()
        .unwrap_or_default();
    links.push(process.join("cwd"));
    links.into_iter().filter_map(|link| link.read_link().ok())
}

/// Whether a Raft member has yet to compare a replaced store with the cluster's data.
fn is_rejoining(server_dir: &Path) -> Result<bool, disk::Error> {
    for store in search(server_dir, Kind::Store)? {
        let name = store.path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with("db.") && !disk::exists(&store.path.join(REPORTED_FILE))? {
            return disk::exists(&server_dir.join("db/raft.db"));
        }
    }
    Ok(false)
}

/// A running restore holds a lock on its directory.
fn is_locked(restore: &Path) -> std::io::Result<bool> {
    Ok(matches!(
        File::open(restore)?.try_lock_shared(),
        Err(TryLockError::WouldBlock)
    ))
}

/// Whether a restore has replaced only some of the files, and no later one has finished.
fn awaits_rerun(restore: &ReplacedData) -> Result<bool, disk::Error> {
    let has_begun = |restore: &ReplacedData| disk::exists(&restore.path.join("replaced"));
    let has_files_left =
        |restore: &ReplacedData| disk::exists(&restore.path.join("backup").join(DATA));
    for other in search(&restore.path.with_file_name(""), Kind::Server)? {
        if other.since > restore.since && has_begun(&other)? && !has_files_left(&other)? {
            return Ok(false);
        }
    }
    Ok(has_begun(restore)? && has_files_left(restore)?)
}
