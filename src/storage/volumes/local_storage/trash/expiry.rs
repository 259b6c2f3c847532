//! Empties the trash as volumes expire and disks fill. An empty trash has no timer.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use sampan_client::Recorder;
use tokio::sync::Notify;

use super::{CONDEMNED, TTL, Trash, TrashedVolume};
use crate::local_storage::node::IsDiskTight;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Removal {
    Expired,
    Evicted,
    Failed(String),
}

/// Never returns. It runs beside the provisioner, so deleting a large volume delays no new claim.
pub(crate) async fn run(
    trash: Trash,
    is_tight: IsDiskTight,
    recorder: Recorder,
    filled: Arc<Notify>,
) {
    let mut anchor = (Timestamp::now(), Instant::now());
    loop {
        let clock = TrashClock {
            now: Timestamp::now(),
            started: anchor.0,
            elapsed: anchor.1.elapsed(),
        };
        let (trash, is_tight) = (trash.clone(), Arc::clone(&is_tight));
        let swept = tokio::task::spawn_blocking(move || {
            let removed = sweep(&trash, clock, &*is_tight);
            (
                removed,
                trash.list().is_empty() && trash.read(CONDEMNED).is_empty(),
            )
        });
        let (removed, is_empty) = swept.await.unwrap_or_default();
        for (entry, removal) in removed {
            announce(&recorder, entry, &removal);
        }
        match is_empty {
            true => {
                filled.notified().await;
                anchor = (Timestamp::now(), Instant::now());
            }
            false => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// The wall clock, checked against the monotonic one.
#[derive(Clone, Copy)]
pub(super) struct TrashClock {
    pub(super) now: Timestamp,
    pub(super) started: Timestamp,
    pub(super) elapsed: Duration,
}

impl TrashClock {
    /// Time passes no faster than on the monotonic clock. A clock that was far ahead at the start looks like a long downtime, in
    /// which nothing could be restored either, so what was overdue then gets its week anew.
    fn has_expired(self, entry: &TrashedVolume) -> bool {
        let left = Duration::try_from(entry.expires().duration_since(self.started));
        entry.expires() <= self.now && self.elapsed >= left.unwrap_or(TTL.unsigned_abs())
    }
}

/// Deletes the oldest first, and measures the disk again after each.
pub(super) fn sweep(
    trash: &Trash,
    clock: TrashClock,
    is_tight: &dyn Fn(&Path) -> bool,
) -> Vec<(TrashedVolume, Removal)> {
    for entry in trash.read(CONDEMNED) {
        if let Err(error) = trash.delete(&entry) {
            tracing::debug!(%error, volume = entry.volume, "still cannot delete a volume in the trash");
        }
    }

    let remove = |entry: TrashedVolume| {
        let removal = match clock.has_expired(&entry) {
            true => Removal::Expired,
            false => is_tight(&entry.path()).then_some(Removal::Evicted)?,
        };
        let removal = trash
            .delete(&entry)
            .map_or_else(|error| Removal::Failed(error.to_string()), |()| removal);
        Some((entry, removal))
    };
    trash.list().into_iter().filter_map(remove).collect()
}

fn announce(recorder: &Recorder, entry: TrashedVolume, removal: &Removal) {
    let what = format!(
        "the data of the deleted claim {} from the trash of node {}",
        entry.claim, entry.node
    );
    let (reason, message) = match removal {
        Removal::Expired => ("VolumeTrashExpired", format!("removed {what} after 7 days")),
        Removal::Evicted => (
            "VolumeTrashEvicted",
            format!("removed {what} early, because its disk is nearly full"),
        ),
        Removal::Failed(error) => (
            "VolumeFailedDelete",
            format!("cannot remove {what}: {error}"),
        ),
    };
    tracing::info!(volume = entry.volume, "{message}");
    let about = ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("PersistentVolume".to_owned()),
        name: Some(entry.volume),
        ..ObjectReference::default()
    };
    recorder.record(about, *removal != Removal::Expired, reason, message);
}
