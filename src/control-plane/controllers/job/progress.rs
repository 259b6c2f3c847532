//! One reconcile of an unfinished Job: manages its pods, counts them and updates the status.

use std::collections::HashSet;
use std::sync::Arc;

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_client::ObjectKey;
use sampan_client::json::nonzero;
use sampan_client::runtime::{Action, EventNote, Plan};
use sampan_reasons::job::LAST_EXIT;

use super::policy::FailureAction;
use super::tally::{Tally, has_valid_index, is_failed, is_succeeded, reaction};
use super::verdict::{self, Verdict};
use super::{JobSync, has_finalizer, release, workers};
use crate::owner;

/// Max pods counted in one reconcile, and max uncounted UIDs in the status.
const MAX_UNCOUNTED: usize = 500;

pub(super) fn advance(case: &JobSync<'_>, plan: &mut Plan) {
    let tally = Tally::of(case);
    let before = plan.actions.len();
    let mut verdict = verdict::decide(case, &tally);
    if let Some(verdict) = &verdict {
        workers::remove_all(case, &tally, verdict.success, plan);
    } else {
        if !case.is_deleting() {
            workers::manage(case, &tally, plan);
        }
        verdict = verdict::completed(case, &tally);
        if let Some(deadline) = verdict::deadline(case) {
            plan.requeue_within(crate::pods::until(case.now, deadline));
        }
    }
    // Write the status first, so that it records the start time even if pod creation fails.
    let work = plan.actions.split_off(before);
    let mut status = case.status.clone();
    let counted = count_ended(case, &tally, verdict.as_ref(), &mut status);
    describe(case, &tally, &mut status, plan);
    if let Some(verdict) = &verdict {
        if !verdict.success && verdict::find(&status, verdict.interim()).is_none() {
            let exit = tally.active.iter().find_map(|pod| last_failure(pod));
            let note = exit.map(|exit| EventNote::warning(case.job, LAST_EXIT, exit));
            plan.events.extend(note);
        }
        announce(case, verdict, &mut status);
        if verdict::is_settled(case, &tally) {
            end(case, verdict, &mut status, plan);
        }
    } else if !case.is_deleting() {
        note_suspension(case, &mut status, plan);
    }
    let key = ObjectKey::of(&case.job.metadata);
    let write = Action::replace_status::<Job, _>(&key, &case.job.status, &status);
    if let Some(write) = write {
        plan.push(write);
    }
    // Remove finalizers only after the pods' UIDs are in the status.
    for pod in counted {
        plan.push(release(&pod));
    }
    plan.actions.extend(work);
}

/// How a container of the pod last failed. With `restartPolicy: OnFailure` that is lost when the pod is deleted.
fn last_failure(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    let init = status.init_container_statuses.iter().flatten();
    let mut containers = init.chain(status.container_statuses.iter().flatten());
    containers.find_map(|container| {
        let mut states = container.state.iter().chain(&container.last_state);
        let exit = states.find_map(|state| state.terminated.as_ref())?;
        let name = &container.name;
        if exit.reason.as_deref() == Some("OOMKilled") {
            return Some(format!("container {name} was OOM-killed"));
        }
        let code = exit.exit_code;
        (code != 0).then(|| format!("container {name} exited with code {code}"))
    })
}

/// Adds the UIDs of finished pods to the status; returns the pods whose finalizer can then be removed.
fn count_ended(
    case: &JobSync<'_>,
    tally: &Tally,
    verdict: Option<&Verdict>,
    status: &mut JobStatus,
) -> Vec<Arc<Pod>> {
    let mut succeeded = tally.pending_succeeded.clone();
    let mut failed = tally.pending_failed.clone();
    let mut indexes = tally.recorded_indexes.clone();
    let mut counted = Vec::new();
    let replaced = workers::replaced_by_index(case, tally);
    let held_back = replaced.values().map(|pod| owner::uid(&pod.metadata));
    let held_back: HashSet<&str> = held_back.collect();
    let everything_goes = case.is_deleting() || verdict.is_some();
    for pod in case.pods.iter().filter(|pod| has_finalizer(pod)) {
        let uid = owner::uid(&pod.metadata);
        let is_held = held_back.contains(uid);
        let has_failed = is_failed(case, pod);
        let may_go = everything_goes || is_succeeded(pod) || (has_failed && !is_held);
        // Pods deleted in this reconcile are counted once their deletion is observed.
        let is_leaving_now = verdict.is_some() && crate::pods::is_active(pod);
        if !may_go || is_leaving_now {
            continue;
        }
        counted.push(Arc::clone(pod));
        let known = |uids: &[String]| uids.iter().any(|one| one == uid);
        let abandoned = verdict.is_some_and(|verdict| !verdict.success);
        if is_succeeded(pod) && !known(&failed) {
            if case.is_indexed() {
                let index = super::indexes::index_of(pod).filter(|_| has_valid_index(case, pod));
                // Of two pods with one index, the first to finish decides: the API rejects an index that is both
                // completed and failed.
                let lost = tally.failed_indexes.as_ref();
                let index = index.filter(|index| lost.is_none_or(|lost| !lost.has(*index)));
                index.into_iter().for_each(|index| indexes.insert(index));
            } else if !known(&succeeded) {
                succeeded.push(uid.to_owned());
            }
        } else if (has_failed || abandoned)
            && !known(&failed)
            && has_valid_index(case, pod)
            && reaction(case, pod) != FailureAction::Ignore
        {
            failed.push(uid.to_owned());
        }
        if counted.len().max(succeeded.len() + failed.len()) >= MAX_UNCOUNTED {
            break;
        }
    }
    let list = |uids: Vec<String>| (!uids.is_empty()).then_some(uids);
    status.uncounted_terminated_pods = Some(UncountedTerminatedPods {
        succeeded: list(succeeded),
        failed: list(failed),
    });
    status.failed = nonzero(tally.settled_failed);
    if case.is_indexed() {
        status.succeeded = nonzero(indexes.count());
        status.completed_indexes = Some(indexes.to_string()).filter(|text| !text.is_empty());
        status.failed_indexes = tally.failed_indexes.as_ref().map(ToString::to_string);
    } else {
        status.succeeded = nonzero(tally.settled_succeeded);
    }
    counted
}

