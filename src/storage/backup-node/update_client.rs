//! A node's two parts in the snapshot of an app's other volumes: it announces a start, and it copies for another node's start.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;
use sampan_client::{ObjectKey, pod};
use sampan_kubelet::updates::{ImageUse, RunKind};
use sampan_types::app::is_of_instance;
use sampan_types::backup::UNPROTECTED;
use sampan_volumes_backup_core::task::reply::LocalCopies;
use sampan_volumes_backup_core::update::client::{ClientStart, Notify, StartNotice, StartResponse};
use sampan_volumes_backup_core::update::gate::ContainerStart;
use sampan_volumes_backup_core::update::record::Update;
use sampan_volumes_backup_core::update::workload::Images;
use tokio::time::{sleep_until, timeout};

use crate::TaskRun;
use crate::unprotected::UnprotectedUpdate;
use crate::update::{COPY_TIMEOUT, UpdateGuard, last_copy, lock_namespace};

/// A node without a server starts its Pods after this long.
pub(super) const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);
const UNCONFIRMED: &str = "no server has confirmed a snapshot of the app's other volumes";
const MAX_REMEMBERED: usize = 64;

/// Whether this process has not announced the start yet. The kubelet repeats one that fails, and each task interrupts a backup.
fn is_first_attempt(start: &ContainerStart) -> bool {
    static RECENT: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

    let attempt = format!("{} {} {}", start.pod, start.key, start.image.id);
    let mut recent = RECENT.lock();
    if recent.contains(&attempt) {
        return false;
    }
    recent.truncate(MAX_REMEMBERED);
    recent.push_front(attempt);
    true
}

impl UpdateGuard {
    /// Returns when the app's other volumes are copied, or the time for that is over. `is_update` is true if this start began one.
    pub(super) async fn cover_app(
        &self,
        notify: &Notify,
        image_use: &ImageUse,
        start: &ContainerStart,
        is_update: bool,
        deadline: Instant,
    ) -> anyhow::Result<()> {
        if start.run != RunKind::First && !is_update {
            return Ok(());
        }
        let mut notice = StartNotice {
            namespace: pod::namespace(&image_use.pod).to_owned(),
            pod: pod::name(&image_use.pod).to_owned(),
            container: image_use.container.clone(),
            image: start.image.clone(),
            ..StartNotice::default()
        };
        for (claim, path) in &image_use.claims {
            let own = start.clone();
            if let Some(update) = self
                .edit(
                    &ObjectKey::new(&notice.namespace, claim),
                    path,
                    move |record| record.update_of(&own).cloned(),
                )
                .await?
            {
                notice.previous = update.previous(&start.key, &start.image).cloned();
                notice.update = Some(update.id);
            }
        }
        if (notice.update.is_none() && !is_of_instance(&image_use.pod.metadata))
            || !is_first_attempt(start)
        {
            return Ok(());
        }

        let warn = |message: &str| {
            self.recorder()
                .warning(&*image_use.pod, UNPROTECTED, message)
        };
        let is_confirmed = match timeout(QUESTION_TIMEOUT, notify(notice.clone())).await {
            Ok(Ok(response)) if response != StartResponse::Waits(true) => true,
            Ok(Ok(_)) if Instant::now() >= deadline => false,
            Ok(Ok(_)) => {
                notice.wait_seconds =
                    u32::try_from(deadline.saturating_duration_since(Instant::now()).as_secs())?
                        .max(1);
                let is_confirmed = notify(notice.clone()).await.is_ok();
                if !is_confirmed {
                    // Another node may still be copying, and would take the new version's writes for earlier ones.
                    sleep_until(deadline.into()).await;
                }
                is_confirmed
            }
            Ok(Err(_)) | Err(_) if notice.update.is_some() => false,
            Ok(Err(_)) | Err(_) => {
                warn(
                    "no server responds, so if this Pod is an update, its app's volumes have no snapshot from before it",
                );
                true
            }
        };
        if !is_confirmed {
            warn(UNCONFIRMED);
            // A workload that is an app by itself has no other volumes.
            if let Some((claim, _)) = image_use
                .claims
                .first()
                .filter(|_| is_of_instance(&image_use.pod.metadata))
            {
                let claim = ObjectKey::new(&notice.namespace, claim);
                self.report(UnprotectedUpdate::new(&claim, UNCONFIRMED.to_owned()).unless_off())
                    .await;
            }
        }
        Ok(())
    }
}

impl TaskRun<'_> {
    pub(super) async fn snapshot_for_client(
        &self,
        names: &[String],
        start: ClientStart,
    ) -> anyhow::Result<LocalCopies> {
        let deadline = match self.received {
            Some(received) => received + Duration::from_millis(start.wait_millis).min(COPY_TIMEOUT),
            // It has outlasted a restart of this node, so the image may have started.
            None => Instant::now(),
        };
        let volumes = self.with_uploads(names).await?;
        let (first, _) = volumes.first().context("no volume")?;
        let _lock = lock_namespace(&first.claim.namespace).await;

        let guard = self.guard();
        let mut updated = Vec::new();
        for (volume, upload) in volumes {
            let start = start.clone();
            if !guard
                .edit(&volume.claim, &volume.path, move |record| {
                    record.admit_client(&start, last_copy(record))
                })
                .await?
            {
                updated.push((volume, upload));
            }
        }
        let mut update = Update {
            failure: start
                .has_run
                .then(|| "the new version had already started".to_owned()),
            pod: start.pod,
            ..Update::new(Images::new(), Images::from([(start.key, start.image)]))
        };
        // With the ID of one that a volume has already, it would replace that one's copy.
        if self
            .worker
            .local_copies()
            .await?
            .iter()
            .all(|copy| copy.snapshot.run != start.id || !names.contains(&copy.snapshot.volume))
        {
            update.id = start.id;
        }
        Ok(LocalCopies {
            unprotected: guard
                .snapshot(
                    updated,
                    self.own_pods().await?,
                    &update,
                    deadline,
                    self.control.clone(),
                    self.fallback(deadline),
                )
                .await?,
            ..LocalCopies::default()
        })
    }
}
