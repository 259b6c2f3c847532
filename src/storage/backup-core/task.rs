//! A node's tasks and reports. Both are annotations of its Node, the only object that it may write.

pub mod reply;
pub mod request;

use std::fmt;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use sampan_client::nodes::annotation;
use sampan_client::{Client, Error, Patch, optional};
use sampan_message::Untrusted;
use sampan_types::backup::NewerSnapshot;
use sampan_types::keys::{VOLUME_REPORT_PREFIX, VOLUME_TASK_PREFIX};
use sampan_types::release::{self, NodeLacks, Release};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::random_id;
use crate::snapshot::Snapshot;
use crate::update::EMPTY_COPY;
use crate::update::record::UpdateKind;

pub use reply::Outcome;
pub use request::{Action, Request};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Task {
    pub created: Timestamp,
    /// No command waits for it, so it gives way to the tasks of one that does.
    pub is_background: bool,
    pub action: Action,
}

/// A volume that may not exist yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Destination {
    pub volume: String,
    pub namespace: String,
    pub claim: String,
    /// It is a static volume of another node, and gets the same path on this one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_path: bool,
}

impl Destination {
    /// The name of its claim, as `NAMESPACE/CLAIM`.
    pub fn claim_name(&self) -> String {
        format!("{}/{}", self.namespace, self.claim)
    }
}

/// A volume that is about to move to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ArrivingVolume {
    pub destination: Destination,
    /// The space that it needs.
    pub bytes: u64,
    /// The directory is the same on both nodes, or an interrupted move has begun to fill it.
    pub may_have_files: bool,
}

/// The first few of a list of paths, because a report has to fit into an annotation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SomePaths {
    pub count: usize,
    pub first: Vec<PathBuf>,
}

impl SomePaths {
    const MAX_NAMED: usize = 8;

    pub fn of(mut paths: Vec<PathBuf>) -> Self {
        let count = paths.len();
        paths.truncate(Self::MAX_NAMED);
        Self {
            count,
            first: paths,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}

impl fmt::Display for SomePaths {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self
            .first
            .iter()
            .map(|path| Untrusted::new(&path.to_string_lossy()).to_string());
        out.write_str(&Vec::from_iter(names).join(", "))?;
        match self.count.saturating_sub(self.first.len()) {
            0 => Ok(()),
            others => write!(out, " and {others} more"),
        }
    }
}

/// What a node has done with a project's own files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FileReport {
    pub written: SomePaths,
    /// The paths at which the node has something else than the record.
    pub conflicts: SomePaths,
    /// The recorded paths that a comparison has not found.
    pub missing: SomePaths,
    /// Some files lie in a volume that waits for its snapshot.
    pub awaits_volumes: bool,
    /// The paths that differed from the snapshot. [`reply::Files::replaced`] says where they are now.
    #[serde(skip_serializing_if = "SomePaths::is_empty")]
    pub set_aside: SomePaths,
    /// The files were to be replaced, and have no snapshot of that time.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_snapshot: bool,
}

impl FileReport {
    /// The sentences for the owner after [`Action::RestoreFiles`]; none if no file was missing.
    pub fn describe_restore(&self, node: &str) -> Vec<String> {
        let Self {
            written,
            conflicts,
            awaits_volumes,
            ..
        } = self;
        let sentences = [
            (
                !written.is_empty(),
                format!("Restored the missing files on node {node}: {written}."),
            ),
            (
                !conflicts.is_empty(),
                format!(
                    "NOT restored on node {node}, because a link or directory is in the way: {conflicts}."
                ),
            ),
            (
                *awaits_volumes,
                format!("Some files on node {node} wait for the volume that holds them."),
            ),
        ];
        let applying = sentences.into_iter().filter(|(applies, _)| *applies);
        applying.map(|(_, sentence)| sentence).collect()
    }
}

/// How much of a snapshot is restored; by default all or nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Extent {
    /// Relative to the volume.
    pub path: Option<String>,
    pub allows_damage: bool,
}

/// The files that a partial restore lacks, in whole or in part.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Damage {
    pub count: usize,
    /// The first of them.
    pub files: Vec<String>,
    /// A file on the node that lists all.
    pub list: PathBuf,
}

impl Action {
    /// Fails, and names the node, if its release would ignore this task or do only a part of it.
    pub fn require(&self, node: &Node) -> Result<(), NodeLacks> {
        // Expires in 0.10: every node then has these.
        let is_new = match self {
            Self::FindNewerData { .. }
            | Self::AcceptData { .. }
            | Self::Measure { .. }
            | Self::BackUpFiles(_) => true,
            // The database would come back without its last commits.
            Self::Fetch { snapshot, .. } | Self::FetchPart { snapshot, .. } => snapshot.has_logs,
            Self::FetchUpdate { update, .. } => update == EMPTY_COPY,
            Self::SnapshotUpdate { update, .. } => update.kind == UpdateKind::Forecast,
            Self::RestoreFiles { choice, .. } => choice.snapshot.is_some(),
            _ => false,
        };
        if is_new {
            return release::require(node, Release::new(0, 9));
        }
        Ok(())
    }

