//! The status of a Job, whichever controller writes it.

use std::collections::BTreeSet;

use serde_json::Value;

use super::job::{count_indexes, holds, index_interval, is_indexed};
use super::non_negative_member;
use crate::field::{ErrorList, Path};
use crate::meta::{at, boolean, get, integer, items, text};

const STATUS: Path<'static> = Path::new("status");

pub(crate) fn status(new: &Value, old: &Value, errors: &mut ErrorList) {
    let path = Path::new("status");
    let status = get(new, "status");
    for key in ["active", "succeeded", "failed", "ready", "terminating"] {
        non_negative_member(status, key, &path, errors);
    }
    let conditions = path.child("conditions");
    let mut against = |bad: bool, why: &str| {
        if bad {
            errors.add(crate::field::ErrorKind::Invalid, &conditions, None, why);
        }
    };
    let is = |kind: &str| holds(new, kind, "True");
    let was = |kind: &str| holds(old, kind, "True");
    let (complete, failed) = (is("Complete"), is("Failed"));
    let (target, criteria) = (is("FailureTarget"), is("SuccessCriteriaMet"));
    against(
        complete && failed,
        "cannot set Complete=True and Failed=true conditions",
    );
    against(
        complete && target,
        "cannot set Complete=True and FailureTarget=true conditions",
    );
    let newly = |kind: &str| is(kind) && !was(kind);
    against(
        newly("Failed") && !target,
        "cannot set Failed=True condition without the FailureTarget=true condition",
    );
    against(
        complete && !criteria,
        "cannot set Complete=True condition without the SuccessCriteriaMet=true condition",
    );
    against(
        criteria && failed,
        "cannot set SuccessCriteriaMet=True and Failed=true conditions",
    );
    against(
        criteria && target,
        "cannot set SuccessCriteriaMet=True and FailureTarget=true conditions",
    );
    for kind in ["Failed", "Complete", "FailureTarget"] {
        against(
            was(kind) && !is(kind),
            &format!("cannot disable the terminal {kind}=True condition"),
        );
    }
    against(
        was("SuccessCriteriaMet") && !criteria,
        "cannot disable the SuccessCriteriaMet=True condition",
    );
    against(
        complete && !criteria && !at(new, &["spec", "successPolicy"]).is_null(),
        "cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True",
    );
    unsettled(status, complete || failed, errors);
    indexes(new, old, errors);
    counts(new, old, errors);
    job_times(new, old, errors);
}

fn job_times(new: &Value, old: &Value, errors: &mut ErrorList) {
    let path = Path::new("status");
    let (status, before) = (get(new, "status"), get(old, "status"));
    let complete = holds(new, "Complete", "True");
    let finished = complete || holds(new, "Failed", "True");
    let suspended = boolean(new, &["spec", "suspend"]);
    let completion = path.child("completionTime");
    let (start, end) = (get(status, "startTime"), get(status, "completionTime"));
    if !end.is_null() && !complete {
        let why = "cannot set completionTime when there is no Complete=True condition";
        errors.invalid(&completion, end.clone(), why);
    }
    if end.is_null() && complete {
        errors.required(&completion, "completionTime is required for Complete jobs");
    }
    if let (Some(start), Some(end)) = (start.as_str(), end.as_str())
        && end < start
    {
        errors.invalid(&completion, end, "must be equal to or after `startTime`");
    }
    let ended = get(before, "completionTime");
    if !end.is_null() && !ended.is_null() {
        super::immutable(end, ended, &completion, errors);
    }
    let active = integer(status, &["active"]).unwrap_or(0);
    if active > 0 && finished {
        errors.invalid(
            &path.child("active"),
            active,
            "active>0 is invalid for finished job",
        );
    }
    // A Job with zero completions can finish without starting.
    let has_work = integer(new, &["spec", "completions"]) != Some(0);
    if start.is_null() && finished && (has_work || !suspended) {
        errors.required(
            &path.child("startTime"),
            "startTime is required for finished job",
        );
    }
    if let Some(ready) = integer(status, &["ready"])
        && ready > active
    {
        let why = "cannot set more ready pods than active";
        errors.invalid(&path.child("ready"), ready, why);
    }
    let started = get(before, "startTime");
    // A resumed Job gets a new start time.
    let resumes = holds(old, "Suspended", "True") && holds(new, "Suspended", "False");
    if !started.is_null() && started != start && !suspended && !resumes {
        let why = "field is immutable for unsuspended job once set";
        errors.invalid(&path.child("startTime"), start.clone(), why);
    }
}

