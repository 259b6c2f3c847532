//! Asks the scheduler's filters whether a volume's Pods could run on a node together. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use sampan_client::nodes::annotation;
use sampan_client::pod;
use sampan_scheduler::decide::{self, Request};
use sampan_scheduler::pod_info::PodInfo;
use sampan_scheduler::snapshot::Snapshot;
use sampan_types::keys;
use sampan_types::replicated::ReplicatedVolume;
use sampan_volumes::local_storage::is_ours;
use sampan_volumes::{claim_name, claim_of, claims_in_use, static_volume};

use super::cluster::Cluster;
use super::name_in;

/// A Pod without its node and its volumes.
struct MovingPod {
    info: Arc<PodInfo>,
    /// The node of its `local-path` claim, if it has one.
    pinned_to: Option<String>,
}

/// The cluster without some Pods, which can then be tried on any node.
pub(super) struct SchedulingTrial {
    snapshot: Snapshot,
    pods: Vec<MovingPod>,
}

impl SchedulingTrial {
    pub(super) fn new(cluster: &Cluster, volume: &ReplicatedVolume, pods: &[&Pod]) -> Self {
        let mut snapshot = Snapshot::default();
        for node in cluster.nodes.values() {
            snapshot.set_node(node);
        }
        for other in &cluster.pods {
            let is_moving = pods.iter().any(|pod| pod::uid(pod) == pod::uid(other));
            if !is_moving && !pod::is_terminal_phase(pod::phase(other)) {
                snapshot.set_pod(Arc::new(PodInfo::new(other)));
            }
        }

        let pods = pods.iter().map(|pod| MovingPod::new(cluster, volume, pod));
        Self {
            snapshot,
            pods: pods.collect(),
        }
    }

    /// How many of the Pods could run on the node at once if their replicated volumes were there.
    pub(super) fn count_fitting(&mut self, node: &str) -> usize {
        let mut waiting = Vec::from_iter(&self.pods);
        waiting.retain(|pod| pod.pinned_to.as_ref().is_none_or(|pinned| pinned == node));

        // A Pod with an affinity fits only after its partner, so each placement starts the search again.
        let mut count = 0;
        while let Some(index) = waiting
            .iter()
            .position(|pod| pod.fits(&self.snapshot, node))
        {
            let pod = waiting.remove(index);
            self.snapshot.assume(Arc::clone(&pod.info), node.into());
            count += 1;
        }

        for pod in &self.pods {
            self.snapshot.remove_pod(&pod.info.uid);
        }
        count
    }
}

impl MovingPod {
    fn new(cluster: &Cluster, volume: &ReplicatedVolume, pod: &Pod) -> Self {
        let mut bare = Pod {
            status: None,
            ..pod.clone()
        };
        let spec = bare.spec.get_or_insert_default();
        spec.node_name = None;
        // Projections stay, because not every kubelet supports all of them.
        spec.volumes
            .get_or_insert_default()
            .retain(|volume| volume.projected.is_some());
        spec.resource_claims = None;

        // The trial knows no devices, so it also leaves out the extended resources that they back.
        let mut info = PodInfo::new(&bare);
        if let Some(status) = &pod.status
            && let Some(claim) = &status.extended_resource_claim_status
        {
            for mapping in &claim.request_mappings {
                info.requests.ignore(|name| name == mapping.resource_name);
            }
        }

        let claims = claims_in_use(pod);
        let mut local = cluster.persistent_volumes.iter().filter(|other| {
            name_in(other).is_none()
                && claim_of(other).is_some_and(|claim| {
                    claim_name(&claim) != volume.spec.claim && claims.contains(&claim)
                })
        });
        Self {
            info: Arc::new(info),
            pinned_to: local.find_map(node_of).map(str::to_owned),
        }
    }

    fn fits(&self, snapshot: &Snapshot, node: &str) -> bool {
        let feasible = decide::search(&Request::new(&self.info, snapshot)).feasible;
        snapshot
            .index_of(node)
            .is_some_and(|index| feasible.contains(&index))
    }
}

/// The node of a `local-path` volume, or of a static one that is backed up.
fn node_of(volume: &PersistentVolume) -> Option<&str> {
    if is_ours(volume) {
        return annotation(&volume.metadata, keys::VOLUME_NODE);
    }
    static_volume::locate(volume).ok().map(|(node, _)| node)
}
