//! Space on the file systems of mounted claims.

use crate::lookup::MountedClaims;
use crate::machine::Disk;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Calls that have timed out and not returned. A hung NFS server holds a thread for each, so they are not repeated.
fn hung() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    static HUNG: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    HUNG.lock().unwrap_or_else(PoisonError::into_inner)
}

/// By namespace and name. A volume that does not respond in time is left out.
pub(super) async fn read(claims: MountedClaims) -> BTreeMap<(String, String), Disk> {
    let all = claims
        .into_iter()
        .map(|(claim, path)| async move { Some((claim, statfs(path).await?)) });
    join_all(all).await.into_iter().flatten().collect()
}

async fn statfs(path: PathBuf) -> Option<Disk> {
    if hung().contains(&path) {
        return None;
    }
    let (sender, mut receiver) = tokio::sync::oneshot::channel();
    let asked = path.clone();
    // Not in the shared pool of blocking threads, which other Pods need.
    std::thread::Builder::new()
        .spawn(move || sender.send(Disk::read(&asked).ok()))
        .ok()?;
    if let Ok(disk) = tokio::time::timeout(TIMEOUT, &mut receiver).await {
        return disk.ok()?;
    }
    hung().insert(path.clone());
    tokio::spawn(async move {
        let _returned = receiver.await;
        hung().remove(&path);
    });
    None
}
