//! The directory of a copy: the image, DRBD's metadata, and the node's record.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use sampan_host::programs::command;
use sampan_pki::join::authority_hash as sha256;
use sampan_util::disk;
use serde::{Deserialize, Serialize};
use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};

use super::{COMMAND_TIMEOUT, Error, at, make_directory, run_within, unless_missing};
use crate::protocol::replica::Record;

pub(super) const IMAGE: &str = "volume.img";
pub(super) const METADATA: &str = "drbd.meta";
/// One bit for each 4 KiB of the largest volume, and DRBD's activity log.
pub(crate) const METADATA_BYTES: u64 = 33 << 20;
/// Both are overwritten in place, one after the other: a volume must be able to fail over on a full disk.
const RECORDS: [&str; 2] = ["record", "record.copy"];
/// An empty file that exists while the copy is not attached, if all of its writes were flushed.
const CLEAN: &str = "clean";
/// An empty file that exists from the start of a resync until its blocks are flushed. The kernel's helper creates it.
const RESYNCING: &str = "resyncing";
/// Begins the extension of a copy that was moved aside.
const REPLACED: &str = "replaced-";
const SUPERBLOCK_OFFSET: u64 = 1024;
const SUPERBLOCK_BYTES: usize = 1024;
const RECORD_BYTES: usize = 4096;
const FORMAT: u32 = 1;

/// Stored as a line of JSON and a line with its SHA-256.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoredRecord {
    format: u32,
    /// For an owner who has only the disk.
    pub(crate) claim: String,
    pub(crate) slot: u16,
    pub(crate) record: Record,
    pub(crate) filesystem_bytes: u64,
    pub(crate) compared_at: i64,
    private_key: [u8; 32],
    pub(crate) public_key: String,
}

impl StoredRecord {
    pub(crate) fn new(claim: &str, slot: u16, record: Record) -> Self {
        let private_key = rand::random();
        Self {
            format: FORMAT,
            claim: claim.to_owned(),
            slot,
            record,
            filesystem_bytes: 0,
            compared_at: jiff::Timestamp::now().as_second(),
            private_key,
            public_key: STANDARD.encode(x25519(private_key, X25519_BASEPOINT_BYTES)),
        }
    }

    /// DRBD takes at most 63 characters.
    pub(crate) fn shared_secret(&self) -> Option<String> {
        let peer = STANDARD
            .decode(&self.record.peer.as_ref()?.public_key)
            .ok()?
            .try_into()
            .ok()?;
        Some(format!(
            "{:.60}",
            sha256(&STANDARD.encode(x25519(self.private_key, peer)))
        ))
    }

    /// `None` if there is no copy.
    pub(crate) fn load(directory: &Path) -> Result<Option<Self>, Error> {
        if !disk::exists(directory)? {
            sampan_util::fstab::check_volume(directory)?;
            return Ok(None);
        }

        // Either will do: a node acts on a record only once both files have it.
        let [first, second] = RECORDS.map(|name| Self::read(&directory.join(name)));
        let are_equal = matches!((&first, &second), (Ok(first), Ok(second)) if first == second);
        let found = first.or_else(|error| second.map_err(|_| error))?;
        // The node is about to act on it, and must never fall back on an older one afterwards.
        if !are_equal {
            found.save(directory)?;
        }
        Ok(Some(found))
    }

    fn read(path: &Path) -> Result<Self, Error> {
        let text = disk::read_text(path)?.unwrap_or_default();
        Self::decode(&text).ok_or_else(|| Error::Record(path.to_owned()))
    }

    fn decode(text: &str) -> Option<Self> {
        let (json, checksum) = text.split_once('\n')?;
        serde_json::from_str(json)
            .ok()
            .filter(|one: &Self| one.format == FORMAT && checksum.trim() == sha256(json))
    }

    pub(crate) fn save(&self, directory: &Path) -> Result<(), Error> {
        let json = serde_json::json!(self).to_string();
        let text = format!("{:RECORD_BYTES$}", format!("{json}\n{}\n", sha256(&json)));
        RECORDS.iter().try_for_each(|name| {
            at(directory.join(name), |path| {
                let file = open(path)?;
                file.write_all_at(text.as_bytes(), 0)?;
                file.sync_data()
            })
        })
    }
}

fn open(path: &Path) -> io::Result<File> {
    File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
}

/// Reserves the space, where the file system can.
fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    let file = open(path)?;
    match rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, bytes) {
        Ok(()) | Err(Errno::OPNOTSUPP) => file.set_len(bytes.max(file.metadata()?.len()))?,
        Err(error) => return Err(error.into()),
    }
    file.sync_all()
}

