//! A node's tasks and reports. Both are annotations of its Node, the only object that it may write.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use sampan_client::nodes::annotation;
use sampan_client::{Client, Error, Patch, optional};
use sampan_message::Untrusted;
use sampan_types::backup::NewerSnapshot;
use sampan_types::inventory::DirectoryPosition;
use sampan_types::keys::{VOLUME_REPORT_PREFIX, VOLUME_TASK_PREFIX};
use sampan_types::release::{self, NodeLacks, Release};
use sampan_volumes::local_storage::trash::TrashedVolume;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::file_snapshot::{FileBackup, FileChoice, FileCoverage};
use crate::overlap::Overlap;
use crate::plan::start::MissedSnapshot;
use crate::random_id;
use crate::snapshot::Snapshot;
use crate::update::EMPTY_COPY;
use crate::update::client::ClientStart;
use crate::update::record::{ImageRecord, Update, UpdateKind};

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
    /// The paths that differed from the snapshot. [`Outcome::replaced`] says where they are now.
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

/// Each can be run again after a crash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Action {
    /// Shows that the node takes tasks.
    Ping,
    /// Opens the repository, and reports its ID.
    Probe,
    /// Reports which of these holders of the repository's locks ran on the node, and have ended.
    ListEnded {
        holders: Vec<String>,
    },
    /// Snapshots of one instant.
    Backup {
        volumes: Vec<String>,
        max_pause_millis: u64,
        /// The volumes whose present data the owner has chosen over all of their snapshots.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        chosen: Vec<String>,
    },
    /// Reports which of these volumes are behind their own backups.
    Compare {
        volumes: Vec<String>,
    },
    /// Like `Compare`, before an app starts on these static volumes. One that is empty or outdated is recorded as behind.
    CheckStart {
        volumes: Vec<String>,
        /// Those whose claims are new. The others are compared only if they are empty, which spares most starts a listing.
        new: Vec<String>,
    },
    /// Reports the snapshots with data that a project would lack if it started now.
    FindNewerData {
        /// Its static volumes.
        volumes: Vec<String>,
        /// The manifests of those that it is about to get.
        planned: Vec<Value>,
        /// The `NAMESPACE/NAME` of its claims that would get a new, empty volume.
        claims: Vec<String>,
    },
    /// Lets Pods start on these static volumes, whatever they have lost.
    AcceptData {
        volumes: Vec<String>,
    },
    /// Reports how much data these volumes have.
    Measure {
        volumes: Vec<String>,
    },
    /// Downloads a snapshot next to the volume's directory.
    Fetch {
        destination: Destination,
        snapshot: Snapshot,
    },
    /// Puts what was fetched in place, and moves aside what was there.
    Install {
        destination: Destination,
        snapshot_id: String,
        /// That of the snapshot. Up to version 0.4, commands sent none.
        #[serde(default)]
        position: Option<DirectoryPosition>,
        /// That of the snapshot, unless it is from before version 0.7.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        record: Option<Box<ImageRecord>>,
    },
    /// Like `Fetch`, for less than all of a snapshot.
    FetchPart {
        destination: Destination,
        snapshot: Snapshot,
        extent: Extent,
    },
    /// Like `Install`, for one file or directory.
    InstallPath {
        destination: Destination,
        snapshot_id: String,
        path: String,
    },
    /// Creates the volume's directory.
    InstallEmpty {
        destination: Destination,
    },
    /// Like `Install`, with a volume of the trash.
    InstallTrashed {
        destination: Destination,
        trashed: String,
        is_dry_run: bool,
    },
    /// Reports the volumes of these claims in the trash, or else all.
    ListTrash {
        claims: Vec<String>,
    },
    DeleteTrashed {
        trashed: String,
    },
    /// Reports whether the disk of a path is too full for the trash. A relative one is below the agent directory.
    CheckTrashSpace {
        path: PathBuf,
    },
    /// Restores the volume's last snapshot if its directory is missing or proven older.
    Recover {
        volume: String,
        at: Option<Timestamp>,
        may_be_empty: bool,
        /// The directories of the static volumes inside this one, which are restored first.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        nested: Vec<PathBuf>,
    },
    /// Copies a held volume into a new local or replicated one on the same node.
    Copy {
        volume: String,
        destination: Destination,
    },
    /// Like `Copy`, for a foreign volume that its reader has mounted.
    Import {
        volume: String,
        destination: Destination,
    },
    /// Reports which of these paths share files with what a restore of the volume would exchange.
    FindOverlaps {
        volume: String,
        paths: Vec<PathBuf>,
    },
    /// Reports a volume's images and updates.
    ListUpdates {
        volume: String,
    },
    /// Takes local copies of one instant, and records the update.
    SnapshotUpdate {
        volumes: Vec<String>,
        update: Update,
    },
    /// Like `SnapshotUpdate`, unless the start is part of the last update.
    SnapshotForClient {
        volumes: Vec<String>,
        start: ClientStart,
    },
    /// Like `Fetch`, with the snapshot from before the update of this ID.
    FetchUpdate {
        destination: Destination,
        update: String,
    },
    /// Like `Install`, after `FetchUpdate`.
    InstallUpdate {
        destination: Destination,
        update: String,
    },
    /// Moves aside the directory of a volume that is now elsewhere.
    Retire {
        volume: String,
        path: PathBuf,
    },
    /// Takes a snapshot of a project's own files, unless they are unchanged.
    BackUpFiles(FileBackup),
    /// Writes a project's files from their snapshots and their record, except inside the `unrestored` volumes.
    RestoreFiles {
        record: String,
        unrestored: Vec<PathBuf>,
        #[serde(default, skip_serializing_if = "FileChoice::is_default")]
        choice: FileChoice,
    },
    /// Reports the files of a project that differ from its record, apart from those at or below the `ignored` paths.
    CompareFiles {
        record: String,
        ignored: Vec<PathBuf>,
    },
    /// Reports why the node cannot take these volumes, or lacks these paths.
    CheckArrival {
        volumes: Vec<ArrivingVolume>,
        host_paths: Vec<PathBuf>,
    },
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
pub struct Outcome {
    pub finished: Timestamp,
    pub error: Option<String>,
    pub captured: Vec<Captured>,
    /// By the names of the volumes that [`Action::Compare`], [`Action::CheckStart`] or [`Action::Recover`] has found to be behind.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub newer_snapshots: BTreeMap<String, NewerSnapshot>,
    /// The volume's directory.
    pub path: Option<PathBuf>,
    /// Where its earlier content is.
    pub replaced: Option<PathBuf>,
    pub damage: Option<Damage>,
    pub trash: Vec<TrashedVolume>,
    /// The response to [`Action::CheckTrashSpace`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_nearly_full: bool,
    pub repository_id: Option<String>,
    /// The response to [`Action::ListEnded`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ended: Vec<String>,
    /// By the names of the static volumes in `captured`: the mount points of their file systems.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub mount_points: BTreeMap<String, PathBuf>,
    /// The static volume whose recovery failed has files or a running Pod, so nothing replaces it unasked.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_in_use: bool,
    /// The response to [`Action::ListUpdates`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<ImageRecord>,
    /// The response to [`Action::FindOverlaps`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub overlaps: BTreeMap<PathBuf, Overlap>,
    /// Why [`Action::SnapshotUpdate`] has left out some volumes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unprotected: Vec<String>,
    /// The response to [`Action::RestoreFiles`] and [`Action::CompareFiles`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<FileReport>,
    /// The response to [`Action::BackUpFiles`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file_coverage: Option<FileCoverage>,
    /// The response to [`Action::FindNewerData`], by the `NAMESPACE/NAME` of the claims.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub missed: BTreeMap<String, MissedSnapshot>,
    /// The response to [`Action::Measure`]: bytes by the names of the volumes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sizes: BTreeMap<String, u64>,
    /// The response to [`Action::CheckArrival`], or why [`Action::FindNewerData`] could not list the repository.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub obstacles: Vec<String>,
}

impl Outcome {
    pub fn failed(error: String) -> Self {
        Self {
            finished: Timestamp::now(),
            error: Some(error),
            ..Self::default()
        }
    }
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
