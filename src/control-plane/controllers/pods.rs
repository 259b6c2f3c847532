//! Pod helpers shared by the workload controllers.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use sampan_client::runtime::{Action, EventNote, Step};
use sampan_client::{Change, Lister, ObjectKey, Resource};

use crate::owner;

/// How many pods of a template one plan may hold, up to `most`. Each is a JSON tree of up to fifty times its serialized
/// size.
pub(crate) fn max_per_plan(template: &impl serde::Serialize, most: usize) -> usize {
    const TEXT: usize = 1 << 20;
    let size = serde_json::to_vec(template).map_or(TEXT, |text| text.len());
    (TEXT / size).clamp(1, most)
}

/// Creates a pod if its owner still exists, and records the result as an event.
pub(crate) fn create_for<K: Resource>(pod: &Pod, owner: &K) -> Step {
    Step::from(Action::create(pod))
        .only_while(owner)
        .on_success(EventNote::normal(
            owner,
            "SuccessfulCreate",
            "Created pod: {}",
        ))
        .on_failure(EventNote::warning(
            owner,
            "FailedCreate",
            "Error creating: {}",
        ))
}

/// Deletes a pod, and records the result as an event on its owner.
pub(crate) fn delete_for<K: Resource>(pod: &Pod, owner: &K) -> Step {
    Step::from(Action::delete(pod))
        .on_success(EventNote::normal(
            owner,
            "SuccessfulDelete",
            "Deleted pod: {}",
        ))
        .on_failure(EventNote::warning(
            owner,
            "FailedDelete",
            "Error deleting: {}",
        ))
}

pub fn phase(pod: &Pod) -> &str {
    let phase = pod
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    phase.unwrap_or_default()
}

pub fn is_finished(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Neither finished nor terminating.
pub fn is_active(pod: &Pod) -> bool {
    !is_finished(pod) && pod.metadata.deletion_timestamp.is_none()
}

/// Being deleted, with containers that may still run.
pub fn is_terminating(pod: &Pod) -> bool {
    !is_finished(pod) && pod.metadata.deletion_timestamp.is_some()
}

pub fn node_name(pod: &Pod) -> &str {
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    node.unwrap_or_default()
}

pub fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == kind)
}

pub fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|condition| condition.status == "True")
}

/// The reason of the Ready condition while the node controller overrides the kubelet.
pub(crate) const NODE_NOT_READY: &str = "NodeNotReady";

/// Whether the pod would be ready if the servers could reach its node.
pub(crate) fn is_cut_off(pod: &Pod) -> bool {
    let is_overridden = condition(pod, "Ready").is_some_and(|ready| {
        ready.status == "False" && ready.reason.as_deref() == Some(NODE_NOT_READY)
    });
    let holds = |kind: &str| condition(pod, kind).is_some_and(|found| found.status == "True");
    let gates = pod.spec.iter().flat_map(|spec| &spec.readiness_gates);
    is_overridden
        && is_active(pod)
        && holds("ContainersReady")
        && gates.flatten().all(|gate| holds(&gate.condition_type))
}

/// The last transition time of the Ready condition.
pub fn ready_time(pod: &Pod) -> Option<Timestamp> {
    let condition = condition(pod, "Ready")?;
    condition.last_transition_time.as_ref().map(|time| time.0)
}

pub fn seconds(count: i32) -> SignedDuration {
    SignedDuration::from_secs(i64::from(count))
}

/// Ready for at least `min_ready_seconds`.
pub fn is_available(pod: &Pod, min_ready_seconds: i32, now: Timestamp) -> bool {
    if !is_ready(pod) {
        return false;
    }
    min_ready_seconds == 0
        || ready_time(pod).is_some_and(|since| since + seconds(min_ready_seconds) <= now)
}

/// When the next of the ready pods becomes available.
pub fn next_availability<'a>(
    pods: impl IntoIterator<Item = &'a Pod>,
    min_ready_seconds: i32,
    now: Timestamp,
) -> Option<Duration> {
    if min_ready_seconds == 0 {
        return None;
    }
    let waits = pods.into_iter().filter_map(|pod| {
        if !is_ready(pod) || is_available(pod, min_ready_seconds, now) {
            return None;
        }
        let at = ready_time(pod)? + seconds(min_ready_seconds);
        Some(unsigned(
            now.until(at).ok()?.total(jiff::Unit::Second).ok()?,
        ))
    });
    waits.min()
}

fn unsigned(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or_default()
}

/// How long until `at`; zero if it has passed.
pub fn until(now: Timestamp, at: Timestamp) -> Duration {
    Duration::try_from(at.duration_since(now)).unwrap_or_default()
}

