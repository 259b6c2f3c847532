//! `state.db` as the state machine of a Raft member: format 3.
//!
//! The Raft log makes a write durable, so changes are applied in memory and reach this file in batches. Each batch
//! records the exact revision and the file's opaque *position* in the log. Unlike in format 2, there is no ceiling
//! above the revision and no fallback to an older copy: every member must assign the same revisions.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use sampan_util::memory::Shrink as _;

use super::database::{Database, Durability};
use super::export::{Digest, Export};
use super::file::{self, MEMBER_FORMAT, Meta, RESTORE_SKIP};
use super::ledger::{Ledger, Undo};
use super::{SqliteOptions, rows, sum};
use crate::{Class, Error, Event, Key, Range, RangeQuery, Record, Revision, Sink, Transaction};

/// The checksums of the live rows by revision, and their XOR.
#[derive(Clone, Default)]
pub(crate) struct LiveSums {
    rows: HashMap<Revision, u64>,
    all: u64,
}

impl LiveSums {
    fn insert(&mut self, revision: Revision, sum: u64) {
        self.rows.insert(revision, sum);
        self.all ^= sum;
    }

    fn remove(&mut self, revision: Revision) {
        self.all ^= self.rows.remove(&revision).unwrap_or_default();
        self.rows.shrink_if_sparse();
    }
}

pub(crate) struct Replica {
    database: Database,
    ledger: Ledger,
    sums: LiveSums,
    /// As on disk.
    meta: Meta,
    options: SqliteOptions,
    compact_to: Revision,
    unwritten: Vec<rows::LogRow>,
    unwritten_bytes: usize,
    has_durable_unwritten: bool,
    _lock: File,
}

impl Replica {
    /// Opens and verifies a member's state; also returns its position.
    pub(crate) fn open(options: &SqliteOptions) -> Result<(Self, Vec<u8>), Error> {
        let path = options.database();
        let corrupt = |what: &str| Error::Corrupt {
            path: path.display().to_string(),
            what: what.to_owned(),
        };
        let lock = file::lock(&options.directory)?;
        if file::is_missing(&path)? {
            return Err(corrupt("the file is missing or empty"));
        }
        let database = Database::open(options, &path)?;
        let connection = database.connection();
        if file::format(connection)? != MEMBER_FORMAT {
            return Err(corrupt("it does not belong to a Raft member"));
        }
        let meta = file::check(connection, &path)?;
        let position = read_position(connection).map_err(|error| error.at(&path))?;
        let (ledger, sums) = load(connection, meta.ceiling)?;
        let replica = Self {
            ledger,
            sums,
            database,
            compact_to: meta.compacted,
            meta,
            options: options.clone(),
            unwritten: Vec::new(),
            unwritten_bytes: 0,
            has_durable_unwritten: false,
            _lock: lock,
        };
        Ok((replica, position))
    }

    /// Turns a format 2 store, or an empty directory, into a member's state in one transaction. `prepare` runs first,
    /// under the directory's lock.
    pub(crate) fn convert(
        options: &SqliteOptions,
        cluster_id: Option<&str>,
        position: &[u8],
        prepare: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let opened = file::open(options)?;
        let newest = file::newest_row(&opened.connection)?;
        if newest > 0 {
            file::copy_to(&opened.connection, &options.copy_before_raft())?;
        }
        prepare()?;
        let old = opened.meta;
        let meta = Meta {
            cluster_id: cluster_id.map_or_else(|| old.cluster_id.clone(), str::to_owned),
            ceiling: old.ceiling.max(newest),
            ..old.clone()
        };
        let mut database = Database::new(opened.connection)?;
        database.write(Durability::Synced, |connection| {
            file::write_identity(connection, MEMBER_FORMAT, &meta.cluster_id)?;
            file::write_meta(connection, &old, &meta)?;
            write_position(connection, position, Durability::Synced)
        })?;
        // An older version would start a cluster of its own from this copy if state.db went missing.
        file::remove(&options.good_copy())?;
        database.truncate_wal()
    }