    pub fn first_phase(&self) -> &'static str {
        match self {
            Self::Ping | Self::Probe | Self::ListEnded { .. } => "testing the repository",
            Self::Backup { .. } => "starting the backup",
            Self::Compare { .. } | Self::CheckStart { .. } => "listing the snapshots",
            Self::FindNewerData { .. } => "looking for newer data",
            Self::AcceptData { .. } => "accepting the present data",
            Self::Measure { .. } => "measuring the present data",
            Self::Fetch { .. } | Self::FetchPart { .. } | Self::Recover { .. } => {
                "starting the download"
            }
            Self::ListTrash { .. } | Self::DeleteTrashed { .. } => "updating the trash",
            Self::CheckTrashSpace { .. } => "measuring the free space",
            Self::Copy { .. } | Self::Import { .. } => "copying the data",
            Self::FindOverlaps { .. } => "looking for other users of the volume",
            Self::ListUpdates { .. } => "listing the updates",
            Self::SnapshotUpdate { .. } | Self::SnapshotForClient { .. } => "taking a snapshot",
            Self::FetchUpdate { .. } => "fetching the snapshot",
            Self::BackUpFiles(_) => "reading the project's files",
            Self::RestoreFiles { .. } => "writing the project's files",
            Self::CompareFiles { .. } => "comparing the project's files",
            Self::CheckArrival { .. } => "checking the directories and disks",
            _ => "putting the data in place",
        }
    }

    /// Whether it changes no data, and so runs beside the node's other tasks. Without paths, `FindOverlaps` waits for those on purpose.
    pub fn is_query(&self) -> bool {
        match self {
            Self::FindOverlaps { paths, .. } => !paths.is_empty(),
            Self::BackUpFiles(request) => request.is_dry_run,
            Self::CheckTrashSpace { .. }
            | Self::CheckStart { .. }
            | Self::FindNewerData { .. }
            | Self::AcceptData { .. }
            | Self::Measure { .. }
            | Self::ListUpdates { .. }
            | Self::CompareFiles { .. }
            | Self::CheckArrival { .. } => true,
            _ => false,
        }
    }

    pub fn volumes(&self) -> &[String] {
        match self {
            Self::Ping
            | Self::Probe
            | Self::Compare { .. }
            | Self::CheckStart { .. }
            | Self::FindNewerData { .. }
            | Self::AcceptData { .. }
            | Self::Measure { .. }
            | Self::ListEnded { .. }
            | Self::ListTrash { .. }
            | Self::CheckTrashSpace { .. }
            | Self::FindOverlaps { .. }
            | Self::ListUpdates { .. }
            | Self::BackUpFiles(_)
            | Self::RestoreFiles { .. }
            | Self::CompareFiles { .. }
            | Self::CheckArrival { .. }
            | Self::DeleteTrashed { .. } => &[],
            Self::Backup { volumes, .. }
            | Self::SnapshotUpdate { volumes, .. }
            | Self::SnapshotForClient { volumes, .. } => volumes,
            Self::Fetch { destination, .. }
            | Self::Install { destination, .. }
            | Self::FetchPart { destination, .. }
            | Self::InstallPath { destination, .. }
            | Self::FetchUpdate { destination, .. }
            | Self::InstallUpdate { destination, .. }
            | Self::InstallEmpty { destination }
            | Self::InstallTrashed { destination, .. } => std::slice::from_ref(&destination.volume),
            Self::Copy { volume, .. }
            | Self::Import { volume, .. }
            | Self::Recover { volume, .. }
            | Self::Retire { volume, .. } => std::slice::from_ref(volume),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    pub phase: String,
    /// The `NAMESPACE/NAME` of the claim that the phase works on. Before version 0.8, it was part of the phase.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// In bytes.
    pub done: u64,
    /// 0 if unknown.
    pub total: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    pub progress: Progress,
    pub outcome: Option<Outcome>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Captured {
    #[serde(flatten)]
    pub snapshot: Snapshot,
    pub pause_millis: u64,
    /// The snapshot's packed record, which a move passes on.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub record: String,
    /// Why the snapshot is live.
    pub warning: Option<String>,
    /// Set if the volume is behind its own backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newer_snapshot: Option<NewerSnapshot>,
    /// The directory was wiped. The snapshot has a new UID, which the volume keeps from now on.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub begins_line: bool,
    /// It is a single file of which [`crate::single_file::LACKS_LOG`] is true.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_log: bool,
}

/// A Node's tasks by ID, in the order in which they run. One of a newer version is left out, and so never answered.
pub fn tasks(node: &Node) -> Vec<(String, Task)> {
    let all = node.metadata.annotations.iter().flatten();
    let parse = |(key, text): (&String, &String)| {
        Some((
            key.strip_prefix(VOLUME_TASK_PREFIX)?.to_owned(),
            serde_json::from_str::<Task>(text).ok()?,
        ))
    };
    let mut tasks = Vec::from_iter(all.filter_map(parse));
    // An old copy is retired before a volume can come back.
    tasks.sort_by_key(|(_, task)| {
        (
            !matches!(task.action, Action::Retire { .. }),
            task.is_background,
            task.created,
            // A comparison must not wait for an upload.
            !matches!(task.action, Action::Compare { .. }),
            task.action.volumes().to_vec(),
        )
    });
    tasks
}

pub fn report(node: &Node, id: &str) -> Option<Report> {
    serde_json::from_str(annotation(
        &node.metadata,
        &format!("{VOLUME_REPORT_PREFIX}{id}"),
    )?)
    .ok()
}

/// Whether the node has a task that has not ended.
pub fn is_busy(node: &Node) -> bool {
    let has_ended = |id: &str| report(node, id).is_some_and(|report| report.outcome.is_some());
    tasks(node).iter().any(|(id, _)| !has_ended(id))
}

/// Returns the task's ID.
pub async fn submit(
    client: &Client,
    node: &str,
    action: Action,
    is_background: bool,
) -> Result<String, Error> {
    let id = random_id();
    let task = Task {
        created: Timestamp::now(),
        is_background,
        action,
    };
    patch(client, node, posting(&id, &task)).await?;
    Ok(id)
}

/// This cancels a task that still runs.
pub async fn remove(client: &Client, node: &str, id: &str) -> Result<(), Error> {
    optional(patch(client, node, removal(id)).await).map(drop)
}

pub async fn patch(client: &Client, node: &str, annotations: Value) -> Result<(), Error> {
    let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
    client.patch::<Node>(None, node, &patch).await.map(drop)
}

/// The annotations of a merge patch that posts a task.
pub fn posting(id: &str, task: &Task) -> Value {
    json!({format!("{VOLUME_TASK_PREFIX}{id}"): json!(task).to_string()})
}

/// The annotations of a merge patch that removes a task with its report.
pub fn removal(id: &str) -> Value {
    json!({format!("{VOLUME_TASK_PREFIX}{id}"): null, format!("{VOLUME_REPORT_PREFIX}{id}"): null})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::update::record::Update;

    #[test]
    fn only_a_task_that_the_previous_release_lacks_names_the_node() -> serde_json::Result<()> {
        let node = |release: Release| {
            let info = json!({"kubeletVersion": format!("v1.37.2+sampan{release}.0")});
            serde_json::from_value::<Node>(
                json!({"metadata": {"name": "pi"}, "status": {"nodeInfo": info}}),
            )
        };
        let (previous, current) = (node(Release::PREVIOUS)?, node(Release::CURRENT)?);
        let snapshot = |kind| Action::SnapshotUpdate {
            volumes: Vec::new(),
            update: Update {
                kind,
                ..Update::default()
            },
        };
        for action in [
            Action::Measure {
                volumes: Vec::new(),
            },
            snapshot(UpdateKind::Forecast),
        ] {
            let refusal = action.require(&previous);
            assert!(matches!(refusal, Err(NodeLacks::Upgrade { node, .. }) if node == "pi"));
            assert_eq!(action.require(&current), Ok(()));
        }
        for action in [Action::Probe, snapshot(UpdateKind::PendingUndo)] {
            assert_eq!(action.require(&previous), Ok(()));
        }
        Ok(())
    }

    #[test]
    fn the_tasks_and_reports_of_version_0_5_are_read_and_written() -> serde_json::Result<()> {
        let lines = include_str!("../../../tests/it/data/compat/0.5.0/messages.txt").lines();
        let own = Vec::from_iter(
            lines
                .filter_map(|line| line.split_once('\t'))
                .filter(|(key, _)| key.starts_with("volume-")),
        );
        assert!(own.len() > 40);
        for (key, text) in own {
            let written = if key.starts_with(VOLUME_TASK_PREFIX) {
                json!(serde_json::from_str::<Task>(text)?)
            } else {
                json!(serde_json::from_str::<Report>(text)?)
            };
            assert_eq!(written, text.parse::<Value>()?);
        }
        Ok(())
    }
}