pub(crate) fn grow_image(directory: &Path, bytes: u64) -> Result<(), Error> {
    at(directory.join(IMAGE), |path| allocate(path, bytes))
}

fn sync(path: &Path) -> Result<(), Error> {
    at(path, |path| File::open(path)?.sync_all())
}

fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    at(from, |from| fs::rename(from, to))?;
    sync(&to.with_file_name(""))
}

/// Where a copy is while it is created or deleted, so that a crash leaves nothing that looks whole.
fn clear_scratch(directory: &Path) -> Result<PathBuf, Error> {
    let scratch = directory.with_added_extension("partial");
    at(&scratch, |path| unless_missing(fs::remove_dir_all(path)))?;
    Ok(scratch)
}

pub(crate) fn create(
    directory: &Path,
    record: &StoredRecord,
    bytes: u64,
    check_space: impl FnOnce(&Path) -> io::Result<()>,
) -> Result<(), Error> {
    sampan_util::fstab::check_volume(directory)?;
    let scratch = clear_scratch(directory)?;
    make_directory(&scratch)?;
    check_space(&directory.with_file_name("")).map_err(Error::NoSpace)?;

    grow_image(&scratch, bytes)?;
    at(scratch.join(METADATA), |path| {
        allocate(path, METADATA_BYTES)
    })?;
    let mut drbdmeta = command(&format!("drbdmeta --force {} v08", record.slot));
    run_within(
        COMMAND_TIMEOUT,
        drbdmeta
            .arg(scratch.join(METADATA))
            .args(["flex-external", "create-md"]),
    )?;
    record.save(&scratch)?;
    at(scratch.join(CLEAN), open)?;
    sync(&scratch)?;
    rename(&scratch, directory)
}

pub(crate) fn delete(directory: &Path) -> Result<(), Error> {
    let scratch = clear_scratch(directory)?;
    if disk::exists(directory)? {
        rename(directory, &scratch)?;
    }
    clear_scratch(directory).map(drop)
}

pub(crate) fn move_aside(directory: &Path) -> Result<PathBuf, Error> {
    let time = jiff::Timestamp::now().strftime("%Y%m%d-%H%M%S");
    let aside = directory.with_added_extension(format!("{REPLACED}{time}"));
    rename(directory, &aside).map(|()| aside)
}

/// The oldest copy of this volume that was moved aside.
pub(crate) fn find_replaced(directory: &Path) -> Option<PathBuf> {
    let prefix = directory.with_added_extension(REPLACED);
    let entries = disk::list(directory.parent()?).ok()??;
    entries
        .into_iter()
        .filter(|path| {
            path.to_string_lossy()
                .starts_with(&*prefix.to_string_lossy())
        })
        .min()
}

/// Whether the image can be read, and has only zeros in place of ext4's superblock. A damaged superblock can be repaired.
pub(crate) fn is_blank(directory: &Path) -> bool {
    let mut superblock = [0; SUPERBLOCK_BYTES];
    let read = File::open(directory.join(IMAGE))
        .and_then(|image| image.read_exact_at(&mut superblock, SUPERBLOCK_OFFSET));
    read.is_ok() && superblock == [0; SUPERBLOCK_BYTES]
}

/// DRBD acknowledges the blocks of a resync without a flush.
pub(super) fn flush_image(directory: &Path) -> Result<(), Error> {
    sync(&directory.join(IMAGE))
}

pub(crate) fn is_clean(directory: &Path) -> Result<bool, Error> {
    Ok(disk::exists(&directory.join(CLEAN))?)
}

pub(super) fn mark_clean(directory: &Path) -> Result<(), Error> {
    flush_image(directory)?;
    at(directory.join(CLEAN), open)?;
    sync(directory)
}

pub(crate) fn mark_in_use(directory: &Path) -> Result<(), Error> {
    remove_mark(directory, CLEAN)
}

pub(super) fn is_resyncing(directory: &Path) -> Result<bool, Error> {
    Ok(disk::exists(&directory.join(RESYNCING))?)
}

pub(super) fn end_resync(directory: &Path) -> Result<(), Error> {
    remove_mark(directory, RESYNCING)
}

fn remove_mark(directory: &Path, name: &str) -> Result<(), Error> {
    at(directory.join(name), |path| {
        unless_missing(fs::remove_file(path))
    })?;
    sync(directory)
}

