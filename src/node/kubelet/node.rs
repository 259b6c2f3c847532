//! Registers the Node, updates its status and renews its Lease.
//!
//! One loop renews the Lease, and another checks the runtime every ten seconds. The status is written when
//! it changes, or every five minutes. While the runtime or its network is not ready the loop polls
//! faster, so that the node becomes Ready promptly. Upstream counterpart: `kubelet_node_status` and
//! the node lease controller.

pub mod cloud;
pub mod lease;
mod register;
pub mod status;
pub mod traffic;

use crate::eviction::Pressure;
use crate::machine::{Disk, MachineInfo};
use crate::pod::WatchedVersion;
use crate::runtime::supervisor::RuntimeLiveness;
use crate::settings::Settings;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeStatus, ObjectReference};
pub use register::announce;
use sampan_api::link::{self, Link};
use sampan_client::{Client, Error, Lister, Patch, Recorder};
use sampan_cri::runtime::v1::{
    ListImagesRequest, RuntimeCondition, StatusRequest, StatusResponse, VersionRequest,
};
use sampan_cri::{Images, Runtime};
use sampan_reasons::kubelet::{NETWORK_NOT_READY, RUNTIME_DOWN};
use sampan_util::Shutdown;
use sampan_util::clock::{JumpMeter, STEPS};
use serde_json::json;
use status::{Health, NodeStatusInputs};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// A report only repeats what the server knows, and is as large as ten renewals.
const METERED_REPORT_INTERVAL: Duration = Duration::from_secs(3600);
const IMAGES_INTERVAL: Duration = Duration::from_secs(60);
/// How long the runtime may be down, for a restart, before the node is NotReady.
const RUNTIME_TOLERANCE: Duration = Duration::from_secs(30);
const RUNTIME_TIMEOUT: Duration = Duration::from_secs(10);
/// After this, fail over to another server. Retries must fit into the node monitor grace period (50
/// s).
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: sampan_util::Backoff =
    sampan_util::Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// Returns the current Lease renewal interval for a node on this kind of link.
pub type LeaseInterval = Arc<dyn Fn(Link) -> Duration + Send + Sync>;

pub struct NodeLoop {
    pub settings: Arc<Settings>,
    pub client: Client,
    pub recorder: Recorder,
    pub runtime: Runtime,
    pub images: Images,
    pub machine: MachineInfo,
    /// The informer's copy of the Node.
    pub node: Lister<Node>,
    /// Its file system determines the node's ephemeral storage.
    pub data_dir: PathBuf,
    /// Triggers an immediate status update.
    pub nudge: Arc<Notify>,
    /// Whether the runtime's process is up.
    pub up: watch::Receiver<RuntimeLiveness>,
    pub pressure: watch::Receiver<Pressure>,
    pub plugins: Box<dyn Fn() -> status::PluginStatus + Send + Sync>,
    pub lease_interval: LeaseInterval,
    /// Publishes whether the pod network is ready.
    pub network: watch::Sender<Result<(), String>>,
}

/// State carried between iterations.
#[derive(Default)]
struct NodeLoopState {
    /// The node as the server has it.
    node: Option<Arc<Node>>,
    watched: WatchedVersion,
    /// Reset after a failure to force a write: the control plane may have marked the node
    /// unreachable.
    reported_at: Option<Instant>,
    is_cordoned: bool,
    runtime_version: String,
    images: Vec<k8s_openapi::api::core::v1::ContainerImage>,
    images_at: Option<Instant>,
    /// The runtime's last status response and its time.
    answered: Option<(Instant, StatusResponse)>,
    /// The disk capacity as first read: some file systems report a different one after every write.
    capacity_bytes: Option<u64>,
    failures: u32,
}

impl NodeLoop {
    pub async fn run(self, shutdown: Shutdown) {
        self.event("Starting", "Starting kubelet.".to_owned());
        let (node, registered) = watch::channel(None);
        let reconnected = Notify::new();
        tokio::select! {
            () = self.keep_status(&node, &reconnected, &shutdown) => {}
            () = self.keep_lease(registered, &reconnected) => {}
        }
    }

