//! Pods that this process has frozen for a snapshot. Probe failures that overlap such a pause are
//! ignored.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// How long an ended pause is retained: longer than any probe takes.
const MEMORY: Duration = Duration::from_secs(3600);

/// A Pod's UID, and when its last pause ended.
static PAUSES: Mutex<Vec<(String, Option<Instant>)>> = Mutex::new(Vec::new());

fn pauses() -> MutexGuard<'static, Vec<(String, Option<Instant>)>> {
    PAUSES.lock()
}

/// Ends when it is dropped.
pub struct Pause(String);

impl Pause {
    pub fn begin(uid: &str) -> Self {
        let mut pauses = pauses();
        pauses
            .retain(|(other, ended)| other != uid && ended.is_none_or(|at| at.elapsed() < MEMORY));
        pauses.push((uid.to_owned(), None));
        Self(uid.to_owned())
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        for (_, ended) in pauses().iter_mut().filter(|(uid, _)| *uid == self.0) {
            *ended = Some(Instant::now());
        }
    }
}

pub(super) fn was_paused(uid: &str, since: Instant) -> bool {
    pauses()
        .iter()
        .any(|(other, ended)| other == uid && ended.is_none_or(|at| at >= since))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_overlapping_pause_of_the_same_pod_counts() {
        let before = Instant::now();
        let pause = Pause::begin("paused");
        assert!(was_paused("paused", Instant::now()) && !was_paused("other", before));
        drop(pause);
        assert!(
            was_paused("paused", before)
                && !was_paused("paused", Instant::now() + Duration::from_secs(1))
        );
    }
}