    /// Converts back to format 2, as a new cluster whose revisions continue far above any that the old one can have
    /// assigned.
    pub(crate) fn into_standalone(mut self) -> Result<(), Error> {
        self.flush(&[], Durability::Deferred, |connection, meta| {
            meta.ceiling += RESTORE_SKIP;
            meta.cluster_id =
                connection.query_row("SELECT lower(hex(randomblob(16)))", [], |row| row.get(0))?;
            connection.execute("DELETE FROM meta WHERE name IN ('position', 'syncs')", [])?;
            file::write_identity(connection, file::FORMAT, &meta.cluster_id)
        })?;
        self.database.truncate_wal()
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.options.directory
    }

    pub(crate) fn cluster_id(&self) -> &str {
        &self.meta.cluster_id
    }

    pub(crate) fn revision(&self) -> Revision {
        self.ledger.revision()
    }

    /// The revision of a live key.
    pub(crate) fn revision_of(&self, key: &str) -> Option<Revision> {
        self.ledger.revision_of(key)
    }

    /// Continues far above every revision that lost writes can have had.
    pub(crate) fn skip_revisions(&mut self) {
        self.ledger.continue_at(self.revision() + RESTORE_SKIP);
    }

    pub(crate) fn database_path(&self) -> PathBuf {
        self.options.database()
    }

    pub(crate) fn compacted(&self) -> Revision {
        self.meta.compacted.max(self.compact_to)
    }

    pub(crate) fn keys(&self) -> usize {
        self.ledger.keys()
    }

    /// Equal on all members that have applied the same entries.
    pub(crate) fn hash(&self) -> u64 {
        sum::of_state(self.revision(), self.sums.all)
    }

    pub(crate) fn live_sums(&self) -> LiveSums {
        self.sums.clone()
    }

    /// The live records that another state lacks, or has with other content.
    pub(crate) fn missing_in(&self, other: &LiveSums) -> Result<Vec<Record>, Error> {
        let mut records = Vec::new();
        self.scan_live(|key, value, created, revision| {
            if other.rows.get(&revision) != self.sums.rows.get(&revision) {
                records.push(Record {
                    key: key.clone(),
                    value: bytes::Bytes::copy_from_slice(value),
                    created,
                    revision,
                });
            }
        })?;
        Ok(records)
    }

    pub(crate) fn release_memory(&self) {
        self.database.release_memory();
    }

    pub(crate) fn unwritten_bytes(&self) -> usize {
        self.unwritten_bytes
    }

    pub(crate) fn has_durable_unwritten(&self) -> bool {
        self.has_durable_unwritten
    }

    /// Gives up the states before `expired` and those beyond the retained history, so that rows which only they need are
    /// never written. The next write deletes such rows from the file.
    pub(crate) fn drop_expired(&mut self, expired: Revision) {
        let oldest = self
            .revision()
            .saturating_sub(self.options.history)
            .max(expired);
        let garbage = self.ledger.removable(oldest, usize::MAX);
        self.compact_to = garbage
            .iter()
            .map(|one| one.since)
            .fold(self.compact_to, Revision::max);

        let obsolete: HashSet<Revision> = garbage.iter().map(|one| one.row).collect();
        self.unwritten
            .retain(|row| !obsolete.contains(&row.revision));
        self.unwritten_bytes = self.unwritten.iter().map(rows::LogRow::size).sum();
    }

    /// Passes the whole state to a sink.
    pub(crate) fn feed(&self, sink: &dyn Sink) -> Result<Revision, Error> {
        self.scan_live(|key, value, created, revision| sink.record(key, value, created, revision))?;
        sink.loaded(self.revision());
        Ok(self.revision())
    }

