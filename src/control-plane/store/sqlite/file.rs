//! The database file: creation, settings, format, integrity, copies.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, OptionalExtension};
use sampan_util::disk;

use super::sum::{self, Sum};
use super::{SqliteOptions, damage, rows, wal};
use crate::{Error, Revision};

/// 2: rows and meta table have checksums.
pub(super) const FORMAT: i64 = 2;
/// The same tables as the state of a Raft member; see [`super::replica`].
pub(super) const MEMBER_FORMAT: i64 = 3;

/// How long a connection waits for another connection's lock.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// Revisions skipped when the newest state is lost and an older copy replaces it: far more than can have been assigned
/// since the copy was made.
pub(crate) const RESTORE_SKIP: Revision = 100_000_000;

/// The `meta` table: created by the first commit, and updated by later ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Meta {
    pub(super) cluster_id: String,
    /// No revision above this one was ever exposed.
    pub(super) ceiling: Revision,
    pub(super) compacted: Revision,
    /// The XOR of the checksums of all rows.
    pub(super) sum: u64,
}

impl Meta {
    /// The checksum of the table's contents.
    fn check(&self) -> u64 {
        Sum::new()
            .bytes(self.cluster_id.as_bytes())
            .number(self.ceiling)
            .number(self.compacted)
            .number(self.sum)
            .finish()
    }
}

/// The open database and the lock that excludes other processes.
pub(super) struct OpenDatabase {
    pub(super) connection: Connection,
    pub(super) meta: Meta,
    pub(super) lock: File,
}

pub(super) fn open(options: &SqliteOptions) -> Result<OpenDatabase, Error> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&options.directory)
        .map_err(|error| Error::io(&options.directory, error))?;
    let lock = lock(&options.directory)?;
    refuse_cut(options)?;
    refuse_rescued(options)?;
    let path = options.database();
    let dropped = wal::preserve_if_damaged(&path).or(wal::describe_truncation(&path)?);
    let open = || damage::confirm_damage(&path, || open_checked(options, &path));
    let opened = match open() {
        // Opening needs some free space.
        Err(Error::NoSpace) if fs::remove_file(options.ballast_file()).is_ok() => open(),
        other => other,
    };
    let recovered = match (opened, dropped) {
        (Err(Error::Corrupt { what, .. }), _) => damage::recover(options, &what),
        (Ok((connection, meta)), Some(what)) => {
            let accepted = damage::accept_loss(options, &connection, meta, what);
            let meta = accepted.and_then(|()| Ok(recorded(&connection)?));
            meta.map(|meta| (connection, meta))
        }
        (other, _) => other,
    };
    let (connection, meta) = recovered.map_err(|error| error.at(&path))?;
    Ok(OpenDatabase {
        connection,
        meta,
        lock,
    })
}

/// Fails if the database was truncated: the remainder can be any earlier state, or empty.
fn refuse_cut(options: &SqliteOptions) -> Result<(), Error> {
    let mark = options.truncation_marker();
    if disk::exists(&mark)? {
        return Err(Error::WasCut {
            path: options.database().display().to_string(),
            mark: mark.display().to_string(),
        });
    }
    Ok(())
}

/// Fails if a rescued copy exists. It is newer than the file at the database's path, unless that was put there on
/// purpose. Choosing automatically could lose acknowledged changes, or undo the restore of a backup.
fn refuse_rescued(options: &SqliteOptions) -> Result<(), Error> {
    let rescued = options.rescued();
    if disk::exists(&rescued)? {
        return Err(Error::Rescued {
            path: options.database().display().to_string(),
            rescued: rescued.display().to_string(),
        });
    }
    Ok(())
}

/// Whether the file is absent or empty.
pub(crate) fn is_missing(path: &Path) -> Result<bool, Error> {
    Ok(disk::metadata(path)?.is_none_or(|file| file.len() == 0))
}

/// Whether there is a standalone store's or a member's state, or a copy of the former.
pub(crate) fn has_data(options: &SqliteOptions) -> Result<bool, Error> {
    Ok(!is_missing(&options.database())?
        || disk::exists(&options.good_copy())?
        || disk::exists(&options.rescued())?)
}

