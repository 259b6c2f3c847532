//! Reports the updates that went on without a snapshot, as soon as a server responds and then for a day.
//!
//! An Event lasts for an hour and is lost without a server, so each report is a file until its day is over.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use sampan_client::{Client, Error, ObjectKey, Recorder};
use sampan_util::disk;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::update::{max_pause, warn_unprotected};
use sampan_volumes_backup_repository::{blocking, sha256};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::Worker;

/// In the agent directory.
const DIRECTORY: &str = "update-warnings";
const FORMAT: u64 = 1;
/// Counted from this process's first report.
const REPORT_FOR: Duration = Duration::from_hours(24);
const REPEAT_INTERVAL: Duration = Duration::from_mins(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
static ADDED: Notify = Notify::const_new();

/// An update of a claim's data that has no snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct UnprotectedUpdate {
    format: u64,
    namespace: String,
    claim: String,
    pub(super) reason: String,
    /// The node believed that snapshots are off. It reports this only if a server says that they are on.
    pub(super) is_believed_off: bool,
}

impl UnprotectedUpdate {
    pub(super) fn new(claim: &ObjectKey, reason: String) -> Self {
        Self {
            format: FORMAT,
            namespace: claim.namespace.clone(),
            claim: claim.name.clone(),
            reason,
            is_believed_off: false,
        }
    }

    pub(super) fn claim(&self) -> ObjectKey {
        ObjectKey::new(&self.namespace, &self.claim)
    }

    pub(super) fn unless_off(self) -> Self {
        Self {
            is_believed_off: true,
            ..self
        }
    }

    /// Replaces the claim's earlier report of its kind. Blocking.
    pub(super) fn save(&self, agent_dir: &Path) -> io::Result<()> {
        let directory = agent_dir.join(DIRECTORY);
        disk::create_dir(&directory, disk::PRIVATE_DIRECTORY)?;
        let name = sha256(&format!(
            "{}/{}/{}",
            self.namespace, self.claim, self.is_believed_off
        ));
        disk::write(
            &directory.join(format!("{name:.32}.json")),
            disk::PRIVATE,
            &serde_json::to_vec(self)?[..],
        )?;
        ADDED.notify_one();
        Ok(())
    }

    fn list(agent_dir: &Path) -> Result<Vec<(PathBuf, Self)>, disk::Error> {
        let mut files = disk::list(&agent_dir.join(DIRECTORY))?.unwrap_or_default();
        files.retain(|file| file.extension().is_some_and(|end| end == "json"));
        let read = |file: PathBuf| {
            let read = disk::read_record(&file, FORMAT);
            let update = read.inspect_err(
                |error| tracing::warn!(%error, "an update went on without a snapshot"),
            );
            Some((file, update.ok()??))
        };
        Ok(files.into_iter().filter_map(read).collect())
    }

    /// Whether the owner has to hear of it. `client` acts as the node, which may read only the claims of its Pods.
    async fn is_due(&self, client: &Client) -> Result<bool, Error> {
        if !self.is_believed_off {
            return Ok(true);
        }
        let volume = async {
            let claim: PersistentVolumeClaim =
                client.get(Some(&self.namespace), &self.claim).await?;
            Volume::get(
                client,
                &claim
                    .spec
                    .and_then(|spec| spec.volume_name)
                    .unwrap_or_default(),
            )
            .await
        };
        match volume.await {
            Err(error)
                if error
                    .status()
                    .is_some_and(|status| matches!(status.code, 403 | 404)) =>
            {
                Ok(false)
            }
            volume => Ok(volume?.as_ref().and_then(max_pause).is_some()),
        }
    }
}

impl Worker {
    /// Never returns, and has no timer while there is nothing to report.
    pub(super) async fn report_unprotected(&self) {
        let mut reported = BTreeMap::new();
        loop {
            let wait = match self.report_once(&mut reported).await {
                Ok(()) => REPEAT_INTERVAL,
                Err(_) => RETRY_INTERVAL,
            };
            let is_idle = reported.is_empty() && wait == REPEAT_INTERVAL;
            tokio::select! {
                () = ADDED.notified() => {}
                () = tokio::time::sleep(wait), if !is_idle => {}
            }
        }
    }

    /// `reported` has the time of each file's first report, with its content.
    async fn report_once(
        &self,
        reported: &mut BTreeMap<PathBuf, (UnprotectedUpdate, Instant)>,
    ) -> anyhow::Result<()> {
        let agent_dir = self.settings.agent_dir();
        let all = blocking(move || Ok(UnprotectedUpdate::list(&agent_dir)?)).await?;
        reported.retain(|file, (known, _)| {
            all.iter()
                .any(|(other, update)| other == file && update == known)
        });
        if all.is_empty() {
            return Ok(());
        }

        // The recorder does not tell whether a server has responded.
        self.node_client.get::<Node>(None, &self.name).await?;
        let recorder = Recorder::new(self.node_client.clone(), "volume-backup", &self.name);
        for (file, update) in all {
            let since = reported
                .entry(file.clone())
                .or_insert_with(|| (update.clone(), Instant::now()))
                .1;
            if since.elapsed() < REPORT_FOR && update.is_due(&self.node_client).await? {
                warn_unprotected(&recorder, &update.claim(), &update.reason);
            } else {
                reported.remove(&file);
                blocking(move || Ok(disk::remove(&file)?)).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_data_dir::Scratch;

    use super::*;

    #[test]
    fn format_1_is_read_and_written_and_a_claim_has_one_report() {
        let scratch = Scratch::create(&std::env::temp_dir(), "sampan-unprotected").unwrap();
        let update =
            |reason: &str| UnprotectedUpdate::new(&ObjectKey::new("home", "db"), reason.to_owned());
        update("too slow").save(&scratch.path).unwrap();
        update("no space").save(&scratch.path).unwrap();

        let [(file, read)] = &UnprotectedUpdate::list(&scratch.path).unwrap()[..] else {
            panic!("not one file")
        };
        assert_eq!(*read, update("no space"));
        assert_eq!(
            std::fs::read_to_string(file).unwrap(),
            r#"{"format":1,"namespace":"home","claim":"db","reason":"no space","isBelievedOff":false}"#
        );
    }
}
