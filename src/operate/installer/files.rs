//! File access. Every write is atomic, so a power cut leaves the old file or the new one.

use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use crate::Error;

pub(crate) const PRIVATE: u32 = 0o600;
pub(crate) const PUBLIC: u32 = 0o644;
pub(crate) const EXECUTABLE: u32 = 0o755;

/// The text without a byte order mark, or `None` if the file does not exist.
pub(crate) fn read(path: impl AsRef<Path>) -> Result<Option<String>, Error> {
    match fs::read_to_string(&path) {
        Ok(text) => Ok(Some(text.trim_start_matches('\u{feff}').to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io("read", path.as_ref())(error)),
    }
}

pub(crate) fn write(path: impl AsRef<Path>, mode: u32, content: impl Read) -> Result<(), Error> {
    let path = path.as_ref();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temporary = path.with_file_name(format!(".{name}.new"));
    let written = replace(path, &temporary, mode, content);
    if written.is_err() {
        drop(fs::remove_file(&temporary));
    }
    written.map_err(Error::io("write", path))
}

pub(crate) fn copy_executable(from: &Path, to: &Path) -> Result<(), Error> {
    let source = File::open(from).map_err(Error::io("read", from))?;
    write(to, EXECUTABLE, source)
}

/// SHA-256, in hex.
pub fn checksum(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
    let mut chunk = vec![0; 64 << 10];
    loop {
        match file.read(&mut chunk)? {
            0 => {
                return Ok(hash
                    .finish()
                    .as_ref()
                    .iter()
                    .map(|byte| format!("{byte:02x}"))
                    .collect());
            }
            length => hash.update(&chunk[..length]),
        }
    }
}

/// Whether both paths lead to the same place, through symbolic links too.
pub(crate) fn is_same(one: &Path, other: &Path) -> bool {
    let resolve = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    resolve(one) == resolve(other)
}

fn replace(path: &Path, temporary: &Path, mode: u32, mut content: impl Read) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(directory)?;
    let mut options = File::options();
    options.write(true).create(true).truncate(true);
    let mut file = options.mode(PRIVATE).open(temporary)?;
    io::copy(&mut content, &mut file)?;
    file.set_permissions(Permissions::from_mode(mode))?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    File::open(directory)?.sync_all()
}
