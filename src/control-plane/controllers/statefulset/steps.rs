//! Plans a StatefulSet's next step. With `OrderedReady`, an ordinal is handled only when all earlier ones are
//! available.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec};
use k8s_openapi::api::core::v1::Pod;
use sampan_client::ObjectKey;
use sampan_client::runtime::{Action, EventNote, Plan, Step, WriteMode};
use serde_json::json;

use super::identity::{self, INDEX_LABEL, POD_NAME_LABEL};
use super::{StatefulSetSync, claims, revision_of};
use crate::deployment::scaled;
use crate::{owner, pods};

pub(super) fn is_rolling(spec: &StatefulSetSpec) -> bool {
    let strategy = spec.update_strategy.as_ref();
    let kind = strategy.and_then(|strategy| strategy.type_.as_deref());
    kind.unwrap_or("RollingUpdate") == "RollingUpdate"
}

/// Max steps in one reconcile, since users can request any number of replicas.
const MAX_STEPS_PER_SYNC: usize = 500;

/// A pod that the kubelet rejects fails at once, and so would its replacement, so it is retained until this age.
const MIN_POD_AGE: Duration = Duration::from_secs(5);

/// Whether to go on after a step.
#[derive(PartialEq, Eq)]
enum Flow {
    On,
    Stop,
}

pub(super) fn plan(scene: &StatefulSetSync<'_>, plan: &mut Plan) {
    let in_order = scene.spec.pod_management_policy.as_deref() != Some("Parallel");
    let before = plan.actions.len();
    // Below a partition, pods use the previous revision's template.
    let templates = (scene.spec, &scene.revisions.current.data);
    let most = LazyCell::new(|| pods::max_per_plan(&templates, MAX_STEPS_PER_SYNC));
    for ordinal in scene.ordinals() {
        let made = plan.actions.len() - before;
        let is_enough = made > 0 && made >= *most;
        if is_enough || replica(scene, ordinal, in_order, plan) == Flow::Stop {
            return;
        }
    }
    if condemned(scene, in_order, plan) == Flow::Stop {
        return;
    }
    if is_rolling(scene.spec) {
        update(scene, plan);
    }
}

fn pod_at<'a>(scene: &'a StatefulSetSync<'_>, ordinal: i32) -> Option<&'a Arc<Pod>> {
    let own = |pod: &Arc<Pod>| identity::ordinal_of(scene.set, pod);
    let place = scene.pods.binary_search_by_key(&Some(ordinal), own);
    place.ok().map(|place| &scene.pods[place])
}

/// Stops for `OrderedReady`, continues for `Parallel`.
fn wait(in_order: bool) -> Flow {
    if in_order { Flow::Stop } else { Flow::On }
}

fn replica(scene: &StatefulSetSync<'_>, ordinal: i32, in_order: bool, plan: &mut Plan) -> Flow {
    let Some(pod) = pod_at(scene, ordinal) else {
        if claims::provide(scene, ordinal, plan) {
            plan.push(create(scene, ordinal));
        }
        return wait(in_order);
    };
    if pods::is_finished(pod) && !owner::is_deleting(&pod.metadata) {
        match pods::age(pod, scene.now).filter(|age| *age < MIN_POD_AGE) {
            Some(age) => plan.requeue_within(MIN_POD_AGE - age),
            None => plan.push(delete(scene, pod)),
        }
        return wait(in_order);
    }
    if pods::phase(pod) == "Pending" {
        claims::create_missing(scene, ordinal, plan);
    }
    claims::settle(scene, ordinal, Some(&**pod), plan);
    plan.actions.extend(repair(pod, ordinal).map(Step::from));
    if owner::is_deleting(&pod.metadata) || !scene.is_available(pod) {
        return wait(in_order);
    }
    Flow::On
}

fn create(scene: &StatefulSetSync<'_>, ordinal: i32) -> Step {
    let set = scene.set;
    let name = owner::name(&set.metadata);
    let pod = identity::pod_for(scene, ordinal);
    let pod_name = identity::pod_name(set, ordinal);
    let done = format!("Create Pod {pod_name} in StatefulSet {name} successful");
    Step::from(Action::create(&pod))
        .only_while(set)
        .on_success(EventNote::normal(set, "SuccessfulCreate", done))
        .on_failure(creation_failed(set, &pod_name))
}

pub(super) fn creation_failed(set: &StatefulSet, pod: &str) -> EventNote {
    let name = owner::name(&set.metadata);
    let failed = format!("Create Pod {pod} in StatefulSet {name} failed error: {{}}");
    EventNote::warning(set, "FailedCreate", failed)
}

