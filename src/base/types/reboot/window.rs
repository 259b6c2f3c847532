//! The weekly window for unattended reboots. Pure.

use std::fmt;

use k8s_openapi::jiff::civil::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp, ToSpan as _, Zoned};
use serde::{Deserialize, Serialize};

use crate::reboot::Failure;

pub const DAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
pub const LENGTH: SignedDuration = SignedDuration::from_hours(2);
/// Openings that are closer are the same one, as seen by a leader in another time zone.
const MIN_DISTANCE: SignedDuration = SignedDuration::from_hours(48);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Window {
    /// One of [`DAYS`].
    pub day: String,
    /// In the leader's time zone.
    pub time: Time,
    pub remote_sites: bool,
    pub timeout_seconds: u32,
    /// The last opening that has had its run.
    pub last_opening: Option<Timestamp>,
    /// Why the latest opening has had none.
    pub obstacle: Option<String>,
    /// Keeps the window shut.
    pub failure: Option<Failure>,
    /// The openings that an obstacle has held up since the last run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missed: Option<MissedOpenings>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MissedOpenings {
    /// Those that are over.
    pub count: u32,
    /// One that is held up, and may still have its run.
    pub pending: Option<Timestamp>,
    /// The server that shows the warning.
    pub node: String,
}

impl Window {
    /// Records that the leader `node` cannot start the run of an opening.
    pub fn hold_up(&mut self, opening: Timestamp, node: &str, obstacle: String) {
        self.obstacle = Some(obstacle);
        let missed = self.missed.get_or_insert_default();
        missed.pending = Some(opening);
        node.clone_into(&mut missed.node);
    }

    /// Counts an opening that was held up as missed, once a later one is `next`.
    pub fn count_missed(&mut self, next: Timestamp) {
        if let Some(missed) = &mut self.missed
            && missed
                .pending
                .take_if(|pending| next.duration_since(*pending) > MIN_DISTANCE)
                .is_some()
        {
            missed.count = missed.count.saturating_add(1);
        }
    }

    /// The first opening that is neither over nor used. The window is open if that is not in the future.
    pub fn next_opening(&self, now: &Zoned) -> Option<Timestamp> {
        let weekday = DAYS.iter().position(|day| *day == self.day)?;
        let is_unused = |opening: Timestamp| {
            self.last_opening
                .is_none_or(|last| opening.duration_since(last).abs() > MIN_DISTANCE)
        };
        let days = now.date().yesterday().ok()?.series(1.day());
        days.filter(|date| usize::try_from(date.weekday().to_monday_zero_offset()) == Ok(weekday))
            .filter_map(|date| {
                now.time_zone()
                    .to_timestamp(date.to_datetime(self.time))
                    .ok()
            })
            .find(|opening| {
                now.timestamp().duration_since(*opening) < LENGTH && is_unused(*opening)
            })
            .filter(|_| self.failure.is_none())
    }
}

impl fmt::Display for Window {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sites = if self.remote_sites { "with" } else { "without" };
        let time = self.time.strftime("%H:%M");
        write!(out, "{} {time}, {sites} remote sites", self.day)?;
        match (&self.failure, &self.obstacle) {
            (Some(failure), _) => write!(out, "; off until it is set again, because {failure}"),
            (None, Some(obstacle)) => write!(out, "; it has not run, because {obstacle}"),
            (None, None) => Ok(()),
        }
    }
}
