//! When a backup is due, which is pure, and for how long it may [`pause`] a database.

pub mod pause;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::tz::TimeZone;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use sampan_api::cron::Schedule;
use sampan_client::nodes::annotation;
use sampan_types::backup::{ClusterJob, Status};
use sampan_types::keys;

/// After the first and second failure in a row, whose cause is often brief, such as a node that is still starting.
const EARLY_RETRY: SignedDuration = SignedDuration::from_mins(1);
/// After further failures, and before a new volume's first backup.
const RETRY: SignedDuration = SignedDuration::from_mins(10);

/// Follows the name of a database in the error of a backup that could not read it whole.
pub const TORN: &str = "changed while it was read, so the snapshot is no backup";

/// Whether a backup has failed for that reason. Another try would pause the database again, and fail alike.
pub fn is_torn(error: &str) -> bool {
    error.contains(TORN)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Frequency {
    Never,
    OnSchedule,
    Every(SignedDuration),
}

impl Frequency {
    /// With what cannot be understood in the claim's annotations. Such a claim is backed up on the schedule.
    pub fn of(claim: &PersistentVolumeClaim) -> (Self, Option<String>) {
        let value =
            |key| annotation(&claim.metadata, key).map(|text| text.trim().to_ascii_lowercase());
        let invalid = |key: &str, expected: &str| {
            (
                Self::OnSchedule,
                Some(format!(
                    "annotation {key}: expected {expected}; the claim is backed up on the cluster's schedule"
                )),
            )
        };
        match value(keys::BACKUP).as_deref().map(sampan_types::switch) {
            Some(Some(false)) => return (Self::Never, None),
            None if is_ephemeral(claim) => return (Self::Never, None),
            None | Some(Some(true)) => {}
            Some(None) => return invalid(keys::BACKUP, "true or false"),
        }
        let Some(text) = value(keys::BACKUP_INTERVAL) else {
            return (Self::OnSchedule, None);
        };
        match sampan_types::backup::interval(&text) {
            Some(interval) => (Self::Every(interval), None),
            None => invalid(
                keys::BACKUP_INTERVAL,
                "a duration of 1m or more, such as 2h",
            ),
        }
    }
}

/// Whether the claim is deleted with its Pod.
pub(super) fn is_ephemeral(claim: &PersistentVolumeClaim) -> bool {
    claim
        .metadata
        .owner_references
        .iter()
        .flatten()
        .any(|owner| owner.kind == "Pod" && owner.controller == Some(true))
}

/// The state of the volumes' backups, taken together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Uploads {
    Finished,
    Interrupted,
    Running,
}

impl Uploads {
    /// A running upload holds a lock, and a prune would delete what an interrupted one has stored. The delay has a limit, because
    /// backups may be failing for lack of the space that a prune frees.
    pub fn delay(self, job: ClusterJob) -> SignedDuration {
        match (job, self) {
            (ClusterJob::Prune, Self::Interrupted)
            | (ClusterJob::Prune | ClusterJob::Check, Self::Running) => {
                SignedDuration::from_hours(14 * 24)
            }
            _ => SignedDuration::ZERO,
        }
    }
}

/// When `interval` has passed since `last`. If a wrong clock has put that in the future, it is `now`: nothing waits for that day.
pub fn after(last: Timestamp, interval: SignedDuration, now: Timestamp) -> Timestamp {
    if last.duration_since(now) > RETRY {
        return now;
    }
    last.checked_add(interval).unwrap_or(Timestamp::MAX)
}

pub struct Calendar {
    pub schedule: Schedule,
    pub zone: TimeZone,
}

