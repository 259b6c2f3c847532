//! PodDisruptionBudgets: how many of the selected pods may be evicted now.

mod expected;
pub mod stale;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use sampan_client::runtime::{Action, Controller, EventNote, Lookup, Plan, Step, Watches};
use sampan_client::{Change, Error, Lister, ObjectKey};

use crate::labels::{go_text, selector_of};
use crate::{Settings, owner, pods};
use expected::ExpectedPods;

/// A granted eviction is forgotten if the pod is not deleted within this time.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);

/// Requeue interval of a budget that cannot be calculated. Its pods' owner may be of any kind, so no event may come.
const RETRY: Duration = Duration::from_secs(60);

pub struct DisruptionController {
    budgets: Lister<PodDisruptionBudget>,
    pods: Lister<Pod>,
    scales: expected::Scales,
}

pub struct Observed {
    budget: Arc<PodDisruptionBudget>,
    pods: Vec<Arc<Pod>>,
    /// The total desired replicas of these pods' owners.
    expected: ExpectedPods,
}

impl Controller<Settings> for DisruptionController {
    const NAME: &'static str = "disruption-controller";
    const COMPONENT: &'static str = "controllermanager";

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        let budgets = watches.primary::<PodDisruptionBudget>();
        let known = budgets.clone();
        Self {
            pods: watches.mapped::<Pod>(move |change| keys_of_pod(change, &known)),
            scales: expected::Scales {
                deployments: watches.reads::<Deployment>(),
                replica_sets: watches.reads::<ReplicaSet>(),
                controllers: watches.reads::<ReplicationController>(),
                stateful_sets: watches.reads::<StatefulSet>(),
                registry: Arc::clone(&settings.registry),
            },
            budgets,
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let budget = self.budgets.get_key(key)?;
        let selector = budget.spec.as_ref()?.selector.as_ref();
        let selector = selector.map_or_else(sampan_api::Selector::nothing, selector_of);
        let pods = self
            .pods
            .select(key.namespace(), |labels| selector.matches(labels));
        let expected = self.scales.of(&pods);
        Some(Observed {
            budget,
            pods,
            expected,
        })
    }

    fn lookups(observed: &Observed) -> Vec<Lookup> {
        let others = observed.expected.others.iter();
        others
            .map(|other| Lookup::Get(other.scale.clone()))
            .collect()
    }

    fn found(observed: &mut Observed, answers: Vec<Result<Bytes, Error>>) {
        observed.expected.add(answers);
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let budget = &*observed.budget;
        let mut plan = Plan::default();
        if observed.pods.is_empty() {
            let old = budget
                .status
                .as_ref()
                .and_then(|status| status.expected_pods);
            if old != Some(0) {
                plan.events.push(EventNote::normal(
                    budget,
                    "NoPods",
                    "No matching pods found",
                ));
            }
        }
        let status = match calculate(observed, now, &mut plan) {
            Ok(status) => status,
            Err(error) => {
                let message = format!("Failed to calculate the number of expected pods: {error}");
                let reason = "CalculateExpectedPodCountFailed";
                plan.events
                    .push(EventNote::warning(budget, reason, message));
                // The missing owner may appear without any watch event.
                plan.requeue_within(RETRY);
                failed(budget, &error, now)
            }
        };
        let key = ObjectKey::of(&budget.metadata);
        let action =
            Action::replace_status::<PodDisruptionBudget, _>(&key, &budget.status, &status);
        plan.status = action.map(Step::from);
        if observed.expected.unmanaged && plan.status.is_some() && expected::needs_owners(budget) {
            plan.events.push(unmanaged(budget));
        }
        plan
    }
}

/// The warning about unmanaged pods, emitted whenever the status changes.
fn unmanaged(budget: &PodDisruptionBudget) -> EventNote {
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let selector = selector.map_or_else(|| "nil".to_owned(), go_text);
    let message = format!(
        "Pods selected by this PodDisruptionBudget (selector: {selector}) were found to be unmanaged. As a result, the \
         status of the PDB cannot be calculated correctly, which may result in undefined behavior. To account for these \
         pods please set \".spec.minAvailable\" field of the PDB to an integer value."
    );
    EventNote::warning(budget, "UnmanagedPods", message)
}

/// Whether the pod change can affect a budget's counts. Most do not.
fn matters(old: &Pod, new: &Pod) -> bool {
    let facts = |pod: &Pod| {
        let owner = owner::controller_of(&pod.metadata).map(|owner| owner.uid.clone());
        let is_deleting = owner::is_deleting(&pod.metadata);
        (
            pods::is_ready(pod),
            pods::is_active(pod),
            is_deleting,
            owner,
        )
    };
    old.metadata.labels != new.metadata.labels || facts(old) != facts(new)
}

