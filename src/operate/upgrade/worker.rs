//! Starts an attempt for each order to this machine, and reports on it. Until there is one, it only watches its own object.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::nodes::OwnNode;
use sampan_client::{Client, Error, ListParams, Reconcile, Reconciler};
use sampan_installer::Upgrade;
use sampan_maintenance::subject::{LEASE_NAMESPACE, Subject};
use sampan_types::keys;
use sampan_types::upgrade::{Order, Progress, State, Status};
use sampan_util::{Shutdown, task};
use serde_json::json;

use super::attempt::Attempts;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

pub struct Worker {
    executable: PathBuf,
    attempts: Attempts,
    client: Client,
    subject: Subject,
}

impl Worker {
    /// `None` if `sampan upgrade` would not work here.
    pub fn new(data_dir: &Path, client: Client, subject: Subject) -> Option<Self> {
        Some(Self {
            executable: Upgrade::executable_of(data_dir)?,
            attempts: Attempts::new(data_dir),
            client,
            subject,
        })
    }

    pub async fn run(self: Arc<Self>, stop: Shutdown) {
        let api = Reconciler::new(self.client.clone(), stop);
        let mut orders = Orders {
            worker: self,
            ended: None,
        };
        api.run("upgrade", &mut orders).await;
    }

    /// `None` until the object exists.
    async fn metadata(&self, api: &Reconciler) -> Result<Option<ObjectMeta>, Error> {
        let name = match &self.subject {
            Subject::Node(name) => {
                let node = OwnNode::new(name, api.clone()).get().await;
                return Ok(node.map(|node| node.metadata.clone()));
            }
            Subject::Lease(name) => name,
        };
        let namespace = Some(LEASE_NAMESPACE);
        let own = ListParams::fields(format!("metadata.name={name}"));
        let leases = api.follow_with::<Lease>(namespace, own, |_| true).await;
        if let Some(lease) = leases.get(namespace, name) {
            return Ok(Some(lease.metadata.clone()));
        }
        let mut lease = Lease::default();
        lease.metadata.name = Some(name.clone());
        lease.metadata.namespace = namespace.map(str::to_owned);
        api.client.create(&lease).await.map(|_| None)
    }

    fn advance(&self, order: &Order) -> anyhow::Result<Progress> {
        if let Some(progress) = self.attempts.progress(order) {
            return Ok(progress);
        }
        tracing::info!(
            order = order.id,
            release = order.release,
            "starting an upgrade"
        );
        let mut command = Upgrade::detached(&self.executable);
        command.arg(format!("--order={}", order.release));
        command.arg(format!("--timeout={}s", order.timeout_seconds));
        self.attempts.begin(order, &mut command)?;
        let child = tokio::process::Command::from(command).spawn();
        let mut child =
            child.with_context(|| format!("cannot run {}", self.executable.display()))?;
        drop(task::spawn("upgrade", async move { child.wait().await }));
        Ok(Progress {
            id: order.id.clone(),
            ..Progress::default()
        })
    }
}

struct Orders {
    worker: Arc<Worker>,
    /// The last result, which includes a failure to start that no file records.
    ended: Option<Progress>,
}

impl Orders {
    async fn progress(&mut self, order: Order, api: &Reconciler) -> Progress {
        if let Some(ended) = self.ended.as_ref().filter(|ended| ended.id == order.id) {
            return ended.clone();
        }
        let (worker, id) = (Arc::clone(&self.worker), order.id.clone());
        let advanced = task::spawn_blocking(move || worker.advance(&order)).await;
        let advanced = advanced.map_err(anyhow::Error::from).flatten();
        let progress = advanced.unwrap_or_else(|error| Progress {
            id,
            state: State::Failed,
            skipped: 0,
            lines: vec![format!("sampan: cannot start the upgrade: {error:#}")],
        });
        if progress.state == State::Running {
            api.again_after(PROGRESS_INTERVAL);
            return progress;
        }
        if progress.state == State::Failed {
            tracing::warn!(order = progress.id, output = ?progress.lines, "the upgrade failed");
        }
        self.ended.insert(progress).clone()
    }
}

impl Reconcile for Orders {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let Some(metadata) = self.worker.metadata(api).await? else {
            return Ok(());
        };
        let status = Status::own(
            sampan_cluster::release::own_architecture(),
            match Order::of(&metadata) {
                Some(order) => Some(self.progress(order, api).await),
                None => None,
            },
        );
        if Status::of(&metadata).as_ref() == Some(&status) {
            return Ok(());
        }
        let (subject, value) = (&self.worker.subject, json!(status).to_string());
        subject
            .annotate(&api.client, keys::UPGRADE_STATUS, Some(value))
            .await
    }
}
