//! Detects that the open database files were removed, replaced or truncated.
//!
//! Writes to a removed or replaced file succeed, but are lost when it is closed; a truncated file has already lost
//! data. A check costs one `statx` per file (about a microsecond) and a sync a hundred times that, so one runs before
//! each transaction.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags, makedev, statx};
use rustix::io::Errno;

use crate::Error;

/// The identities and lengths of the database and its WAL, tracked since they were opened.
#[derive(Debug, Clone, Default)]
pub(super) struct FileGuard(Arc<[TrackedFile]>);

#[derive(Debug)]
struct TrackedFile {
    path: PathBuf,
    /// From the first `statx` that succeeded.
    identity: OnceLock<Identity>,
    /// The length after the last transaction.
    length: AtomicU64,
}

/// Device and inode of the directory entry and of its symlink target, next to which SQLite puts the WAL.
type Identity = [(u64, u64); 2];

impl FileGuard {
    /// Starts tracking the files. One that is not at its path (another VFS may store it elsewhere) is not tracked.
    pub(super) fn of(database: &Path) -> Self {
        let log = PathBuf::from(format!("{}-wal", database.display()));
        let known = [database.to_owned(), log].into_iter().filter_map(|path| {
            let (identity, length) = match identify(&path) {
                Ok((identity, length)) => (OnceLock::from(identity), length),
                Err(Errno::NOENT | Errno::NOTDIR) => return None,
                Err(_) => (OnceLock::new(), 0),
            };
            let length = AtomicU64::new(length);
            Some(TrackedFile {
                path,
                identity,
                length,
            })
        });
        Self(known.collect())
    }

    /// Fails if a file was removed, replaced or truncated.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.0.iter().try_for_each(|known| {
            let path = || known.path.display().to_string();
            // A transaction may commit concurrently, so accept the length from either before or after the `statx`.
            let before = known.length.load(Ordering::Acquire);
            match identify(&known.path) {
                Ok((identity, length)) if identity == *known.identity.get_or_init(|| identity) => {
                    let after = known.length.load(Ordering::Acquire);
                    match length < before.min(after) {
                        true => Err(Error::Cut { path: path() }),
                        false => Ok(()),
                    }
                }
                Ok(_) | Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::STALE) => {
                    Err(Error::Lost { path: path() })
                }
                // A failed call does not show that the file is gone, and a failing disk fails the write too.
                Err(_) => Ok(()),
            }
        })
    }

    /// Records the current lengths, after a write by the store itself.
    pub(super) fn record_lengths(&self) {
        for known in self.0.iter() {
            if let Ok((_, length)) = identify(&known.path) {
                known.length.store(length, Ordering::Release);
            }
        }
    }

    /// Call before a write by the store itself that may truncate the files.
    pub(super) fn forget_lengths(&self) {
        for known in self.0.iter() {
            known.length.store(0, Ordering::Release);
        }
    }
}

/// The identity and length of the file at `path`.
fn identify(path: &Path) -> Result<(Identity, u64), Errno> {
    let entry = stat(path, AtFlags::SYMLINK_NOFOLLOW)?;
    let file = match FileType::from_raw_mode(entry.stx_mode.into()) {
        FileType::Symlink => stat(path, AtFlags::empty())?,
        _ => entry,
    };
    let identity = |of: &Statx| (makedev(of.stx_dev_major, of.stx_dev_minor), of.stx_ino);
    Ok(([identity(&entry), identity(&file)], file.stx_size))
}

/// Omits timestamps: once they are queried, Linux (since 6.13) gives the next write a fine-grained timestamp, and its
/// sync takes a third longer.
fn stat(path: &Path, flags: AtFlags) -> Result<Statx, Errno> {
    let wanted = StatxFlags::TYPE | StatxFlags::INO | StatxFlags::SIZE;
    statx(CWD, path, flags, wanted)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    #[test]
    fn a_file_that_could_not_be_examined_at_first_is_guarded_later() {
        let path = std::env::temp_dir().join(format!("sampan-file-guard-{}", std::process::id()));
        std::os::unix::fs::symlink(&path, &path).unwrap();
        let guard = FileGuard::of(&path);
        fs::remove_file(&path).unwrap();
        fs::write(&path, "data").unwrap();
        guard.check().unwrap();

        let other = path.with_extension("other");
        fs::write(&other, "data").unwrap();
        fs::rename(&other, &path).unwrap();
        assert!(matches!(guard.check(), Err(Error::Lost { .. })));
        fs::remove_file(&path).unwrap();
    }
}
