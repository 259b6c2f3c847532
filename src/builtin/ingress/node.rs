//! The per-node controller: keeps the routing table current, and the ports open while there are
//! routes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sampan_client::nodes::OwnNode;
use sampan_client::site::LocalNodes;
use sampan_client::{Client, Error, Reconcile, Reconciler, Recorder};
use sampan_types::keys;
use sampan_util::{Shutdown, task};

use crate::compile::{Compiled, RetainedState, compile};
use crate::events::Events;
use crate::mdns::Mdns;
use crate::metrics::Metrics;
use crate::ports::Ports;
use crate::proxy::Proxy;
use crate::proxy::budget::Budget;
use crate::secrets::{self, Secrets};
use crate::traffic::{self, Reporter};
use crate::watches::{LoadResult, Snapshot, Watches};

/// Short, because the node's ports refuse new connections meanwhile.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// The address from which to connect to an endpoint; `None` leaves the choice to the kernel.
pub type SourceAddress =
    Arc<dyn Fn(std::net::IpAddr) -> std::io::Result<Option<std::net::IpAddr>> + Send + Sync>;

pub struct Settings {
    pub node_name: String,
    /// Acts as the node.
    pub node_client: Client,
    pub metrics: Arc<Metrics>,
    pub source: SourceAddress,
    pub local_nodes: LocalNodes,
}

pub async fn run(client: Client, settings: Settings, stop: Shutdown) {
    let api = Reconciler::new(client.clone(), stop.clone());
    let recorder = Recorder::new(client, traffic::COMPONENT, &settings.node_name);
    let mut site_changes = settings.local_nodes.subscribe();
    let mut controller = NodeController {
        local_nodes: settings.local_nodes,
        events: Events::new(recorder.clone()),
        recorder,
        node: OwnNode::new(&settings.node_name, api.with_client(settings.node_client)),
        proxy: Proxy::new(settings.metrics, settings.source, Budget::of_machine()),
        retained: Arc::default(),
        watches: Watches::new(stop.clone()),
        secrets: Secrets::default(),
        ports: None,
        mdns: Mdns::default(),
        stop,
    };
    let wake = api.waker();
    let follow_site = async {
        while site_changes.changed().await.is_ok() {
            wake();
        }
    };
    tokio::select! {
        () = api.run("ingress", &mut controller) => {}
        () = follow_site => {}
    }

    // The ports are closed by now, and each connection ends after its running requests.
    let drained = async {
        while controller.proxy.metrics.open_connections() > 0 {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        tracing::info!("the ingress stops although connections are still open");
    }
}

struct NodeController {
    events: Events,
    recorder: Recorder,
    node: OwnNode,
    local_nodes: LocalNodes,
    proxy: Arc<Proxy>,
    retained: Arc<Mutex<RetainedState>>,
    watches: Watches,
    secrets: Secrets,
    /// `None` while there is no route.
    ports: Option<Ports>,
    mdns: Mdns,
    stop: Shutdown,
}

impl Reconcile for NodeController {
    const IS_BATCHED: bool = true;

    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let mut snapshot = match self.watches.load(api).await {
            LoadResult::Waiting => return Ok(()),
            LoadResult::NoRoutes => return self.close(Compiled::default(), api).await,
            LoadResult::Ready(snapshot) => snapshot,
        };
        let (slices, node, host_ports) = tokio::join!(
            api.follow(|_| true),
            self.node.get(),
            self.node.host_ports()
        );
        snapshot.slices = Some(slices);
        snapshot.local_nodes = self.local_nodes.clone();
        let mut compiled = self.compile(&mut snapshot);
        if compiled.served.is_empty() {
            return self.close(compiled, api).await;
        }
        // Without a Node, the API server gives no further Secret.
        if let Some(node) = &node {
            let allowed = secrets::allowed_on(node, compiled.secrets.clone(), api).await;
            let is_withdrawn = |key| !allowed.contains(key) && self.secrets.get(key).is_some();
            let has_lost = compiled.secrets.iter().any(is_withdrawn);
            if self.secrets.update(&allowed, api, &self.stop).await || has_lost {
                compiled = self.compile(&mut snapshot);
            }
        }
        self.proxy.replace(compiled.table);
        *self.retained.lock() = compiled.retained;
        self.proxy.metrics.prune();
        let Some(node) = node else {
            return Ok(());
        };
        let ports = self.ports.get_or_insert_with(|| {
            let ports = Ports::new(self.stop.child());
            task::spawn(
                "ingress-sweep",
                sweep(
                    Arc::clone(&self.retained),
                    self.recorder.clone(),
                    ports.stop.clone(),
                ),
            );
            ports
        });
        let (open, refusals) = ports.open(
            &self.proxy,
            &node,
            &host_ports,
            &snapshot.services.list(None),
            api,
        );
        compiled.hosts.local.retain(|_, _| !open.is_empty());
        let local = std::mem::take(&mut compiled.hosts.local);
        self.mdns.update(local, &node, &snapshot.services);
        let refusals = refusals.iter().flat_map(|message| {
            compiled
                .served
                .iter()
                .map(|source| (source.clone(), "PortConflict", message.clone()))
        });
        self.events.update(&compiled.findings, refusals);
        self.node
            .annotate(keys::INGRESS_PORTS, Some(&open.join(",")))
            .await
    }
}

impl NodeController {
    fn compile(&self, snapshot: &mut Snapshot) -> Compiled {
        snapshot.secrets = self.secrets.clone();
        compile(snapshot, &self.retained.lock(), &self.proxy.metrics)
    }

    async fn close(&mut self, compiled: Compiled, api: &Reconciler) -> Result<(), Error> {
        self.ports = None;
        self.mdns = Mdns::default();
        self.proxy.replace(Default::default());
        *self.retained.lock() = RetainedState::default();
        self.events.update(&compiled.findings, []);
        drop(compiled);
        self.proxy.metrics.prune();
        self.secrets
            .update(&Default::default(), api, &self.stop)
            .await;
        self.node.annotate(keys::INGRESS_PORTS, None).await
    }
}

/// Closes idle connections, and reports the routes whose requests keep failing.
async fn sweep(retained: Arc<Mutex<RetainedState>>, recorder: Recorder, stop: Shutdown) {
    let mut reporter = Reporter::default();
    while tokio::time::timeout(SWEEP_INTERVAL, stop.wait())
        .await
        .is_err()
    {
        let now = Instant::now();
        let mut failing = Vec::new();
        for endpoint in retained.lock().endpoints() {
            endpoint.sweep();
            failing.extend(endpoint.outcomes.failing(&endpoint.address, now));
        }

        for report in reporter.update(failing, now) {
            let is_warning = report.reason == traffic::FAILING;
            recorder.record(
                report.source.reference(),
                is_warning,
                report.reason,
                report.message,
            );
        }
    }
}
