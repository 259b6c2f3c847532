//! Which files are a database, and so are copied and restored only together.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

/// What SQLite appends to a database's name for its write-ahead log and that log's index.
pub const SQLITE_LOG_SUFFIXES: [&str; 2] = ["-wal", "-shm"];
/// The same for its rollback journal.
pub const SQLITE_JOURNAL_SUFFIX: &str = "-journal";

/// Those of them that hold data.
pub const SQLITE_DURABLE_SUFFIXES: [&str; 2] = [SQLITE_LOG_SUFFIXES[0], SQLITE_JOURNAL_SUFFIX];
pub const SQLITE: &str = "SQLite";
const DUCKDB: &str = "DuckDB";

/// How much of a file [`program_of_file`] and [`uses_sqlite_log`] need.
pub const HEADER_BYTES: u64 = 20;
/// The bytes by which a database's file is recognized, with their offset.
const MAGIC: [(&str, usize, &[u8]); 4] = [
    (SQLITE, 0, b"SQLite format 3\0"),
    (DUCKDB, 8, b"DUCK"),
    ("Bolt", 16, &0xED0C_DAED_u32.to_ne_bytes()),
    ("LMDB", 16, &0xBEEF_C0DE_u32.to_ne_bytes()),
];
/// The beginnings of names in a directory that holds a database's log or tablespace, which may be a volume of its own.
const OUTLYING_MARKERS: [(&str, &str); 5] = [
    ("PostgreSQL", "archive_status"),
    ("PostgreSQL", "PG_1"),
    ("MySQL or MariaDB", "ib_logfile0"),
    ("MySQL or MariaDB", "#ib_redo"),
    ("MongoDB", "WiredTigerLog."),
];
/// What Patroni and Galera keep in the directory of a member.
const PEER_MARKERS: [&str; 2] = ["patroni.dynamic.json", "gvwstate.dat"];

/// The names by which a database's directory is recognized, all of which it has.
const MARKERS: [(&str, &[&str]); 7] = [
    ("PostgreSQL", &["PG_VERSION"]),
    ("MySQL or MariaDB", &["ibdata1"]),
    ("MongoDB", &["WiredTiger"]),
    ("LevelDB or RocksDB", &["CURRENT", "LOCK"]),
    ("Redis", &["appendonly.aof.manifest"]),
    ("etcd", &["snap", "wal"]),
    ("Prometheus", &["chunks_head", "wal"]),
];
/// The extensions of the settings that lie among a database's files.
const CONFIGURATION: [&str; 2] = ["conf", "cnf"];

/// A path that is only a part of a database.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "nothing was changed: {} is a part of a database of {program}, which would not fit the rest and may lose rows. Restore {} instead, or add --force",
    .part.display(),
    if .whole.as_os_str().is_empty() { "the whole volume".into() } else { .whole.to_string_lossy() }
)]
pub struct PartOfDatabase {
    part: PathBuf,
    program: &'static str,
    /// Empty for the volume itself.
    whole: PathBuf,
}

pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// The program whose database begins with these bytes.
pub fn program_of_file(header: &[u8]) -> Option<&'static str> {
    let has = |offset: usize, magic| {
        header
            .get(offset..)
            .is_some_and(|rest: &[u8]| rest.starts_with(magic))
    };
    let found = MAGIC.iter().find(|(_, offset, magic)| has(*offset, *magic));
    found.map(|(program, ..)| *program)
}

/// Whether a file that begins so is an SQLite database in WAL mode. See <https://sqlite.org/fileformat.html>.
pub fn uses_sqlite_log(header: &[u8]) -> bool {
    const WRITE_VERSION: usize = 18;
    program_of_file(header) == Some(SQLITE) && header.get(WRITE_VERSION) == Some(&2)
}

/// The program whose database, or a part of that, is a directory with these entries.
pub fn program_of_directory(names: &[&OsStr]) -> Option<&'static str> {
    let has = |name: &&str| names.contains(&OsStr::new(name));
    let begins = |start: &str| {
        names
            .iter()
            .any(|name| name.as_encoded_bytes().starts_with(start.as_bytes()))
    };
    let whole = MARKERS.iter().find(|(_, markers)| markers.iter().all(has));
    let outlying = || OUTLYING_MARKERS.iter().find(|(_, start)| begins(start));
    whole
        .map(|(program, _)| *program)
        .or_else(|| outlying().map(|(program, _)| *program))
}

