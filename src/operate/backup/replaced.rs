//! The data on this machine that restores, moves and repairs have set aside. Only `sampan replaced --remove` deletes it.
//!
//! An entry counts only if it is in one of the directories that get such data, and has a name that Sampan gives.

mod needed;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use sampan_config::{
    Settings, VOLUME_REPLACED_DIRECTORY as REPLACED, VOLUME_ROOTS_FILE,
    VOLUME_WORK_DIRECTORY as WORK,
};
use sampan_data_dir::replaced::{FORMAT, RECORD_FILE, Record};
use sampan_reasons::checks::REPLACED_DATA;
use sampan_replication::host::REPLICAS;
use sampan_util::disk;
use sampan_util::file_system::share_disk;

pub use needed::{ClusterVolumes, Needs};
pub use sampan_data_dir::replaced::Kind;
pub use tree::{Size, remove};

/// For a file system to respond.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one run of the node's checks may measure.
const MEASURE_BUDGET: Duration = Duration::from_secs(2);

/// A directory or file that was set aside.
#[derive(Debug, Clone)]
pub struct ReplacedData {
    /// Contains no symbolic link.
    pub path: PathBuf,
    pub kind: Kind,
    pub since: Timestamp,
    device: u64,
}

/// What a search of this machine has found.
#[derive(Default)]
pub struct Listing {
    /// The oldest first.
    pub found: Vec<ReplacedData>,
    /// Why there may be more.
    pub errors: BTreeSet<String>,
}

impl Listing {
    /// Also searches in and beside the directories of `volumes`. Blocks on the disks.
    pub fn take(settings: &Settings, volumes: &[PathBuf]) -> Self {
        let mut listing = Self::default();
        for (directory, kind) in listing.directories(settings, volumes) {
            let found = listing.or_report(search(&directory, kind));
            listing.found.extend(found);
        }
        listing.found.sort_by_key(|data| data.since);
        listing
    }

    fn or_report<T: Default>(&mut self, result: Result<T, disk::Error>) -> T {
        let result = result.map_err(|error| self.errors.insert(error.to_string()));
        result.unwrap_or_default()
    }

    /// Where each kind is set aside. The owner may have linked the directories of live data to other disks, so those are resolved.
    fn directories(
        &mut self,
        settings: &Settings,
        volumes: &[PathBuf],
    ) -> BTreeSet<(PathBuf, Kind)> {
        let mut all = BTreeSet::new();
        for (directory, kind) in [
            (settings.data_dir.clone(), Kind::Server),
            (settings.server_dir(), Kind::Store),
            (settings.server_dir(), Kind::Keys),
            (settings.server_dir().join("db"), Kind::Damaged),
        ] {
            all.extend(self.or_report(resolve(&directory)).map(|real| (real, kind)));
        }

        let agent_dir = settings.agent_dir();
        let recorded = self.or_report(disk::read_text(&agent_dir.join(VOLUME_ROOTS_FILE)));
        let mut roots =
            BTreeSet::from_iter(recorded.unwrap_or_default().lines().map(PathBuf::from));
        roots.insert(settings.storage_dir());
        roots.extend(settings.local_storage_path.clone());
        for link in self
            .or_report(disk::list(&agent_dir.join(REPLICAS)))
            .unwrap_or_default()
        {
            let replica = self.or_report(resolve(&link)).unwrap_or_default();
            all.extend(
                replica
                    .parent()
                    .map(|parent| (parent.to_owned(), Kind::Replica)),
            );
        }
        for volume in volumes {
            if let Some(real) = self.or_report(resolve(volume)) {
                all.insert((real.join(WORK), Kind::Volume));
                roots.extend(real.parent().map(Path::to_owned));
            }
        }
        for root in roots {
            if let Some(real) = self.or_report(resolve(&root)) {
                all.insert((real.join(REPLACED), Kind::Volume));
                all.insert((real.join(WORK).join(REPLACED), Kind::Volume));
                all.insert((real.join(REPLICAS), Kind::Replica));
            }
        }

        let record = self.or_report(disk::read_record::<Record>(
            &agent_dir.join(RECORD_FILE),
            FORMAT,
        ));
        let recorded = record.unwrap_or_default().directories.into_iter();
        all.extend(recorded.map(|directory| (directory, Kind::Volume)));
        all
    }
}

/// The path without symbolic links, if it exists. Fails if its disk hangs or is not mounted.
fn resolve(path: &Path) -> Result<Option<PathBuf>, disk::Error> {
    let real = sampan_host::mounts::stat(path, MOUNT_TIMEOUT).and_then(|_| path.canonicalize());
    match real {
        Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(None),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let mounted = sampan_util::fstab::check_volume(path).map_err(std::io::Error::other);
            disk::optional(path, mounted.and(Err(error)))
        }
        real => disk::optional(path, real),
    }
}

/// The entries of one kind. It follows no link, since a Pod may have planted that.
fn search(directory: &Path, kind: Kind) -> Result<Vec<ReplacedData>, disk::Error> {
    let mut found = Vec::new();
    if resolve(directory)?.as_deref() != Some(directory) || !disk::is_dir(directory)? {
        return Ok(found);
    }
    for path in disk::list(directory)?.unwrap_or_default() {
        if let Some(name) = kind.parse(&path)
            && !path
                .symlink_metadata()
                .is_ok_and(|entry| entry.is_symlink())
            && let Some(entry) = disk::entry(&path)?
        {
            let changed = Timestamp::from_second(entry.ctime()).unwrap_or_default();
            found.push(ReplacedData {
                path,
                kind,
                since: name.time.unwrap_or(changed),
                device: entry.dev(),
            });
        }
    }
    Ok(found)
}

/// Names the replaced data on the disk of `path`, for the warning that it is filling.
pub fn describe_on_disk(settings: &Settings, path: &Path) -> Option<String> {
    /// The checks run twice a minute, and replaced data does not change.
    static SIZES: Mutex<BTreeMap<PathBuf, Size>> = Mutex::new(BTreeMap::new());

    let mut found = Listing::take(settings, &[]).found;
    let mut sizes = SIZES.lock();
    sizes.retain(|path, _| found.iter().any(|data| data.path == *path));
    found.retain(|data| share_disk(&data.path, path) == Some(true));

    let began = Instant::now();
    let mut total = Size::default();
    for data in &found {
        if !sizes.contains_key(&data.path) && began.elapsed() < MEASURE_BUDGET {
            sizes.insert(
                data.path.clone(),
                Size::of(data, Some(Instant::now() + MEASURE_BUDGET)),
            );
        }
        let size = sizes.get(&data.path);
        total.bytes += size.map_or(0, |size| size.bytes);
        total.is_partial |= size.is_none_or(|size| size.is_partial);
    }
    let bound = if total.is_partial { "at least " } else { "" };
    let amount = format!("{bound}{} MiB", total.bytes.div_ceil(1 << 20));
    (!found.is_empty()).then(|| REPLACED_DATA.format([&amount]))
}
