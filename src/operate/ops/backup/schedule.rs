//! Scheduled backups.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use k8s_openapi::jiff::tz::TimeZone;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use sampan_api::cron::Schedule;
use sampan_cluster::backup::{Manifest, read_manifest};
use sampan_config::Settings;
use sampan_store::Store;
use sampan_util::clock::wall_clock_reaches;
use sampan_util::task;

use super::{Capture, Sources};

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
    let mut last = latest(&settings, &Sources::of(&settings)).and_then(modified);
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
pub(crate) fn failure(settings: &Settings) -> Option<String> {
    let error = std::fs::read_to_string(settings.data_dir.join(FAILURE_FILE)).ok()?;
    let error = error.replace('\n', " ");
    Some(format!(
        "the last one to {} failed: {error}. It is tried again every ten minutes, and this warning stays until that succeeds",
        settings.backup_dir().display()
    ))
}

pub fn local_zone() -> TimeZone {
    // Not `TimeZone::system`, which would hold an index of all zones in memory.
    let zone = std::fs::read("/etc/localtime").ok();
    let zone = zone.and_then(|data| TimeZone::tzif("local", &data).ok());
    zone.unwrap_or(TimeZone::UTC)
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

fn latest(settings: &Settings, sources: &Sources) -> Option<PathBuf> {
    super::of_kind(&settings.backup_dir(), KIND, &sources.server).pop()
}

fn take(settings: &Settings) -> anyhow::Result<()> {
    let sources = Sources::of(settings);
    let capture = Capture::take(&sources)?;
    let is_current = |path: &PathBuf| {
        let has_same_state = |old: Manifest| old.fingerprint == capture.manifest.fingerprint;
        let head = File::open(path).ok().map(|file| read_manifest(file, None));
        // A backup that has rotted on the disk is no reason to skip one.
        head.is_some_and(|head| head.is_ok_and(has_same_state))
            && super::verify_checksums(path, None).is_ok()
    };
    if let Some(path) = latest(settings, &sources).filter(is_current) {
        tracing::info!(path = %path.display(), "skipping the scheduled backup: nothing has changed since the last one");
        return Ok(());
    }
    let path = super::default_path(settings, KIND, &sources.server);
    let bytes = capture.write(&path, None)?;
    let objects = capture.manifest.objects;
    tracing::info!(path = %path.display(), objects, bytes, "wrote a backup; volume data is not included");
    super::prune(&path, KIND, &sources.server, settings.backups.retention)
        .context("cannot delete old backups")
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
