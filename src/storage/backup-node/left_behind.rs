//! Has an image wait that the app's data has left behind, if a restore of the cluster or namespace has brought it back.
//!
//! Only a server can tell that from a rollback that somebody has asked for.

use std::collections::VecDeque;

use parking_lot::Mutex;
use sampan_client::pod;
use sampan_kubelet::updates::{ContainerImage, DeferredStart, ImageUse, RunKind, is_of_larger_app};
use sampan_types::backup::OLDER_THAN_DATA;
use sampan_volumes_backup_core::update::client::{LeftBehind, StartNotice, StartResponse};
use sampan_volumes_backup_core::update::gate::ContainerStart;
use tokio::time::timeout;

use crate::gate::{MountedClaim, UpdateGate};
use crate::update_client::QUESTION_TIMEOUT;

/// The reason of a wait that needs no decision from the owner.
const PENDING: &str = "ContainerCreating";
const MAX_REMEMBERED: usize = 64;
/// The UIDs of the last Pods that a server has had wait.
static WAITING: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

impl UpdateGate {
    pub(crate) async fn defer_if_left_behind(
        &self,
        image_use: &ImageUse,
        start: &ContainerStart,
        claims: &[MountedClaim],
    ) -> Option<DeferredStart> {
        if start.run == RunKind::Adopted {
            return None;
        }
        let has_waited = WAITING.lock().contains(&start.pod);
        for (claim, path) in claims {
            let own = start.clone();
            let found = self.edit_or_report(image_use, claim, path, move |record| {
                record.successor_of(&own).cloned()
            });
            let Some(successor) = found.await.flatten() else {
                continue;
            };
            return match self.ask(image_use, has_waited, false).await {
                Some(StartResponse::Waits(false)) => None,
                Some(_) => {
                    note_waiting(start);
                    Some(older_than_data(start, &claim.name, &successor))
                }
                None if has_waited => Some(older_than_data(start, &claim.name, &successor)),
                // The old Pod of a rolling update must come back after a reboot.
                None if !image_use.is_first_here => None,
                None => Some(pending(format!(
                    "no server confirms the return from {successor} to {}",
                    start.image
                ))),
            };
        }
        self.defer_client(image_use, start, has_waited).await
    }

    /// For the volumes of the app's other workloads. Without a server, only a Pod that has had to wait goes on waiting.
    async fn defer_client(
        &self,
        image_use: &ImageUse,
        start: &ContainerStart,
        has_waited: bool,
    ) -> Option<DeferredStart> {
        if !image_use.is_first_here || !is_of_larger_app(&image_use.pod) {
            return None;
        }
        let deferred = match self.ask(image_use, has_waited, true).await {
            Some(StartResponse::Waits(_)) => return None,
            Some(StartResponse::NewerData { claim, successor }) => {
                older_than_data(start, &claim, &successor)
            }
            Some(StartResponse::Restoring { restoring }) => {
                pending(format!("the app's claim {restoring} is not back yet"))
            }
            None if has_waited => {
                pending("no server confirms that this image fits the app's data".to_owned())
            }
            None => return None,
        };
        note_waiting(start);
        Some(deferred)
    }

    /// `None` if no server responds.
    async fn ask(
        &self,
        image_use: &ImageUse,
        has_waited: bool,
        is_client: bool,
    ) -> Option<StartResponse> {
        let notice = StartNotice {
            namespace: pod::namespace(&image_use.pod).to_owned(),
            pod: pod::name(&image_use.pod).to_owned(),
            image: image_use.image.clone(),
            left_behind: Some(LeftBehind {
                container: image_use.container.clone(),
                has_waited,
                is_client,
            }),
            ..StartNotice::default()
        };
        timeout(QUESTION_TIMEOUT, (self.notify)(notice))
            .await
            .ok()?
            .ok()
    }
}

fn note_waiting(start: &ContainerStart) {
    let mut waiting = WAITING.lock();
    if !waiting.contains(&start.pod) {
        waiting.truncate(MAX_REMEMBERED);
        waiting.push_front(start.pod.clone());
    }
}

fn older_than_data(
    start: &ContainerStart,
    claim: &str,
    successor: &ContainerImage,
) -> DeferredStart {
    DeferredStart {
        reason: OLDER_THAN_DATA,
        message: format!(
            "{successor} has run on the data of claim {claim}, but the restored workload still has {}",
            start.image
        ),
    }
}

fn pending(message: String) -> DeferredStart {
    DeferredStart {
        reason: PENDING,
        message,
    }
}
