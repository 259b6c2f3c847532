//! The time that a request spends waiting for a concurrency slot and for webhooks.
//!
//! The remainder is the server's own latency. Code that waits reports it with [`add`], and a task-local attributes it
//! to the current request.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The wait time of one request.
#[derive(Debug, Clone, Default)]
pub struct WaitTime(Arc<AtomicU64>);

tokio::task_local! {
    static OWN: WaitTime;
}

impl WaitTime {
    pub fn time(&self) -> Duration {
        Duration::from_micros(self.0.load(Ordering::Relaxed))
    }

    /// Wraps the future so that [`add`] within it counts towards this request.
    pub fn within<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        OWN.scope(self.clone(), future)
    }
}

/// The wait time of the current task's request.
pub fn current() -> WaitTime {
    OWN.try_with(Clone::clone).unwrap_or_default()
}

pub fn add(took: Duration) {
    let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    // Requests that bypass the HTTP layer are not measured.
    let _measured = OWN.try_with(|own| own.0.fetch_add(micros, Ordering::Relaxed));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_of_its_own_counts_for_the_same_request() {
        let own = WaitTime::default();
        add(Duration::from_secs(1));
        let work = async {
            add(Duration::from_secs(2));
            let further = current().within(async { add(Duration::from_secs(3)) });
            drop(tokio::spawn(further).await);
        };
        own.within(work).await;
        assert_eq!(own.time(), Duration::from_secs(5));
    }
}
