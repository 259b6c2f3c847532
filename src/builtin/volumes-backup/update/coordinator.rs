//! On every server: has an app's other volumes copied before a node starts a new image. A node may read only its own Pods' volumes.
//! It also tells a node whether an older image comes from a restore of the cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::{Client, Error, Recorder};
use sampan_config::Settings;
use sampan_data_dir::NEW_BRANCH_FILE;
use sampan_util::disk;

use super::client::{self, ClientStart, StartNotice};
use super::{max_pause, restored, warn_unprotected};
use crate::operator::{Console, Operator};
use crate::repository::NAMESPACE;
use crate::repository::config::Config;
use crate::repository::control::Progress;
use crate::repository::snapshot::Snapshot;
use crate::task::{self, Action};
use crate::workloads;
use crate::{Volume, names};

/// Takes a [`StartNotice`], and responds with whether the start concerns other volumes.
pub const PATH: &str = "/sampan/v1/updates";
/// Shorter than the API server's limit for a request.
const MAX_WAIT_SECONDS: u32 = 55;
/// Allowed for a task to reach its node.
const TASK_DELAY: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Coordinator {
    pub client: Client,
    pub server_dir: PathBuf,
}

impl Coordinator {
    /// `node` is the authenticated caller. A volume that gets no snapshot has a Warning on its claim.
    pub async fn before_start(&self, node: &str, notice: StartNotice) -> Result<bool, Error> {
        if notice.left_behind.is_some() {
            return self.must_wait(node, &notice).await;
        }
        let wait = Duration::from_secs(notice.wait_seconds.min(MAX_WAIT_SECONDS).into());
        let not_after = Timestamp::now() + wait;
        if Config::load(&self.client).await?.policy().is_none() {
            return Ok(false);
        }
        let mut volumes = Volume::list(&self.client).await?;
        volumes.retain(|volume| {
            volume.claim.namespace == notice.namespace
                && max_pause(volume).is_some()
                && volume
                    .object
                    .status
                    .iter()
                    .any(|status| status.phase.as_deref() == Some("Bound"))
        });
        if volumes.is_empty() {
            return Ok(false);
        }

        let objects = workloads::list_with_revisions(&self.client, &notice.namespace).await?;
        let claims = Vec::from_iter(volumes.iter().map(|volume| volume.claim.name.as_str()));
        let planned = client::plan(&notice, node, &objects, &claims);
        if wait.is_zero() && (notice.update.is_some() || planned.is_some()) {
            // Otherwise a restore of the cluster would bring back the old image.
            if let Err(error) = Config::request_backup(&self.client).await {
                tracing::warn!(%error, "cannot request a backup of the cluster after an update");
            }
        }
        let Some((start, claims)) = planned else {
            return Ok(false);
        };
        if wait.is_zero() {
            return Ok(true);
        }

        let start = ClientStart {
            id: notice.update.unwrap_or_else(task::random_id),
            not_after,
            wait_millis: u64::try_from(wait.saturating_sub(TASK_DELAY).as_millis()).ok(),
            ..start
        };
        let wanted = || {
            volumes
                .iter()
                .filter(|volume| claims.contains(volume.claim.name.as_str()))
        };
        let copies = BTreeSet::from_iter(wanted().map(|volume| volume.node.clone()))
            .into_iter()
            .map(|node| {
                let own = Vec::from_iter(wanted().filter(|volume| volume.node == node).cloned());
                // A task, so that the node's task is removed also if the caller goes away.
                sampan_util::task::spawn(
                    "update-snapshot",
                    self.clone().copy_on(node, own, start.clone(), wait),
                )
            });
        join_all(copies).await;
        Ok(true)
    }

    async fn must_wait(&self, node: &str, notice: &StartNotice) -> Result<bool, Error> {
        // The restored workloads are recorded before this file goes.
        if !matches!(
            disk::exists(&self.server_dir.join(NEW_BRANCH_FILE)),
            Ok(false)
        ) {
            return Ok(true);
        }
        let recorded = self
            .client
            .get_opt::<ConfigMap>(Some(NAMESPACE), restored::CONFIG_MAP)
            .await?;
        let Some(generations) = recorded.and_then(|recorded| recorded.data) else {
            return Ok(false);
        };
        let objects = workloads::list(&self.client, &notice.namespace).await?;
        Ok(restored::must_wait(notice, node, &objects, &generations))
    }

    async fn copy_on(self, node: String, volumes: Vec<Volume>, start: ClientStart, wait: Duration) {
        let operator = self.operator();
        let action = Action::SnapshotForClient {
            volumes: names(&volumes),
            start,
        };
        let failure = match tokio::time::timeout(wait, operator.run(&node, action)).await {
            // The node warns of the copies that it could not take.
            Ok(Ok(_)) => return,
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => super::copy::TOO_SLOW.to_owned(),
        };
        operator.abandon().await;
        let recorder = Recorder::new(self.client, "volume-backup", "");
        for Volume { claim, .. } in &volumes {
            warn_unprotected(
                &recorder,
                claim,
                &format!("claim {} has no snapshot: {failure}", claim.name),
            );
        }
    }

    fn operator(&self) -> Operator {
        Operator::without_retries(
            self.client.clone(),
            Settings::default(),
            Arc::new(Unattended),
        )
    }
}

struct Unattended;

impl Console for Unattended {
    fn progress(&self, _: &Progress) {}

    fn note(&self, text: &str) {
        tracing::info!("{text}");
    }

    fn confirm(&self, question: &str) -> anyhow::Result<()> {
        anyhow::bail!("nobody can answer: {question}")
    }

    fn describe(&self, snapshot: &Snapshot) -> String {
        snapshot.id.clone()
    }
}
