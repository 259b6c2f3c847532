//! Keeps a request's concurrency permit for as long as work for it runs, also after the client has gone.

use std::future::Future;
use std::sync::Arc;

use super::wait_time;

tokio::task_local! {
    /// The permit of the current task's request.
    static PERMIT: Arc<dyn Send + Sync>;
}

/// Runs the future with a permit that [`detach`] finds.
pub(crate) fn hold<P: Send + Sync + 'static, F: Future>(
    permit: &Arc<P>,
    future: F,
) -> impl Future<Output = F::Output> + use<P, F> {
    PERMIT.scope(permit.clone(), future)
}

/// Prepares a future for a task of its own: it keeps the current permit until it ends.
pub(crate) fn detach<F: Future>(future: F) -> impl Future<Output = F::Output> {
    // In-process requests have no permit.
    let permit = PERMIT.try_with(Arc::clone).ok();
    let future = wait_time::current().within(future);
    async move {
        let output = future.await;
        drop(permit);
        output
    }
}
