//! DaemonSet controller: runs one pod on every eligible node.
//!
//! Watches DaemonSets, their pods and revisions, and nodes. Pods are pinned to their node by affinity and bound by the
//! scheduler. [`placement`] selects the nodes, [`update`] replaces old pods.

mod placement;
mod update;

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetSpec, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use sampan_api::Selector;
use sampan_client::runtime::{Action, Controller, EventNote, Plan, Step, Watches};
use sampan_client::{Change, Lister, ObjectKey, json};
use sampan_util::{Backoff, Clock};

use crate::labels::selector_of;
use crate::{Settings, history, owner, pods};
use placement::NodeEligibility;

/// Labels pods and revisions with the hash of their template.
pub(crate) const HASH_LABEL: &str = "controller-revision-hash";

/// Max pods created or deleted in one reconcile.
const BURST: usize = 250;

pub struct DaemonSetController {
    sets: Lister<DaemonSet>,
    pods: Lister<Pod>,
    nodes: Lister<Node>,
    revisions: Lister<ControllerRevision>,
    failures: FailureBackoff,
    clock: Clock,
}

pub struct Observed {
    pub(crate) set: Arc<DaemonSet>,
    selector: Selector,
    pub(crate) nodes: Vec<Arc<Node>>,
    pods: Vec<Arc<Pod>>,
    revisions: history::RevisionCandidates,
    /// Failed pods in back-off, with the remaining delay.
    held: HashMap<String, Duration>,
}

/// Exponential back-off for replacing pods that keep failing on a node.
#[derive(Default)]
struct FailureBackoff(Mutex<HashMap<(String, String), (u32, Timestamp)>>);

impl FailureBackoff {
    const DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(900));
    /// The back-off resets after this long without a failure.
    const MEMORY: Duration = Duration::from_secs(1800);

    /// The remaining back-off of a failed pod. Returning zero records its replacement.
    fn hold(&self, set: &str, node: &str, now: Timestamp) -> Duration {
        let mut table = self.0.lock();
        table.retain(|_, (_, since)| pods::until(*since, now) <= Self::MEMORY);
        let entry = table.entry((set.to_owned(), node.to_owned()));
        let (failures, since) = entry.or_insert((0, Timestamp::MIN));
        let waited = pods::until(*since, now);
        let delay = Self::DELAYS.base(failures.saturating_sub(1));
        if *failures > 0 && waited < delay {
            return delay - waited;
        }
        *failures += 1;
        *since = now;
        Duration::ZERO
    }
}

impl Controller<Settings> for DaemonSetController {
    const NAME: &'static str = "daemonset-controller";
    const IDENTITY: &'static str = "daemon-set-controller";

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        let sets = watches.primary::<DaemonSet>();
        let known = sets.clone();
        let pods = watches.mapped::<Pod>(move |change| {
            owner::claimants_of(change, &known, |set| selector_of(&set.spec.selector))
        });
        let known = sets.clone();
        let nodes = watches.mapped::<Node>(move |change| keys_of_node(change, &known));
        Self {
            revisions: watches.owned::<ControllerRevision, DaemonSet>(),
            sets,
            pods,
            nodes,
            failures: FailureBackoff::default(),
            clock: settings.clock.clone(),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let set = self.sets.get_key(key)?;
        if owner::is_deleting(&set.metadata) {
            return None;
        }
        let uid = owner::uid(&set.metadata);
        let selector = selector_of(&set.spec.selector);
        let mine = |labels: &_| !selector.is_everything() && selector.matches(labels);
        let pods = self.pods.claimable(uid, key.namespace(), mine);
        let now = Timestamp::try_from(self.clock.now()).unwrap_or(Timestamp::UNIX_EPOCH);
        let mut held = HashMap::new();
        // A new template may fix the failure, so the back-off is per generation.
        let generation = set.status.as_ref().and_then(|it| it.observed_generation);
        let cause = format!("{uid}/{}", generation.unwrap_or(0));
        for pod in pods.iter().filter(|pod| is_failed(pod)) {
            let node = placement::target_node(pod);
            let hold = self.failures.hold(&cause, node, now);
            if !hold.is_zero() {
                held.insert(owner::name(&pod.metadata).to_owned(), hold);
            }
        }
        Some(Observed {
            nodes: self.nodes.list(None),
            pods,
            revisions: history::RevisionCandidates::of(&*set, &selector, &self.revisions),
            held,
            selector,
            set,
        })
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let set = &*observed.set;
        let mut plan = Plan::default();
        let spec = &set.spec;
        if observed.selector.is_everything() {
            let message =
                "This daemon set is selecting all pods. A non-empty selector is required.";
            let status = set.status.as_ref();
            if status.and_then(|status| status.observed_generation) < set.metadata.generation {
                plan.events
                    .push(EventNote::warning(set, "SelectingAll", message));
            }
            return plan;
        }
        let (revisions, adoptions) = observed.revisions.claim(set, &observed.selector);
        plan.actions.extend(adoptions);
        let Some(hash) = plan_revision(observed, spec, &revisions, &mut plan) else {
            return plan;
        };
        let equivalent = equivalent_hashes(observed, &revisions, &hash);
        let mut situation = DaemonSetSync::new(observed, spec, hash, equivalent, now, &mut plan);
        situation.manage(&mut plan);
        if update::is_rolling(spec) {
            update::roll(&mut situation);
        }
        situation.fill(&mut plan);
        plan.actions.extend(clean_history(&situation, &revisions));
        plan.status = status_action(set, &situation).map(Step::from);
        plan
    }
}

