//! The PersistentVolumeClaims that a Pod mounts.

use k8s_openapi::api::core::v1::{Pod, Volume};

pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// The claim behind a volume: named by it, or generated for it.
pub fn claim_name(pod: &Pod, volume: &Volume) -> Option<String> {
    if let Some(source) = &volume.persistent_volume_claim {
        return Some(source.claim_name.clone());
    }
    let owner = pod.metadata.name.as_deref().unwrap_or_default();
    volume
        .ephemeral
        .as_ref()
        .map(|_| format!("{owner}-{}", volume.name))
}

/// The names of all claims of a Pod.
pub fn claims_of(pod: &Pod) -> Vec<String> {
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    volumes
        .filter_map(|volume| claim_name(pod, volume))
        .collect()
}
