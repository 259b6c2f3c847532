//! A CronJob: its schedule, then its Jobs.

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use sampan_api::cron::Schedule;
use sampan_message::command;
use serde_json::Value;

use super::{cluster, examine, finalizers, generic, kubectl};
use crate::json::{Json, event_time, join};
use crate::kind::Kind;
use crate::reader::{MissingFact, Outcome, Reader, Rule};
use crate::report::{Finding, Layer};
use crate::text::{Argument, text, title};

/// A run that is due this long and has no Job was missed.
const LATE_SECONDS: i64 = 30;

pub(super) const RULES: &[Rule] = &[
    (Layer::Controller, |_, cron| finalizers(Kind::CronJob, cron)),
    (Layer::Controller, suspended),
    (Layer::None, |reader, cron| {
        broken_job(reader, cron, is_lasting)
    }),
    (Layer::Controller, overlapping),
    (Layer::Controller, unsuccessful),
    (Layer::None, |reader, cron| {
        broken_job(reader, cron, |_| true)
    }),
    (Layer::Controller, missed),
];

fn finding(cron: &Value, what: impl Argument) -> Finding {
    let cause = text!("CronJob {} {}", cron.name(), what);
    let last = cron["status"]["lastScheduleTime"]
        .as_str()
        .unwrap_or("never");
    Finding::about(Layer::Controller, cause, Kind::CronJob, cron).with(format!(
        "schedule {:?}; last scheduled: {last}",
        cron.text("spec.schedule")
    ))
}

fn suspended(_: &Reader<'_>, cron: &Value) -> Outcome {
    Ok((cron.at("spec.suspend") == true).then(|| Finding {
        next: kubectl("patch", Kind::CronJob, cron).with(r#"-p '{"spec":{"suspend":false}}'"#),
        ..finding(cron, "is suspended, so it starts no Jobs").intended()
    }))
}

/// Newest first.
fn jobs<'a>(reader: &Reader<'a>, cron: &Value) -> Result<Vec<&'a Value>, MissingFact> {
    let all = reader.list(Kind::Job, cron.namespace())?.iter();
    let mut jobs: Vec<&Value> = all
        .filter(|job| generic::is_owned_by(job, cron) && !job.is_deleting())
        .collect();
    jobs.sort_by_key(|job| std::cmp::Reverse(job.text("metadata.creationTimestamp")));
    Ok(jobs)
}

fn is_active(job: &Value) -> bool {
    job.holds("Complete").or(job.holds("Failed")).is_none()
}

/// Whether a finding is about more than a Job that is starting or retrying.
fn is_lasting(finding: &Finding) -> bool {
    !finding.listing.is_intended && finding.listing.grace.is_none()
}

/// Whether a run has succeeded after this Job failed. The Job of that run may have been removed.
pub(super) fn has_succeeded_since(cron: &Value, job: &Value) -> bool {
    let failed = job
        .holds("Failed")
        .and_then(|condition| condition.time("lastTransitionTime"));
    failed.is_some() && cron.time("status.lastSuccessfulTime") > failed
}

/// The last Job that has ended, then those that have not, oldest first.
fn broken_job(reader: &Reader<'_>, cron: &Value, counts: fn(&Finding) -> bool) -> Outcome {
    let (active, ended): (Vec<&Value>, Vec<&Value>) = jobs(reader, cron)?
        .into_iter()
        .partition(|job| is_active(job));
    let last = ended
        .into_iter()
        .take(1)
        .filter(|job| !has_succeeded_since(cron, job));
    let mut suspects = last.chain(active.into_iter().rev());
    Ok(suspects.find_map(|job| examine(reader, Kind::Job, job).filter(counts)))
}

/// When the last run was due, unless one has succeeded since.
fn open_run(cron: &Value) -> Option<i64> {
    let scheduled = cron.time("status.lastScheduleTime");
    scheduled.filter(|_| scheduled > cron.time("status.lastSuccessfulTime"))
}

