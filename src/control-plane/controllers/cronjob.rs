//! CronJob controller: creates Jobs on a schedule.

use std::collections::HashMap;
use std::sync::Arc;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use k8s_openapi::api::core::v1::{ConfigMap, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use parking_lot::Mutex;
use sampan_api::cron::Schedule;
use sampan_client::recorder::reference_to;
use sampan_client::runtime::{Action, Controller, EventNote, Plan, Step, Watches, WriteMode};
use sampan_client::{Change, DeleteOptions, ListParams, Lister, ObjectKey, Propagation};
use sampan_util::Clock;
use serde_json::json;

use crate::{Settings, owner, pods};

const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// More missed start times than this cause a warning event.
const MANY_MISSED: usize = 100;
/// The starting deadline after the clock was set far back: earlier times of the schedule were not missed.
const DEADLINE_AFTER_STEP_BACK: SignedDuration = SignedDuration::from_mins(5);

/// The ConfigMap whose [`ZONE_KEY`] is the time zone of CronJobs that name none. Without it they follow UTC.
pub const ZONE_CONFIG_MAP: &str = "sampan-cronjobs";
pub const ZONE_NAMESPACE: &str = "kube-system";
pub const ZONE_KEY: &str = "timeZone";

pub struct CronJobController {
    zones: Lister<ConfigMap>,
    crons: Lister<CronJob>,
    jobs: Lister<Job>,
    edits: Arc<ScheduleEdits>,
}

/// When each CronJob's schedule last changed, by UID. Earlier times of the new schedule do not count as missed runs.
#[derive(Default)]
struct ScheduleEdits(Mutex<HashMap<String, Timestamp>>);

impl ScheduleEdits {
    fn note(&self, change: &Change<CronJob>, clock: &Clock) {
        let uid = owner::uid(&change.object().metadata);
        let mut edits = self.0.lock();
        match change {
            Change::Deleted(_) => {
                edits.remove(uid);
            }
            Change::Applied {
                old: Some(old),
                new,
            } => {
                let (old, new) = (&old.spec, &new.spec);
                if (&old.schedule, &old.time_zone) != (&new.schedule, &new.time_zone)
                    && let Ok(now) = Timestamp::try_from(clock.now())
                {
                    edits.insert(uid.to_owned(), now);
                }
            }
            Change::Applied { old: None, .. } => {}
        }
    }

    fn note_all(&self, crons: &[Arc<CronJob>], clock: &Clock) {
        if let Ok(now) = Timestamp::try_from(clock.now()) {
            let mut edits = self.0.lock();
            edits.extend(
                crons
                    .iter()
                    .map(|cron| (owner::uid(&cron.metadata).to_owned(), now)),
            );
        }
    }

    fn last(&self, uid: &str) -> Option<Timestamp> {
        let edits = self.0.lock();
        edits.get(uid).copied()
    }
}

pub struct Observed {
    cron: Arc<CronJob>,
    jobs: Vec<Arc<Job>>,
    /// Names of Jobs that this CronJob does not own and that could collide with its own.
    taken: Vec<String>,
    /// When the schedule was changed, if it was.
    edited: Option<Timestamp>,
    cluster_zone: Option<String>,
}

impl Controller<Settings> for CronJobController {
    const NAME: &'static str = "cronjob-controller";

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        let edits = Arc::new(ScheduleEdits::default());
        let (noted, clock) = (Arc::clone(&edits), settings.clock.clone());
        let crons = watches.mapped::<CronJob>(move |change| {
            noted.note(change, &clock);
            vec![ObjectKey::of(&change.object().metadata)]
        });

        let (all, noted, clock) = (crons.clone(), Arc::clone(&edits), settings.clock.clone());
        let by_name =
            format!("metadata.namespace={ZONE_NAMESPACE},metadata.name={ZONE_CONFIG_MAP}");
        let zones = watches.mapped_with::<ConfigMap>(ListParams::fields(by_name), move |change| {
            let mut following = all.list(None);
            following.retain(|cron| cron.spec.time_zone.is_none());
            if matches!(change, Change::Applied { old: Some(old), new } if old.data != new.data) {
                noted.note_all(&following, &clock);
            }
            following
                .iter()
                .map(|cron| ObjectKey::of(&cron.metadata))
                .collect()
        });
        Self {
            zones,
            crons,
            jobs: watches.owned::<Job, CronJob>(),
            edits,
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let cron = self.crons.get_key(key)?;
        let uid = owner::uid(&cron.metadata);
        let mut jobs = self.jobs.by_owner(uid);
        jobs.retain(|job| owner::is_controlled_by(&job.metadata, uid));
        jobs.sort_by(|a, b| {
            let time = |job: &Job| job.metadata.creation_timestamp.clone();
            (time(a), &a.metadata.name).cmp(&(time(b), &b.metadata.name))
        });
        let named = self.jobs.named(key.namespace(), &format!("{}-", key.name));
        let others = named.iter().map(|job| &job.metadata);
        let others = others.filter(|metadata| !owner::is_controlled_by(metadata, uid));
        let taken = others.map(|metadata| owner::name(metadata).to_owned());
        let zone = self.zones.get(Some(ZONE_NAMESPACE), ZONE_CONFIG_MAP);
        Some(Observed {
            cluster_zone: zone.and_then(|map| map.data.as_ref()?.get(ZONE_KEY).cloned()),
            taken: taken.collect(),
            edited: self.edits.last(uid),
            cron,
            jobs,
        })
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let cron = &*observed.cron;
        let mut plan = Plan::default();
        let spec = &cron.spec;
        let mut status = cron.status.clone().unwrap_or_default();
        forget_finished(observed, &mut status, &mut plan);
        clean_history(observed, spec, &mut plan);
        if !owner::is_deleting(&cron.metadata) && !spec.suspend.unwrap_or(false) {
            start(observed, spec, &mut status, now, &mut plan);
        }
        status.active = status.active.take().filter(|list| !list.is_empty());
        let key = ObjectKey::of(&cron.metadata);
        let action = Action::replace_status::<CronJob, _>(&key, &cron.status, &status);
        plan.status = action.map(Step::from);
        plan
    }
}

fn end_of(job: &Job) -> Option<&str> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    let mut conditions = conditions.iter();
    let end = conditions.find(|condition| {
        matches!(condition.type_.as_str(), "Complete" | "Failed") && condition.status == "True"
    })?;
    Some(&end.type_)
}

