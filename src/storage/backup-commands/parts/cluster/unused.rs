//! Lists the volumes that no claim uses, as far as the API knows them.

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use sampan_client::{ListParams, crd};
use sampan_replication::host::data_path;
use sampan_types::inventory::{Inventory, Reason, UnusedVolume};
use sampan_types::replicated::{Phase, ReplicatedVolume};
use sampan_volumes::local_storage::inventory::KnownVolume;
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_replicated as replicated;

use super::{Cluster, ClusterError};

impl Cluster {
    /// The trash and the unclaimed directories of all nodes, as each has last reported them.
    pub(crate) async fn unused(&self) -> Result<Vec<UnusedVolume>, ClusterError> {
        let nodes: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        let mut all = Vec::new();
        for node in &nodes {
            let name = node.metadata.name.as_deref().unwrap_or_default();
            let inventory = Inventory::of(node);
            if inventory.omitted > 0 {
                self.dialog.note(&format!(
                    "warning: node {name} has {} more unused volume directories than it can report",
                    inventory.omitted
                ));
            }
            for root in &inventory.unreadable {
                self.dialog.note(&format!(
                    "warning: node {name} cannot read {root:?}, which may hold more volumes"
                ));
            }
            all.extend(inventory.volumes);
        }
        Ok(all)
    }

    /// The volume directories that are neither in use nor in the trash.
    pub async fn unclaimed(&self) -> Result<Vec<UnusedVolume>, ClusterError> {
        let mut all = self.unused().await?;
        all.retain(|volume| volume.reason != Reason::Trashed);
        Ok(all)
    }

    /// The PersistentVolume without a claim that names an unclaimed directory.
    pub(crate) async fn released_volume(
        &self,
        entry: &TrashedVolume,
    ) -> Result<Option<PersistentVolume>, ClusterError> {
        let Some(path) = &entry.unclaimed_path else {
            return Ok(None);
        };
        let all: Vec<PersistentVolume> = self.client.list(None, &ListParams::default()).await?;
        Ok(all.into_iter().find(|volume| {
            let known = KnownVolume::of(volume);
            known.path == *path && known.node.as_ref() == Some(&entry.node) && known.claim.is_none()
        }))
    }

    pub(crate) async fn replicated_trash(&self) -> Result<Vec<TrashedVolume>, ClusterError> {
        let entry = |volume: ReplicatedVolume| {
            Some(TrashedVolume {
                volume: volume.name().to_owned(),
                node: volume.primary()?.to_owned(),
                origin: data_path(volume.name()),
                deleted: volume
                    .status
                    .trashed_at
                    .clone()
                    .filter(|_| {
                        volume.status.phase == Phase::Trashed
                            && !replicated::is_deletion_wanted(&volume)
                    })?
                    .0,
                claim: volume.spec.claim,
                storage_class: volume.spec.storage_class,
                capacity: replicated::quantity(volume.status.bytes),
                template: serde_json::from_value(volume.status.claim_template).ok(),
                persistent_volume: Some(volume.spec.persistent_volume),
                is_replaced: volume.status.replaced,
                is_kept: volume.status.kept,
                ..TrashedVolume::default()
            })
        };
        Ok(crd::list::<ReplicatedVolume>(&self.client)
            .await?
            .into_iter()
            .filter_map(entry)
            .collect())
    }
}
