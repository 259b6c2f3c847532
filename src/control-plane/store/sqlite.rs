//! The store on one SQLite file in WAL mode.
//!
//! A dedicated thread (`writer`) owns the only connection that writes. Reads of history use a
//! second connection. The key index (key → revision) is held in memory, so that a
//! compare-and-set needs no query.

mod allocator;
mod ballast;
mod copy;
mod damage;
mod database;
mod export;
mod file;
mod file_guard;
mod handle;
mod ledger;
mod linger;
mod replica;
mod rewrite;
mod rows;
mod scrub;
mod snapshot;
pub(crate) mod sum;
#[cfg(test)]
mod tests;
mod vfs;
mod vfs_file;
pub(crate) mod wal;
mod writer;

pub use allocator::use_our_allocator;
pub(crate) use ballast::{Ballast, SpaceLevel};
pub(crate) use damage::{confirm_damage, copy_damaged, damaged_name};
pub(crate) use database::{Database, Durability};
pub(crate) use export::{Digest, Export};
pub(crate) use file::{
    RESTORE_SKIP, connect, copy_state, has_data, has_remains, is_in_use, is_missing, is_replica,
    remove, sync_directory, write_sealed,
};
pub use handle::SqliteStore;
pub(crate) use replica::{LiveSums, Replica};
pub(crate) use scrub::Scrubber;
pub use snapshot::{Loader, Snapshot};
pub(crate) use vfs_file::SyncedFile;

use std::path::PathBuf;
use std::time::Duration;

/// The database's location, and the limits on deferred work.
#[derive(Debug, Clone)]
pub struct SqliteOptions {
    /// The directory of the database and its last good copy; created with mode 0700.
    pub directory: PathBuf,
    /// How many revisions of history to keep. Watches are served from memory, so this only has
    /// to cover reads at an exact revision.
    pub history: u64,
    /// How long volatile changes may stay in memory only.
    pub volatile_delay: Duration,
    /// How many bytes of volatile values may stay in memory only.
    pub volatile_bytes: usize,
    /// How far ahead revisions are reserved.
    pub reserve: u64,
    /// The WAL is checkpointed after this long without writes.
    pub idle: Duration,
    /// The age at which the last good copy is refreshed.
    pub copy_age: Duration,
    /// Disk space reserved for deletions on a full disk.
    pub ballast: u64,
    /// An alternative SQLite VFS, for fault injection.
    pub vfs: Option<String>,
}

impl SqliteOptions {
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            history: 1_000,
            volatile_delay: Duration::from_secs(300),
            volatile_bytes: 4 << 20,
            reserve: 10_000,
            idle: Duration::from_secs(10),
            copy_age: Duration::from_secs(24 * 3600),
            ballast: 16 << 20,
            vfs: None,
        }
    }

    pub(crate) fn database(&self) -> PathBuf {
        self.directory.join("state.db")
    }

    pub(crate) fn ballast_file(&self) -> PathBuf {
        self.directory.join("ballast")
    }

    /// Receives the data if the database was removed or replaced while in use. The store does not open while this
    /// exists.
    fn rescued(&self) -> PathBuf {
        self.directory.join("state.db.rescued")
    }

    /// Marks a database that was truncated while in use. The store does not open while this exists.
    fn truncation_marker(&self) -> PathBuf {
        self.directory.join("state.db.cut")
    }

    /// The standalone store as it was before it became a Raft member's.
    fn copy_before_raft(&self) -> PathBuf {
        self.directory.join("state.db.before-raft")
    }

    fn good_copy(&self) -> PathBuf {
        self.directory.join("state.db.good")
    }
}