/// Removes finished and deleted Jobs from the active list, and adds running ones that are missing from it.
fn forget_finished(observed: &Observed, status: &mut CronJobStatus, plan: &mut Plan) {
    let cron = &*observed.cron;
    let job_of = |reference: &ObjectReference| {
        let mut jobs = observed.jobs.iter();
        jobs.find(|job| job.metadata.uid == reference.uid)
    };
    let mut active = status.active.take().unwrap_or_default();
    active.retain(|reference| {
        let name = reference.name.clone().unwrap_or_default();
        match job_of(reference) {
            None => {
                let message = format!("Active job went missing: {name}");
                plan.events
                    .push(EventNote::normal(cron, "MissingJob", message));
                false
            }
            Some(job) => match end_of(job) {
                None => true,
                Some(end) => {
                    let message = format!("Saw completed job: {name}, condition: {end}");
                    plan.events
                        .push(EventNote::normal(cron, "SawCompletedJob", message));
                    false
                }
            },
        }
    });
    for job in &observed.jobs {
        let known = |reference: &ObjectReference| reference.uid == job.metadata.uid;
        if end_of(job).is_none() && !active.iter().any(known) {
            // A manually created Job stays off the list, so the concurrency policy neither waits for it nor replaces
            // it.
            if is_scheduled(job) {
                active.push(reference(job));
            } else {
                let name = owner::name(&job.metadata);
                let message =
                    format!("Saw a job that the controller did not create or forgot: {name}");
                plan.events
                    .push(EventNote::warning(cron, "UnexpectedJob", message));
            }
        }
        let completed = job
            .status
            .as_ref()
            .and_then(|status| status.completion_time.clone());
        if end_of(job) == Some("Complete") && completed > status.last_successful_time {
            status.last_successful_time = completed;
        }
    }
    status.active = Some(active);
}

/// Whether the schedule has started the Job.
fn is_scheduled(job: &Job) -> bool {
    let annotations = job.metadata.annotations.as_ref();
    annotations.is_some_and(|annotations| annotations.contains_key(SCHEDULED_AT))
}

fn reference(job: &Job) -> ObjectReference {
    reference_to(job)
}

/// Deletes the oldest finished Jobs beyond the history limits.
fn clean_history(observed: &Observed, spec: &CronJobSpec, plan: &mut Plan) {
    let limits = [
        ("Complete", spec.successful_jobs_history_limit),
        ("Failed", spec.failed_jobs_history_limit),
    ];
    for (end, limit) in limits {
        let Some(limit) = limit else { continue };
        let ended = observed.jobs.iter().filter(|job| end_of(job) == Some(end));
        let mut ended: Vec<&Arc<Job>> = ended.collect();
        // Jobs that never started sort last.
        ended.sort_by_key(|job| {
            let status = job.status.as_ref();
            let start = status.and_then(|status| status.start_time.clone());
            (start.is_none(), start, &job.metadata.name)
        });
        let surplus = ended
            .len()
            .saturating_sub(usize::try_from(limit).unwrap_or(0));
        for job in &ended[..surplus] {
            plan.push(delete(observed, job));
        }
    }
}

