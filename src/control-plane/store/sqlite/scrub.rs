//! Re-reads a live database from disk, to detect corruption before the next start or a snapshot does.

use std::fs::File;
use std::path::{Path, PathBuf};

use rusqlite::Connection;
use rustix::fs::{Advice, fadvise};

use super::{SqliteOptions, file};
use crate::Error;

pub(crate) struct Scrubber {
    options: SqliteOptions,
    path: PathBuf,
    verify: fn(&Connection) -> Result<(), Error>,
    /// Stays open, because closing any descriptor of a file drops the process's locks on it, also SQLite's.
    file: Option<File>,
}

impl Scrubber {
    pub(crate) fn new(
        options: &SqliteOptions,
        path: PathBuf,
        verify: fn(&Connection) -> Result<(), Error>,
    ) -> Self {
        Self {
            options: options.clone(),
            path,
            verify,
            file: None,
        }
    }

    pub(crate) fn of_state(options: &SqliteOptions) -> Self {
        Self::new(options, options.database(), |connection| {
            file::check(connection, Path::new("")).map(drop)
        })
    }

    /// Returns the file's size. Damage is only reported if a second read finds it too.
    pub(crate) fn run(&mut self) -> Result<u64, Error> {
        let verified = self.read().or_else(|_| self.read());
        verified.map_err(|error| error.at(&self.path))
    }

    fn read(&mut self) -> Result<u64, Error> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(File::open(&self.path).map_err(|e| Error::io(&self.path, e))?),
        };
        // The page cache would hide what the disk holds.
        let _ = fadvise(&*file, 0, None, Advice::DontNeed);
        let connection = file::connect(&self.options, &self.path, true)?;
        connection.execute_batch("PRAGMA cache_size=-256; BEGIN")?;
        (self.verify)(&connection)?;
        Ok(file.metadata().map_or(0, |meta| meta.len()))
    }
}
