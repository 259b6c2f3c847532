//! Restores a snapshot into a volume's directory. The directory appears atomically, and the one that it replaces is
//! kept.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use sampan_pki::files::{create_private_dir, write_atomic};

use super::stage::entry::{Entry, check_depth, unless_gone};
use super::stage::file::Copier;
use super::{DATA, WORK_DIRECTORY};
use crate::repository::restic::{Call, Restic};
use crate::repository::snapshot::Snapshot;

/// Beside the directories of volumes.
pub(super) const REPLACED: &str = "replaced";
/// Leaves room for a timestamp in a file name.
const MAX_NAME_CHARS: usize = 220;

/// A volume's directory on this node, which need not exist.
pub(super) struct Directory {
    volume: String,
    path: PathBuf,
}

impl Directory {
    pub(super) fn new(volume: &str, path: &Path) -> Self {
        // It may be a link to another disk.
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        Self {
            volume: volume.to_owned(),
            path,
        }
    }

    pub(super) fn exists(&self) -> bool {
        self.path.symlink_metadata().is_ok()
    }

    fn work(&self, purpose: &str) -> PathBuf {
        self.path
            .with_file_name(WORK_DIRECTORY)
            .join(format!("{purpose}-{}", self.volume))
    }

    pub(super) fn fetch(&self, restic: &Restic, snapshot: &Snapshot) -> anyhow::Result<()> {
        let incoming = self.work("incoming");
        let complete = incoming.join(checked(&snapshot.id)?);
        unless_gone(fs::remove_dir_all(&incoming))?;
        let partial = incoming.join("partial");
        create_private_dir(&partial)?;
        let downloaded = download(restic, snapshot, &partial);
        downloaded.inspect_err(|_| drop(fs::remove_dir_all(&incoming)))?;
        fs::rename(partial, complete)?;
        Ok(File::open(incoming)?.sync_all()?)
    }

    /// Returns where the earlier content is.
    pub(super) fn install(&self, snapshot_id: &str, node: &str) -> anyhow::Result<Option<PathBuf>> {
        let fetched = self.work("incoming").join(checked(snapshot_id)?);
        anyhow::ensure!(
            fetched.is_dir(),
            "the downloaded snapshot is gone; run the command again"
        );
        if !fetched.join(DATA).exists() {
            // A crash came between the rename and its report.
            return Ok(None);
        }
        write_atomic(&self.work("owner"), node.as_bytes(), 0o600)?;
        let replaced = self.move_aside()?;
        fs::rename(fetched.join(DATA), &self.path)?;
        File::open(self.path.with_file_name(""))?.sync_all()?;
        Ok(replaced)
    }

    /// The volume is now on `owner`. Nodes may share a file system, and then this directory is that node's.
    pub(super) fn retire(&self, owner: &str) -> anyhow::Result<Option<PathBuf>> {
        match fs::read_to_string(self.work("owner")).is_ok_and(|node| node == owner) {
            true => Ok(None),
            false => self.move_aside(),
        }
    }

    fn move_aside(&self) -> anyhow::Result<Option<PathBuf>> {
        if !self.exists() {
            return Ok(None);
        }
        let directory = self.path.with_file_name(REPLACED);
        create_private_dir(&directory)?;
        let name: String = self
            .path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .chars()
            .take(MAX_NAME_CHARS)
            .collect();
        let aside = directory.join(format!(
            "{name}-{}-{:04x}",
            crate::backup::timestamp(Timestamp::now()),
            rand::random::<u16>()
        ));
        fs::rename(&self.path, &aside)
            .with_context(|| format!("cannot move {} aside", self.path.display()))?;
        File::open(directory)?.sync_all()?;
        Ok(Some(aside))
    }
}

/// An ID becomes an argument and a file name.
fn checked(id: &str) -> anyhow::Result<&str> {
    anyhow::ensure!(
        !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit()),
        "invalid snapshot ID"
    );
    Ok(id)
}

fn download(restic: &Restic, snapshot: &Snapshot, directory: &Path) -> anyhow::Result<()> {
    let has_holes = snapshot.has_holes;
    let is_native = has_holes && restic.restores_sparse_files()?;
    let needed = if is_native {
        snapshot.allocated_bytes
    } else {
        snapshot.bytes.max(snapshot.allocated_bytes)
    };
    restic.reserve.check(directory, needed)?;
    restic
        .control
        .begin(format!("downloading {}", snapshot.host), needed);
    let mut arguments = vec![
        "restore",
        "--no-lock",
        "--quiet",
        "--target=.",
        &snapshot.id,
    ];
    arguments.extend(is_native.then_some("--sparse"));
    restic.call(&Call {
        arguments: &arguments,
        directory: Some(directory),
        writes_to: Some(directory),
        is_long: true,
        ..Call::default()
    })?;
    let data = Entry::open(&directory.join(DATA))
        .ok()
        .filter(|data| data.metadata.is_dir());
    let data = data.context("the snapshot holds no volume")?;
    if has_holes && !is_native {
        match dig_holes(&data, &mut Copier::default(), 0) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
            dug => dug?,
        }
    }
    Ok(rustix::fs::syncfs(File::open(directory)?)?)
}

fn dig_holes(entry: &Entry, copier: &mut Copier, depth: usize) -> io::Result<()> {
    if entry.metadata.is_file() {
        return copier.dig_holes(&File::options().read(true).write(true).open(entry.path())?);
    }
    check_depth(depth)?;
    for (name, _) in entry
        .children()?
        .iter()
        .filter(|(_, child)| child.is_dir() || child.is_file())
    {
        entry
            .child(name)?
            .map(|child| dig_holes(&child, copier, depth + 1))
            .transpose()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::backup::Scratch;

    #[test]
    fn installing_twice_or_retiring_a_shared_directory_loses_nothing() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-install").unwrap();
        let path = scratch.path.join("pvc-1_a_b");
        let directory = Directory::new("pvc-1", &path);
        let fetched = directory.work("incoming").join("ab").join(DATA);
        for (directory, text) in [(&path, "old"), (&fetched, "new")] {
            fs::create_dir_all(directory).unwrap();
            fs::write(directory.join("file"), text).unwrap();
        }
        let read = |directory: &Path| fs::read_to_string(directory.join("file")).unwrap();
        assert!(directory.install("cd", "b").is_err() && directory.install("../ab", "b").is_err());
        assert_eq!(read(&directory.install("ab", "b").unwrap().unwrap()), "old");
        assert_eq!(directory.install("ab", "b").unwrap(), None);
        assert_eq!(directory.retire("b").unwrap(), None);
        assert_eq!(read(&path), "new");
        assert_eq!(read(&directory.retire("c").unwrap().unwrap()), "new");
        assert!(!path.exists());
    }
}
