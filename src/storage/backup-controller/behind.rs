//! Finds the directories that may have later data than their volume. Pure.

use k8s_openapi::api::core::v1::Node;
use sampan_types::inventory::{Inventory, Reason, UnusedVolume};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::restore;

/// The directories on a node that are still in their place, although their volumes are elsewhere.
pub(super) fn left_on(node: &Node) -> Vec<UnusedVolume> {
    let mut all = Inventory::of(node).volumes;
    all.retain(|found| found.reason == Reason::Replaced && found.position.is_some());
    all
}

/// The warning for a volume that may lack data which one of these directories has.
pub(super) fn later_directory(volume: &Volume, left: &[UnusedVolume]) -> Option<String> {
    let status = volume.status();
    let is_later =
        |found: &&UnusedVolume| restore::has_outrun_recovery(found, &volume.name, &status);
    let found = left.iter().find(is_later)?;
    Some(format!(
        "the volume was restored from a snapshot, but {}:{} may have later data; `{}` brings that back, and removing that directory keeps the present data",
        found.node,
        found.path.display(),
        found.command()
    ))
}