/// Whether a database's directory with these entries is that of a member of a group.
pub fn has_peers(names: &[&OsStr]) -> bool {
    PEER_MARKERS
        .iter()
        .any(|marker| names.contains(&OsStr::new(marker)))
}

/// What a program appends to the name of a database's file for the other files of that database.
pub fn log_suffixes(program: &str) -> &'static [&'static str] {
    match program {
        SQLITE => &[
            SQLITE_LOG_SUFFIXES[0],
            SQLITE_LOG_SUFFIXES[1],
            SQLITE_JOURNAL_SUFFIX,
        ],
        DUCKDB => &[".wal"],
        _ => &[],
    }
}

/// Whether `entries` have the write-ahead log of an SQLite database at `path`.
pub fn has_sqlite_log(path: &Path, entries: &[PathBuf]) -> bool {
    entries.contains(&with_suffix(path, SQLITE_LOG_SUFFIXES[0]))
}

/// Fails if `path` is a part of a database. `entries` are those of all directories above it. All are relative to the volume.
pub fn check_is_whole(path: &Path, entries: &[PathBuf]) -> Result<(), PartOfDatabase> {
    let refusal = |program, whole: &Path| PartOfDatabase {
        part: path.to_owned(),
        program,
        whole: whole.to_owned(),
    };
    if CONFIGURATION
        .iter()
        .any(|known| path.extension() == Some(known.as_ref()))
    {
        return Ok(());
    }

    // The outermost, since each of PostgreSQL's databases has the marker too.
    let above = Vec::from_iter(path.ancestors().skip(1));
    for directory in above.into_iter().rev() {
        let has = |name: &&str| entries.contains(&directory.join(name));
        if let Some((program, _)) = MARKERS.iter().find(|(_, names)| names.iter().all(has)) {
            return Err(refusal(program, directory));
        }
    }

    let is_its_database = |entry: &&PathBuf| {
        SQLITE_LOG_SUFFIXES
            .iter()
            .any(|suffix| with_suffix(entry, suffix) == path)
    };
    match entries.iter().find(is_its_database) {
        Some(database) => Err(refusal("SQLite", database)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_is_known_by_its_header_or_its_entries() {
        let with_log = b"SQLite format 3\0\x10\0\x02\x02";
        assert!(uses_sqlite_log(with_log) && !uses_sqlite_log(b"SQLite format 3\0\x10\0\x01\x01"));
        assert!(!uses_sqlite_log(&[2; 20]));
        assert_eq!(program_of_file(b"12345678DUCK"), Some(DUCKDB));
        assert_eq!(program_of_file(b""), None);

        for (names, expected) in [
            ("base PG_VERSION", Some("PostgreSQL")),
            (
                "000000010000000000000001 archive_status",
                Some("PostgreSQL"),
            ),
            ("WiredTigerLog.0000000001", Some("MongoDB")),
            ("CURRENT notes", None),
        ] {
            let names = Vec::from_iter(names.split(' ').map(OsStr::new));
            assert_eq!(program_of_directory(&names), expected);
        }
    }

    #[test]
    fn a_part_of_a_database_is_refused_with_the_name_of_the_whole() {
        let entries = [
            "pg/PG_VERSION",
            "pg/base/5/PG_VERSION",
            "sql/ibdata1",
            "notes.db",
            "notes.db-wal",
            "docs/CURRENT",
        ];
        for (path, expected) in [
            ("pg", None),
            ("pg/base", Some("pg")),
            ("pg/base/5/1259", Some("pg")),
            ("pg/pg_hba.conf", None),
            ("sql/shop", Some("sql")),
            ("notes.db", None),
            ("notes.db-wal", Some("notes.db")),
            ("docs/letter", None),
        ] {
            let refusal = check_is_whole(Path::new(path), &entries.map(PathBuf::from)).err();
            assert_eq!(
                refusal.map(|refusal| refusal.whole),
                expected.map(PathBuf::from),
                "{path}"
            );
        }
    }
}
