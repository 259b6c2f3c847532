//! Evicts pods from nodes with `NoExecute` taints that they do not tolerate, or no longer tolerate.

mod site;

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use sampan_client::runtime::{Action, Controller, EventNote, Plan, Watches, WriteMode};
use sampan_client::{Change, Lister, ObjectKey};
use sampan_util::Clock;
use serde_json::json;
use tokio::time::Instant;

use self::site::{Hold, SiteHolds};
use crate::{Settings, owner, pods};

/// Up to version 0.2, admission gave stateless Pods this toleration in place of the default.
const LEGACY_SECONDS: u32 = 20;
const DEFAULT_SECONDS: i64 = 300;

pub struct TaintEvictionController {
    /// `None` if the administrator has made [`LEGACY_SECONDS`] the default.
    replica_sets: Option<Lister<ReplicaSet>>,
    pods: Lister<Pod>,
    nodes: Lister<Node>,
    holds: SiteHolds,
    clock: Clock,
    /// When each taint was first observed for each pod. The taint's `timeAdded` is ignored: after the whole cluster was
    /// powered off, a node needs time to come back.
    borne: Mutex<BTreeMap<ObjectKey, ObservedTaints>>,
}

/// The taints of one pod (by UID), and when each was first observed.
struct ObservedTaints {
    uid: Option<String>,
    taints: Vec<(Taint, Instant)>,
}

pub struct Observed {
    pod: Arc<Pod>,
    /// Each taint, and when it was first observed for the pod.
    taints: Vec<(Taint, Timestamp)>,
    /// The previous taints had scheduled an eviction.
    was_due: bool,
    /// Why the taints of an outage are left out of `taints`.
    hold: Option<Hold>,
}

impl Controller<Settings> for TaintEvictionController {
    const NAME: &'static str = "taint-eviction-controller";
    const IDENTITY: &'static str = "node-controller";

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        let pods = watches.reads::<Pod>();
        let all = pods.clone();
        let others = watches.reads::<Node>();
        let nodes = watches.mapped::<Node>(move |change| keys_of_node(change, &others, &all));
        let known = nodes.clone();
        watches.mapped::<Pod>(move |change| keys_of_pod(change, &known));
        Self {
            pods,
            nodes,
            holds: SiteHolds::new(watches),
            replica_sets: (!settings.configured_tolerations.contains(&LEGACY_SECONDS))
                .then(|| watches.reads::<ReplicaSet>()),
            clock: settings.clock.clone(),
            borne: Mutex::default(),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let pod = self.pods.get_key(key).filter(|pod| pods::is_active(pod));
        let node = pod
            .as_ref()
            .and_then(|pod| self.nodes.get(None, pods::node_name(pod)));
        let mut taints = node.as_deref().map(evicting_taints).unwrap_or_default();
        let is_outage = taints.iter().any(|taint| is_health_key(&taint.key));
        let outage = pod.as_deref().zip(node.as_deref()).filter(|_| is_outage);
        let hold = self.holds.hold(key, outage);
        let mut borne = self.borne.lock();
        let before = borne.remove(key);
        let mut pod = pod?;
        let controller =
            owner::controller_of(&pod.metadata).filter(|one| owner::refers_to::<ReplicaSet>(one));
        if hold.is_some() || (controller.is_some() && is_pinned_and_unstarted(&pod)) {
            taints.retain(|taint| !is_health_key(&taint.key));
        }
        if let Some(set) = controller.and_then(|one| {
            self.replica_sets
                .as_ref()?
                .get(Some(&key.namespace), &one.name)
        }) {
            extend_legacy_tolerations(Arc::make_mut(&mut pod), &set);
        }

        let now = Timestamp::try_from(self.clock.now()).unwrap_or(Timestamp::UNIX_EPOCH);
        let before = before.filter(|before| before.uid == pod.metadata.uid);
        let before = before.map(|before| before.taints).unwrap_or_default();
        let taints = since_when(&pod, taints, &before, Instant::now());
        let dated = |taints: &[(Taint, Instant)]| -> Vec<(Taint, Timestamp)> {
            let each = taints.iter().cloned();
            each.map(|(taint, since)| (taint, pods::dated(since, now)))
                .collect()
        };
        let was_due = deadline(&pod, &dated(&before)) != Deadline::Never;
        if !taints.is_empty() {
            let uid = pod.metadata.uid.clone();
            let taints = taints.clone();
            borne.insert(key.clone(), ObservedTaints { uid, taints });
        }
        Some(Observed {
            pod,
            taints: dated(&taints),
            was_due,
            hold,
        })
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let pod = &*observed.pod;
        if let Some(Hold::For(rest)) = observed.hold {
            plan.requeue_within(rest);
        }
        match deadline(pod, &observed.taints) {
            Deadline::Never if observed.was_due => {
                let message = format!(
                    "Cancelling deletion of Pod {}",
                    ObjectKey::of(&pod.metadata)
                );
                plan.events
                    .push(EventNote::normal(pod, "TaintManagerEviction", message));
            }
            Deadline::Never => {}
            Deadline::At(at) if at > now => plan.requeue_within(pods::until(now, at)),
            Deadline::Now | Deadline::At(_) => plan_eviction(pod, now, &mut plan),
        }
        plan
    }
}

