//! A volume that is a single file. Its copies are directories with that one file, which is encrypted in the repository.
//!
//! In format 1, the snapshot has the tag `single-file` and holds `data/file.age`. Another format needs another name for that file.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use sampan_util::disk;
use sampan_volumes_backup_core::{DATA, Volume, file_key};
use sampan_volumes_backup_repository::control::Reserve;

use crate::Worker;
use crate::fetch::space::check_fits;
use crate::stage::entry::{Entry, unless_gone};
use crate::stage::file::Copier;

/// The file's name in a copy on its node.
pub(crate) const PLAIN: &str = "file";
/// Its name in a snapshot.
const ENCRYPTED: &str = "file.age";
/// The passphrase is random, so nothing is gained by making a guess expensive.
const WORK_FACTOR: u8 = 10;

/// A project's [`file_key`].
#[derive(Clone)]
pub(crate) struct FileKey(pub(crate) String);

impl Worker {
    /// Only the node itself may read it.
    pub(crate) async fn file_key(&self, project: &str) -> anyhow::Result<FileKey> {
        Ok(FileKey(file_key::load(&self.node_client, project).await?))
    }

    /// `None` for a directory.
    pub(crate) async fn key_for(&self, volume: &Volume) -> anyhow::Result<Option<FileKey>> {
        if !volume.is_file() {
            return Ok(None);
        }
        Ok(Some(self.file_key(&volume.claim.namespace).await?))
    }
}

/// Where a volume is copied to in the directory `copy`.
pub(crate) fn path_in(copy: &Path, volume: &Volume) -> PathBuf {
    let data = copy.join(DATA);
    if volume.is_file() {
        data.join(PLAIN)
    } else {
        data
    }
}

impl FileKey {
    /// Returns a directory inside `copy` that is like it, but has the file encrypted. Blocking.
    pub(crate) fn encrypt(&self, copy: &Path, reserve: &Reserve) -> io::Result<PathBuf> {
        let upload = copy.join("encrypted");
        unless_gone(fs::remove_dir_all(&upload))?;
        disk::create_dir(&upload.join(DATA), disk::PRIVATE_DIRECTORY)?;
        let source = Entry::open(&copy.join(DATA).join(PLAIN))?;
        // It may have become a link just before it was copied.
        if !source.metadata.is_file() {
            return Err(io::Error::other("the volume is no longer a file"));
        }
        reserve.check_temporary(copy, source.metadata.len())?;
        let target = upload.join(DATA).join(ENCRYPTED);

        let mut recipient = age::scrypt::Recipient::new(self.0.as_str().into());
        recipient.set_work_factor(WORK_FACTOR);
        let encryptor = age::Encryptor::with_recipients(std::iter::once(&recipient as _));
        let mut output = encryptor
            .map_err(io::Error::other)?
            .wrap_output(File::create_new(&target)?)?;
        io::copy(&mut File::open(source.path())?, &mut output)?;
        output.finish()?;
        Copier::default().copy_attributes(&source.path(), &source.metadata, &target)?;
        Ok(upload)
    }

    /// Decrypts the file in a downloaded snapshot. Blocking.
    pub(crate) fn decrypt(&self, download: &Path) -> anyhow::Result<()> {
        let source = download.join(DATA).join(ENCRYPTED);
        let target = download.join(DATA).join(PLAIN);
        // Every node can write a snapshot, and so plant a link.
        let metadata = disk::entry(&source)?.filter(fs::Metadata::is_file);
        let metadata =
            metadata.context("the snapshot is of a directory, and this volume is a single file")?;

        check_fits(download, metadata.len())?;

        let mut identity = age::scrypt::Identity::new(self.0.as_str().into());
        identity.set_max_work_factor(WORK_FACTOR);
        let mut input = age::Decryptor::new_buffered(BufReader::new(File::open(&source)?))
            .and_then(|decryptor| decryptor.decrypt(std::iter::once(&identity as _)))
            .context("the project's key does not open the snapshot")?;
        let mut output = File::create_new(&target)?;
        io::copy(&mut input, &mut output)?;
        Copier::default().copy_attributes(&source, &metadata, &target)?;
        output.sync_all()?;
        fs::remove_file(source)?;
        Ok(disk::sync_parent(&target)?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_data_dir::Scratch;
    use sampan_volumes_backup_core::single_file::has_sqlite_log;

    use super::*;

    #[test]
    fn a_database_with_a_write_ahead_log_is_known_by_its_header() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-file-log").unwrap();
        let file = scratch.path.join("notes");
        for (content, expected) in [
            (&b"SQLite format 3\0\x10\0\x02\x02"[..], true),
            (b"SQLite format 3\0\x10\0\x01\x01", false),
            (&[2; 20], false),
            (b"", false),
        ] {
            fs::write(&file, content).unwrap();
            assert_eq!(has_sqlite_log(&file).unwrap(), expected);
        }
    }

    #[test]
    fn a_file_that_does_not_fit_a_second_time_is_not_encrypted() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-file-space").unwrap();
        fs::create_dir(scratch.path.join(DATA)).unwrap();
        let disk = rustix::fs::statvfs(&scratch.path).unwrap();
        let sparse = File::create(scratch.path.join(DATA).join(PLAIN)).unwrap();
        sparse.set_len(disk.f_blocks * disk.f_frsize).unwrap();

        let refused = FileKey("key".into()).encrypt(&scratch.path, &Reserve::none());
        assert_eq!(refused.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(!scratch.path.join("encrypted/data/file.age").exists());
    }

    #[test]
    fn a_snapshot_of_format_1_opens_only_with_its_key() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-file-format").unwrap();
        fs::create_dir(scratch.path.join("data")).unwrap();
        let frozen = include_bytes!("single_file/format-1.age");
        fs::write(scratch.path.join("data/file.age"), frozen).unwrap();

        let other_key = FileKey("another".into());
        other_key.decrypt(&scratch.path).unwrap_err();

        let key = FileKey("test-only-key".into());
        key.decrypt(&scratch.path).unwrap();
        let content = fs::read(scratch.path.join("data/file")).unwrap();
        assert_eq!(content, b"100 records\n");
    }
}
