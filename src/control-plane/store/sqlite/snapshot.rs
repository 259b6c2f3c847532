//! Streams the live keys out of a database and into a new one, in constant memory.

use std::fs;
use std::os::unix::fs::DirBuilderExt;

use rusqlite::Connection;

use super::file::{self, FORMAT, MEMBER_FORMAT, Meta, RESTORE_SKIP};
use super::{SqliteOptions, rows};
use crate::{Error, Record, Revision};

/// One consistent state of a database, which this or another process may be writing meanwhile. It holds what the store has
/// flushed. The WAL cannot be reset while it exists.
pub struct Snapshot {
    connection: Connection,
    options: SqliteOptions,
    format: i64,
}

impl Snapshot {
    pub fn open(options: &SqliteOptions) -> Result<Self, Error> {
        Self::begin(options).map_err(|error| error.at(&options.database()))
    }

    fn begin(options: &SqliteOptions) -> Result<Self, Error> {
        let connection = file::connect(options, &options.database(), true)?;
        connection.execute_batch("BEGIN")?;
        // The first read pins the transaction's snapshot.
        let format = file::format(&connection)?;
        if format < FORMAT {
            return Err(Error::Io {
                what: "the database has an old format; start the server once to convert it".into(),
            });
        }
        Ok(Self {
            connection,
            options: options.clone(),
            format,
        })
    }

    /// Whether the database is a Raft member's.
    pub fn is_replicated(&self) -> bool {
        self.format == MEMBER_FORMAT
    }

    /// A member's position in its log.
    pub(crate) fn position(&self) -> Result<Vec<u8>, Error> {
        super::replica::read_position(&self.connection)
    }

    /// Verifies every checksum. Returns a revision that no record exceeds.
    pub fn check(&self) -> Result<Revision, Error> {
        let meta = file::check(&self.connection, &self.options.database())?;
        Ok(meta.ceiling.max(file::newest_row(&self.connection)?))
    }

    /// Visits the live keys in revision order, and verifies each.
    pub fn scan<E: From<Error>>(
        &self,
        mut visit: impl FnMut(Record) -> Result<(), E>,
    ) -> Result<(), E> {
        rows::scan_live(&self.connection, 0, |record| visit(record).map(|()| true))
    }
}

/// Fills the database of a new standalone store, with a new cluster id. Its files are unusable until
/// [`Loader::finish`].
pub struct Loader {
    connection: Connection,
    options: SqliteOptions,
    empty: Meta,
    sum: u64,
}

impl Loader {
    /// The directory must not exist.
    pub fn create(options: &SqliteOptions) -> Result<Self, Error> {
        let directory = &options.directory;
        let created = fs::DirBuilder::new().mode(0o700).create(directory);
        created.map_err(|error| Error::io(directory, error))?;
        let opened = file::open(options)?;
        // A WAL would hold everything a second time.
        let begin = "PRAGMA journal_mode=MEMORY; BEGIN";
        opened.connection.execute_batch(begin)?;
        Ok(Self {
            connection: opened.connection,
            options: options.clone(),
            empty: opened.meta,
            sum: 0,
        })
    }

    pub fn insert(&mut self, record: Record) -> Result<(), Error> {
        let row = rows::LogRow {
            revision: record.revision,
            key: record.key,
            created: record.created,
            value: Some(record.value),
        };
        self.sum ^= rows::insert(&self.connection, &row)?;
        Ok(())
    }

    /// Makes the store durable. Its revisions continue far above `seen`, and watches from before get "compacted". Returns
    /// the revision that it starts at.
    pub fn finish(self, seen: Revision) -> Result<Revision, Error> {
        let revision = seen.max(file::newest_row(&self.connection)?) + RESTORE_SKIP;
        let meta = Meta {
            ceiling: revision,
            compacted: revision,
            sum: self.sum,
            ..self.empty.clone()
        };
        file::write_meta(&self.connection, &self.empty, &meta)?;
        let commit = "COMMIT; PRAGMA journal_mode=WAL";
        self.connection.execute_batch(commit)?;
        file::sync_directory(&self.options.directory)?;
        Ok(revision)
    }
}