fn is_failed(pod: &Pod) -> bool {
    pods::phase(pod) == "Failed" && !owner::is_deleting(&pod.metadata)
}

/// All sets, if the change can affect pod placement.
fn keys_of_node(change: &Change<Node>, sets: &Lister<DaemonSet>) -> Vec<ObjectKey> {
    let taints = |node: &Node| node.spec.as_ref().and_then(|spec| spec.taints.clone());
    if let Change::Applied {
        old: Some(old),
        new,
    } = change
        && old.metadata.labels == new.metadata.labels
        && taints(old) == taints(new)
    {
        return Vec::new();
    }
    let sets = sets.list(None);
    sets.iter()
        .map(|set| ObjectKey::of(&set.metadata))
        .collect()
}

/// Ensures a revision for the current template and returns its hash; `None` after a hash collision.
fn plan_revision(
    observed: &Observed,
    spec: &DaemonSetSpec,
    revisions: &[Arc<ControllerRevision>],
    plan: &mut Plan,
) -> Option<String> {
    let set = &*observed.set;
    let status = set.status.clone().unwrap_or_default();
    let labels = spec.template.metadata.as_ref();
    let request = history::RevisionRequest {
        owner: set,
        data: history::data_of(json::to_value(&spec.template)),
        labels: labels
            .and_then(|meta| meta.labels.clone())
            .unwrap_or_default(),
        hash_label: HASH_LABEL,
        collisions: status.collision_count,
    };
    match request.find(revisions, &observed.revisions) {
        history::CurrentRevision::Known { revision, renumber } => {
            plan.actions.extend(renumber.map(Step::from));
            Some(hash_of(&revision))
        }
        history::CurrentRevision::New(revision) => {
            plan.push(Step::from(Action::create(&*revision)).only_while(set));
            Some(hash_of(&revision))
        }
        history::CurrentRevision::Collision => {
            let new = DaemonSetStatus {
                collision_count: Some(status.collision_count.unwrap_or(0) + 1),
                ..status
            };
            let key = ObjectKey::of(&set.metadata);
            let action = Action::replace_status::<DaemonSet, _>(&key, &set.status, &new);
            plan.status = action.map(Step::from);
            None
        }
    }
}

fn hash_of(revision: &ControllerRevision) -> String {
    hash_label(&revision.metadata).cloned().unwrap_or_default()
}

fn hash_label(metadata: &ObjectMeta) -> Option<&String> {
    metadata.labels.as_ref()?.get(HASH_LABEL)
}

/// The hashes of other revisions that pods use and that have the current template. Kubernetes adds such a revision
/// when an upgrade changes the template's encoding, and keeps the pods of the earlier one.
fn equivalent_hashes(
    observed: &Observed,
    revisions: &[Arc<ControllerRevision>],
    current: &str,
) -> Vec<String> {
    let data = LazyCell::new(|| history::data_of(json::to_value(&observed.set.spec.template)));
    let mut hashes = Vec::new();
    for revision in revisions {
        let hash = hash_of(revision);
        let uses_it = |pod: &Arc<Pod>| hash_label(&pod.metadata) == Some(&hash);
        if hash != current && observed.pods.iter().any(uses_it) && history::holds(revision, &data) {
            hashes.push(hash);
        }
    }
    hashes
}

fn clean_history(
    situation: &DaemonSetSync<'_>,
    revisions: &[Arc<ControllerRevision>],
) -> Vec<Step> {
    let limit = situation.spec.revision_history_limit.unwrap_or(10);
    let pods = situation.observed.pods.iter();
    let running: HashSet<_> = pods.map(|pod| hash_label(&pod.metadata)).collect();
    let mut old = revisions.to_vec();
    old.retain(|one| hash_label(&one.metadata) != Some(&situation.hash));
    // Revisions that pods still use are retained, and count toward the limit.
    let surplus = old
        .len()
        .saturating_sub(usize::try_from(limit).unwrap_or(0));
    old.iter()
        .filter(|one| !running.contains(&hash_label(&one.metadata)))
        .take(surplus)
        .map(|one| Action::delete(&**one).into())
        .collect()
}

