//! Has the leader back up the cluster after a change of images or nodes, which a restore would otherwise take back.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::{Client, Waiter};
use sampan_message::{Untrusted, command};
use sampan_types::backup::{ClusterJob, NAME};
use sampan_volumes_backup_repository::NAMESPACE;
use sampan_volumes_backup_repository::config::{BACKUP_REQUEST, Config, SERVED_REQUEST};

use crate::Dialog;

const TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error(transparent)]
    Api(#[from] sampan_client::Error),
    #[error("{}", Untrusted::from_node(.0))]
    Failed(String),
    #[error("it has not finished within two minutes")]
    TimedOut,
}

/// After an update, because a restore of the cluster would otherwise bring back the old images. A failure is a warning.
pub async fn request_cluster_backup(client: &Client, dialog: &Dialog) {
    if let Err(error) = Config::request_backup(client).await {
        dialog.note(&format!(
            "warning: the cluster's last backup has the old images, so run `{}`: {error}",
            command!("sampan backup")
        ));
    }
}

/// The leader takes the backup, since this command may run on another machine.
pub(crate) async fn back_up_cluster(client: &Client, dialog: &Dialog) -> Result<(), BackupError> {
    let before = Config::load(client).await?;
    if before.policy().is_none() {
        return Ok(());
    }
    let earlier = before.status(ClusterJob::Backup);
    Config::request_backup(client).await?;

    let began = Instant::now();
    let mut changes = Waiter::of::<ConfigMap>(client, Some(NAMESPACE), Some(NAME));
    while began.elapsed() < TIMEOUT {
        dialog.phase("backing up the cluster");
        let config = Config::load(client).await?;
        if config.text(SERVED_REQUEST) == config.text(BACKUP_REQUEST) {
            return Ok(());
        }
        // The cause of an earlier failure may be gone.
        let status = config.status(ClusterJob::Backup);
        if status != earlier
            && let Some(error) = status.error
        {
            return Err(BackupError::Failed(error));
        }
        changes.wait().await;
    }
    Err(BackupError::TimedOut)
}
