//! A CSI volume as a Pod uses it, and what follows from that for the driver's calls. Pure.

use super::api::{Enumerated, MountVolume, VolumeCapability, access, capability};
use crate::pod;
use crate::qos::amount;
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, CSIVolumeSource, PersistentVolumeClaim, PersistentVolumeSpec, Pod,
    SecretReference,
};
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use sampan_api::quantity::Quantity;
use std::collections::BTreeMap;

pub const RESIZE_PENDING: &str = "FileSystemResizePending";

#[derive(Debug, Clone, Default, PartialEq)]
pub struct CsiVolume {
    /// Of the PersistentVolume, or of an inline volume in its Pod.
    pub name: String,
    pub source: CSIPersistentVolumeSource,
    pub mount_options: Vec<String>,
    pub access_modes: Vec<String>,
    pub is_block: bool,
    pub read_only: bool,
    /// `None` for an inline volume.
    pub claim: Option<PersistentVolumeClaim>,
    /// The controller has grown the volume to this size, and waits for the node.
    pub expand_to: Option<Quantity>,
}

pub fn sha256(text: &str) -> String {
    let digest = sampan_cri::import::oci::digest(text.as_bytes());
    digest.trim_start_matches("sha256:").to_owned()
}

impl CsiVolume {
    pub fn inline(pod: &Pod, name: &str, source: &CSIVolumeSource) -> Self {
        let secret = source
            .node_publish_secret_ref
            .as_ref()
            .map(|secret| SecretReference {
                name: Some(secret.name.clone()),
                namespace: Some(pod::namespace(pod).to_owned()),
            });
        Self {
            name: name.to_owned(),
            source: CSIPersistentVolumeSource {
                driver: source.driver.clone(),
                volume_handle: format!("csi-{}", sha256(&format!("{}{name}", pod::uid(pod)))),
                fs_type: source.fs_type.clone(),
                volume_attributes: source.volume_attributes.clone(),
                node_publish_secret_ref: secret,
                ..CSIPersistentVolumeSource::default()
            },
            read_only: source.read_only == Some(true),
            ..Self::default()
        }
    }

    /// `None` for a PersistentVolume of another type.
    pub fn persistent(
        claim: &PersistentVolumeClaim,
        spec: &PersistentVolumeSpec,
        read_only: bool,
    ) -> Option<Self> {
        let (source, status) = (spec.csi.clone()?, claim.status.clone().unwrap_or_default());
        let size = amount(spec.capacity.as_ref(), "storage");
        let mut steps = status
            .allocated_resource_statuses
            .iter()
            .flat_map(BTreeMap::values);
        let waits = status
            .conditions
            .iter()
            .flatten()
            .any(|c| c.type_ == RESIZE_PENDING)
            || steps.any(|step| matches!(&**step, "NodeResizePending" | "NodeResizeInProgress"));
        Some(Self {
            name: claim.spec.as_ref()?.volume_name.clone()?,
            read_only: read_only || source.read_only == Some(true),
            source,
            mount_options: spec.mount_options.clone().unwrap_or_default(),
            access_modes: spec.access_modes.clone().unwrap_or_default(),
            is_block: spec.volume_mode.as_deref() == Some("Block"),
            claim: Some(claim.clone()),
            expand_to: (waits && size > amount(status.capacity.as_ref(), "storage"))
                .then_some(size),
        })
    }

    /// Why the CSIDriver object rules this volume out, if it does.
    pub fn refusal(&self, driver: Option<&CSIDriverSpec>) -> Option<String> {
        let mode = if self.claim.is_some() {
            "Persistent"
        } else {
            "Ephemeral"
        };
        let modes = driver.and_then(|driver| driver.volume_lifecycle_modes.as_ref());
        let is_supported = modes.map_or(mode == "Persistent", |modes| {
            modes.iter().any(|one| one == mode)
        });
        (!is_supported).then(|| {
            format!(
                "volume mode {mode:?} not supported by driver {}",
                self.source.driver
            )
        })
    }

    pub fn capability(&self, capabilities: &[i32], fs_group: Option<u32>) -> VolumeCapability {
        let knows_pods = capabilities.contains(&capability::SINGLE_NODE_MULTI_WRITER);
        let value = match self.access_modes.first().map(String::as_str) {
            Some("ReadOnlyMany") => access::MULTI_NODE_READER_ONLY,
            Some("ReadWriteMany") => access::MULTI_NODE_MULTI_WRITER,
            Some("ReadWriteOncePod") if knows_pods => access::SINGLE_NODE_SINGLE_WRITER,
            _ if knows_pods => access::SINGLE_NODE_MULTI_WRITER,
            _ => access::SINGLE_NODE_WRITER,
        };
        let group = fs_group.filter(|_| capabilities.contains(&capability::VOLUME_MOUNT_GROUP));
        VolumeCapability {
            block: self.is_block.then_some(()),
            mount: (!self.is_block).then(|| MountVolume {
                fs_type: self.source.fs_type.clone().unwrap_or_default(),
                mount_flags: self.mount_options.clone(),
                volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
            }),
            access_mode: Some(Enumerated { value }),
        }
    }

