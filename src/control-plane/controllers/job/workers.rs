//! Creates and deletes the pods of a running Job.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{
    Container, EnvVar, EnvVarSource, ObjectFieldSelector, Pod, PodSpec,
};
use sampan_client::runtime::Plan;

use super::indexes::{ANNOTATION, Indexes, index_of, inherited};
use super::policy::FailureAction;
use super::tally::{
    INDEX_FAILURES, INDEX_IGNORED, Tally, completions, creation_delay, delay_after, finish_time,
    has_valid_index, is_failed, reaction,
};
use super::{FINALIZER, JobSync, has_finalizer, release};
use crate::{owner, pods};

/// Max pods created or deleted in one reconcile.
const MAX_PODS_PER_SYNC: usize = 500;
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";

fn size(count: i32) -> usize {
    usize::try_from(count).unwrap_or(0)
}

/// Plans creations or deletions, never both: a deletion must be observed first.
pub(crate) fn manage(case: &JobSync<'_>, tally: &Tally, plan: &mut Plan) {
    if case.is_suspended() {
        dismiss(case, &tally.active, plan);
        return;
    }
    let active = tally.active_count();
    let wanted = match case.spec.completions {
        None if tally.succeeded > 0 => active,
        None => case.parallelism(),
        Some(completions) => (completions - tally.succeeded)
            .min(case.parallelism())
            .max(0),
    };
    let mut surplus = surplus(case, &tally.active, size(active - wanted));
    if !surplus.is_empty() {
        surplus.truncate(MAX_PODS_PER_SYNC);
        dismiss(case, &surplus, plan);
        return;
    }
    let leaving = if case.replaces_only_failed() {
        tally.terminating
    } else {
        0
    };
    let missing = size(wanted - leaving - active);
    if missing > 0 {
        let most = pods::max_per_plan(&case.spec.template, MAX_PODS_PER_SYNC);
        create(case, tally, missing.min(most), plan);
    }
}

/// Deletes all active pods of a finished Job. Those of a failed Job are counted once their deletion is observed; those
/// of a successful one were no longer needed.
pub(crate) fn remove_all(case: &JobSync<'_>, tally: &Tally, has_succeeded: bool, plan: &mut Plan) {
    if has_succeeded {
        dismiss(case, &tally.active, plan);
    } else {
        remove(case, &tally.active, plan);
    }
}

/// Deletes surplus pods. They have not failed, so their finalizer is removed first and they are not counted.
fn dismiss(case: &JobSync<'_>, pods: &[Arc<Pod>], plan: &mut Plan) {
    for pod in pods.iter().filter(|pod| has_finalizer(pod)) {
        plan.push(release(pod));
    }
    remove(case, pods, plan);
}

fn remove(case: &JobSync<'_>, pods: &[Arc<Pod>], plan: &mut Plan) {
    for pod in pods {
        plan.push(pods::delete_for(pod, case.job));
    }
}

/// Pods with invalid or duplicate indexes, then others in deletion order until there are `at_least`.
fn surplus(case: &JobSync<'_>, active: &[Arc<Pod>], at_least: usize) -> Vec<Arc<Pod>> {
    let order = |pods: &mut Vec<Arc<Pod>>| {
        let nobody = HashMap::new();
        pods.sort_by(|a, b| pods::deletion_order(a, b, &nobody, case.now));
    };
    let mut gone = Vec::new();
    let mut rest = Vec::new();
    if case.is_indexed() {
        let mut by_index: BTreeMap<i32, Vec<Arc<Pod>>> = BTreeMap::new();
        for pod in active {
            match index_of(pod).filter(|_| has_valid_index(case, pod)) {
                Some(index) => by_index.entry(index).or_default().push(Arc::clone(pod)),
                None => gone.push(Arc::clone(pod)),
            }
        }
        for mut pods in by_index.into_values() {
            order(&mut pods);
            rest.extend(pods.pop());
            gone.extend(pods);
        }
    } else {
        rest = active.to_vec();
    }
    order(&mut rest);
    let more = at_least.saturating_sub(gone.len());
    gone.extend(rest.into_iter().take(more));
    gone
}

fn create(case: &JobSync<'_>, tally: &Tally, count: usize, plan: &mut Plan) {
    if case.spec.backoff_limit_per_index.is_none() {
        let delay = creation_delay(case);
        if !delay.is_zero() {
            plan.requeue_within(delay);
            return;
        }
    }
    let pods: Vec<Pod> = if case.is_indexed() {
        let indexes = pending_indexes(case, tally, count);
        let replaced = replaced_by_index(case, tally);
        let (ready, delay) = ready_indexes(case, indexes, &replaced);
        if let Some(delay) = delay {
            plan.requeue_within(delay);
        }
        ready
            .into_iter()
            .map(|index| indexed_pod(case, index, replaced.get(&index)))
            .collect()
    } else {
        vec![plain_pod(case); count]
    };
    for pod in &pods {
        plan.push(pods::create_for(pod, case.job));
    }
}