    /// Publishes the Node in `node` while it is registered.
    async fn keep_status(
        &self,
        node: &watch::Sender<Option<Arc<Node>>>,
        reconnected: &Notify,
        shutdown: &Shutdown,
    ) {
        let mut progress = NodeLoopState::default();
        let mut up = self.up.clone();
        let mut jumps = JumpMeter::start();
        loop {
            let steps = STEPS.count();
            // The last heartbeat has the wrong date, and so looks stale.
            if jumps.take().is_some() {
                progress.reported_at = None;
            }
            let pause = self.round(&mut progress).await;
            node.send_replace(progress.node.clone());
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = reconnected.notified() => progress.reported_at = None,
                () = self.nudge.notified() => {}
                () = STEPS.changed(steps) => {}
                Ok(()) = up.changed() => progress.runtime_version.clear(),
                () = shutdown.wait() => return,
            }
        }
    }

    /// Runs one iteration; returns the delay until the next.
    async fn round(&self, progress: &mut NodeLoopState) -> Duration {
        let health = self.health(progress).await;
        let network = match (&health.runtime, &health.network) {
            (Err(problem), _) | (_, Err(problem)) => Err(problem.clone()),
            _ => Ok(()),
        };
        let is_ready = network.is_ok() && health.is_fresh;
        self.network.send_if_modified(|current| {
            let changes = *current != network;
            *current = network;
            changes
        });
        match self.in_time(self.write(progress, &health)).await {
            Ok(()) if is_ready => {
                progress.failures = 0;
                return self.settings.status_update_interval.min(MAX_CHECK_INTERVAL);
            }
            Ok(()) => {}
            Err(error) => {
                tracing::debug!(%error, "failed to update the node status");
                progress.reported_at = None;
            }
        }
        let pause = RETRY.base(progress.failures);
        progress.failures = progress.failures.saturating_add(1);
        pause
    }

    /// Calls the API server with a timeout, then reconnects: the server or the connection may have
    /// died silently.
    async fn in_time<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        if let Ok(answered) = tokio::time::timeout(SERVER_TIMEOUT, call).await {
            return answered;
        }
        self.client.transport().start_over();
        let problem = format!("timed out after {SERVER_TIMEOUT:?}");
        Err(Error::Unreachable(problem))
    }

    async fn health(&self, progress: &mut NodeLoopState) -> Health {
        let reply = call_runtime(self.runtime.status(StatusRequest::default())).await;
        let is_fresh = reply.is_ok();
        let recent = progress
            .answered
            .as_ref()
            .filter(|(at, _)| at.elapsed() < RUNTIME_TOLERANCE);
        let reply = match (reply, recent) {
            (Ok(reply), _) => {
                progress.answered = Some((Instant::now(), reply.clone()));
                reply
            }
            (Err(_), Some((_, before))) => before.clone(),
            (Err(error), None) => {
                return Health {
                    runtime: Err(RUNTIME_DOWN.format([&error])),
                    pressure: *self.pressure.borrow(),
                    plugins: (self.plugins)(),
                    ..Health::default()
                };
            }
        };
        if is_fresh {
            self.refresh_version(progress).await;
            self.refresh_images(progress).await;
        }
        let mut disk = Disk::read(&self.data_dir).unwrap_or_default();
        if disk.capacity_bytes > 0 {
            let first = progress.capacity_bytes.get_or_insert(disk.capacity_bytes);
            disk.capacity_bytes = *first;
        }
        Health {
            runtime: condition(&reply, "RuntimeReady", "container runtime not ready"),
            network: condition(&reply, "NetworkReady", NETWORK_NOT_READY),
            is_fresh,
            handlers: reply.runtime_handlers,
            features: reply.features,
            pressure: *self.pressure.borrow(),
            plugins: (self.plugins)(),
            disk,
        }
    }

    async fn refresh_version(&self, progress: &mut NodeLoopState) {
        if progress.runtime_version.is_empty()
            && let Ok(version) = call_runtime(self.runtime.version(VersionRequest::default())).await
        {
            progress.runtime_version =
                status::runtime_version(&version.runtime_name, &version.runtime_version);
        }
    }

    async fn refresh_images(&self, progress: &mut NodeLoopState) {
        let is_recent = progress
            .images_at
            .is_some_and(|at| at.elapsed() < IMAGES_INTERVAL);
        if is_recent {
            return;
        }
        if let Ok(reply) = call_runtime(self.images.list_images(ListImagesRequest::default())).await
        {
            progress.images = status::images(&reply.images);
            progress.images_at = Some(Instant::now());
        }
    }

    /// Registers the node, or writes its status if that is due.
    async fn write(&self, progress: &mut NodeLoopState, health: &Health) -> Result<(), Error> {
        let facts = NodeStatusInputs {
            settings: &self.settings,
            machine: &self.machine,
            runtime_version: &progress.runtime_version,
            images: &progress.images,
            health,
        };
        let now = Timestamp::now();
        let seen = self.node.get(None, &self.settings.node_name);
        // A deleted Node has no link here, so the next report, which notices the deletion, is soon due.
        let report_interval = match link_of(seen.as_deref()) {
            Link::Lan | Link::Wan => REPORT_INTERVAL,
            Link::Metered => METERED_REPORT_INTERVAL,
        };
        progress.node = newest(progress.node.take(), seen, &mut progress.watched);
        let Some(node) = &progress.node else {
            let status = status::render(&facts, &NodeStatus::default(), now);
            let node = register::register(&self.client, &self.settings, status).await?;
            self.announce(None, node.status.as_ref());
            progress.node = Some(Arc::new(node));
            // An existing Node may have a stale status: compare again at once.
            return Box::pin(self.write(progress, health)).await;
        };
        self.announce_cordon(node, &mut progress.is_cordoned);
        self.restore_labels(node).await;
        let before = node.status.clone().unwrap_or_default();
        let status = status::render(&facts, &before, now);
        let is_due = progress
            .reported_at
            .is_none_or(|at| at.elapsed() >= report_interval);
        if !is_due && !status::differs(&before, &status) {
            return Ok(());
        }
        let mut patch = status::patch(&status);
        // Our copy may be older than the provider's last write.
        if self.settings.cloud.owns_addresses(&before)
            && let Some(fields) = patch.as_object_mut()
        {
            fields.remove("addresses");
        }
        if let Some(allocatable) = patch["allocatable"].as_object_mut() {
            allocatable.extend(status::withdrawn(&before, &status));
        }
        let patch = Patch::Strategic(json!({"status": patch}));
        let name = &self.settings.node_name;
        let written = self.client.patch_status::<Node>(None, name, &patch).await;
        match written {
            Ok(node) => {
                self.announce(Some(&before), node.status.as_ref());
                progress.node = Some(Arc::new(node));
                progress.reported_at = Some(Instant::now());
                Ok(())
            }
            Err(error) => {
                if error.is_not_found() {
                    // The Node was deleted: register again.
                    progress.node = None;
                }
                Err(error)
            }
        }
    }

    /// A failure must not hold back the status; the next iteration tries again.
    async fn restore_labels(&self, node: &Node) {
        let labels = register::wrong_platform_labels(node, &self.settings);
        if labels.is_empty() {
            return;
        }
        let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
        let name = &self.settings.node_name;
        if let Err(error) = self.client.patch::<Node>(None, name, &patch).await {
            tracing::debug!(%error, "failed to restore the node's labels");
        }
    }

    fn event(&self, reason: &str, message: String) {
        let about = node_reference(&self.settings.node_name);
        self.recorder.record(about, false, reason, message);
    }

    /// Records an event for each changed condition.
    fn announce(&self, before: Option<&NodeStatus>, after: Option<&NodeStatus>) {
        let Some(after) = after else {
            return;
        };
        for reason in status::event_reasons(before, after) {
            self.announce_state(reason);
        }
    }

    fn announce_cordon(&self, node: &Node, told: &mut bool) {
        let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
        match (std::mem::replace(told, is_cordoned), is_cordoned) {
            (false, true) => self.announce_state("NodeNotSchedulable"),
            (true, false) => self.announce_state("NodeSchedulable"),
            _ => {}
        }
    }

    fn announce_state(&self, reason: &str) {
        let name = &self.settings.node_name;
        self.event(reason, format!("Node {name} status is now: {reason}"));
    }
}