/// Where a volume's copy is: behind its link, unless the owner has moved it to the configured directory.
pub(crate) fn locate(linked: Option<PathBuf>, configured: PathBuf) -> PathBuf {
    let has_moved = |linked: &PathBuf| {
        matches!(disk::exists(linked), Ok(false)) && matches!(disk::exists(&configured), Ok(true))
    };
    linked
        .filter(|linked| !has_moved(linked))
        .unwrap_or(configured)
}

/// Lets an offline boot find the copy.
pub(crate) fn link(link: &Path, directory: &Path) -> Result<(), Error> {
    make_directory(link.with_file_name(""))?;
    at(link, |link| std::os::unix::fs::symlink(directory, link))?;
    sync(&link.with_file_name(""))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::protocol::{Endpoint, Mode};

    #[test]
    fn a_record_of_format_1_opens_and_survives_damage_to_one_file() {
        let directory = std::env::temp_dir().join(format!("sampan-replica-{}", std::process::id()));
        make_directory(&directory).unwrap();
        let intact = include_str!("record-format-1");
        let damage = |name: &str| {
            fs::write(
                directory.join(name),
                intact.replace("\"epoch\":7", "\"epoch\":3"),
            )
            .unwrap()
        };
        fs::write(directory.join(RECORDS[1]), intact).unwrap();

        for name in RECORDS {
            damage(name);
            let stored = StoredRecord::load(&directory).unwrap().unwrap();
            assert_eq!(
                (
                    stored.record.assignment.epoch,
                    stored.record.assignment.mode,
                    stored.slot
                ),
                (7, Mode::Alone, 42)
            );
            assert!(!stored.record.trust.verified);
        }
        RECORDS.into_iter().for_each(damage);
        assert!(matches!(
            StoredRecord::load(&directory),
            Err(Error::Record(_))
        ));

        delete(&directory).unwrap();
        assert!(StoredRecord::load(&directory).unwrap().is_none());
    }

    #[test]
    fn only_a_readable_image_without_a_superblock_is_blank() {
        let root = std::env::temp_dir().join(format!("sampan-blank-{}", std::process::id()));
        let directory = root.join("rv-1");
        make_directory(&directory).unwrap();
        assert!(!is_blank(&directory));
        grow_image(&directory, 4096).unwrap();
        assert!(is_blank(&directory));
        let image = open(&directory.join(IMAGE)).unwrap();
        // ext4's magic number, intact and with a flipped bit.
        for magic in [0xef53_u16, 0xef52] {
            image.write_all_at(&magic.to_le_bytes(), 1080).unwrap();
            assert!(!is_blank(&directory));
        }

        assert_eq!(find_replaced(&directory), None);
        let aside = move_aside(&directory).unwrap();
        assert_eq!(find_replaced(&directory), Some(aside));
        assert_eq!(find_replaced(&root.join("rv-2")), None);
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn what_cannot_be_read_is_not_taken_for_absent() {
        let root = std::env::temp_dir().join(format!("sampan-marks-{}", std::process::id()));
        let directory = root.join("rv-1");
        make_directory(&directory).unwrap();
        // Every access to a link to itself fails.
        let spoil = |path: &Path| std::os::unix::fs::symlink(path, path).unwrap();

        assert!(!is_resyncing(&directory).unwrap() && !is_clean(&directory).unwrap());
        for name in [RESYNCING, CLEAN, RECORDS[0]] {
            spoil(&directory.join(name));
        }
        let error = is_resyncing(&directory).unwrap_err().to_string();
        assert!(error.contains("rv-1/resyncing"), "{error}");
        assert!(is_clean(&directory).is_err());
        assert!(matches!(
            StoredRecord::load(&directory),
            Err(Error::Disk(_))
        ));

        let linked = root.join("rv-2");
        assert_eq!(locate(Some(linked.clone()), directory.clone()), directory);
        spoil(&linked);
        assert_eq!(locate(Some(linked.clone()), directory), linked);
        assert!(StoredRecord::load(&linked).is_err() && delete(&linked).is_err());
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn only_the_two_copies_share_a_secret() {
        let [a, b, c] = [(); 3].map(|()| StoredRecord::new("home/db", 0, Record::default()));
        let secret = |own: &StoredRecord, peer: &StoredRecord| {
            let mut own = own.clone();
            own.record.peer = Some(Endpoint {
                address: [10, 0, 0, 1].into(),
                public_key: peer.public_key.clone(),
            });
            own.shared_secret().unwrap()
        };
        assert_eq!(secret(&a, &b), secret(&b, &a));
        assert_ne!(secret(&a, &b), secret(&c, &a));
    }
}