/// Converts a monotonic instant to wall-clock time relative to `now`, so clock steps in between have no effect.
pub(crate) fn dated(then: tokio::time::Instant, now: Timestamp) -> Timestamp {
    now.checked_sub(then.elapsed()).unwrap_or(now)
}

/// `None` if the clock was set back since it was made.
pub(crate) fn age(pod: &Pod, now: Timestamp) -> Option<Duration> {
    let created = pod.metadata.creation_timestamp.as_ref()?;
    Duration::try_from(now.duration_since(created.0)).ok()
}

const MAX_NAME_LENGTH: usize = 253;

/// Builds a pod from a template for its controlling owner; the API server generates the name.
pub fn from_template<O: Resource>(template: &PodTemplateSpec, owner: &O) -> Pod {
    let template_meta = template.metadata.clone().unwrap_or_default();
    let mut prefix = owner::name(owner.metadata()).to_owned();
    // A dash would make a name of max length invalid.
    if prefix.len() < MAX_NAME_LENGTH {
        prefix.push('-');
    }
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(prefix),
            namespace: owner.metadata().namespace.clone(),
            labels: template_meta.labels,
            annotations: template_meta.annotations,
            finalizers: template_meta.finalizers,
            owner_references: Some(vec![owner::controller_reference(owner)]),
            ..ObjectMeta::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}

/// The highest restart count among the containers, and among the sidecars as a tie-breaker.
fn restarts(pod: &Pod) -> (i32, i32) {
    let Some(status) = &pod.status else {
        return (0, 0);
    };
    let most = |containers: &mut dyn Iterator<Item = &ContainerStatus>| {
        let counts = containers.map(|container| container.restart_count);
        counts.max().unwrap_or(0)
    };
    let init = pod.spec.iter().flat_map(|spec| &spec.init_containers);
    let sidecars: Vec<&str> = init
        .flatten()
        .filter(|container| container.restart_policy.as_deref() == Some("Always"))
        .map(|container| container.name.as_str())
        .collect();
    let is_sidecar = |one: &&ContainerStatus| sidecars.contains(&one.name.as_str());
    let init = status.init_container_statuses.iter().flatten();
    (
        most(&mut status.container_statuses.iter().flatten()),
        most(&mut init.filter(is_sidecar)),
    )
}

/// Numbers with a plus sign or leading zeros do not count.
fn deletion_cost(pod: &Pod) -> i32 {
    let annotations = pod.metadata.annotations.as_ref();
    annotations
        .and_then(|map| map.get("controller.kubernetes.io/pod-deletion-cost"))
        .filter(|cost| *cost == "0" || cost.starts_with(|first| matches!(first, '-' | '1'..='9')))
        .and_then(|cost| cost.parse().ok())
        .unwrap_or(0)
}

fn phase_order(pod: &Pod) -> u8 {
    match phase(pod) {
        "Running" => 2,
        "Unknown" => 1,
        _ => 0,
    }
}

/// Ages compare by their order of magnitude, so that which pod goes does not depend on seconds.
fn magnitude(since: Timestamp, now: Timestamp) -> u32 {
    let age = now.duration_since(since).as_nanos();
    u128::try_from(age)
        .ok()
        .and_then(u128::checked_ilog2)
        .unwrap_or(0)
}

/// Younger first; a missing time counts as youngest.
fn younger_first(a: Option<Timestamp>, b: Option<Timestamp>, now: Timestamp) -> Ordering {
    match (a, b) {
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Less,
        (Some(_), None) => Ordering::Greater,
        (Some(a), Some(b)) => magnitude(a, now).cmp(&magnitude(b, now)),
    }
}

fn creation(pod: &Pod) -> Option<Timestamp> {
    let time: Option<&Time> = pod.metadata.creation_timestamp.as_ref();
    time.map(|time| time.0)
}

/// Orders pods so that those whose loss matters least come first. `crowd` counts the related active pods by node.
pub fn deletion_order(
    a: &Pod,
    b: &Pod,
    crowd: &HashMap<String, usize>,
    now: Timestamp,
) -> Ordering {
    let rank = |pod: &Pod| crowd.get(node_name(pod)).copied().unwrap_or(0);
    let ready = is_ready(a) && is_ready(b);
    node_name(a)
        .is_empty()
        .cmp(&node_name(b).is_empty())
        .reverse()
        .then_with(|| phase_order(a).cmp(&phase_order(b)))
        .then_with(|| is_ready(a).cmp(&is_ready(b)))
        .then_with(|| deletion_cost(a).cmp(&deletion_cost(b)))
        .then_with(|| rank(b).cmp(&rank(a)))
        .then_with(|| {
            if ready {
                younger_first(ready_time(a), ready_time(b), now)
            } else {
                Ordering::Equal
            }
        })
        .then_with(|| restarts(b).cmp(&restarts(a)))
        .then_with(|| younger_first(creation(a), creation(b), now))
        .then_with(|| a.metadata.uid.cmp(&b.metadata.uid))
}

