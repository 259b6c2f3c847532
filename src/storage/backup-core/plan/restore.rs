//! What a restore does with each claim, and in which order.

use std::cmp::Ordering;

use jiff::Timestamp;
use sampan_client::ObjectKey;
use sampan_message::{Title, command};
use sampan_types::backup::Status;
use sampan_types::inventory::{DirectoryPosition, UnusedVolume};

use super::PlanError;
use super::order::DataCopy;
use super::presence::Presence;
use super::selection::Selection;
use super::source::{Copies, Source};
use crate::Volume;
use crate::snapshot::{Snapshot, position_of};

#[derive(Default)]
pub struct RestorePlan {
    /// Deleted claims, which come first, each with the node that it has to be on.
    pub create: Vec<(ObjectKey, Source, Option<String>)>,
    pub replace: Vec<(Volume, Source)>,
    /// Claims without a copy, which do not stop the others.
    pub skipped: Vec<(ObjectKey, PlanError)>,
}

/// A claim without a volume is one that was deleted.
pub fn plan(
    claims: Vec<(ObjectKey, Option<Volume>)>,
    copies: &Copies,
    selection: &Selection,
    node: Option<&str>,
) -> Result<RestorePlan, PlanError> {
    let (mut plan, is_alone) = (RestorePlan::default(), claims.len() == 1);
    for (claim, volume) in claims {
        let listed = match &volume {
            Some(volume) if selection.is_newest() => copies.check_lists(volume),
            _ => Ok(()),
        };
        match (
            listed.and_then(|()| copies.choose_for(&claim, selection, volume.as_ref())),
            volume,
        ) {
            (Err(error), _) if is_alone => return Err(error),
            (Err(error), _) => plan.skipped.push((claim, error)),
            (Ok(_), None) if selection.extent.path.is_some() => {
                return Err(PlanError::PathOfDeletedClaim);
            }
            (Ok(_), Some(_)) if node.is_some() => return Err(PlanError::NodeOfExistingClaim),
            (Ok(Source::Trash(_)), Some(volume)) if volume.is_static => {
                return Err(PlanError::StaticFromTrash(volume.claim_name()));
            }
            (Ok(source), None) => plan.create.push((claim, source, node.map(str::to_owned))),
            (Ok(Source::Snapshot(last, extent)), Some(volume)) if selection.is_newest() => {
                let newest = copies.newest(&volume, &last).clone();
                plan.replace
                    .push((volume, Source::Snapshot(newest, extent)));
            }
            (Ok(source), Some(volume)) => {
                check_node(&source, &volume.node)?;
                plan.replace.push((volume, source));
            }
        }
    }

    // A download can fill the disk until the trash gives way, so nothing that is needed may still be in there.
    let is_download = |source: &Source| source.snapshot().is_some();
    plan.create
        .sort_by_key(|(_, source, _)| is_download(source));
    let downloads = plan.create.iter().any(|(_, source, _)| is_download(source))
        || plan.replace.iter().any(|(_, source)| is_download(source));
    if let Some((volume, _)) = plan
        .replace
        .iter()
        .find(|(_, source)| downloads && !is_download(source))
    {
        return Err(PlanError::TrashAtRisk(volume.claim_name()));
    }

    // A Pod needs all of its claims on one node.
    if let Some((beside, _)) = plan.replace.first() {
        for (_, source, node) in &mut plan.create {
            *node = is_download(source).then(|| beside.node.clone());
        }
    }
    Ok(plan)
}

/// A local volume leaves the trash by a rename.
pub fn check_node(source: &Source, node: &str) -> Result<(), PlanError> {
    match source {
        Source::Trash(entry) if entry.node != node && source.replicated().is_none() => {
            Err(PlanError::TrashElsewhere {
                claim: entry.claim.clone(),
                holder: entry.node.clone(),
                node: node.to_owned(),
            })
        }
        _ => Ok(()),
    }
}

