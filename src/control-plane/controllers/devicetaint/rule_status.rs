//! Reports in a DeviceTaintRule's `EvictionInProgress` condition how many pods it evicts, or would evict.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use sampan_client::claims::{claim_names, is_reserved_for, rule_selects};
use sampan_client::runtime::{Action, Controller, Plan, Watches};
use sampan_client::{Lister, ObjectKey};

use super::{DeviceTaintController, NO_EXECUTE, borne_until, devices, selects, users};
use crate::{Settings, owner, pods};

const CONDITION: &str = "EvictionInProgress";
const PENDING: &str = "PodsPendingEviction";
const COMPLETED: &str = "Completed";
/// The effect of a rule that only reports what it would do.
const DRY_RUN: &str = "None";
/// Max conditions of a rule.
const MAX_CONDITIONS: usize = 8;

pub struct TaintRuleStatusController {
    rules: Lister<DeviceTaintRule>,
    claims: Lister<ResourceClaim>,
    slices: Lister<ResourceSlice>,
    pods: Lister<Pod>,
}

/// A rule, and what it selects.
pub struct RuleImpact {
    rule: Arc<DeviceTaintRule>,
    published_devices: usize,
    allocated_devices: usize,
    /// The pods that use those devices, and do not tolerate the taint for ever if its effect is `NoExecute`.
    pods: BTreeMap<ObjectKey, Arc<Pod>>,
}

fn all_keys(rules: &Lister<DeviceTaintRule>) -> Vec<ObjectKey> {
    rules
        .list(None)
        .iter()
        .map(|rule| ObjectKey::of(&rule.metadata))
        .collect()
}

impl Controller<Settings> for TaintRuleStatusController {
    const NAME: &'static str = "device-taint-rule-status-controller";
    const IDENTITY: &'static str = DeviceTaintController::IDENTITY;
    const WORKERS: usize = 1;

    type Observed = RuleImpact;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let rules = watches.primary::<DeviceTaintRule>();
        let known = rules.clone();
        let claims = watches.mapped::<ResourceClaim>(move |_| all_keys(&known));
        let known = rules.clone();
        let pods = watches.mapped::<Pod>(move |change| {
            if claim_names(change.object()).next().is_some() {
                all_keys(&known)
            } else {
                Vec::new()
            }
        });
        Self {
            rules,
            claims,
            slices: watches.reads(),
            pods,
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<RuleImpact> {
        let rule = self.rules.get_key(key)?;
        let taint = DeviceTaint {
            effect: NO_EXECUTE.to_owned(),
            ..rule.spec.taint.clone()
        };

        let mut published_devices = 0;
        for slice in self.slices.list(None) {
            let spec = &slice.spec;
            published_devices += spec
                .devices
                .iter()
                .flatten()
                .filter(|device| rule_selects(&rule, &spec.driver, &spec.pool.name, &device.name))
                .count();
        }

        let mut allocated_devices = 0;
        let mut pods = BTreeMap::new();
        for claim in self.claims.list(None) {
            for used in devices(&claim).filter(|used| selects(&rule, used)) {
                allocated_devices += 1;
                if borne_until(&taint, used.tolerations.as_deref().unwrap_or_default()).is_some() {
                    let consumers = users(&claim)
                        .filter_map(|key| self.pods.get_key(&key))
                        .filter(|pod| is_reserved_for(&claim, owner::uid(&pod.metadata)));
                    pods.extend(consumers.map(|pod| (ObjectKey::of(&pod.metadata), pod)));
                }
            }
        }
        Some(RuleImpact {
            rule,
            published_devices,
            allocated_devices,
            pods,
        })
    }

    fn reconcile(impact: &RuleImpact, now: Timestamp) -> Plan {
        let rule = &*impact.rule;
        let mut status = rule.status.clone().unwrap_or_default();
        let conditions = status.conditions.get_or_insert_default();
        match conditions
            .iter()
            .position(|condition| condition.type_ == CONDITION)
        {
            Some(index) => conditions[index] = impact.condition(Some(&conditions[index]), now),
            None if conditions.len() < MAX_CONDITIONS => {
                conditions.push(impact.condition(None, now))
            }
            None => {}
        }

        let mut plan = Plan::default();
        let key = ObjectKey::of(&rule.metadata);
        if let Some(write) =
            Action::replace_status::<DeviceTaintRule, _>(&key, &rule.status, &status)
        {
            plan.push(write);
        }
        plan
    }
}

impl RuleImpact {
    /// The condition that follows `old`.
    fn condition(&self, old: Option<&Condition>, now: Timestamp) -> Condition {
        let generation = self.rule.metadata.generation;
        let current = old.filter(|old| old.observed_generation == generation);
        // The API promises one report of a dry run for each generation.
        if let Some(current) = current
            && self.rule.spec.taint.effect == DRY_RUN
        {
            return current.clone();
        }

        let has_started =
            current.is_some_and(|current| matches!(current.reason.as_str(), PENDING | COMPLETED));
        let (reason, message) = self.describe(has_started);
        let status = if reason == PENDING { "True" } else { "False" };
        let unchanged = old.filter(|old| old.status == status);
        Condition {
            type_: CONDITION.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message,
            observed_generation: generation,
            last_transition_time: unchanged
                .map_or(Time(now), |old| old.last_transition_time.clone()),
        }
    }

