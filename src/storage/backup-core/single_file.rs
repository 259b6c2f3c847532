//! What `compose up` and the backups both check of a file that a service mounts by itself.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

/// Follows the name of a file of which [`has_sqlite_log`] holds.
pub const LACKS_LOG: &str = "is an SQLite database whose latest changes are in its `-wal` file in the container, which backups \
    lack and a new container loses; mount its directory instead";

/// The file that `path` names, unless a link leads out of its directory. A Pod that mounts that directory can plant such a link.
pub fn resolve(path: &Path) -> io::Result<Option<PathBuf>> {
    let directory = path.with_file_name("").canonicalize()?;
    Ok(Some(path.canonicalize()?).filter(|file| file.starts_with(directory)))
}

/// Whether a regular file is an SQLite database with a write-ahead log. See <https://sqlite.org/fileformat.html>.
pub fn has_sqlite_log(file: &Path) -> io::Result<bool> {
    const WRITE_VERSION: usize = 18;
    const WITH_LOG: u8 = 2;
    let mut header = Vec::new();
    File::open(file)?.take(100).read_to_end(&mut header)?;
    Ok(header.starts_with(b"SQLite format 3\0") && header.get(WRITE_VERSION) == Some(&WITH_LOG))
}
