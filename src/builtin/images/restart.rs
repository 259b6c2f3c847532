//! Whether a Pod of `kubectl rollout restart` should wait for its registry, and not start from the cached image.
//!
//! With the pull policy `Always`, a restart is how an owner asks for the newest image. On the cached one, the rollout would
//! report a success that is none. Waiting costs nothing as long as the old Pods serve.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::nodes::annotation;
use sampan_client::objects::controller_of;
use sampan_client::{Client, Error, ListParams};

const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";
const REVISION: &str = "deployment.kubernetes.io/revision";

pub(crate) async fn can_wait(client: &Client, pod: &Pod) -> Result<bool, Error> {
    let owner = controller_of(&pod.metadata).filter(|owner| owner.kind == "ReplicaSet");
    let (Some(owner), Some(_)) = (owner, annotation(&pod.metadata, RESTARTED_AT)) else {
        return Ok(false);
    };
    let namespace = pod.metadata.namespace.as_deref();
    let sets: Vec<ReplicaSet> = client.list(namespace, &ListParams::default()).await?;
    Ok(restarts_serving_pods(&owner.uid, &sets))
}

/// Whether the ReplicaSet with this UID is its Deployment's latest, comes from a restart, and replaces Pods that all serve.
fn restarts_serving_pods(uid: &str, sets: &[ReplicaSet]) -> bool {
    let deployment = |set: &ReplicaSet| Some(controller_of(&set.metadata)?.uid.clone());
    let is_own = |set: &&ReplicaSet| set.metadata.uid.as_deref() == Some(uid);
    let Some(own) = sets.iter().find(is_own) else {
        return false;
    };
    let others = sets.iter().filter(|set| {
        !is_own(set) && deployment(set).is_some() && deployment(set) == deployment(own)
    });
    if others.clone().any(|set| revision(set) > revision(own)) {
        return false;
    }

    // One without ready Pods may be an earlier restart that has waited too.
    let mut serving = others
        .filter(|set| desired(set) > 0 && ready(set) > 0)
        .peekable();
    serving.peek().is_some()
        && serving.all(|set| ready(set) >= desired(set) && restarted_at(set) < restarted_at(own))
}

fn revision(set: &ReplicaSet) -> Option<u64> {
    annotation(&set.metadata, REVISION)?.parse().ok()
}

fn restarted_at(set: &ReplicaSet) -> Option<Timestamp> {
    let template = set.spec.template.as_ref()?;
    annotation(template.metadata.as_ref()?, RESTARTED_AT)?
        .parse()
        .ok()
}

fn desired(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or_default()
}

fn ready(set: &ReplicaSet) -> i32 {
    let replicas = set.status.as_ref().and_then(|status| status.ready_replicas);
    replicas.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    /// Its UID is its revision. `hour` is that of its restart.
    fn set(revision: u32, hour: Option<u32>, ready: i32, desired: i32) -> ReplicaSet {
        let annotations =
            hour.map(|hour| json!({RESTARTED_AT: format!("2026-01-01T0{hour}:00:00+01:00")}));
        let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "web", "controller": true});
        serde_json::from_value(json!({
            "metadata": {"uid": revision.to_string(), "annotations": {REVISION: revision.to_string()}, "ownerReferences": [owner]},
            "spec": {"replicas": desired, "selector": {}, "template": {"metadata": {"annotations": annotations}}},
            "status": {"replicas": desired, "readyReplicas": ready},
        }))
        .unwrap()
    }

    #[test]
    fn only_a_restart_whose_old_pods_all_serve_waits() {
        let mut stranger = set(1, None, 1, 1);
        stranger.metadata.owner_references.as_mut().unwrap()[0].uid = "other".to_owned();
        let stuck = set(2, Some(4), 0, 1);
        for (case, others, expected) in [
            ("a first restart", vec![set(1, None, 2, 2)], true),
            ("a second one", vec![set(1, Some(1), 1, 1)], true),
            (
                "after one that waits",
                vec![set(1, None, 2, 2), stuck],
                true,
            ),
            ("an old Pod is down", vec![set(1, None, 1, 2)], false),
            ("all are down", vec![set(1, None, 0, 2)], false),
            ("they are being stopped", vec![set(1, None, 1, 0)], false),
            (
                "an edit after a restart",
                vec![set(1, Some(5), 1, 1)],
                false,
            ),
            ("a rollback", vec![set(1, Some(6), 1, 1)], false),
            (
                "an old Pod's replacement",
                vec![set(1, None, 1, 1), set(10, Some(6), 0, 1)],
                false,
            ),
            ("another Deployment", vec![stranger], false),
        ] {
            let sets = [others, vec![set(3, Some(5), 0, 1)]].concat();
            assert_eq!(restarts_serving_pods("3", &sets), expected, "{case}");
        }
    }
}
