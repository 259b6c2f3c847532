//! ClusterRole aggregation: fills an aggregated role with the rules of the roles that its `aggregationRule` selects.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use parking_lot::Mutex;
use sampan_client::runtime::{Action, Controller, Plan, Watches, WriteMode};
use sampan_client::{Change, Lister, ObjectKey, json};
use serde_json::json;

use crate::Settings;
use crate::labels::selector_of;

pub struct AggregationController {
    roles: Lister<ClusterRole>,
}

pub struct Observed {
    role: Arc<ClusterRole>,
    /// Selected roles of each selector, sorted by name.
    selected: Vec<Arc<ClusterRole>>,
}

impl Controller<Settings> for AggregationController {
    const NAME: &'static str = "clusterrole-aggregation-controller";
    const WORKERS: usize = 1;

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let aggregated = Mutex::new(BTreeSet::new());
        let roles = watches.mapped(move |change| keys_of(change, &mut aggregated.lock()));
        Self { roles }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let role = self.roles.get_key(key)?;
        let rule = role.aggregation_rule.as_ref()?;
        let mut selected: Vec<Arc<ClusterRole>> = Vec::new();
        for selector in rule.cluster_role_selectors.iter().flatten() {
            let selector = selector_of(selector);
            selected.extend(self.roles.select(None, |labels| selector.matches(labels)));
        }
        Some(Observed { role, selected })
    }

    fn reconcile(observed: &Observed, _: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let mut rules: Vec<PolicyRule> = Vec::new();
        for selected in &observed.selected {
            if selected.metadata.name == observed.role.metadata.name {
                continue;
            }
            for rule in selected.rules.iter().flatten() {
                if !rules.contains(rule) {
                    rules.push(rule.clone());
                }
            }
        }
        if observed.role.rules.clone().unwrap_or_default() != rules {
            let change = json!({"rules": json::to_value(&rules)});
            let key = ObjectKey::of(&observed.role.metadata);
            plan.push(Action::write::<ClusterRole>(
                &key,
                WriteMode::MergeCurrent,
                change,
            ));
        }
        plan
    }
}

/// A change to any role can affect every aggregated role. `aggregated` tracks their keys, because listing the roles would
/// parse all of them for each change.
fn keys_of(change: &Change<ClusterRole>, aggregated: &mut BTreeSet<ObjectKey>) -> Vec<ObjectKey> {
    if let Change::Applied {
        old: Some(old),
        new,
    } = change
        && old.rules == new.rules
        && old.metadata.labels == new.metadata.labels
        && old.aggregation_rule == new.aggregation_rule
    {
        return Vec::new();
    }

    let key = ObjectKey::of(&change.object().metadata);
    match change {
        Change::Applied { new, .. } if new.aggregation_rule.is_some() => aggregated.insert(key),
        _ => aggregated.remove(&key),
    };
    aggregated.iter().cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, object};

    #[test]
    fn a_change_queues_the_roles_that_are_aggregated_now() {
        let view: Arc<ClusterRole> = Arc::new(object(
            json!({"metadata": {"name": "view"}, "aggregationRule": {}}),
        ));
        let plain: Arc<ClusterRole> = Arc::new(object(json!({"metadata": {"name": "plain"}})));
        let added = |role| Change::Applied {
            old: None,
            new: Arc::clone(role),
        };
        let only_view = [ObjectKey::of(&view.metadata)];

        let mut aggregated = BTreeSet::new();
        assert_eq!(keys_of(&added(&plain), &mut aggregated), []);
        assert_eq!(keys_of(&added(&view), &mut aggregated), only_view);
        assert_eq!(keys_of(&Change::Deleted(plain), &mut aggregated), only_view);
        assert_eq!(keys_of(&Change::Deleted(view), &mut aggregated), []);
    }

    #[test]
    fn rules_are_gathered_once() {
        let rule = json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]});
        let part = |name: &str| -> Arc<ClusterRole> {
            Arc::new(object(json!({"metadata": {"name": name}, "rules": [rule]})))
        };
        let mut observed = Observed {
            role: Arc::new(object(json!({"metadata": {"name": "view"}, "rules": null}))),
            selected: vec![part("a"), part("b"), part("view")],
        };
        let plan = AggregationController::reconcile(&observed, at(0));
        let wanted = "write clusterroles view {\"rules\":[{\"apiGroups\":[\"\"],\
             \"resources\":[\"pods\"],\"verbs\":[\"get\"]}]}";
        assert_eq!(plan.lines(), [wanted]);
        observed.role = part("view");
        assert!(AggregationController::reconcile(&observed, at(0)).is_nothing());
    }
}
