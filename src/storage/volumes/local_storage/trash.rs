//! A node's reclaimed volumes, which are kept for a week.
//!
//! A volume's directory is renamed, so it stays on its disk. Its record is in the agent directory, where it is found without
//! touching any of those disks.

pub(super) mod expiry;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use sampan_config::VOLUME_TRASH_DIRECTORY as DIRECTORY;
use sampan_types::inventory::DirectoryPosition;
use sampan_util::disk;
use sampan_util::file_system::can_rename;
use serde::{Deserialize, Serialize};

use super::claim::ClaimTemplate;
use super::{directory, inventory};

pub(super) const FORMAT: u32 = 1;
pub const TTL: SignedDuration = SignedDuration::from_hours(7 * 24);
/// The extensions of a record: while the volume is whole, and once its deletion has begun.
const KEPT: &str = "json";
const CONDEMNED: &str = "deleting";
/// Keeps a volume from being restored and condemned at once.
static RENAMING: Mutex<()> = Mutex::new(());

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TrashedVolume {
    pub format: u32,
    pub volume: String,
    /// `NAMESPACE/NAME`.
    pub claim: String,
    pub node: String,
    /// Where its directory was.
    pub origin: PathBuf,
    pub deleted: Timestamp,
    pub storage_class: String,
    pub capacity: String,
    /// Unknown if the node was down when the claim was deleted.
    pub template: Option<ClaimTemplate>,
    /// As its directory had recorded it. Up to version 0.4, none did.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<DirectoryPosition>,
    /// Lets an interrupted restore be run again.
    pub restored_to: Option<PathBuf>,
    /// Set if `volume` names a ReplicatedVolume, which stays where it is and has no record on a node.
    #[serde(skip)]
    pub persistent_volume: Option<String>,
    /// Its claim has got other data on purpose, so it is restored only by name.
    #[serde(skip)]
    pub is_replaced: bool,
    /// It neither expires nor gives way to a full disk.
    #[serde(skip)]
    pub is_kept: bool,
    /// Set if `volume` is the ID of an unclaimed directory, which has no record and is never deleted.
    #[serde(skip)]
    pub unclaimed_path: Option<PathBuf>,
}

impl TrashedVolume {
    pub fn path(&self) -> PathBuf {
        if let Some(path) = &self.unclaimed_path {
            return path.clone();
        }
        if self.persistent_volume.is_some() {
            return self.origin.clone();
        }
        self.origin
            .with_file_name(DIRECTORY)
            .join(self.origin.file_name().unwrap_or_default())
    }

    pub fn expires(&self) -> Timestamp {
        self.deleted.checked_add(TTL).unwrap_or(Timestamp::MAX)
    }

    /// Whether the directory has yet to be renamed to `target`. Fails if it cannot be.
    pub fn needs_rename(&self, target: &Path) -> io::Result<bool> {
        // Only its PersistentVolume was missing.
        if self.path() == target {
            return Ok(false);
        }
        if disk::entry(&self.path())?.is_none() {
            if self.restored_to.as_deref() == Some(target) && disk::exists(target)? {
                return Ok(false);
            }
            return Err(disk::Error::unreadable(&self.path(), ErrorKind::NotFound.into()).into());
        }
        match can_rename(&self.path().with_file_name(""), &target.with_file_name(""))? {
            true => Ok(true),
            false => Err(io::Error::other(
                "the claim's present volume is on another disk; use --to-claim with --from-trash",
            )),
        }
    }
}

#[derive(Clone)]
pub struct Trash {
    records: PathBuf,
}

impl Trash {
    pub fn new(agent_dir: &Path) -> Self {
        Self {
            records: agent_dir.join("volume-trash"),
        }
    }

    /// Oldest first.
    pub fn list(&self) -> Vec<TrashedVolume> {
        self.read(KEPT)
    }

    /// Fails if [`Self::list`] may lack a volume, because its record is unreadable, damaged or newer.
    pub fn check_readable(&self) -> io::Result<()> {
        for file in self.files(KEPT)? {
            read_record(&file)?;
        }
        Ok(())
    }

    /// The volumes that have a record, readable or not.
    pub(super) fn names(&self) -> Result<BTreeSet<String>, disk::Error> {
        let files = self.files(KEPT)?;
        let names = files.iter().filter_map(|file| file.file_stem()?.to_str());
        Ok(names.map(str::to_owned).collect())
    }

    /// The directories whose deletion has begun.
    pub(super) fn condemned(&self) -> Vec<PathBuf> {
        self.read(CONDEMNED)
            .iter()
            .map(TrashedVolume::path)
            .collect()
    }

    /// A volume of the trash by its name, or an unclaimed directory by its ID.
    pub fn get(&self, volume: &str) -> io::Result<TrashedVolume> {
        let mut found = self.find(volume)?;
        if found.is_none() && volume.starts_with(inventory::UNCLAIMED_PREFIX) {
            found = inventory::find_unclaimed(volume, self);
        }
        found.ok_or_else(|| io::Error::other(format!("volume {volume} is no longer in the trash")))
    }

