//! Locks on directories that other accounts may open.
//!
//! The lock is a private file in the directory. Release 0.8 locks the directory itself, unless another account has.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::time::Duration;

use crate::{TransientLock, is_locked};

/// The name of that file.
pub const PRIVATE_FILE: &str = "sampan.lock";
/// [`is_directory_locked`] holds a shared lock for an instant, which these attempts outlast.
const ATTEMPTS: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// An exclusive lock on a directory, released on drop.
#[derive(Debug)]
pub struct DirectoryLock {
    _directory: File,
    _file: TransientLock,
}

pub fn lock_directory(path: &Path) -> Result<DirectoryLock, TryLockError> {
    let file = TransientLock::take(path.join(PRIVATE_FILE))?;

    // Expires in 0.10: 0.8 may hold only this lock. It checks the file after taking it, so at most one process succeeds.
    let directory = File::open(path).map_err(TryLockError::Error)?;
    match lock_with_retries(&directory) {
        Err(TryLockError::WouldBlock) if !is_locked(&directory) => {}
        locked => locked?,
    }
    Ok(DirectoryLock {
        _directory: directory,
        _file: file,
    })
}

/// Whether a [`DirectoryLock`] is held, or the lock that older releases take on the directory itself.
pub fn is_directory_locked(path: &Path) -> io::Result<bool> {
    // Expires in 0.10: 0.8 may hold only this lock.
    let is_directly_locked = is_locked(&File::open(path)?);
    Ok(is_directly_locked || TransientLock::is_held(&path.join(PRIVATE_FILE)))
}

fn lock_with_retries(directory: &File) -> Result<(), TryLockError> {
    for _ in 1..ATTEMPTS {
        match directory.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(RETRY_INTERVAL),
            result => return result,
        }
    }
    directory.try_lock()
}
