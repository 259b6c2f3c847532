//! Maintains the `Unused` condition of bound claims, whose transition time says since when no Pod has needed the data.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use sampan_client::runtime::{Action, Controller, Plan, Watches, WriteMode};
use sampan_client::volume_claims::claims_of;
use sampan_client::{Change, Lister, ObjectKey};
use serde_json::json;

use crate::protection::ClaimProtection;
use crate::{Settings, owner, pods};

const UNUSED: &str = "Unused";

/// Pairs of a claim and the name of an unfinished Pod that references it. Without this index, each reconcile would
/// decode all Pods of a namespace.
#[derive(Default)]
struct ClaimReferences(BTreeSet<(ObjectKey, String)>);

impl ClaimReferences {
    /// Records a Pod's change, and returns the claims that gained or lost it. A Pod's volumes are immutable.
    fn apply(&mut self, change: &Change<Pod>) -> Vec<ObjectKey> {
        let pod = change.object();
        let is_user = matches!(change, Change::Applied { .. }) && !pods::is_finished(pod);
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();

        let claims = claims_of(pod).into_iter();
        claims
            .map(|name| ObjectKey::new(namespace, name))
            .filter(|claim| {
                let reference = (claim.clone(), owner::name(&pod.metadata).to_owned());
                if is_user {
                    self.0.insert(reference)
                } else {
                    self.0.remove(&reference)
                }
            })
            .collect()
    }

    fn is_used(&self, claim: &ObjectKey) -> bool {
        let next = self.0.range((claim.clone(), String::new())..).next();
        next.is_some_and(|(referenced, _)| referenced == claim)
    }
}

pub struct ClaimUsageController {
    claims: Lister<PersistentVolumeClaim>,
    references: Arc<Mutex<ClaimReferences>>,
}

pub struct Observed {
    claim: Arc<PersistentVolumeClaim>,
    is_used: bool,
}

impl Controller<Settings> for ClaimUsageController {
    const NAME: &'static str = "persistentvolumeclaim-usage-controller";
    const IDENTITY: &'static str = ClaimProtection::IDENTITY;
    const WORKERS: usize = 1;

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let references = Arc::<Mutex<ClaimReferences>>::default();
        let index = Arc::clone(&references);
        watches.mapped::<Pod>(move |change| index.lock().apply(change));
        Self {
            claims: watches.primary(),
            references,
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        Some(Observed {
            claim: self.claims.get_key(key)?,
            is_used: self.references.lock().is_used(key),
        })
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let claim = &observed.claim;
        let Some(status) = &claim.status else {
            return plan;
        };
        // A write to a pending claim would conflict with those of the scheduler and the binder.
        let was_bound = matches!(status.phase.as_deref(), Some("Bound" | "Lost"));
        if !was_bound || owner::is_deleting(&claim.metadata) {
            return plan;
        }

        let (state, reason, message) = if observed.is_used {
            (
                "False",
                "PodUsingPVC",
                "A pod is currently referencing this PVC",
            )
        } else {
            (
                "True",
                "NoPodsUsingPVC",
                "No pods are currently referencing this PVC",
            )
        };
        let new = PersistentVolumeClaimCondition {
            type_: UNUSED.to_owned(),
            status: state.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: Some(Time(now)),
            last_probe_time: None,
        };
        let mut conditions = status.conditions.clone().unwrap_or_default();
        match conditions.iter_mut().find(|old| old.type_ == UNUSED) {
            Some(old) if old.status == state => return plan,
            Some(old) => *old = new,
            None => conditions.push(new),
        }

        plan.push(Action::write_status::<PersistentVolumeClaim>(
            &ObjectKey::of(&claim.metadata),
            WriteMode::Put,
            json!({"status": {"conditions": conditions}}),
        ));
        plan
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::fixtures::{at, object};

    #[test]
    fn a_claim_is_used_until_its_last_pod_ends() {
        let pod = |name: &str, phase: &str| -> Arc<Pod> {
            Arc::new(object(
                json!({"metadata": {"namespace": "ns", "name": name}, "status": {"phase": phase},
                "spec": {"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]}}),
            ))
        };
        let applied = |new| Change::Applied { old: None, new };
        let mut references = ClaimReferences::default();
        for (change, enqueued, is_used) in [
            (applied(pod("a", "Pending")), 1, true),
            (applied(pod("a", "Running")), 0, true),
            (applied(pod("b", "Running")), 1, true),
            (Change::Deleted(pod("a", "Running")), 1, true),
            (applied(pod("b", "Succeeded")), 1, false),
        ] {
            assert_eq!(references.apply(&change).len(), enqueued);
            assert_eq!(references.is_used(&ObjectKey::new("ns", "c")), is_used);
            assert!(!references.is_used(&ObjectKey::new("ns", "b")));
        }
    }

    #[test]
    fn only_a_transition_of_a_bound_claim_is_written() {
        let plan = |phase: &str, conditions: &Value, is_used| {
            let claim = json!({"metadata": {"name": "c"}, "status": {"phase": phase, "conditions": conditions}});
            let claim = Arc::new(object(claim));
            ClaimUsageController::reconcile(&Observed { claim, is_used }, at(0)).to_string()
        };
        assert_eq!(plan("Pending", &json!([]), false), "");
        assert!(plan("Bound", &json!([]), false).contains("NoPodsUsingPVC"));

        let unused =
            json!([{"type": "Resizing", "status": "True"}, {"type": UNUSED, "status": "True"}]);
        assert_eq!(plan("Bound", &unused, false), "");
        let written = plan("Bound", &unused, true);
        assert!(written.contains("PodUsingPVC") && written.contains("Resizing"));
    }
}
