//! The snapshots of projects' own files: their format, status and retention.

pub mod archive;
pub mod chunks;

use std::collections::BTreeSet;

use jiff::Timestamp;
use sampan_client::{Client, Error};
use sampan_types::backup::{Policy, Status};
use sampan_volumes_backup_core::file_snapshot::{FileCoverage, volume_name};
use sampan_volumes_backup_core::plan::deleted::DeletedVolumes;
use sampan_volumes_backup_core::plan::retention;
use sampan_volumes_backup_core::plan::unreadable::UnreadableSnapshots;
use sampan_volumes_backup_core::project_files::RecordLocation;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::Outcome;
use sampan_volumes_backup_core::task::reply::FilesBackedUp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::config::Config;
use crate::maintenance::{MAX_IDS_PER_CALL, run_long};
use crate::restic::Restic;

/// Before the name of a project, in the key of its [`FileStatus`].
const STATUS_PREFIX: &str = "files.";
/// For how many days each removed project has been gone.
const DELETED_PROJECTS: &str = "deleted-projects";

/// How the last backups of a project's own files went.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FileStatus {
    #[serde(flatten)]
    pub status: Status,
    /// That of the last success.
    pub coverage: Option<FileCoverage>,
}

impl FileStatus {
    /// No node was asked, for a reason that a retry does not mend.
    pub fn skipped(now: Timestamp, reason: String) -> Self {
        let status = Status {
            last_attempt: Some(now),
            warning: Some(reason),
            ..Status::default()
        };
        Self {
            status,
            coverage: None,
        }
    }

    /// Only other nodes than the project's own have a record of its files.
    pub fn without_record(now: Timestamp) -> Self {
        let up = sampan_message::command!("sampan compose up");
        Self::skipped(now, format!("no `{up}` has run on the project's node"))
    }

    /// The status after one more backup.
    pub fn after(self, outcome: &Outcome<FilesBackedUp>, now: Timestamp) -> Self {
        match &outcome.error {
            Some(error) => Self {
                status: self.status.failed(now, error.clone()),
                coverage: self.coverage,
            },
            None => Self {
                status: Status::succeeded(now),
                coverage: outcome.reply.file_coverage.clone(),
            },
        }
    }

    /// The change to the ConfigMap's data that stores a project's status, or removes it.
    pub fn change(project: &str, status: Option<&Self>) -> Value {
        let text = status.map(|status| json!(status).to_string());
        json!({format!("{STATUS_PREFIX}{project}"): text})
    }
}

impl Config {
    /// A damaged one makes the backup due, whose result replaces it.
    pub fn file_status(&self, project: &str) -> FileStatus {
        serde_json::from_str(self.text(&format!("{STATUS_PREFIX}{project}"))).unwrap_or_default()
    }

    /// The projects that have a [`FileStatus`].
    pub fn projects(&self) -> impl Iterator<Item = &str> {
        let keys = self.0.data.iter().flat_map(|data| data.keys());
        keys.filter_map(|key| key.strip_prefix(STATUS_PREFIX))
    }

    /// A damaged record only starts the count of days anew.
    pub(crate) fn deleted_projects(&self) -> DeletedVolumes {
        serde_json::from_str(self.text(DELETED_PROJECTS)).unwrap_or_default()
    }
}

/// Counts another day for the removed projects. Their snapshots last as long as those of their volumes.
pub(crate) async fn count_deleted(
    client: &Client,
    config: &Config,
    all: &[Snapshot],
    cluster: &str,
    policy: &Policy,
) -> Result<DeletedVolumes, Error> {
    let mut deleted = config.deleted_projects();
    if all.is_empty() {
        return Ok(deleted);
    }
    let records = RecordLocation::list(client, None).await?;
    let existing = BTreeSet::from_iter(records.iter().map(|record| volume_name(record.project())));
    deleted.count(all, &existing, cluster, policy, Timestamp::now());
    Config::write(
        client,
        json!({DELETED_PROJECTS: json!(deleted).to_string()}),
    )
    .await?;
    Ok(deleted)
}

/// Forgets the expired ones of these snapshots. The next prune frees their space. Blocking.
pub(crate) fn expire(
    restic: &Restic,
    all: &[Snapshot],
    unreadable: &UnreadableSnapshots,
    policy: &Policy,
    deleted: &DeletedVolumes,
) -> anyhow::Result<()> {
    let now = Timestamp::now().to_zoned(sampan_util::clock::local_zone());
    let cluster = &restic.repository.cluster;
    let plan = retention::plan(all, policy, cluster, &deleted.expired(policy), &now);
    let expired = all.iter().filter(|snapshot| {
        plan.snapshots.contains(snapshot.id.as_str()) && !unreadable.may_need(snapshot)
    });
    let ids = Vec::from_iter(expired.map(|snapshot| snapshot.id.as_str()));
    for ids in ids.chunks(MAX_IDS_PER_CALL) {
        run_long(restic, &[&["forget", "--quiet"], ids].concat())?;
    }
    Ok(())
}
