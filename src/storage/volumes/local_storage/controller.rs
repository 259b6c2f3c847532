//! The cluster-wide controller: creates and deletes PersistentVolumes as their nodes report.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use sampan_client::client::target_of;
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
use super::observer::{Observer, node_of};
use super::{PROVISIONED_BY, Report, UnprovisionedClaim, directory, is_waiting};
use crate::sharing;

const HOSTNAME: &str = "kubernetes.io/hostname";

pub async fn run(client: Client, stop: Shutdown) {
    let warnings = Warnings::new(Recorder::new(client.clone(), "local-storage", ""));
    let api = Reconciler::new(client, stop);
    let mut controller = Controller {
        warnings,
        observer: None,
    };
    api.run("local-storage-controller", &mut controller).await;
}

struct Controller {
    warnings: Warnings,
    /// `None` until the first reconcile.
    observer: Option<Observer>,
}

/// The nodes during one reconcile. Each is read once, however many volumes it reports.
struct Nodes {
    lister: Lister<Node>,
    read: BTreeMap<String, Option<(Arc<Node>, Report)>>,
}

impl Nodes {
    fn get(&mut self, name: &str) -> Option<&(Arc<Node>, Report)> {
        let read = || {
            let node = self.lister.get(None, name)?;
            let report = Report::of(&node);
            Some((node, report))
        };
        let entry = self.read.entry(name.to_owned());
        entry.or_insert_with(read).as_ref()
    }
}

impl Reconcile for Controller {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let observer = match &mut self.observer {
            Some(observer) => observer,
            empty => empty.insert(Observer::new(api, is_waiting).await),
        };
        observer.update(api).await;
        let pending = observer.pending(api).await;
        if pending.is_empty() && observer.by_node.is_empty() {
            self.warnings.finish(api);
            return Ok(());
        }

        let lister = api.follow::<Node>(|_| true).await;
        for (node, names) in &observer.by_node {
            if lister.get_bytes(&ObjectKey::cluster(node)).is_none() {
                for volume in names.iter().filter_map(|name| observer.volume(name)) {
                    warn_of_missing_node(&mut self.warnings, &volume);
                }
            }
        }

        let reclaimed = observer.reclaimed();
        let mut nodes = Nodes {
            lister,
            read: BTreeMap::new(),
        };
        let mut result = Ok(());
        for pending in &pending {
            result = result.and(self.provision(pending, &mut nodes, &api.client).await);
        }
        for volume in &reclaimed {
            result = result.and(delete_if_reported(volume, &mut nodes, &api.client).await);
        }
        self.warnings.finish(api);
        result
    }
}

impl Controller {
    async fn provision(
        &mut self,
        pending: &UnprovisionedClaim,
        nodes: &mut Nodes,
        client: &Client,
    ) -> Result<(), Error> {
        let (claim, name) = (&*pending.claim, pending.volume_name());
        let node = match pending.node() {
            Ok(node) => nodes.get(node),
            Err(why) => {
                self.warnings
                    .raise(claim, "ProvisioningFailed", why.to_string());
                return Ok(());
            }
        };
        let Some((node, report)) = node else {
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
        let created = report.created.get(&name);
        let Some(path) = created.filter(|path| directory::belongs_to(path, &name)) else {
            return Ok(());
        };
        let config = K3sConfig::get(client).await?;
        for message in k3s::ignored(&config, &pending.class, claim, path) {
            self.warnings.raise(claim, "ParameterIgnored", message);
        }
        match client
            .create_raw(
                &target_of::<PersistentVolume>(None, None),
                persistent_volume(&name, claim, &pending.class, node, path),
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
                self.warn_of_earlier_data(claim, &nodes.lister);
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
}

fn warn_of_missing_node(warnings: &mut Warnings, volume: &PersistentVolume) {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let node = node_of(volume);
    let message = format!(
        "the data of volume {name} is on node {node}, which is gone: join that machine again under the same name, or bring its last snapshot to another node with `sampan volume move`"
    );
    if let Some(claim) = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()) {
        warnings.raise_about(claim, "VolumeNodeGone", message.clone());
    }
    warnings.raise(volume, "VolumeNodeGone", message);
}

/// Deletes a reclaimed volume once its node has reported that the directory is gone.
async fn delete_if_reported(
    volume: &PersistentVolume,
    nodes: &mut Nodes,
    client: &Client,
) -> Result<(), Error> {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let node = nodes.get(node_of(volume));
    if !node.is_some_and(|(_, report)| report.deleted.contains(name)) {
        return Ok(());
    }
    let options = DeleteOptions::uid(volume.metadata.uid.clone().unwrap_or_default());
    unless_gone(
        client
            .delete::<PersistentVolume>(None, name, &options)
            .await,
    )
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
