//! Holds a volume's lock until the driver has responded, even if the caller is cancelled.

use std::sync::Arc;

use sampan_util::task;
use tokio::sync::OwnedMutexGuard;
use tonic::Status;

use crate::plugins::{KeyedLocks, Message, PluginClient};

/// The exclusive right to call the driver about one volume.
pub(super) struct VolumeLock(Arc<OwnedMutexGuard<()>>);

impl VolumeLock {
    /// A handle is unique only within its driver.
    pub(super) async fn acquire(locks: &KeyedLocks, driver: &str, handle: &str) -> Self {
        Self(Arc::new(locks.lock(&format!("{driver}^{handle}")).await))
    }

    /// Calls the driver in a task that shares the lock.
    ///
    /// A Pod that stops cancels its setup, but drivers finish a mount that they have begun. Teardown must come after
    /// that, or it finds nothing to unmount and the mount stays.
    pub(super) async fn call(
        &self,
        driver: &PluginClient,
        method: &'static str,
        request: impl Message,
    ) -> Result<(), Status> {
        let guard = Arc::clone(&self.0);
        let driver = driver.clone();
        let call = task::spawn("csi-call", async move {
            let _guard = guard;
            driver.try_call::<()>(method, request).await
        });
        let response = call.await.ok().flatten();
        response.unwrap_or_else(|| Err(Status::cancelled("the call was interrupted")))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_call_holds_up_no_volume_of_another_driver() {
        let locks = KeyedLocks::default();
        let _held = VolumeLock::acquire(&locks, "nfs", "data").await;
        let is_free = |driver| {
            let lock = VolumeLock::acquire(&locks, driver, "data");
            lock.now_or_never().is_some()
        };
        assert_eq!(["nfs", "smb"].map(is_free), [false, true]);
    }
}
