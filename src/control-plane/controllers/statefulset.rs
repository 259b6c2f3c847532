//! StatefulSet controller: ordered pods with stable names and storage.
//!
//! Watches the sets, their pods, claims and revisions. [`identity`] builds pods and claims, [`claims`] sets the claims'
//! owners, and [`steps`] plans the next step, ordinal by ordinal.

mod claims;
mod identity;
mod steps;

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, StatefulSet, StatefulSetSpec, StatefulSetStatus,
};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use sampan_api::Selector;
use sampan_client::runtime::{Action, Controller, Plan, Step, Watches};
use sampan_client::{Change, Lister, ObjectKey, json};

use crate::labels::selector_of;
use crate::{Settings, history, owner, pods};

/// Labels for a pod's revision (its full name) and for a revision's hash.
pub(crate) const REVISION_LABEL: &str = "controller-revision-hash";
const HASH_LABEL: &str = "controller.kubernetes.io/hash";

pub struct StatefulSetController {
    sets: Lister<StatefulSet>,
    pods: Lister<Pod>,
    claims: Lister<PersistentVolumeClaim>,
    revisions: Lister<ControllerRevision>,
}

pub struct Observed {
    pub(crate) set: Arc<StatefulSet>,
    selector: Selector,
    pods: Vec<Arc<Pod>>,
    /// The namespace's claims whose names may be those of the set.
    pub(crate) claims: HashMap<String, Arc<PersistentVolumeClaim>>,
    revisions: history::RevisionCandidates,
}

impl Controller<Settings> for StatefulSetController {
    const NAME: &'static str = "statefulset-controller";

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let sets = watches.primary::<StatefulSet>();
        let (known, owners) = (sets.clone(), sets.clone());
        Self {
            pods: watches.mapped::<Pod>(move |change| keys_of_pod(change, &known)),
            claims: watches
                .mapped::<PersistentVolumeClaim>(move |change| keys_of_claim(change, &owners)),
            revisions: watches.owned::<ControllerRevision, StatefulSet>(),
            sets,
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let set = self.sets.get_key(key)?;
        let spec = &set.spec;
        let uid = owner::uid(&set.metadata);
        let selector = selector_of(&spec.selector);
        let mine = |labels: &_| selector.matches(labels);
        let pods = self.pods.claimable(uid, key.namespace(), mine);
        let mut claims = HashMap::new();
        for template in spec.volume_claim_templates.iter().flatten() {
            let prefix = format!("{}-{}-", owner::name(&template.metadata), key.name);
            for claim in self.claims.named(key.namespace(), &prefix) {
                claims.insert(owner::name(&claim.metadata).to_owned(), claim);
            }
        }
        Some(Observed {
            revisions: history::RevisionCandidates::of(&*set, &selector, &self.revisions),
            selector,
            pods,
            claims,
            set,
        })
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let set = &*observed.set;
        let mut plan = Plan::default();
        let spec = &set.spec;
        // A pod under another name, such as a copy for debugging, is released and keeps running.
        let is_member = |pod: &Arc<Pod>| identity::ordinal_of(set, pod).is_some();
        let (members, others) = observed.pods.iter().cloned().partition(is_member);
        let releases = owner::claim::<StatefulSet, Pod, _>(set, &Selector::nothing(), others);
        let claims = owner::claim::<StatefulSet, Pod, _>(set, &observed.selector, members);
        plan.actions.extend(releases.steps);
        plan.actions.extend(claims.steps);
        let (past, adoptions) = observed.revisions.claim(set, &observed.selector);
        plan.actions.extend(adoptions);
        let Some(revisions) = plan_revisions(observed, spec, &past, &mut plan) else {
            return plan;
        };
        let mut pods = claims.owned;
        pods.sort_by_key(|pod| identity::ordinal_of(set, pod));
        let scene = StatefulSetSync {
            observed,
            set,
            spec,
            pods,
            revisions,
            now,
        };
        let status = scene.status();
        let current = status.current_revision.clone().unwrap_or_default();
        // The history comes first, because a pod that cannot be created ends the plan.
        plan.actions.extend(clean_history(&scene, &past, &current));
        if !owner::is_deleting(&set.metadata) {
            steps::plan(&scene, &mut plan);
        }
        let ready = scene.pods.iter().map(|pod| &**pod);
        if let Some(wait) = pods::next_availability(ready, scene.min_ready(), now) {
            plan.requeue_within(wait);
        }
        let key = ObjectKey::of(&set.metadata);
        let action = Action::replace_status::<StatefulSet, _>(&key, &set.status, &status);
        plan.status = action.map(Step::from);
        plan
    }
}

