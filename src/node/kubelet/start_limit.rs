//! Starts sandboxes and containers a few at a time while memory is short.
//!
//! Each start runs runc twice and the CNI plugin once, so a boot that starts all Pods together doubles a small node's
//! memory. Only the runtime's calls count as a start: a Pod that pulls an image, or waits for a volume, a hook or a
//! probe, holds no permit.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

/// The starts that may run together however short memory is.
const PERMITS: usize = 2;
/// Further starts must leave this much memory available.
const RESERVE_BYTES: u64 = 256 << 20;
/// About twice what a start takes at its peak.
const BYTES_PER_START: u64 = 16 << 20;
/// A start that takes longer waits for something, such as a mount that hangs, and gives up its permit.
const MAX_HOLD: Duration = Duration::from_secs(15);

pub struct StartLimit {
    permits: Semaphore,
    /// Each start in progress holds a clone.
    in_progress: Arc<()>,
    available_bytes: fn() -> Option<u64>,
}

impl StartLimit {
    pub fn new(available_bytes: fn() -> Option<u64>) -> Self {
        Self {
            permits: Semaphore::new(PERMITS),
            in_progress: Arc::default(),
            available_bytes,
        }
    }

    /// Runs `start` at once if there is memory for it, and otherwise in its turn. It is never interrupted.
    pub async fn run<T>(&self, mut start: impl Future<Output = T> + Unpin) -> T {
        let others = Arc::strong_count(&self.in_progress) - 1;
        let mut permit = None;
        if is_short((self.available_bytes)(), others) {
            // The semaphore is never closed.
            permit = self.permits.acquire().await.ok();
        }

        let _counted = Arc::clone(&self.in_progress);
        if let Ok(outcome) = tokio::time::timeout(MAX_HOLD, &mut start).await {
            return outcome;
        }
        drop(permit);
        start.await
    }
}

/// The starts in progress count in full, because at a boot none of them has taken its memory yet.
fn is_short(available_bytes: Option<u64>, in_progress: usize) -> bool {
    let needed = RESERVE_BYTES + BYTES_PER_START * (in_progress as u64 + 1);
    available_bytes.is_some_and(|available| available < needed)
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// The second on the paused clock at which each start ends, given how many seconds it takes.
    async fn ends(available_bytes: fn() -> Option<u64>, durations: &[u64]) -> Vec<u64> {
        let (limit, began) = (StartLimit::new(available_bytes), Instant::now());
        let start = |seconds: &u64| {
            let duration = Duration::from_secs(*seconds);
            limit.run(Box::pin(async move {
                sleep(duration).await;
                began.elapsed().as_secs()
            }))
        };
        join_all(durations.iter().map(start)).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_node_starts_two_at_a_time_and_a_large_one_all_at_once() {
        assert_eq!(ends(|| Some(120 << 20), &[1; 5]).await, [1, 1, 2, 2, 3]);
        assert_eq!(ends(|| Some(290 << 20), &[1; 5]).await, [1, 1, 1, 1, 2]);
        assert_eq!(ends(|| Some(3 << 30), &[1; 110]).await, [1; 110]);
        assert_eq!(ends(|| None, &[1; 5]).await, [1; 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn starts_that_hang_give_way_and_still_finish() {
        assert_eq!(ends(|| Some(0), &[600, 1, 1]).await, [600, 1, 2]);
        assert_eq!(ends(|| Some(0), &[600, 600, 1]).await, [600, 600, 16]);
    }
}