    /// Whether the kubelet applies `fsGroup`; otherwise the driver does, or it is ignored.
    pub fn takes_fs_group(&self, driver: &CSIDriverSpec, capabilities: &[i32]) -> bool {
        let has_type = self
            .source
            .fs_type
            .as_ref()
            .is_some_and(|name| !name.is_empty());
        let is_single = self.claim.is_none()
            || self
                .access_modes
                .iter()
                .any(|mode| mode.starts_with("ReadWriteOnce"));
        !capabilities.contains(&capability::VOLUME_MOUNT_GROUP)
            && match driver.fs_group_policy.as_deref() {
                Some("None") => false,
                Some("File") => true,
                _ => has_type && is_single,
            }
    }

    pub fn publish_attributes(
        &self,
        driver: &CSIDriverSpec,
        pod: &Pod,
    ) -> BTreeMap<String, String> {
        let mut attributes = self.source.volume_attributes.clone().unwrap_or_default();
        if driver.pod_info_on_mount == Some(true) {
            let info = [
                ("pod.name", pod::name(pod)),
                ("pod.namespace", pod::namespace(pod)),
                ("pod.uid", pod::uid(pod)),
                (
                    "serviceAccount.name",
                    pod::spec(pod)
                        .service_account_name
                        .as_deref()
                        .unwrap_or_default(),
                ),
                (
                    "ephemeral",
                    if self.claim.is_none() {
                        "true"
                    } else {
                        "false"
                    },
                ),
            ];
            attributes.extend(
                info.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned())),
            );
        }
        attributes
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::{Value, from_value, json};

    fn volume(mode: &str, fs_type: &str, status: &Value) -> CsiVolume {
        let claim =
            from_value(json!({"metadata": {}, "spec": {"volumeName": "v"}, "status": status}))
                .unwrap();
        let spec = json!({"accessModes": [mode], "capacity": {"storage": "2Gi"}, "csi": {"driver": "d", "volumeHandle": "h", "fsType": fs_type}});
        CsiVolume::persistent(&claim, &from_value(spec).unwrap(), false).unwrap()
    }

    #[test]
    fn the_policy_of_the_driver_decides_who_applies_fs_group() {
        for (policy, mode, fs_type, capabilities, wanted) in [
            (None, "ReadWriteOnce", "ext4", [0], true),
            (None, "ReadWriteOnce", "", [0], false),
            (None, "ReadWriteMany", "ext4", [0], false),
            (Some("File"), "ReadWriteMany", "", [0], true),
            (
                Some("File"),
                "ReadWriteOnce",
                "ext4",
                [capability::VOLUME_MOUNT_GROUP],
                false,
            ),
            (Some("None"), "ReadWriteOnce", "ext4", [0], false),
        ] {
            let driver = from_value(json!({"fsGroupPolicy": policy})).unwrap();
            assert_eq!(
                volume(mode, fs_type, &json!({})).takes_fs_group(&driver, &capabilities),
                wanted,
                "{policy:?} {mode}"
            );
        }
    }

    #[test]
    fn the_node_expands_only_after_the_controller() {
        let size = |status| {
            volume("ReadWriteOnce", "", &status)
                .expand_to
                .map(Quantity::value)
        };
        assert_eq!(size(json!({"capacity": {"storage": "1Gi"}})), None);
        let pending = json!({"storage": "NodeResizePending"});
        assert_eq!(
            size(json!({"capacity": {"storage": "1Gi"}, "allocatedResourceStatuses": pending})),
            Some(2 << 30)
        );
    }

    #[test]
    fn an_inline_volume_needs_a_driver_that_allows_it() {
        let driver = from_value(json!({"volumeLifecycleModes": ["Ephemeral"]})).unwrap();
        let (inline, claimed) = (
            CsiVolume::default(),
            volume("ReadWriteOnce", "", &json!({})),
        );
        assert!(inline.refusal(None).is_some() && inline.refusal(Some(&driver)).is_none());
        assert!(claimed.refusal(None).is_none() && claimed.refusal(Some(&driver)).is_some());
    }
}
