//! The files that SQLite keeps beside a database. A log of another time than its database loses rows or damages it.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use sampan_util::disk;
use sampan_volumes_backup_core::plan::database::{
    SQLITE_JOURNAL_SUFFIX, SQLITE_LOG_SUFFIXES, with_suffix,
};

const MAX_NAME_BYTES: usize = 255;
const HEADER: &[u8] = b"SQLite format 3\0";

/// What has to be downloaded in case `path` is a database, itself included.
pub(super) fn possible_files(path: &str) -> impl Iterator<Item = String> {
    let suffixes = SQLITE_LOG_SUFFIXES
        .into_iter()
        .chain([SQLITE_JOURNAL_SUFFIX, ""]);
    suffixes.map(move |suffix| format!("{path}{suffix}"))
}

/// What is exchanged together with `part`, itself included. It is the same after a crash, when the file is in the `volume` already.
pub(super) fn with_logs(part: &Path, download: &Path, volume: &Path) -> io::Result<Vec<PathBuf>> {
    let mut parts = vec![part.to_owned()];
    let mut file = download.join(part);
    if disk::entry(&file)?.is_none() {
        file = volume.join(part);
    }
    if !disk::entry(&file)?.is_some_and(|entry| entry.is_file()) {
        return Ok(parts);
    }

    // An encrypted database has no header, but only the journal's name is also that of other files.
    parts.extend(SQLITE_LOG_SUFFIXES.map(|suffix| with_suffix(part, suffix)));
    let mut header = Vec::new();
    File::open(file)?
        .take(HEADER.len() as u64)
        .read_to_end(&mut header)?;
    if header == HEADER {
        parts.push(with_suffix(part, SQLITE_JOURNAL_SUFFIX));
    }
    // No file has a name that the suffix makes too long.
    parts.retain(|part| {
        part.file_name()
            .is_none_or(|name| name.len() <= MAX_NAME_BYTES)
    });
    Ok(parts)
}
