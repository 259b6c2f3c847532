//! A tree that keeps the state of a volume at one instant while restic reads it.
//!
//! Files in use are copied, and brought up to date while the Pod is frozen. Quiet files and directories are only bind-mounted
//! into the tree, which costs neither space nor time; [`Stage::is_intact`] shows afterwards that they have not changed.
//! The mounts are read-only, and exist only for the thread of [`in_private_mounts`].

pub(super) mod checkpoint;
pub(super) mod copy;
pub(super) mod database;
pub(super) mod entry;
pub(super) mod file;
pub(super) mod settle;
pub(super) mod source;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::{CWD, FileType, Mode};
use rustix::mount::{MountFlags, MountPropagationFlags};
use sampan_volumes_backup_core::plan::database::{SQLITE_DURABLE_SUFFIXES, with_suffix};
use sampan_volumes_backup_repository::control::{Control, Reserve};

use crate::static_volume::excludes::Excludes;
use checkpoint::Committed;
use database::{Database, Databases};
use entry::{Activity, Entry, Summary, Survey, check_depth, stamp, unless_gone};
use file::Copier;
use source::Source;

/// A write is timestamped when it begins, and by a coarse clock. A file that changed this recently may change again unseen.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The kernel allows 100,000 in a namespace. The smallest files beyond this are copied.
const MAX_MOUNTS: usize = 20_000;
const SPACE_CHECK_BYTES: u64 = 4 << 20;
/// Room for [`entry::MAX_DEPTH`] levels.
const STACK_BYTES: usize = 16 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("files that were quiet have changed")]
    Changed,
    #[error("the pause has reached its limit")]
    Deadline,
    #[error("cancelled")]
    Cancelled,
    #[error("{0}")]
    NoSpace(io::Error),
    #[error("{0}")]
    Io(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Self::NoSpace(error),
            _ => Self::Io(error),
        }
    }
}

/// Runs `work` on a thread with a mount namespace of its own, which its children inherit and which ends with it.
pub(super) fn in_private_mounts<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let isolated = || {
        // SAFETY: file descriptors stay shared with the other threads.
        unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }?;
        rustix::mount::mount_change(
            "/",
            MountPropagationFlags::REC | MountPropagationFlags::DOWNSTREAM,
        )?;
        Ok(work())
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn_scoped(scope, isolated)?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

pub(super) fn changed_since(metadata: &Metadata, time: SystemTime) -> bool {
    let since = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    (metadata.ctime(), metadata.ctime_nsec())
        >= (since.as_secs().cast_signed(), since.subsec_nanos().into())
}

/// One run over the volume.
pub(super) struct Pass<'a> {
    /// The inodes of shared, writable mappings: they change without a new timestamp.
    pub(super) mapped: &'a HashSet<u64>,
    pub(super) deadline: Option<Instant>,
    pub(super) reserve: &'a Reserve,
    pub(super) control: &'a Control,
}

struct Copy {
    inode: u64,
    /// `None` if an equal stamp would prove nothing.
    stamp: Option<u64>,
    /// How much of a write-ahead log need not be read again.
    committed: Option<Committed>,
}

/// What a pass covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    /// The selected paths, and the directories above them.
    Selected,
    /// All but the selected paths, whose copies are final.
    Unpinned,
}

pub(super) struct Stage {
    source: Source,
    target: PathBuf,
    pub(super) databases: Databases,
    scope: Scope,
    /// The parts of the databases that are copied first in a pause.
    selected: BTreeSet<PathBuf>,
    pub(super) excludes: Excludes,
    pub(super) size: Summary,
    /// By relative path: what is to be mounted, and what is.
    planned: BTreeMap<PathBuf, Summary>,
    mounted: BTreeMap<PathBuf, Summary>,
    copies: HashMap<PathBuf, Copy>,
    /// The first name of each file with several, in this pass.
    links: HashMap<(u64, u64), PathBuf>,
    copier: Copier,
    /// Unknown until the first file.
    has_reflinks: Option<bool>,
    bytes_to_copy: u64,
    bytes_seen: u64,
}

