//! What `compose up` and the backups both check of a file that a service mounts by itself.

use std::io;
use std::path::{Path, PathBuf};

/// Follows the name of an SQLite database in WAL mode.
// Expires in 0.10: a node of 0.8 leaves the log out, and reports that.
pub const LACKS_LOG: &str = "is an SQLite database whose latest changes are in its `-wal` file in the container, which backups \
    lack until its node is upgraded";

/// The file that `path` names, unless a link leads out of its directory. A Pod that mounts that directory can plant such a link.
pub fn resolve(path: &Path) -> io::Result<Option<PathBuf>> {
    let directory = path.with_file_name("").canonicalize()?;
    Ok(Some(path.canonicalize()?).filter(|file| file.starts_with(directory)))
}