/// The state of one reconcile: existing pods, and planned creations and deletions.
pub(crate) struct DaemonSetSync<'a> {
    pub(crate) observed: &'a Observed,
    pub(crate) spec: &'a DaemonSetSpec,
    pub(crate) hash: String,
    /// Other hashes that stand for the current template.
    equivalent: Vec<String>,
    pub(crate) now: Timestamp,
    verdicts: HashMap<&'a str, NodeEligibility>,
    /// The set's pods by the node they are meant for.
    pub(crate) by_node: BTreeMap<String, Vec<Arc<Pod>>>,
    pub(crate) create_on: Vec<String>,
    pub(crate) delete: Vec<Arc<Pod>>,
}

impl<'a> DaemonSetSync<'a> {
    fn new(
        observed: &'a Observed,
        spec: &'a DaemonSetSpec,
        hash: String,
        equivalent: Vec<String>,
        now: Timestamp,
        plan: &mut Plan,
    ) -> Self {
        let candidates = observed.pods.clone();
        let claims =
            owner::claim::<DaemonSet, Pod, _>(&*observed.set, &observed.selector, candidates);
        plan.actions.extend(claims.steps);
        let mut by_node: BTreeMap<String, Vec<Arc<Pod>>> = BTreeMap::new();
        for pod in claims.owned {
            if pods::is_finished(&pod) && owner::is_deleting(&pod.metadata) {
                continue;
            }
            // An adopted pod may have no target node; it is left to the scheduler.
            let node = placement::target_node(&pod).to_owned();
            if !node.is_empty() {
                by_node.entry(node).or_default().push(pod);
            }
        }
        for pods in by_node.values_mut() {
            pods.sort_by(placement::scheduled_then_oldest);
        }
        let judge = |node: &'a Arc<Node>| {
            let verdict = placement::judge(spec, node);
            (owner::name(&node.metadata), verdict)
        };
        Self {
            observed,
            spec,
            hash,
            equivalent,
            now,
            verdicts: observed.nodes.iter().map(judge).collect(),
            by_node,
            create_on: Vec::new(),
            delete: Vec::new(),
        }
    }

    pub(crate) fn is_available(&self, pod: &Pod) -> bool {
        let seconds = self.spec.min_ready_seconds.unwrap_or(0);
        pods::is_available(pod, seconds, self.now)
    }

    pub(crate) fn is_updated(&self, pod: &Pod) -> bool {
        hash_label(&pod.metadata)
            .is_some_and(|hash| *hash == self.hash || self.equivalent.contains(hash))
    }

    pub(crate) fn should_run(&self, node: &str) -> bool {
        self.verdicts.get(node).is_some_and(|one| one.should_run)
    }

    /// The number of nodes that should run a pod.
    pub(crate) fn wanted(&self) -> i32 {
        let nodes = self.verdicts.values().filter(|one| one.should_run);
        i32::try_from(nodes.count()).unwrap_or(i32::MAX)
    }

    pub(crate) fn pods_on(&self, node: &str) -> &[Arc<Pod>] {
        self.by_node.get(node).map_or(&[], Vec::as_slice)
    }

    /// Per node, creates missing pods and deletes surplus and finished ones.
    fn manage(&mut self, plan: &mut Plan) {
        for node in &self.observed.nodes {
            let name = owner::name(&node.metadata);
            let Some(verdict) = self.verdicts.get(name).copied() else {
                continue;
            };
            let pods = self.pods_on(name).to_vec();
            if verdict.should_run && pods.is_empty() {
                self.create_on.push(name.to_owned());
            } else if verdict.may_stay {
                self.prune(name, verdict.should_run, &pods, plan);
            } else {
                let staying = pods
                    .into_iter()
                    .filter(|pod| !owner::is_deleting(&pod.metadata));
                self.delete.extend(staying);
            }
        }
        // Unscheduled pods whose target node is gone: no other controller deletes them.
        let lost = self
            .by_node
            .iter()
            .filter(|(node, _)| !self.verdicts.contains_key(node.as_str()));
        let lost = lost.flat_map(|(_, pods)| pods);
        let lost = lost.filter(|pod| pods::node_name(pod).is_empty());
        let lost = lost.filter(|pod| !owner::is_deleting(&pod.metadata));
        self.delete.extend(lost.cloned().collect::<Vec<_>>());
    }

    fn prune(&mut self, node: &str, should_run: bool, pods: &[Arc<Pod>], plan: &mut Plan) {
        let mut running = Vec::new();
        for pod in pods.iter().filter(|pod| !owner::is_deleting(&pod.metadata)) {
            match pods::phase(pod) {
                "Failed" | "Succeeded" => self.replace_ended(node, pod, plan),
                _ => running.push(Arc::clone(pod)),
            }
        }
        if !update::surges(self.spec) {
            self.delete.extend(running.into_iter().skip(1));
            return;
        }
        if running.is_empty() && should_run {
            self.create_on.push(node.to_owned());
            return;
        }
        let (new, old): (Vec<_>, Vec<_>) =
            running.into_iter().partition(|pod| self.is_updated(pod));
        let (first_new, first_old) = (new.first().cloned(), old.first().cloned());
        let others = new.into_iter().skip(1).chain(old.into_iter().skip(1));
        self.delete.extend(others);
        if let (Some(new), Some(old)) = (first_new, first_old)
            && (!pods::is_ready(&old) || self.is_available(&new))
        {
            self.delete.push(old);
        }
    }

    fn replace_ended(&mut self, node: &str, pod: &Arc<Pod>, plan: &mut Plan) {
        let set = &*self.observed.set;
        if let Some(hold) = self.observed.held.get(owner::name(&pod.metadata)) {
            plan.requeue_within(*hold);
            return;
        }
        let key = ObjectKey::of(&pod.metadata);
        plan.events.push(if pods::phase(pod) == "Failed" {
            let message =
                format!("Found failed daemon pod {key} on node {node}, will try to kill it");
            EventNote::warning(set, "FailedDaemonPod", message)
        } else {
            let message =
                format!("Found succeeded daemon pod {key} on node {node}, will try to delete it");
            EventNote::normal(set, "SucceededDaemonPod", message)
        });
        self.delete.push(Arc::clone(pod));
    }

    /// Writes creations and deletions into the plan.
    fn fill(&self, plan: &mut Plan) {
        let set = &*self.observed.set;
        let is_held = |pod: &Arc<Pod>| {
            let held = &self.observed.held;
            held.contains_key(owner::name(&pod.metadata))
        };
        // Delete first: that may free the quota that the creations need.
        let mut gone = HashSet::new();
        for pod in &self.delete {
            if gone.len() < BURST && gone.insert(owner::uid(&pod.metadata)) {
                plan.push(pods::delete_for(pod, set).standing_alone());
            }
        }
        let mut seen = HashSet::new();
        // While a failed pod is in back-off, another one would fail too.
        let nodes = self
            .create_on
            .iter()
            .filter(|node| seen.insert(node.as_str()) && !self.pods_on(node).iter().any(is_held));
        let most = LazyCell::new(|| pods::max_per_plan(&self.spec.template, BURST));
        for (_, node) in nodes.enumerate().take_while(|(made, _)| *made < *most) {
            let pod = placement::pod_for(set, self.spec, &self.hash, node);
            plan.push(pods::create_for(&pod, set));
        }
        let ready = self.by_node.values().flatten().map(|pod| &**pod);
        let seconds = self.spec.min_ready_seconds.unwrap_or(0);
        if let Some(wait) = pods::next_availability(ready, seconds, self.now) {
            plan.requeue_within(wait);
        }
    }
}

