//! Tracks when each revision was the newest, sampled by list requests.
//!
//! A continue token expires some minutes after its list began, whether or not anything has changed: upstream's store
//! compacts by time, and clients rely on being sent back to the newest state.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sampan_store::Revision;

/// How long an old revision can still be listed.
pub const TTL: Duration = Duration::from_secs(300);
/// The minimum interval between marks, which bounds their number.
const STEP: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct RevisionAges {
    /// Samples of the newest revision over time; both components increase.
    marks: Mutex<VecDeque<(Instant, Revision)>>,
}

impl RevisionAges {
    /// Whether `revision` has expired. `newest` is the current revision.
    pub fn is_expired(&self, revision: Revision, newest: Revision, now: Instant) -> bool {
        let mut marks = self.marks.lock();
        let age = |mark: &(Instant, Revision)| now.saturating_duration_since(mark.0);
        if marks.back().is_none_or(|last| age(last) >= STEP) {
            marks.push_back((now, newest));
        }
        // Only the newest of the expired marks is needed.
        while marks.get(1).is_some_and(|next| age(next) > TTL) {
            marks.pop_front();
        }
        marks
            .front()
            .is_some_and(|first| age(first) > TTL && first.1 >= revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_is_over_some_minutes_after_it_was_the_newest() {
        let (ages, start) = (RevisionAges::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(!ages.is_expired(7, 7, at(0)));
        assert!(!ages.is_expired(9, 9, at(200)));
        assert!(!ages.is_expired(7, 9, at(300)), "just old enough");
        assert!(ages.is_expired(7, 9, at(301)));
        assert!(!ages.is_expired(9, 9, at(302)), "was the newest later");
        assert!(ages.is_expired(9, 9, at(501)));
        assert!(ages.is_expired(7, 9, at(10_000)), "stays over");
        for second in 0..10_000 {
            ages.is_expired(9, 9, at(20_000 + second));
        }
        assert!(ages.marks.lock().len() < 70);
    }
}