/// The counters of finished pods must not decrease.
fn counts(new: &Value, old: &Value, errors: &mut ErrorList) {
    let spec = get(new, "spec");
    // An elastic Job may scale down, and lose indexes that had succeeded.
    let is_elastic = is_indexed(spec) && get(spec, "completions") == get(spec, "parallelism");
    for key in ["failed", "succeeded"] {
        let [now, before] = [new, old].map(|job| integer(job, &["status", key]).unwrap_or(0));
        if now < before && !(is_elastic && key == "succeeded") {
            errors.invalid(
                &STATUS.child(key),
                now,
                format!("cannot decrease the {key} counter"),
            );
        }
    }
}

fn unsettled(status: &Value, finished: bool, errors: &mut ErrorList) {
    let (path, uncounted) = (
        STATUS.child("uncountedTerminatedPods"),
        get(status, "uncountedTerminatedPods"),
    );
    let mut seen = BTreeSet::new();
    for list in ["succeeded", "failed"] {
        let path = path.child(list);
        for (index, pod) in items(uncounted, &[list])
            .iter()
            .filter_map(Value::as_str)
            .enumerate()
        {
            let is_new = seen.insert(pod);
            if pod.is_empty() {
                errors.invalid(&path.index(index), pod, "must not be empty");
            } else if !is_new {
                errors.duplicate(&path.index(index), pod);
            }
        }
    }
    if finished && !seen.is_empty() {
        errors.invalid(&path, uncounted.clone(), "must be empty for finished job");
    }
    if finished && let Some(count @ 1..) = integer(status, &["terminating"]) {
        errors.invalid(
            &STATUS.child("terminating"),
            count,
            "terminating>0 is invalid for finished job",
        );
    }
}

/// Only changed values are validated: `completions` may have changed since they were written.
fn indexes(new: &Value, old: &Value, errors: &mut ErrorList) {
    const KEYS: [&str; 2] = ["completedIndexes", "failedIndexes"];
    let spec = get(new, "spec");
    let completions = integer(spec, &["completions"]);
    let per_index = !get(spec, "backoffLimitPerIndex").is_null();
    let changed = KEYS.map(|key| {
        let now = at(new, &["status", key]);
        now.as_str().filter(|_| now != at(old, &["status", key]))
    });
    for (key, list) in KEYS
        .iter()
        .zip([changed[0], changed[1].filter(|_| per_index)])
    {
        if let Some((list, completions)) = list.zip(completions)
            && let Err(why) = count_indexes(list, completions)
        {
            errors.invalid(
                &STATUS.child(key),
                list,
                format!("error parsing {key}: {why}"),
            );
        }
    }
    let [completed, failed] = KEYS.map(|key| text(new, &["status", key]));
    if changed[0].is_some() && !is_indexed(spec) {
        let why = "cannot set non-empty completedIndexes when non-indexed completion mode";
        errors.invalid(&STATUS.child(KEYS[0]), completed, why);
    }
    if changed[1].is_some() && !per_index {
        let why = "cannot set non-null failedIndexes when backoffLimitPerIndex is null";
        errors.invalid(&STATUS.child(KEYS[1]), failed, why);
    }
    if changed != [None, None]
        && let Some(index) = completions.and_then(|all| first_common(completed, failed, all))
    {
        let why = format!("failedIndexes and completedIndexes overlap at index: {index}");
        errors.invalid(&STATUS.child(KEYS[1]), failed, why);
    }
}

fn first_common(one: &str, other: &str, completions: i64) -> Option<i64> {
    let [one, other] = [one, other].map(|list| {
        let intervals = list
            .split(',')
            .flat_map(|part| index_interval(part, completions));
        intervals.collect::<Vec<_>>()
    });
    one.iter().find_map(|&(low, high)| {
        let &(next, _) = other.get(other.partition_point(|&(_, end)| end < low))?;
        (next <= high).then_some(low.max(next))
    })
}
