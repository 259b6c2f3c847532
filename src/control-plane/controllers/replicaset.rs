//! Maintains the desired number of pods of ReplicaSets and ReplicationControllers.
//!
//! Watches the sets and pods; creates, deletes, adopts and releases pods; writes the sets' status.
//! Both kinds are one controller over [`PodSet`].

mod kinds;

use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_api::Selector;
use sampan_client::json::nonzero;
use sampan_client::runtime::{
    Action, Controller, EventNote, Failure, Outcome, Plan, Step, Watches,
};
use sampan_client::{Lister, ObjectKey, Resource};
use sampan_util::Backoff;

use crate::{Settings, owner, pods};

/// Max pods created or deleted in one reconcile.
const BURST: usize = 500;

/// What the two kinds have in common.
pub trait PodSet: Resource {
    const CONTROLLER: &'static str;
    const REPORTS_TERMINATING: bool;

    fn replicas(&self) -> i32;
    fn min_ready_seconds(&self) -> i32;
    fn selector(&self) -> Selector;
    fn template(&self) -> Option<&PodTemplateSpec>;
    fn status(&self) -> ReplicaSetStatus;
    fn replace_status(&self, new: ReplicaSetStatus) -> Option<Action>;
}

pub struct PodSetController<S> {
    sets: Lister<S>,
    pods: Lister<Pod>,
}

pub struct Observed<S> {
    set: Arc<S>,
    selector: Selector,
    /// The set's pods and those it may adopt.
    pods: Vec<Arc<Pod>>,
    /// Active pods by node across all sets with the same owner; computed only when scaling down.
    crowd: HashMap<String, usize>,
    kind: PhantomData<S>,
}

impl<S: PodSet> Controller<Settings> for PodSetController<S> {
    const NAME: &'static str = S::CONTROLLER;

    type Observed = Observed<S>;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let sets = watches.primary::<S>();
        let known = sets.clone();
        let pods =
            watches.mapped::<Pod>(move |change| owner::claimants_of(change, &known, S::selector));
        Self { sets, pods }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed<S>> {
        let set = self.sets.get_key(key)?;
        let selector = set.selector();
        let (uid, mine) = (owner::uid(set.metadata()), |labels: &_| {
            selector.matches(labels)
        });
        let pods = self.pods.claimable(uid, key.namespace(), mine);
        let active = pods.iter().filter(|pod| pods::is_active(pod)).count();
        let crowd = if active > usize::try_from(set.replicas()).unwrap_or(0) {
            self.crowd(&set)
        } else {
            HashMap::new()
        };
        Some(Observed {
            set,
            selector,
            pods,
            crowd,
            kind: PhantomData,
        })
    }

    fn reconcile(observed: &Observed<S>, now: Timestamp) -> Plan {
        let set = &*observed.set;
        let mut plan = Plan::default();
        let claims = observed.claim();
        plan.actions = claims.steps;
        let active = claims.owned;
        if !owner::is_deleting(set.metadata()) {
            manage(observed, &active, now, &mut plan);
        }
        // The first Pods cause another reconcile at once, so a status without them would only cost a synced write.
        let is_new = observed.pods.is_empty() && set.status().observed_generation.is_none();
        if is_new && !plan.actions.is_empty() {
            return plan;
        }
        let status = calculate_status(observed, &active, None, now);
        let ready = status.ready_replicas;
        if ready != status.available_replicas {
            let active = active.iter().map(|pod| &**pod);
            if let Some(wait) = pods::next_availability(active, set.min_ready_seconds(), now) {
                plan.requeue_within(wait);
            }
        }
        plan.status = set.replace_status(status).map(Step::from);
        plan
    }

    fn on_failure(observed: &Observed<S>, failures: &[&Failure], now: Timestamp) -> Outcome {
        let is_managing = |failure: &&&Failure| {
            let action = &failure.step.action;
            matches!(action, Action::Create { .. } | Action::Delete { .. })
        };
        // A failed adoption or release is not a `ReplicaFailure`.
        let Some(failed) = failures.iter().find(is_managing) else {
            return Outcome::Instead(None);
        };
        let active = observed.claim().owned;
        let status = calculate_status(observed, &active, Some(&failed.error.to_string()), now);
        Outcome::Instead(observed.set.replace_status(status).map(Step::from))
    }
}

impl<S: PodSet> PodSetController<S> {
    /// Counts the active pods by node of all sets that the set's owner owns.
    fn crowd(&self, set: &Arc<S>) -> HashMap<String, usize> {
        let related = related_sets(&**set, |uid| self.sets.by_owner(uid));
        let owned = |set: &Arc<S>| self.pods.by_owner(owner::uid(set.metadata()));
        let pods: Vec<Arc<Pod>> = related.iter().flat_map(owned).collect();
        pods::active_by_node(&pods)
    }
}

/// The sets whose Pods count when a scale-down prefers crowded nodes. As upstream, a set without an owner has none, not
/// even itself, so its youngest Pods go first.
fn related_sets<S: PodSet>(set: &S, owned_by: impl FnOnce(&str) -> Vec<Arc<S>>) -> Vec<Arc<S>> {
    owner::controller_of(set.metadata()).map_or_else(Vec::new, |owner| owned_by(&owner.uid))
}

