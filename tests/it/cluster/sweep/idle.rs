//! A clock that runs only while a whole machine sleeps, so that a busy host changes no verdict.

use std::time::{Duration, Instant};

use super::machine::Boot;
use crate::support::PATIENCE;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A service has written what it delays after its start, such as a node's offline cache.
pub const IDLE_UNTIL_FLUSHED: Duration = Duration::from_secs(3);
/// Nothing more will happen.
const IDLE_UNTIL_STUCK: Duration = Duration::from_secs(20);

pub struct IdleClock {
    started: Instant,
    pub idle: Duration,
}

impl IdleClock {
    pub fn start() -> Self {
        Self {
            started: Instant::now(),
            idle: Duration::ZERO,
        }
    }

    /// Sleeps until the next poll.
    pub fn tick(&mut self, boot: &Boot<'_>) {
        std::thread::sleep(POLL_INTERVAL);
        if boot.is_idle() {
            self.idle += POLL_INTERVAL;
        } else {
            // The busier the host, the longer a run takes, and the more CPU time its polls would cost.
            std::thread::sleep((self.started.elapsed() / 10).min(MAX_POLL_INTERVAL));
        }
    }

    pub fn is_stuck(&self) -> bool {
        self.idle >= IDLE_UNTIL_STUCK || self.started.elapsed() >= PATIENCE
    }
}
