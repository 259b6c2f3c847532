//! Gives a condition and a Warning to each Pod that is at a remote site by accident. It moves none.
//!
//! That is a Pod which home cannot reach, which does not ask for its site, and whose replacement would start at home
//! and miss no data.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_client::objects::controller_of;
use sampan_client::pod::{self, node_of};
use sampan_client::{Change, Client, Error, ListParams, Patch, nodes, site, unless_gone};
use sampan_scheduler::decide::{self, Request};
use sampan_scheduler::home::MISPLACED_CONDITION;
use sampan_scheduler::node_info::NodeInfo;
use sampan_scheduler::plugins::HomeRule;
use sampan_scheduler::pod_info::PodInfo;
use sampan_scheduler::snapshot::Snapshot;
use sampan_scheduler::{Configuration, replacement};
use serde_json::json;
use tokio::sync::Notify;

use super::Cluster;

/// Bounds the cost of constant changes, and is the pause after an error.
const SETTLE: Duration = Duration::from_secs(5);

pub(super) async fn run(cluster: &Cluster) {
    let changed = Arc::new(Notify::new());
    let of_pods = Arc::clone(&changed);
    cluster.pods.on_change(move |change| {
        let seat = |pod: &Pod| (node_of(pod).to_owned(), is_live(pod));
        if differs(change, |old, new| seat(old) != seat(new)) {
            of_pods.notify_one();
        }
    });
    let of_nodes = Arc::clone(&changed);
    cluster.nodes.on_change(move |change| {
        let matters =
            |old: &Node, new: &Node| NodeInfo::new(old).schedules_differently(&NodeInfo::new(new));
        if differs(change, matters) {
            of_nodes.notify_one();
        }
    });

    loop {
        changed.notified().await;
        tokio::time::sleep(SETTLE).await;
        if let Err(error) = round(cluster).await {
            tracing::warn!(%error, "cannot check which Pods are at a remote site by accident; retrying");
            changed.notify_one();
        }
    }
}

/// Whether the object has come or gone, or has changed in a way that matters.
fn differs<K: sampan_client::Resource>(
    change: &Change<K>,
    matters: impl Fn(&K, &K) -> bool,
) -> bool {
    match change {
        Change::Applied { old, new } => old.as_ref().is_none_or(|old| matters(old, new)),
        Change::Deleted(_) => true,
    }
}

fn is_live(pod: &Pod) -> bool {
    !pod::is_being_deleted(pod) && !pod::is_terminal_phase(pod::phase(pod))
}

fn is_marked(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| &status.conditions);
    conditions
        .flatten()
        .any(|condition| condition.type_ == MISPLACED_CONDITION && condition.status == "True")
}

async fn round(cluster: &Cluster) -> Result<(), Error> {
    // A node that is down cannot be probed, so its Pods keep what they have. The Pod of a Job ends by itself.
    let is_candidate = |pod: &Arc<Pod>| {
        let owner = controller_of(&pod.metadata);
        let node = cluster.nodes.get(None, node_of(pod));
        is_live(pod)
            && owner.is_some_and(|owner| ["ReplicaSet", "StatefulSet"].contains(&&*owner.kind))
            && node.is_some_and(|node| {
                nodes::is_ready(&node) && (site::is_remote(&node) || is_marked(pod))
            })
    };
    let mut pods = Vec::from_iter(cluster.pods.iter(None).filter(is_candidate));
    if pods.is_empty() {
        return Ok(());
    }
    pods.sort_by_cached_key(|pod| pod::key(pod));

    let namespaces = cluster.client.list(None, &ListParams::default()).await?;
    let mut snapshot = replacement::snapshot(
        &namespaces,
        &cluster.nodes.list(None),
        cluster.pods.iter(None),
    );
    for pod in pods {
        add_volumes(&cluster.client, &pod, &mut snapshot).await?;
        let original = snapshot.remove_pod(pod::uid(&pod));
        let mut way_home = way_home(&pod, &snapshot, &cluster.scheduler);
        if way_home.is_some() && !is_left_to_scheduler(&cluster.client, &pod).await? {
            way_home = None;
        }

        if way_home.is_some() != is_marked(&pod) {
            mark(cluster, &pod, way_home.is_some()).await?;
        }
        // The next Pod needs capacity of its own at home.
        if let Some((replacement, node)) = way_home {
            snapshot.assume(Arc::new(replacement), node);
        } else if let Some(original) = original {
            snapshot.set_pod(original);
        }
    }
    Ok(())
}

/// The replacement of a misplaced Pod, and the home node that it would get. The snapshot lacks the Pod itself.
fn way_home(
    pod: &Pod,
    snapshot: &Snapshot,
    scheduler: &Configuration,
) -> Option<(PodInfo, Arc<str>)> {
    if replacement::writes_to_host(pod) {
        return None;
    }
    let (replacement, profile) = replacement::replacement_of(pod, scheduler)?;
    let request = Request {
        profile,
        ..Request::new(&replacement, snapshot)
    };
    if !HomeRule::new(request.cycle())?.excludes(snapshot.node(node_of(pod))?) {
        return None;
    }

    let feasible = decide::search(&request).feasible;
    let best = (!feasible.is_empty()).then(|| decide::choose(&request, &feasible, &[]))?;
    let node = &snapshot.nodes()[best];
    (!node.is_remote).then(|| (replacement, node.name.clone()))
}