/// The objects in the pod's namespace that select or selected it, if the change `matters`. `selects` receives the pod's
/// old and new state.
pub(crate) fn selectors_of<K: Resource>(
    change: &Change<Pod>,
    matters: impl Fn(&Pod, &Pod) -> bool,
    candidates: &Lister<K>,
    selects: impl Fn(&K, &[&Pod]) -> bool,
) -> Vec<ObjectKey> {
    if let Change::Applied {
        old: Some(old),
        new,
    } = change
        && !matters(old, new)
    {
        return Vec::new();
    }
    let states: Vec<&Pod> = change.states().map(|pod| &**pod).collect();
    let namespace = change.object().metadata.namespace.as_deref();
    let candidates = candidates.list(namespace);
    let selecting = candidates.iter().filter(|one| selects(one, &states));
    selecting.map(|one| ObjectKey::of(one.metadata())).collect()
}

/// The PersistentVolumeClaims that the pod mounts.
pub(crate) fn claim_keys(pod: &Pod) -> Vec<ObjectKey> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let claims = sampan_client::volume_claims::claims_of(pod).into_iter();
    claims
        .map(|claim| ObjectKey::new(namespace, claim))
        .collect()
}

/// How many of these pods are active on each node.
pub fn active_by_node<'a>(pods: impl IntoIterator<Item = &'a Arc<Pod>>) -> HashMap<String, usize> {
    let mut crowd = HashMap::new();
    for pod in pods.into_iter().filter(|pod| is_active(pod)) {
        *crowd.entry(node_name(pod).to_owned()).or_default() += 1;
    }
    crowd
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixtures::{at, pod};

    #[test]
    fn availability_needs_time() {
        let mut ready = pod("ns", "a");
        crate::fixtures::make_ready(&mut ready, at(100));
        assert!(is_available(&ready, 0, at(100)));
        assert!(!is_available(&ready, 10, at(105)));
        assert!(is_available(&ready, 10, at(110)));
        let wait = next_availability([&ready], 10, at(104)).unwrap();
        assert_eq!(wait, Duration::from_secs(6));
        assert_eq!(next_availability([&ready], 10, at(110)), None);
    }

    #[test]
    fn the_least_useful_pods_go_first() {
        let now = at(10_000);
        let unscheduled = pod("ns", "unscheduled");
        let mut running = pod("ns", "running");
        running.spec.as_mut().unwrap().node_name = Some("n".to_owned());
        running.status.as_mut().unwrap().phase = Some("Running".to_owned());
        let mut ready = running.clone();
        crate::fixtures::make_ready(&mut ready, at(50));
        let mut fresh = ready.clone();
        crate::fixtures::make_ready(&mut fresh, at(9_990));
        let nobody = HashMap::new();
        let mut order = [&ready, &fresh, &running, &unscheduled];
        order.sort_by(|a, b| deletion_order(a, b, &nobody, now));
        assert!(std::ptr::eq(order[0], &unscheduled));
        assert!(std::ptr::eq(order[1], &running));
        assert!(std::ptr::eq(order[2], &fresh));
    }

    #[test]
    fn restarts_and_costs_decide_between_equals() {
        let now = at(10_000);
        let pod = |cost: &str, restarts: i32, sidecar: i32| -> Pod {
            let status = |name: &str, count: i32| serde_json::json!({"name": name, "image": "", "imageID": "", "ready": true, "restartCount": count});
            crate::fixtures::object(serde_json::json!({
                "metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": cost}},
                "spec": {"nodeName": "n", "containers": [],
                    "initContainers": [{"name": "side", "restartPolicy": "Always"}, {"name": "first"}]},
                "status": {"phase": "Running", "containerStatuses": [status("main", restarts)],
                    "initContainerStatuses": [status("side", sidecar), status("first", 9)]},
            }))
        };
        let order = |a: &Pod, b: &Pod| deletion_order(a, b, &HashMap::new(), now);
        let plain = pod("0", 1, 1);
        assert_eq!(order(&pod("0", 2, 0), &plain), Ordering::Less);
        assert_eq!(order(&pod("0", 1, 2), &plain), Ordering::Less);
        assert_eq!(order(&pod("-5", 0, 0), &plain), Ordering::Less);
        assert_eq!(order(&pod("10", 9, 9), &plain), Ordering::Greater);
        for no_number in ["+10", "010", "", "ten"] {
            assert_eq!(order(&pod(no_number, 1, 1), &plain), Ordering::Equal);
        }
    }
}
