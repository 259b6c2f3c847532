//! Where a volume's directory is in the history of its snapshots.
//!
//! The record lies on the directory's own file system, so a disk that is put back from an image takes it back too. Backups and
//! restores write it; the trash and the list of unclaimed directories pass it on.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use sampan_config::VOLUME_WORK_DIRECTORY as WORK_DIRECTORY;
use sampan_util::disk;
use serde::{Deserialize, Serialize};

const FORMAT: u64 = 1;
/// Covers the UID in the name of a provisioned directory, and fits into a file name in any script.
const MAX_NAME_CHARS: usize = 60;

/// The last point of a cluster's history that a directory has seen: its last backup, or the restore that filled it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryPosition {
    /// The cluster's lineage at that point.
    pub lineage: String,
    /// The directory supersedes the snapshots of that lineage up to this sequence number.
    pub sequence: u64,
    /// The run of a snapshot that the directory was found to be behind. Empty once the owner has chosen between them.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub behind: String,
}

#[derive(Serialize, Deserialize)]
struct Record {
    format: u64,
    #[serde(flatten)]
    position: DirectoryPosition,
}

/// The recorded position of a directory. `None` if it is unknown, which proves nothing about the directory's age.
pub fn read(directory: &Path, is_static: bool) -> Option<DirectoryPosition> {
    let find = || -> Result<Option<Record>, disk::Error> {
        let Some(file) = locate(directory, is_static)? else {
            return Ok(None);
        };
        match disk::read_record(&file, FORMAT)? {
            // The owner may have moved the directory to another disk, and left a link.
            None => disk::read_record(&beside(directory), FORMAT),
            found => Ok(found),
        }
    };
    let found =
        find().inspect_err(|error| tracing::warn!(%error, "a volume's position is unknown"));
    Some(found.ok()??.position)
}

pub fn write(directory: &Path, is_static: bool, position: &DirectoryPosition) -> io::Result<()> {
    let Some(file) = locate(directory, is_static)? else {
        let directory = directory.display();
        return Err(io::Error::other(format!(
            "{directory} is missing, or is a mount point"
        )));
    };
    let record = serde_json::to_vec(&Record {
        format: FORMAT,
        position: position.clone(),
    })?;

    // A Pod may have the parent of a static volume mounted, and have planted a link.
    let work = file.with_file_name("");
    disk::create_dir(&work, disk::PRIVATE_DIRECTORY)?;
    if !disk::entry(work.components().as_path())?.is_some_and(|entry| entry.is_dir()) {
        return Err(io::Error::other(format!("{} is a link", work.display())));
    }
    Ok(disk::write(&file, disk::PRIVATE, &record[..])?)
}

/// The record's file. It is inside a static volume that is a whole file system; any other mount point has none.
fn locate(directory: &Path, is_static: bool) -> Result<Option<PathBuf>, disk::Error> {
    let Some(real) = disk::optional(directory, directory.canonicalize())? else {
        return Ok(None);
    };
    let device = |path: &Path| disk::metadata(path).map(|found| found.map(|found| found.dev()));
    if let Some(parent) = real.parent()
        && device(parent)? == device(&real)?
    {
        return Ok(Some(beside(&real)));
    }
    Ok(is_static.then(|| real.join(WORK_DIRECTORY).join("position")))
}

fn beside(directory: &Path) -> PathBuf {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let work = directory.with_file_name(WORK_DIRECTORY);
    work.join(format!("position-{name:.MAX_NAME_CHARS$}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::local_storage::testing::scratch;

    const FORMAT_1: &str = r#"{"format":1,"lineage":"uid/0a1b2c3d","sequence":90,"behind":"4e5f"}"#;

    #[test]
    fn format_1_is_read_and_written_and_anything_else_is_unknown() {
        let scratch = scratch("position");
        let directory = scratch.path.join("pvc-1_a_b");
        let file = scratch.path.join(".sampan-backup/position-pvc-1_a_b");
        let position = DirectoryPosition {
            lineage: "uid/0a1b2c3d".to_owned(),
            sequence: 90,
            behind: "4e5f".to_owned(),
        };
        fs::create_dir(&directory).unwrap();
        assert_eq!(read(&directory, false), None);
        write(&directory, false, &position).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), FORMAT_1);
        assert_eq!(read(&directory, false), Some(position));

        for text in ["", r#"{"format":1}"#, &FORMAT_1.replace(":1,", ":2,")] {
            fs::write(&file, text).unwrap();
            assert_eq!(read(&directory, false), None, "{text}");
        }
    }

    #[test]
    fn the_record_follows_a_link_to_the_directory_but_no_planted_one() {
        let scratch = scratch("linked-position");
        let [link, disk] = ["pvc-1_a_b", "disk"].map(|name| scratch.path.join(name));
        let at = |sequence| DirectoryPosition {
            sequence,
            ..DirectoryPosition::default()
        };
        fs::create_dir(&link).unwrap();
        write(&link, false, &at(1)).unwrap();
        fs::create_dir(&disk).unwrap();
        fs::rename(&link, disk.join("photos")).unwrap();
        symlink(disk.join("photos"), &link).unwrap();
        assert_eq!(read(&link, false), Some(at(1)));

        symlink(&scratch.path, disk.join(WORK_DIRECTORY)).unwrap();
        assert!(write(&link, false, &at(2)).is_err());
        fs::remove_file(disk.join(WORK_DIRECTORY)).unwrap();
        write(&link, false, &at(2)).unwrap();
        assert_eq!(read(&disk.join("photos"), false), Some(at(2)));
    }
}
