//! Volumes on the disks of nodes: the [`local_storage`] provisioner with its trash, and what `sampan-volumes-replicated` and
//! `sampan-volumes-backup-core` share with it.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod deadline;
pub mod local_storage;
pub mod position;
pub mod sharing;
pub mod static_volume;

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::nodes::annotation;
use sampan_client::volume_claims::claims_of;
use sampan_client::{ObjectKey, pod};

pub const SYSTEM_NAMESPACE: &str = "kube-system";
/// Beside the directories of volumes.
pub const REPLACED: &str = sampan_config::VOLUME_REPLACED_DIRECTORY;

/// The claim that a PersistentVolume has, had, or is reserved for.
pub fn claim_of(object: &PersistentVolume) -> Option<ObjectKey> {
    let claim = object.spec.as_ref()?.claim_ref.as_ref()?;
    Some(ObjectKey::new(
        claim.namespace.clone()?,
        claim.name.clone()?,
    ))
}

/// `NAMESPACE/CLAIM`.
pub fn claim_name(claim: &ObjectKey) -> String {
    format!("{}/{}", claim.namespace, claim.name)
}

/// Whether an annotation that opts in to something is set.
pub fn is_enabled(metadata: &ObjectMeta, key: &str) -> bool {
    annotation(metadata, key).and_then(sampan_types::switch) == Some(true)
}

/// The claims of a Pod that has not ended.
pub fn claims_in_use(pod: &Pod) -> Vec<ObjectKey> {
    let names = claims_of(pod).into_iter();
    let names = names.filter(|_| !pod::is_terminal_phase(pod::phase(pod)));
    names
        .map(|name| ObjectKey::new(pod::namespace(pod), name))
        .collect()
}

pub fn has_controller(pod: &Pod) -> bool {
    sampan_client::objects::controller_of(&pod.metadata).is_some()
}