fn is_health_key(key: &str) -> bool {
    matches!(
        key,
        "node.kubernetes.io/not-ready" | "node.kubernetes.io/unreachable"
    )
}

/// Neither a scheduler nor a kubelet has seen such a Pod. Its replacement would get the same node, where evicted Pods pile up.
fn is_pinned_and_unstarted(pod: &Pod) -> bool {
    pod.status
        .iter()
        .flat_map(|status| &status.conditions)
        .all(Vec::is_empty)
}

/// A short toleration that is not in the template counts as the default. The fail-over controller decides who leaves earlier.
fn extend_legacy_tolerations(pod: &mut Pod, set: &ReplicaSet) {
    let written = set
        .spec
        .template
        .as_ref()
        .and_then(|template| template.spec.as_ref()?.tolerations.as_deref())
        .unwrap_or_default();
    for toleration in pod
        .spec
        .iter_mut()
        .flat_map(|spec| &mut spec.tolerations)
        .flatten()
    {
        if toleration.toleration_seconds == Some(LEGACY_SECONDS.into())
            && toleration.key.as_deref().is_some_and(is_health_key)
            && !written.contains(toleration)
        {
            toleration.toleration_seconds = Some(DEFAULT_SECONDS);
        }
    }
}

fn evicting_taints(node: &Node) -> Vec<Taint> {
    let taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    let evicting = taints.filter(|taint| taint.effect == "NoExecute");
    evicting.cloned().collect()
}

/// Preserves the start times in `before`, also across a change between not-ready and unreachable if the pod tolerates
/// both equally.
fn since_when(
    pod: &Pod,
    taints: Vec<Taint>,
    before: &[(Taint, Instant)],
    now: Instant,
) -> Vec<(Taint, Instant)> {
    let is_of_health = |taint: &Taint| is_health_key(&taint.key);
    let patience = |taint: &Taint| deadline(pod, &[(taint.clone(), Timestamp::UNIX_EPOCH)]);
    let with_start = |taint: Taint| {
        let is_same = |old: &Taint| {
            (&old.key, &old.value) == (&taint.key, &taint.value)
                || is_of_health(old) && is_of_health(&taint) && patience(old) == patience(&taint)
        };
        let known = before.iter().find(|(old, _)| is_same(old));
        let since = known.map_or(now, |(_, since)| *since);
        (taint, since)
    };
    taints.into_iter().map(with_start).collect()
}

/// All pods of a node whose evicting taints changed, and those whose hold may have.
fn keys_of_node(change: &Change<Node>, nodes: &Lister<Node>, pods: &Lister<Pod>) -> Vec<ObjectKey> {
    let Change::Applied { old, new } = change else {
        return Vec::new();
    };
    let before = old
        .as_ref()
        .map(|node| evicting_taints(node))
        .unwrap_or_default();
    let mut names = site::affected_nodes(change, nodes);
    if before != evicting_taints(new) {
        names.push(owner::name(&new.metadata).to_owned());
    }
    let here = names.iter().flat_map(|name| pods.on_node(name));
    here.map(|pod| ObjectKey::of(&pod.metadata)).collect()
}

/// A pod that came to a tainted node or left it, or whose tolerations changed there.
fn keys_of_pod(change: &Change<Pod>, nodes: &Lister<Node>) -> Vec<ObjectKey> {
    let facts = |pod: &Pod| {
        let spec = pod.spec.as_ref();
        spec.map(|spec| (spec.node_name.clone(), spec.tolerations.clone()))
    };
    let new = change.object();
    if matches!(change, Change::Applied { old: Some(old), .. } if facts(old) == facts(new)) {
        return Vec::new();
    }
    let node = nodes.get(None, pods::node_name(new));
    match node {
        Some(node) if !evicting_taints(&node).is_empty() => vec![ObjectKey::of(&new.metadata)],
        _ => Vec::new(),
    }
}

#[derive(Debug, PartialEq, Eq, Clone, Copy)]
enum Deadline {
    Now,
    At(Timestamp),
    Never,
}

/// When the first of the taints is no longer tolerated.
fn deadline(pod: &Pod, taints: &[(Taint, Timestamp)]) -> Deadline {
    let none = Vec::new();
    let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_ref());
    let tolerations = tolerations.unwrap_or(&none);
    let mut first = None;
    for (taint, since) in taints {
        let Some(toleration) = tolerations.iter().find(|one| tolerates(one, taint)) else {
            return Deadline::Now;
        };
        let Some(seconds) = toleration.toleration_seconds else {
            continue;
        };
        if seconds <= 0 {
            return Deadline::Now;
        }
        let at = since
            .checked_add(jiff::SignedDuration::from_secs(seconds))
            .unwrap_or(Timestamp::MAX);
        first = Some(first.map_or(at, |known: Timestamp| known.min(at)));
    }
    first.map_or(Deadline::Never, Deadline::At)
}

