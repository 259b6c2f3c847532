//! `sampan volume unclaimed`, and unclaimed directories as the source of a restore.

use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_client::{DeleteOptions, ObjectKey, optional};
use sampan_types::inventory::{Reason, UnusedVolume};
use sampan_volumes::claim_name;
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_backup_core::plan::source::{Copies, Source};

use crate::{Cluster, Dialog, Selection};

/// Each restore adds one, so a claim may have many.
const MAX_NOTED: usize = 3;

/// A restore chooses an unclaimed directory only if that is proven to be the newest copy, so the owner has to hear of the others.
pub(crate) fn name_unclaimed(
    dialog: &Dialog,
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
            dialog.note(&format!("note: {}", volume.describe()));
        }
    }
}

/// The directory of a claim that has lost only its PersistentVolume, unless the owner has named a directory as the `source`.
pub(crate) async fn orphan_of(
    cluster: &Cluster,
    key: &ObjectKey,
    source: &Source,
) -> anyhow::Result<Option<UnusedVolume>> {
    let is_named = matches!(source, Source::Trash(entry) if entry.unclaimed_path.is_some());
    let Some(claim) = cluster.claim(key).await?.filter(|_| !is_named) else {
        return Ok(None);
    };
    let phase = claim.status.and_then(|status| status.phase);
    if phase.as_deref() == Some("Pending") {
        return Ok(None);
    }
    let volume = claim.spec.and_then(|spec| spec.volume_name);
    let mut all = cluster.unclaimed().await?.into_iter();
    Ok(
        all.find(|found| {
            found.reason == Reason::Orphaned && Some(&found.volume) == volume.as_ref()
        }),
    )
}

/// Its directory is another volume's now.
pub(crate) async fn delete_released(
    cluster: &Cluster,
    entry: &TrashedVolume,
) -> anyhow::Result<()> {
    if let Some(volume) = cluster.released_volume(entry).await? {
        let name = volume.metadata.name.unwrap_or_default();
        let options = DeleteOptions::uid(volume.metadata.uid.unwrap_or_default());
        optional(
            cluster
                .client
                .delete::<PersistentVolume>(None, &name, &options)
                .await,
        )?;
    }
    Ok(())
}
