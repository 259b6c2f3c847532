//! Uploads the copies from before updates, and removes them in time. Without a copy it has no timer.

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use sampan_client::Recorder;
use sampan_types::backup::UNPROTECTED;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::update::is_expired;
use sampan_volumes_backup_repository::blocking;
use sampan_volumes_backup_repository::control::{Control, Reserve};
use tokio::sync::Notify;

use crate::local_copy::{LocalCopy, Upload};
use crate::update::lock_namespace;
use crate::update::wait::upload_through;
use crate::{RUNNING, TaskRun, Worker, await_own_identity};

const CHECK_INTERVAL: Duration = Duration::from_mins(10);
/// Most undos come within this time, and then need no download.
const KEEP_UPLOADED: SignedDuration = SignedDuration::from_hours(24);
pub(super) static COPIES_CHANGED: Notify = Notify::const_new();

impl Worker {
    /// Never returns.
    pub(super) async fn maintain_copies(self: &Arc<Self>, control: &Control) {
        upload_through(self);
        let started = Instant::now();
        loop {
            let has_copies = Box::pin(self.check_copies(control, started))
                .await
                .unwrap_or_else(|error| {
                    tracing::warn!("cannot list the copies from before updates: {error:#}");
                    true
                });
            tokio::select! {
                () = COPIES_CHANGED.notified() => {}
                () = tokio::time::sleep(CHECK_INTERVAL), if has_copies => {}
            }
        }
    }

    pub(super) async fn local_copies(&self) -> anyhow::Result<Vec<LocalCopy>> {
        let agent_dir = self.settings.agent_dir();
        blocking(move || Ok(LocalCopy::list(&agent_dir)?)).await
    }

    /// Returns whether there were any.
    async fn check_copies(&self, control: &Control, started: Instant) -> anyhow::Result<bool> {
        let copies = self.local_copies().await?;
        for copy in &copies {
            if let Err(error) = self.check_copy(copy, control, started).await {
                tracing::warn!(path = %copy.directory.display(), "cannot upload or remove a copy from before an update: {error:#}");
            }
        }
        let agent_dir = self.settings.agent_dir();
        blocking(move || Ok(crate::record_file::remove_orphans(&agent_dir)?)).await?;
        Ok(!copies.is_empty())
    }

    async fn check_copy(
        &self,
        listed: &LocalCopy,
        control: &Control,
        started: Instant,
    ) -> anyhow::Result<()> {
        sampan_volumes::deadline::check(&listed.directory).await?;
        let (namespace, claim) = listed.snapshot.host.split_once('/').unwrap_or_default();
        let lock = lock_namespace(namespace).await;
        // It may have been in the making.
        let all = self.local_copies().await?;
        let Some(copy) = all
            .iter()
            .find(|copy| copy.directory == listed.directory)
            .cloned()
        else {
            return Ok(());
        };
        let complete = Vec::from_iter(
            all.into_iter()
                .map(|copy| copy.snapshot)
                .filter(Snapshot::is_complete),
        );

        let now = Timestamp::now();
        let agent_dir = self.settings.agent_dir();
        let is_filling = Reserve::of(&self.settings).is_near(&copy.directory);
        let is_spare = copy.upload == Upload::Done
            && (now.duration_since(copy.snapshot.time).abs() > KEEP_UPLOADED || is_filling);
        // The clock may have jumped before this process began.
        if is_spare
            || !copy.snapshot.is_complete()
            || is_expired(&copy.snapshot, &complete, now, started.elapsed())
        {
            return blocking(move || copy.remove(&agent_dir)).await;
        }
        drop(lock);
        if is_filling {
            let about = ObjectReference {
                kind: Some("PersistentVolumeClaim".to_owned()),
                name: Some(claim.to_owned()),
                namespace: Some(namespace.to_owned()),
                ..ObjectReference::default()
            };
            let message = format!(
                "the disk is filling up, and {}:{} holds a copy from before an update that is not uploaded",
                self.name,
                copy.directory.display()
            );
            tracing::warn!("{message}");
            Recorder::new(self.node_client.clone(), "volume-backup", &self.name).record(
                about,
                true,
                UNPROTECTED,
                message,
            );
        }
        if copy.upload != Upload::Pending {
            return Ok(());
        }

        // After the task that runs, but an undo must not wait for a slow upload.
        drop(RUNNING.lock().await);
        let run = TaskRun {
            worker: self,
            client: (self.client)().await?,
            control: control.clone(),
            is_background: true,
            revision: 0,
            received: None,
        };
        await_own_identity(&run.client).await;
        let restic = run.restic().await?;
        let mut key = None;
        if copy.snapshot.is_file {
            key = Some(self.file_key(namespace).await?);
        }
        blocking(move || copy.upload(&restic, &agent_dir, key.as_ref())).await
    }
}
