//! Reads a tree that a Pod may change at any time. Everything is reached through the descriptor of its directory, so a
//! directory that is swapped for a link leads nowhere.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};

/// Each level holds a file descriptor and a stack frame.
pub(super) const MAX_DEPTH: usize = 512;
/// Longer than a step of the clock that timestamps files.
pub(crate) const CLOCK_TICK: Duration = Duration::from_millis(50);
const HANDLE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A file of any type, pinned but not opened: opening a device or a pipe has effects.
pub(crate) struct Entry {
    handle: File,
    pub(crate) metadata: Metadata,
}

impl Entry {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Self::of_file(rustix::fs::open(path, HANDLE, Mode::empty())?.into())
    }

    pub(super) fn of_file(handle: File) -> io::Result<Self> {
        Ok(Self {
            metadata: handle.metadata()?,
            handle,
        })
    }

    pub(crate) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.handle.as_raw_fd()).into()
    }

    /// `None` if it is gone.
    pub(crate) fn child(&self, name: &OsStr) -> io::Result<Option<Self>> {
        unless_gone(Self::open(&self.path().join(name)))
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "only what a Pod has deleted meanwhile is left out"
    )]
    pub(crate) fn children(&self) -> io::Result<Vec<(OsString, Metadata)>> {
        let mut children = Vec::new();
        for entry in unless_gone(fs::read_dir(self.path()))?
            .into_iter()
            .flatten()
        {
            let Some(entry) = unless_gone(entry)? else {
                break;
            };
            children.extend(
                unless_gone(entry.metadata())?.map(|metadata| (entry.file_name(), metadata)),
            );
        }
        Ok(children)
    }

    pub(crate) fn link_target(&self) -> io::Result<OsString> {
        use std::os::unix::ffi::OsStringExt as _;
        Ok(OsString::from_vec(
            rustix::fs::readlinkat(&self.handle, "", Vec::new())?.into_bytes(),
        ))
    }
}

pub(crate) fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Differs after every change that the kernel has timestamped.
pub(super) fn stamp(metadata: &Metadata) -> u64 {
    let mut hasher = DefaultHasher::new();
    let times = (
        metadata.mtime(),
        metadata.mtime_nsec(),
        metadata.ctime(),
        metadata.ctime_nsec(),
    );
    (metadata.ino(), metadata.len(), times).hash(&mut hasher);
    hasher.finish()
}

/// The time after which another change to this file gets another timestamp. Some file systems keep only seconds.
pub(crate) fn timestamp_step(file: &Metadata) -> Duration {
    if file.ctime_nsec() % 10_000_000 == 0 {
        super::SETTLE_TIME
    } else {
        CLOCK_TICK
    }
}

/// How likely a file is to change during the upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Activity {
    Quiet,
    /// It has changed lately, but is closed, and another change would show in its timestamp.
    Recent,
    InUse,
}

/// Of a file, or of a directory with all below it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Summary {
    pub(super) inode: u64,
    /// The sum of all stamps.
    pub(super) digest: u64,
    pub(crate) bytes: u64,
    pub(crate) allocated_bytes: u64,
    pub(crate) has_holes: bool,
    pub(super) activity: Activity,
    /// How many entries have to be copied or mounted unless it is mounted as a whole.
    entries: usize,
    pub(super) has_hard_links: bool,
}

pub(super) struct Survey<'a> {
    pub(super) activity: &'a dyn Fn(&Metadata) -> Activity,
    pub(super) skips: &'a dyn Fn(&Path) -> bool,
    /// The largest quiet subtrees and files that are worth a mount.
    pub(super) quiet: Vec<(PathBuf, Summary)>,
}

impl Survey<'_> {
    /// Anything smaller is copied faster than it is mounted.
    const MIN_MOUNT_BYTES: u64 = 256 << 10;
    const MIN_MOUNT_ENTRIES: usize = 16;
    /// Staging more than this for the sake of some recent files costs more than an attempt that has to be repeated.
    const MAX_STAGED_ENTRIES: usize = 500;

    pub(super) fn whole(entry: &Entry, skips: &dyn Fn(&Path) -> bool) -> io::Result<Summary> {
        Survey {
            activity: &|_| Activity::InUse,
            skips,
            quiet: Vec::new(),
        }
        .walk(entry, Path::new(""), 0)
    }

    pub(super) fn walk(
        &mut self,
        entry: &Entry,
        relative: &Path,
        depth: usize,
    ) -> io::Result<Summary> {
        let mut sum = self.summarize(&entry.metadata);
        if !entry.metadata.is_dir() {
            return Ok(sum);
        }
        check_depth(depth)?;
        let (found_before, mut mounted_entries) = (self.quiet.len(), 0);
        for (name, metadata) in entry.children()? {
            let path = relative.join(&name);
            if (self.skips)(&path) {
                continue;
            }
            let child = match metadata
                .is_dir()
                .then(|| entry.child(&name))
                .transpose()?
                .flatten()
            {
                Some(directory) => self.walk(&directory, &path, depth + 1)?,
                None => self.summarize(&metadata),
            };
            sum.digest = sum.digest.wrapping_add(child.digest);
            sum.bytes = sum.bytes.saturating_add(child.bytes);
            sum.allocated_bytes += child.allocated_bytes;
            sum.has_holes |= child.has_holes;
            sum.activity = sum.activity.max(child.activity);
            sum.has_hard_links |= child.has_hard_links;
            // All names of a file must be mounted, or all copied, or the link between them is lost.
            if child.activity == Activity::Quiet
                && (child.has_hard_links
                    || child.entries >= Self::MIN_MOUNT_ENTRIES
                    || child.allocated_bytes >= Self::MIN_MOUNT_BYTES)
            {
                self.quiet.push((path, child));
                mounted_entries += child.entries - 1;
            }
            sum.entries += child.entries;
        }
        if sum.activity == Activity::Recent
            && sum.entries - mounted_entries > Self::MAX_STAGED_ENTRIES
        {
            sum.activity = Activity::Quiet;
        }
        if sum.activity == Activity::Quiet {
            self.quiet.truncate(found_before);
        } else {
            sum.entries -= mounted_entries;
        }
        Ok(sum)
    }

    fn summarize(&self, metadata: &Metadata) -> Summary {
        Summary {
            inode: metadata.ino(),
            digest: stamp(metadata),
            bytes: if metadata.is_file() {
                metadata.len()
            } else {
                0
            },
            allocated_bytes: metadata.blocks() * 512,
            has_holes: metadata.is_file() && metadata.len() > metadata.blocks() * 512 + 4096,
            activity: (self.activity)(metadata),
            entries: 1,
            has_hard_links: metadata.is_file() && metadata.nlink() > 1,
        }
    }
}

pub(crate) fn check_depth(depth: usize) -> io::Result<()> {
    match depth > MAX_DEPTH {
        true => Err(io::Error::other(format!(
            "directories are nested deeper than {MAX_DEPTH} levels"
        ))),
        false => Ok(()),
    }
}
