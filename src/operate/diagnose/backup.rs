//! The status of backups, as the leading server records it on PersistentVolumes and in its ConfigMap.

use sampan_types::backup::{ClusterJob, Status};
use sampan_types::keys;
use serde_json::Value;

use crate::json::Json as _;

pub(crate) fn is_opted_out(claim: &Value) -> bool {
    claim
        .annotation(keys::BACKUP)
        .and_then(sampan_types::switch)
        == Some(false)
}

/// `None` for a volume that was never backed up, or whose claim has opted out.
pub fn status_of(claim: &Value, volume: &Value) -> Option<Status> {
    let text = volume
        .annotation(keys::BACKUP_STATUS)
        .filter(|_| !is_opted_out(claim))?;
    Some(Status::parse(
        &format!("annotation {}", keys::BACKUP_STATUS),
        Some(text),
    ))
}

pub(crate) fn job_status(config: &Value, job: ClusterJob) -> Status {
    job.status(config["data"][job.name()].as_str())
}
