//! Clears a stale `DisruptionTarget` condition from pods that were not deleted after all.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_client::runtime::{Action, Controller, Plan, Watches, WriteMode};
use sampan_client::{Change, Lister, ObjectKey};
use serde_json::json;

use crate::{Settings, owner, pods};

const CONDITION: &str = "DisruptionTarget";

/// The component that sets the condition is expected to delete the pod within this time.
const DELETION_TIMEOUT: Duration = Duration::from_secs(120);

pub struct StaleDisruptionController(Lister<Pod>);

impl Controller<Settings> for StaleDisruptionController {
    const NAME: &'static str = "disruption-stale-pod-controller";
    const IDENTITY: &'static str = "disruption-controller";
    const WORKERS: usize = 1;

    type Observed = Arc<Pod>;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        Self(watches.mapped::<Pod>(|change| match change {
            Change::Applied { new, .. } if since(new).is_some() => {
                vec![ObjectKey::of(&new.metadata)]
            }
            _ => Vec::new(),
        }))
    }

    fn observe(&self, key: &ObjectKey) -> Option<Arc<Pod>> {
        self.0.get_key(key)
    }

    fn reconcile(pod: &Arc<Pod>, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let Some(since) = since(pod) else { return plan };
        let waited = pods::until(since, now);
        if waited < DELETION_TIMEOUT {
            plan.requeue_within(DELETION_TIMEOUT - waited);
            return plan;
        }
        let change = json!({
            "metadata": {"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version},
            "status": {"conditions": [{
                "type": CONDITION,
                "status": "False",
                "reason": null,
                "message": null,
                "observedGeneration": pod.metadata.generation,
                "lastTransitionTime": Time(now),
            }]},
        });
        let key = ObjectKey::of(&pod.metadata);
        plan.push(Action::write_status::<Pod>(
            &key,
            WriteMode::Strategic,
            change,
        ));
        plan
    }
}

/// When a running pod got the condition. Termination by the kubelet is exempt: it can take arbitrarily long.
fn since(pod: &Pod) -> Option<Timestamp> {
    let condition = pods::condition(pod, CONDITION)?;
    let is_stale = condition.status == "True"
        && condition.reason.as_deref() != Some("TerminationByKubelet")
        && !owner::is_deleting(&pod.metadata)
        && !pods::is_finished(pod);
    let time = condition.last_transition_time.as_ref();
    is_stale.then(|| time.map_or(Timestamp::UNIX_EPOCH, |time| time.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, object};

    #[test]
    fn a_pod_that_was_spared_says_so_after_a_while() {
        let pod = |reason: &str, phase: &str| -> Arc<Pod> {
            Arc::new(object(json!({
                "metadata": {"namespace": "ns", "name": "web"},
                "status": {"phase": phase, "conditions": [{"type": CONDITION, "status": "True",
                    "reason": reason, "lastTransitionTime": "1970-01-01T00:00:10Z"}]},
            })))
        };
        let spared = pod("PreemptionByScheduler", "Running");
        let early = StaleDisruptionController::reconcile(&spared, at(100));
        assert!(early.is_nothing());
        assert_eq!(early.requeue_after, Some(Duration::from_secs(30)));
        let late = StaleDisruptionController::reconcile(&spared, at(130)).lines();
        assert!(late[0].contains("\"status\":\"False\""), "{late:?}");
        for other in [
            pod("TerminationByKubelet", "Running"),
            pod("EvictionByEvictionAPI", "Failed"),
        ] {
            let plan = StaleDisruptionController::reconcile(&other, at(1000));
            assert_eq!(plan, Plan::default());
        }
    }
}
