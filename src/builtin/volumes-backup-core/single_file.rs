//! What `compose up` and the backups both check of a file that a service mounts by itself.

use std::io;
use std::path::{Path, PathBuf};

/// The file that `path` names, unless a link leads out of its directory. A Pod that mounts that directory can plant such a link.
pub fn resolve(path: &Path) -> io::Result<Option<PathBuf>> {
    let directory = path.with_file_name("").canonicalize()?;
    Ok(Some(path.canonicalize()?).filter(|file| file.starts_with(directory)))
}
