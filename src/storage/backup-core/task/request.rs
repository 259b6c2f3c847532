//! What a node can be asked to do. Each row of the table is a variant of [`Action`], and a [`Request`] that knows its reply.

use std::path::PathBuf;

use k8s_openapi::jiff::Timestamp;
use sampan_types::inventory::DirectoryPosition;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::reply::{self, Reply};
use super::{ArrivingVolume, Destination, Extent};
use crate::file_snapshot::{FileBackup, FileChoice};
use crate::snapshot::Snapshot;
use crate::update::client::ClientStart;
use crate::update::record::{ImageRecord, Update};

pub trait Request {
    type Reply: Reply;

    fn into_action(self) -> Action;
}

macro_rules! requests {
    ($(
        $(#[$doc:meta])*
        $name:ident -> $reply:ident $({ $($(#[$attribute:meta])* $field:ident: $kind:ty,)* })?,
    )*) => {
        /// Each can be run again after a crash.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
        pub enum Action {
            $($(#[$doc])* $name $({ $($(#[$attribute])* $field: $kind,)* })?,)*
            /// Takes a snapshot of a project's own files, unless they are unchanged.
            BackUpFiles(FileBackup),
        }

        $(
            $(#[$doc])*
            pub struct $name { $($(pub $field: $kind,)*)? }

            impl Request for $name {
                type Reply = reply::$reply;

                fn into_action(self) -> Action {
                    Action::$name $({ $($field: self.$field,)* })?
                }
            }
        )*
    };
}

requests! {
    /// Shows that the node takes tasks.
    Ping -> Done,
    /// Opens the repository, and reports its ID.
    Probe -> Probed,
    /// Reports which of these holders of the repository's locks ran on the node, and have ended.
    ListEnded -> Ended {
        holders: Vec<String>,
    },
    /// Snapshots of one instant.
    Backup -> BackedUp {
        volumes: Vec<String>,
        max_pause_millis: u64,
        /// The volumes whose present data the owner has chosen over all of their snapshots.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        chosen: Vec<String>,
    },
    /// Reports which of these volumes are behind their own backups.
    Compare -> Compared {
        volumes: Vec<String>,
    },
    /// Like `Compare`, before an app starts on these static volumes. One that is empty or outdated is recorded as behind.
    CheckStart -> Compared {
        volumes: Vec<String>,
        /// Those whose claims are new. The others are compared only if they are empty, which spares most starts a listing.
        new: Vec<String>,
    },
    /// Reports the snapshots with data that a project would lack if it started now.
    FindNewerData -> Missed {
        /// Its static volumes.
        volumes: Vec<String>,
        /// The manifests of those that it is about to get.
        planned: Vec<Value>,
        /// The `NAMESPACE/NAME` of its claims that would get a new, empty volume.
        claims: Vec<String>,
    },
    /// Lets Pods start on these static volumes, whatever they have lost.
    AcceptData -> Done {
        volumes: Vec<String>,
    },
    /// Reports how much data these volumes have.
    Measure -> Measured {
        volumes: Vec<String>,
    },
    /// Downloads a snapshot next to the volume's directory.
    Fetch -> Fetched {
        destination: Destination,
        snapshot: Snapshot,
    },
    /// Puts what was fetched in place, and moves aside what was there.
    Install -> Placed {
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
    FetchPart -> Fetched {
        destination: Destination,
        snapshot: Snapshot,
        extent: Extent,
    },
    /// Like `Install`, for one file or directory.
    InstallPath -> Placed {
        destination: Destination,
        snapshot_id: String,
        path: String,
    },
    /// Creates the volume's directory.
    InstallEmpty -> Placed {
        destination: Destination,
    },
    /// Like `Install`, with a volume of the trash.
    InstallTrashed -> Placed {
        destination: Destination,
        trashed: String,
        is_dry_run: bool,
    },
    /// Reports the volumes of these claims in the trash, or else all.
    ListTrash -> TrashListing {
        claims: Vec<String>,
    },
    DeleteTrashed -> Done {
        trashed: String,
    },
    /// Reports whether the disk of a path is too full for the trash. A relative one is below the agent directory.
    CheckTrashSpace -> TrashSpace {
        path: PathBuf,
    },
    /// Restores the volume's last snapshot if its directory is missing or proven older.
    Recover -> Recovered {
        volume: String,
        at: Option<Timestamp>,
        may_be_empty: bool,
        /// The directories of the static volumes inside this one, which are restored first.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        nested: Vec<PathBuf>,
    },
    /// Copies a held volume into a new local or replicated one on the same node.
    Copy -> Placed {
        volume: String,
        destination: Destination,
    },
    /// Like `Copy`, for a foreign volume that its reader has mounted.
    Import -> Placed {
        volume: String,
        destination: Destination,
    },
    /// Reports which of these paths share files with what a restore of the volume would exchange.
    FindOverlaps -> Overlaps {
        volume: String,
        paths: Vec<PathBuf>,
    },
    /// Reports a volume's images and updates.
    ListUpdates -> History {
        volume: String,
    },
    /// Takes local copies of one instant, and records the update.
    SnapshotUpdate -> LocalCopies {
        volumes: Vec<String>,
        update: Update,
    },
    /// Like `SnapshotUpdate`, unless the start is part of the last update.
    SnapshotForClient -> LocalCopies {
        volumes: Vec<String>,
        start: ClientStart,
    },
    /// Like `Fetch`, with the snapshot from before the update of this ID.
    FetchUpdate -> Fetched {
        destination: Destination,
        update: String,
    },
    /// Like `Install`, after `FetchUpdate`.
    InstallUpdate -> Placed {
        destination: Destination,
        update: String,
    },
    /// Moves aside the directory of a volume that is now elsewhere.
    Retire -> Placed {
        volume: String,
        path: PathBuf,
    },
    /// Writes a project's files from their snapshots and their record, except inside the `unrestored` volumes.
    RestoreFiles -> Files {
        record: String,
        unrestored: Vec<PathBuf>,
        #[serde(default, skip_serializing_if = "FileChoice::is_default")]
        choice: FileChoice,
    },
    /// Reports the files of a project that differ from its record, apart from those at or below the `ignored` paths.
    CompareFiles -> Files {
        record: String,
        ignored: Vec<PathBuf>,
    },
    /// Reports why the node cannot take these volumes, or lacks these paths.
    CheckArrival -> Obstacles {
        volumes: Vec<ArrivingVolume>,
        host_paths: Vec<PathBuf>,
    },
}

impl Request for FileBackup {
    type Reply = reply::FilesBackedUp;

    fn into_action(self) -> Action {
        Action::BackUpFiles(self)
    }
}

/// A dry run of [`InstallTrashed`], which stands in for the download.
pub struct CheckTrashed {
    pub destination: Destination,
    pub trashed: String,
}

impl Request for CheckTrashed {
    type Reply = reply::Fetched;

    fn into_action(self) -> Action {
        Action::InstallTrashed {
            destination: self.destination,
            trashed: self.trashed,
            is_dry_run: true,
        }
    }
}

/// One of several requests with the same reply.
pub struct OneOf<R>(Action, std::marker::PhantomData<R>);

impl<R: Reply> OneOf<R> {
    pub fn new(request: impl Request<Reply = R>) -> Self {
        Self(request.into_action(), std::marker::PhantomData)
    }
}

impl<R: Reply> Request for OneOf<R> {
    type Reply = R;

    fn into_action(self) -> Action {
        self.0
    }
}
