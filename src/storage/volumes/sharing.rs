//! Claims with the access mode `ReadWriteMany` or `ReadOnlyMany`. Their Pods share the volume, but all run on its node.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use sampan_client::Recorder;

/// Whether the claim asks for a volume that several nodes can mount.
pub fn is_shared(claim: &PersistentVolumeClaim) -> bool {
    let modes = claim.spec.iter().flat_map(|spec| &spec.access_modes);
    modes.flatten().any(|mode| mode.ends_with("Many"))
}

/// Reports that a shared claim's new volume is mounted on one node only.
pub fn announce(recorder: &Recorder, claim: &PersistentVolumeClaim, node: &str) {
    if is_shared(claim) {
        let message = format!(
            "the volume is mounted on one node at a time, now {node}: all Pods of this claim run there, and move together"
        );
        recorder.normal(claim, "SharedOnOneNode", message);
    }
}
