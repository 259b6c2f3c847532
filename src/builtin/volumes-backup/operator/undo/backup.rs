//! The backups that follow an undo. Without them, `restore --from` would pair one version's image with the other's data.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::Waiter;
use sampan_types::backup::{ClusterJob, NAME};
use serde_json::json;

use crate::operator::{Operator, RestoredVolume};
use crate::repository::NAMESPACE;
use crate::repository::config::{BACKUP_REQUEST, Config, SERVED_REQUEST};
use crate::task;

const TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Debug, thiserror::Error)]
enum BackupError {
    #[error(transparent)]
    Api(#[from] sampan_client::Error),
    #[error("{0}")]
    Failed(String),
    #[error("it has not finished within two minutes")]
    TimedOut,
}

impl Operator {
    /// Backs up the cluster with its earlier images, and then the restored volumes. A failure is a warning.
    pub async fn back_up_undone(&self, restored: &[RestoredVolume]) {
        if let Err(error) = self.back_up_cluster().await {
            self.console.note(&format!("warning: the cluster's last backup still has the undone images, so run `sampan backup`: {error}"));
        }
        self.snapshot_restored(restored).await;
    }

    /// The leader takes the backup, since this command may run on another machine.
    async fn back_up_cluster(&self) -> Result<(), BackupError> {
        if Config::load(&self.client).await?.policy().is_none() {
            return Ok(());
        }
        Config::write(&self.client, json!({BACKUP_REQUEST: task::random_id()})).await?;

        let began = Instant::now();
        let mut changes = Waiter::of::<ConfigMap>(&self.client, Some(NAMESPACE), Some(NAME));
        while began.elapsed() < TIMEOUT {
            self.phase("backing up the cluster");
            let config = Config::load(&self.client).await?;
            if config.text(SERVED_REQUEST) == config.text(BACKUP_REQUEST) {
                return Ok(());
            }
            if let Some(error) = config.status(ClusterJob::Backup).error {
                return Err(BackupError::Failed(error));
            }
            changes.wait().await;
        }
        Err(BackupError::TimedOut)
    }
}
