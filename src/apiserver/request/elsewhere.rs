//! Time that a request spends with others: until it is its turn, and until webhooks have answered.
//!
//! What the server itself takes is the rest. Those who wait say so with [`add`], wherever they are: the task knows whose
//! time it is.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Of one request.
#[derive(Debug, Clone, Default)]
pub struct Elsewhere(Arc<AtomicU64>);

tokio::task_local! {
    static OWN: Elsewhere;
}

impl Elsewhere {
    pub fn time(&self) -> Duration {
        Duration::from_micros(self.0.load(Ordering::Relaxed))
    }

    /// The future, in which [`add`] counts here.
    pub fn within<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        OWN.scope(self.clone(), future)
    }
}

/// That of the request that the current task works on.
pub fn current() -> Elsewhere {
    OWN.try_with(Clone::clone).unwrap_or_default()
}

pub fn add(took: Duration) {
    let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    // What does not come by way of the front is not measured.
    let _measured = OWN.try_with(|own| own.0.fetch_add(micros, Ordering::Relaxed));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_of_its_own_counts_for_the_same_request() {
        let own = Elsewhere::default();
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
