//! The files in which a node keeps a volume's [`ImageRecord`]. All of it blocks.
//!
//! The record lies beside the volume's position, so a disk that is put back from an image takes it back too. A spare in the
//! agent directory serves while the volume has no position. That of a replicated volume follows a failover, and has no spare.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use sampan_client::ObjectKey;
use sampan_config::VOLUME_WORK_DIRECTORY as WORK_DIRECTORY;
use sampan_util::disk;
use sampan_volumes::position;
use sampan_volumes_backup_core::update::record::{FORMAT, ImageRecord};
use sampan_volumes_backup_core::update::{KEEP_FOR, released};
use sampan_volumes_backup_repository::sha256;

/// In the agent directory.
const DIRECTORY: &str = "volume-images";
const EXTENSION: &str = "record";
/// The extension of a record that could not be updated. Only its updates are still valid: by its images, the next restart would
/// pass migrated data off as that of the old version.
const UNSAVED: &str = "unsaved";
/// The extensions of a file of version 0.5 or 0.6: as they write it, after a failed write, and once it is converted.
const RELEASED: &str = "json";
const OUTDATED: &str = "outdated";
const CONVERTED: &str = "converted";

/// Where the record of one claim's directory is. Two projects that mount one directory have a record each, and a directory
/// keeps its record when its parent moves.
struct RecordFiles {
    /// The first that exists counts.
    own: Vec<PathBuf>,
    /// The file of version 0.6.
    released: PathBuf,
    /// Version 0.5 named the file by the path alone.
    shared: PathBuf,
}

impl RecordFiles {
    fn of(agent_dir: &Path, claim: &ObjectKey, path: &Path) -> Self {
        let named = |identity: &str| {
            agent_dir
                .join(DIRECTORY)
                .join(format!("{:.32}.{RELEASED}", sha256(identity)))
        };
        let real = real(path);
        let shared = named(&real.to_string_lossy());
        if sampan_replication::host::volume_at(path).is_some() {
            let released = path.with_file_name(WORK_DIRECTORY).join("images.json");
            return Self {
                own: vec![released.with_extension(EXTENSION)],
                released,
                shared,
            };
        }

        let name = real.file_name().unwrap_or_default().to_string_lossy();
        let released = named(&format!("{}/{name}", sampan_volumes::claim_name(claim)));
        let spare = released.with_extension(EXTENSION);
        let beside =
            position::file(path).map(|position| position.with_file_name(name_beside(&spare)));
        Self {
            own: beside.into_iter().chain([spare]).collect(),
            released,
            shared,
        }
    }

    fn read(&self) -> Result<Option<ImageRecord>, disk::Error> {
        for file in &self.own {
            if let Some(record) = parse(file, FORMAT)? {
                return Ok(Some(record));
            }
        }
        self.own
            .last()
            .map_or(Ok(None), |file| read(file, UNSAVED, FORMAT))
    }

    /// Succeeds if what will be read next is this record. So the spare is enough while the volume's own disk is full.
    fn write(&self, record: &ImageRecord) -> io::Result<()> {
        let text = serde_json::to_vec(record)?;
        let mut written = Ok(());
        let mut is_stale = false;
        for file in &self.own {
            let unsaved = file.with_extension(UNSAVED);
            written =
                disk::write(file, disk::PRIVATE, &text[..]).and_then(|()| disk::remove(&unsaved));
            is_stale |=
                written.is_err() && disk::optional(file, fs::rename(file, &unsaved)).is_err();
        }
        written?;
        if is_stale {
            return Err(io::Error::other(
                "the volume's disk takes no record of its images",
            ));
        }
        Ok(())
    }

    /// Gives the record its place beside a position that the volume has just got. Until that works, the spare serves.
    fn put_beside(&self, record: &ImageRecord) {
        if let [beside, _] = &self.own[..]
            && matches!(disk::exists(beside), Ok(false))
            && let Ok(text) = serde_json::to_vec(record)
        {
            drop(disk::write(beside, disk::PRIVATE, &text[..]));
        }
    }

    /// What a released version has recorded. Every claim of a directory inherits the updates of 0.5.
    fn read_released(&self) -> Result<Option<ImageRecord>, disk::Error> {
        for file in [&self.released, &self.shared] {
            if let Some(record) = read(file, OUTDATED, released::FORMAT)? {
                return Ok(Some(record));
            }
        }

        read(&self.shared, CONVERTED, released::FORMAT)
    }

    /// Otherwise stale files would pass for current if the converted record is lost.
    fn retire_released(&self) -> io::Result<()> {
        for file in [&self.released, &self.shared] {
            for old in [file.with_extension(OUTDATED), file.clone()] {
                disk::optional(&old, fs::rename(&old, file.with_extension(CONVERTED)))?;
            }
        }
        Ok(())
    }
}

fn name_beside(spare: &Path) -> String {
    format!(
        "images-{}",
        spare.file_name().unwrap_or_default().to_string_lossy()
    )
}

