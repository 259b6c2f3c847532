//! Sends tasks to nodes, and waits for their outcome.

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use sampan_client::nodes::is_ready;
use sampan_client::{Client, Error, ListParams, Waiter};
use sampan_message::Untrusted;
use sampan_types::release::NodeLacks;
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::task::{
    self, Action, Damage, Destination, Outcome, Request, request,
};
use sampan_volumes_backup_core::update::record::ImageRecord;
use sampan_volumes_backup_core::{Volume, outage};
use sampan_volumes_backup_repository::config::Config;

use crate::Dialog;
use crate::parts::node::{NodeError, ready_node};

/// Longer than it takes to find that a node is not ready.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(3);
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum TaskError {
    #[error(transparent)]
    Api(#[from] Error),
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    NodeLacks(#[from] NodeLacks),
    #[error("node {0} does not respond")]
    NoResponse(String),
    #[error("another command has taken over")]
    TakenOver,
    /// In the node's words.
    #[error("{}", Untrusted::from_node(.0))]
    Failed(String),
    #[error("the node reports no updates")]
    NoHistory,
}

/// The tasks of one command, which runs one at a time.
pub struct Tasks {
    client: Client,
    dialog: Dialog,
    /// The node and ID of the task that is awaited.
    awaited: Mutex<Option<(String, String)>>,
}

impl Tasks {
    pub fn new(client: Client, dialog: Dialog) -> Self {
        Self {
            client,
            dialog,
            awaited: Mutex::default(),
        }
    }

    pub(crate) async fn run<R: Request>(
        &self,
        node: &str,
        request: R,
    ) -> Result<R::Reply, TaskError> {
        let outcome = self.outcome_of(node, request).await?;
        outcome.into_result().map_err(TaskError::Failed)
    }

    pub(crate) async fn outcome_of<R: Request>(
        &self,
        node: &str,
        request: R,
    ) -> Result<Outcome<R::Reply>, TaskError> {
        let action = request.into_action();
        action.require(&ready_node(&self.client, node).await?)?;
        if let Action::Backup { volumes, .. } = &action {
            self.publish_pause(volumes).await?;
        }
        let id = task::submit(&self.client, node, action, false).await?;
        *self.awaited.lock() = Some((node.to_owned(), id.clone()));
        let outcome = self.wait_for_task(node, &id).await;
        task::remove(&self.client, node, &id).await?;
        Ok(outcome?.read())
    }

    /// Tells the node of these volumes for how long it may pause their databases.
    async fn publish_pause(&self, volumes: &[String]) -> Result<(), Error> {
        let max_pause = Config::load(&self.client).await?.max_pause();
        let all = ListParams::default();
        for name in volumes {
            if let Some(volume) = Volume::get(&self.client, name).await? {
                let pods: Vec<Pod> = self.client.list(volume.claim.namespace(), &all).await?;
                max_pause.publish(&self.client, &volume, &pods).await?;
            }
        }
        Ok(())
    }

    async fn wait_for_task(&self, name: &str, id: &str) -> Result<Outcome, TaskError> {
        let began = Instant::now();
        let mut waiter = Waiter::of::<Node>(&self.client, None, Some(name));
        loop {
            let node = self.node_with_task(name, id).await?;
            match task::report(&node, id) {
                Some(task::Report {
                    outcome: Some(outcome),
                    ..
                }) => return Ok(outcome),
                Some(report) => self.dialog.progress(&report.progress),
                None if began.elapsed() > RESPONSE_TIMEOUT => {
                    return Err(TaskError::NoResponse(name.to_owned()));
                }
                None if began.elapsed() > Duration::from_secs(2) => {
                    self.dialog.phase(&format!("waiting for node {name}"))
                }
                None => {}
            }
            if task::tasks(&node).iter().all(|(other, _)| other != id) {
                return Err(TaskError::TakenOver);
            }
            waiter.wait().await;
        }
    }

    /// Like [`ready_node`], but waits out an outage of the node's site once it has accepted the task.
    async fn node_with_task(&self, name: &str, id: &str) -> Result<Node, TaskError> {
        loop {
            let node = self.client.get_opt::<Node>(None, name).await?;
            let node = node.ok_or_else(|| NodeError::NotReady(name.to_owned()))?;
            if is_ready(&node) {
                return Ok(node);
            }

            let all: Vec<Node> = self.client.list(None, &ListParams::default()).await?;
            let all = Vec::from_iter(all.into_iter().map(Arc::new));
            let is_accepted = task::report(&node, id).is_some();
            if !is_accepted || !outage::is_cut_off(&node, &all, Timestamp::now()) {
                return Err(NodeError::NotReady(name.to_owned()).into());
            }
            self.dialog
                .phase(&format!("waiting for the link to node {name}"));
            tokio::time::sleep(OUTAGE_POLL_INTERVAL).await;
        }
    }

    /// Withdraws the task whose outcome this command has stopped waiting for.
    pub(crate) async fn cancel(&self) {
        let awaited = self.awaited.lock().take();
        if let Some((node, id)) = awaited {
            drop(task::remove(&self.client, &node, &id).await);
        }
    }

    /// Cancels the downloads and installations that an interrupted command has posted for these volumes.
    pub(crate) async fn cancel_stale_tasks(
        &self,
        node: &str,
        volumes: &[Volume],
    ) -> Result<(), TaskError> {
        for (id, task) in task::tasks(&ready_node(&self.client, node).await?) {
            let is_stale = !matches!(task.action, Action::Backup { .. } | Action::Retire { .. });
            if is_stale
                && volumes
                    .iter()
                    .any(|volume| task.action.volumes().contains(&volume.name))
            {
                task::remove(&self.client, node, &id).await?;
            }
        }
        Ok(())
    }

    /// A machine that has just died is still Ready.
    pub(crate) async fn is_alive(&self, node: &str) -> Result<bool, TaskError> {
        match self.run(node, request::Ping {}).await {
            Err(TaskError::Node(NodeError::NotReady(_))) => Ok(false),
            pinged => pinged.map(|_| true),
        }
    }

    /// Does all that can be done while the Pods run.
    pub(crate) async fn fetch(
        &self,
        node: &str,
        destination: &Destination,
        source: &Source,
    ) -> Result<Option<Damage>, TaskError> {
        match source.fetch_action(destination.clone()) {
            Some(action) => Ok(self.run(node, action).await?.damage),
            None => Ok(None),
        }
    }

    pub(crate) async fn image_record(&self, volume: &Volume) -> Result<ImageRecord, TaskError> {
        let action = request::ListUpdates {
            volume: volume.name.clone(),
        };
        self.run(&volume.node, action)
            .await?
            .history
            .ok_or(TaskError::NoHistory)
    }

    /// Returns once the node has seen its path holds, and has retired its old directories.
    pub(crate) async fn sync_with(&self, node: &str, volume: &Volume) -> Result<(), TaskError> {
        let action = request::FindOverlaps {
            volume: volume.name.clone(),
            paths: Vec::new(),
        };
        self.run(node, action).await.map(drop)
    }
}