/// By the label and not by `--link`, because the label decides the node's grace period.
fn link_of(node: Option<&Node>) -> Link {
    let label = node.and_then(|node| node.metadata.labels.as_ref()?.get(link::LABEL));
    Link::from_label(label.map(String::as_str))
}

/// The newer of the last written Node and the informer's copy, since others also write to it.
/// `None` until this kubelet has registered, whatever the informer has.
fn newest(
    known: Option<Arc<Node>>,
    seen: Option<Arc<Node>>,
    watched: &mut WatchedVersion,
) -> Option<Arc<Node>> {
    let known = known?;
    let is_newer = |seen: &Arc<Node>| watched.supersedes(&seen.metadata, &known.metadata);
    Some(seen.filter(is_newer).unwrap_or(known))
}

/// The Node's reference in events; its name doubles as the uid.
pub fn node_reference(name: &str) -> ObjectReference {
    ObjectReference {
        kind: Some("Node".to_owned()),
        name: Some(name.to_owned()),
        uid: Some(name.to_owned()),
        ..ObjectReference::default()
    }
}

/// Calls the runtime with a timeout.
async fn call_runtime<T>(
    call: impl Future<Output = Result<T, sampan_cri::Error>>,
) -> Result<T, String> {
    match tokio::time::timeout(RUNTIME_TIMEOUT, call).await {
        Ok(answered) => answered.map_err(|error| error.to_string()),
        Err(_) => Err(format!("timed out after {RUNTIME_TIMEOUT:?}")),
    }
}

