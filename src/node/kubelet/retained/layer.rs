//! Replaces the writable directories of a run's snapshot by symlinks into a retained container. Blocking.
//!
//! The kernel follows them when the runtime mounts the snapshot. containerd does not when it deletes it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use sampan_cri::containerd::types::Mount;
use sampan_util::disk;

use super::Error;
use super::store::FILES;
use crate::docker::copy::copy_tree;

/// overlayfs needs its work directory on the same mount as the files.
const WORK: &str = "work";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WritableLayer {
    files: PathBuf,
    /// `None` if `files` is a whole copy of the image, as with the native snapshotter.
    work: Option<PathBuf>,
}

impl WritableLayer {
    /// `None` for a snapshot that is a device or a file system of its own.
    pub(super) fn of(mounts: &[Mount]) -> Option<Self> {
        let mount = mounts.last()?;
        let option = |name: &str| {
            let mut options = mount.options.iter();
            options.find_map(|option| option.strip_prefix(name).map(PathBuf::from))
        };
        let layer = match option("upperdir=") {
            Some(files) => Self {
                files,
                work: Some(option("workdir=")?),
            },
            None if mount.r#type == "bind" => Self {
                files: PathBuf::from(&mount.source),
                work: None,
            },
            None => return None,
        };
        layer.files.is_absolute().then_some(layer)
    }

    /// Whether it has no files of its own.
    pub(super) fn is_linked(&self) -> Result<bool, Error> {
        Ok(disk::entry(&self.files)?.is_none_or(|entry| entry.is_symlink()))
    }

    /// Links the layer of a run that has not started. A container's first run brings its directories.
    pub(super) fn link(&self, container: &Path) -> Result<(), Error> {
        for (own, retained) in self.directories(container) {
            if !disk::exists(&retained)? {
                self.flush()?;
                match fs::rename(own, &retained) {
                    Err(error) if error.kind() == ErrorKind::CrossesDevices => copy(own, &retained),
                    moved => moved,
                }
                .map_err(Error::file("create", &retained))?;
                disk::sync_parent(&retained)?;
            }
            remove(own)?;
            symlink(&retained, own).map_err(Error::file("create", own))?;
        }
        // If a power cut brought the snapshot's own directory back, that would pass for the run's files.
        Ok(disk::sync_parent(&self.files)?)
    }

    /// Makes the files of a run that has started those of the container. A mount of them is not disturbed.
    pub(super) fn adopt(&self, container: &Path) -> Result<(), Error> {
        if self.is_linked()? {
            return Ok(());
        }
        self.flush()?;
        for (own, retained) in self.directories(container) {
            match fs::rename(own, &retained) {
                // These are from before a rollback to a release that has run the service without them.
                Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
                    remove(&retained)?;
                    fs::rename(own, &retained).map_err(Error::file("move", own))?;
                }
                Err(error) if error.kind() == ErrorKind::CrossesDevices => {
                    tracing::warn!(layer = %own.display(), "the container's files are on another disk, and are retained only from its next start");
                    return Ok(());
                }
                moved => moved.map_err(Error::file("move", own))?,
            }
            symlink(&retained, own).map_err(Error::file("create", own))?;
            disk::sync_parent(&retained)?;
        }
        Ok(())
    }

    /// Each directory of the snapshot, and its place in the container.
    fn directories(&self, container: &Path) -> impl Iterator<Item = (&Path, PathBuf)> {
        let work = self
            .work
            .as_deref()
            .map(|work| (work, container.join(WORK)));
        std::iter::once((&*self.files, container.join(FILES))).chain(work)
    }

    /// containerd does not flush its copy of an image, which a power cut would leave damaged for good.
    fn flush(&self) -> Result<(), Error> {
        if self.work.is_some() {
            return Ok(());
        }
        let flushed = File::open(&self.files).and_then(|files| Ok(rustix::fs::syncfs(files)?));
        flushed.map_err(Error::file("flush", &self.files))
    }
}

fn copy(source: &Path, target: &Path) -> io::Result<()> {
    let staged = target.with_extension("new");
    remove(&staged).map_err(io::Error::other)?;
    fs::create_dir(&staged)?;
    let directory = File::open(&staged)?;
    copy_tree(&File::open(source)?, &directory)?;
    rustix::fs::syncfs(directory)?;
    fs::rename(staged, target)
}

/// Deletes a tree, unless it is absent. Of a symlink, only the link.
pub(super) fn remove(path: &Path) -> Result<(), Error> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::file("remove", path)(error))
        }
        _ => Ok(()),
    }
}
