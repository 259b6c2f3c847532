//! `sampan volume unclaimed`, and unclaimed directories as the source of a restore.

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use sampan_client::{DeleteOptions, ListParams, ObjectKey, optional};
use sampan_types::inventory::{Inventory, Reason, UnusedVolume};
use sampan_volumes::claim_name;
use sampan_volumes::local_storage::inventory::KnownVolume;
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_backup_core::plan::source::{Copies, Source};

use crate::{Operator, Selection};

/// Each restore adds one, so a claim may have many.
const MAX_NOTED: usize = 3;

impl Operator {
    /// The trash and the unclaimed directories of all nodes, as each has last reported them.
    pub(super) async fn unused(&self) -> anyhow::Result<Vec<UnusedVolume>> {
        let nodes: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
        let mut all = Vec::new();
        for node in &nodes {
            let name = node.metadata.name.as_deref().unwrap_or_default();
            let inventory = Inventory::of(node);
            if inventory.omitted > 0 {
                self.console.note(&format!(
                    "warning: node {name} has {} more unused volume directories than it can report",
                    inventory.omitted
                ));
            }
            for root in &inventory.unreadable {
                self.console.note(&format!(
                    "warning: node {name} cannot read {root:?}, which may hold more volumes"
                ));
            }
            all.extend(inventory.volumes);
        }
        Ok(all)
    }

    /// The volume directories that are neither in use nor in the trash.
    pub async fn unclaimed(&self) -> anyhow::Result<Vec<UnusedVolume>> {
        let mut all = self.unused().await?;
        all.retain(|volume| volume.reason != Reason::Trashed);
        Ok(all)
    }

    /// A restore chooses an unclaimed directory only if that is proven to be the newest copy, so the owner has to hear of the others.
    pub(super) fn name_unclaimed(
        &self,
        copies: &Copies,
        claims: &[ObjectKey],
        selection: &Selection,
    ) {
        if selection.trashed.is_some() {
            return;
        }
        for claim in claims.iter().map(claim_name) {
            let own = copies
                .unclaimed
                .iter()
                .filter(|volume| volume.claim == claim);
            for volume in own.take(MAX_NOTED) {
                self.console.note(&format!("note: {}", volume.describe()));
            }
        }
    }

    /// Asks before a claim that has lost only its PersistentVolume gets another copy than its own directory.
    pub(super) async fn confirm_over_orphan(
        &self,
        key: &ObjectKey,
        source: &Source,
    ) -> anyhow::Result<()> {
        let is_named = matches!(source, Source::Trash(entry) if entry.unclaimed_path.is_some());
        let Some(claim) = self.claim(key).await?.filter(|_| !is_named) else {
            return Ok(());
        };
        let phase = claim.status.and_then(|status| status.phase);
        if phase.as_deref() == Some("Pending") {
            return Ok(());
        }
        let volume = claim.spec.and_then(|spec| spec.volume_name);
        let all = self.unclaimed().await?;
        let is_own = |found: &&UnusedVolume| {
            found.reason == Reason::Orphaned && Some(&found.volume) == volume.as_ref()
        };
        let Some(own) = all.iter().find(is_own) else {
            return Ok(());
        };
        self.confirm(format!(
            "The latest {}.\nMove that aside, and restore {} instead?",
            own.describe(),
            self.describe(source)
        ))
        .await
    }

    /// The PersistentVolume without a claim that names an unclaimed directory.
    pub(super) async fn released_volume(
        &self,
        entry: &TrashedVolume,
    ) -> anyhow::Result<Option<PersistentVolume>> {
        let Some(path) = &entry.unclaimed_path else {
            return Ok(None);
        };
        let all: Vec<PersistentVolume> = self.client.list(None, &ListParams::default()).await?;
        Ok(all.into_iter().find(|volume| {
            let known = KnownVolume::of(volume);
            known.path == *path && known.node.as_ref() == Some(&entry.node) && known.claim.is_none()
        }))
    }

    /// Its directory is another volume's now.
    pub(super) async fn delete_released(&self, entry: &TrashedVolume) -> anyhow::Result<()> {
        if let Some(volume) = self.released_volume(entry).await? {
            let name = volume.metadata.name.unwrap_or_default();
            let options = DeleteOptions::uid(volume.metadata.uid.unwrap_or_default());
            optional(
                self.client
                    .delete::<PersistentVolume>(None, &name, &options)
                    .await,
            )?;
        }
        Ok(())
    }
}