/// Whether another run was due between the last success and the run that was due at `scheduled`.
fn has_gap_before(cron: &Value, scheduled: i64) -> bool {
    let since = cron
        .time("status.lastSuccessfulTime")
        .or(cron.time("metadata.creationTimestamp"));
    let schedule = Schedule::parse(cron.text("spec.schedule")).ok();
    let due = schedule
        .zip(since)
        .and_then(|(schedule, since)| next_run(cron, &schedule, since));
    due.is_some_and(|due| due < scheduled)
}

/// Whether the last run that has ended is known to have succeeded.
pub(super) fn has_succeeded(cron: &Value) -> bool {
    let is_running = !cron.list("status.active").is_empty();
    cron.has("status.lastSuccessfulTime")
        && open_run(cron).is_none_or(|scheduled| is_running && !has_gap_before(cron, scheduled))
}

/// Whether the run before the one that is active has failed. A suspension or a new schedule leaves a gap too, so
/// after an edit only the controller's events are evidence.
fn follows_failure(reader: &Reader<'_>, cron: &Value, scheduled: i64) -> bool {
    if cron.int("metadata.generation") <= 1 {
        return has_gap_before(cron, scheduled);
    }
    let success = cron.time("status.lastSuccessfulTime");
    reader.events(cron).into_iter().any(|event| {
        let time = event_time(event);
        event["reason"] == "SuccessfulCreate" && Some(time) > success && time < scheduled
    })
}

/// A failed run whose Job has been removed. The status remembers it until a run succeeds.
fn unsuccessful(reader: &Reader<'_>, cron: &Value) -> Outcome {
    let Some(scheduled) = open_run(cron) else {
        return Ok(None);
    };
    // The status follows a moment after the Job.
    let is_success = |job: &&Value| job.time("status.completionTime") >= Some(scheduled);
    let has_failed = match cron.list("status.active") {
        [] => true,
        [_] => follows_failure(reader, cron, scheduled),
        _ => false,
    };
    if !has_failed || jobs(reader, cron)?.iter().any(is_success) {
        return Ok(None);
    }

    let history = match cron["status"]["lastSuccessfulTime"].as_str() {
        Some(time) => format!("it last succeeded at {time}"),
        None => "it has never succeeded".to_owned(),
    };
    let event = last_job_warning(reader, cron);
    let reason = event.map(|event| format!(" ({})", event.text("message")));
    let what = format!(
        "has failed in its last finished run{}, whose Job has been removed; {history}",
        reason.unwrap_or_default()
    );
    let (name, namespace) = (cron.name(), cron.namespace());
    Ok(Some(Finding {
        next: command!(
            "kubectl create job {}-again --from=cronjob/{} -n {}   # runs it now",
            name,
            name,
            namespace
        ),
        ..finding(cron, &what).event(event)
    }))
}

/// The newest warning about one of its Jobs since the last success. Events outlive their object by up to an hour.
fn last_job_warning<'a>(reader: &Reader<'a>, cron: &Value) -> Option<&'a Value> {
    let is_own = |event: &&Value| {
        let name = event.text("involvedObject.name").rsplit_once('-');
        event["type"] == "Warning"
            && event.text("involvedObject.kind") == "Job"
            && name.is_some_and(|(owner, _)| owner == cron.name())
            && Some(event_time(event)) > cron.time("status.lastSuccessfulTime")
    };
    let events = reader.list_detail(Kind::Event, cron.namespace()).iter();
    events.filter(is_own).max_by_key(|event| event_time(event))
}

/// The latest time at which the run after `since` can be due. Without a time zone the server's counts, which may be any.
fn next_run(cron: &Value, schedule: &Schedule, since: i64) -> Option<i64> {
    let zones = match TimeZone::get(cron.text("spec.timeZone")) {
        Ok(zone) => vec![zone],
        Err(_) => (-48..=56)
            .filter_map(|quarters| Offset::from_seconds(quarters * 900).ok())
            .map(TimeZone::fixed)
            .collect(),
    };
    let since = Timestamp::from_second(since).ok()?;
    zones
        .iter()
        .filter_map(|zone| schedule.next(since, zone))
        .max()
        .map(|time| time.as_second())
}

