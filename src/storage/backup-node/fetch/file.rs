//! Restores a volume that is a single file.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use sampan_config::VOLUME_WORK_DIRECTORY as WORK_DIRECTORY;
use sampan_util::disk;
use sampan_volumes::{REPLACED, position};
use sampan_volumes_backup_core::plan::database::{SQLITE_DURABLE_SUFFIXES, with_suffix};
use sampan_volumes_backup_core::single_file::resolve;

use super::Directory;
use crate::single_file::{FileKey, plain_in};
use crate::stage::source::{is_log, log_beside};
use crate::static_volume::CLEARED;

/// Beside a download: the name of the directory that gets what it replaces.
const ASIDE: &str = "aside";

impl Directory {
    pub(crate) fn single_file(volume: &str, path: &Path, key: FileKey) -> anyhow::Result<Self> {
        disk::create_dir(&path.with_file_name(""), disk::EXECUTABLE)?;
        let file = Self {
            // A link that leaves the directory is set aside like a file.
            path: disk::optional(path, resolve(path))?
                .flatten()
                .unwrap_or_else(|| path.to_owned()),
            key: Some(key),
            ..Self::new(volume, path)
        };
        let work = file.path.with_file_name(WORK_DIRECTORY);
        for directory in [&work, &work.join(REPLACED)] {
            disk::create_dir(directory, disk::PRIVATE_DIRECTORY)?;
            // Another Pod may have the parent mounted, and have planted a link.
            anyhow::ensure!(
                disk::entry(directory)?.is_some_and(|entry| entry.is_dir()),
                "{} is a symbolic link; remove it",
                directory.display()
            );
        }
        Ok(file)
    }

    pub(crate) fn is_file(&self) -> bool {
        self.key.is_some()
    }

    /// Returns the directory that has the earlier file. No Pod may run, because its mount would stay on that.
    ///
    /// SQLite's logs are exchanged with the file. The file arrives last, so that a crash in between repeats the rest.
    pub(super) fn install_file(&self, snapshot_id: &str) -> anyhow::Result<Option<PathBuf>> {
        let fetched = self.fetched(snapshot_id)?;
        if !disk::exists(&plain_in(&fetched, ""))? {
            // A crash came between the rename and its report.
            return Ok(None);
        }
        // A log that the project mounts too is a volume of its own.
        let is_part =
            |suffix: &&str| position::read(&with_suffix(&self.path, suffix), None).is_none();
        let logs = Vec::from_iter(SQLITE_DURABLE_SUFFIXES.into_iter().filter(is_part));

        let aside = self.aside_for(&fetched)?;
        if !disk::exists(&fetched.join(CLEARED))? {
            for suffix in &logs {
                let Some(log) = log_beside(&self.path, suffix)? else {
                    continue;
                };
                if is_log(&log, suffix)? || disk::exists(&plain_in(&fetched, suffix))? {
                    self.set_aside(suffix, &aside)?;
                }
            }
            if self.exists()? {
                self.set_aside("", &aside)?;
            }
            disk::write(&fetched.join(CLEARED), disk::PRIVATE, &b""[..])?;
        }

        for suffix in logs.into_iter().chain([""]) {
            if disk::exists(&plain_in(&fetched, suffix))? {
                fs::rename(plain_in(&fetched, suffix), with_suffix(&self.path, suffix))?;
                disk::sync_parent(&self.path)?;
            }
        }
        Ok(disk::exists(&aside)?.then_some(aside))
    }

    /// The directory for what this download replaces. It is the same after a crash, so that a database stays with its log.
    fn aside_for(&self, fetched: &Path) -> anyhow::Result<PathBuf> {
        let record = fetched.join(ASIDE);
        if !disk::exists(&record)? {
            let name = self.aside().file_name().unwrap_or_default().to_owned();
            disk::write(&record, disk::PRIVATE, name.as_encoded_bytes())?;
        }
        let name = PathBuf::from(disk::read_text(&record)?.unwrap_or_default());
        let name = name
            .file_name()
            .context("the download is damaged; run the command again")?;
        Ok(self
            .path
            .with_file_name(WORK_DIRECTORY)
            .join(REPLACED)
            .join(name))
    }

