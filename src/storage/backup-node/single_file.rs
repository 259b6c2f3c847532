//! A volume that is a single file. Its copies are directories with that one file, which is encrypted in the repository.
//!
//! In format 1, the snapshot has the tag `single-file` and holds `data/file.age`. Another format needs another name for that file.
//! Format 2 adds the tag `sqlite-logs`, and `data/file-wal.age` or `data/file-journal.age`. Version 0.8 restores the file alone.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use sampan_util::disk;
use sampan_volumes_backup_core::plan::database::SQLITE_DURABLE_SUFFIXES;
use sampan_volumes_backup_core::{DATA, Volume, file_key};
use sampan_volumes_backup_repository::control::Reserve;

use crate::Worker;
use crate::fetch::space::check_fits;
use crate::stage::entry::{Entry, unless_gone};
use crate::stage::file::Copier;

/// The file's name in a copy on its node.
pub(crate) const PLAIN: &str = "file";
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

/// The path in `copy` of the file, or of its log with this suffix.
pub(crate) fn plain_in(copy: &Path, suffix: &str) -> PathBuf {
    copy.join(DATA).join(format!("{PLAIN}{suffix}"))
}

/// The same in a snapshot.
fn encrypted_in(snapshot: &Path, suffix: &str) -> PathBuf {
    plain_in(snapshot, suffix).with_extension("age")
}

impl FileKey {
    /// Returns a directory inside `copy` that is like it, but has the file encrypted. Blocking.
    pub(crate) fn encrypt(&self, copy: &Path, reserve: &Reserve) -> io::Result<PathBuf> {
        let upload = copy.join("encrypted");
        unless_gone(fs::remove_dir_all(&upload))?;
        disk::create_dir(&upload.join(DATA), disk::PRIVATE_DIRECTORY)?;
        self.encrypt_part(copy, &upload, "", reserve)?;
        for suffix in SQLITE_DURABLE_SUFFIXES {
            if disk::entry(&plain_in(copy, suffix))?.is_some() {
                self.encrypt_part(copy, &upload, suffix, reserve)?;
            }
        }
        Ok(upload)
    }

    fn encrypt_part(
        &self,
        copy: &Path,
        upload: &Path,
        suffix: &str,
        reserve: &Reserve,
    ) -> io::Result<()> {
        let source = Entry::open(&plain_in(copy, suffix))?;
        // It may have become a link just before it was copied.
        if !source.metadata.is_file() {
            return Err(io::Error::other("the volume is no longer a file"));
        }
        reserve.check_temporary(copy, source.metadata.len())?;
        let target = encrypted_in(upload, suffix);

        let mut recipient = age::scrypt::Recipient::new(self.0.as_str().into());
        recipient.set_work_factor(WORK_FACTOR);
        let encryptor = age::Encryptor::with_recipients(std::iter::once(&recipient as _));
        let mut output = encryptor
            .map_err(io::Error::other)?
            .wrap_output(File::create_new(&target)?)?;
        io::copy(&mut File::open(source.path())?, &mut output)?;
        output.finish()?;
        Copier::default().copy_attributes(&source.path(), &source.metadata, &target)
    }

    /// Decrypts the file in a downloaded snapshot. Blocking.
    pub(crate) fn decrypt(&self, download: &Path) -> anyhow::Result<()> {
        self.decrypt_part(download, "")?;
        for suffix in SQLITE_DURABLE_SUFFIXES {
            // Only what the project's key has encrypted may reach the database.
            disk::remove(&plain_in(download, suffix))?;
            if disk::entry(&encrypted_in(download, suffix))?.is_some() {
                self.decrypt_part(download, suffix)?;
            }
        }
        Ok(())
    }

    fn decrypt_part(&self, download: &Path, suffix: &str) -> anyhow::Result<()> {
        let source = encrypted_in(download, suffix);
        let target = plain_in(download, suffix);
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

    use super::*;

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
    fn a_snapshot_of_format_2_has_the_logs() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-file-logs").unwrap();
        let data = scratch.path.join("data");
        fs::create_dir(&data).unwrap();
        let names = ["file", "file-wal", "file-journal"];
        for name in names {
            let frozen = include_bytes!("single_file/format-1.age");
            fs::write(data.join(format!("{name}.age")), frozen).unwrap();
        }

        FileKey("test-only-key".into())
            .decrypt(&scratch.path)
            .unwrap();
        for name in names {
            assert_eq!(fs::read(data.join(name)).unwrap(), b"100 records\n");
        }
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
