//! Measures and removes a tree, without following a symbolic link or crossing a mount.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::fs::{Mode, OFlags};
use sampan_data_dir::replaced::REMOVING;
use sampan_util::disk;
use sampan_util::file_system::share_disk;

use super::{Kind, ReplacedData};

/// Each level holds a file descriptor.
const MAX_DEPTH: usize = 512;

/// The space that a tree takes on its disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct Size {
    pub bytes: u64,
    /// Not all of it was read.
    pub is_partial: bool,
    /// When a file in it was last written, in seconds since 1970.
    last_write: i64,
}

impl Size {
    pub fn of(data: &ReplacedData, deadline: Option<Instant>) -> Self {
        let mut size = Self::default();
        let mut pending = vec![data.path.clone()];
        while deadline.is_none_or(|deadline| Instant::now() < deadline)
            && let Some(path) = pending.pop()
        {
            match size.add(&path, data) {
                Ok(children) => pending.extend(children),
                Err(_) => size.is_partial = true,
            }
        }
        size.is_partial |= !pending.is_empty();
        size
    }

    /// Whether an app has gone on writing to a volume's data, which may then be the only copy of those writes.
    pub fn was_written_later(&self, data: &ReplacedData) -> bool {
        data.kind == Kind::Volume && self.last_write > data.since.as_second()
    }

    /// Counts one entry, and returns its children. The names of a file share its size.
    fn add(&mut self, path: &Path, data: &ReplacedData) -> io::Result<Vec<PathBuf>> {
        let entry = path.symlink_metadata()?;
        if !entry.is_dir() {
            self.bytes += entry.blocks() * 512 / entry.nlink().max(1);
            // A rename changes only the ctime, and an app can set any mtime.
            self.last_write = self.last_write.max(entry.mtime().min(entry.ctime()));
        } else if entry.dev() == data.device || share_disk(path, &data.path) == Some(true) {
            self.bytes += entry.blocks() * 512;
            return Ok(disk::list(path)?.unwrap_or_default());
        }
        Ok(Vec::new())
    }
}

/// An open directory. Its path leads to it even if a Pod exchanges it or a parent for a link.
struct PinnedDirectory(File);

impl PinnedDirectory {
    fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(Self(rustix::fs::open(path, flags, Mode::empty())?.into()))
    }

    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

/// Deletes the data for good. The caller has consulted [`super::Needs`] and the owner.
pub fn remove(data: &ReplacedData) -> io::Result<()> {
    let directory = data.path.parent().ok_or(ErrorKind::InvalidInput)?;
    let parent = PinnedDirectory::open(directory)?;
    if parent.path().read_link()? != directory {
        return Err(io::Error::other("its path has a symbolic link now"));
    }

    let name = data.path.file_name().ok_or(ErrorKind::InvalidInput)?;
    let mut path = parent.path().join(name);
    let condemned = path.with_file_name(format!(
        "{REMOVING}{}",
        name.to_string_lossy().trim_start_matches(REMOVING)
    ));
    match fs::rename(&path, &condemned) {
        Ok(()) => {
            parent.0.sync_all()?;
            path = condemned;
        }
        // Even a new name can need space, which is what the owner is trying to get.
        Err(error) if error.kind() == ErrorKind::StorageFull => {}
        Err(error) => return Err(error),
    }
    remove_tree(&path, &parent.path(), 0)
}

fn remove_tree(path: &Path, top: &Path, depth: usize) -> io::Result<()> {
    // The kernel refuses a mount point before it looks at the content, also a bind mount of the same disk.
    match fs::remove_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotADirectory => return fs::remove_file(path),
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
        removed => return removed,
    }

    let directory = PinnedDirectory::open(path)?;
    if share_disk(&directory.path(), top) != Some(true) {
        return Err(io::Error::other("it contains another file system"));
    }
    if depth == MAX_DEPTH {
        return Err(io::Error::other("its directories are nested too deeply"));
    }
    for child in disk::list(&directory.path())?.unwrap_or_default() {
        remove_tree(&child, top, depth + 1)?;
    }
    fs::remove_dir(path)
}
