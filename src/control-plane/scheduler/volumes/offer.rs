//! A PVC's requirements and a PersistentVolume's properties.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use sampan_api::Quantity;
use sampan_client::ObjectKey;

use super::CLASS;
use crate::selector::{Labels, NodeTerm, RequiredNodes, Selector};

const USUAL_MODE: &str = "Filesystem";

/// A PVC's requirements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VolumeRequirements {
    pub size: Quantity,
    access: Vec<String>,
    mode: String,
    attributes: String,
    /// `None`: any volume.
    selector: Option<Selector>,
}

impl VolumeRequirements {
    pub fn new(claim: &PersistentVolumeClaim) -> Self {
        let spec = claim.spec.clone().unwrap_or_default();
        Self {
            size: storage(spec.resources.and_then(|it| it.requests).as_ref()),
            access: spec.access_modes.unwrap_or_default(),
            mode: spec.volume_mode.unwrap_or_else(|| USUAL_MODE.to_owned()),
            attributes: spec.volume_attributes_class_name.unwrap_or_default(),
            selector: spec.selector.as_ref().map(|it| Selector::new(Some(it))),
        }
    }

    pub fn is_for_one_pod(&self) -> bool {
        self.access.iter().any(|mode| mode == "ReadWriteOncePod")
    }
}

/// A PersistentVolume's properties and `claimRef`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VolumeInfo {
    /// Its node affinity.
    pub reach: RequiredNodes,
    pub size: Quantity,
    class: String,
    access: Vec<String>,
    mode: String,
    attributes: String,
    pub labels: Labels,
    /// Its CSI driver and volume handle.
    pub driver: Option<(String, String)>,
    available: bool,
    deleted: bool,
    /// The claim that it is for, and its uid if that is known.
    claim: Option<(ObjectKey, Option<String>)>,
}

impl VolumeInfo {
    pub fn new(volume: &PersistentVolume) -> Self {
        let spec = volume.spec.clone().unwrap_or_default();
        let annotations = volume.metadata.annotations.as_ref();
        let old_class = annotations.and_then(|all| all.get(CLASS)).cloned();
        let status = volume.status.as_ref();
        let required = spec.node_affinity.and_then(|affinity| affinity.required);
        let terms = required.map(|it| it.node_selector_terms.iter().map(NodeTerm::new).collect());
        Self {
            reach: RequiredNodes {
                labels: Selector::default(),
                terms,
            },
            size: storage(spec.capacity.as_ref()),
            class: old_class.or(spec.storage_class_name).unwrap_or_default(),
            access: spec.access_modes.unwrap_or_default(),
            mode: spec.volume_mode.unwrap_or_else(|| USUAL_MODE.to_owned()),
            attributes: spec.volume_attributes_class_name.unwrap_or_default(),
            labels: volume.metadata.labels.clone().unwrap_or_default(),
            driver: spec.csi.map(|csi| (csi.driver, csi.volume_handle)),
            available: status.and_then(|it| it.phase.as_deref()) == Some("Available"),
            deleted: volume.metadata.deletion_timestamp.is_some(),
            claim: spec.claim_ref.map(|claim| {
                let (namespace, name) = (claim.namespace, claim.name);
                (
                    ObjectKey::new(namespace.unwrap_or_default(), name.unwrap_or_default()),
                    claim.uid.filter(|uid| !uid.is_empty()),
                )
            }),
        }
    }

    pub fn is_for(&self, namespace: &str, name: &str, uid: &str) -> bool {
        self.claim.as_ref().is_some_and(|(key, of)| {
            key.namespace == namespace
                && key.name == name
                && of.as_deref().is_none_or(|of| of == uid)
        })
    }

    /// The requirements that even a volume reserved for the claim must meet.
    pub fn satisfies(&self, wish: &VolumeRequirements) -> bool {
        !self.deleted
            && self.size >= wish.size
            && self.mode == wish.mode
            && self.attributes == wish.attributes
            && wish.access.iter().all(|mode| self.access.contains(mode))
    }

    /// The additional requirements for an unreserved volume.
    pub fn is_free_for(&self, class: &str, wish: &VolumeRequirements) -> bool {
        self.claim.is_none()
            && self.available
            && self.class == class
            && wish
                .selector
                .as_ref()
                .is_none_or(|selector| selector.matches(&self.labels))
    }
}

fn storage(amounts: Option<&BTreeMap<String, Text>>) -> Quantity {
    let text = amounts.and_then(|all| all.get("storage"));
    // Validation rejects invalid quantities.
    text.and_then(|text| text.0.parse().ok())
        .unwrap_or_default()
}
