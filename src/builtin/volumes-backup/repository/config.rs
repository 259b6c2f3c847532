//! The ConfigMap that enables backups. It holds their policy and the status of the cluster's own jobs.

use std::path::PathBuf;

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::jiff::Timestamp;
use sampan_client::{Client, Error, ObjectKey, Patch, optional};
use sampan_util::disk;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::offsite::{APPEND_ONLY, LAST_ADDRESS};
use super::snapshot::{Consistency, Position, Snapshot};
use super::{NAME, NAMESPACE};
use crate::plan::deleted::DeletedVolumes;

/// The newest format of a policy or a status. No release has had to write it yet.
const FORMAT: u64 = 1;
pub(crate) const POLICY: &str = "policy";
/// The policy as it was when backups were turned off. The next setup starts from it.
pub(crate) const LAST_POLICY: &str = "last-policy";
/// When the present repository was set up.
pub(crate) const SET_UP: &str = "set-up";
/// A digest of the volumes that the cluster's last backup knew.
pub(crate) const VOLUMES: &str = "volumes";
/// A random ID, by which a command asks the leader to back the cluster up now.
pub(crate) const BACKUP_REQUEST: &str = "backup-request";
/// The request as it was when the cluster's last good backup began.
pub(crate) const SERVED_REQUEST: &str = "served-request";
/// The cron schedule as of the cluster's last backup, by which the list of problems tells that one is overdue.
pub(crate) const SCHEDULE: &str = "schedule";
/// The part of the data that the last partial check found intact.
pub(crate) const CHECKED_PART: &str = "checked-part";
pub(crate) const DELETED: &str = "deleted-volumes";
/// Why the last check of all data failed.
pub(crate) const DAMAGE: &str = "damage";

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
    fn parse(text: &str) -> Self {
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

    pub(crate) fn is_offsite(self) -> bool {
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

/// A snapshot that has data which its volume may lack. `sampan why` reads it too.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NewerSnapshot {
    pub run: String,
    /// Its short ID. Empty if the repository no longer lists it.
    pub id: String,
    pub time: Timestamp,
}

impl NewerSnapshot {
    pub(crate) fn of(snapshot: &Snapshot) -> Self {
        Self {
            run: snapshot.run.clone(),
            id: snapshot.short_id().to_owned(),
            time: snapshot.time,
        }
    }

    pub(crate) fn unlisted(run: &str) -> Self {
        Self {
            run: run.to_owned(),
            ..Self::default()
        }
    }

    /// One sentence, with the command for either choice.
    pub fn advice(&self, claim: &ObjectKey) -> String {
        let claim = format!("{} -n {}", claim.name, claim.namespace);
        let keep = format!("`sampan volume backup {claim} --as-newest` keeps the present data");
        let Self { id, time, .. } = self;
        if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return format!(
                "the volume was older than a snapshot that is no longer listed; {keep}"
            );
        }
        format!(
            "the volume may be older than its snapshot {id} of {time:.0}; `sampan volume restore {claim} --snapshot {id}` returns to that, and {keep}"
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
    pub(crate) fn parse(name: &str, text: Option<&str>) -> Self {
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

    pub(crate) fn expects_snapshot(&self) -> bool {
        self.last_success.is_some() || self.had_snapshot
    }

    pub(crate) fn succeeded(now: Timestamp) -> Self {
        Self {
            last_success: Some(now),
            last_attempt: Some(now),
            ..Self::default()
        }
    }

    pub(crate) fn failed(self, now: Timestamp, error: String) -> Self {
        Self {
            last_attempt: Some(now),
            failures: self.failures.saturating_add(1),
            error: Some(error),
            ..self
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Config(pub(crate) ConfigMap);

impl Config {
    pub async fn load(client: &Client) -> Result<Self, Error> {
        Ok(Self(
            client
                .get_opt(Some(NAMESPACE), NAME)
                .await?
                .unwrap_or_default(),
        ))
    }

    fn value(&self, key: &str) -> Option<&str> {
        self.0.data.as_ref()?.get(key).map(String::as_str)
    }

    pub(crate) fn text(&self, key: &str) -> &str {
        self.value(key).unwrap_or_default()
    }

    /// `None` if no repository is set up. What deletes by it needs [`Policy::known`].
    pub fn policy(&self) -> Option<Policy> {
        let is_set_up = self.value(POLICY).or(self.value(SET_UP)).is_some();
        is_set_up.then(|| Policy::parse(self.text(POLICY)))
    }

    /// What a setup starts from: the policy, or else the settings from before `setup --off`, or else the defaults.
    pub fn settings(&self) -> Policy {
        let last = || self.value(LAST_POLICY).map(Policy::parse);
        self.policy().or_else(last).unwrap_or_default()
    }

    /// When the present repository was set up, or restored from. Up to version 0.4, only the ConfigMap's age tells that.
    pub(crate) fn set_up_at(&self) -> Option<Timestamp> {
        let created = self.0.metadata.creation_timestamp.as_ref();
        let recorded = self.text(SET_UP).parse().ok();
        recorded.or(created.map(|time| time.0))
    }

    /// The change that turns backups off. It removes all but the owner's settings.
    pub(crate) fn turn_off(&self) -> serde_json::Value {
        let keys = self.0.data.iter().flat_map(|data| data.keys());
        let mut change = serde_json::Value::from_iter(keys.map(|key| (key.clone(), ())));
        let settings = Policy {
            repository: String::new(),
            options: None,
            ..self.settings()
        };
        change[LAST_POLICY] = json!(settings).to_string().into();
        change[LAST_ADDRESS] = json!(self.last_offsite());
        change[APPEND_ONLY] = json!(self.value(APPEND_ONLY));
        change
    }

    /// A damaged record only starts the count of days anew.
    pub(crate) fn deleted(&self) -> DeletedVolumes {
        serde_json::from_str(self.text(DELETED)).unwrap_or_default()
    }

    /// One line for each deleted volume whose snapshots expire soon.
    pub fn expiry_warnings(&self) -> Vec<String> {
        self.deleted().warnings(&self.policy().unwrap_or_default())
    }

    pub fn status(&self, job: ClusterJob) -> Status {
        let name = format!("key {} of ConfigMap {NAMESPACE}/{NAME}", job.name());
        Status::parse(&name, self.value(job.name()))
    }

    /// Sets or removes keys, and leaves the others.
    pub(crate) async fn write(client: &Client, data: serde_json::Value) -> Result<(), Error> {
        let mut empty = ConfigMap::default();
        (empty.metadata.namespace, empty.metadata.name) =
            (Some(NAMESPACE.into()), Some(NAME.into()));
        let patch = Patch::Merge(json!({"data": data}));
        if optional(
            client
                .patch::<ConfigMap>(Some(NAMESPACE), NAME, &patch)
                .await,
        )?
        .is_none()
        {
            client.create(&empty).await?;
            client
                .patch::<ConfigMap>(Some(NAMESPACE), NAME, &patch)
                .await?;
        }
        Ok(())
    }

    pub async fn record<T>(
        client: &Client,
        job: ClusterJob,
        result: &anyhow::Result<T>,
    ) -> Result<(), Error> {
        let status = match result {
            Ok(_) => Status::succeeded(Timestamp::now()),
            Err(error) => Self::load(client)
                .await?
                .status(job)
                .failed(Timestamp::now(), format!("{error:#}")),
        };
        Self::write(client, json!({job.name(): json!(status).to_string()})).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn config(data: serde_json::Value) -> Config {
        Config(serde_json::from_value(json!({"data": data})).unwrap())
    }

    #[test]
    fn a_damaged_policy_neither_stops_backups_nor_lets_anything_expire() {
        let texts = [
            r#"{"keepMonthly":2"#,
            "",
            r#"{"keepDaily":"7"}"#,
            r#"{"format":2}"#,
        ];
        let damaged = texts.map(|text| json!({POLICY: text}));
        for data in damaged.into_iter().chain([json!({SET_UP: ""})]) {
            let policy = config(data.clone()).policy().unwrap();
            assert_eq!(policy.keep_monthly, u32::MAX, "{data}");
            assert!(policy.known().is_err(), "{data}");

            let change = config(data).turn_off();
            let off = config(json!({LAST_POLICY: change[LAST_POLICY]}));
            assert!(off.settings().known().is_err());
        }
        assert_eq!(config(json!({})).policy(), None);
    }

    #[test]
    fn the_offsite_repository_survives_turning_backups_off() {
        let address = crate::repository::offsite::ADDRESS;
        let on = config(json!({POLICY: "{}", address: "sftp:far:/backups", APPEND_ONLY: "true"}));
        let mut kept = on.turn_off();
        let keys = kept.as_object_mut().unwrap();
        keys.retain(|_, value| !value.is_null());

        let off = config(kept);
        assert_eq!(off.offsite(), None);
        assert_eq!(off.last_offsite(), on.offsite());
        assert_eq!(off.text(APPEND_ONLY), "true");
    }

    #[test]
    fn the_settings_survive_turning_backups_off() {
        let policy = r#"{"repository":"/mnt/usb","keepMonthly":24,"options":"digest"}"#;
        let change = config(json!({POLICY: policy, DAMAGE: "a pack"})).turn_off();
        assert_eq!(change.get(POLICY), Some(&serde_json::Value::Null));
        assert_eq!(change.get(DAMAGE), Some(&serde_json::Value::Null));

        let off = config(json!({LAST_POLICY: change[LAST_POLICY]}));
        let expected = Policy {
            keep_monthly: 24,
            ..Policy::default()
        };
        assert_eq!(off.policy(), None);
        assert_eq!(off.settings(), expected);
    }
}
