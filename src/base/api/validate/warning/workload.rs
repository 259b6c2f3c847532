//! Warnings about pods and workloads.

use serde_json::Value;

use super::SPEC;
use super::pod::pod_spec;
use crate::field::Path;
use crate::meta::{at, get, integer, items, text};
use crate::names;

/// Pod updates get no warnings, as they mostly come from controllers.
pub(crate) fn pod(pod: &Value, old: &Value) -> Vec<String> {
    let mut said = Vec::new();
    if old.is_null() {
        unusual_name(pod, "the Pod's hostname", &mut said);
        pod_spec(pod, &Path::ROOT, &mut said);
    }
    said
}

pub(crate) fn pod_as_sent(pod: &Value) -> Vec<String> {
    let mut said = Vec::new();
    super::pod::app_armor(pod, &Path::new("metadata.annotations"), &mut said);
    said
}

/// Warns if the name is not a DNS label, as pod names and hostnames derive from it.
fn unusual_name(object: &Value, used_in: &str, said: &mut Vec<String>) {
    let faults = names::dns1123_label(text(object, &["metadata", "name"]));
    if !faults.is_empty() {
        said.push(format!(
            "metadata.name: this is used in {used_in}, which can result in surprising behavior; a DNS label is recommended: [{}]",
            faults.join(" ")
        ));
    }
}

const POD_NAMES: &str = "Pod names and hostnames";

/// Whether the object is new or its generation has changed.
fn is_changed(object: &Value, old: &Value) -> bool {
    let generation = ["metadata", "generation"];
    old.is_null() || at(object, &generation) != at(old, &generation)
}

fn template(object: &Value, said: &mut Vec<String>) {
    let path = SPEC.child("template");
    pod_spec(at(object, &["spec", "template"]), &path, said);
}

/// Also used for ReplicaSets.
pub(crate) fn deployment(object: &Value, old: &Value) -> Vec<String> {
    let mut said = Vec::new();
    if old.is_null() {
        unusual_name(object, POD_NAMES, &mut said);
    }
    if is_changed(object, old) {
        template(object, &mut said);
    }
    said
}

/// As upstream, the warnings for an update are about the old template.
pub(crate) fn replication_controller(object: &Value, old: &Value) -> Vec<String> {
    if old.is_null() {
        return deployment(object, old);
    }
    let mut said = Vec::new();
    if is_changed(object, old) {
        template(old, &mut said);
    }
    said
}

pub(crate) fn daemon_set(set: &Value, old: &Value) -> Vec<String> {
    let mut said = Vec::new();
    let path = ["spec", "template"];
    if old.is_null() || at(set, &path) != at(old, &path) {
        template(set, &mut said);
    }
    said
}

pub(crate) fn pod_template(object: &Value, old: &Value) -> Vec<String> {
    let mut said = Vec::new();
    if is_changed(object, old) {
        let path = Path::new("template");
        pod_spec(get(object, "template"), &path, &mut said);
    }
    said
}

pub(crate) fn stateful_set(set: &Value, old: &Value) -> Vec<String> {
    let mut said = Vec::new();
    if is_changed(set, old) {
        template(set, &mut said);
    }
    let claims = SPEC.child("volumeClaimTemplates");
    let list = items(set, &["spec", "volumeClaimTemplates"]);
    for (index, claim) in list.iter().enumerate() {
        let at = claims.index(index);
        let path = if old.is_null() { at } else { at.child("Spec") };
        super::claim_spec(get(claim, "spec"), &path, &mut said);
    }
    if integer(set, &["spec", "revisionHistoryLimit"]).is_some_and(|limit| limit < 0) {
        said.push("spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended".to_owned());
    }
    said
}

fn job_spec(spec: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    let number = |key: &str| integer(spec, &[key]).unwrap_or(0);
    if text(spec, &["completionMode"]) == "Indexed"
        && number("completions") > 100_000
        && number("parallelism") > 10_000
    {
        said.push(format!("{path}: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, Kubernetes might not be able to track completedIndexes when a big number of indexes fail"));
    }
    pod_spec(get(spec, "template"), &path.child("template"), said);
}

pub(crate) fn job(job: &Value, old: &Value) -> Vec<String> {
    let mut said = Vec::new();
    if old.is_null() {
        unusual_name(job, POD_NAMES, &mut said);
    }
    if is_changed(job, old) {
        job_spec(get(job, "spec"), &SPEC, &mut said);
    }
    said
}

pub(crate) fn cron_job(job: &Value, old: &Value) -> Vec<String> {
    let mut said = Vec::new();
    if old.is_null() {
        unusual_name(job, POD_NAMES, &mut said);
    }
    if is_changed(job, old) {
        let path = Path::new("spec.jobTemplate.spec");
        job_spec(at(job, &["spec", "jobTemplate", "spec"]), &path, &mut said);
    }
    if !old.is_null() && text(job, &["spec", "schedule"]).contains("TZ") {
        said.push("cannot use TZ or CRON_TZ in spec.spec.schedule, use timeZone instead, see https://kubernetes.io/docs/concepts/workloads/controllers/cron-jobs/ for more details".to_owned());
    }
    said
}