    fn find(&self, volume: &str) -> Result<Option<TrashedVolume>, disk::Error> {
        if volume.contains('/') {
            return Ok(None);
        }
        match read_record(&self.records.join(format!("{volume}.{KEPT}"))) {
            // No record can have been written under such a name.
            Err(error) if error.kind() == ErrorKind::InvalidFilename => Ok(None),
            found => found,
        }
    }

    /// Returns whether there was a directory to move.
    pub(super) fn put(&self, entry: &TrashedVolume) -> io::Result<bool> {
        sampan_util::fstab::check_volume(&entry.origin).map_err(io::Error::other)?;
        directory::check_unmounted(&entry.origin)?;
        match entry.origin.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            found => found.map(drop)?,
        }

        let _renaming = RENAMING.lock();
        disk::create_dir(&entry.path().with_file_name(""), disk::PRIVATE_DIRECTORY)?;
        if disk::entry(&entry.path())?.is_some() {
            let aside = entry
                .path()
                .with_added_extension(entry.deleted.as_second().to_string());
            rename(&entry.path(), &aside)?;
            tracing::warn!(path = %aside.display(), "the trash held an older copy of the volume, which stays until you remove it");
        }
        self.write(entry)?;
        rename(&entry.origin, &entry.path()).map(|()| true)
    }

    /// Renames a volume's directory to `target`, once `vacate` has made way. Its record stays until [`Trash::delete`].
    pub fn restore(
        &self,
        volume: &str,
        target: &Path,
        vacate: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let _renaming = RENAMING.lock();
        let mut entry = self.get(volume)?;
        if entry.needs_rename(target)? {
            if entry.unclaimed_path.is_none() {
                entry.restored_to = Some(target.to_owned());
                self.write(&entry)?;
            }
            vacate()?;
            rename(&entry.path(), target)?;
        }
        Ok(())
    }

    /// Puts a volume's directory back, if it is in the trash. A restore of the cluster can undo the deletion of its claim.
    pub fn put_back(&self, volume: &str) -> io::Result<()> {
        let _renaming = RENAMING.lock();
        let Some(entry) = self.find(volume)? else {
            return Ok(());
        };
        if !disk::exists(&entry.path())? || disk::entry(&entry.origin)?.is_some() {
            return Ok(());
        }
        rename(&entry.path(), &entry.origin)?;
        tracing::info!(
            volume,
            "took a volume out of the trash, because its claim exists again"
        );
        fs::remove_file(self.record(&entry, KEPT))
    }

    /// Needs no free space, and a crash leaves nothing that looks like a whole volume.
    pub fn delete(&self, entry: &TrashedVolume) -> io::Result<()> {
        if entry.unclaimed_path.is_some() {
            return Err(io::Error::other(
                "an unclaimed directory is not in the trash",
            ));
        }
        let condemned = self.record(entry, CONDEMNED);
        let renaming = RENAMING.lock();
        unless_missing(rename(&self.record(entry, KEPT), &condemned))?;
        drop(renaming);

        match directory::delete(&entry.path()) {
            // The owner has removed the whole trash. An unmounted disk would leave its mount point empty instead.
            Err(error)
                if error.kind() == ErrorKind::NotFound
                    && !disk::list(&entry.origin.with_file_name(""))?
                        .unwrap_or_default()
                        .is_empty() => {}
            deleted => deleted?,
        }
        unless_missing(fs::remove_file(condemned))
    }

    fn record(&self, entry: &TrashedVolume, extension: &str) -> PathBuf {
        self.records.join(format!("{}.{extension}", entry.volume))
    }

    fn write(&self, entry: &TrashedVolume) -> io::Result<()> {
        disk::create_dir(&self.records, disk::PRIVATE_DIRECTORY)?;
        let record = serde_json::to_vec(entry)?;
        Ok(disk::write(
            &self.record(entry, KEPT),
            disk::PRIVATE,
            &record[..],
        )?)
    }

    fn files(&self, extension: &str) -> Result<Vec<PathBuf>, disk::Error> {
        let mut files = disk::list(&self.records)?.unwrap_or_default();
        files.retain(|file| file.extension().is_some_and(|found| found == extension));
        Ok(files)
    }

    /// The records that can be read. The others never lead to a deletion, and [`Self::check_readable`] names them.
    fn read(&self, extension: &str) -> Vec<TrashedVolume> {
        let files = self.files(extension).unwrap_or_default();
        let mut all = Vec::from_iter(files.iter().filter_map(|file| read_record(file).ok()?));
        all.sort_by_key(|entry| entry.deleted);
        all
    }
}

fn read_record(file: &Path) -> Result<Option<TrashedVolume>, disk::Error> {
    let Some(entry) = disk::read_record::<TrashedVolume>(file, FORMAT.into())? else {
        return Ok(None);
    };
    let is_valid = entry.format == FORMAT
        && directory::belongs_to(&entry.origin, &entry.volume)
        && file
            .file_stem()
            .is_some_and(|stem| stem == entry.volume.as_str());
    if !is_valid {
        return Err(disk::Error::damaged(
            file,
            "it does not describe its volume",
        ));
    }
    Ok(Some(entry))
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(to.with_file_name(""))?.sync_all()
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