impl Stage {
    /// `target` does not exist yet.
    pub(super) fn plan(
        source: impl Into<Source>,
        target: &Path,
        excludes: &Excludes,
        activity: &dyn Fn(&Metadata) -> Activity,
    ) -> io::Result<Self> {
        let source: Source = source.into();
        let mut survey = Survey {
            activity,
            skips: &|path| excludes.covers(path),
            quiet: Vec::new(),
        };
        let size = survey.walk(&Entry::open(&source.path)?, Path::new(""), 0)?;
        let mut quiet = survey.quiet;
        quiet.extend((size.activity == Activity::Quiet).then(|| (PathBuf::new(), size)));
        quiet.sort_by_key(|(_, one)| std::cmp::Reverse((one.has_hard_links, one.allocated_bytes)));
        quiet.truncate(MAX_MOUNTS);
        Ok(Self {
            source,
            databases: Databases::default(),
            scope: Scope::All,
            selected: BTreeSet::new(),
            target: target.to_owned(),
            excludes: excludes.clone(),
            size,
            bytes_to_copy: size.allocated_bytes
                - quiet
                    .iter()
                    .map(|(_, one)| one.allocated_bytes)
                    .sum::<u64>(),
            planned: quiet.into_iter().collect(),
            mounted: BTreeMap::new(),
            copies: HashMap::new(),
            links: HashMap::new(),
            copier: Copier::default(),
            has_reflinks: None,
            bytes_seen: 0,
        })
    }

    pub(super) fn bytes_to_copy(&self) -> u64 {
        self.bytes_to_copy
    }

    /// Whether anything is copied, and so needs a freeze.
    pub(super) fn has_copies(&self) -> bool {
        !self.mounted.contains_key(Path::new("")) || self.has_logs()
    }

    /// Whether it has a log of a single file.
    pub(super) fn has_logs(&self) -> bool {
        self.logs().any(|log| self.copies.contains_key(&log))
    }

    /// The relative paths of the logs that a single file may have.
    fn logs(&self) -> impl Iterator<Item = PathBuf> + use<> {
        let suffixes = self.source.is_file().then_some(SQLITE_DURABLE_SUFFIXES);
        suffixes.into_iter().flatten().map(PathBuf::from)
    }

    /// Brings the tree up to date.
    pub(super) fn sync(&mut self, pass: &Pass<'_>) -> Result<(), Error> {
        self.links.clear();
        self.bytes_seen = 0;
        let synced = self.sync_entry(&Entry::open(&self.source.path)?, Path::new(""), 0, pass);
        self.planned.clear();
        synced?;

        for log in self.logs() {
            match self.source.open(&log)? {
                Some(entry) => self.sync_entry(&entry, &log, 0, pass)?,
                None => self.discard(&log)?,
            }
        }
        Ok(())
    }

    /// Like [`Self::sync`], for only the databases that are not locked.
    pub(super) fn sync_databases(&mut self, pass: &Pass<'_>) -> Result<(), Error> {
        self.selected = self
            .databases
            .unlocked()
            .flat_map(Database::parts)
            .collect();
        self.scope = Scope::Selected;
        let synced = self.sync(pass);
        self.scope = Scope::All;
        synced
    }

    /// Has later passes leave what [`Self::sync_databases`] has copied.
    pub(super) fn pin_databases(&mut self) {
        self.scope = Scope::Unpinned;
    }

    fn is_out_of_scope(&self, relative: &Path) -> bool {
        let is_selected = || {
            relative
                .ancestors()
                .any(|path| self.selected.contains(path))
        };
        match self.scope {
            Scope::All => false,
            Scope::Selected => !is_selected() && !self.leads_to_selected(relative),
            Scope::Unpinned => is_selected(),
        }
    }

    fn leads_to_selected(&self, relative: &Path) -> bool {
        let mut from_here = self.selected.range(relative.to_owned()..);
        from_here
            .next()
            .is_some_and(|path| path.starts_with(relative))
    }

    /// Equal before and after a pass if nothing wrote to the copied files in between.
    pub(super) fn digest(&self) -> io::Result<u64> {
        let skips = |path: &Path| {
            !self.has_copies() || self.mounted.contains_key(path) || self.excludes.covers(path)
        };
        let tree = Survey::whole(&Entry::open(&self.source.path)?, &skips)?.digest;
        Ok(tree.wrapping_add(self.digest_of(self.logs(), &|log| self.source.open(log))?))
    }

