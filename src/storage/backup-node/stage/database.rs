//! Finds the databases in a volume. The files of each are of use only if all of them are of one instant.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use sampan_volumes_backup_core::plan::database::{
    self, HEADER_BYTES, SQLITE, SQLITE_LOG_SUFFIXES, with_suffix,
};
use sampan_volumes_backup_repository::control::Reserve;

use super::checkpoint::{CheckpointLocks, LOG_HEADER_BYTES};
use super::entry::{Activity, Entry, Survey, check_depth, unless_gone};
use super::source::Source;
use super::{Scope, Stage};
use crate::static_volume::excludes::Excludes;

/// Each database that is known by its header consists of pages of a multiple of this. So few other files have to be opened.
const MIN_PAGE_BYTES: u64 = 512;
/// A smaller database adds little to the pause.
const MIN_LOCKED_BYTES: u64 = 1 << 20;
/// Each takes three descriptors. Further databases are copied in the pause.
const MAX_LOCKS: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Database {
    pub(crate) program: &'static str,
    /// Its directory or main file, relative to the volume.
    pub(crate) path: PathBuf,
    /// Its files show that it belongs to a group whose other members take over when it is silent.
    pub(crate) has_peers: bool,
}

impl Database {
    fn at(path: &Path, program: &'static str) -> Self {
        Self {
            program,
            path: path.to_owned(),
            has_peers: false,
        }
    }

    /// Its directory, or its file and that file's logs. Not all of them exist.
    pub(crate) fn parts(&self) -> impl Iterator<Item = PathBuf> {
        let logs = database::log_suffixes(self.program).iter();
        logs.map(|suffix| with_suffix(&self.path, suffix))
            .chain([self.path.clone()])
    }

    /// Like [`Self::parts`], without SQLite's index: readers change that too, and SQLite builds it anew after a restore.
    pub(crate) fn durable_parts(&self) -> impl Iterator<Item = PathBuf> {
        let index = with_suffix(&self.path, SQLITE_LOG_SUFFIXES[1]);
        self.parts().filter(move |part| *part != index)
    }
}

/// The databases at or below `entry`, which has the path `relative` in its volume.
fn find(entry: &Entry, relative: &Path, excludes: &Excludes) -> io::Result<Vec<Database>> {
    if !entry.metadata.is_dir() {
        let program = database::program_of_file(&read_start(entry, HEADER_BYTES)?);
        return Ok(Vec::from_iter(
            program.map(|program| Database::at(relative, program)),
        ));
    }

    check_depth(relative.components().count())?;
    let mut children = entry.children()?;
    children.retain(|(name, _)| !excludes.covers(&relative.join(name)));
    children.sort_by(|one, other| one.0.cmp(&other.0));
    let names = Vec::from_iter(children.iter().map(|(name, _)| name.as_os_str()));
    if let Some(program) = database::program_of_directory(&names) {
        return Ok(vec![Database {
            has_peers: database::has_peers(&names),
            ..Database::at(relative, program)
        }]);
    }

    // An encrypted SQLite database has no header.
    let has_log = |name: &OsStr| {
        SQLITE_LOG_SUFFIXES.iter().all(|suffix| {
            let log = with_suffix(name.as_ref(), suffix);
            names.binary_search(&log.as_os_str()).is_ok()
        })
    };
    let has_pages = |file: &Metadata| file.len() > 0 && file.len().is_multiple_of(MIN_PAGE_BYTES);
    let mut found = Vec::new();
    for (name, metadata) in &children {
        let path = relative.join(name);
        if metadata.is_file() && has_log(name) {
            found.push(Database::at(&path, SQLITE));
        } else if (metadata.is_dir() || has_pages(metadata))
            && let Some(child) = entry.child(name)?
        {
            found.extend(find(&child, &path, excludes)?);
        }
    }
    Ok(found)
}

/// Nothing unless it is a regular file.
fn read_start(entry: &Entry, bytes: u64) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    if entry.metadata.is_file() {
        // A lease of the Pod's must not make us wait.
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_NOATIME | libc::O_NONBLOCK)
            .open(entry.path())?;
        file.take(bytes).read_to_end(&mut start)?;
    }
    Ok(start)
}

/// The databases of a volume.
#[derive(Default)]
pub(crate) struct Databases {
    all: Vec<Database>,
    pub(crate) locks: CheckpointLocks,
}

