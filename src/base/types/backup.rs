//! The policy of backups and the status of their jobs, in a ConfigMap and on each PersistentVolume.

use std::path::PathBuf;

use jiff::{SignedDuration, Timestamp};
use sampan_duration::Syntax;
use sampan_message::{Title, command};
use sampan_util::disk;
use serde::{Deserialize, Serialize};

/// Of the ConfigMap, and of the Secret that nodes read.
pub const NAME: &str = "sampan-backup";
pub const NAMESPACE: &str = "kube-system";
/// A static volume has files that may not be its data. Its Pods run, and its backups wait for the owner's choice.
pub const RECOVER_IN_USE: &str = "in-use";
/// The newest data is wanted, so an older directory gives way to the last snapshot.
pub const RECOVER_LATEST: &str = "latest";
/// The newest format of a policy or a status. No release has had to write it yet.
const FORMAT: u64 = 1;
/// The reasons of the events about an update with and without its snapshot.
pub const PROTECTED: &str = "UpdateSnapshotTaken";
pub const UNPROTECTED: &str = "UpdateSnapshotFailed";
/// Why a container waits whose data a newer image has written, after a restore of the cluster.
pub const OLDER_THAN_DATA: &str = "ImageOlderThanData";

pub const POLICY: &str = "policy";
/// When the present repository was set up.
pub const SET_UP: &str = "set-up";
/// The cron schedule as of the cluster's last backup, by which the list of problems tells that one is overdue.
pub const SCHEDULE: &str = "schedule";
pub const DELETED: &str = "deleted-volumes";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Policy {
    pub repository: String,
    pub max_pause_millis: u64,
    pub keep_daily: u32,
    pub keep_weekly: u32,
    pub keep_monthly: u32,
    pub keep_deleted_days: u32,
    /// Whether volumes get a snapshot before each update. Unset, and so off, for a repository of version 0.4 or older.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before_updates: Option<bool>,
    /// A digest of the `--etcd-s3` options, if those set the repository up.
    pub options: Option<String>,
    /// It stands in for a policy that could not be read, until the owner sets the retention again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the retention in ConfigMap {NAMESPACE}/{NAME} is damaged or of a newer version, so nothing is pruned; run `sampan backup setup` with --keep-daily, --keep-weekly, --keep-monthly and --keep-deleted"
)]
pub struct PolicyLost;
impl Policy {
    /// With a damaged or newer record, backups go on and nothing expires.
    pub fn parse(text: &str) -> Self {
        disk::parse_record(POLICY, text, FORMAT).unwrap_or(Self {
            keep_daily: u32::MAX,
            keep_weekly: u32::MAX,
            keep_monthly: u32::MAX,
            keep_deleted_days: u32::MAX,
            is_lost: true,
            ..Self::default()
        })
    }

    /// The repository's address, for a message. A damaged policy has none.
    pub fn destination(&self) -> &str {
        if self.repository.is_empty() {
            return "the repository in Secret kube-system/sampan-backup";
        }
        &self.repository
    }

    /// Fails unless this is what the owner has set.
    pub fn known(self) -> Result<Self, PolicyLost> {
        if self.is_lost {
            return Err(PolicyLost);
        }
        Ok(self)
    }
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            repository: String::new(),
            max_pause_millis: 5000,
            keep_daily: 7,
            keep_weekly: 4,
            keep_monthly: 6,
            keep_deleted_days: 180,
            before_updates: None,
            options: None,
            is_lost: false,
        }
    }
}

/// What the leading server does with the repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterJob {
    Setup,
    Backup,
    Prune,
    Check,
    Offsite,
    OffsiteCheck,
}

impl ClusterJob {
    pub const ALL: [Self; 6] = [
        Self::Setup,
        Self::Backup,
        Self::Prune,
        Self::Check,
        Self::Offsite,
        Self::OffsiteCheck,
    ];

    pub fn is_offsite(self) -> bool {
        matches!(self, Self::Offsite | Self::OffsiteCheck)
    }

    /// Its key in the ConfigMap, and its label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Setup => "setup",
            Self::Backup => "cluster",
            Self::Prune => "prune",
            Self::Check => "check",
            Self::Offsite => "offsite",
            Self::OffsiteCheck => "offsite-check",
        }
    }

    /// Reads the value of its key in the ConfigMap.
    pub fn status(self, text: Option<&str>) -> Status {
        Status::parse(
            &format!("key {} of ConfigMap {NAMESPACE}/{NAME}", self.name()),
            text,
        )
    }

    pub fn description(self) -> &'static str {
        match self {
            Self::Setup => "setting up the repository of --etcd-s3",
            Self::Backup => "the cluster's backup",
            Self::Prune => "pruning the repository",
            Self::Check => "the repository's check",
            Self::Offsite => "the off-site copy",
            Self::OffsiteCheck => "the off-site repository's maintenance",
        }
    }
}

