//! The ConfigMap that enables backups. It holds their policy and the status of the cluster's own jobs.

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::jiff::Timestamp;
use sampan_client::{Client, Error, Patch, optional};
use sampan_types::backup::{ClusterJob, DELETED, NAME, POLICY, Policy, SET_UP, Status};
use sampan_volumes_backup_core::plan::deleted::DeletedVolumes;
use sampan_volumes_backup_core::schedule::pause::MaxPause;
use serde_json::json;

use crate::NAMESPACE;
use crate::images::cluster::CHOICE;
use crate::offsite::{APPEND_ONLY, LAST_ADDRESS};

/// The policy as it was when backups were turned off. The next setup starts from it.
pub(crate) const LAST_POLICY: &str = "last-policy";
/// Present once the owner has set the max pause, even to its default. Version 0.8 would drop a field of the policy.
const HAS_SET_PAUSE: &str = "has-set-max-pause";
/// A digest of the volumes that the cluster's last backup knew.
pub const VOLUMES: &str = "volumes";
/// A random ID, by which a command asks the leader to back the cluster up now.
pub const BACKUP_REQUEST: &str = "backup-request";
/// The request as it was when the cluster's last good backup began.
pub const SERVED_REQUEST: &str = "served-request";
/// The part of the data that the last partial check found intact.
pub(crate) const CHECKED_PART: &str = "checked-part";
/// Why the last check of all data failed.
pub(crate) const DAMAGE: &str = "damage";

#[derive(Debug, Clone, Default)]
pub struct Config(pub ConfigMap);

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

    pub fn text(&self, key: &str) -> &str {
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

    pub fn max_pause(&self) -> MaxPause {
        MaxPause::of(&self.settings(), self.value(HAS_SET_PAUSE).is_some())
    }

    /// Records that the policy's max pause is the owner's choice.
    pub async fn confirm_max_pause(client: &Client) -> Result<(), Error> {
        Self::write(client, json!({HAS_SET_PAUSE: "true"})).await
    }

    /// When the present repository was set up, or restored from. Up to version 0.4, only the ConfigMap's age tells that.
    pub fn set_up_at(&self) -> Option<Timestamp> {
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
        change[HAS_SET_PAUSE] = json!(self.value(HAS_SET_PAUSE));
        change[CHOICE] = json!(self.value(CHOICE));
        change[APPEND_ONLY] = json!(self.value(APPEND_ONLY));
        change
    }

    /// A damaged record only starts the count of days anew.
    pub fn deleted(&self) -> DeletedVolumes {
        serde_json::from_str(self.text(DELETED)).unwrap_or_default()
    }

    /// One line for each deleted volume whose snapshots expire soon.
    pub fn expiry_warnings(&self) -> Vec<String> {
        self.deleted().warnings(&self.policy().unwrap_or_default())
    }

    pub fn status(&self, job: ClusterJob) -> Status {
        job.status(self.value(job.name()))
    }

    /// Has the leader back up the cluster now.
    pub async fn request_backup(client: &Client) -> Result<(), sampan_client::Error> {
        Self::write(
            client,
            serde_json::json!({BACKUP_REQUEST: sampan_volumes_backup_core::random_id()}),
        )
        .await
    }

    /// Sets or removes keys, and leaves the others.
    pub async fn write(client: &Client, data: serde_json::Value) -> Result<(), Error> {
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
        let address = crate::offsite::ADDRESS;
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
