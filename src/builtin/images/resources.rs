//! The custom resources of `images.sampan.io`. Each CRD is created with its first object.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use sampan_client::Resource;
use sampan_cri::import::{Manifest, oci};
use sampan_types::crd::{CustomResource, array, map, whole};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// An image name that `sampan image import` has bound to its content.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportedImage {
    pub metadata: ObjectMeta,
    pub image: String,
    pub architectures: BTreeMap<String, ImportedContent>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ImportedContent {
    /// The server that stores the blobs.
    pub node: String,
    pub manifest: Manifest,
}

impl ImportedImage {
    /// Image names are not valid object names.
    pub fn name_of(image: &str) -> String {
        oci::digest(image.as_bytes()).replace(':', "-")
    }
}

/// What the cluster remembers of a workload's images. It is named after the workload's UID, and deleted with it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct WorkloadImage {
    pub metadata: ObjectMeta,
    /// By [`crate::workload::run_key`], for images with the pull policy `Always`.
    pub last_runs: BTreeMap<String, ImageRun>,
    /// These may fetch the images although they do not run the workload.
    pub standby_nodes: BTreeSet<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageRun {
    pub id: String,
    pub started_at: Time,
}

impl CustomResource for ImportedImage {
    fn schema() -> Value {
        let text = json!({"type": "string"});
        let blob = whole(json!({"mediaType": text, "digest": text, "size": {"type": "integer"}}));
        let manifest = whole(
            json!({"descriptor": blob, "config": blob, "layers": array(blob.clone()), "diffIds": array(text.clone())}),
        );
        whole(
            json!({"image": text, "architectures": map(whole(json!({"node": text, "manifest": manifest})))}),
        )
    }
}

impl CustomResource for WorkloadImage {
    fn schema() -> Value {
        let text = json!({"type": "string"});
        let run =
            whole(json!({"id": text, "startedAt": {"type": "string", "format": "date-time"}}));
        whole(json!({"lastRuns": map(run), "standbyNodes": array(text.clone())}))
    }
}

sampan_types::custom_resource!(
    ImportedImage,
    "images.sampan.io",
    "importedimages",
    ClusterResourceScope
);
impl Resource for ImportedImage {}
sampan_types::custom_resource!(
    WorkloadImage,
    "images.sampan.io",
    "workloadimages",
    NamespaceResourceScope
);
impl Resource for WorkloadImage {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_objects_of_v1_keep_their_fields() -> serde_json::Result<()> {
        let blob = json!({"mediaType": "t", "digest": "sha256:1", "size": 1});
        let manifest =
            json!({"descriptor": blob, "config": blob, "layers": [blob], "diffIds": ["sha256:2"]});
        let import = json!({"metadata": {}, "image": "r.test/a:1", "architectures": {"arm64": {"node": "n", "manifest": manifest}}});
        assert_eq!(json!(ImportedImage::deserialize(&import)?), import);

        let run = json!({"id": "sha256:1", "startedAt": "2026-01-01T00:00:00Z"});
        let record =
            json!({"metadata": {}, "lastRuns": {"r.test/a:1": run}, "standbyNodes": ["n"]});
        assert_eq!(json!(WorkloadImage::deserialize(&record)?), record);
        assert!(sampan_types::crd::pruned_fields(&import, &ImportedImage::schema()).is_empty());
        assert!(sampan_types::crd::pruned_fields(&record, &WorkloadImage::schema()).is_empty());
        Ok(())
    }
}