/// The set that controls or controlled the pod, and for an orphan the set that its name belongs to: that set may adopt
/// it, or be waiting for the name.
fn keys_of_pod(change: &Change<Pod>, sets: &Lister<StatefulSet>) -> Vec<ObjectKey> {
    let mut keys = owner::controllers_of::<Pod, StatefulSet>(change);
    let new = change.object();
    if owner::controller_of(&new.metadata).is_some() {
        return keys;
    }
    let parent = owner::name(&new.metadata)
        .rsplit_once('-')
        .map(|(parent, _)| parent);
    let namespace = new.metadata.namespace.as_deref();
    let set = parent.and_then(|parent| sets.get(namespace, parent));
    keys.extend(set.map(|set| ObjectKey::of(&set.metadata)));
    keys
}

/// The set that a deleted claim belongs to by name: a pod may be waiting for the deletion, or need a new claim.
fn keys_of_claim(
    change: &Change<PersistentVolumeClaim>,
    sets: &Lister<StatefulSet>,
) -> Vec<ObjectKey> {
    let Change::Deleted(claim) = change else {
        return Vec::new();
    };
    let namespace = claim.metadata.namespace.as_deref();
    let Some((name, _)) = owner::name(&claim.metadata).rsplit_once('-') else {
        return Vec::new();
    };
    // Template and set may have dashes in their names.
    let ends = name.match_indices('-').map(|(at, _)| &name[at + 1..]);
    ends.filter_map(|set| sets.get(namespace, set))
        .map(|set| ObjectKey::of(&set.metadata))
        .collect()
}

/// The current and update revisions.
pub(crate) struct Revisions {
    pub(crate) current: Arc<ControllerRevision>,
    pub(crate) update: Arc<ControllerRevision>,
}

impl Revisions {
    pub(crate) fn current_name(&self) -> &str {
        owner::name(&self.current.metadata)
    }

    pub(crate) fn update_name(&self) -> &str {
        owner::name(&self.update.metadata)
    }
}

/// Ensures a revision for the current template; `None` after a hash collision.
fn plan_revisions(
    observed: &Observed,
    spec: &StatefulSetSpec,
    past: &[Arc<ControllerRevision>],
    plan: &mut Plan,
) -> Option<Revisions> {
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
        // The count is part of the hash, which must not change when the first status sets it to 0.
        collisions: Some(status.collision_count.unwrap_or(0)),
    };
    let update = match request.find(past, &observed.revisions) {
        history::CurrentRevision::Known { revision, renumber } => {
            plan.actions.extend(renumber.map(Step::from));
            revision
        }
        history::CurrentRevision::New(revision) => {
            plan.push(Step::from(Action::create(&*revision)).only_while(set));
            Arc::new(*revision)
        }
        history::CurrentRevision::Collision => {
            let new = StatefulSetStatus {
                collision_count: Some(status.collision_count.unwrap_or(0) + 1),
                ..status
            };
            let key = ObjectKey::of(&set.metadata);
            let action = Action::replace_status::<StatefulSet, _>(&key, &set.status, &new);
            plan.status = action.map(Step::from);
            return None;
        }
    };
    let named = status.current_revision.unwrap_or_default();
    let mut known = past.iter();
    let current = known.find(|revision| owner::name(&revision.metadata) == named);
    Some(Revisions {
        current: current.cloned().unwrap_or_else(|| Arc::clone(&update)),
        update,
    })
}