/// The lowest indexes that still need a pod.
fn pending_indexes(case: &JobSync<'_>, tally: &Tally, count: usize) -> Vec<i32> {
    let mut taken = tally.succeeded_indexes.clone();
    let active: Indexes = tally
        .active
        .iter()
        .filter_map(|pod| index_of(pod))
        .collect();
    taken.extend(&active);
    if case.replaces_only_failed() {
        let leaving = case.pods.iter().filter(|pod| pods::is_terminating(pod));
        taken.extend(&leaving.filter_map(|pod| index_of(pod)).collect());
    }
    if let Some(failed) = &tally.failed_indexes {
        taken.extend(failed);
    }
    taken.free(completions(case)).take(count).collect()
}

/// For each index without an active pod, the failed pod whose failure counts the replacement inherits. It keeps its
/// finalizer until the replacement exists.
pub(crate) fn replaced_by_index(case: &JobSync<'_>, tally: &Tally) -> BTreeMap<i32, Arc<Pod>> {
    let mut replaced: BTreeMap<i32, Arc<Pod>> = BTreeMap::new();
    let Some(failed_indexes) = &tally.failed_indexes else {
        return replaced;
    };
    let active: Indexes = tally
        .active
        .iter()
        .filter_map(|pod| index_of(pod))
        .collect();
    let failures =
        |pod: &Pod| inherited(pod, INDEX_FAILURES).saturating_add(inherited(pod, INDEX_IGNORED));
    for pod in &case.pods {
        if !has_finalizer(pod) || !is_failed(case, pod) || !has_valid_index(case, pod) {
            continue;
        }
        let Some(index) = index_of(pod) else { continue };
        if tally.succeeded_indexes.has(index) || failed_indexes.has(index) || active.has(index) {
            continue;
        }
        let newer = |known: &Arc<Pod>| {
            failures(pod) >= failures(known) && finish_time(pod) >= finish_time(known)
        };
        if replaced.get(&index).is_none_or(newer) {
            replaced.insert(index, Arc::clone(pod));
        }
    }
    replaced
}

/// The indexes whose back-off has expired, and the time until the next one expires.
fn ready_indexes(
    case: &JobSync<'_>,
    indexes: Vec<i32>,
    replaced: &BTreeMap<i32, Arc<Pod>>,
) -> (Vec<i32>, Option<Duration>) {
    let delay = |index: &i32| -> Duration {
        let Some(pod) = replaced.get(index) else {
            return Duration::ZERO;
        };
        let failures = inherited(pod, INDEX_FAILURES).saturating_add(inherited(pod, INDEX_IGNORED));
        delay_after(
            u32::try_from(failures).unwrap_or(0) + 1,
            finish_time(pod),
            case.now,
        )
    };
    let first = indexes
        .iter()
        .map(delay)
        .filter(|delay| !delay.is_zero())
        .min();
    let ready = indexes.into_iter().filter(|index| delay(index).is_zero());
    (ready.collect(), first)
}

fn plain_pod(case: &JobSync<'_>) -> Pod {
    let mut pod = pods::from_template(&case.spec.template, case.job);
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|name| name == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
    }
    pod
}

fn indexed_pod(case: &JobSync<'_>, index: i32, replaced: Option<&Arc<Pod>>) -> Pod {
    let mut pod = plain_pod(case);
    let name = owner::name(&case.job.metadata);
    let tail = format!("-{index}-");
    // Names made from a prefix longer than this would be cut.
    let head = name
        .get(..58usize.saturating_sub(tail.len()))
        .unwrap_or(name);
    pod.metadata.generate_name = Some(format!("{head}{tail}"));
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(ANNOTATION.to_owned(), index.to_string());
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(ANNOTATION.to_owned(), index.to_string());
    if case.spec.backoff_limit_per_index.is_some() {
        let (failures, ignored) = counts_after(case, replaced);
        annotations.insert(INDEX_FAILURES.to_owned(), failures.to_string());
        if ignored > 0 {
            annotations.insert(INDEX_IGNORED.to_owned(), ignored.to_string());
        }
    }
    if let Some(spec) = &mut pod.spec {
        spec.hostname = Some(format!("{name}-{index}"));
        add_index_variable(spec);
    }
    pod
}

/// The counts that a pod inherits from the failed one it replaces.
fn counts_after(case: &JobSync<'_>, replaced: Option<&Arc<Pod>>) -> (i32, i32) {
    let Some(pod) = replaced else { return (0, 0) };
    let (failures, ignored) = (
        inherited(pod, INDEX_FAILURES),
        inherited(pod, INDEX_IGNORED),
    );
    match reaction(case, pod) {
        FailureAction::Ignore => (failures, ignored.saturating_add(1)),
        _ => (failures.saturating_add(1), ignored),
    }
}

fn add_index_variable(spec: &mut PodSpec) {
    let add = |container: &mut Container| {
        let variables = container.env.get_or_insert_default();
        if variables
            .iter()
            .any(|variable| variable.name == INDEX_VARIABLE)
        {
            return;
        }
        variables.push(EnvVar {
            name: INDEX_VARIABLE.to_owned(),
            value: None,
            value_from: Some(EnvVarSource {
                field_ref: Some(ObjectFieldSelector {
                    field_path: format!("metadata.labels['{ANNOTATION}']"),
                    api_version: None,
                }),
                ..EnvVarSource::default()
            }),
        });
    };
    spec.init_containers.iter_mut().flatten().for_each(add);
    spec.containers.iter_mut().for_each(add);
}
