//! Type-checks the expressions of ValidatingAdmissionPolicies against the resources that they match.
//!
//! Watches ValidatingAdmissionPolicies; writes `status.typeChecking` once for each generation. Upstream counterpart:
//! `pkg/controller/validatingadmissionpolicystatus`.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use sampan_api::Registry;
use sampan_api::policy::typing;
use sampan_client::runtime::{Action, Controller, Plan, Watches, WriteMode};
use sampan_client::{Lister, ObjectKey, json};
use serde_json::{Value, json};

use crate::Settings;

pub struct PolicyStatusController {
    policies: Lister<ValidatingAdmissionPolicy>,
    registry: Arc<Registry>,
}

/// A policy with an outdated status, and the warnings for its expressions.
pub struct OutdatedPolicy {
    policy: Arc<ValidatingAdmissionPolicy>,
    warnings: Vec<(String, String)>,
}

fn generations(policy: &ValidatingAdmissionPolicy) -> (i64, i64) {
    let seen = policy.status.as_ref();
    let seen = seen.and_then(|status| status.observed_generation);
    (policy.metadata.generation.unwrap_or(0), seen.unwrap_or(0))
}

impl Controller<Settings> for PolicyStatusController {
    const NAME: &'static str = "validatingadmissionpolicy-status-controller";
    const WORKERS: usize = 1;

    type Observed = OutdatedPolicy;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        Self {
            policies: watches.primary::<ValidatingAdmissionPolicy>(),
            registry: Arc::clone(&settings.registry),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<OutdatedPolicy> {
        let policy = self.policies.get_key(key)?;
        let (generation, seen) = generations(&policy);
        if generation <= seen {
            return None;
        }
        let tree = json::to_value(&*policy);
        let warnings = typing::warnings(&tree, &self.registry.snapshot());
        Some(OutdatedPolicy { policy, warnings })
    }

    fn reconcile(behind: &OutdatedPolicy, _: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let warnings: Vec<Value> = behind
            .warnings
            .iter()
            .map(|(place, why)| json!({"fieldRef": place, "warning": why}))
            .collect();
        let checked = if warnings.is_empty() {
            json!({"expressionWarnings": null})
        } else {
            json!({"expressionWarnings": warnings})
        };
        let (generation, _) = generations(&behind.policy);
        let change = json!({"status": {"observedGeneration": generation, "typeChecking": checked}});
        let key = ObjectKey::of(&behind.policy.metadata);
        plan.push(Action::write_status::<ValidatingAdmissionPolicy>(
            &key,
            WriteMode::Merge,
            change,
        ));
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, object};

    #[test]
    fn what_was_found_is_told_with_the_generation() {
        let policy = |status: Value| {
            object(json!({"metadata": {"name": "p", "generation": 2}, "status": status}))
        };
        let behind = OutdatedPolicy {
            policy: Arc::new(policy(json!({"observedGeneration": 1}))),
            warnings: vec![(
                "spec.validations[0].expression".to_owned(),
                "odd".to_owned(),
            )],
        };
        assert_eq!(generations(&behind.policy), (2, 1));
        let plan = PolicyStatusController::reconcile(&behind, at(0));
        let Some(Action::Write { change, .. }) = plan.actions.first().map(|step| &step.action)
        else {
            panic!("{plan}")
        };
        assert_eq!(change["status"]["observedGeneration"], 2);
        let told = &change["status"]["typeChecking"]["expressionWarnings"][0];
        assert_eq!(told["fieldRef"], "spec.validations[0].expression");
    }
}