fn is_overdue(reader: &Reader<'_>, cron: &Value, schedule: &Schedule, grace: i64) -> bool {
    let since = cron
        .time("status.lastScheduleTime")
        .or(cron.time("metadata.creationTimestamp"));
    since
        .and_then(|since| next_run(cron, schedule, since))
        .is_some_and(|due| due + grace < reader.facts.now)
}

fn overlapping(reader: &Reader<'_>, cron: &Value) -> Outcome {
    let mut active = jobs(reader, cron)?;
    active.retain(|job| is_active(job));
    let Some(oldest) = active.last() else {
        return Ok(None);
    };
    let age = reader
        .age(oldest, "metadata.creationTimestamp")
        .unwrap_or_default();
    let is_due = Schedule::parse(cron.text("spec.schedule"))
        .is_ok_and(|schedule| is_overdue(reader, cron, &schedule, 0));
    let what = match cron.text("spec.concurrencyPolicy") {
        "Forbid" if is_due => text!(
            "skips its runs: {} is still running after {age} s, and concurrencyPolicy is Forbid; set activeDeadlineSeconds to end Jobs that hang",
            title(Kind::Job, oldest.name())
        ),
        "Replace"
            if !cron.has("status.lastSuccessfulTime")
                && reader.event(cron, &["SuccessfulDelete"]).is_some() =>
        {
            "never completes: with concurrencyPolicy Replace, each run ends the one before".into()
        }
        _ if active.len() > 1 => text!(
            "has {} overlapping Jobs ({}): they run longer than its interval, and concurrencyPolicy allows that",
            active.len(),
            join(active.iter().map(|job| job.name()))
        ),
        _ => return Ok(None),
    };
    let mut found = finding(cron, &what).warning();
    // More than two are piling up.
    found.listing.is_intended =
        active.len() == 2 && ["", "Allow"].contains(&cron.text("spec.concurrencyPolicy"));
    Ok(Some(found))
}

fn missed(reader: &Reader<'_>, cron: &Value) -> Outcome {
    let schedule = match Schedule::parse(cron.text("spec.schedule")) {
        Ok(schedule) => schedule,
        Err(error) => {
            return Ok(Some(finding(
                cron,
                format!("has an invalid schedule: {error}"),
            )));
        }
    };
    if next_run(cron, &schedule, reader.facts.now).is_none() {
        return Ok(Some(finding(cron, "has a schedule that never comes")));
    }
    let warning = generic::recent_warning(reader, cron);
    if is_overdue(reader, cron, &schedule, LATE_SECONDS)
        || warning.is_some_and(|event| event["reason"] == "UnknownTimeZone")
    {
        let deadline = cron.at("spec.startingDeadlineSeconds").as_i64();
        let why = match (warning, deadline) {
            (Some(event), _) => event.text("message").to_owned(),
            (None, Some(seconds)) => {
                format!("startingDeadlineSeconds allows a start only within {seconds} s")
            }
            (None, None) => "the controller has not created its Job".to_owned(),
        };
        let own = || finding(cron, format!("has missed a run: {why}")).event(warning);
        return Ok(Some(
            cluster::missing(reader, cluster::CONTROLLERS).unwrap_or_else(own),
        ));
    }
    let zone = cron["spec"]["timeZone"]
        .as_str()
        .unwrap_or("the server's time zone");
    reader.note(format!(
        "schedule {:?} in {zone}",
        cron.text("spec.schedule")
    ));
    match cron["status"]["lastSuccessfulTime"].as_str() {
        Some(time) => reader.note(format!("last success: {time}")),
        None => {
            return Err(reader.mark_unchecked(format!(
                "the Jobs of CronJob {} (none has completed yet)",
                cron.name()
            )));
        }
    }
    Ok(None)
}
