//! What is kept of a claim in order to create it again.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde::{Deserialize, Serialize};

/// Annotations with these prefixes describe the binding to a volume, which a new claim does not share.
pub const BINDING_PREFIXES: [&str; 3] = [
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
    /// A replicated volume can be larger than this, and a chart could not lower the request again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
}

impl ClaimTemplate {
    pub fn of(claim: &PersistentVolumeClaim) -> Self {
        let mut annotations = claim.metadata.annotations.clone().unwrap_or_default();
        annotations.retain(|key, _| {
            !BINDING_PREFIXES
                .iter()
                .any(|prefix| key.starts_with(prefix))
        });
        let requests = claim
            .spec
            .as_ref()
            .and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
        Self {
            labels: claim.metadata.labels.clone().unwrap_or_default(),
            annotations,
            request: requests.and_then(|all| Some(all.get("storage")?.0.clone())),
            access_modes: claim
                .spec
                .as_ref()
                .and_then(|spec| spec.access_modes.clone()),
        }
    }
}
