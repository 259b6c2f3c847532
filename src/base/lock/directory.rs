//! Locks on directories that other accounts may open.
//!
//! A directory cannot be replaced as a file can. While another account has locked it, a private file in it is locked instead.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;
use std::time::Duration;

use crate::{TransientLock, is_locked};

/// The name of that file.
pub const FALLBACK_FILE: &str = "sampan.lock";
/// [`is_directory_locked`] holds a shared lock for an instant, which these attempts outlast.
const ATTEMPTS: u32 = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// An exclusive lock on a directory, released on drop.
#[derive(Debug)]
pub struct DirectoryLock {
    _directory: File,
    _fallback: Option<TransientLock>,
}

pub fn lock_directory(path: &Path) -> Result<DirectoryLock, TryLockError> {
    let directory = File::open(path).map_err(TryLockError::Error)?;
    let fallback_path = path.join(FALLBACK_FILE);

    // Each process takes one of the two locks before it checks the other, so at most one succeeds.
    let fallback = match lock_with_retries(&directory) {
        Ok(()) if TransientLock::is_held(&fallback_path) => return Err(TryLockError::WouldBlock),
        Ok(()) => None,
        Err(TryLockError::WouldBlock) if !is_locked(&directory) => {
            Some(TransientLock::take(fallback_path)?)
        }
        Err(error) => return Err(error),
    };
    if fallback.is_some() && is_locked(&directory) {
        return Err(TryLockError::WouldBlock);
    }
    Ok(DirectoryLock {
        _directory: directory,
        _fallback: fallback,
    })
}

/// Whether a [`DirectoryLock`] is held, or the lock that older releases take on the directory itself.
pub fn is_directory_locked(path: &Path) -> io::Result<bool> {
    let is_directly_locked = is_locked(&File::open(path)?);
    Ok(is_directly_locked || TransientLock::is_held(&path.join(FALLBACK_FILE)))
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
