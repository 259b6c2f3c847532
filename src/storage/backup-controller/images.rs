//! Uploads the images that a backup of the cluster needs. That can take hours, so it holds up none of the other jobs.

use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use sampan_client::{Client, Reconciler};
use sampan_types::backup::{ClusterJob, Status};
use sampan_volumes_backup_core::images::{self, ImageStatus};
use sampan_volumes_backup_core::schedule::{Calendar, Frequency, Uploads};
use sampan_volumes_backup_repository::config::Config;
use sampan_volumes_backup_repository::control::{Control, Job};
use sampan_volumes_backup_repository::images::cluster::{self, STATUS, Uploaded};
use sampan_volumes_backup_repository::restic::Restic;
use sampan_volumes_backup_repository::{blocking, owner_password};
use serde_json::json;

use crate::Server;
use crate::jobs::{LOCK_TIMEOUT, UNRECORDED_RETRY};
use crate::tasks::sleep_until;

pub(super) struct ImageUploader {
    server: Arc<dyn Server>,
    /// With the address of its repository.
    running: Option<(Job<()>, String)>,
    /// When the last upload ended, if it could not write its status, and so still looks due.
    unrecorded_at: Option<Instant>,
}

impl ImageUploader {
    pub(super) fn new(server: Arc<dyn Server>) -> Self {
        Self {
            server,
            running: None,
            unrecorded_at: None,
        }
    }

    /// Notices that the upload has ended.
    pub(super) fn collect(&mut self) {
        if let Some(result) = self.running.as_mut().and_then(|(job, _)| job.take_result()) {
            self.running = None;
            self.unrecorded_at = result.is_err().then(Instant::now);
        }
    }

    /// Starts the upload that is due, and ends one that is no longer wanted.
    pub(super) fn reconcile(
        &mut self,
        api: &Reconciler,
        config: &Config,
        calendar: &Calendar,
    ) -> Uploads {
        let address = config.settings().repository;
        self.running
            .take_if(|(_, used)| *used != address || !config.uploads_images());
        if self.running.is_some() {
            return Uploads::Running;
        }

        let now = api.clock.timestamp();
        let due = if config.awaits_images() {
            now
        } else if config.image_failure().is_some() {
            let status = config.image_status().status;
            calendar.due(Frequency::OnSchedule, &status, now, now)
        } else {
            return Uploads::Finished;
        };
        if due > now {
            api.again_after(sleep_until(due, now));
            return Uploads::Interrupted;
        }
        if self
            .unrecorded_at
            .is_some_and(|time| time.elapsed() < UNRECORDED_RETRY)
        {
            api.again_after(UNRECORDED_RETRY);
            return Uploads::Interrupted;
        }

        let (client, server) = (api.client.clone(), Arc::clone(&self.server));
        let before = ImageStatus {
            served: config.status(ClusterJob::Backup).last_success,
            ..config.image_status()
        };
        let job = Job::spawn(api.waker(), |control| async move {
            let result = upload(&client, server, control.clone()).await;
            if control.is_cancelled() {
                return Ok(());
            }
            let status = after(before, result, Timestamp::now());
            if let Some(error) = &status.status.error {
                tracing::error!("{error}");
            }
            Ok(Config::write(&client, json!({STATUS: json!(status).to_string()})).await?)
        });
        self.running = Some((job, address));
        Uploads::Running
    }
}

async fn upload(
    client: &Client,
    server: Arc<dyn Server>,
    control: Control,
) -> anyhow::Result<Uploaded> {
    let facts = cluster::facts(client).await?;
    let used = images::distinct(cluster::used(client, &facts).await?);
    if used.is_empty() {
        return Ok(Uploaded::default());
    }

    let mut restic = Restic::on_server(client, server.settings(), control).await?;
    restic.lock_timeout = LOCK_TIMEOUT;
    let password = owner_password(client).await?;
    blocking(move || {
        server.install_restic()?;
        let open = |node: &str, digest: &str| server.open_blob(node, digest);
        cluster::upload(&restic, &password, used, open)
    })
    .await
}

/// The status after one more upload. Pure.
fn after(before: ImageStatus, result: anyhow::Result<Uploaded>, now: Timestamp) -> ImageStatus {
    let (stored, errors) = match result {
        Ok(Uploaded { stored, errors }) => (stored, errors),
        Err(error) => {
            let error = format!("cannot back up the images: {error:#}");
            (before.stored, vec![error])
        }
    };
    let status = if errors.is_empty() {
        Status::succeeded(now)
    } else {
        before.status.failed(now, errors.join("; "))
    };
    ImageStatus {
        status,
        served: before.served,
        stored,
    }
}