/// Budgets that select the pod, or did before.
fn keys_of_pod(change: &Change<Pod>, budgets: &Lister<PodDisruptionBudget>) -> Vec<ObjectKey> {
    pods::selectors_of(change, matters, budgets, |budget, states| {
        let spec = budget.spec.as_ref();
        let selector = spec.and_then(|spec| spec.selector.as_ref());
        selector.map(selector_of).is_some_and(|selector| {
            let mut states = states.iter();
            states.any(|pod| selector.matches(&pod.metadata.labels))
        })
    })
}

fn count(pods: usize) -> i32 {
    i32::try_from(pods).unwrap_or(i32::MAX)
}

fn calculate(
    observed: &Observed,
    now: Timestamp,
    plan: &mut Plan,
) -> Result<PodDisruptionBudgetStatus, String> {
    let budget = &*observed.budget;
    let spec = budget.spec.clone().unwrap_or_default();
    let all = count(observed.pods.len());
    let expected = expected::counts(&spec, all, &observed.expected.pods)?;
    let old = budget.status.clone().unwrap_or_default();
    let disrupted = still_disrupted(observed, &old, now, plan);
    let healthy = observed.pods.iter().filter(|pod| {
        let name = owner::name(&pod.metadata);
        pods::is_active(pod) && pods::is_ready(pod) && !disrupted.contains_key(name)
    });
    let healthy = count(healthy.count());
    // While no pods are expected, allow no disruptions: the first pods are protected until they are counted.
    let allowed = if expected.pods > 0 {
        (healthy - expected.desired).max(0)
    } else {
        0
    };
    let (value, reason) = if allowed > 0 {
        ("True", "SufficientPods")
    } else {
        ("False", "InsufficientPods")
    };
    Ok(PodDisruptionBudgetStatus {
        current_healthy: Some(healthy),
        desired_healthy: Some(expected.desired),
        disruptions_allowed: Some(allowed),
        expected_pods: Some(expected.pods),
        disrupted_pods: (!disrupted.is_empty()).then_some(disrupted),
        observed_generation: budget.metadata.generation,
        conditions: Some(conditions(budget, value, reason, "", now)),
    })
}

/// Evictions that were granted and are still pending.
fn still_disrupted(
    observed: &Observed,
    old: &PodDisruptionBudgetStatus,
    now: Timestamp,
    plan: &mut Plan,
) -> BTreeMap<String, Time> {
    let mut disrupted = BTreeMap::new();
    for (name, time) in old.disrupted_pods.iter().flatten() {
        let mut pods = observed.pods.iter();
        let pod = pods.find(|pod| owner::name(&pod.metadata) == name);
        let waited = pods::until(time.0, now);
        let Some(pod) = pod.filter(|pod| !owner::is_deleting(&pod.metadata)) else {
            continue;
        };
        if waited < DELETION_TIMEOUT {
            plan.requeue_within(DELETION_TIMEOUT - waited);
            disrupted.insert(name.clone(), time.clone());
        } else {
            let budget = ObjectKey::of(&observed.budget.metadata);
            let message = format!("Pod was expected by PDB {budget} to be deleted but it wasn't");
            plan.events
                .push(EventNote::warning(&**pod, "NotDeleted", message));
        }
    }
    disrupted
}

fn conditions(
    budget: &PodDisruptionBudget,
    value: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Vec<Condition> {
    const KIND: &str = "DisruptionAllowed";
    let status = budget.status.as_ref();
    let mut conditions = status
        .and_then(|status| status.conditions.clone())
        .unwrap_or_default();
    let known = conditions
        .iter()
        .position(|condition| condition.type_ == KIND);
    let since = known
        .map(|at| &conditions[at])
        .filter(|known| known.status == value)
        .map_or(Time(now), |known| known.last_transition_time.clone());
    let condition = Condition {
        type_: KIND.to_owned(),
        status: value.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        observed_generation: budget.metadata.generation,
        last_transition_time: since,
    };
    match known {
        Some(at) => conditions[at] = condition,
        None => conditions.push(condition),
    }
    conditions
}

/// Allows no evictions while the expected pod count is unknown.
fn failed(budget: &PodDisruptionBudget, error: &str, now: Timestamp) -> PodDisruptionBudgetStatus {
    PodDisruptionBudgetStatus {
        disruptions_allowed: Some(0),
        observed_generation: budget.metadata.generation,
        conditions: Some(conditions(budget, "False", "SyncFailed", error, now)),
        ..budget.status.clone().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
