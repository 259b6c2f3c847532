//! The `local-path` provisioner: a volume is a directory on the node where its first Pod was scheduled.
//!
//! Nodes may not write PersistentVolumes. A [`node`] creates and deletes directories and reports that on its own Node; the
//! [`controller`] then creates or deletes the PersistentVolume.

pub mod claim;
pub mod controller;
pub mod directory;
pub mod inventory;
mod k3s;
pub mod node;
mod observer;
mod roots;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
pub mod trash;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use sampan_client::client::target_of;
use sampan_client::nodes::annotation;
use sampan_client::volume_claims::SELECTED_NODE;
use sampan_client::{Client, DeleteOptions, Error, ListParams, unless_gone};
use sampan_types::keys::{self, READ_WRITE_MANY};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::sharing::is_shared;
use crate::{SYSTEM_NAMESPACE, is_enabled};

pub const CLASS: &str = "local-path";
/// What StorageClasses written for k3s name.
const K3S_PROVISIONER: &str = "rancher.io/local-path";
const IS_DEFAULT: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];
const WANTED_PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The ConfigMap through which a server's `--default-local-storage-path` reaches the nodes.
const CONFIG: &str = "sampan-local-storage";
const CONFIG_KEY: &str = "path";

/// What a node has done and the controller has yet to follow, by the names of volumes.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Report {
    created: BTreeMap<String, PathBuf>,
    deleted: BTreeSet<String>,
}

impl Report {
    fn of(node: &Node) -> Self {
        let text = annotation(&node.metadata, keys::LOCAL_VOLUMES);
        serde_json::from_str(text.unwrap_or_default()).unwrap_or_default()
    }
}

/// Creates our class unless its name is taken, as the default unless there is one, and publishes the path for volumes.
pub async fn bootstrap(client: &Client, path: Option<&Path>) -> Result<(), Error> {
    let all: Vec<StorageClass> = client.list(None, &ListParams::default()).await?;
    if !all
        .iter()
        .any(|one| one.metadata.name.as_deref() == Some(CLASS))
    {
        let is_default = |one: &StorageClass| {
            IS_DEFAULT
                .iter()
                .any(|key| annotation(&one.metadata, key) == Some("true"))
        };
        let class = json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
            "metadata": {"name": CLASS, "annotations": {IS_DEFAULT[0]: (!all.iter().any(is_default)).to_string()}},
            "provisioner": keys::LOCAL_PATH_PROVISIONER, "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer",
        });
        client
            .create_raw(&target_of::<StorageClass>(None, None), class)
            .await?;
    }
    let namespace = Some(SYSTEM_NAMESPACE);
    let Some(path) = path else {
        return unless_gone(
            client
                .delete::<ConfigMap>(namespace, CONFIG, &DeleteOptions::default())
                .await,
        );
    };
    let config = json!({"data": {CONFIG_KEY: path.to_string_lossy()}});
    let client = client.with_field_manager("sampan");
    client.apply::<ConfigMap>(namespace, CONFIG, config).await
}

/// A default class that nothing serves would capture the claims meant for our replacement. Volumes stay.
pub async fn remove_class(client: &Client) -> Result<(), Error> {
    match client.get::<StorageClass>(None, CLASS).await {
        Ok(class) if class.provisioner == keys::LOCAL_PATH_PROVISIONER => {
            client
                .delete::<StorageClass>(None, CLASS, &DeleteOptions::default())
                .await
        }
        other => unless_gone(other),
    }
}

/// A claim that waits for a volume from us.
struct UnprovisionedClaim {
    claim: Arc<PersistentVolumeClaim>,
    class: Arc<StorageClass>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Unsupported {
    #[error(
        "a local-path volume is on one node; use the access mode ReadWriteOnce or ReadWriteOncePod, or share it among Pods on that node: annotate the StorageClass with {READ_WRITE_MANY}=true"
    )]
    AccessMode,
    #[error("a local-path volume is a directory; use volumeMode Filesystem")]
    Block,
    #[error("a new local-path volume is empty and has no labels; remove dataSource and selector")]
    Source,
    #[error("the StorageClass needs volumeBindingMode WaitForFirstConsumer")]
    BindingMode,
}

impl UnprovisionedClaim {
    fn volume_name(&self) -> String {
        volume_name(&self.claim)
    }

    /// The node that the scheduler has chosen.
    fn node(&self) -> Result<&str, Unsupported> {
        let spec = self.claim.spec.clone().unwrap_or_default();
        if is_shared(&self.claim) && !is_enabled(&self.class.metadata, READ_WRITE_MANY) {
            return Err(Unsupported::AccessMode);
        }
        if spec.volume_mode.as_deref() == Some("Block") {
            return Err(Unsupported::Block);
        }
        if spec.data_source.is_some() || spec.data_source_ref.is_some() || spec.selector.is_some() {
            return Err(Unsupported::Source);
        }
        annotation(&self.claim.metadata, SELECTED_NODE).ok_or(Unsupported::BindingMode)
    }
}

pub fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// The provisioner that an unbound claim waits for.
pub fn awaited_provisioner(claim: &PersistentVolumeClaim) -> Option<&str> {
    let volume = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.as_deref());
    let is_unbound =
        volume.is_none_or(str::is_empty) && claim.metadata.deletion_timestamp.is_none();
    annotation(&claim.metadata, WANTED_PROVISIONER).filter(|_| is_unbound)
}

fn is_waiting(claim: &PersistentVolumeClaim) -> bool {
    matches!(
        awaited_provisioner(claim),
        Some(keys::LOCAL_PATH_PROVISIONER | K3S_PROVISIONER)
    )
}

pub fn is_ours(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, PROVISIONED_BY) == Some(keys::LOCAL_PATH_PROVISIONER)
}

fn is_to_be_deleted(volume: &PersistentVolume) -> bool {
    is_ours(volume) && is_reclaimed(volume)
}

pub fn is_reclaimed(volume: &PersistentVolume) -> bool {
    let phase = volume
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    let policy = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    phase == Some("Released") && policy == Some("Delete")
}
