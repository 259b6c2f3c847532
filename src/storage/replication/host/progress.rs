//! Tells a slow volume from one that hangs.

use std::time::{Duration, Instant};

use super::Slot;

/// A disk that completes no request for this long has hung. Linux resets a SATA or USB disk after half of it.
pub(crate) const HUNG_TIMEOUT: Duration = Duration::from_secs(60);

/// Follows a volume's count of completed requests during one wait.
#[derive(Default)]
pub(crate) struct Progress {
    completed: Option<u64>,
    advanced_at: Option<Instant>,
}

impl Progress {
    /// Whether the volume has completed a request since the first check, and within [`HUNG_TIMEOUT`].
    pub(crate) fn check(&mut self, slot: &Slot) -> bool {
        self.note(slot.completed_requests().ok(), Instant::now())
    }

    /// A count that cannot be read is no evidence of a hang, and giving up would lose data.
    fn note(&mut self, completed: Option<u64>, now: Instant) -> bool {
        let before = std::mem::replace(&mut self.completed, completed);
        if completed.is_none() || (before.is_some() && before != completed) {
            self.advanced_at = Some(now);
        }
        self.advanced_at
            .is_some_and(|at| now.duration_since(at) < HUNG_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_lasts_a_minute_from_the_last_completed_request() {
        let began = Instant::now();
        let mut progress = Progress::default();
        for (seconds, completed, expected) in [
            (0, Some(7), false),
            (20, Some(7), false),
            (40, Some(8), true),
            (99, Some(8), true),
            (100, Some(8), false),
            (101, None, true),
        ] {
            let now = began + Duration::from_secs(seconds);
            assert_eq!(progress.note(completed, now), expected, "{seconds}");
        }
    }
}