impl Calendar {
    pub fn due(
        &self,
        frequency: Frequency,
        status: &Status,
        created: Timestamp,
        now: Timestamp,
    ) -> Timestamp {
        let later =
            |time: Timestamp, by: SignedDuration| time.checked_add(by).unwrap_or(Timestamp::MAX);
        let last = status.last_attempt.unwrap_or(created);
        let regular = match frequency {
            Frequency::Never => return Timestamp::MAX,
            // The clock was wrong then, which must not stop backups until that day comes.
            _ if last > later(now, RETRY) => return now,
            Frequency::OnSchedule => self
                .schedule
                .next(last, &self.zone)
                .unwrap_or(Timestamp::MAX),
            Frequency::Every(interval) => later(last, interval),
        };
        match status.failures {
            0 if status.last_attempt.is_some() => regular,
            _ if status.error.as_deref().is_some_and(is_torn) => regular,
            1 | 2 => regular.min(later(last, EARLY_RETRY)),
            _ => regular.min(later(last, RETRY)),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn annotations_set_the_frequency() {
        let hours = |count| Frequency::Every(SignedDuration::from_hours(count));
        for (key, value, expected, is_invalid) in [
            (keys::BACKUP, " False", Frequency::Never, false),
            (keys::BACKUP, "never", Frequency::OnSchedule, true),
            (keys::BACKUP_INTERVAL, "2H", hours(2), false),
            (keys::BACKUP_INTERVAL, "1d", hours(24), false),
            (keys::BACKUP_INTERVAL, "1s", Frequency::OnSchedule, true),
            (keys::BACKUP_INTERVAL, "often", Frequency::OnSchedule, true),
        ] {
            let mut claim = PersistentVolumeClaim::default();
            claim.metadata.annotations = Some([(key.to_owned(), value.to_owned())].into());
            let (frequency, problem) = Frequency::of(&claim);
            assert_eq!(
                (frequency, problem.is_some()),
                (expected, is_invalid),
                "{value}"
            );
        }
    }

    #[test]
    fn nothing_waits_for_a_day_that_a_wrong_clock_has_recorded() {
        let hour = SignedDuration::from_hours(1);
        let (unset, right) = (Timestamp::UNIX_EPOCH, Timestamp::constant(1_800_000_000, 0));
        assert_eq!(after(right, hour, unset), unset);
        assert_eq!(after(right, hour, right), right + hour);
    }

    #[test]
    fn new_and_failing_volumes_do_not_wait_for_the_schedule() {
        let calendar = Calendar {
            schedule: Schedule::parse("0 */12 * * *").unwrap(),
            zone: TimeZone::UTC,
        };
        let at = |time: &str| format!("2026-07-{time}:00Z").parse::<Timestamp>().unwrap();
        let hourly = Frequency::Every(SignedDuration::from_hours(1));
        for (frequency, last, failures, expected) in [
            (Frequency::OnSchedule, None, 0, "02T07:10"),
            (Frequency::OnSchedule, Some("02T07:30"), 0, "02T12:00"),
            (Frequency::OnSchedule, Some("02T07:30"), 1, "02T07:31"),
            (Frequency::OnSchedule, Some("02T07:30"), 2, "02T07:31"),
            (Frequency::OnSchedule, Some("02T07:30"), 3, "02T07:40"),
            (Frequency::OnSchedule, Some("30T00:00"), 0, "02T08:00"),
            (hourly, Some("02T07:30"), 0, "02T08:30"),
        ] {
            let status = Status {
                last_attempt: last.map(at),
                failures,
                ..Status::default()
            };
            assert_eq!(
                calendar.due(frequency, &status, at("02T07:00"), at("02T08:00")),
                at(expected),
                "{last:?}"
            );
        }
        let torn = Status::default().failed(at("02T07:30"), format!("the database {TORN}"));
        assert_eq!(
            calendar.due(Frequency::OnSchedule, &torn, at("02T07:00"), at("02T08:00")),
            at("02T12:00")
        );
        assert_eq!(
            calendar.due(
                Frequency::Never,
                &Status::default(),
                at("02T07:00"),
                at("02T08:00")
            ),
            Timestamp::MAX
        );
    }
}
