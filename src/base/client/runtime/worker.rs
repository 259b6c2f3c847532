//! The loop of one worker: takes a key, reconciles it in a span, counts the result, and schedules the next attempt.

use std::fmt::Display;
use std::hash::Hash;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tracing::Instrument;

use super::metrics::Metrics;
use crate::{Error, Queue};

/// Conflicts and a server that is still starting pass within this many tries.
const QUIET_FAILURES: u32 = 4;

/// See [`Handler::fails_component`].
const MAX_FAILURES_BEFORE_PANIC: u32 = 3;

/// One reconcile, which returns the delay until the next. Boxed, or each of the many idle workers would hold the space for it.
pub(crate) type Attempt<'a> = BoxFuture<'a, Result<Option<Duration>, Error>>;

/// What a worker does with a key.
pub(crate) trait Handler<T>: Send {
    fn attempt(&mut self, key: T) -> Attempt<'_>;

    /// How often in a row a key may fail before this error is logged as a warning.
    fn quiet_failures(&self, _error: &Error) -> u32 {
        QUIET_FAILURES
    }

    /// Whether a panic that keeps coming is passed on. The supervisor then reports the component, and an upgrade rolls back.
    fn fails_component(&self) -> bool {
        true
    }
}

/// Works until the queue is closed. A key is requeued with back-off if its reconcile fails or panics.
pub(crate) async fn run<T: Clone + Eq + Hash + Display + Send + Sync + 'static>(
    name: &'static str,
    queue: &Queue<T>,
    metrics: &Metrics,
    handler: &mut dyn Handler<T>,
) {
    let followed = queue.clone();
    metrics.follow(name, move || followed.metrics());

    while let Some(key) = queue.next().await {
        let span = tracing::info_span!("reconcile", controller = name, key = %key);
        let measured = metrics.begin(name);
        let result = reconcile(name, queue, &key, handler).instrument(span).await;
        measured.end(result);
        queue.done(&key);
    }
}

/// Returns the label `result` of the metrics.
async fn reconcile<T: Clone + Eq + Hash>(
    controller: &'static str,
    queue: &Queue<T>,
    key: &T,
    handler: &mut dyn Handler<T>,
) -> &'static str {
    let attempt = AssertUnwindSafe(async { handler.attempt(key.clone()).await });
    let result = attempt.catch_unwind().await;
    match result {
        Ok(Ok(requeue_after)) => {
            queue.forget(key);
            if let Some(delay) = requeue_after {
                queue.add_after(key.clone(), delay);
            }
            "success"
        }
        Ok(Err(error)) => {
            let again = queue.add_rate_limited(key.clone());
            if queue.failures(key) > handler.quiet_failures(&error) {
                tracing::warn!(controller, %error, ?again, "reconcile failed, retrying");
            } else {
                tracing::debug!(controller, %error, ?again, "retrying");
            }
            "error"
        }
        Err(panic)
            if handler.fails_component() && queue.failures(key) >= MAX_FAILURES_BEFORE_PANIC =>
        {
            std::panic::resume_unwind(panic)
        }
        Err(_) => {
            let again = queue.add_rate_limited(key.clone());
            tracing::error!(controller, ?again, "reconcile panicked, retrying");
            "panic"
        }
    }
}
