//! A member's live records in chunks, verified as they are read.

use std::path::PathBuf;

use rusqlite::Connection;

use super::{SqliteOptions, file, rows, sum};
use crate::{Error, Record, Revision};

/// Identifies the live records of a state, independently of its history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Digest {
    pub(crate) keys: u64,
    /// The XOR of the records' checksums.
    pub(crate) sum: u64,
}

impl Digest {
    pub(crate) fn add(&mut self, record: &Record) {
        self.keys += 1;
        self.sum ^= sum::of_record(record);
    }
}

/// Holds a read transaction, so the member can continue to write during the export.
pub(crate) struct Export {
    connection: Connection,
    path: PathBuf,
    after: Revision,
    seen: Digest,
    pub(crate) revision: Revision,
    pub(crate) digest: Digest,
}

impl Export {
    /// `digest` is that of the state in memory; the file must be up to date with it.
    pub(super) fn open(
        options: &SqliteOptions,
        revision: Revision,
        digest: Digest,
    ) -> Result<Self, Error> {
        let path = options.database();
        let connection = file::connect(options, &path, true)?;
        connection.execute_batch("BEGIN")?;
        // The first read pins the transaction's snapshot.
        file::format(&connection)?;
        Ok(Self {
            connection,
            path,
            after: 0,
            seen: Digest::default(),
            revision,
            digest,
        })
    }

    /// The last chunk is only returned if all records together are the expected ones.
    pub(crate) fn next(&mut self, max_bytes: usize) -> Result<Vec<Record>, Error> {
        let (mut records, mut bytes) = (Vec::new(), 0);
        let scanned = rows::scan_live(&self.connection, self.after, |record| {
            bytes += record.key.len() + record.value.len();
            self.after = record.revision;
            self.seen.add(&record);
            records.push(record);
            Ok::<_, Error>(bytes < max_bytes)
        });
        scanned.map_err(|error| error.at(&self.path))?;
        let is_last = bytes < max_bytes || self.seen.keys >= self.digest.keys;
        match is_last && self.seen != self.digest {
            true => Err(Error::damaged("its rows are not those that were applied").at(&self.path)),
            false => Ok(records),
        }
    }
}