    fn scan_live(
        &self,
        mut visit: impl FnMut(&Key, &[u8], Revision, Revision),
    ) -> Result<(), Error> {
        let mut if_live = |revision, key: &str, created, value: Option<&[u8]>| {
            if let (Some(key), Some(value)) = (self.ledger.key_at(key, revision), value) {
                visit(key, value, created, revision);
            }
        };
        rows::scan_log(self.database.connection(), &mut if_live)?;
        for row in &self.unwritten {
            if_live(row.revision, &row.key, row.created, row.value.as_deref());
        }
        Ok(())
    }

    /// Applies a transaction in memory and appends its changes to `events`. The result depends on the state alone.
    pub(crate) fn apply(
        &mut self,
        transaction: &Transaction,
        events: &mut Vec<Event>,
    ) -> Result<Revision, Error> {
        let first = events.len();
        let result = self
            .ledger
            .transact(transaction, &mut Undo::default(), events);
        self.has_durable_unwritten |= result.is_ok()
            && transaction
                .mutations()
                .any(|one| one.class == Class::Durable);
        for event in &events[first..] {
            self.ledger.written(event);
            let row = rows::LogRow::of(event);
            self.unwritten_bytes += row.size();
            if let Some(previous) = event.previous {
                self.sums.remove(previous);
            }
            if row.value.is_some() {
                self.sums.insert(row.revision, row.sum());
            }
            self.unwritten.push(row);
        }
        result
    }

    pub(crate) fn compact(&mut self, revision: Revision) -> Result<(), Error> {
        self.check_reached(revision)?;
        self.compact_to = self.compact_to.max(revision);
        Ok(())
    }

    fn check_reached(&self, asked: Revision) -> Result<(), Error> {
        let current = self.revision();
        match asked > current {
            true => Err(Error::FutureRevision { asked, current }),
            false => Ok(()),
        }
    }

    /// Writes what was applied since the last call, and drops the history that is no longer retained.
    pub(crate) fn write(&mut self, position: &[u8], durability: Durability) -> Result<(), Error> {
        self.flush(position, durability, |_, _| Ok(()))?;
        self.database.checkpoint_if_due();
        Ok(())
    }

    fn flush(
        &mut self,
        position: &[u8],
        durability: Durability,
        finish: impl FnOnce(&Connection, &mut Meta) -> Result<(), rusqlite::Error>,
    ) -> Result<(), Error> {
        let revision = self.revision();
        let oldest = revision
            .saturating_sub(self.options.history)
            .max(self.compact_to);
        let garbage = self.ledger.removable(oldest, usize::MAX);
        let mut meta = self.meta.clone();
        meta.ceiling = revision;
        meta.compacted = garbage
            .iter()
            .map(|one| one.since)
            .fold(self.compacted(), Revision::max);
        self.database.write(durability, |connection| {
            for row in &self.unwritten {
                meta.sum ^= rows::insert(connection, row)?;
            }
            for garbage in &garbage {
                meta.sum ^= rows::delete(connection, garbage.row)?;
            }
            write_position(connection, position, durability)?;
            finish(connection, &mut meta)?;
            file::write_meta(connection, &self.meta, &meta)
        })?;
        self.meta = meta;
        self.ledger.removed(garbage.len());
        self.unwritten = Vec::new();
        (self.unwritten_bytes, self.has_durable_unwritten) = (0, false);
        Ok(())
    }

    /// Reads what has been written; call [`Replica::write`] first.
    pub(crate) fn range(&self, query: &RangeQuery) -> Result<Range, Error> {
        let revision = query.revision.unwrap_or(self.revision());
        self.check_reached(revision)?;
        match self.compacted() {
            oldest if revision < oldest => Err(Error::Compacted { oldest }),
            _ => rows::range(self.database.connection(), query, revision)
                .map_err(|error| error.at(&self.options.database())),
        }
    }

    /// The live keys; call [`Replica::write`] first.
    pub(crate) fn export(&self) -> Result<Export, Error> {
        let digest = Digest {
            keys: self.keys() as u64,
            sum: self.sums.all,
        };
        Export::open(&self.options, self.revision(), digest)
    }

    pub(crate) fn copy_to(&self, target: &Path) -> Result<(), Error> {
        file::copy_to(self.database.connection(), target)
    }

