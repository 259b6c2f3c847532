//! Extended resources that are backed by DRA. The scheduler generates one claim for them and names it in the Pod's status.

use k8s_openapi::api::core::v1::{
    ContainerExtendedResourceRequest, Pod, PodExtendedResourceClaimStatus,
};

/// Stands for that claim in a record. No entry of `spec.resourceClaims` has this name.
pub(super) const POD_CLAIM: &str = "";

pub(super) fn claim(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// Which request of the claim serves which resource of which container.
pub(super) fn mappings(pod: &Pod) -> &[ContainerExtendedResourceRequest] {
    claim(pod).map_or(&[], |claim| &claim.request_mappings)
}

/// Whether the Pod gets this resource from its claim, rather than from the node's allocatable amount.
pub fn is_backed(pod: &Pod, resource: &str) -> bool {
    mappings(pod)
        .iter()
        .any(|mapping| mapping.resource_name == resource)
}
