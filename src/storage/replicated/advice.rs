//! What the owner must know about a volume's Pods and nodes, beyond the state of its copies. Pure.

use k8s_openapi::api::core::v1::Pod;
use sampan_client::nodes::annotation;
use sampan_client::pod;
use sampan_replication::protocol::arbiter::Presence;
use sampan_types::keys;
use sampan_types::replicated::{Health, ReplicatedVolume};
use sampan_volumes::sharing::is_shared;

use super::Lag;
use super::cluster::{Cluster, node_of};

/// The reason and the message of a Warning about the volume's claim.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ClaimWarning {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

pub(super) fn warnings(cluster: &Cluster, volume: &ReplicatedVolume) -> Vec<ClaimWarning> {
    [blocked_pod(cluster, volume), deferred_deletion(volume)]
        .into_iter()
        .flatten()
        .collect()
}

/// Adds to a degraded volume's status that its last current copy is on a cordoned node, which the owner is about to switch off.
pub(super) fn flag_drained_copy(cluster: &Cluster, volume: &mut ReplicatedVolume) {
    let Some(state) = volume.state() else { return };
    let [primary, standby] = state.assignment.nodes();
    let has_second_copy = state.in_sync && cluster.presence(standby) == Presence::Ready;
    let is_only_degraded =
        volume.status.health == Health::Degraded && volume.status.remedy.is_none();
    if has_second_copy || !is_only_degraded || !cluster.is_cordoned(primary) {
        return;
    }

    let pods = cluster.pods_of(volume);
    let is_app_down = !pods.is_empty() && pods.iter().all(|pod| node_of(pod).is_none());
    let message = format!(
        "node {primary} is cordoned, but has the only current copy and must stay on: {}",
        volume.status.message
    );
    let remedy = format!("kubectl uncordon {primary}");

    volume.status.message = message;
    volume.status.remedy = Some(remedy);
    if is_app_down {
        volume.status.health = Health::Unavailable;
    }
}

/// Advises a restore in place of the promotion of a copy that is older than the last snapshot.
pub(super) fn prefer_newer_snapshot(cluster: &Cluster, volume: &mut ReplicatedVolume, node: &str) {
    let persistent = cluster.persistent_volume(volume);
    let text = persistent.and_then(|found| annotation(&found.metadata, keys::BACKUP_STATUS));
    let status: serde_json::Value =
        serde_json::from_str(text.unwrap_or_default()).unwrap_or_default();
    let Some(sequence) = status["position"]["sequence"].as_u64() else {
        return;
    };

    match Lag::of(volume, node) {
        Lag::Since(revision) if revision < sequence => {
            let (namespace, claim) = volume.spec.claim.split_once('/').unwrap_or_default();
            volume.status.remedy = Some(format!("sampan volume restore {claim} -n {namespace}"));
            volume.status.message +=
                &format!("; the last snapshot is newer than the copy on node {node}");
        }
        Lag::Unknown => {
            volume.status.message +=
                &format!("; the last snapshot may be newer than the copy on node {node}");
        }
        Lag::None | Lag::Since(_) => {}
    }
}

fn deferred_deletion(volume: &ReplicatedVolume) -> Option<ClaimWarning> {
    volume.metadata.deletion_timestamp.as_ref()?;
    Some(ClaimWarning {
        reason: "VolumeDeletionDeferred",
        message: format!(
            "ReplicatedVolume {} or its CRD was deleted; it goes on working until this claim is deleted, and then goes to the trash",
            volume.name()
        ),
    })
}

/// A Pod of a shared claim cannot join the others on the primary. That also stalls a drain that a disruption budget limits.
fn blocked_pod(cluster: &Cluster, volume: &ReplicatedVolume) -> Option<ClaimWarning> {
    cluster.claim(volume).filter(|claim| is_shared(claim))?;
    let [primary, standby] = volume.state()?.assignment.nodes();
    let mut pods = cluster.pods_of(volume);
    pods.retain(|pod| !pod::is_being_deleted(pod));
    pods.iter().find(|pod| node_of(pod) == Some(primary))?;

    let is_blocked = |pod: &Pod| node_of(pod).map_or(is_unschedulable(pod), |node| node != primary);
    let blocked = pods.iter().find(|pod| is_blocked(pod))?;
    let (namespace, claim) = volume.spec.claim.split_once('/')?;
    Some(ClaimWarning {
        reason: "SharedVolumeBlocksPod",
        message: format!(
            "Pod {} cannot run on node {primary}, where other Pods use the volume; change its constraints, or move all of them: sampan volume move {claim} -n {namespace} --to {standby}",
            pod::name(blocked)
        ),
    })
}

fn is_unschedulable(pod: &Pod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| &status.conditions);
    conditions
        .flatten()
        .any(|condition| condition.reason.as_deref() == Some("Unschedulable"))
}
