//! A write connection that recovers from a failed sync; used for both files of a Raft member.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use rusqlite::Connection;

use super::rewrite::rewrite_log;
use super::{SqliteOptions, file};
use crate::Error;

/// The WAL is checkpointed explicitly above this size, because SQLite's automatic checkpoints hide a failed sync.
const CHECKPOINT_PAGES: i32 = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    /// On disk when the call returns, together with everything before it.
    Synced,
    /// A power cut may roll it back.
    Deferred,
}

pub(crate) struct Database {
    connection: Connection,
    durability: Durability,
    wal_pages: Arc<AtomicI32>,
    /// Parts of the WAL may exist only in the page cache, and a later sync would not write them.
    is_suspect: bool,
}

impl Database {
    pub(crate) fn open(options: &SqliteOptions, path: &Path) -> Result<Self, Error> {
        Self::new(file::connect(options, path, false)?)
    }

    pub(super) fn new(mut connection: Connection) -> Result<Self, Error> {
        let wal_pages = Arc::<AtomicI32>::default();
        let counted = Arc::clone(&wal_pages);
        connection.wal_hook(Some(move |_: &mut rusqlite::hooks::Wal, pages: i32| {
            counted.store(pages, Ordering::Relaxed);
            Ok(())
        }))?;
        let mut database = Self {
            connection,
            durability: Durability::Synced,
            wal_pages,
            // A killed process leaves unsynced writes, which this one is about to report as durable.
            is_suspect: true,
        };
        database.heal()?;
        Ok(database)
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Runs `work` as one transaction. SQLite only syncs a transaction that changes something.
    pub(crate) fn write<T>(
        &mut self,
        durability: Durability,
        work: impl FnOnce(&Connection) -> Result<T, rusqlite::Error>,
    ) -> Result<T, Error> {
        self.try_write(durability, |connection| Ok(work(connection)?))
    }

    /// As [`Database::write`], for work that can fail outside SQLite.
    pub(crate) fn try_write<T>(
        &mut self,
        durability: Durability,
        work: impl FnOnce(&Connection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.guarded(|this| {
            if this.durability != durability {
                let mode = match durability {
                    Durability::Synced => "FULL",
                    Durability::Deferred => "NORMAL",
                };
                this.connection.pragma_update(None, "synchronous", mode)?;
                this.durability = durability;
            }
            let connection = &this.connection;
            connection.prepare_cached("BEGIN IMMEDIATE")?.execute([])?;
            let output = work(connection)?;
            connection.prepare_cached("COMMIT")?.execute([])?;
            Ok(output)
        })
    }

    /// Keeps the WAL short. A failure is retried after the next transaction.
    pub(crate) fn checkpoint_if_due(&mut self) {
        if self.wal_pages.swap(0, Ordering::Relaxed) >= CHECKPOINT_PAGES
            && let Err(error) = self.checkpoint("PASSIVE")
        {
            tracing::warn!(%error, "failed to checkpoint the WAL");
        }
    }

    /// Empties the page cache, which a burst has filled; the kernel caches the file too.
    pub(crate) fn release_memory(&self) {
        let _ = self.connection.execute_batch("PRAGMA shrink_memory");
    }

    /// Moves everything into the database file and frees the WAL's space.
    pub(crate) fn truncate_wal(&mut self) -> Result<(), Error> {
        self.checkpoint("TRUNCATE")
    }

    fn checkpoint(&mut self, mode: &str) -> Result<(), Error> {
        let pragma = format!("PRAGMA wal_checkpoint({mode})");
        self.guarded(|this| Ok(this.connection.query_row(&pragma, [], |_| Ok(()))?))
    }

    fn guarded<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        self.heal()?;
        let result = work(self);
        if let Err(error) = &result {
            self.is_suspect |= matches!(error, Error::Io { .. });
            // If this fails too, `heal` repeats it.
            let _ = self.roll_back();
        }
        result
    }

    fn heal(&mut self) -> Result<(), Error> {
        self.roll_back()?;
        if self.is_suspect {
            self.connection.execute_batch("BEGIN IMMEDIATE")?;
            let rewritten = rewrite_log(&self.connection);
            self.roll_back()?;
            rewritten?;
            self.is_suspect = false;
        }
        Ok(())
    }

    fn roll_back(&self) -> Result<(), Error> {
        if !self.connection.is_autocommit() {
            self.connection.execute_batch("ROLLBACK")?;
        }
        Ok(())
    }
}
