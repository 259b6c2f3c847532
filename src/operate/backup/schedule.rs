//! Scheduled backups.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use k8s_openapi::jiff::tz::TimeZone;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use sampan_api::cron::Schedule;
use sampan_config::Settings;
use sampan_store::Store;
use sampan_util::clock::{local_zone, wall_clock_reaches};
use sampan_util::{disk, task};

use super::{Capture, Saved, Sources, retention};

const KIND: &str = "scheduled";
/// Below the data directory, the error of the last backup until one succeeds. The component itself is restarted at once.
const FAILURE_FILE: &str = "backup-failure";
/// A backup that was missed or has failed is made up for after this time, so that it does not slow down the start.
const CATCH_UP: SignedDuration = SignedDuration::from_mins(10);

pub fn parse(settings: &Settings) -> anyhow::Result<Schedule> {
    let text = &settings.backups.schedule;
    let context = || format!("option --etcd-snapshot-schedule-cron: {text:?}");
    let schedule = Schedule::parse(text).with_context(context)?;
    let next = schedule.next(Timestamp::now(), &TimeZone::UTC);
    next.context("the schedule never fires")
        .with_context(context)?;
    Ok(schedule)
}

/// Takes backups until one fails.
pub async fn run(settings: Settings, store: Arc<dyn Store>) -> anyhow::Result<()> {
    let (schedule, settings) = (parse(&settings)?, Arc::new(settings));
    let zone = local_zone();
    let modified = |path: PathBuf| path.metadata().ok()?.modified().ok()?.try_into().ok();
    // A directory that cannot be read fails the first backup, which is then due soon.
    let earlier = retention::list(&settings.backup_dir(), KIND, &Sources::of(&settings).server);
    let mut last = earlier
        .unwrap_or_default()
        .pop()
        .and_then(|(path, _)| modified(path));
    loop {
        let due = next_due(&schedule, &zone, last, Timestamp::now());
        wall_clock_reaches(due.into()).await?;
        // The wait also ends when the clock is set.
        if Timestamp::now() < due {
            continue;
        }
        if let Err(error) = super::flush(&*store).await {
            tracing::warn!(%error, "the backup may lack the latest writes");
        }
        let settings = Arc::clone(&settings);
        let taken = task::spawn_blocking(move || recorded(&settings, take(&settings))).await?;
        taken.context("the scheduled backup failed")?;
        last = Some(Timestamp::now());
    }
}

fn recorded(settings: &Settings, result: anyhow::Result<()>) -> anyhow::Result<()> {
    let path = settings.data_dir.join(FAILURE_FILE);
    // A data disk that takes no writes has a check of its own.
    drop(match &result {
        Ok(()) => std::fs::remove_file(path),
        Err(error) => std::fs::write(path, error.root_cause().to_string()),
    });
    result
}

/// Why the last scheduled backup failed, if it did.
pub fn failure(settings: &Settings) -> Option<String> {
    let recorded =
        sampan_data_dir::unless_foreign(disk::read_text(&settings.data_dir.join(FAILURE_FILE)));
    let error = recorded.unwrap_or_else(|error| Some(error.to_string()))?;
    let error = error.replace('\n', " ");
    Some(format!(
        "the last one to {} failed: {error}. It is tried again every ten minutes, and this warning stays until that succeeds",
        settings.backup_dir().display()
    ))
}

fn next_due(
    schedule: &Schedule,
    zone: &TimeZone,
    last: Option<Timestamp>,
    now: Timestamp,
) -> Timestamp {
    let after = |time| schedule.next(time, zone).unwrap_or(Timestamp::MAX);
    match last.map(after) {
        Some(due) if due > now => due.min(after(now)),
        _ => after(now).min(now + CATCH_UP),
    }
}

fn take(settings: &Settings) -> anyhow::Result<()> {
    let sources = Sources::of(settings);
    let mut capture = Capture::take(&sources)?;
    for warning in &capture.warnings {
        tracing::warn!("{warning}");
    }
    if let Some(problem) = capture.problem() {
        tracing::error!("the backup is marked as damaged, because {problem}");
    }

    let kind = retention::kind_of(KIND, &capture);
    // A backup that has rotted on the disk is no reason to skip one.
    if let Some((path, latest)) =
        retention::list(&settings.backup_dir(), &kind, &sources.server)?.pop()
        && latest.fingerprint == capture.manifest.fingerprint
        && super::verify_checksums(&path, None).is_ok()
    {
        tracing::info!(path = %path.display(), "skipping the scheduled backup: nothing has changed since the last one");
        return Ok(());
    }

    let Saved { path, bytes } =
        retention::save(&mut capture, settings, KIND, settings.backups.retention)?;
    let objects = capture.manifest.objects;
    tracing::info!(path = %path.display(), objects, bytes, "wrote a backup; volume data is not included");
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_missed_backup_is_made_up_for() {
        let schedule = Schedule::parse("0 */12 * * *").unwrap();
        let at = |time: &str| format!("2026-07-{time}:00Z").parse::<Timestamp>().unwrap();
        for (last, now, expected) in [
            (Some("02T00:00"), "02T08:00", "02T12:00"),
            (Some("01T12:00"), "02T08:00", "02T08:10"),
            (None, "02T08:00", "02T08:10"),
            (None, "02T11:55", "02T12:00"),
            // The clock was wrong when the last one was written.
            (Some("30T00:00"), "02T08:00", "02T12:00"),
        ] {
            let due = next_due(&schedule, &TimeZone::UTC, last.map(at), at(now));
            assert_eq!(due, at(expected), "{last:?} {now}");
        }
    }

    #[test]
    fn a_failure_is_reported_until_a_backup_succeeds() {
        let data_dir = std::env::temp_dir().join(format!("sampan-failure-{}", std::process::id()));
        std::fs::create_dir_all(&data_dir).unwrap();
        let settings = Settings {
            data_dir,
            ..Settings::default()
        };
        recorded(&settings, Err(anyhow::anyhow!("Read-only file system"))).unwrap_err();
        assert!(failure(&settings).unwrap().contains("Read-only"));
        recorded(&settings, Ok(())).unwrap();
        assert_eq!(failure(&settings), None);
        std::fs::remove_dir(settings.data_dir).unwrap();
    }
}