pub(crate) fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let key = toleration.key.as_deref().unwrap_or_default();
    let effect = toleration.effect.as_deref().unwrap_or_default();
    if !(effect.is_empty() || effect == taint.effect) || !(key.is_empty() || key == taint.key) {
        return false;
    }
    match toleration.operator.as_deref().unwrap_or("Equal") {
        "Exists" => true,
        "Equal" | "" => {
            !key.is_empty()
                && toleration.value.as_deref().unwrap_or_default()
                    == taint.value.as_deref().unwrap_or_default()
        }
        _ => false,
    }
}

fn plan_eviction(pod: &Pod, now: Timestamp, plan: &mut Plan) {
    let key = ObjectKey::of(&pod.metadata);
    let message = format!("Marking for deletion Pod {key}");
    plan.events
        .push(EventNote::normal(pod, "TaintManagerEviction", message));
    let message = "Taint manager: deleting due to NoExecute taint";
    evict(pod, "DeletionByTaintManager", message, now, plan);
}

/// The `DisruptionTarget` condition is written first, so that a Job's failure policy can recognize the eviction.
pub(crate) fn evict(pod: &Pod, reason: &str, message: &str, now: Timestamp, plan: &mut Plan) {
    let key = ObjectKey::of(&pod.metadata);
    let change = json!({
        "metadata": {"uid": pod.metadata.uid},
        "status": {"conditions": [{
            "type": "DisruptionTarget",
            "status": "True",
            "reason": reason,
            "message": message,
            "lastTransitionTime": Time(now),
        }]},
    });
    plan.push(Action::write_status::<Pod>(
        &key,
        WriteMode::Strategic,
        change,
    ));
    plan.push(Action::delete(pod));
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixtures::{at, object, pod};

    fn plan(tolerations: serde_json::Value, now: i64) -> Plan {
        let mut pod = pod("ns", "web");
        pod.spec.as_mut().unwrap().tolerations = object(tolerations);
        let taint: Taint = object(json!({
            "key": "node.kubernetes.io/unreachable", "effect": "NoExecute",
            "timeAdded": "1970-01-01T00:01:40Z",
        }));
        let observed = Observed {
            taints: vec![(taint, at(100))],
            pod: Arc::new(pod),
            was_due: false,
            hold: None,
        };
        TaintEvictionController::reconcile(&observed, at(now))
    }

    #[test]
    fn a_taint_is_borne_from_when_it_was_seen() {
        let taint = |key: &str| -> Taint {
            object(
                json!({"key": format!("node.kubernetes.io/{key}"), "effect": "NoExecute", "timeAdded": "1970-01-01T00:01:40Z"}),
            )
        };
        let first = Instant::now();
        let later = first + std::time::Duration::from_secs(10);
        let before = since_when(&pod("ns", "web"), vec![taint("not-ready")], &[], first);
        for (key, since) in [
            ("not-ready", first),
            ("unreachable", first),
            ("other", later),
        ] {
            assert_eq!(
                since_when(&pod("ns", "web"), vec![taint(key)], &before, later)[0].1,
                since
            );
        }
    }

    #[test]
    fn a_pod_that_may_stay_after_all_says_so() {
        let mut spared = Observed {
            pod: Arc::new(pod("ns", "web")),
            taints: Vec::new(),
            was_due: true,
            hold: None,
        };
        let plan = TaintEvictionController::reconcile(&spared, at(0));
        assert_eq!(plan.events[0].message, "Cancelling deletion of Pod ns/web");
        spared.was_due = false;
        assert!(TaintEvictionController::reconcile(&spared, at(0)).is_nothing());
    }

    #[test]
    fn pods_go_when_their_toleration_ends() {
        let for_a_while = json!([{
            "key": "node.kubernetes.io/unreachable", "operator": "Exists",
            "effect": "NoExecute", "tolerationSeconds": 300,
        }]);
        let early = plan(for_a_while.clone(), 150);
        assert!(early.is_nothing());
        assert_eq!(early.requeue_after.unwrap().as_secs(), 250);
        let late = plan(for_a_while, 400);
        assert_eq!(late.lines()[1], "delete pods ns/web");
        assert_eq!(plan(json!([]), 101).lines().len(), 2);
        let forever = json!([{"operator": "Exists"}]);
        let never = plan(forever, 10_000);
        assert!(never.is_nothing() && never.requeue_after.is_none());
    }

    #[test]
    fn a_stored_short_toleration_counts_only_if_the_owner_wrote_it() {
        let short = json!({"tolerations": [{"key": "node.kubernetes.io/unreachable", "tolerationSeconds": 20}]});
        for (template, expected) in [(json!({}), 300), (short.clone(), 20)] {
            let mut pod: Pod = object(json!({"spec": short}));
            extend_legacy_tolerations(
                &mut pod,
                &object(json!({"spec": {"template": {"spec": template}}})),
            );
            assert_eq!(
                json!(pod)["spec"]["tolerations"][0]["tolerationSeconds"],
                expected
            );
        }
    }
}