    /// Whether all that is mounted is as it was when the stage was planned.
    pub(super) fn is_intact(&self) -> io::Result<bool> {
        for (relative, planned) in &self.mounted {
            let entry = unless_gone(Entry::open(&self.staged(relative)))?;
            let now = entry
                .map(|entry| {
                    Survey::whole(&entry, &|path| self.excludes.covers(&relative.join(path)))
                })
                .transpose()?;
            if now.is_none_or(|now| now.digest != planned.digest) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn staged(&self, relative: &Path) -> PathBuf {
        match relative.to_str() {
            Some(suffix) if self.source.is_file() => with_suffix(&self.target, suffix),
            _ => self.target.iter().chain(relative).collect(),
        }
    }

    fn sync_entry(
        &mut self,
        entry: &Entry,
        relative: &Path,
        depth: usize,
        pass: &Pass<'_>,
    ) -> Result<(), Error> {
        if self.is_out_of_scope(relative) {
            return Ok(());
        }
        pass.check()?;
        let (metadata, target) = (&entry.metadata, self.staged(relative));
        if let Some(mounted) = self.mounted.get(relative) {
            return if mounted.inode == metadata.ino() {
                Ok(())
            } else {
                Err(Error::Changed)
            };
        }
        if let Some(planned) = self
            .planned
            .remove(relative)
            .filter(|one| one.inode == metadata.ino() && !metadata.is_symlink())
        {
            // What was deleted since it was opened cannot be mounted.
            unless_gone(mount(entry, &target))?.ok_or(Error::Changed)?;
            self.mounted.insert(relative.to_owned(), planned);
            return Ok(());
        }
        let (kind, began) = (metadata.file_type(), SystemTime::now());
        let is_mapped = kind.is_file() && pass.mapped.contains(&metadata.ino());
        let first_name = (kind.is_file() && metadata.nlink() > 1).then(|| {
            self.links
                .entry((metadata.dev(), metadata.ino()))
                .or_insert_with(|| target.clone())
                .clone()
        });
        if let Some(first) = first_name.filter(|first| *first != target) {
            self.discard(relative)?;
            return Ok(fs::hard_link(first, target)?);
        }
        let copy = self
            .copies
            .get(relative)
            .filter(|copy| copy.inode == metadata.ino());
        if !kind.is_dir()
            && !is_mapped
            && copy.is_some_and(|copy| copy.stamp == Some(stamp(metadata)))
        {
            return Ok(());
        }
        // An inode number may have been reused for another type of file.
        let is_reusable = copy.is_some()
            && (kind.is_dir() || kind.is_file())
            && target.symlink_metadata()?.file_type() == kind;
        let copied = copy.filter(|_| is_reusable).and_then(|copy| copy.committed);
        if !is_reusable {
            self.discard(relative)?;
            if kind.is_socket() {
                return Ok(());
            }
            create(entry, &target)?;
        }
        let inode = metadata.ino();
        let unfinished = Copy {
            inode,
            stamp: None,
            committed: None,
        };
        self.copies.insert(relative.to_owned(), unfinished);
        let committed = self.databases.locks.committed(metadata);
        let is_locked = self.databases.locks.protects(metadata);
        if kind.is_dir() {
            self.sync_directory(entry, relative, depth, pass)?;
        } else if kind.is_file() {
            let same_log =
                copied.filter(|copied| committed.is_some_and(|now| now.salt == copied.salt));
            self.sync_content(entry, &target, same_log.map_or(0, |log| log.bytes), pass)?;
        }
        self.copier
            .copy_attributes(&entry.path(), metadata, &target)?;
        let has_settled =
            is_locked || (!is_mapped && !changed_since(metadata, began - SETTLE_TIME));
        let finished = Copy {
            inode,
            stamp: has_settled.then(|| stamp(metadata)),
            committed,
        };
        self.copies.insert(relative.to_owned(), finished);
        Ok(())
    }

    fn sync_directory(
        &mut self,
        entry: &Entry,
        relative: &Path,
        depth: usize,
        pass: &Pass<'_>,
    ) -> Result<(), Error> {
        check_depth(depth)?;
        let mut present = HashSet::new();
        for (name, _) in entry.children()? {
            if !self.excludes.covers(&relative.join(&name))
                && let Some(child) = entry.child(&name)?
            {
                self.sync_entry(&child, &relative.join(&name), depth + 1, pass)?;
                present.insert(name);
            }
        }
        #[expect(clippy::disallowed_methods, reason = "every error fails the pass")]
        let listing = fs::read_dir(self.staged(relative))?;
        for staged in listing {
            let name = staged?.file_name();
            if !present.contains(&name) {
                self.discard(&relative.join(name))?;
            }
        }
        Ok(())
    }

    /// The copy has the bytes before `from` already.
    fn sync_content(
        &mut self,
        entry: &Entry,
        target: &Path,
        from: u64,
        pass: &Pass<'_>,
    ) -> Result<(), Error> {
        // A lease of the Pod's must not make us wait.
        let source = File::options()
            .read(true)
            .custom_flags(libc::O_NOATIME | libc::O_NONBLOCK)
            .open(entry.path())?;
        let copy = File::options().read(true).write(true).open(target)?;
        if self.has_reflinks != Some(false) && entry.metadata.len() > 0 {
            if self.has_reflinks == Some(true) {
                copy.set_len(0)?;
            }
            let is_cloned = rustix::fs::ioctl_ficlone(&copy, &source).is_ok();
            let is_first = self.has_reflinks.is_none();
            self.has_reflinks.get_or_insert(is_cloned);
            if is_cloned {
                return Ok(());
            } else if is_first {
                pass.reserve
                    .check_temporary(target, self.bytes_to_copy)
                    .map_err(io::Error::from)?;
            }
        }
        let seen = &mut self.bytes_seen;
        self.copier.update(&source, &copy, from, |bytes| {
            *seen += bytes;
            if *seen % SPACE_CHECK_BYTES < bytes {
                pass.control.advance(*seen);
                pass.reserve
                    .check_temporary(target, SPACE_CHECK_BYTES)
                    .map_err(io::Error::from)?;
            }
            pass.check()
        })
    }

    /// Never removes anything through a mount, nor what is pinned.
    fn discard(&mut self, relative: &Path) -> Result<(), Error> {
        if self.is_out_of_scope(relative) {
            return Ok(());
        }
        if self.scope == Scope::Unpinned && self.leads_to_selected(relative) {
            return Err(Error::Changed);
        }
        let mut from_here = self.mounted.range(relative.to_owned()..);
        if from_here
            .next()
            .is_some_and(|(path, _)| path.starts_with(relative))
        {
            return Err(Error::Changed);
        }
        self.copies.remove(relative);
        let target = self.staged(relative);
        match unless_gone(target.symlink_metadata())? {
            Some(found) if found.is_dir() => {
                self.copies.retain(|path, _| !path.starts_with(relative));
                Ok(fs::remove_dir_all(target)?)
            }
            Some(_) => Ok(fs::remove_file(target)?),
            None => Ok(()),
        }
    }
}

impl Pass<'_> {
    fn check(&self) -> Result<(), Error> {
        if self.control.is_cancelled() {
            return Err(Error::Cancelled);
        }
        match self.deadline {
            Some(deadline) if Instant::now() >= deadline => Err(Error::Deadline),
            _ => Ok(()),
        }
    }
}

/// An empty file of the entry's type.
fn create(entry: &Entry, target: &Path) -> io::Result<()> {
    let metadata = &entry.metadata;
    match FileType::from_raw_mode(metadata.mode()) {
        FileType::Directory => fs::create_dir(target),
        FileType::Symlink => std::os::unix::fs::symlink(entry.link_target()?, target),
        kind => Ok(rustix::fs::mknodat(
            CWD,
            target,
            kind,
            Mode::RUSR | Mode::WUSR,
            metadata.rdev(),
        )?),
    }
}

fn mount(entry: &Entry, target: &Path) -> io::Result<()> {
    create(entry, target)?;
    rustix::mount::mount_bind_recursive(entry.path(), target)?;
    // restic walks by paths, so a directory that a Pod swaps for a link must not lead it to the host's files.
    let flags = MountFlags::BIND
        | MountFlags::RDONLY
        | MountFlags::NOSYMFOLLOW
        | MountFlags::NODEV
        | MountFlags::NOSUID;
    Ok(rustix::mount::mount_remount(target, flags, "")?)
}
