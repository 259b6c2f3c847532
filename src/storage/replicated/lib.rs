//! The class `replicated`: ties the ReplicatedVolumes of `sampan-replication` to claims, Nodes and Pods.
//!
//! A PersistentVolume refers to one by its local path, and follows its primary by a label of that Node.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod advice;
mod cluster;
pub mod controller;
mod fit;
mod lag;
mod lifecycle;
mod placement;
mod publish;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use sampan_client::client::target_of;
use sampan_client::nodes::annotation;
use sampan_client::{Client, DeleteOptions, Error};
use sampan_replication::host::{data_path, volume_at};
use sampan_types::keys;
use sampan_types::replicated::{NAME_PREFIX, NODE_LABEL_PREFIX, ReplicatedVolume, Spec};
use sampan_volumes::local_storage::PROVISIONED_BY;
use serde_json::json;

pub use lag::Lag;
pub use lifecycle::is_deletion_wanted;

pub const CLASS: &str = "replicated";
/// The values of a Node's label for a volume.
const MOUNTED: &str = "mounted";
const COPY: &str = "copy";

/// Creates the class unless its name is taken.
pub async fn bootstrap(client: &Client) -> Result<(), Error> {
    if client.get_opt::<StorageClass>(None, CLASS).await?.is_some() {
        return Ok(());
    }
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": CLASS}, "provisioner": keys::REPLICATED_PROVISIONER,
        "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true,
    });
    client
        .create_raw(&target_of::<StorageClass>(None, None), class)
        .await
        .map(drop)
}

/// Existing volumes go on working.
pub async fn remove_class(client: &Client) -> Result<(), Error> {
    match client.get_opt::<StorageClass>(None, CLASS).await? {
        Some(class) if class.provisioner == keys::REPLICATED_PROVISIONER => {
            client
                .delete::<StorageClass>(None, CLASS, &DeleteOptions::default())
                .await
        }
        _ => Ok(()),
    }
}

/// The ReplicatedVolume that a PersistentVolume refers to.
pub fn name_in(volume: &PersistentVolume) -> Option<&str> {
    annotation(&volume.metadata, PROVISIONED_BY)
        .filter(|by| *by == keys::REPLICATED_PROVISIONER)?;
    volume_at(volume.spec.as_ref()?.local.as_ref()?.path.as_ref())
}

pub fn is_name(name: &str) -> bool {
    name.starts_with(NAME_PREFIX)
}

pub fn new_volume(id: &str, spec: Spec) -> ReplicatedVolume {
    let mut volume = ReplicatedVolume {
        spec,
        ..ReplicatedVolume::default()
    };
    volume.metadata.name = Some(format!("{NAME_PREFIX}{id}"));
    volume.metadata.finalizers = Some(vec![keys::REPLICAS_FINALIZER.to_owned()]);
    volume
}

/// Makes a PersistentVolume that is yet to be created refer to `volume`.
pub fn refer(persistent: &mut PersistentVolume, volume: &ReplicatedVolume) {
    let annotations = persistent.metadata.annotations.get_or_insert_default();
    annotations.insert(
        PROVISIONED_BY.to_owned(),
        keys::REPLICATED_PROVISIONER.to_owned(),
    );
    annotations.insert(
        keys::VOLUME_NODE.to_owned(),
        volume.primary().unwrap_or_default().to_owned(),
    );
    annotations.remove(keys::MOVED_TO);

    let on_primary = json!({"key": format!("{NODE_LABEL_PREFIX}{}", volume.name()), "operator": "In", "values": [MOUNTED]});
    let spec = persistent.spec.get_or_insert_default();
    spec.node_affinity = serde_json::from_value(
        json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [on_primary]}]}}),
    )
    .ok();
    spec.local.get_or_insert_default().path = data_path(volume.name()).display().to_string();
}

/// The bytes of a quantity such as `10Gi`; `None` unless it is positive.
pub fn parse_size(text: &str) -> Option<u64> {
    u64::try_from(text.parse::<sampan_api::Quantity>().ok()?.value())
        .ok()
        .filter(|bytes| *bytes > 0)
}

pub fn storage_in(resources: Option<&std::collections::BTreeMap<String, Quantity>>) -> u64 {
    resources
        .and_then(|all| parse_size(&all.get("storage")?.0))
        .unwrap_or(0)
}

fn requested_bytes(claim: &PersistentVolumeClaim) -> u64 {
    storage_in(
        claim
            .spec
            .as_ref()
            .and_then(|spec| spec.resources.as_ref()?.requests.as_ref()),
    )
}

/// Sizes are whole mebibytes.
pub fn quantity(bytes: u64) -> String {
    format!("{}Mi", bytes >> 20)
}