fn condition(reply: &StatusResponse, kind: &str, words: &str) -> Result<(), String> {
    let rows: &[RuntimeCondition] = reply
        .status
        .as_ref()
        .map_or(&[], |s| s.conditions.as_slice());
    let Some(row) = rows.iter().find(|c| c.r#type == kind) else {
        return Err(format!("{words}: {kind} is not reported"));
    };
    if row.status {
        return Ok(());
    }
    Err(format!(
        "{words}: {kind}=false reason:{} message:{}",
        row.reason, row.message
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::pod::version;
    use sampan_client::testing::FakeServer;
    use sampan_client::{Informers, ListParams};

    fn node_loop(server: &FakeServer) -> NodeLoop {
        let (client, shutdown) = (server.client(), Shutdown::new());
        let channel = sampan_cri::connect_lazy("/nowhere/containerd.sock".as_ref());
        let own = ListParams::fields("metadata.name=n1");
        NodeLoop {
            settings: Arc::new(Settings::for_test()),
            recorder: Recorder::new(client.clone(), "kubelet", "n1"),
            runtime: Runtime::new(channel.clone()),
            images: Images::new(channel),
            machine: MachineInfo::read(),
            node: Informers::new(client.clone(), shutdown).lister_with(None, own),
            client,
            data_dir: "/".into(),
            nudge: Arc::default(),
            lease_interval: Arc::new(|_| lease::DEFAULT_INTERVAL),
            up: watch::channel(Err("none".to_owned())).1,
            network: watch::channel(Ok(())).0,
            pressure: watch::channel(Pressure::default()).1,
            plugins: Box::new(status::PluginStatus::default),
        }
    }

    /// After a time without news of it the control plane has declared the node dead.
    #[tokio::test]
    async fn what_others_have_written_is_put_right_at_once() {
        let server = FakeServer::new();
        let node = node_loop(&server);
        let (mut progress, health) = (NodeLoopState::default(), Health::default());
        node.write(&mut progress, &health).await.unwrap();
        server.forget_writes();
        node.write(&mut progress, &health).await.unwrap();
        assert_eq!(server.writes(), [] as [&str; 0]);
        let conditions =
            json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
        let dead: Node = node
            .client
            .patch_status(None, "n1", &Patch::Strategic(conditions))
            .await
            .unwrap();
        node.node
            .wait_until(|nodes| {
                nodes
                    .get(None, "n1")
                    .is_some_and(|seen| version(&seen.metadata) >= version(&dead.metadata))
            })
            .await;
        node.write(&mut progress, &health).await.unwrap();
        let status = server.all::<Node>().remove(0).status.unwrap();
        let ready = status
            .conditions
            .unwrap()
            .into_iter()
            .find(|c| c.type_ == "Ready");
        assert_eq!(ready.unwrap().status, "True");
    }

    #[tokio::test(start_paused = true)]
    async fn a_cordon_and_its_end_are_told_once() {
        let server = FakeServer::new();
        let (node, mut told) = (node_loop(&server), false);
        for unschedulable in [false, true, true, false] {
            let seen = json!({"metadata": {}, "spec": {"unschedulable": unschedulable}});
            node.announce_cordon(&serde_json::from_value(seen).unwrap(), &mut told);
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
        let events = server.all::<k8s_openapi::api::core::v1::Event>();
        let mut said: Vec<_> = events
            .iter()
            .map(|event| (event.reason.as_deref().unwrap(), event.count))
            .collect();
        said.sort_unstable();
        assert_eq!(
            said,
            [
                ("NodeNotSchedulable", Some(1)),
                ("NodeSchedulable", Some(1))
            ]
        );
    }

    #[tokio::test]
    async fn only_the_labels_of_the_platform_are_put_back() {
        let server = FakeServer::new();
        let node = node_loop(&server);
        let (mut progress, health) = (NodeLoopState::default(), Health::default());
        node.write(&mut progress, &health).await.unwrap();

        let edit = Patch::Merge(json!({"metadata": {"labels": {
            "kubernetes.io/os": null, "kubernetes.io/arch": "z80", "kubernetes.io/hostname": "mine",
        }}}));
        let edited: Node = node.client.patch(None, "n1", &edit).await.unwrap();
        node.node.wait_for(version(&edited.metadata)).await;
        node.write(&mut progress, &health).await.unwrap();

        let labels = server.all::<Node>().remove(0).metadata.labels.unwrap();
        assert_eq!(labels["kubernetes.io/os"], "linux");
        assert_eq!(labels["kubernetes.io/arch"], node.settings.architecture);
        assert_eq!(labels["kubernetes.io/hostname"], "mine");
    }
}
