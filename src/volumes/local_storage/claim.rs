//! What is kept of a claim in order to create it again.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde::{Deserialize, Serialize};

/// Annotations with these prefixes describe the binding to a volume, which a new claim does not share.
pub(crate) const BINDING_PREFIXES: [&str; 3] = [
    "pv.kubernetes.io/",
    "volume.kubernetes.io/",
    "volume.beta.kubernetes.io/",
];

/// Helm and GitOps tools recognize their claims by these fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimTemplate {
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub access_modes: Option<Vec<String>>,
}

impl ClaimTemplate {
    pub fn of(claim: &PersistentVolumeClaim) -> Self {
        let mut annotations = claim.metadata.annotations.clone().unwrap_or_default();
        annotations.retain(|key, _| {
            !BINDING_PREFIXES
                .iter()
                .any(|prefix| key.starts_with(prefix))
        });
        Self {
            labels: claim.metadata.labels.clone().unwrap_or_default(),
            annotations,
            access_modes: claim
                .spec
                .as_ref()
                .and_then(|spec| spec.access_modes.clone()),
        }
    }
}