/// Whether the directory has a file that is created only after a store's first commit.
fn was_initialized(options: &SqliteOptions) -> Result<bool, Error> {
    Ok(disk::exists(&options.good_copy())? || disk::exists(&options.ballast_file())?)
}

/// Whether a database that is absent or empty once had content, unlike that of a first start that was killed.
pub(crate) fn has_remains(options: &SqliteOptions) -> Result<bool, Error> {
    Ok(was_initialized(options)? || !is_missing(&beside(&options.database(), "-wal"))?)
}

pub(crate) fn is_replica(options: &SqliteOptions) -> Result<bool, Error> {
    let path = options.database();
    Ok(!is_missing(&path)? && format(&connect(options, &path, false)?)? == MEMBER_FORMAT)
}

/// Removes a database with its WAL, durably.
pub(crate) fn remove(path: &Path) -> Result<(), Error> {
    for suffix in ["-wal", "-shm", ""] {
        match fs::remove_file(beside(path, suffix)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(Error::io(path, error));
            }
            _ => {}
        }
    }
    path.parent().map_or(Ok(()), sync_directory)
}

pub(super) fn beside(path: &Path, suffix: &str) -> PathBuf {
    PathBuf::from(format!("{}{suffix}", path.display()))
}

pub(super) fn lock(directory: &Path) -> Result<File, Error> {
    let path = directory.join("lock");
    let file = private_file(&path)?;
    file.try_lock().map_err(|error| match error {
        fs::TryLockError::WouldBlock => Error::Locked {
            path: directory.display().to_string(),
        },
        fs::TryLockError::Error(error) => Error::io(&path, error),
    })?;
    Ok(file)
}

/// Whether a store has the directory open.
pub(crate) fn is_in_use(options: &SqliteOptions) -> bool {
    let lock = File::open(options.directory.join("lock"));
    lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(fs::TryLockError::WouldBlock)))
}

/// Durably replaces a small file with `data` and its checksum.
pub(crate) fn write_sealed(path: &Path, data: &[u8]) -> Result<(), Error> {
    Ok(disk::write(path, disk::PRIVATE, &sum::seal(data)[..])?)
}

/// Creates the file with mode 0600 where it does not exist yet.
pub(super) fn private_file(path: &Path) -> Result<File, Error> {
    OpenOptions::new()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .mode(0o600)
        .open(path)
        .map_err(|error| Error::io(path, error))
}

/// Opens and verifies a database. Creates one only in a directory that never had a store.
pub(super) fn open_checked(
    options: &SqliteOptions,
    path: &Path,
) -> Result<(Connection, Meta), Error> {
    // Before SQLite sees the file, as it deletes the WAL of an empty database.
    if is_missing(path)? && has_remains(options)? {
        return Err(Error::damaged("the file is missing or empty").at(path));
    }
    let connection = connect(options, path, false)?;
    let has_tables = has_tables(&connection)?;
    if !has_tables && was_initialized(options)? {
        return Err(Error::damaged("its tables are missing").at(path));
    }
    prepare(&connection, has_tables)?;
    let meta = check(&connection, path)?;
    Ok((connection, meta))
}

/// Verifies the structure, and the checksums of every row, of all rows together and of the meta table.
pub(super) fn check(connection: &Connection, path: &Path) -> Result<Meta, Error> {
    let corrupt = |what: String| Error::Corrupt {
        path: path.display().to_string(),
        what,
    };
    let answer: String = connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0))?;
    if answer != "ok" {
        return Err(corrupt(answer));
    }
    let meta = read_meta(connection)?.map_err(corrupt)?;
    match rows::verify(connection)? {
        Ok(sum) if sum == meta.sum => Ok(meta),
        Ok(_) => Err(corrupt("rows are missing or unexpected".to_owned())),
        Err(what) => Err(corrupt(what)),
    }
}