fn real(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

fn parse(file: &Path, format: u64) -> Result<Option<ImageRecord>, disk::Error> {
    match disk::read_record(file, format) {
        Err(error @ disk::Error::Damaged { .. }) => {
            tracing::warn!(%error, "a volume's earlier updates can be undone only if their snapshots are uploaded");
            Ok(Some(ImageRecord::default()))
        }
        read => read,
    }
}

/// The file, or else the updates in its variant with the extension `stale`.
fn read(file: &Path, stale: &str, format: u64) -> Result<Option<ImageRecord>, disk::Error> {
    if let Some(record) = parse(file, format)? {
        return Ok(Some(record));
    }
    let mut record = parse(&file.with_extension(stale), format)?;
    record.iter_mut().for_each(|record| record.images.clear());
    Ok(record)
}

/// Reads the record of a claim's directory, and writes it if `change` has changed it.
pub(crate) fn edit<T>(
    agent_dir: &Path,
    claim: &ObjectKey,
    path: &Path,
    change: impl FnOnce(&mut ImageRecord) -> T,
) -> io::Result<T> {
    let files = RecordFiles::of(agent_dir, claim, path);
    let directory = files.released.with_file_name("");
    disk::create_dir(&directory, disk::PRIVATE_DIRECTORY)?;
    let lock = File::open(directory)?;
    lock.lock()?;

    let stored = files.read()?;
    let released = match stored {
        Some(_) => None,
        None => files.read_released()?,
    };
    let is_converted = released.is_some();
    let mut record = stored
        .clone()
        .or(released.map(ImageRecord::converted))
        .unwrap_or_default();
    let result = change(&mut record);
    if stored.is_none() && !is_converted && record == ImageRecord::default() {
        return Ok(result);
    }

    record.format = FORMAT;
    record.path = real(path);
    if stored.as_ref() == Some(&record) {
        files.put_beside(&record);
    } else {
        files.write(&record)?;
    }
    if is_converted {
        files.retire_released()?;
    }
    Ok(result)
}

/// Gives a directory whose data was exchanged the record of its new data, if that is known. The old record follows the old data
/// to `replaced`.
pub(crate) fn exchange(
    agent_dir: &Path,
    claim: &ObjectKey,
    path: &Path,
    new: Option<ImageRecord>,
    replaced: Option<&Path>,
) -> io::Result<()> {
    let old = edit(agent_dir, claim, path, |record| match new {
        Some(new) => std::mem::replace(record, new),
        None => record.clone(),
    })?;
    match replaced {
        Some(replaced) => edit(agent_dir, claim, replaced, |record| *record = old),
        None => Ok(()),
    }
}

/// Removes the old records of directories that are gone.
pub(crate) fn remove_orphans(agent_dir: &Path) -> io::Result<()> {
    for file in disk::list(&agent_dir.join(DIRECTORY))?.unwrap_or_default() {
        let age = disk::metadata(&file)?.and_then(|found| found.modified().ok()?.elapsed().ok());
        if age > Some(KEEP_FOR.unsigned_abs())
            && let Ok(Some(ImageRecord { path, .. })) = disk::read_record(&file, FORMAT)
            && sampan_util::fstab::check_volume(&path).is_ok()
            && sampan_volumes::deadline::stat(&path)
                .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
        {
            disk::remove(&path.with_file_name(WORK_DIRECTORY).join(name_beside(&file)))?;
            disk::remove(&file)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_data_dir::Scratch;
    use sampan_types::inventory::DirectoryPosition;

    use super::*;

    const UPDATES: &str = r#""updates":[{"id":"1f"}]"#;

    fn mark(agent_dir: &Path, namespace: &str, path: &Path, pod: &str) -> ImageRecord {
        let change = |record: &mut ImageRecord| {
            let before = record.clone();
            pod.clone_into(&mut record.pod);
            before
        };
        edit(agent_dir, &ObjectKey::new(namespace, "share"), path, change).unwrap()
    }

    #[test]
    fn a_file_of_version_0_5_is_converted_for_each_claim_and_renamed() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-record").unwrap();
        let released = scratch
            .path
            .join("volume-images/1780bf60727adcd97707c261914a7326.json");
        fs::create_dir(released.with_file_name("")).unwrap();
        fs::write(
            &released,
            format!(r#"{{"format":1,"pod":"released",{UPDATES}}}"#),
        )
        .unwrap();

        for namespace in ["player", "archive"] {
            let found = mark(
                &scratch.path,
                namespace,
                Path::new("/no-disk/share"),
                namespace,
            );
            assert_eq!((found.pod.as_str(), found.updates.len()), ("released", 1));
            assert!(!released.exists());
        }
        assert_eq!(
            mark(&scratch.path, "player", Path::new("/moved/share"), "").pod,
            "player"
        );
    }

    #[test]
    fn the_record_goes_back_with_its_disk_and_aside_with_its_data() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-beside").unwrap();
        let [agent_dir, path, aside] =
            ["agent", "disk/share", "disk/aside"].map(|name| scratch.path.join(name));
        fs::create_dir_all(&path).unwrap();
        position::write(&path, None, &DirectoryPosition::default()).unwrap();
        let claim = ObjectKey::new("home", "share");
        let beside = RecordFiles::of(&agent_dir, &claim, &path).own.remove(0);
        assert!(beside.starts_with(scratch.path.canonicalize().unwrap().join("disk")));

        mark(&agent_dir, "home", &path, "old");
        let image_of_disk = fs::read(&beside).unwrap();
        mark(&agent_dir, "home", &path, "new");
        fs::write(&beside, image_of_disk).unwrap();
        exchange(
            &agent_dir,
            &claim,
            &path,
            Some(ImageRecord::default()),
            Some(&aside),
        )
        .unwrap();
        assert_eq!(
            [&path, &aside].map(|path| mark(&agent_dir, "home", path, "").pod),
            ["", "old"]
        );
    }
}
