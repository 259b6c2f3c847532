//! The owner references of any object.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::Resource;

pub fn controller_of(metadata: &ObjectMeta) -> Option<&OwnerReference> {
    let references = metadata.owner_references.as_deref().unwrap_or_default();
    references
        .iter()
        .find(|owner| owner.controller == Some(true))
}

/// Whether a reference points at this kind, in whatever version.
pub fn refers_to<O: Resource>(reference: &OwnerReference) -> bool {
    let group = match reference.api_version.split_once('/') {
        Some((group, _)) => group,
        None => "",
    };
    reference.kind == O::KIND && group == O::GROUP
}