fn delete(observed: &Observed, job: &Job) -> Step {
    let cron = &*observed.cron;
    let options = DeleteOptions::default().propagation(Propagation::Background);
    Step::from(Action::delete_with(job, options))
        .on_success(EventNote::normal(
            cron,
            "SuccessfulDelete",
            "Deleted job {}",
        ))
        .on_failure(EventNote::warning(cron, "FailedDelete", "Deleted job: {}"))
}

/// Starts the Job that is due, if any, and requeues for the next scheduled time.
fn start(
    observed: &Observed,
    spec: &CronJobSpec,
    status: &mut CronJobStatus,
    now: Timestamp,
    plan: &mut Plan,
) {
    let cron = &*observed.cron;
    let zone = match zone_of(observed) {
        Ok(zone) => zone,
        Err(name) => {
            let message = format!("invalid timeZone: \"{name}\": unknown time zone {name}");
            plan.events
                .push(EventNote::warning(cron, "UnknownTimeZone", message));
            return;
        }
    };
    let schedule = match Schedule::parse(&spec.schedule) {
        Ok(schedule) => schedule,
        Err(error) => {
            let message = format!("unparseable schedule: \"{}\" : {error}", spec.schedule);
            plan.events
                .push(EventNote::warning(cron, "UnparseableSchedule", message));
            return;
        }
    };
    let Some(next) = schedule.next(now, &zone) else {
        let message = format!(
            "invalid schedule: {} : time difference between two schedules is less than 1 second",
            spec.schedule
        );
        plan.events
            .push(EventNote::warning(cron, "InvalidSchedule", message));
        return;
    };
    let due = last_due(observed, &schedule, &zone, now, plan);
    // An `@every` interval counts from the last run, not from this reconcile.
    let last = due
        .or(seen_to(observed, now))
        .filter(|_| matches!(schedule, Schedule::Every(_)));
    let next = last
        .and_then(|last| schedule.next(last, &zone))
        .unwrap_or(next);
    plan.requeue_within(pods::until(now, next) + std::time::Duration::from_millis(100));
    let Some(due) = due else { return };
    let name = job_name(cron, due);
    let last = status.last_schedule_time.as_ref();
    if last.is_some_and(|last| last.0 >= due && is_credible(last.0, now))
        || observed.taken.contains(&name)
    {
        return;
    }
    let mut jobs = observed.jobs.iter();
    if jobs.any(|job| owner::name(&job.metadata) == name) {
        // The Job was created, but writing `lastScheduleTime` failed.
        status.last_schedule_time = Some(Time(due));
        return;
    }
    let deadline = spec
        .starting_deadline_seconds
        .map(SignedDuration::from_secs);
    if deadline.is_some_and(|deadline| now.duration_since(due) > deadline) {
        let message = format!(
            "Missed scheduled time to start a job: {}",
            due.strftime("%a, %d %b %Y %H:%M:%S +0000")
        );
        plan.events
            .push(EventNote::warning(cron, "MissSchedule", message));
        return;
    }
    let active = status
        .active
        .as_ref()
        .is_some_and(|active| !active.is_empty());
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if active => {
            let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
            plan.events
                .push(EventNote::normal(cron, "JobAlreadyActive", message));
            return;
        }
        Some("Replace") => replace_active(observed, status, plan),
        _ => {}
    }
    let job = new_job(cron, spec, name, due, zone);
    plan.push(
        Step::from(Action::create(&job))
            .only_while(cron)
            .on_success(EventNote::normal(
                cron,
                "SuccessfulCreate",
                "Created job {}",
            ))
            .on_failure(EventNote::warning(
                cron,
                "FailedCreate",
                "Error creating job: {}",
            )),
    );
    // Written only after the Job exists, so a failed creation is retried.
    plan.push(Action::write_status::<CronJob>(
        &ObjectKey::of(&cron.metadata),
        WriteMode::Put,
        json!({"status": {"lastScheduleTime": Time(due)}}),
    ));
}

fn replace_active(observed: &Observed, status: &mut CronJobStatus, plan: &mut Plan) {
    let active = status.active.take().unwrap_or_default();
    for job in &observed.jobs {
        if active
            .iter()
            .any(|reference| reference.uid == job.metadata.uid)
        {
            plan.push(delete(observed, job));
        }
    }
    status.active = Some(Vec::new());
}

