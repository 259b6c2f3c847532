//! Which files of a database can be restored only together.

use std::path::{Path, PathBuf};

/// What SQLite appends to a database's name for its write-ahead log and that log's index.
pub const SQLITE_LOG_SUFFIXES: [&str; 2] = ["-wal", "-shm"];
/// The same for its rollback journal.
pub const SQLITE_JOURNAL_SUFFIX: &str = "-journal";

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