    /// Durably replaces the state with a snapshot, and passes the difference to the sink. `records` is called twice, so
    /// that the snapshot is never in memory as a whole.
    pub(crate) fn replace<R: Iterator<Item = Result<Record, Error>>>(
        &mut self,
        revision: Revision,
        records: impl Fn() -> R,
        position: &[u8],
        sink: &dyn Sink,
    ) -> Result<(), Error> {
        let mut meta = Meta {
            cluster_id: self.meta.cluster_id.clone(),
            ceiling: revision,
            compacted: revision,
            sum: 0,
        };
        let (ledger, sums) = self.database.try_write(Durability::Synced, |connection| {
            connection.execute("DELETE FROM log", [])?;
            for record in records() {
                let record = record?;
                let row = rows::LogRow {
                    revision: record.revision,
                    key: record.key,
                    created: record.created,
                    value: Some(record.value),
                };
                meta.sum ^= rows::insert(connection, &row)?;
            }
            write_position(connection, position, Durability::Synced)?;
            file::write_meta(connection, &self.meta, &meta)?;
            Ok(load(connection, revision)?)
        })?;
        let before = std::mem::replace(&mut self.ledger, ledger);
        (self.meta, self.sums) = (meta, sums);
        self.unwritten = Vec::new();
        (self.unwritten_bytes, self.has_durable_unwritten) = (0, false);
        self.database.checkpoint_if_due();

        let event = |key: Key, value, created, revision| Event {
            revision,
            previous: before.revision_of(&key),
            key,
            value,
            created,
            attachment: None,
        };
        // Deletions first, so that anything a deleted key held is released before another key claims it.
        let deleted = before.live_keys().filter(|key| !self.ledger.is_live(key));
        let deleted = deleted.map(|key| event(key.clone(), None, 0, revision));
        let mut failure = None;
        let changed = records()
            .map_while(|record| record.map_err(|error| failure = Some(error)).ok())
            .filter(|one| before.revision_of(&one.key) != Some(one.revision))
            .map(|one| event(one.key, Some(one.value), one.created, one.revision));
        sink.restored(&mut deleted.chain(changed), revision);
        // The sink has a partial state, and a retry would find no difference: the member must stop.
        failure.map_or(Ok(()), |error| Err(Error::damaged(error.to_string())))
    }
}

fn load(
    connection: &Connection,
    revision: Revision,
) -> Result<(Ledger, LiveSums), rusqlite::Error> {
    let (mut ledger, mut sums) = (Ledger::default(), LiveSums::default());
    ledger.continue_at(revision);
    rows::scan_index(connection, |key, revision| ledger.index_row(key, revision))?;
    rows::scan_log(connection, |revision, key, created, value| {
        let live = ledger.load_row(revision, key, created, value.is_none());
        if live.is_some() {
            sums.insert(revision, sum::of_row(revision, key, created, value));
        }
    })?;
    ledger.sort_garbage();
    Ok((ledger, sums))
}

pub(super) fn read_position(connection: &Connection) -> Result<Vec<u8>, Error> {
    let query = "SELECT value FROM meta WHERE name='position'";
    let sealed: Vec<u8> = connection.query_row(query, [], |row| row.get(0))?;
    let position = sum::unseal(&sealed).map(<[u8]>::to_vec);
    position.ok_or_else(|| Error::damaged("the checksum of the log position is wrong"))
}

fn write_position(
    connection: &Connection,
    position: &[u8],
    durability: Durability,
) -> Result<(), rusqlite::Error> {
    connection
        .prepare_cached("INSERT OR REPLACE INTO meta VALUES ('position', ?1)")?
        .execute([sum::seal(position)])?;
    if durability == Durability::Synced {
        // Forces a change, without which SQLite would not sync the deferred transactions before this one.
        let count = "INSERT INTO meta VALUES ('syncs', 1) ON CONFLICT DO UPDATE SET value=value+1";
        connection.execute(count, [])?;
    }
    Ok(())
}