fn delete(scene: &StatefulSetSync<'_>, pod: &Pod) -> Step {
    let set = scene.set;
    let (name, pod_name) = (owner::name(&set.metadata), owner::name(&pod.metadata));
    let done = format!("Delete Pod {pod_name} in StatefulSet {name} successful");
    let failed = format!("Delete Pod {pod_name} in StatefulSet {name} failed error: {{}}");
    Step::from(Action::delete(pod))
        .on_success(EventNote::normal(set, "SuccessfulDelete", done))
        .on_failure(EventNote::warning(set, "FailedDelete", failed))
}

/// A pod that was adopted may lack the labels with its name and ordinal.
fn repair(pod: &Pod, ordinal: i32) -> Option<Action> {
    let name = owner::name(&pod.metadata);
    let labels = pod.metadata.labels.as_ref();
    let label = labels.and_then(|labels| labels.get(POD_NAME_LABEL));
    if label.is_some_and(|label| label == name) {
        return None;
    }
    let labels = json!({POD_NAME_LABEL: name, INDEX_LABEL: ordinal.to_string()});
    let change = json!({"metadata": {"uid": pod.metadata.uid, "labels": labels}});
    Some(Action::write::<Pod>(
        &ObjectKey::of(&pod.metadata),
        WriteMode::Merge,
        change,
    ))
}

/// Deletes the pods beyond the desired ordinals, highest first.
fn condemned(scene: &StatefulSetSync<'_>, in_order: bool, plan: &mut Plan) -> Flow {
    let wanted = |pod: &Arc<Pod>| {
        identity::ordinal_of(scene.set, pod).is_some_and(|ordinal| scene.wants(ordinal))
    };
    let (staying, mut others): (Vec<_>, Vec<_>) = scene.pods.iter().partition(|pod| wanted(pod));
    let mut all = staying.iter().chain(&others);
    let unhealthy = all.find(|pod| !is_serving(scene, pod)).copied();
    others.reverse();
    // Set all owners before the first deletion, so that claims are deleted with their pods however those terminate.
    for pod in &others {
        if let Some(ordinal) = identity::ordinal_of(scene.set, pod) {
            claims::settle(scene, ordinal, Some(&***pod), plan);
        }
    }
    for pod in others {
        if owner::is_deleting(&pod.metadata) {
            if in_order {
                return Flow::Stop;
            }
            continue;
        }
        // Of the unavailable pods, only the first unhealthy one or a finished one may be deleted: waiting for it would
        // never end.
        let is_first_unhealthy = unhealthy.is_some_and(|first| Arc::ptr_eq(first, pod));
        let may_go = is_first_unhealthy || pods::is_finished(pod);
        if in_order && !scene.is_available(pod) && !may_go {
            return Flow::Stop;
        }
        plan.push(delete(scene, pod));
        if in_order {
            return Flow::Stop;
        }
    }
    Flow::On
}

fn is_serving(scene: &StatefulSetSync<'_>, pod: &Pod) -> bool {
    scene.is_available(pod) && !owner::is_deleting(&pod.metadata)
}

/// Replaces pods of old revisions from the highest ordinal down to the partition, up to `maxUnavailable` at a time.
fn update(scene: &StatefulSetSync<'_>, plan: &mut Plan) {
    let strategy = scene.spec.update_strategy.as_ref();
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let partition = rolling.and_then(|rolling| rolling.partition).unwrap_or(0);
    let limit = rolling.and_then(|rolling| rolling.max_unavailable.as_ref());
    let limit = limit.map_or(1, |limit| scaled(limit, scene.replicas(), false).max(1));
    let all = scene.ordinals();
    let first = all.start.saturating_add(partition);
    let is_down = |ordinal: &i32| pod_at(scene, *ordinal).is_none_or(|pod| !is_serving(scene, pod));
    let mut unavailable: BTreeSet<i32> = all.clone().filter(is_down).collect();
    let limit = usize::try_from(limit).unwrap_or(1);
    for ordinal in (first..all.end).rev() {
        if unavailable.range(ordinal + 1..).count() >= limit {
            return;
        }
        let is_old = |pod: &&Arc<Pod>| {
            revision_of(pod) != scene.revisions.update_name() && !owner::is_deleting(&pod.metadata)
        };
        if is_down(&ordinal) {
            unavailable.insert(ordinal);
        }
        // Replacing a pod that is already unavailable does not reduce availability.
        if let Some(pod) = pod_at(scene, ordinal).filter(is_old)
            && (is_down(&ordinal) || unavailable.len() < limit)
        {
            plan.push(delete(scene, pod));
            unavailable.insert(ordinal);
        }
    }
}
