//! Lock files, which only their owner can open.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use crate::is_locked;

const PRIVATE: u32 = 0o600;
const GROUP_AND_OTHERS: u32 = 0o077;

/// Creates a file if it is missing, and locks it exclusively until the result is closed.
///
/// Another account may have opened the file while it was readable. If that account has locked it, it is replaced.
pub fn lock_file(path: &Path) -> Result<File, TryLockError> {
    loop {
        let file = open_private(path).map_err(TryLockError::Error)?;
        let locked = match file.try_lock() {
            Ok(()) => is_at(&file, path)?.then_some(file),
            Err(TryLockError::WouldBlock) if !is_locked(&file) => replace(&file, path)?,
            Err(error) => return Err(error),
        };
        if let Some(file) = locked {
            return Ok(file);
        }
    }
}

/// A lock whose file exists only while it is held, unless its process is killed.
#[derive(Debug)]
pub struct TransientLock {
    path: PathBuf,
    _file: File,
}

impl TransientLock {
    pub fn take(path: PathBuf) -> Result<Self, TryLockError> {
        let file = lock_file(&path)?;
        Ok(Self { path, _file: file })
    }

    pub fn is_held(path: &Path) -> bool {
        File::open(path).is_ok_and(|file| is_locked(&file))
    }

    /// Removes the file that a killed holder has left. One that is held stays.
    pub fn remove_stale(path: PathBuf) -> io::Result<()> {
        if File::open(&path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(());
        }
        match Self::take(path) {
            Ok(_) | Err(TryLockError::WouldBlock) => Ok(()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

/// The file of the [`TransientLock`] that the node of this thread's network namespace holds.
pub fn node_lock_path() -> io::Result<PathBuf> {
    let namespace = fs::metadata("/proc/thread-self/ns/net")?;
    Ok(format!("/run/sampan-node-{}.lock", namespace.ino()).into())
}

impl Drop for TransientLock {
    fn drop(&mut self) {
        // A file that stays is reused by the next holder.
        drop(fs::remove_file(&self.path));
    }
}

fn open_private(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.create(true).truncate(false).write(true);
    let file = options.mode(PRIVATE).open(path)?;
    if file.metadata()?.mode() & GROUP_AND_OTHERS != 0 {
        // Some file systems have no modes. The lock works there too.
        drop(file.set_permissions(Permissions::from_mode(PRIVATE)));
    }
    Ok(file)
}

/// Whether the file still has this path. A lock on one that was replaced or removed excludes no other process.
fn is_at(file: &File, path: &Path) -> Result<bool, TryLockError> {
    let compared = fs::metadata(path).and_then(|found| Ok(found.ino() == file.metadata()?.ino()));
    match compared {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        compared => compared.map_err(TryLockError::Error),
    }
}

/// Puts a locked file in the place of `old`. `None` if another process has replaced it first.
fn replace(old: &File, path: &Path) -> Result<Option<File>, TryLockError> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let temporary = Path::new(&temporary);

    // Its lock lets only one process at a time get further.
    let new = open_private(temporary).map_err(TryLockError::Error)?;
    new.try_lock()?;
    if !is_at(&new, temporary)? {
        return Ok(None);
    }
    if !is_at(old, path)? {
        fs::remove_file(temporary).map_err(TryLockError::Error)?;
        return Ok(None);
    }

    // The owner must still be able to open it after root has replaced it.
    drop(
        old.metadata()
            .and_then(|old| fchown(&new, Some(old.uid()), None)),
    );
    fs::rename(temporary, path).map_err(TryLockError::Error)?;

    // The other account may have let go meanwhile, and a process that was starting may have taken its place.
    if is_locked(old) {
        return Err(TryLockError::WouldBlock);
    }
    Ok(Some(new))
}