    fn set_aside(&self, suffix: &str, aside: &Path) -> anyhow::Result<()> {
        disk::create_dir(aside, disk::PRIVATE_DIRECTORY)?;
        disk::sync_parent(aside)?;
        let target = with_suffix(&aside.join(&self.name), suffix);
        fs::rename(with_suffix(&self.path, suffix), &target)?;
        disk::sync_parent(&target)?;
        Ok(disk::sync_parent(&self.path)?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use sampan_data_dir::Scratch;
    use sampan_types::keys;
    use sampan_volumes_backup_core::DATA;
    use sampan_volumes_backup_repository::control::Reserve;
    use serde_json::json;

    use super::*;
    use crate::single_file::PLAIN;

    #[test]
    fn a_database_gets_the_log_of_its_snapshot_and_no_other() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-file-wal").unwrap();
        let path = scratch.path.join("app.db");
        let directory = Directory::single_file("pv", &path, FileKey("key".into())).unwrap();
        let read = |file: &Path| {
            ["", "-wal", "-journal"]
                .map(|suffix| fs::read_to_string(with_suffix(file, suffix)).unwrap_or_default())
        };
        for suffix in ["", "-wal", "-journal"] {
            fs::write(with_suffix(&path, suffix), "old").unwrap();
        }

        // The journal is not one of SQLite's.
        for (id, suffixes, expected, replaced) in [
            (
                "aa",
                &["", "-wal"][..],
                ["aa", "aa", "old"],
                ["old", "old", ""],
            ),
            ("bb", &[""], ["bb", "", "old"], ["aa", "aa", ""]),
        ] {
            let download = directory.work("incoming").join(id);
            fs::create_dir_all(download.join(DATA)).unwrap();
            for suffix in suffixes {
                fs::write(plain_in(&download, suffix), id).unwrap();
            }
            // A crash came after the first rename.
            let aside = directory.aside_for(&download).unwrap();
            directory.set_aside("-wal", &aside).unwrap();

            assert_eq!(directory.install(id, "pi").unwrap(), Some(aside.clone()));
            assert_eq!(directory.install(id, "pi").unwrap(), None);
            assert_eq!(read(&path), expected);
            assert_eq!(read(&aside.join("app.db")), replaced);
        }
    }

    #[test]
    fn a_link_that_leaves_the_directory_is_neither_read_nor_written() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-file-link").unwrap();
        let root = scratch.path.canonicalize().unwrap();
        let (outside, inside) = (root.join("other"), root.join("app/real.db"));
        fs::create_dir(root.join("app")).unwrap();
        let mut volume = crate::tests::volume("file");
        volume.is_static = true;
        volume.path = root.join("app/app.db");
        let object = json!({"metadata": {"labels": {keys::COMPOSE_PROJECT: "app"}}, "spec": {"hostPath": {"path": "", "type": "File"}}});
        volume.object = serde_json::from_value(object).unwrap();

        let key = FileKey("key".to_owned());
        for (target, read, written) in [
            (&inside, Some(&inside), &inside),
            (&outside, None, &volume.path),
        ] {
            fs::write(target, "").unwrap();
            symlink(target, &volume.path).unwrap();
            let located = crate::capture::locate(&volume, &root).ok();
            assert_eq!(located.map(|(source, _)| source).as_ref(), read);
            let file = Directory::single_file("pv", &volume.path, key.clone()).unwrap();
            assert_eq!(file.path, *written);
            fs::remove_file(&volume.path).unwrap();
        }

        fs::create_dir(root.join(DATA)).unwrap();
        symlink(outside, root.join(DATA).join(PLAIN)).unwrap();
        let error = key.encrypt(&root, &Reserve::none()).unwrap_err();
        assert_eq!(error.to_string(), "the volume is no longer a file");
    }

    #[test]
    fn a_file_comes_back_only_with_its_key_and_the_present_one_is_kept() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-file").unwrap();
        let copy = scratch.path.join("copy");
        let original = copy.join(DATA).join(PLAIN);
        fs::create_dir_all(copy.join(DATA)).unwrap();
        fs::write(&original, "a password").unwrap();
        fs::set_permissions(&original, fs::Permissions::from_mode(0o640)).unwrap();
        let key = FileKey("key".to_owned());
        let upload = key.encrypt(&copy, &Reserve::none()).unwrap();
        for file in disk::list(&upload.join(DATA)).unwrap().unwrap() {
            assert!(!String::from_utf8_lossy(&fs::read(file).unwrap()).contains("password"));
        }

        let path = scratch.path.join("app.db");
        fs::write(&path, "later").unwrap();
        let directory = Directory::single_file("pv", &path, key.clone()).unwrap();
        let download = directory.work("incoming").join("ab");
        fs::create_dir(directory.work("incoming")).unwrap();
        fs::rename(upload, &download).unwrap();
        assert!(FileKey("other".to_owned()).decrypt(&download).is_err());
        key.decrypt(&download).unwrap();

        let aside = directory.install("ab", "pi").unwrap().unwrap();
        assert_eq!(directory.install("ab", "pi").unwrap(), None);
        assert_eq!(fs::read_to_string(&path).unwrap(), "a password");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o640);
        assert_eq!(fs::read_to_string(aside.join("app.db")).unwrap(), "later");
    }
}
