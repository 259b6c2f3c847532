//! Deadlines for the file operations on a volume, so that one mount that hangs does not stop a node's other volumes.
//!
//! Copying or deleting a volume may take hours, so the deadline is for the file system's response, not for the work.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Long enough for a NAS to spin up its disks.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Describes the file system of `path`, unless that hangs. Blocks until then.
pub fn stat(path: &Path) -> io::Result<rustix::fs::StatVfs> {
    sampan_host::mounts::stat(path, TIMEOUT)
}

/// Fails only if the file system of `path` hangs. Other errors are left to the operation that follows.
pub async fn check(path: &Path) -> io::Result<()> {
    let path = path.to_owned();
    let query = move || stat(&path).map(drop);
    match tokio::task::spawn_blocking(query).await? {
        Err(error) if error.kind() == io::ErrorKind::TimedOut => Err(error),
        _ => Ok(()),
    }
}

async fn check_all(paths: &[PathBuf]) -> io::Result<()> {
    for path in paths {
        check(path).await?;
    }
    Ok(())
}

/// Gives `work` up once the file system of one of the paths hangs. Its thread goes on if that comes back, so this is
/// only for work that does no harm then.
pub async fn watch<T>(paths: &[PathBuf], work: impl Future<Output = T>) -> io::Result<T> {
    check_all(paths).await?;
    let hang = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Err(error) = check_all(paths).await {
                return error;
            }
        }
    };
    tokio::select! {
        done = work => Ok(done),
        error = hang => Err(error),
    }
}