impl<S: PodSet> Observed<S> {
    fn claim(&self) -> owner::Claims<Arc<Pod>> {
        let active = self.pods.iter().filter(|pod| pods::is_active(pod));
        owner::claim::<S, Pod, _>(&*self.set, &self.selector, active.cloned().collect())
    }

    /// Counts the owned and selected pods that are terminating.
    fn terminating(&self) -> usize {
        let uid = owner::uid(self.set.metadata());
        let ours = |pod: &&Arc<Pod>| {
            pods::is_terminating(pod)
                && owner::is_controlled_by(&pod.metadata, uid)
                && self.selector.matches(&pod.metadata.labels)
        };
        self.pods.iter().filter(ours).count()
    }
}

/// Back-off for pods that the kubelet rejects, whose replacements would fail just as fast. Upstream relies on its
/// client rate limit; controllers here have none, so a board's memory and flash would fill in minutes.
fn wait_after_failures(all: &[Arc<Pod>], missing: usize, now: Timestamp) -> Option<Duration> {
    const DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
    const RECENT: Duration = Duration::from_secs(900);
    const FREE_ROUNDS: usize = 3;
    let failed = all
        .iter()
        .filter(|pod| pods::phase(pod) == "Failed" && !owner::is_deleting(&pod.metadata));
    let ages: Vec<Duration> = failed
        .filter_map(|pod| pods::age(pod, now))
        .filter(|age| *age < RECENT)
        .collect();
    let rounds = (ages.len() / missing).checked_sub(FREE_ROUNDS)?;
    let delay = DELAYS.base(u32::try_from(rounds).unwrap_or(u32::MAX));
    delay
        .checked_sub(*ages.iter().min()?)
        .filter(|left| !left.is_zero())
}

/// Plans creations or deletions to reach the desired number of active pods.
fn manage<S: PodSet>(observed: &Observed<S>, active: &[Arc<Pod>], now: Timestamp, plan: &mut Plan) {
    let set = &*observed.set;
    let wanted = usize::try_from(set.replicas()).unwrap_or(0);
    if active.len() < wanted {
        let Some(template) = set.template() else {
            return;
        };
        if let Some(wait) = wait_after_failures(&observed.pods, wanted - active.len(), now) {
            let message =
                "Back-off creating pods: the last ones failed soon after they were created";
            plan.events
                .push(EventNote::warning(set, "BackOff", message));
            plan.requeue_within(wait);
            return;
        }
        let count = (wanted - active.len()).min(pods::max_per_plan(template, BURST));
        let pod = pods::from_template(template, set);
        let step = pods::create_for(&pod, set);
        plan.actions.extend(std::iter::repeat_n(step, count));
        return;
    }
    let count = (active.len() - wanted).min(BURST);
    if count == 0 {
        return;
    }
    let mut order: Vec<&Arc<Pod>> = active.iter().collect();
    if count < order.len() {
        order.sort_by(|a, b| pods::deletion_order(a, b, &observed.crowd, now));
    }
    for pod in &order[..count] {
        let step = pods::delete_for(pod, set);
        plan.push(step);
    }
}

/// The status that fits these active pods; `error` is why managing them failed.
fn calculate_status<S: PodSet>(
    observed: &Observed<S>,
    active: &[Arc<Pod>],
    error: Option<&str>,
    now: Timestamp,
) -> ReplicaSetStatus {
    let set = &*observed.set;
    let count = |test: &dyn Fn(&Pod) -> bool| {
        i32::try_from(active.iter().filter(|pod| test(pod)).count()).unwrap_or(i32::MAX)
    };
    let template_labels = set
        .template()
        .and_then(|template| template.metadata.as_ref()?.labels.clone())
        .unwrap_or_default();
    let labelled = Selector::from_map(&template_labels);
    let replicas = count(&|_| true);
    let terminating = i32::try_from(observed.terminating()).unwrap_or(i32::MAX);
    let mut conditions = set.status().conditions.unwrap_or_default();
    let known = conditions
        .iter()
        .any(|condition| condition.type_.as_deref() == Some(FAILURE));
    match error {
        Some(error) if !known => {
            let reason = if replicas < set.replicas() {
                "FailedCreate"
            } else {
                "FailedDelete"
            };
            conditions.push(failure_condition(reason, error, now));
        }
        Some(_) => {}
        None => conditions.retain(|condition| condition.type_.as_deref() != Some(FAILURE)),
    }
    ReplicaSetStatus {
        replicas,
        fully_labeled_replicas: nonzero(count(&|pod| labelled.matches(&pod.metadata.labels))),
        ready_replicas: nonzero(count(&pods::is_ready)),
        available_replicas: nonzero(count(&|pod| {
            pods::is_available(pod, set.min_ready_seconds(), now)
        })),
        terminating_replicas: S::REPORTS_TERMINATING.then_some(terminating),
        observed_generation: set.metadata().generation,
        conditions: (!conditions.is_empty()).then_some(conditions),
    }
}

const FAILURE: &str = "ReplicaFailure";

fn failure_condition(reason: &str, message: &str, now: Timestamp) -> ReplicaSetCondition {
    ReplicaSetCondition {
        type_: Some(FAILURE.to_owned()),
        status: Some("True".to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_transition_time: Some(Time(now)),
    }
}

#[cfg(test)]
mod tests;