fn clean_history(
    scene: &StatefulSetSync<'_>,
    past: &[Arc<ControllerRevision>],
    current: &str,
) -> Vec<Step> {
    let limit = scene.spec.revision_history_limit.unwrap_or(10);
    let running: HashSet<&str> = scene.pods.iter().map(|pod| revision_of(pod)).collect();
    let is_live = |revision: &ControllerRevision| {
        let name = owner::name(&revision.metadata);
        name == current
            || name == scene.revisions.update_name()
            || name == scene.revisions.current_name()
            || running.contains(name)
    };
    let gone = history::truncate(past, limit, is_live).into_iter();
    gone.map(|action| Step::from(action).standing_alone())
        .collect()
}

pub(crate) fn revision_of(pod: &Pod) -> &str {
    let labels = pod.metadata.labels.as_ref();
    labels
        .and_then(|labels| labels.get(REVISION_LABEL))
        .map_or("", String::as_str)
}

/// A set with its pods, by ordinal.
pub(crate) struct StatefulSetSync<'a> {
    pub(crate) observed: &'a Observed,
    pub(crate) set: &'a StatefulSet,
    pub(crate) spec: &'a StatefulSetSpec,
    pub(crate) pods: Vec<Arc<Pod>>,
    pub(crate) revisions: Revisions,
    pub(crate) now: Timestamp,
}

impl StatefulSetSync<'_> {
    pub(crate) fn min_ready(&self) -> i32 {
        self.spec.min_ready_seconds.unwrap_or(0)
    }

    pub(crate) fn replicas(&self) -> i32 {
        self.spec.replicas.unwrap_or(1)
    }

    pub(crate) fn start(&self) -> i32 {
        let ordinals = self.spec.ordinals.as_ref();
        ordinals.and_then(|ordinals| ordinals.start).unwrap_or(0)
    }

    /// The desired ordinals.
    pub(crate) fn ordinals(&self) -> Range<i32> {
        let start = self.start();
        start..start.saturating_add(self.replicas())
    }

    pub(crate) fn wants(&self, ordinal: i32) -> bool {
        self.ordinals().contains(&ordinal)
    }

    pub(crate) fn is_available(&self, pod: &Pod) -> bool {
        is_running_and_ready(pod) && pods::is_available(pod, self.min_ready(), self.now)
    }

    fn count(&self, test: impl Fn(&Pod) -> bool) -> i32 {
        let count = self.pods.iter().filter(|pod| test(pod)).count();
        i32::try_from(count).unwrap_or(i32::MAX)
    }

    fn status(&self) -> StatefulSetStatus {
        let created = |pod: &Pod| !pods::phase(pod).is_empty();
        let lives = |pod: &Pod| created(pod) && !owner::is_deleting(&pod.metadata);
        let (current, update) = (self.revisions.current_name(), self.revisions.update_name());
        let old = self.set.status.clone().unwrap_or_default();
        let mut status = StatefulSetStatus {
            observed_generation: self.set.metadata.generation,
            replicas: self.count(created),
            ready_replicas: json::nonzero(self.count(is_running_and_ready)),
            available_replicas: Some(self.count(|pod| self.is_available(pod))),
            current_replicas: json::nonzero(
                self.count(|pod| lives(pod) && revision_of(pod) == current),
            ),
            updated_replicas: json::nonzero(
                self.count(|pod| lives(pod) && revision_of(pod) == update),
            ),
            current_revision: Some(current.to_owned()),
            update_revision: Some(update.to_owned()),
            collision_count: Some(old.collision_count.unwrap_or(0)),
            conditions: old.conditions,
        };
        // A pod that is missing may have to come back at the old revision.
        let all = |count: Option<i32>| count.unwrap_or(0) == self.replicas();
        if steps::is_rolling(self.spec)
            && all(Some(status.replicas))
            && all(status.updated_replicas)
            && all(status.ready_replicas)
        {
            status.current_replicas = status.updated_replicas;
            status.current_revision = Some(update.to_owned());
        }
        status
    }
}

pub(crate) fn is_running_and_ready(pod: &Pod) -> bool {
    pods::phase(pod) == "Running" && pods::is_ready(pod)
}

#[cfg(test)]
mod tests;