/// The CronJob's own zone, or else the cluster's.
fn zone_of(observed: &Observed) -> Result<TimeZone, String> {
    let own = observed.cron.spec.time_zone.as_deref();
    match own.or(observed.cluster_zone.as_deref()) {
        // These need no time zone database.
        None | Some("UTC" | "Etc/UTC") => Ok(TimeZone::UTC),
        Some(name) => TimeZone::get(name).map_err(|_| name.to_owned()),
    }
}

/// A time far in the future was recorded under a wrong clock, and must not stop the schedule until that day comes.
fn is_credible(recorded: Timestamp, now: Timestamp) -> bool {
    recorded.duration_since(now) <= SignedDuration::from_hours(24)
}

/// Whether the last run, or else the creation, lies far in the future.
fn is_set_back(cron: &CronJob, now: Timestamp) -> bool {
    let status = cron.status.as_ref();
    let last = status.and_then(|status| status.last_schedule_time.as_ref());
    last.or(cron.metadata.creation_timestamp.as_ref())
        .is_some_and(|recorded| !is_credible(recorded.0, now))
}

/// The time up to which the schedule has been handled.
fn seen_to(observed: &Observed, now: Timestamp) -> Option<Timestamp> {
    let cron = &*observed.cron;
    let last = cron
        .status
        .as_ref()
        .and_then(|status| status.last_schedule_time.clone())
        .filter(|last| is_credible(last.0, now));
    let mut since = last.or(cron.metadata.creation_timestamp.clone())?.0;
    if !is_credible(since, now) {
        // It was created under a clock that was ahead, unless this clock shows a time that cannot be.
        since = sampan_util::clock::first_release().try_into().ok()?;
    }
    let edited = observed.edited.filter(|edited| is_credible(*edited, now));
    Some(edited.map_or(since, |edited| since.max(edited)))
}

/// The most recent scheduled time that is due and not yet handled.
fn last_due(
    observed: &Observed,
    schedule: &Schedule,
    zone: &TimeZone,
    now: Timestamp,
    plan: &mut Plan,
) -> Option<Timestamp> {
    let cron = &*observed.cron;
    let since = seen_to(observed, now)?;
    let deadline = cron
        .spec
        .starting_deadline_seconds
        .map(SignedDuration::from_secs);
    let after_step = is_set_back(cron, now).then_some(DEADLINE_AFTER_STEP_BACK);
    let deadline = deadline.into_iter().chain(after_step).min();
    // An `@every` interval continues from the last start, regardless of the deadline.
    let deadline = deadline.filter(|_| !matches!(schedule, Schedule::Every(_)));
    let horizon = deadline.and_then(|deadline| now.checked_sub(deadline).ok());
    let mut at = horizon.map_or(since, |horizon| since.max(horizon));
    let mut due = None;
    let mut missed = 0;
    while let Some(next) = schedule.next(at, zone).filter(|next| *next <= now) {
        missed += 1;
        if missed > MANY_MISSED {
            let message = "too many missed start times. Set or decrease \
                 .spec.startingDeadlineSeconds or check clock skew";
            plan.events
                .push(EventNote::warning(cron, "TooManyMissedTimes", message));
            // Far behind: skip to the last scheduled time before now.
            return schedule.last_before(at, now, zone);
        }
        due = Some(next);
        at = next;
    }
    due
}

/// The name is derived from the scheduled time, so that a Job is never started twice.
fn job_name(cron: &CronJob, due: Timestamp) -> String {
    let minutes = due.as_second().div_euclid(60);
    format!("{}-{minutes}", owner::name(&cron.metadata))
}

fn new_job(
    cron: &CronJob,
    spec: &CronJobSpec,
    name: String,
    due: Timestamp,
    zone: TimeZone,
) -> Job {
    let template = spec.job_template.metadata.clone().unwrap_or_default();
    let mut annotations = template.annotations.unwrap_or_default();
    let at = due
        .to_zoned(zone)
        .strftime("%Y-%m-%dT%H:%M:%S%:z")
        .to_string();
    annotations.insert(SCHEDULED_AT.to_owned(), at.replace("+00:00", "Z"));
    Job {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: cron.metadata.namespace.clone(),
            labels: template.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![owner::controller_reference(cron)]),
            ..ObjectMeta::default()
        },
        spec: spec.job_template.spec.clone(),
        status: None,
    }
}

#[cfg(test)]
mod tests;
