//! On every server: has an app's other volumes copied before a node starts a new image. A node may read only its own Pods' volumes.
//! It also tells a node whether an older image comes from a restore of the cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use sampan_client::{Client, Error, Recorder, Waiter};
use sampan_data_dir::NEW_BRANCH_FILE;
use sampan_types::release::NodeLacks;
use sampan_util::disk;
use sampan_volumes_backup_core::task::{self, Request, request};
use sampan_volumes_backup_core::update::client::{self, ClientStart, StartNotice, StartResponse};
use sampan_volumes_backup_core::update::{max_pause, restored, warn_unprotected};
use sampan_volumes_backup_core::{Volume, names, workloads};
use sampan_volumes_backup_repository::NAMESPACE;
use sampan_volumes_backup_repository::config::Config;

/// Takes a [`StartNotice`], and responds with whether the start concerns other volumes.
pub const PATH: &str = "/sampan/v1/updates";
/// Shorter than the API server's limit for a request.
const MAX_WAIT_SECONDS: u32 = 55;
/// Shorter than a node waits for the response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// Allowed for a task to reach its node.
const TASK_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum TaskError {
    #[error(transparent)]
    Api(#[from] Error),
    #[error("node {0} is not ready")]
    NotReady(String),
    #[error(transparent)]
    NodeLacks(#[from] NodeLacks),
    #[error("{0}")]
    Failed(String),
    #[error("the copy would take over a minute")]
    TooSlow,
}

#[derive(Clone)]
pub struct Coordinator {
    pub client: Client,
    pub server_dir: PathBuf,
}

impl Coordinator {
    /// `node` is the authenticated caller. A volume that gets no snapshot has a Warning on its claim.
    pub async fn before_start(
        &self,
        node: &str,
        notice: StartNotice,
    ) -> Result<StartResponse, Error> {
        if notice.left_behind.is_some() {
            return self.judge_earlier_image(node, &notice).await;
        }
        Ok(StartResponse::Waits(
            self.copy_other_volumes(node, notice).await?,
        ))
    }

    /// Returns whether the start concerns any.
    async fn copy_other_volumes(&self, node: &str, notice: StartNotice) -> Result<bool, Error> {
        let wait = Duration::from_secs(notice.wait_seconds.min(MAX_WAIT_SECONDS).into());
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
            id: notice
                .update
                .unwrap_or_else(sampan_volumes_backup_core::random_id),
            wait_millis: u64::try_from(wait.saturating_sub(TASK_DELAY).as_millis())
                .unwrap_or(u64::MAX),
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

    async fn judge_earlier_image(
        &self,
        node: &str,
        notice: &StartNotice,
    ) -> Result<StartResponse, Error> {
        // The restored workloads are recorded before this file goes. Until then, all count as unchanged.
        let is_just_restored = !matches!(
            disk::exists(&self.server_dir.join(NEW_BRANCH_FILE)),
            Ok(false)
        );
        let recorded = self
            .client
            .get_opt::<ConfigMap>(Some(NAMESPACE), restored::CONFIG_MAP)
            .await?;
        if recorded.is_none() && !is_just_restored {
            return Ok(StartResponse::Waits(false));
        }
        let objects = workloads::list(&self.client, &notice.namespace).await?;
        let generations = match recorded.and_then(|recorded| recorded.data) {
            Some(generations) if !is_just_restored => generations,
            _ => restored::generations(&objects),
        };
        let must_wait = restored::must_wait(notice, node, &objects, &generations);
        if !must_wait
            || notice
                .left_behind
                .iter()
                .all(|container| !container.is_client)
        {
            return Ok(StartResponse::Waits(must_wait));
        }

        let mut volumes = Volume::list(&self.client).await?;
        volumes.retain(|volume| {
            volume.claim.namespace == notice.namespace && max_pause(volume).is_some()
        });
        let claims = Vec::from_iter(volumes.iter().map(|volume| volume.claim.name.as_str()));
        let Some((start, claims)) = restored::as_client(notice, node, &objects, &claims) else {
            return Ok(StartResponse::Waits(false));
        };
        for volume in volumes
            .iter()
            .filter(|volume| claims.contains(volume.claim.name.as_str()))
        {
            let claim = volume.claim.name.clone();
            let action = request::ListUpdates {
                volume: volume.name.clone(),
            };
            // On a node that is down, the app's data is out of this Pod's reach too. A task, so that its own is removed in any case.
            let query = self
                .clone()
                .run_within(QUERY_TIMEOUT, volume.node.clone(), action);
            let record = match sampan_util::task::spawn("image-record", query).await {
                Ok(Some(Err(TaskError::NotReady(_)))) => continue,
                _ if volume.awaits_recovery() && volume.status().error.is_none() => {
                    return Ok(StartResponse::Restoring { restoring: claim });
                }
                Ok(Some(Ok(outcome))) => outcome.history.unwrap_or_default(),
                Ok(Some(Err(TaskError::Failed(_)))) => continue,
                _ => return Ok(StartResponse::Restoring { restoring: claim }),
            };
            if let Some(successor) = record.successor_of(&start) {
                return Ok(StartResponse::NewerData {
                    claim,
                    successor: successor.clone(),
                });
            }
        }
        Ok(StartResponse::Waits(false))
    }

    async fn copy_on(self, node: String, volumes: Vec<Volume>, start: ClientStart, wait: Duration) {
        let action = request::SnapshotForClient {
            volumes: names(&volumes),
            start,
        };
        // The node warns of the copies that it could not take.
        let Err(failure) = self.clone().run_within(wait, node, action).await else {
            return;
        };
        let recorder = Recorder::new(self.client, "volume-backup", "");
        for Volume { claim, .. } in &volumes {
            warn_unprotected(
                &recorder,
                claim,
                &format!("claim {} has no snapshot: {failure}", claim.name),
            );
        }
    }

    async fn run_within<R: Request>(
        self,
        limit: Duration,
        node: String,
        request: R,
    ) -> Result<R::Reply, TaskError> {
        let mut posted = None;
        let ended = tokio::time::timeout(limit, self.run(&node, request, &mut posted)).await;
        if let Some(id) = posted {
            // This cancels a copy that would end after the image has started.
            if let Err(error) = task::remove(&self.client, &node, &id).await {
                tracing::warn!(%error, node, "cannot remove a volume task");
            }
        }
        ended.unwrap_or(Err(TaskError::TooSlow))
    }

    /// Returns when the node has ended the task. `posted` gets its ID, because it has to be removed.
    async fn run<R: Request>(
        &self,
        name: &str,
        request: R,
        posted: &mut Option<String>,
    ) -> Result<R::Reply, TaskError> {
        let mut changes = Waiter::of::<Node>(&self.client, None, Some(name));
        let action = request.into_action();
        action.require(&self.ready_node(name).await?)?;
        let id = posted.insert(task::submit(&self.client, name, action, false).await?);
        loop {
            let node = self.ready_node(name).await?;
            if let Some(outcome) = task::report(&node, id).and_then(|report| report.outcome) {
                return outcome
                    .read::<R::Reply>()
                    .into_result()
                    .map_err(TaskError::Failed);
            }
            changes.wait().await;
        }
    }

    async fn ready_node(&self, name: &str) -> Result<Node, TaskError> {
        let node = self.client.get_opt::<Node>(None, name).await?;
        node.filter(sampan_client::nodes::is_ready)
            .ok_or_else(|| TaskError::NotReady(name.to_owned()))
    }
}