/// A snapshot that has data which its volume may lack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NewerSnapshot {
    pub run: String,
    /// Its short ID. Empty if the repository no longer lists it.
    pub id: String,
    pub time: Timestamp,
}

impl NewerSnapshot {
    pub fn unlisted(run: &str) -> Self {
        Self {
            run: run.to_owned(),
            ..Self::default()
        }
    }

    /// One sentence, with the command for either choice.
    pub fn advice(&self, namespace: &str, claim: &str) -> String {
        let claim = Title::of(namespace, claim);
        let backup = command!(
            "sampan volume backup {} -n {} --as-newest",
            claim,
            namespace
        );
        let keep = format!("`{backup}` keeps the present data");
        let Self { id, time, .. } = self;
        if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return format!(
                "the volume was older than a snapshot that is no longer listed; {keep}"
            );
        }
        let restore = command!(
            "sampan volume restore {} -n {} --snapshot {}",
            claim,
            namespace,
            id
        );
        format!(
            "the volume may be older than its snapshot {id} of {time:.0}; `{restore}` returns to that, and {keep}"
        )
    }
}

/// How a recurring job, or the backup of one volume, went.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub last_success: Option<Timestamp>,
    pub last_attempt: Option<Timestamp>,
    /// Since the last success.
    pub failures: u32,
    pub error: Option<String>,
    /// Of the last snapshot of a volume, as are the next three.
    pub consistency: Option<Consistency>,
    pub warning: Option<String>,
    pub bytes: Option<u64>,
    pub pause_millis: Option<u64>,
    /// Set while the volume is behind its own backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub newer_snapshot: Option<NewerSnapshot>,
    /// Of the volume's last snapshot. A listing that has none as recent is partial.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<Position>,
    /// Of the snapshot that it got after the restore of its cluster. A node that returns may have later data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovered_from: Option<Position>,
    /// The volume waits to be restored, and had a snapshot in the repository that the cluster used before.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub had_snapshot: bool,
    /// Where the file system of a static volume was mounted at its last backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mount_point: Option<PathBuf>,
    /// The record could not be read, so the last snapshot is unknown until the next success.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
}

impl Status {
    /// Reads the record that errors call `name`. A damaged or newer one makes its job due, whose result replaces it.
    pub fn parse(name: &str, text: Option<&str>) -> Self {
        let Some(text) = text else {
            return Self::default();
        };
        disk::parse_record(name, text, FORMAT).unwrap_or_else(|error| Self {
            error: Some(error.to_string()),
            had_snapshot: true,
            is_lost: true,
            ..Self::default()
        })
    }

    pub fn expects_snapshot(&self) -> bool {
        self.last_success.is_some() || self.had_snapshot
    }

    pub fn succeeded(now: Timestamp) -> Self {
        Self {
            last_success: Some(now),
            last_attempt: Some(now),
            ..Self::default()
        }
    }

    pub fn failed(self, now: Timestamp, error: String) -> Self {
        Self {
            last_attempt: Some(now),
            failures: self.failures.saturating_add(1),
            error: Some(error),
            ..self
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// The state of one instant, with Pods running.
    Frozen,
    /// No Pod was running.
    Stopped,
    /// Files may be of different instants.
    Live,
    /// An attempt that failed, was abandoned or is still under way. It may lack files.
    #[default]
    Incomplete,
}

impl Consistency {
    pub const ALL: [Self; 4] = [Self::Frozen, Self::Stopped, Self::Live, Self::Incomplete];

    pub fn name(self) -> &'static str {
        match self {
            Self::Frozen => "frozen",
            Self::Stopped => "stopped",
            Self::Live => "live",
            Self::Incomplete => "incomplete",
        }
    }
}

/// Compares two snapshots of one lineage: the later one is the greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    pub generation: usize,
    pub sequence: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "state")]
pub enum TrialResult {
    Pending,
    Restored {
        snapshot: String,
        path: PathBuf,
    },
    /// Read to its end and not stored, because this machine has no space for it.
    Verified {
        snapshot: String,
    },
    Skipped {
        reason: String,
    },
    Failed {
        error: String,
    },
}

/// Reads the value of [`BACKUP_INTERVAL`](crate::keys::BACKUP_INTERVAL), which must be a minute or more.
pub fn interval(text: &str) -> Option<SignedDuration> {
    let interval =
        sampan_duration::parse(&text.trim().to_ascii_lowercase(), Syntax::Extended).ok()?;
    interval
        .try_into()
        .ok()
        .filter(|_| interval.as_secs() >= 60)
}

/// How often a command that makes progress writes [`HOLD_RENEWED`](crate::keys::HOLD_RENEWED).
pub const HOLD_RENEWAL: SignedDuration = SignedDuration::from_secs(30);

/// Whether that annotation is recent. A time in the future expires too.
pub fn is_hold_renewed(text: &str, now: Timestamp) -> bool {
    text.parse()
        .is_ok_and(|time| now.duration_since(time).abs() < HOLD_RENEWAL * 3)
}