/// What a missing volume gets after the restore of its cluster. It starts empty, and so lets its Pod use the other claims, only
/// if the listing is known to be whole, and it opted out or the repository has nothing that the owner could choose instead.
pub fn recovery<'a>(
    volume: &Volume,
    copies: &'a Copies,
    at: Option<Timestamp>,
    has_opted_out: bool,
) -> Presence<&'a Snapshot> {
    let is_wanted =
        |snapshot: &&Snapshot| snapshot.volume == volume.name && snapshot.is_taken_by(at);
    if let Some(own) = copies.of_lineage().rfind(is_wanted) {
        return match copies.check_lists(volume) {
            _ if at.is_some() => Presence::Present(own),
            Ok(()) => Presence::Present(copies.newest(volume, own)),
            Err(reason) => Presence::Unknown(reason),
        };
    }
    // By naming a time, the owner has accepted that some snapshots cannot be read.
    if has_opted_out && at.is_some() {
        return Presence::absent_if(copies.check_has_cluster());
    }
    if has_opted_out {
        return Presence::absent_if(copies.check_is_whole_for(&volume.claim_name(), &volume.name));
    }

    let is_related = |snapshot: &&Snapshot| {
        snapshot.volume == volume.name || snapshot.host == volume.claim_name()
    };
    match copies.snapshots.iter().rfind(is_related) {
        Some(other) => Presence::Unknown(PlanError::NeedsChoice {
            restore: command!(
                "sampan volume restore {} -n {} --snapshot {}",
                Title::of(&volume.claim.namespace, &volume.claim.name),
                volume.claim.namespace,
                other.short_id()
            ),
            create: command!("mkdir -p -m 777 {}", volume.path.display()),
        }),
        None => Presence::absent_if(
            copies
                .check_is_whole_for(&volume.claim_name(), &volume.name)
                .and(copies.check_lists(volume)),
        ),
    }
}

/// The snapshot that the restore of a cluster gives a volume in place of the directory that it has, because that is proven older.
pub fn superseding<'a>(
    volume: &Volume,
    position: &DirectoryPosition,
    copies: &'a Copies,
) -> Option<&'a Snapshot> {
    let snapshot = recovery(volume, copies, None, false).known().ok()??;
    let directory = DataCopy::InUse(volume, Some(position));
    let ordering = copies.compare(directory, DataCopy::Snapshot(snapshot));
    (ordering == Some(Ordering::Less)).then_some(snapshot)
}

/// Whether an unclaimed directory of a volume has gone on from the snapshot that the restore of the cluster gave that volume, as
/// when it had moved to another node after the cluster's backup.
pub fn has_outrun_recovery(found: &UnusedVolume, volume: &str, status: &Status) -> bool {
    let position = found.position.as_ref().map(position_of);
    let Some((position, recovered)) = position.zip(status.recovered_from) else {
        return false;
    };
    // What the restored cluster has left behind itself, the owner was asked about.
    let is_of_ancestor = status
        .position
        .is_none_or(|last| position.generation < last.generation);
    found.volume == volume && position >= recovered && is_of_ancestor
}

/// The static volumes whose directories lie inside that of `outer`.
pub fn nested_in<'a>(outer: &Volume, all: &'a [Volume]) -> Vec<&'a Volume> {
    let is_nested = |inner: &&Volume| {
        outer.is_static
            && inner.is_static
            && inner.node == outer.node
            && inner.path != outer.path
            && inner.path.starts_with(&outer.path)
    };
    all.iter().filter(is_nested).collect()
}

/// Whether the cluster or an ancestor has taken a snapshot of this very volume.
pub fn has_snapshot(volume: &Volume, copies: &Copies) -> Presence<()> {
    if copies
        .of_lineage()
        .any(|snapshot| snapshot.volume == volume.name)
    {
        return Presence::Present(());
    }
    Presence::absent_if(
        copies
            .check_is_whole_for(&volume.claim_name(), &volume.name)
            .and(copies.check_lists(volume)),
    )
}
