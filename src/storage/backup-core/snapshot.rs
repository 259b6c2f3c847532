//! A snapshot of a volume or of the cluster, and its place in their history.

use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use sampan_types::backup::{Consistency, NewerSnapshot, Position};
use sampan_types::inventory::DirectoryPosition;
use serde::{Deserialize, Serialize};

use crate::lineage;
use crate::update::record::{ImageRecord, Update, UpdateKind};

const MAX_LATER_UPDATES: usize = 6;
/// The host of the cluster's backups. A volume's is `NAMESPACE/CLAIM`.
pub const CLUSTER: &str = "cluster";

/// Where a snapshot is in the history of its lineage. All of it is zero or empty before schema 2.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Order {
    /// Greater than that of each earlier snapshot of its branch, but not consecutive.
    pub sequence: u64,
    /// The latest time on a snapshot without a sequence number that came before this one, or before its branch.
    pub after: Option<Timestamp>,
    /// For each ancestor of its branch, the root first: the last sequence number before the branch began.
    pub fork: Vec<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Snapshot {
    pub id: String,
    #[serde(rename = "claim")]
    pub host: String,
    /// The same for all claims of a Pod.
    pub time: Timestamp,
    pub consistency: Consistency,
    /// Names the attempt; unlike the ID, it survives a change of tags.
    pub run: String,
    pub volume: String,
    /// The UID of a static volume, whose name the owner may use again for other data.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub static_uid: String,
    pub node: String,
    pub storage_class: String,
    pub capacity: String,
    /// The sum of the files' lengths.
    pub bytes: u64,
    /// What they occupy on disk.
    pub allocated_bytes: u64,
    /// Some file is sparse.
    pub has_holes: bool,
    /// It holds one encrypted file; see [`crate::file_key`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_file: bool,
    /// SQLite's write-ahead log or journal comes with that file.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_logs: bool,
    /// It counts as incomplete because a database changed while it was read. It lacks no file.
    #[serde(skip)]
    pub is_torn: bool,
    /// The lineage of the cluster that took it. Version 0.2 recorded none, and version 0.3 takes a branch for another cluster.
    pub cluster: String,
    pub order: Order,
    /// Its directory has recorded this position. Up to version 0.4, none did.
    #[serde(skip)]
    pub is_tracked: bool,
    /// The run of a snapshot that its directory was behind. It names a branch of the volume.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub behind: String,
    /// On a cluster's backup: the cluster has volumes of which version 0.2 took snapshots.
    #[serde(skip)]
    pub has_older_volumes: bool,
    /// On a cluster's backup: the IDs of the [`crate::images`] that it needs.
    #[serde(skip)]
    pub images: Vec<String>,
    /// The ID of its run's receipt.
    #[serde(skip)]
    pub receipt: Option<String>,
    /// It is tagged as incomplete, so no receipt is to come.
    #[serde(skip)]
    pub is_disowned: bool,
    /// restic's own time, at which the upload began.
    #[serde(skip)]
    pub uploaded: Timestamp,
    /// A wrong clock has dated it, as the order of the listing shows.
    #[serde(skip)]
    pub is_misdated: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_before_update: bool,
    /// The update that it precedes.
    #[serde(skip)]
    pub update: Option<Box<Update>>,
    /// The packed record of its data. Empty before version 0.7.
    #[serde(skip)]
    pub packed_record: String,
    /// The updates of its volume whose copies the repository has, in the order of their uploads.
    #[serde(skip)]
    pub uploaded_updates: Arc<[Update]>,
}

impl Snapshot {
    /// Whether it is known to be neither of this cluster nor of one from which that was restored.
    pub fn is_foreign(&self, cluster: &str) -> bool {
        !self.cluster.is_empty() && !lineage::includes(cluster, &self.cluster)
    }

    /// Whether this cluster may prune it. What version 0.2 wrote belongs to no branch.
    pub fn is_owned_by(&self, cluster: &str) -> bool {
        self.cluster == cluster || (self.cluster.is_empty() && lineage::generation(cluster) == 0)
    }

    pub fn is_numbered(&self) -> bool {
        self.order.sequence > 0
    }

    pub fn position(&self) -> Position {
        Position {
            generation: lineage::generation(&self.cluster),
            sequence: self.order.sequence,
        }
    }

    /// The position of the directory of which it was taken.
    pub fn directory_position(&self) -> DirectoryPosition {
        DirectoryPosition {
            lineage: self.cluster.clone(),
            sequence: self.order.sequence,
            behind: self.behind.clone(),
        }
    }

    /// The update that it precedes, with what this copy is worth.
    pub fn update_with_copy(&self) -> Option<Update> {
        Some(Update {
            is_live: self.consistency == Consistency::Live,
            ..*self.update.clone()?
        })
    }

    /// The record that a claim, given as `NAMESPACE/NAME`, gets with its data. The copies of another claim are of no use to that.
    pub fn record_for(&self, claim: &str) -> Option<ImageRecord> {
        let mut record = ImageRecord::unpack(&self.packed_record)?;
        if claim != self.host {
            record.updates.clear();
            return Some(record);
        }
        // A date can only rule one out, such as that of a withdrawn update. An undo is followed by a snapshot of its own.
        let mut last = record.last_id_before("").to_owned();
        while record.later.len() < MAX_LATER_UPDATES
            && let Some(next) = self
                .uploaded_updates
                .iter()
                .rfind(|update| update.follows.as_ref() == Some(&last))
            && next.time >= self.time
            && next.kind != UpdateKind::PendingUndo
        {
            last.clone_from(&next.id);
            record.later.push(next.clone());
        }
        Some(record)
    }

    /// Whether it is known to have been taken by `at`. Times are shown in seconds, so all of that second counts.
    pub fn is_taken_by(&self, at: Option<Timestamp>) -> bool {
        at.is_none_or(|at| {
            let is_same_second =
                at.subsec_nanosecond() == 0 && self.time.as_second() == at.as_second();
            !self.is_misdated && (self.time <= at || is_same_second)
        })
    }

    pub fn is_complete(&self) -> bool {
        self.consistency != Consistency::Incomplete
    }

    pub fn short_id(&self) -> &str {
        self.id.get(..8).unwrap_or(&self.id)
    }
}

/// The last of `all` that `is_wanted` and was taken by `at`.
pub fn latest(
    all: &[Snapshot],
    at: Option<Timestamp>,
    is_wanted: impl Fn(&Snapshot) -> bool,
) -> Option<&Snapshot> {
    all.iter()
        .rfind(|snapshot| snapshot.is_taken_by(at) && is_wanted(snapshot))
}

/// The position of the last snapshot that a directory has seen.
pub fn position_of(directory: &DirectoryPosition) -> Position {
    Position {
        generation: lineage::generation(&directory.lineage),
        sequence: directory.sequence,
    }
}

impl From<&Snapshot> for NewerSnapshot {
    fn from(snapshot: &Snapshot) -> Self {
        Self {
            run: snapshot.run.clone(),
            id: snapshot.short_id().to_owned(),
            time: snapshot.time,
        }
    }
}
