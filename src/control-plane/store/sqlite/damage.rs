//! Tells a damaged database from one that could not be read, and falls back to the last good copy.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rusqlite::Connection;
use sampan_util::disk;

use super::SqliteOptions;
use super::file::{self, Meta, RESTORE_SKIP, beside};
use crate::Error;
use crate::raft::LostWrites;

/// Runs `open`, and returns [`Error::Corrupt`] only for a database that can be read and fails twice. SQLite reports a
/// failed read as corruption, and the remedies for that replace the file.
pub(crate) fn confirm_damage<T>(
    database: &Path,
    open: impl Fn() -> Result<T, Error>,
) -> Result<T, Error> {
    match open() {
        Err(Error::Corrupt { .. }) => {}
        other => return other,
    }
    for path in [database.to_owned(), beside(database, "-wal")] {
        let read = File::open(&path).and_then(|mut file| io::copy(&mut file, &mut io::sink()));
        disk::optional(&path, read)?;
    }
    open()
}

/// Moves the damaged file aside and continues from the last good copy. A crash is safe at every step: the copy is
/// verified first, and a missing database is restored like a damaged one.
pub(super) fn recover(options: &SqliteOptions, what: &str) -> Result<(Connection, Meta), Error> {
    let path = options.database();
    let copy = options.good_copy();
    tracing::error!(path = %path.display(), what, "the database is damaged");
    let refuse = |why: String| Error::Corrupt {
        path: path.display().to_string(),
        what: format!(
            "{what}; {why}. Restore a backup with `sampan restore FILE`. To begin with an empty cluster, run `sampan uninstall` \
             and move the data directory aside"
        ),
    };
    let Some(copied) = disk::metadata(&copy)? else {
        return Err(refuse("there is no earlier copy".to_owned()));
    };

    let fresh = beside(&path, ".restored");
    file::remove(&fresh)?;
    file::private_file(&fresh)?;
    fs::copy(&copy, &fresh).map_err(|error| Error::Io {
        what: format!(
            "cannot copy {} to {}: {error}",
            copy.display(),
            fresh.display()
        ),
    })?;
    let opened = file::open_checked(options, &fresh);
    let ceiling = match opened.and_then(|(connection, meta)| skip(&connection, meta)) {
        Ok(ceiling) => ceiling,
        Err(Error::Corrupt { what, .. }) => {
            return Err(refuse(format!(
                "the copy {} is damaged too ({what})",
                copy.display()
            )));
        }
        Err(error) => return Err(error.at(&fresh)),
    };

    // Recorded first, so that no crash leaves a rollback that the owner never hears of.
    let age = copied.modified().ok().and_then(|time| time.elapsed().ok());
    let age = age.map(|age| format!(", which was {} minutes old", age.as_secs() / 60));
    let summary = format!(
        "{} was damaged ({what}), so the server went back to its last good copy{}",
        path.display(),
        age.unwrap_or_default()
    );
    LostWrites::record_rollback(options, ceiling, summary)?;

    let aside = set_aside(&path)?;
    fs::rename(&fresh, &path).map_err(|error| Error::io(&path, error))?;
    file::sync_directory(&options.directory)?;
    tracing::error!(copy = %copy.display(), aside = %aside.display(),
        "continuing from the last good copy; changes made after it are lost");
    file::open_checked(options, &path)
}

/// Continues with a database whose WAL has lost transactions, as `what` describes.
pub(super) fn accept_loss(
    options: &SqliteOptions,
    connection: &Connection,
    meta: Meta,
    what: String,
) -> Result<(), Error> {
    // Not conclusive, unlike for a Raft log: volatile writes are not synced, so a power cut can leave such a gap.
    tracing::error!(what, "the newest writes may be lost");
    if let Err(error) = LostWrites::record_rollback(options, meta.ceiling, what) {
        // A server with a full disk must start, so that the owner can delete something.
        tracing::error!(%error, "cannot record the loss for the list of problems");
    }
    skip(connection, meta).map(drop)
}

/// Raises the ceiling above every revision that can have been exposed since the copy was made, and returns it.
/// Checkpoints the WAL, so that the whole state is in the database file.
fn skip(connection: &Connection, copied: Meta) -> Result<u64, Error> {
    let newest = file::newest_row(connection)?;
    let mut meta = copied.clone();
    meta.ceiling = meta.ceiling.max(newest) + RESTORE_SKIP;
    let transaction = connection.unchecked_transaction()?;
    file::write_meta(&transaction, &copied, &meta)?;
    transaction.commit()?;
    connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?;
    Ok(meta.ceiling)
}

/// An unused path to move a damaged file to.
pub(crate) fn damaged_name(path: &Path) -> Result<PathBuf, Error> {
    let mut stamp = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    // A board without a real-time clock boots with the same time repeatedly.
    loop {
        let name = beside(path, &format!(".damaged-{stamp}"));
        if disk::entry(&name)?.is_none() {
            return Ok(name);
        }
        stamp += 1;
    }
}

/// Copies a file aside that is about to be overwritten, and describes the outcome.
pub(crate) fn copy_damaged(path: &Path) -> String {
    let copied = damaged_name(path).and_then(|copy| match fs::copy(path, &copy) {
        Ok(_) => Ok(copy),
        Err(error) => Err(Error::io(&copy, error)),
    });
    match copied {
        Ok(copy) => format!("its content is in {}", copy.display()),
        Err(error) => format!("it could not be copied: {error}"),
    }
}

/// Moves the WAL first: it must never be applied to another database of the same name.
fn set_aside(path: &Path) -> Result<PathBuf, Error> {
    let aside = damaged_name(path)?;
    for suffix in ["-wal", "-shm", ""] {
        let from = beside(path, suffix);
        if disk::entry(&from)?.is_some() {
            fs::rename(&from, beside(&aside, suffix)).map_err(|error| Error::io(&from, error))?;
        }
        disk::sync_parent(path)?;
    }
    Ok(aside)
}

#[cfg(test)]
mod tests;
