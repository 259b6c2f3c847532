//! Compares SQLite databases by what they hold.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags};

use super::machine::checksum;

/// The rows of the table `meta` that depend on the time of a restore.
const TIME_DEPENDENT: [ValueRef<'_>; 2] = [ValueRef::Text(b"ceiling"), ValueRef::Text(b"check")];

/// The checksum of all tables. It reads a copy, because SQLite would tidy up a damaged database before the product sees it.
pub fn checksum_of(database: &Path) -> Result<u64, Box<dyn Error>> {
    let copy = database.with_file_name("copy");
    let companion = |path: &Path, suffix| PathBuf::from(format!("{}{suffix}", path.display()));
    for suffix in ["", "-wal"] {
        if companion(database, suffix).exists() {
            fs::copy(companion(database, suffix), companion(&copy, suffix))?;
        }
    }

    let content = read_tables(&copy);
    for suffix in ["", "-wal", "-shm"] {
        drop(fs::remove_file(companion(&copy, suffix)));
    }
    Ok(checksum(&content?))
}

fn read_tables(database: &Path) -> rusqlite::Result<Vec<u8>> {
    let connection = Connection::open_with_flags(database, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    let mut tables = connection.prepare("SELECT name FROM sqlite_master WHERE type='table'")?;
    let mut content = Vec::new();
    for table in tables.query_map([], |row| row.get::<_, String>(0))? {
        let mut statement = connection.prepare(&format!("SELECT * FROM {}", table?))?;
        let columns = statement.column_count();
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            if TIME_DEPENDENT.contains(&row.get_ref(0)?) {
                continue;
            }
            for column in 0..columns {
                match row.get_ref(column)? {
                    ValueRef::Blob(bytes) | ValueRef::Text(bytes) => {
                        content.extend_from_slice(bytes)
                    }
                    other => content.extend_from_slice(format!("{other:?}").as_bytes()),
                }
            }
        }
    }
    Ok(content)
}
