//! The cluster-wide controller: creates and deletes PersistentVolumes as their nodes report.

use std::path::Path;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use sampan_client::client::target_of;
use sampan_client::nodes::annotation;
use sampan_client::volume_claims::SELECTED_NODE;
use sampan_client::warnings::Warnings;
use sampan_client::{
    Client, DeleteOptions, Error, Lister, ObjectKey, Patch, Reconcile, Reconciler, Recorder,
    unless_gone,
};
use sampan_types::inventory::{Inventory, Reason};
use sampan_types::keys;
use sampan_util::Shutdown;
use serde_json::{Value, json};

use super::k3s::{self, K3sConfig};
use super::{PROVISIONED_BY, Report, UnprovisionedClaim, directory, is_to_be_deleted, observe};
use crate::sharing;

const HOSTNAME: &str = "kubernetes.io/hostname";

pub async fn run(client: Client, stop: Shutdown) {
    let warnings = Warnings::new(Recorder::new(client.clone(), "local-storage", ""));
    let api = Reconciler::new(client, stop);
    api.run("local-storage-controller", &mut Controller { warnings })
        .await;
}

struct Controller {
    warnings: Warnings,
}

impl Reconcile for Controller {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let (pending, volumes) = observe(api).await;
        let mut result = Ok(());
        if !pending.is_empty() || !volumes.is_empty() {
            let nodes = api.follow::<Node>(|_| true).await;
            for pending in &pending {
                result = result.and(self.provision(pending, &nodes, &api.client).await);
            }
            for volume in &volumes {
                result = result.and(self.follow_node(volume, &nodes, &api.client).await);
            }
        }
        self.warnings.finish(api);
        result
    }
}

impl Controller {
    async fn provision(
        &mut self,
        pending: &UnprovisionedClaim,
        nodes: &Lister<Node>,
        client: &Client,
    ) -> Result<(), Error> {
        let (claim, name) = (&*pending.claim, pending.volume_name());
        let node = match pending.node() {
            Ok(node) => nodes.get(None, node),
            Err(why) => {
                self.warnings
                    .raise(claim, "ProvisioningFailed", why.to_string());
                return Ok(());
            }
        };
        let Some(node) = node else {
            // Without the annotations the scheduler chooses again.
            let key = ObjectKey::of(&claim.metadata);
            let patch = Patch::Merge(json!({"metadata": {
                "resourceVersion": claim.metadata.resource_version,
                "annotations": {SELECTED_NODE: null, super::WANTED_PROVISIONER: null},
            }}));
            return unless_gone(
                client
                    .patch::<PersistentVolumeClaim>(key.namespace(), &key.name, &patch)
                    .await,
            );
        };
        let created = Report::of(&node).created.remove(&name);
        let Some(path) = created.filter(|path| directory::belongs_to(path, &name)) else {
            return Ok(());
        };
        let config = K3sConfig::get(client).await?;
        for message in k3s::ignored(&config, &pending.class, claim, &path) {
            self.warnings.raise(claim, "ParameterIgnored", message);
        }
        match client
            .create_raw(
                &target_of::<PersistentVolume>(None, None),
                persistent_volume(&name, claim, &pending.class, &node, &path),
            )
            .await
        {
            Ok(_) => {
                let message = format!("Successfully provisioned volume {name}");
                self.warnings
                    .recorder
                    .normal(claim, "ProvisioningSucceeded", message);
                let node = node.metadata.name.as_deref().unwrap_or_default();
                sharing::announce(&self.warnings.recorder, claim, node);
                self.warn_of_earlier_data(claim, nodes);
                Ok(())
            }
            Err(error) if error.is_already_exists() => Ok(()),
            Err(error) => {
                self.warnings
                    .raise(claim, "ProvisioningFailed", error.to_string());
                Err(error)
            }
        }
    }

    /// A claim that was deleted and applied again looks healthy, although its app has lost its data.
    fn warn_of_earlier_data(&self, claim: &PersistentVolumeClaim, nodes: &Lister<Node>) {
        let name = crate::claim_name(&ObjectKey::of(&claim.metadata));
        let nodes = nodes.list(None);
        let unused = nodes.iter().flat_map(|node| Inventory::of(node).volumes);
        let lost =
            unused.filter(|volume| volume.claim == name && volume.reason != Reason::Replaced);
        if let Some(earlier) = lost.max_by_key(|volume| volume.since) {
            let message = format!(
                "earlier {}. This claim starts without it",
                earlier.describe()
            );
            self.warnings
                .recorder
                .warning(claim, "VolumeInTrash", message);
        }
    }

    async fn follow_node(
        &mut self,
        volume: &PersistentVolume,
        nodes: &Lister<Node>,
        client: &Client,
    ) -> Result<(), Error> {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        let node_name = annotation(&volume.metadata, keys::VOLUME_NODE).unwrap_or_default();
        let Some(node) = nodes.get(None, node_name) else {
            let message = format!(
                "the data of volume {name} is on node {node_name}, which is gone: join that machine again under the same name, or bring its last snapshot to another node with `sampan volume move`"
            );
            if let Some(claim) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()) {
                self.warnings
                    .raise_about(claim, "VolumeNodeGone", message.clone());
            }
            self.warnings.raise(volume, "VolumeNodeGone", message);
            return Ok(());
        };
        if !is_to_be_deleted(volume) || !Report::of(&node).deleted.contains(name) {
            return Ok(());
        }
        let options = DeleteOptions::uid(volume.metadata.uid.clone().unwrap_or_default());
        unless_gone(
            client
                .delete::<PersistentVolume>(None, name, &options)
                .await,
        )
    }
}

/// Pins a volume to the node.
pub fn node_affinity(node: &Node) -> Value {
    let hostname = node
        .metadata
        .labels
        .as_ref()
        .and_then(|labels| labels.get(HOSTNAME));
    let on_node = json!({"key": HOSTNAME, "operator": "In", "values": [hostname.or(node.metadata.name.as_ref())]});
    json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}})
}

pub fn persistent_volume(
    name: &str,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
    path: &Path,
) -> Value {
    let (spec, claim) = (claim.spec.clone().unwrap_or_default(), &claim.metadata);
    let requests = spec
        .resources
        .and_then(|resources| resources.requests)
        .unwrap_or_default();
    json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {
            "name": name,
            "annotations": {PROVISIONED_BY: keys::LOCAL_PATH_PROVISIONER, keys::VOLUME_NODE: node.metadata.name},
        },
        "spec": {
            "accessModes": spec.access_modes,
            "capacity": {"storage": requests.get("storage")},
            "claimRef": {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.namespace, "name": claim.name, "uid": claim.uid},
            "local": {"path": path.to_string_lossy()},
            "nodeAffinity": node_affinity(node),
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class.metadata.name,
        },
    })
}