fn status_action(set: &DaemonSet, situation: &DaemonSetSync<'_>) -> Option<Action> {
    let mut status = DaemonSetStatus {
        observed_generation: set.metadata.generation,
        ..DaemonSetStatus::default()
    };
    let old = set.status.clone().unwrap_or_default();
    status.collision_count = old.collision_count;
    status.conditions = old.conditions;
    let (mut updated, mut available) = (0, 0);
    for node in &situation.observed.nodes {
        let pods = situation.pods_on(owner::name(&node.metadata));
        if !situation.should_run(owner::name(&node.metadata)) {
            status.number_misscheduled += i32::from(!pods.is_empty());
            continue;
        }
        status.desired_number_scheduled += 1;
        let Some(pod) = pods.first() else { continue };
        status.current_number_scheduled += 1;
        status.number_ready += i32::from(pods::is_ready(pod));
        available += i32::from(situation.is_available(pod));
        updated += i32::from(situation.is_updated(pod));
    }
    status.updated_number_scheduled = json::nonzero(updated);
    status.number_available = json::nonzero(available);
    status.number_unavailable = json::nonzero(status.desired_number_scheduled - available);
    let key = ObjectKey::of(&set.metadata);
    Action::replace_status::<DaemonSet, _>(&key, &set.status, &status)
}

#[cfg(test)]
mod tests;
