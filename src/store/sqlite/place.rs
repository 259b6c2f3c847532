//! Whether the files that are written still are those that the next start would find.
//!
//! A file that was removed or replaced can be written on, and whatever goes there is lost when it is closed; one that was
//! cut has lost what stood there. A look costs a question to the kernel a file (about a microsecond) beside a sync
//! that takes a hundred times that, so that there is one before each transaction.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags, makedev, statx};

use crate::Error;

/// The database and its log as they were opened.
#[derive(Debug, Clone, Default)]
pub(super) struct Place(Arc<[Known]>);

#[derive(Debug)]
struct Known {
    path: PathBuf,
    identity: Identity,
    /// As the last transaction left it.
    length: AtomicU64,
}

/// The entry of the directory, and what it leads to: the log stands beside that.
type Identity = [(u64, u64); 2];

impl Place {
    /// What lies there now. What cannot be seen there (another file layer may keep it elsewhere) is not looked for.
    pub(super) fn of(database: &Path) -> Self {
        let log = PathBuf::from(format!("{}-wal", database.display()));
        let known = [database.to_owned(), log].into_iter().filter_map(|path| {
            let (identity, length) = seen(&path)?;
            let length = AtomicU64::new(length);
            Some(Known {
                path,
                identity,
                length,
            })
        });
        Self(known.collect())
    }

    /// Refuses if a file is not there any more, another one in its place, or shorter than it was left.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.0.iter().try_for_each(|known| {
            let path = || known.path.display().to_string();
            // A transaction may end between two looks: what held before it is as good as what holds after it.
            let before = known.length.load(Ordering::Acquire);
            match seen(&known.path) {
                Some((identity, length)) if identity == known.identity => {
                    let after = known.length.load(Ordering::Acquire);
                    match length < before.min(after) {
                        true => Err(Error::Cut { path: path() }),
                        false => Ok(()),
                    }
                }
                Some(_) | None => Err(Error::Lost { path: path() }),
            }
        })
    }

    /// After a change of our own: the lengths are what they are now.
    pub(super) fn note(&self) {
        for known in self.0.iter() {
            if let Some((_, length)) = seen(&known.path) {
                known.length.store(length, Ordering::Release);
            }
        }
    }

    /// Before a change of our own that may cut the files.
    pub(super) fn forget_lengths(&self) {
        for known in self.0.iter() {
            known.length.store(0, Ordering::Release);
        }
    }
}

/// What lies at a path, and its length.
fn seen(path: &Path) -> Option<(Identity, u64)> {
    let entry = ask(path, AtFlags::SYMLINK_NOFOLLOW)?;
    let file = match FileType::from_raw_mode(entry.stx_mode.into()) {
        FileType::Symlink => ask(path, AtFlags::empty())?,
        _ => entry,
    };
    let identity = |of: &Statx| (makedev(of.stx_dev_major, of.stx_dev_minor), of.stx_ino);
    Some(([identity(&entry), identity(&file)], file.stx_size))
}

/// Not for times: once they were asked for, Linux (since 6.13) stamps the next write finely, and its sync takes a third longer.
fn ask(path: &Path, flags: AtFlags) -> Option<Statx> {
    let wanted = StatxFlags::TYPE | StatxFlags::INO | StatxFlags::SIZE;
    statx(CWD, path, flags, wanted).ok()
}
