//! `raft.db`: the vote and the log entries, each with a checksum. Every write is synced. In format 2 the newest entries
//! are in the [`journal`].

use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use openraft::EntryPayload;
use prost::Message as _;
use rusqlite::Connection;

use super::journal::{self, Journal, JournalIndex};
use super::progress_file::{self, IntegrityState, ProgressFile, SyncedPosition};
use super::wire::{self, LogHeader};
use super::{Entry, LogId};
use crate::sqlite::{Ballast, Database, Durability, Scrubber, SpaceLevel, sum};
use crate::{Error, SqliteOptions};

/// In `PRAGMA user_version`.
const FORMAT: i64 = 1;
const JOURNAL_FORMAT: i64 = 2;

pub(super) fn path(options: &SqliteOptions) -> PathBuf {
    options.directory.join("raft.db")
}

pub(super) fn scrubber(options: &SqliteOptions) -> Scrubber {
    Scrubber::new(options, path(options), |file| verify(file).map(drop))
}

/// The newest entries of a log.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tail {
    pub(super) last: Option<LogId>,
    pub(super) membership: Option<LogId>,
}

impl Tail {
    pub(super) fn push(&mut self, entry: &Entry) {
        self.last = Some(entry.log_id);
        if matches!(entry.payload, EntryPayload::Membership(_)) {
            self.membership = self.membership.max(self.last);
        }
    }

    /// A visitor for scans that fails on a gap.
    fn push_next(&mut self, entry: &Entry) -> Result<bool, Error> {
        if let Some(next) = self.last.map(|last| last.index + 1)
            && next != entry.log_id.index
        {
            return Err(wire::malformed(format!("entry {next} is missing")));
        }
        self.push(entry);
        Ok(true)
    }
}

pub(super) struct LogFile {
    database: Database,
    journal: Journal,
    /// What the journal showed to be lost when it was opened.
    pub(super) loss: Option<String>,
    header: LogHeader,
    last: Option<LogId>,
    progress: ProgressFile,
    ballast: Ballast,
}

impl LogFile {
    /// Replaces any existing log with an empty one.
    pub(super) fn create(options: &SqliteOptions, header: LogHeader) -> Result<(), Error> {
        Self::remove(options)?;
        let mut database = Database::open(options, &path(options))?;
        database.write(Durability::Synced, |connection| {
            connection.execute_batch(&format!(
                "PRAGMA user_version={FORMAT};
                 CREATE TABLE header(id INTEGER PRIMARY KEY, data BLOB NOT NULL);
                 CREATE TABLE entries(id INTEGER PRIMARY KEY, data BLOB NOT NULL);"
            ))?;
            write_header(connection, &header)
        })?;
        database.truncate_wal()?;
        crate::sqlite::sync_directory(&options.directory)
    }

    pub(super) fn remove(options: &SqliteOptions) -> Result<(), Error> {
        crate::sqlite::remove(&progress_file::path(options))?;
        crate::sqlite::remove(&super::salvage::path(options))?;
        // No later log takes these frames for its own.
        if let Err(error) = crate::sqlite::remove(&journal::path(options)) {
            tracing::warn!(%error, "cannot remove the old journal, which is not used any more");
        }
        crate::sqlite::remove(&path(options))
    }

    /// Opens the log and verifies every entry.
    pub(super) fn open(options: &SqliteOptions) -> Result<(Self, Tail), Error> {
        let path = path(options);
        let located = |error: Error| error.at(&path);
        // SQLite would delete the WAL of an empty file.
        if crate::sqlite::is_missing(&path)? {
            return Err(located(wire::malformed("the file is missing or empty")));
        }
        let database = Database::open(options, &path).map_err(located)?;
        let (header, mut tail) = verify(database.connection()).map_err(located)?;
        let (journal, loss) = Journal::open(options, &header)?;
        let continued = journal
            .index()
            .scan(&(0..u64::MAX), |entry, _| tail.push_next(&entry));
        continued.map_err(located)?;

        let file = Self {
            database,
            journal,
            loss,
            header,
            last: tail.last,
            progress: ProgressFile::open(options, header.member)?,
            ballast: Ballast::new(options.ballast_file(), options.ballast),
        };
        Ok((file, tail))
    }

