//! Detects an event loop that is stuck in one iteration, without waking the loop while it is idle.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Far longer than any iteration takes, even on a swapping board.
const MAX_ITERATION: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
#[error("the main loop has been stuck for {} s", .0.as_secs())]
pub struct Stuck(Duration);

/// Holds the start of the current iteration. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Watchdog(Arc<watch::Sender<Option<Instant>>>);

/// The iteration lasts until this is dropped.
#[must_use]
pub struct Iteration(Watchdog);

impl Watchdog {
    pub fn iteration(&self) -> Iteration {
        self.0.send_replace(Some(Instant::now()));
        Iteration(self.clone())
    }

    pub fn check(&self) -> Result<(), Stuck> {
        match self.0.borrow().map(|started| started.elapsed()) {
            Some(elapsed) if elapsed > MAX_ITERATION => Err(Stuck(elapsed)),
            _ => Ok(()),
        }
    }
}

impl Drop for Iteration {
    fn drop(&mut self) {
        self.0.0.send_replace(None);
    }
}
