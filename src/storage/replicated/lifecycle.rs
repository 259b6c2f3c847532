//! A volume's way from its claim to the trash. Pure.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use sampan_types::replicated::{MAX_BYTES, MIN_BYTES, Phase, ReplicatedVolume};
use sampan_volumes::local_storage::claim::ClaimTemplate;
use sampan_volumes::local_storage::node::skips_trash;
use sampan_volumes::local_storage::{is_reclaimed, trash};
use sampan_volumes::{claim_name, claim_of};
use serde_json::json;

use super::cluster::Cluster;
use super::requested_bytes;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unsupported {
    #[error("a replicated volume holds a file system; use volumeMode Filesystem")]
    Block,
    #[error("a new replicated volume is empty and has no labels; remove dataSource and selector")]
    Source,
    #[error("a replicated volume has at most 1Ti")]
    Size,
}

pub(super) fn check(claim: &PersistentVolumeClaim) -> Result<(), Unsupported> {
    let spec = claim.spec.clone().unwrap_or_default();
    // A converted claim has its data already.
    let is_new = spec.volume_name.as_deref().is_none_or(str::is_empty);
    let has_source =
        spec.data_source.is_some() || spec.data_source_ref.is_some() || spec.selector.is_some();
    let checks = [
        (
            spec.volume_mode.as_deref() == Some("Block"),
            Unsupported::Block,
        ),
        (is_new && has_source, Unsupported::Source),
        (requested_bytes(claim) > MAX_BYTES, Unsupported::Size),
    ];
    checks
        .into_iter()
        .find(|(applies, _)| *applies)
        .map_or(Ok(()), |(_, why)| Err(why))
}

pub(super) fn phase(cluster: &Cluster, volume: &ReplicatedVolume) -> Phase {
    let is_replaced = cluster
        .persistent_volumes
        .iter()
        .any(|one| one.metadata.name.as_ref() == Some(&volume.spec.persistent_volume));
    match (volume.status.phase, cluster.persistent_volume(volume)) {
        (Phase::Deleting, _) => Phase::Deleting,
        (_, Some(persistent)) if !is_reclaimed(persistent) => Phase::Bound,
        (_, Some(_)) if volume.status.skips_trash => Phase::Deleting,
        (_, Some(_)) => Phase::Trashed,
        (Phase::Bound, None) if is_replaced => Phase::Trashed,
        // A command is between the deletion of the PersistentVolume and the creation of its replacement.
        (Phase::Bound, None) if cluster.claim(volume).is_some() => Phase::Bound,
        (_, None) if is_deletion_wanted(volume) => Phase::Deleting,
        (Phase::Pending, None) if !volume.spec.awaits_data && cluster.claim(volume).is_none() => {
            Phase::Deleting
        }
        (phase, None) => phase,
    }
}

/// Whether the ReplicatedVolume was deleted in order to delete its data. An older API server also accepts the deletion of
/// one that is in use, and that must not empty the trash later.
pub fn is_deletion_wanted(volume: &ReplicatedVolume) -> bool {
    let deleted_at = &volume.metadata.deletion_timestamp;
    deleted_at.is_some() && *deleted_at >= volume.status.trashed_at
}

/// Now, but always later than a deletion that has happened already, whatever the clocks have done.
fn trash_time(volume: &ReplicatedVolume, now: Timestamp) -> Time {
    let deleted_at = volume.metadata.deletion_timestamp.as_ref();
    let earliest = deleted_at.and_then(|at| at.0.checked_add(SignedDuration::from_secs(1)).ok());
    Time(earliest.map_or(now, |earliest| earliest.max(now)))
}

/// Takes over what the claim and the PersistentVolume say. `timeline` is the datastore's.
pub(super) fn follow(
    cluster: &Cluster,
    volume: &mut ReplicatedVolume,
    timeline: u64,
    now: Timestamp,
) {
    if volume.status.phase == Phase::Bound {
        volume.status.replaced = cluster.persistent_volume(volume).is_none();
    }
    volume.status.phase = phase(cluster, volume);

    // A volume that a restored cluster takes for unused may have been in use since the backup.
    let is_restored = volume
        .state()
        .is_some_and(|state| state.recovering || state.timeline != timeline);
    let status = &mut volume.status;
    if is_restored && status.phase == Phase::Pending && volume.spec.awaits_data {
        (status.phase, status.replaced) = (Phase::Trashed, true);
    }
    status.kept = status.phase == Phase::Trashed && (status.kept || status.replaced || is_restored);
    let trashed_at = volume.status.trashed_at.take();
    let trashed_at = trashed_at.unwrap_or_else(|| trash_time(volume, now));
    volume.status.trashed_at = (volume.status.phase == Phase::Trashed).then_some(trashed_at);

    let persistent = cluster.persistent_volume(volume);
    if let Some(bound) = persistent
        && let Some(claim) = claim_of(bound)
    {
        volume.spec.claim = claim_name(&claim);
        volume.spec.persistent_volume = bound.metadata.name.clone().unwrap_or_default();
    }
    let claim = cluster.claim(volume);
    if let (Some(claim), Some(persistent)) = (claim, persistent) {
        volume.status.claim_template = json!(ClaimTemplate::of(claim));
        volume.status.skips_trash = skips_trash(persistent, cluster.class_of(claim), Some(claim));
    }

    // A request that did not fit can be lowered again, but a device never shrinks.
    let device = volume
        .state()
        .and_then(|state| state.last_device(&state.assignment.primary));
    let present = device.map_or(volume.status.bytes, |device| device.bytes);
    let wanted = claim
        .map_or(0, requested_bytes)
        .max(volume.spec.bytes)
        .max(present);
    volume.status.bytes = wanted.clamp(MIN_BYTES, MAX_BYTES).next_multiple_of(1 << 20);
}

/// How long a volume in the trash, or one that a command has left unfinished, is still kept. A clock that is far ahead looks
/// like a long downtime, so what is overdue at first sight gets its week anew.
pub(super) fn time_left(volume: &ReplicatedVolume, now: Timestamp) -> Option<Duration> {
    let since = match volume.status.phase {
        _ if volume.status.kept => return None,
        Phase::Pending if volume.spec.awaits_data => volume.metadata.creation_timestamp.as_ref()?,
        _ => volume.status.trashed_at.as_ref()?,
    };
    Some(
        Duration::try_from(trash::TTL - now.duration_since(since.0))
            .unwrap_or(trash::TTL.unsigned_abs()),
    )
}