    /// Moves the journal's entries into `raft.db` if its last frame could not be synced when it was opened.
    pub(super) fn ensure_synced(&mut self) -> Result<(), Error> {
        let Some(failure) = self.journal.unsynced.take() else {
            return Ok(());
        };
        tracing::warn!(error = %failure, "cannot write raft.journal; moving its entries to raft.db");
        let moved = self.checkpoint(self.header, &(0..0), &[], false);
        moved.map_err(|error| match failure {
            Error::Io { what } => Error::Io {
                what: format!("{what}; and raft.db cannot take its entries: {error}"),
            },
            _ => error,
        })
    }

    /// Releases half of the ballast; returns false if none is left.
    pub(super) fn release_space(&mut self) -> bool {
        self.ballast.release()
    }

    pub(super) fn header(&self) -> LogHeader {
        self.header
    }

    pub(super) fn synced(&self) -> SyncedPosition {
        SyncedPosition {
            vote: self.header.vote.map(wire::Vote::leader_id),
            last: self.last,
        }
    }

    pub(super) fn record_progress(&mut self, knowledge: IntegrityState) {
        self.progress.write(self.synced(), knowledge);
    }

    /// Returns the level of free space, after reallocating the ballast if it fits again.
    pub(super) fn space(&mut self) -> SpaceLevel {
        if self.ballast.space() != SpaceLevel::Enough {
            self.ballast.reserve();
        }
        self.ballast.space()
    }

    pub(super) fn journal_index(&self) -> &JournalIndex {
        self.journal.index()
    }

    /// `may_use_journal` also switches the format, in either direction.
    pub(super) fn append(&mut self, entries: &[Entry], may_use_journal: bool) -> Result<(), Error> {
        // Close to a full disk, each write has to show whether it still fits.
        let uses_journal = may_use_journal && self.ballast.space() == SpaceLevel::Enough;
        let is_next =
            self.last.map(|last| last.index + 1) == entries.first().map(|first| first.log_id.index);
        if !(uses_journal && is_next && self.journal.append(self.header, entries)) {
            self.checkpoint(self.header, &(0..0), entries, uses_journal)?;
        }
        self.last = entries.last().map(|entry| entry.log_id).or(self.last);
        Ok(())
    }

    /// Stores the header and deletes the entries in `indexes`.
    pub(super) fn update(&mut self, header: LogHeader, indexes: &Range<u64>) -> Result<(), Error> {
        // An election must not wait for a checkpoint.
        if indexes.is_empty() {
            return self.write(header, |connection| write_header(connection, &header));
        }
        self.checkpoint(header, indexes, &[], header.journal_salt.is_some())?;
        self.last = self.last.filter(|last| !indexes.contains(&last.index));
        Ok(())
    }

    /// Converts the log to format 1, which every version reads.
    pub(super) fn close_journal(&mut self) -> Result<(), Error> {
        if self.header.journal_salt.is_some() {
            self.checkpoint(self.header, &(0..0), &[], false)?;
        }
        self.journal.remove()
    }

    /// In one transaction: stores the header, the journal's entries and `appended`, deletes `deleted`, and empties the
    /// journal.
    fn checkpoint(
        &mut self,
        mut header: LogHeader,
        deleted: &Range<u64>,
        appended: &[Entry],
        uses_journal: bool,
    ) -> Result<(), Error> {
        self.journal.seal();
        let mut moved = Vec::new();
        for retained in [0..deleted.start, deleted.end..u64::MAX] {
            self.journal.index().scan(&retained, |entry, _| {
                moved.push(entry);
                Ok(true)
            })?;
        }

        let before = self.header;
        header.journal_salt = (uses_journal && self.journal.is_available()).then(rand::random);
        header.journal_generation += u64::from(header.journal_salt != before.journal_salt);
        let format = |header: LogHeader| header.journal_salt.map_or(FORMAT, |_| JOURNAL_FORMAT);
        self.write(header, |connection| {
            if !deleted.is_empty() {
                connection.execute(
                    "DELETE FROM entries WHERE id >= ?1 AND id < ?2",
                    bounds(deleted),
                )?;
            }
            let mut insert =
                connection.prepare_cached("INSERT OR REPLACE INTO entries VALUES (?1, ?2)")?;
            for entry in moved.iter().chain(appended) {
                let data = sum::seal(&wire::Entry::from(entry).encode_to_vec());
                insert.execute((entry.log_id.index.cast_signed(), data))?;
            }
            if format(header) != format(before) {
                connection.pragma_update(None, "user_version", format(header))?;
            }
            match header == before {
                true => Ok(()),
                false => write_header(connection, &header),
            }
        })?;
        self.journal.restart(header.journal_salt);
        Ok(())
    }