impl Databases {
    /// Finds them, and takes the checkpoint locks of those whose main file or log `is_active`.
    pub(crate) fn lock(
        source: &Source,
        excludes: &Excludes,
        is_active: &dyn Fn(&Metadata) -> bool,
        reserve: &Reserve,
    ) -> io::Result<Self> {
        let logs_of = |path: &Path| {
            let open = |suffix| source.open(&with_suffix(path, suffix)).ok().flatten();
            let [log, index] = SQLITE_LOG_SUFFIXES.map(open);
            Some([log?, index?])
        };
        let root = Path::new("");
        let mut all = find(&Entry::open(&source.path)?, root, excludes)?;
        if source.is_file() && all.is_empty() && logs_of(root).is_some() {
            all.push(Database::at(root, SQLITE));
        }

        let mut lockable = Vec::new();
        for database in all.iter().filter(|database| database.program == SQLITE) {
            let Some(main) = source.open(&database.path)? else {
                continue;
            };
            let log = logs_of(&database.path).map(|[log, _]| log.metadata);
            let bytes = main.metadata.len() + log.as_ref().map_or(0, Metadata::len);
            if bytes >= MIN_LOCKED_BYTES
                && lockable.len() < MAX_LOCKS
                && (is_active(&main.metadata) || log.as_ref().is_some_and(is_active))
                && (log.is_some() || database::uses_sqlite_log(&read_start(&main, HEADER_BYTES)?))
            {
                lockable.push((database.path.clone(), main));
            }
        }
        let locks = CheckpointLocks::acquire(lockable, &logs_of, reserve)?;
        Ok(Self { all, locks })
    }

    /// Those that only a pause keeps still.
    pub(crate) fn unlocked(&self) -> impl Iterator<Item = &Database> {
        let is_unlocked = |database: &&Database| !self.locks.holds(&database.path);
        self.all.iter().filter(is_unlocked)
    }
}

impl Stage {
    /// Changes with the databases of the volume that are not locked.
    pub(crate) fn unlocked_digest(&self) -> io::Result<u64> {
        let open = |part: &Path| self.source.open(part);
        let parts = self.databases.unlocked().flat_map(Database::durable_parts);
        self.digest_of(parts, &open)
    }

    /// Changes with the databases in the stage, of which some files may be mounted.
    pub(crate) fn staged_digest(&self) -> io::Result<u64> {
        let open = |part: &Path| unless_gone(Entry::open(&self.staged(part)));
        let parts = self.databases.all.iter().flat_map(Database::durable_parts);
        self.digest_of(parts, &open)
    }

    pub(super) fn digest_of(
        &self,
        parts: impl Iterator<Item = PathBuf>,
        open: &dyn Fn(&Path) -> io::Result<Option<Entry>>,
    ) -> io::Result<u64> {
        let mut digest = 0_u64;
        for part in parts {
            if let Some(entry) = open(&part)? {
                let skips = |path: &Path| self.excludes.covers(&part.join(path));
                digest = digest.wrapping_add(Survey::whole(&entry, &skips)?.digest);
            }
        }
        Ok(digest)
    }

    /// After a pass during which the app ran: a database whose copy may be of several instants.
    pub(crate) fn torn_database(
        &self,
        may_have_changed: &dyn Fn(&Metadata) -> bool,
    ) -> io::Result<Option<Database>> {
        for database in &self.databases.all {
            let is_pinned = self.scope == Scope::Unpinned && self.selected.contains(&database.path);
            if !is_pinned
                && !self.has_locked_copy(database)?
                && self.has_changed(database, may_have_changed)?
            {
                return Ok(Some(database.clone()));
            }
        }
        Ok(None)
    }

    /// Under the lock a log only grows, apart from one restart that changes its header first. Each frame has a checksum, so
    /// SQLite takes from a copy the commits that are whole.
    fn has_locked_copy(&self, database: &Database) -> io::Result<bool> {
        let log = with_suffix(&database.path, SQLITE_LOG_SUFFIXES[0]);
        let copy = unless_gone(Entry::open(&self.staged(&log)))?;
        let main = self.source.open(&database.path)?;
        let (Some(copy), Some(original), Some(main)) = (copy, self.source.open(&log)?, main) else {
            return Ok(false);
        };
        let is_same_log =
            read_start(&copy, LOG_HEADER_BYTES)? == read_start(&original, LOG_HEADER_BYTES)?;
        Ok(is_same_log && self.databases.locks.protects(&main.metadata))
    }

    /// Whether the log of a locked database has restarted while it was copied, which it does only once.
    pub(crate) fn has_outdated_log(&self) -> io::Result<bool> {
        for database in &self.databases.all {
            if self.databases.locks.holds(&database.path) && !self.has_locked_copy(database)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn has_changed(
        &self,
        database: &Database,
        may_have_changed: &dyn Fn(&Metadata) -> bool,
    ) -> io::Result<bool> {
        let activity = |file: &Metadata| {
            if may_have_changed(file) {
                Activity::InUse
            } else {
                Activity::Quiet
            }
        };
        for part in database.durable_parts() {
            let Some(entry) = self.source.open(&part)? else {
                continue;
            };
            let mut survey = Survey {
                activity: &activity,
                skips: &|path| self.excludes.covers(&part.join(path)),
                quiet: Vec::new(),
            };
            if survey.walk(&entry, Path::new(""), 0)?.activity != Activity::Quiet {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