pub(crate) fn connect(
    options: &SqliteOptions,
    path: &Path,
    read_only: bool,
) -> Result<Connection, Error> {
    let mut flags = OpenFlags::SQLITE_OPEN_NO_MUTEX;
    if read_only {
        flags |= OpenFlags::SQLITE_OPEN_READ_ONLY;
    } else {
        private_file(path)?;
        flags |= OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE;
    }
    let connection = match &options.vfs {
        Some(vfs) => Connection::open_with_flags_and_vfs(path, flags, vfs.as_str())?,
        None => Connection::open_with_flags_and_vfs(path, flags, super::vfs::name())?,
    };
    connection.busy_timeout(BUSY_TIMEOUT)?;
    // Only the writer decides when to checkpoint: a truncated WAL must not be checkpointed into the database.
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    connection.execute_batch("PRAGMA temp_store=MEMORY; PRAGMA cache_size=-2000;")?;
    if !read_only {
        // Sizes and vacuum mode only take effect before the first table.
        connection.execute_batch(
            "PRAGMA page_size=4096; PRAGMA auto_vacuum=INCREMENTAL; PRAGMA journal_mode=WAL;
             PRAGMA synchronous=FULL; PRAGMA wal_autocheckpoint=0;
             PRAGMA journal_size_limit=6291456;",
        )?;
    }
    Ok(connection)
}

fn has_tables(connection: &Connection) -> Result<bool, Error> {
    let query = "SELECT 1 FROM sqlite_schema WHERE type='table' AND name='meta'";
    let found = connection.query_row(query, [], |_| Ok(())).optional()?;
    Ok(found.is_some())
}

/// Creates the tables in the first commit, or migrates those of an older format.
fn prepare(connection: &Connection, has_tables: bool) -> Result<(), Error> {
    let transaction = connection.unchecked_transaction()?;
    if !has_tables {
        transaction.execute_batch(&format!(
            "CREATE TABLE meta(name TEXT PRIMARY KEY, value) WITHOUT ROWID;
             CREATE TABLE log(revision INTEGER PRIMARY KEY, key TEXT NOT NULL,
                              created INTEGER NOT NULL, value BLOB, sum INTEGER);
             CREATE UNIQUE INDEX log_key ON log(key, revision);
             INSERT INTO meta VALUES ('format', {FORMAT}), ('ceiling', 0), ('compacted', 0),
                                     ('cluster_id', lower(hex(randomblob(16)))),
                                     ('sum', 0), ('check', 0);"
        ))?;
        seal_meta(&transaction)?;
    } else if format(connection)? == MEMBER_FORMAT {
        return Err(Error::Replicated);
    } else if format(connection)? == 1 {
        transaction.execute_batch(&format!(
            "ALTER TABLE log ADD COLUMN sum INTEGER;
             INSERT INTO meta VALUES ('sum', 0), ('check', 0);
             UPDATE meta SET value={FORMAT} WHERE name='format';"
        ))?;
        seal_meta(&transaction)?;
    }
    Ok(transaction.commit()?)
}

fn number(connection: &Connection, name: &str) -> Result<i64, rusqlite::Error> {
    connection.query_row("SELECT value FROM meta WHERE name=?1", [name], |row| {
        row.get(0)
    })
}

pub(super) fn format(connection: &Connection) -> Result<i64, Error> {
    let found = number(connection, "format")?;
    if found > MEMBER_FORMAT {
        return Err(Error::Format {
            found,
            known: MEMBER_FORMAT,
        });
    }
    Ok(found)
}

/// Reads the meta table. The inner error reports a checksum mismatch.
fn read_meta(connection: &Connection) -> Result<Result<Meta, String>, Error> {
    format(connection)?;
    let meta = recorded(connection)?;
    if number(connection, "check")?.cast_unsigned() != meta.check() {
        return Ok(Err("the checksum of the meta table is wrong".to_owned()));
    }
    Ok(Ok(meta))
}

