//! What a controller needs to ask where a Pod's replacement would run.

use std::ops::Deref;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Namespace, Node, Pod, Volume};
use sampan_client::objects::controller_of;
use sampan_client::pod;
use sampan_client::volume_claims::claim_name;

use crate::Configuration;
use crate::pod_info::PodInfo;
use crate::profile::Profile;
use crate::snapshot::Snapshot;

/// The cluster without its volumes and devices.
pub fn snapshot(
    namespaces: &[Namespace],
    nodes: &[Arc<Node>],
    pods: impl Iterator<Item = impl Deref<Target = Pod>>,
) -> Snapshot {
    let mut snapshot = Snapshot::default();
    for Namespace { metadata, .. } in namespaces {
        snapshot.set_namespace(
            metadata.name.as_deref().unwrap_or_default(),
            metadata.labels.clone().unwrap_or_default(),
        );
    }
    for node in nodes {
        snapshot.set_node(node);
    }
    for pod in pods.filter(|pod| !pod::is_terminal_phase(pod::phase(pod))) {
        snapshot.set_pod(Arc::new(PodInfo::new(&pod)));
    }
    snapshot
}

/// The Pod that would replace this one, and its profile. `None` if an extender or another scheduler has a say.
pub fn replacement_of<'a>(
    pod: &Pod,
    scheduler: &'a Configuration,
) -> Option<(PodInfo, &'a Profile)> {
    let mut copy = Pod {
        status: None,
        ..pod.clone()
    };
    copy.metadata.uid = Some(format!("{}-replacement", pod::uid(&copy)));
    copy.spec.get_or_insert_default().node_name = None;
    let mut replacement = PodInfo::new(&copy);

    let mut profiles = scheduler.profiles.iter();
    let profile = profiles.find(|profile| profile.name == replacement.scheduler_name)?;
    profile.adapt(&mut replacement);
    let is_known = scheduler.extenders.is_empty();
    is_known.then_some((replacement, profile))
}

/// Whether the Pod may have written to a `hostPath`, which would not follow it to another node.
pub fn writes_to_host(pod: &Pod) -> bool {
    let mut volumes = pod::spec(pod).volumes.iter().flatten();
    volumes.any(|volume| volume.host_path.is_some() && !is_read_only(pod, volume))
}

pub fn is_read_only(pod: &Pod, volume: &Volume) -> bool {
    let only_reads = |container: &Container| {
        let mut mounts = container.volume_mounts.iter().flatten();
        mounts.all(|mount| mount.name != volume.name || mount.read_only == Some(true))
    };
    pod::containers(pod).all(|(_, container)| only_reads(&container))
}

/// The claims of a Pod that a controller would replace.
pub fn claims_of_replica(pod: &Pod) -> impl Iterator<Item = String> {
    let volumes = pod::spec(pod).volumes.iter().flatten();
    volumes.filter_map(|volume| controller_of(&pod.metadata).and(claim_name(pod, volume)))
}