/// Sets the active, ready and terminating counts and the start time.
fn describe(case: &JobSync<'_>, tally: &Tally, status: &mut JobStatus, plan: &mut Plan) {
    let ready = tally.active.iter().filter(|pod| crate::pods::is_ready(pod));
    status.active = nonzero(tally.active_count());
    status.ready = Some(i32::try_from(ready.count()).unwrap_or(i32::MAX));
    status.terminating = Some(tally.terminating);
    if status.start_time.is_none() && !case.is_suspended() {
        status.start_time = Some(Time(case.now));
        if let Some(seconds) = case.spec.active_deadline_seconds {
            plan.requeue_within(std::time::Duration::from_secs(seconds.unsigned_abs()));
        }
    }
}

fn condition(
    case: &JobSync<'_>,
    kind: &str,
    value: &str,
    reason: &str,
    message: &str,
) -> JobCondition {
    JobCondition {
        type_: kind.to_owned(),
        status: value.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(Time(case.now)),
        last_transition_time: Some(Time(case.now)),
    }
}

fn announce(case: &JobSync<'_>, verdict: &Verdict, status: &mut JobStatus) {
    if verdict::find(status, verdict.interim()).is_none() {
        let condition = condition(
            case,
            verdict.interim(),
            "True",
            &verdict.reason,
            &verdict.message,
        );
        status.conditions.get_or_insert_default().push(condition);
    }
}

fn end(case: &JobSync<'_>, verdict: &Verdict, status: &mut JobStatus, plan: &mut Plan) {
    let condition = condition(
        case,
        verdict.terminal(),
        "True",
        &verdict.reason,
        &verdict.message,
    );
    status.conditions.get_or_insert_default().push(condition);
    // A Job that finishes while suspended starts and ends now; one with zero completions never starts.
    if status.start_time.is_none() && case.spec.completions != Some(0) {
        status.start_time = Some(Time(case.now));
    }
    if verdict.success {
        status.completion_time = Some(Time(case.now));
        let completions = case.spec.completions;
        if completions.is_some_and(|wanted| status.succeeded.unwrap_or(0) > wanted) {
            let message = "Too many succeeded pods running after completion count reached";
            plan.events.push(EventNote::warning(
                case.job,
                "TooManySucceededPods",
                message,
            ));
        }
        plan.events
            .push(EventNote::normal(case.job, "Completed", "Job completed"));
    } else {
        // Event reasons must be static strings, and there are only a few.
        let reason = match verdict.reason.as_str() {
            "DeadlineExceeded" => "DeadlineExceeded",
            "PodFailurePolicy" => "PodFailurePolicy",
            "MaxFailedIndexesExceeded" => "MaxFailedIndexesExceeded",
            "FailedIndexes" => "FailedIndexes",
            _ => "BackoffLimitExceeded",
        };
        plan.events.push(EventNote::warning(
            case.job,
            reason,
            verdict.message.clone(),
        ));
    }
}

fn note_suspension(case: &JobSync<'_>, status: &mut JobStatus, plan: &mut Plan) {
    let suspended = case.is_suspended();
    let conditions = status.conditions.get_or_insert_default();
    let known = conditions.iter().position(|one| one.type_ == "Suspended");
    let (value, reason, message, event) = if suspended {
        ("True", "JobSuspended", "Job suspended", "Suspended")
    } else {
        ("False", "JobResumed", "Job resumed", "Resumed")
    };
    let is_so = known.map(|at| conditions[at].status == value);
    // A Job that was never suspended has no `Suspended` condition.
    if is_so.unwrap_or(!suspended) {
        status.conditions = status.conditions.take().filter(|list| !list.is_empty());
        return;
    }
    let new = condition(case, "Suspended", value, reason, message);
    match known {
        Some(at) => conditions[at] = new,
        None => conditions.push(new),
    }
    // `activeDeadlineSeconds` applies to continuous running time.
    status.start_time = (!suspended).then_some(Time(case.now));
    plan.events
        .push(EventNote::normal(case.job, event, message));
}
