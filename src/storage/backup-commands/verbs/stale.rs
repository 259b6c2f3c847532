//! The directories that a machine still has when `sampan restore --from` makes it the server again.
//!
//! The command looks at them while the server is stopped. Other nodes do the same in their recovery task.

use std::time::Duration;

use sampan_message::Title;
use sampan_volumes::position;
use sampan_volumes_backup_core::plan::restore;
use sampan_volumes_backup_core::plan::source::Copies;
use sampan_volumes_backup_node::fetch::{Directory, is_mounted_anywhere};
use sampan_volumes_backup_repository::restic::Restic;

use crate::verbs::trial::SavedClaim;

/// A disk that hangs for longer is left to the server.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Moves aside each directory of `node` that is older than its last snapshot, so that the server restores that. Reports those, and
/// the ones that stay although they may be older. `lineage` is that of the cluster's backup.
pub fn set_aside(
    restic: &Restic,
    lineage: &str,
    claims: &[SavedClaim],
    node: &str,
    mut report: impl FnMut(String),
) -> anyhow::Result<()> {
    let mut present = Vec::new();
    for volume in claims.iter().filter_map(|claim| claim.volume.as_ref()) {
        let is_own = volume.node == node && volume.replicated().is_none();
        if is_own && !volume.is_static && sampan_host::mounts::stat(&volume.path, TIMEOUT).is_ok() {
            present.push(volume);
        }
    }
    if present.is_empty() {
        return Ok(());
    }

    let copies = Copies::default().with(lineage, restic.list_verified()?);
    for volume in present {
        let position = position::read(&volume.path, None);
        let claim = volume.claim_name();
        let newer = position
            .as_ref()
            .and_then(|position| restore::superseding(volume, position, &copies));
        if let Some(snapshot) = newer
            && !is_mounted_anywhere(&volume.path)?
            && let Some(aside) = Directory::new(&volume.name, &volume.path).move_aside()?
        {
            report(format!(
                "note: claim {claim} gets its snapshot {} of {:.0}; this machine's older directory is kept in {} until you remove it",
                snapshot.short_id(),
                snapshot.time,
                aside.display(),
                claim = Title::of_key(&claim)
            ));
        } else if let Some(newer) = copies.newer_than(volume, position.as_ref()) {
            let advice = newer.advice(&volume.claim.namespace, &volume.claim.name);
            report(format!(
                "warning: claim {claim} keeps its directory, but {advice}",
                claim = Title::of_key(&claim)
            ));
        }
    }
    Ok(())
}