    /// The condition's reason and message.
    fn describe(&self, has_started: bool) -> (&'static str, String) {
        let pending: Vec<_> = self
            .pods
            .values()
            .filter(|pod| pods::is_active(pod) && !pods::node_name(pod).is_empty())
            .collect();
        let namespaces: BTreeSet<_> = pending.iter().map(|pod| &pod.metadata.namespace).collect();
        let namespaces = counted(namespaces.len(), "namespace");
        let victims = counted(pending.len(), "pod");
        let has_evicted = self
            .pods
            .values()
            .any(|pod| owner::is_deleting(&pod.metadata));

        match self.rule.spec.taint.effect.as_str() {
            NO_EXECUTE if !pending.is_empty() => {
                (PENDING, format!("{victims} to be evicted in {namespaces}."))
            }
            NO_EXECUTE if has_started || has_evicted => {
                (COMPLETED, "No pod is left to evict.".to_owned())
            }
            NO_EXECUTE => ("NotStarted", "No pod needs to be evicted.".to_owned()),
            DRY_RUN => {
                let published = counted(self.published_devices, "published device");
                let allocated = counted(self.allocated_devices, "allocated device");
                let message = format!(
                    "{published} selected. {allocated} selected. {victims} would be evicted in {namespaces} \
                     if the effect was NoExecute. This is updated only when the rule changes."
                );
                ("NoEffect", message)
            }
            _ => (
                "OtherEffect",
                "Eviction only happens for the NoExecute effect.".to_owned(),
            ),
        }
    }
}

fn counted(count: usize, noun: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{plural}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::{at, object};

    fn impact(effect: &str, generation: i64, pods: &[&str]) -> RuleImpact {
        let rule = json!({"metadata": {"generation": generation}, "spec": {"taint": {"key": "hot", "effect": effect}}});
        let pod: Arc<Pod> = Arc::new(object(json!({"spec": {"nodeName": "a"}})));
        RuleImpact {
            rule: Arc::new(object(rule)),
            published_devices: 2,
            allocated_devices: 1,
            pods: pods
                .iter()
                .map(|name| (ObjectKey::new("ns", *name), Arc::clone(&pod)))
                .collect(),
        }
    }

    #[test]
    fn the_condition_follows_a_rule_from_its_dry_run_to_the_last_eviction() {
        let dry = impact(DRY_RUN, 1, &["a", "b"]).condition(None, at(1));
        assert!(
            dry.message
                .contains("2 pods would be evicted in 1 namespace")
        );
        assert_eq!(impact(DRY_RUN, 1, &[]).condition(Some(&dry), at(2)), dry);

        let pending = impact(NO_EXECUTE, 2, &["a"]).condition(Some(&dry), at(3));
        assert_eq!([&pending.status, &pending.reason], ["True", PENDING]);

        let idle = impact(NO_EXECUTE, 2, &[]);
        let done = idle.condition(Some(&pending), at(4));
        assert_eq!([&done.status, &done.reason], ["False", COMPLETED]);
        assert_eq!(idle.condition(Some(&done), at(5)), done);
        assert_eq!(idle.condition(None, at(5)).reason, "NotStarted");
    }
}
