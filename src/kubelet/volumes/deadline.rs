//! A deadline for the file systems of volumes. A call to a NAS that is off never returns, and cannot be interrupted.

use crate::machine::Disk;
use sampan_reasons::kubelet::VOLUME_HANGS;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Long enough for the disks of a NAS to spin up.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", VOLUME_HANGS.format([&self.0.display()]))]
pub(crate) struct Unresponsive(PathBuf);

/// The paths with a call that has timed out and not returned. Each holds a thread, so it is not repeated.
fn hung() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    static HUNG: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    HUNG.lock().unwrap_or_else(PoisonError::into_inner)
}

/// To be awaited before a volume is touched under its Pod's file lock, which a call that hangs would never release.
pub(crate) async fn probe(path: &Path) -> Result<(), Unresponsive> {
    statfs(path, MOUNT_TIMEOUT).await.map(drop)
}

/// `statfs` reaches the server of a network file system. `None` if it fails in time, as for a missing path.
pub(crate) async fn statfs(path: &Path, timeout: Duration) -> Result<Option<Disk>, Unresponsive> {
    let path = path.to_owned();
    if hung().contains(&path) {
        return Err(Unresponsive(path));
    }

    let ((sender, mut receiver), own) = (tokio::sync::oneshot::channel(), path.clone());
    // Not in the shared pool of blocking threads, which other Pods need. Without a thread, the sender is dropped.
    drop(std::thread::Builder::new().spawn(move || sender.send(Disk::read(&own).ok())));
    if let Ok(disk) = tokio::time::timeout(timeout, &mut receiver).await {
        return Ok(disk.ok().flatten());
    }

    hung().insert(path.clone());
    let error = Unresponsive(path.clone());
    tokio::spawn(async move {
        let _returned = receiver.await;
        hung().remove(&path);
    });
    Err(error)
}
