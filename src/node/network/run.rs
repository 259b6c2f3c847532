//! The reconcile loop: watches Nodes and applies links, routes and rules to the kernel.

use std::collections::HashSet;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use sampan_client::{Informers, Lister};
use sampan_host::Journal;
use sampan_util::{Backoff, Shutdown, disk, task};
use tokio::sync::{Notify, watch};

use crate::apply::{Links, RejectedRoute};
use crate::attach::NodeLinkConfig;
use crate::cni::{self, Server};
use crate::docker::DockerPod;
use crate::forwarding::{Firewall, accept};
use crate::ipam::{self, Ipam};
use crate::overlay::resolver::Resolver;
use crate::overlay::{Backend, OverlayReport, Uplink};
use crate::plan::{NodeFacts, NodePlan, plan_node};
use crate::policy::Enforcer;
use crate::settings::{Paths, Settings, TABLE_NAME};
use crate::tables::Tables;
use crate::watch::NetlinkWatch;
use crate::{apply, install, managers};

const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// Back-off for routes that the kernel rejected, unless another change triggers a retry sooner.
const RETRY_ROUTES: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(600));

const SETTLE: Duration = Duration::from_millis(300);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0}; the pod network needs root (CAP_NET_ADMIN) and a kernel with nf_tables and veth")]
    Kernel(#[from] apply::Error),
    #[error(transparent)]
    Addresses(#[from] ipam::Error),
    #[error(transparent)]
    Install(#[from] install::Error),
    #[error("cannot serve the CNI plugin at {path}: {source}")]
    Socket {
        path: String,
        source: std::io::Error,
    },
    #[error("failed to release the IPs of deleted sandboxes: {0}")]
    Release(String),
    #[error("pod network setup failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// The health of the pod network. Clones share their state.
#[derive(Debug, Clone)]
pub struct Health(Arc<watch::Sender<State>>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// Pods can be attached.
    pub ready: bool,
    /// The node's own addresses in its Pod CIDRs (where its DNS listens).
    pub gateways: Vec<std::net::IpAddr>,
    pub pod_cidrs: Vec<ipnet::IpNet>,
    /// The overlay report to publish on the Node.
    pub report: Option<OverlayReport>,
    /// Problems that obstruct Pod traffic, as messages for users.
    pub problems: Vec<String>,
    /// Why the last attempt to set up the network failed.
    pub error: Option<String>,
}

impl Default for Health {
    fn default() -> Self {
        Self(Arc::new(watch::channel(State::default()).0))
    }
}

impl Health {
    pub fn state(&self) -> State {
        self.0.borrow().clone()
    }

    /// Returns once pods can be attached.
    pub async fn ready(&self) -> State {
        self.wait_until(|state| state.ready).await
    }

    /// Waits until the state satisfies `condition`.
    pub async fn wait_until(&self, condition: impl FnMut(&State) -> bool) -> State {
        let mut receiver = self.0.subscribe();
        // The sender lives in `self`, so this cannot fail.
        let found = receiver
            .wait_for(condition)
            .await
            .map(|state| state.clone());
        found.unwrap_or_default()
    }

    pub fn subscribe(&self) -> watch::Receiver<State> {
        self.0.subscribe()
    }
}

/// Serves the CNI plugin and watches the cluster's nodes until shutdown. Links, routes and rules
/// stay afterwards, so pods keep their connectivity.
pub async fn run(
    settings: Settings,
    informers: &Informers,
    journal: &Journal,
    health: Health,
    shutdown: Shutdown,
) -> Result<(), Error> {
    let network = Network::open(settings, journal, None)?;
    network.run(informers, health, shutdown).await
}

/// The pod network of one node. Clones share their state.
#[derive(Clone)]
pub struct Network {
    settings: Arc<Settings>,
    journal: Journal,
    server: Server,
}

impl Network {
    /// Loads the existing allocations; changes nothing on the host yet.
    pub fn open(
        settings: Settings,
        journal: &Journal,
        policy: Option<Enforcer>,
    ) -> Result<Self, Error> {
        Ok(Self {
            server: start(&settings, journal, policy)?,
            settings: Arc::new(settings),
            journal: journal.clone(),
        })
    }

    /// Lets Pods keep their addresses when they get a new sandbox, as after a boot.
    pub fn set_former_addresses(&self, lookup: crate::cni::server::FormerAddressLookup) {
        self.server.set_former_addresses(lookup);
    }

    /// Sets where warnings about Pods go.
    pub fn set_recorder(&self, recorder: sampan_client::Recorder) {
        self.server.set_recorder(recorder);
    }

    /// Returns the Pod that has this address, if it is on a Docker network.
    pub fn docker_pod(&self, address: std::net::IpAddr) -> Option<DockerPod> {
        self.server.docker_pod(address)
    }

    /// See [`run`].
    pub async fn run(
        self,
        informers: &Informers,
        health: Health,
        shutdown: Shutdown,
    ) -> Result<(), Error> {
        let Self {
            settings,
            journal,
            server,
        } = &self;
        let serving = serve(server.clone(), settings, shutdown.clone());
        let following = follow(settings, informers, journal, server, &health, &shutdown);
        tokio::select! {
            result = serving => result,
            result = following => result,
        }
    }

    /// Releases the addresses of sandboxes that the runtime does not know, as left by a crash or
    /// lost runtime state. Call it only while no sandbox is being created. Returns how many there
    /// were.
    pub async fn release_unknown(&self, live: HashSet<String>) -> Result<usize, Error> {
        let server = self.server.clone();
        let released = task::spawn_blocking(move || server.release_unknown(&live)).await?;
        released.map_err(|failure| Error::Release(failure.to_string()))
    }
}

fn start(
    settings: &Settings,
    journal: &Journal,
    policy: Option<Enforcer>,
) -> Result<Server, Error> {
    let ipam = Ipam::open(settings.paths.addresses())?;
    let tables = Tables::open(TABLE_NAME, journal)?;
    Ok(Server::new(
        ipam,
        tables,
        settings.families(),
        journal.clone(),
        policy,
    ))
}

async fn serve(server: Server, settings: &Settings, shutdown: Shutdown) -> Result<(), Error> {
    let path = settings.paths.socket();
    let served = cni::serve(server, &path, shutdown).await;
    served.map_err(|source| Error::Socket {
        path: path.display().to_string(),
        source,
    })
}

/// Why the loop woke up.
pub(crate) enum WakeReason {
    Nodes,
    Retry,
    /// An address of the local network has answered differently.
    Neighbours,
    /// Links, addresses or routes that the plan relies on have changed.
    Links,
    /// Our nftables tables have changed, or other programs' that Pod traffic passes.
    Tables,
}

struct NetworkReconciler<'a> {
    settings: &'a Settings,
    journal: &'a Journal,
    server: &'a Server,
    health: &'a Health,
    nodes: Lister<Node>,
    changed: Arc<Notify>,
    watch: NetlinkWatch,
    resolver: Resolver,
    /// The applied plan, apart from the routes in `refused`.
    applied: Option<NodePlan>,
    refused: Vec<RejectedRoute>,
    /// Consecutive failures of the whole plan; `refusals` counts those of the rejected routes.
    failures: u32,
    refusals: u32,
}

async fn follow(
    settings: &Settings,
    informers: &Informers,
    journal: &Journal,
    server: &Server,
    health: &Health,
    shutdown: &Shutdown,
) -> Result<(), Error> {
    let nodes = informers.lister::<Node>();
    let changed = Arc::new(Notify::new());
    let wake = Arc::clone(&changed);
    nodes.on_change(move |change| {
        let mut facts = change.states().map(|node| NodeFacts::of(node));
        let newest = facts.next();
        // Node status updates are frequent and rarely change these fields.
        if facts.next() != newest {
            wake.notify_one();
        }
    });
    // Events of the initial list may arrive before the informer is synced, so wake once more then.
    let (listed, wake) = (nodes.clone(), Arc::clone(&changed));
    let listed = async move {
        listed.synced().await;
        wake.notify_one();
    };
    let follower = NetworkReconciler {
        settings,
        journal,
        server,
        health,
        nodes,
        changed,
        watch: NetlinkWatch::open(),
        resolver: Resolver::default(),
        applied: None,
        refused: Vec::new(),
        failures: 0,
        refusals: 0,
    };
    let mut running = std::pin::pin!(follower.run(shutdown));
    tokio::select! {
        result = &mut running => return result,
        () = listed => {}
    }
    running.await
}

impl NetworkReconciler<'_> {
    async fn run(mut self, shutdown: &Shutdown) -> Result<(), Error> {
        // Start from the cached node list, so that the network comes up without the API.
        let mut wanted = read_last(self.settings);
        loop {
            if let Some(plan) = wanted {
                self.apply(plan).await;
            }
            let wake = tokio::select! {
                wake = self.wake() => wake,
                () = shutdown.wait() => return Ok(()),
            };
            let changed = match wake {
                WakeReason::Nodes | WakeReason::Retry | WakeReason::Neighbours => self.wanted(),
                // The event may be a late one for our own change, or not affect us.
                WakeReason::Links => {
                    let intact = self.links_are_intact();
                    let again = self.again_unless(intact);
                    // The uplink's subnets or its MTU may have changed.
                    self.wanted().or(again)
                }
                WakeReason::Tables => {
                    if let Some(plan) = &self.applied {
                        accept_pod_traffic(self.journal, plan);
                        report_problems(self.health, problems(plan, &self.refused));
                    }
                    let intact = self.server.tables_are_intact();
                    self.again_unless(intact)
                }
            };
            wanted = changed.or_else(|| self.again_if_taken());
        }
    }

    async fn wake(&mut self) -> WakeReason {
        let retry = async {
            let pause = match (self.failures, self.refused.as_slice()) {
                (0, []) => return std::future::pending().await,
                (0, _) => RETRY_ROUTES.delay(self.refusals),
                (failures, _) => RETRY.delay(failures - 1),
            };
            tokio::time::sleep(pause).await;
        };
        let plan = self.applied.as_ref();
        tokio::select! {
            () = self.changed.notified() => WakeReason::Nodes,
            () = retry => WakeReason::Retry,
            () = self.resolver.changed(plan.map(|plan| &plan.unconfirmed)) => WakeReason::Neighbours,
            wake = self.watch.changed(plan) => {
                // Debounce: link events come in bursts.
                tokio::time::sleep(SETTLE).await;
                wake
            }
        }
    }

    /// The current plan, if it differs from the applied one.
    fn wanted(&self) -> Option<NodePlan> {
        if !self.nodes.is_synced() {
            return read_last(self.settings).filter(|plan| self.applied.as_ref() != Some(plan));
        }
        let nodes = self.nodes.list(None);
        let facts: Vec<_> = nodes.iter().map(|n| NodeFacts::of(n)).collect();
        let plan = plan(self.settings, &facts)?;
        write_last(self.settings, &facts);
        (self.applied.as_ref() != Some(&plan)).then_some(plan)
    }

    fn links_are_intact(&self) -> Result<bool, Error> {
        // Nothing to restore if no plan was applied; the retry has its own timer.
        let Some(plan) = &self.applied else {
            return Ok(true);
        };
        let routed = || self.server.pods_are_routed().map_err(apply::Error::from);
        let mut links = Links::open(self.journal)?;
        Ok(links.is_intact(plan, &self.refused)? && routed()?)
    }

    /// Returns the applied plan for reapplying if the kernel now accepts a rejected route.
    fn again_if_taken(&mut self) -> Option<NodePlan> {
        if self.refused.is_empty() {
            return None;
        }
        self.refusals = self.refusals.saturating_add(1);
        let mut links = Links::open(self.journal).ok()?;
        if !links.accepts_any(&self.refused) {
            return None;
        }
        self.refusals = 0;
        self.applied.take()
    }

    /// Returns the applied plan for reapplying unless the kernel state was verified as intact.
    fn again_unless(&mut self, intact: Result<bool, impl std::fmt::Display>) -> Option<NodePlan> {
        match intact {
            Ok(true) => return None,
            Ok(false) => {
                tracing::info!("another program changed the pod network; restoring it");
            }
            Err(error) => {
                tracing::warn!(%error, "failed to verify the pod network; applying it again");
            }
        }
        self.applied.take()
    }

    async fn apply(&mut self, plan: NodePlan) {
        let result = execute(self.settings, self.journal, self.server, &plan).await;
        report(self.health, &plan, &result);
        self.refused.clear();
        match result {
            Ok(outcome) if outcome.unconnected.is_none() => {
                self.refused = outcome.refused;
                self.applied = Some(plan);
                self.failures = 0;
            }
            _ => {
                self.applied = None;
                self.failures += 1;
            }
        }
    }
}

/// The partial failures of an applied plan.
#[derive(Debug, Default)]
struct ApplyOutcome {
    refused: Vec<RejectedRoute>,
    /// Why the overlay could not be set up, or lost Pod routes could not be restored.
    unconnected: Option<String>,
    /// Why no other node can be reached.
    fatal: Option<String>,
}

async fn execute(
    settings: &Settings,
    journal: &Journal,
    server: &Server,
    plan: &NodePlan,
) -> Result<ApplyOutcome, Error> {
    let (settings, journal) = (settings.clone(), journal.clone());
    let (server, plan) = (server.clone(), plan.clone());
    let task = task::spawn_blocking(move || {
        accept_pod_traffic(&journal, &plan);
        managers::exclude_links(&journal);
        let mut links = Links::open(&journal)?;
        // The Pods of this node, and its DNS, do not need the overlay.
        let overlay = links
            .apply_overlay(&plan, settings.wireguard_key.as_ref())
            .err();
        let overlay = overlay.map(|error| format!("cannot set up the overlay: {error}"));
        let fatal = overlay
            .clone()
            .filter(|_| settings.backend == Backend::WireguardNative);
        let refused = links.apply(&plan)?;
        let side = NodeLinkConfig {
            gateways: plan.gateways.clone(),
            pod_ranges: [&plan.pod_cidrs[..], &plan.cluster_cidrs].concat(),
            mtu: plan.paths.mtu,
            cluster_dns: settings.cluster_dns.clone(),
        };
        server.set_node(&plan, side)?;
        if let Err(failure) = server.release_dead() {
            tracing::warn!(error = %failure, "failed to release the IPs of deleted sandboxes");
        }
        let unconnected = server.reconnect_pods().err();
        // A new node that could reach no other one stays NotReady.
        if fatal.is_none() {
            install::install(&settings.paths, &settings.executable)?;
        }
        Ok(ApplyOutcome {
            fatal,
            refused,
            unconnected: unconnected.map(|error| error.to_string()).or(overlay),
        })
    });
    task.await?
}

/// A failure does not stop the network: the chain is then reported as an obstacle.
fn accept_pod_traffic(journal: &Journal, plan: &NodePlan) {
    if let Err(error) = accept::ensure(journal, &plan.cluster_cidrs) {
        tracing::warn!(%error, "failed to add accept rules to the iptables FORWARD chain");
    }
}

fn report(health: &Health, plan: &NodePlan, result: &Result<ApplyOutcome, Error>) {
    match result {
        Ok(outcome) => {
            let mut texts = problems(plan, &outcome.refused);
            texts.extend(outcome.unconnected.clone());
            report_problems(health, texts);
            tracing::info!(ranges = ?plan.pod_cidrs, peers = plan.paths.hops.len(), "pod network configured");
            if let Some(first) = plan.lookalikes.first() {
                tracing::info!(
                    count = plan.lookalikes.len(),
                    first,
                    "nodes in our subnet have not answered with their own MAC address, and count as another site; \
                     their Pods are reached only through a --node-external-ip"
                );
            }
            health.0.send_modify(|state| {
                state.ready = true;
                state.error = outcome.fatal.clone();
                state.gateways = plan.gateways.clone();
                state.pod_cidrs = plan.pod_cidrs.clone();
                state.report = Some(plan.report.clone());
            });
        }
        Err(error) => {
            tracing::error!(%error, "cannot set up the pod network");
            health.0.send_modify(|state| {
                state.problems = vec![error.to_string()];
                state.error = Some(error.to_string());
            });
        }
    }
}

/// The problems of a configured network: rejected routes and firewall obstacles.
fn problems(plan: &NodePlan, refused: &[RejectedRoute]) -> Vec<String> {
    let obstacles = Firewall::read()
        .unwrap_or_default()
        .obstacles(&plan.cluster_cidrs);
    let refused = refused.iter().map(|refused| refused.reason.clone());
    refused
        .chain(obstacles.iter().map(ToString::to_string))
        .collect()
}

/// Updates the problems and logs the new ones.
fn report_problems(health: &Health, texts: Vec<String>) {
    health.0.send_if_modified(|state| {
        for text in texts.iter().filter(|text| !state.problems.contains(text)) {
            tracing::warn!("{text}");
        }
        std::mem::replace(&mut state.problems, texts) != state.problems
    });
}

/// The plan for the cached node list.
fn read_last(settings: &Settings) -> Option<NodePlan> {
    plan(settings, &known_nodes(&settings.paths)?)
}

fn plan(settings: &Settings, nodes: &[NodeFacts]) -> Option<NodePlan> {
    let uplink = Uplink::read(&settings.node_ips).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the machine's links and routes");
        Uplink::default()
    });
    plan_node(settings, &uplink, nodes)
}

/// The cluster's nodes as last seen in the API.
pub fn known_nodes(paths: &Paths) -> Option<Vec<NodeFacts>> {
    serde_json::from_slice(&fs::read(paths.last_node()).ok()?).ok()
}

/// Caches the node list. Best effort: it is only needed for a start without the API.
fn write_last(settings: &Settings, facts: &[NodeFacts]) {
    let path = settings.paths.last_node();
    let written = serde_json::to_vec(facts)
        .map_err(std::io::Error::from)
        .and_then(|bytes| {
            if fs::read(&path).is_ok_and(|old| old == bytes) {
                return Ok(());
            }
            Ok(disk::write_volatile(&path, disk::PUBLIC, &bytes[..])?)
        });
    if let Err(error) = written {
        tracing::warn!(path = %path.display(), %error, "failed to cache the node list");
    }
}
