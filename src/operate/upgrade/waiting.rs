//! How long a cluster upgrade waits for a machine that has its order. Pure.

use std::time::{Duration, Instant};

/// For a machine to acknowledge its order. Longer than a metered node that is off takes to become NotReady.
const START_TIMEOUT: Duration = Duration::from_mins(6);
/// Longer than an outage of a download or the longest health gate, during which a machine has nothing to report.
const SILENCE_TIMEOUT: Duration = Duration::from_mins(35);
/// An agent that is NotReady for this long counts as off.
const OUTAGE_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Ordered,
    Downloading,
    /// The new executable may be running, and may be why the machine is gone.
    Installing,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Wait,
    /// The upgrade goes on without it.
    Offline,
    /// The upgrade stops.
    Silent(Stage),
}

pub(super) struct Waiting {
    stage: Stage,
    deadline: Instant,
    online_at: Instant,
}

impl Waiting {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            stage: Stage::Ordered,
            deadline: now + START_TIMEOUT,
            online_at: now,
        }
    }

    /// The machine has reported something new.
    pub(super) fn advance(&mut self, now: Instant, stage: Stage) {
        self.stage = self.stage.max(stage);
        self.deadline = now + SILENCE_TIMEOUT;
    }

    pub(super) fn verdict(&mut self, now: Instant, is_offline_agent: bool) -> Verdict {
        if is_offline_agent && self.stage < Stage::Installing {
            self.deadline = self.deadline.max(now + START_TIMEOUT);
            if now >= self.online_at + OUTAGE_TIMEOUT {
                return Verdict::Offline;
            }
        } else {
            self.online_at = now;
        }
        if now < self.deadline {
            Verdict::Wait
        } else {
            Verdict::Silent(self.stage)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// The minute at which the wait ends, and how.
    fn outcome(stage: Stage, offline_minutes: Range<u64>) -> Option<(u64, Verdict)> {
        let began = Instant::now();
        let mut waiting = Waiting::new(began);
        if stage > Stage::Ordered {
            waiting.advance(began, stage);
        }
        let verdict_at = |minute| {
            let now = began + Duration::from_mins(minute);
            (
                minute,
                waiting.verdict(now, offline_minutes.contains(&minute)),
            )
        };
        (1..100)
            .map(verdict_at)
            .find(|(_, verdict)| *verdict != Verdict::Wait)
    }

    #[test]
    fn an_outage_is_waited_out_and_only_an_unchanged_agent_is_passed_over() {
        for (stage, offline_minutes, expected) in [
            (Stage::Ordered, 0..0, (6, Verdict::Silent(Stage::Ordered))),
            (Stage::Ordered, 5..8, (13, Verdict::Silent(Stage::Ordered))),
            (Stage::Ordered, 5..100, (9, Verdict::Offline)),
            (
                Stage::Downloading,
                2..5,
                (35, Verdict::Silent(Stage::Downloading)),
            ),
            (Stage::Downloading, 2..100, (6, Verdict::Offline)),
            (
                Stage::Installing,
                2..100,
                (35, Verdict::Silent(Stage::Installing)),
            ),
        ] {
            assert_eq!(outcome(stage, offline_minutes), Some(expected));
        }
    }
}
