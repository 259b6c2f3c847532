//! Serializes operations on a pod's files, and rejects them once the files are released.

use sampan_util::task;
use std::sync::Arc;
use tokio::sync::Mutex;

/// Blocking work continues even if its caller is cancelled. This lock ensures that nothing is
/// mounted after the pod's mounts were torn down. Waiting for it takes no thread, as its holder may hang.
#[derive(Debug, Default)]
pub struct PodFileLock(Arc<Mutex<bool>>);

impl PodFileLock {
    /// Runs blocking work; `None` if the files have been released.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let released = Arc::clone(&self.0).lock_owned().await;
        let done = task::spawn_blocking(move || (!*released).then(work));
        done.await.ok().flatten()
    }

    /// Runs the work that releases the files; if it succeeds nothing runs after it.
    pub async fn release<E: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<(), E> + Send + 'static,
    ) -> Option<Result<(), E>> {
        let mut released = Arc::clone(&self.0).lock_owned().await;
        let done = task::spawn_blocking(move || {
            let result = work();
            *released = result.is_ok();
            result
        });
        done.await.ok()
    }
}
