//! A deadline for the file systems of volumes. A call to a NAS that is off never returns, and cannot be interrupted.

use crate::machine::Disk;
use parking_lot::{Mutex, MutexGuard};
use sampan_reasons::kubelet::VOLUME_HANGS;
use sampan_util::mountinfo;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Long enough for the disks of a NAS to spin up.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", VOLUME_HANGS.format([&self.0.display()]))]
pub(crate) struct Unresponsive(PathBuf);

#[derive(Clone)]
struct Call {
    started: Instant,
    /// Closed when the call returns.
    result: watch::Receiver<Option<Disk>>,
    /// The [`mounts_of`] its path, once it has timed out.
    mounts: Option<Vec<u8>>,
}

impl Call {
    fn start(path: &Path) -> Self {
        let ((sender, result), path) = (watch::channel(None), path.to_owned());
        // Not in the shared pool of blocking threads, which other Pods need. Without a thread, the sender is dropped.
        drop(std::thread::Builder::new().spawn(move || sender.send(Disk::read(&path).ok())));
        Self {
            started: Instant::now(),
            result,
            mounts: None,
        }
    }
}

/// The calls that have timed out and not returned. Each holds a thread, so it is not repeated.
fn hung() -> MutexGuard<'static, BTreeMap<PathBuf, Call>> {
    static HUNG: Mutex<BTreeMap<PathBuf, Call>> = Mutex::new(BTreeMap::new());
    let mut calls = HUNG.lock();
    calls.retain(|_, call| call.result.has_changed().is_ok());
    calls
}

/// The lines of the mount table at or above the path. They hold mount IDs, and so change when a mount is replaced.
#[expect(
    clippy::disallowed_methods,
    reason = "without the table, a call that hangs keeps counting"
)]
fn mounts_of(path: &Path) -> Option<Vec<u8>> {
    let table = std::fs::read(mountinfo::PATH).ok()?;
    let is_above = |line: &&[u8]| {
        mountinfo::parse(line)
            .iter()
            .any(|mount| path.starts_with(&mount.mount_point))
    };
    Some(
        table
            .split(|byte| *byte == b'\n')
            .filter(is_above)
            .flatten()
            .copied()
            .collect(),
    )
}

/// To be awaited before a volume is touched under its Pod's file lock, which a call that hangs would never release.
pub(crate) async fn probe(path: &Path) -> Result<(), Unresponsive> {
    statfs(path, MOUNT_TIMEOUT).await.map(drop)
}

/// `statfs` reaches the server of a network file system. `None` if it fails in time, as for a missing path.
pub(crate) async fn statfs(path: &Path, timeout: Duration) -> Result<Option<Disk>, Unresponsive> {
    // A call that was too slow for one caller may be in time for a more patient one.
    let pending = hung().get(path).cloned();
    let pending = pending.filter(|call| call.mounts == mounts_of(path));
    let mut call = pending.unwrap_or_else(|| Call::start(path));
    if timeout_at(call.started + timeout, call.result.changed())
        .await
        .is_ok()
    {
        return Ok(*call.result.borrow());
    }

    call.mounts = call.mounts.or_else(|| mounts_of(path));
    hung().insert(path.to_owned(), call);
    Err(Unresponsive(path.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pending_call_is_shared_until_it_returns_or_its_mount_is_replaced() {
        let path = Path::new("/proc/self/fd");
        let hang = |mounts| {
            let (sender, result) = watch::channel(None);
            hung().insert(
                path.into(),
                Call {
                    started: Instant::now(),
                    result,
                    mounts,
                },
            );
            sender
        };

        let sender = hang(mounts_of(path));
        assert!(statfs(path, Duration::from_millis(50)).await.is_err());
        tokio::spawn(async move { sender.send(None) });
        assert_eq!(probe(path).await, Ok(()));

        let _sender = hang(Some(b"another mount".to_vec()));
        assert_eq!(probe(path).await, Ok(()));
    }
}