fn recorded(connection: &Connection) -> Result<Meta, rusqlite::Error> {
    let read = |name| number(connection, name).map(i64::cast_unsigned);
    Ok(Meta {
        cluster_id: connection.query_row(
            "SELECT value FROM meta WHERE name='cluster_id'",
            [],
            |row| row.get(0),
        )?,
        ceiling: read("ceiling")?,
        compacted: read("compacted")?,
        sum: read("sum")?,
    })
}

/// Writes the checksum of a meta table that was created or changed by SQL.
fn seal_meta(connection: &Connection) -> Result<(), Error> {
    let meta = recorded(connection)?;
    set(connection, "check", meta.check())?;
    Ok(())
}

fn set(connection: &Connection, name: &str, value: u64) -> Result<(), rusqlite::Error> {
    connection
        .prepare_cached("UPDATE meta SET value=?2 WHERE name=?1")?
        .execute((name, value.cast_signed()))?;
    Ok(())
}

/// The checksum over the cluster id is left to [`write_meta`].
pub(super) fn write_identity(
    connection: &Connection,
    format: i64,
    cluster_id: &str,
) -> Result<(), rusqlite::Error> {
    set(connection, "format", format.cast_unsigned())?;
    connection.execute(
        "UPDATE meta SET value=?1 WHERE name='cluster_id'",
        [cluster_id],
    )?;
    Ok(())
}

/// Writes the fields that have changed.
pub(super) fn write_meta(
    connection: &Connection,
    old: &Meta,
    new: &Meta,
) -> Result<(), rusqlite::Error> {
    for (name, old, new) in [
        ("ceiling", old.ceiling, new.ceiling),
        ("compacted", old.compacted, new.compacted),
        ("sum", old.sum, new.sum),
        ("check", old.check(), new.check()),
    ] {
        if old != new {
            set(connection, name, new)?;
        }
    }
    Ok(())
}

pub(crate) fn sync_directory(directory: &Path) -> Result<(), Error> {
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(|error| Error::io(directory, error))
}

pub(super) fn newest_row(connection: &Connection) -> Result<Revision, Error> {
    let newest: Option<i64> =
        connection.query_row("SELECT max(revision) FROM log", [], |row| row.get(0))?;
    Ok(newest.unwrap_or(0).cast_unsigned())
}

/// Writes a consistent, verified copy through a temporary file, so that the target is replaced atomically.
pub(super) fn copy_to(connection: &Connection, target: &Path) -> Result<(), Error> {
    copy_if(connection, target, |copy| {
        let source = Path::new(connection.path().unwrap_or_default());
        let copy = Connection::open_with_flags(copy, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
        check(&copy, source).map(drop)
    })
}

/// Copies `state.db` into another directory, beside any process that has it open.
pub(crate) fn copy_state(from: &SqliteOptions, to: &SqliteOptions) -> Result<(), Error> {
    copy_to(&connect(from, &from.database(), true)?, &to.database())
}

/// For a database that is about to vanish: a damaged copy is better than none.
pub(super) fn copy_unverified(connection: &Connection, target: &Path) -> Result<(), Error> {
    copy_if(connection, target, |_| Ok(()))
}

fn copy_if(
    connection: &Connection,
    target: &Path,
    verify: impl FnOnce(&Path) -> Result<(), Error>,
) -> Result<(), Error> {
    let temporary = PathBuf::from(format!("{}.tmp", target.display()));
    let remove = || {
        for suffix in ["", "-journal"] {
            let _ = fs::remove_file(beside(&temporary, suffix));
        }
    };
    remove();
    let copied = write_copy(connection, &temporary)
        .and_then(|()| verify(&temporary))
        .and_then(|()| fs::rename(&temporary, target).map_err(|error| Error::io(target, error)));
    if let Err(error) = copied {
        // A partial copy is useless, and may have filled the disk.
        remove();
        return Err(error);
    }
    target.parent().map_or(Ok(()), sync_directory)
}

fn write_copy(connection: &Connection, path: &Path) -> Result<(), Error> {
    let file = private_file(path)?;
    connection.execute("VACUUM INTO ?1", [path.to_string_lossy().as_ref()])?;
    file.sync_all().map_err(|error| Error::io(path, error))
}