/// Leaves out a `hostPath` volume, whose data would not follow the Pod. The replacement then fits nowhere.
async fn add_volumes(client: &Client, pod: &Pod, snapshot: &mut Snapshot) -> Result<(), Error> {
    for name in Vec::from_iter(replacement::claims_of_replica(pod)) {
        let claim: Option<PersistentVolumeClaim> =
            client.get_opt(Some(pod::namespace(pod)), &name).await?;
        let Some(claim) = claim else {
            continue;
        };
        snapshot.volumes_mut().set_claim(&claim);

        if let Some(bound) = claim.spec.and_then(|spec| spec.volume_name)
            && let Some(volume) = client.get_opt::<PersistentVolume>(None, &bound).await?
            && volume.spec.iter().all(|spec| spec.host_path.is_none())
        {
            snapshot.volumes_mut().set_volume(&volume);
        }
    }
    Ok(())
}

/// Whether the Pod's controller would create another Pod, without a `nodeName`.
async fn is_left_to_scheduler(client: &Client, pod: &Pod) -> Result<bool, Error> {
    let Some(owner) = controller_of(&pod.metadata) else {
        return Ok(false);
    };
    let namespace = Some(pod::namespace(pod));
    let template = if owner.kind == "ReplicaSet" {
        let set = client.get_opt::<ReplicaSet>(namespace, &owner.name).await?;
        set.and_then(|set| set.spec.template)
    } else {
        let set = client
            .get_opt::<StatefulSet>(namespace, &owner.name)
            .await?;
        set.map(|set| set.spec.template)
    };
    let spec = template.and_then(|template| template.spec);
    Ok(spec.is_some_and(|spec| spec.node_name.is_none_or(|name| name.is_empty())))
}

async fn mark(cluster: &Cluster, pod: &Pod, is_misplaced: bool) -> Result<(), Error> {
    let namespace = pod::namespace(pod);
    let name = pod::name(pod);
    let message = format!(
        "Home cannot reach the remote node {}, and the Pod does not ask for it. To bring it home, run: kubectl delete pod/{name} -n {namespace}",
        node_of(pod)
    );
    let condition = json!({
        "type": MISPLACED_CONDITION,
        "status": if is_misplaced { "True" } else { "False" },
        "message": if is_misplaced { message.as_str() } else { "" },
        "lastTransitionTime": Time(jiff::Timestamp::now()),
    });
    let patch = json!({"metadata": {"uid": pod::uid(pod)}, "status": {"conditions": [condition]}});
    let patch = Patch::Strategic(patch);
    let patched = cluster
        .client
        .patch_status::<Pod>(Some(namespace), name, &patch);
    unless_gone(patched.await)?;

    if is_misplaced {
        cluster.recorder.warning(pod, MISPLACED_CONDITION, message);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_scheduler::home::REACHED_CONDITION;
    use serde_json::{Value, from_value};

    use super::*;

    /// Where a Pod at the shed would go, given its spec, and the home node's spec and conditions.
    fn destination(mut wishes: Value, spec: Value, conditions: Value) -> Option<String> {
        let mut snapshot = Snapshot::default();
        let status = json!({"allocatable": {"pods": "9"}, "conditions": conditions});
        let home = json!({"metadata": {"name": "home"}, "spec": spec, "status": status});
        let shed = json!({"metadata": {"name": "shed", "labels": {"sampan.io/link": "wan"}}, "status": status});
        for node in [home, shed] {
            snapshot.set_node(&from_value(node).unwrap());
        }

        wishes["nodeName"] = "shed".into();
        let mount = json!({"name": "data", "mountPath": "/data"});
        wishes["containers"] = json!([{"name": "app", "volumeMounts": [mount]}]);
        let pod = from_value(json!({"spec": wishes})).unwrap();
        let found = way_home(&pod, &snapshot, &Configuration::default());
        found.map(|(_, node)| node.to_string())
    }

    #[test]
    fn a_pod_is_misplaced_only_if_it_is_out_of_reach_unasked_and_would_come_home() {
        let found = destination(json!({}), json!({}), json!([]));
        assert_eq!(found.as_deref(), Some("home"));

        let reached = json!([{"type": REACHED_CONDITION, "status": "True", "message": "shed"}]);
        assert_eq!(destination(json!({}), json!({}), reached), None);
        let selector = json!({"nodeSelector": {"sampan.io/link": "wan"}});
        assert_eq!(destination(selector, json!({}), json!([])), None);
        let data = json!({"volumes": [{"name": "data", "hostPath": {"path": "/srv"}}]});
        assert_eq!(destination(data, json!({}), json!([])), None);
        let cordoned = json!({"unschedulable": true});
        assert_eq!(destination(json!({}), cordoned, json!([])), None);
    }
}