    fn write(
        &mut self,
        header: LogHeader,
        work: impl Fn(&Connection) -> Result<(), rusqlite::Error>,
    ) -> Result<(), Error> {
        loop {
            match self.database.write(Durability::Synced, &work) {
                Err(Error::NoSpace) if self.ballast.release() => {
                    // The WAL's content usually fits into free pages of the database.
                    let _ = self.database.truncate_wal();
                }
                result => return result.map(|()| self.header = header),
            }
        }
    }

    pub(super) fn release_memory(&self) {
        self.database.release_memory();
    }

    pub(super) fn checkpoint_if_due(&mut self) {
        self.database.checkpoint_if_due();
    }

    /// Reads entries up to and including the one that reaches `max_bytes`.
    pub(super) fn read(&self, indexes: &Range<u64>, max_bytes: usize) -> Result<Vec<Entry>, Error> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let mut collect = |entry, size| {
            if bytes < max_bytes {
                entries.push(entry);
                bytes += size;
            }
            Ok(bytes < max_bytes)
        };
        scan(self.database.connection(), indexes, &mut collect)?;
        self.journal.index().scan(indexes, collect)?;
        Ok(entries)
    }
}

fn bounds(indexes: &Range<u64>) -> (i64, i64) {
    let bound = |index| i64::try_from(index).unwrap_or(i64::MAX);
    (bound(indexes.start), bound(indexes.end))
}

fn write_header(connection: &Connection, header: &LogHeader) -> Result<(), rusqlite::Error> {
    let data = sum::seal(&header.encode_to_vec());
    connection.execute("INSERT OR REPLACE INTO header VALUES (0, ?1)", [data])?;
    Ok(())
}

pub(super) fn unseal<M: prost::Message + Default>(data: &[u8]) -> Result<M, Error> {
    let data = sum::unseal(data).ok_or_else(|| wire::malformed("wrong checksum"))?;
    wire::decode(Bytes::copy_from_slice(data))
}

/// Visits entries in order while `visit` returns true.
fn scan(
    connection: &Connection,
    indexes: &Range<u64>,
    mut visit: impl FnMut(Entry, usize) -> Result<bool, Error>,
) -> Result<(), Error> {
    let mut query = connection
        .prepare_cached("SELECT data FROM entries WHERE id >= ?1 AND id < ?2 ORDER BY id")?;
    let mut rows = query.query(bounds(indexes))?;
    while let Some(row) = rows.next()? {
        let data = row.get_ref(0)?.as_blob().map_err(wire::malformed)?;
        if !visit(unseal::<wire::Entry>(data)?.try_into()?, data.len())? {
            break;
        }
    }
    Ok(())
}

pub(super) fn read_header(connection: &Connection) -> Result<LogHeader, Error> {
    let found: i64 = connection.query_row("PRAGMA user_version", [], |row| row.get(0))?;
    if found > JOURNAL_FORMAT {
        let known = JOURNAL_FORMAT;
        return Err(Error::Format { found, known });
    }
    let data: Vec<u8> = connection.query_row("SELECT data FROM header", [], |row| row.get(0))?;
    unseal(&data)
}

fn verify(connection: &Connection) -> Result<(LogHeader, Tail), Error> {
    let header = read_header(connection)?;
    let mut tail = Tail {
        last: header.purged.map(Into::into),
        membership: None,
    };
    scan(connection, &(0..u64::MAX), |entry, _| {
        tail.push_next(&entry)
    })?;
    Ok((header, tail))
}
