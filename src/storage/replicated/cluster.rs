//! What the controller sees in one reconcile.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use sampan_client::nodes::{annotation, is_ready};
use sampan_client::{ObjectKey, pod};
use sampan_replication::protocol::arbiter::Presence;
use sampan_types::replicated::{Phase, ReplicatedVolume};
use sampan_volumes::local_storage::volume_name;
use sampan_volumes::{claim_name, claims_in_use, has_controller};

use super::name_in;

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) volumes: Vec<ReplicatedVolume>,
    pub(super) persistent_volumes: Vec<PersistentVolume>,
    pub(super) claims: Vec<Arc<PersistentVolumeClaim>>,
    pub(super) classes: Vec<Arc<StorageClass>>,
    pub(super) nodes: BTreeMap<String, Arc<Node>>,
    pub(super) pods: Vec<Arc<Pod>>,
    /// The servers that make up the datastore's quorum.
    pub(super) voters: Vec<String>,
}

pub(super) fn node_of(pod: &Pod) -> Option<&str> {
    pod::spec(pod)
        .node_name
        .as_deref()
        .filter(|name| !name.is_empty())
}

pub(super) fn uses(pod: &Pod, volume: &ReplicatedVolume) -> bool {
    claims_in_use(pod)
        .iter()
        .any(|claim| claim_name(claim) == volume.spec.claim)
}

/// Whether the Pod is to be replaced, because the volume has moved away. A later Pod is pinned to its node, and one without a
/// controller would be lost: the volume returns to those.
pub(super) fn is_left_behind(pod: &Pod, volume: &ReplicatedVolume) -> bool {
    node_of(pod).is_some_and(|node| Some(node) != volume.primary())
        && pod.metadata.creation_timestamp <= volume.status.moved_at
        && (has_controller(pod) || pod::is_being_deleted(pod))
}

impl Cluster {
    pub(super) fn presence(&self, node: &str) -> Presence {
        match self.nodes.get(node) {
            Some(node) if is_ready(node) => Presence::Ready,
            Some(_) => Presence::NotReady,
            None => Presence::Gone,
        }
    }

    pub(super) fn is_cordoned(&self, node: &str) -> bool {
        let spec = self.nodes.get(node).and_then(|node| node.spec.as_ref());
        spec.is_some_and(|spec| spec.unschedulable == Some(true))
    }

    /// Whether the primary's Node is cordoned, or was before its deletion.
    pub(super) fn was_primary_cordoned(&self, volume: &ReplicatedVolume) -> bool {
        match volume.primary() {
            Some(node) if self.nodes.contains_key(node) => self.is_cordoned(node),
            _ => volume.status.cordoned,
        }
    }

    /// Whether the volume's Pods have left such a node too.
    pub(super) fn is_drained(&self, volume: &ReplicatedVolume) -> bool {
        let pods = self.pods_of(volume);
        self.was_primary_cordoned(volume) && pods.iter().all(|pod| node_of(pod) != volume.primary())
    }

    pub(super) fn persistent_volume(&self, volume: &ReplicatedVolume) -> Option<&PersistentVolume> {
        self.persistent_volumes
            .iter()
            .find(|one| name_in(one) == Some(volume.name()))
    }

    /// Not a later claim of the same name.
    pub(super) fn claim(&self, volume: &ReplicatedVolume) -> Option<&PersistentVolumeClaim> {
        let claim = self
            .claims
            .iter()
            .find(|one| claim_name(&ObjectKey::of(&one.metadata)) == volume.spec.claim)?;
        let bound = claim
            .spec
            .as_ref()?
            .volume_name
            .clone()
            .filter(|name| !name.is_empty());
        let is_live = matches!(volume.status.phase, Phase::Pending | Phase::Bound);
        (is_live && bound.unwrap_or_else(|| volume_name(claim)) == volume.spec.persistent_volume)
            .then_some(claim)
    }

    pub(super) fn class_of(&self, claim: &PersistentVolumeClaim) -> Option<&StorageClass> {
        let name = annotation(&claim.metadata, "volume.beta.kubernetes.io/storage-class").or(claim
            .spec
            .as_ref()?
            .storage_class_name
            .as_deref());
        self.classes
            .iter()
            .find(|one| one.metadata.name.as_deref() == name)
            .map(Arc::as_ref)
    }

    pub(super) fn pods_of(&self, volume: &ReplicatedVolume) -> Vec<&Pod> {
        let has_claim = self.claim(volume).is_some();
        self.pods
            .iter()
            .map(Arc::as_ref)
            .filter(|pod| has_claim && uses(pod, volume))
            .collect()
    }

    /// The volumes that are tied to this one by Pods, itself included, by name.
    pub(super) fn group_of<'a>(
        &'a self,
        volume: &'a ReplicatedVolume,
    ) -> Vec<&'a ReplicatedVolume> {
        let (mut group, mut next) = (vec![volume], 0);
        while let Some(member) = group.get(next) {
            let pods = self.pods_of(member);
            for other in self
                .volumes
                .iter()
                .filter(|one| pods.iter().any(|pod| uses(pod, one)) && self.claim(one).is_some())
            {
                if group.iter().all(|member| member.name() != other.name()) {
                    group.push(other);
                }
            }
            next += 1;
        }
        group.sort_by_key(|one| one.name());
        group
    }
}
