//! The sync loop: informers report changed Services, and the diff is committed to the kernel.
//!
//! Changes are handled almost at once; they are batched into one transaction only when commits are
//! slow (thousands of Services).

mod kernel;
mod observe;
mod site;
mod unreachable;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node as ApiNode, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use sampan_client::site::LocalNodes;
use sampan_client::{Informers, Lister};
use sampan_host::{Change as HostChange, Journal};
use sampan_netlink::{Group, Monitor, Protocol, nft};
use sampan_util::{Backoff, Shutdown, task};
use tokio::sync::watch;

use crate::health::{self, Checks, Health};
use crate::settings::{NodeTopology, Settings};
use crate::{loopback, model, tracking};
use kernel::Kernel;
use observe::{Observed, PendingChanges, SyncScope};

/// Set by autoscalers before they remove a node.
const TAINT_LEAVING: &str = "ToBeDeletedByClusterAutoscaler";
/// While changes never stop, the proxy works at most a quarter of the time.
const SYNC_DELAY_FACTOR: u32 = 3;
const MAX_SYNC_DELAY: Duration = Duration::from_secs(2);
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "{0}; the service proxy needs root (CAP_NET_ADMIN) and the kernel modules of nftables (nft_nat, nft_masq, nft_ct, nft_fib, nft_numgen, nft_reject)"
    )]
    Kernel(#[from] sampan_netlink::Error),
    #[error(transparent)]
    Journal(#[from] sampan_host::Error),
    #[error("failed to compute the Service rules: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// Keeps the node's rules in sync with the API until shutdown; the rules stay afterwards. `offline`
/// is true while the node has no working server. The proxy also keeps `local_nodes` current.
pub async fn run(
    settings: Settings,
    informers: &Informers,
    journal: &Journal,
    health: Health,
    offline: watch::Receiver<bool>,
    local_nodes: LocalNodes,
    shutdown: Shutdown,
) -> Result<(), Error> {
    let observed = Observed::new(
        informers.lister::<Service>(),
        informers.lister::<EndpointSlice>(),
        informers.lister::<ApiNode>(),
        local_nodes.clone(),
    );
    let pending = observed.subscribe();
    let node = own_node(informers, &settings, &pending, &health);
    // Not waited for: an offline cache may not have them, and Services work without.
    let service_cidrs = service_cidrs(informers, &settings, &pending);
    let first = async {
        observed.synced().await;
        node.synced().await;
    };
    tokio::select! {
        () = first => {}
        () = shutdown.wait() => return Ok(()),
    }
    record_tables(&settings, journal)?;
    let checks = health::serve_checks(health.clone(), shutdown.clone());
    task::spawn("health-check-ports", checks);
    let localhost = loopback::serve(informers.lister(), node.clone(), settings.clone());
    let (silent, silent_nodes) = watch::channel(BTreeSet::new());
    let prober = unreachable::Prober {
        own_node: settings.node_name.clone(),
        nodes: node.clone(),
        slices: informers.lister(),
        local_nodes: local_nodes.clone(),
        offline,
        silent,
        pending: pending.clone(),
    };
    let site = site::SiteMonitor {
        own_node: settings.node_name.clone(),
        nodes: node.clone(),
        slices: informers.lister(),
        local_nodes,
        pending: pending.clone(),
    };
    let sync = SyncLoop {
        silent_nodes,
        kernel: Some(Kernel::open(&settings)?),
        monitor: open_monitor(),
        settings,
        observed,
        pending,
        node,
        service_cidrs,
        health,
        journal: journal.clone(),
        failures: 0,
    };
    tokio::select! {
        // The first rules must already know the site's nodes.
        biased;
        never = site.run() => match never {},
        ended = sync.run(&shutdown) => ended,
        never = prober.run() => match never {},
        never = localhost => match never {},
    }
}

struct SyncLoop {
    settings: Settings,
    observed: Observed,
    pending: PendingChanges,
    node: Lister<ApiNode>,
    service_cidrs: Lister<ServiceCIDR>,
    silent_nodes: watch::Receiver<BTreeSet<String>>,
    health: Health,
    journal: Journal,
    kernel: Option<Kernel>,
    monitor: Option<Monitor>,
    failures: u32,
}

impl SyncLoop {
    async fn run(mut self, shutdown: &Shutdown) -> Result<(), Error> {
        loop {
            let rest = tokio::select! {
                work = self.pending.next() => self.work(work).await,
                () = foreign_change(&mut self.monitor, self.kernel.as_ref(), &self.settings.table_name) => self.verify().await,
                () = shutdown.wait() => break,
            };
            tokio::select! {
                () = tokio::time::sleep(rest) => {}
                () = shutdown.wait() => break,
            }
        }
        let (observed, place) = (self.observed.clone(), self.topology());
        let handed_over = self.with_kernel(move |kernel| kernel.hand_over_dns(&observed, &place));
        if let Err(error) = handed_over.await {
            tracing::warn!(%error, "failed to send DNS queries to other nodes while this one is stopped");
        }
        Ok(())
    }

    fn topology(&self) -> NodeTopology {
        let node = self.node.get(None, &self.settings.node_name);
        NodeTopology {
            service_cidrs: self.further_ranges(),
            unreachable_nodes: self.silent_nodes.borrow().clone(),
            ..node
                .map(|node| model::node_topology(&node))
                .unwrap_or_default()
        }
    }

    fn further_ranges(&self) -> Vec<IpNet> {
        let all = self.service_cidrs.list(None);
        let ranges = all
            .iter()
            .flat_map(|one| self.settings.additional_ranges(one));
        let api = self.observed.slices_of(&model::ServiceName::api());
        let families = self.settings.families().into_iter();
        let sockets = families.flat_map(|family| model::sockets(&api, family));
        let servers: Vec<_> = sockets.map(|(ip, _)| ip).collect();
        let usable = ranges.filter(|range| !self.settings.is_in_other_use(range, &servers));
        usable.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Syncs the kernel; returns the delay before the next sync.
    async fn work(&mut self, work: SyncScope) -> Duration {
        let started = Instant::now();
        let synced = self.sync(work, self.topology()).await;
        health::SYNC_DURATIONS.observe(started.elapsed());
        match synced {
            Ok(checks) => {
                if !self.health.state().synced {
                    // These sysctls exist only once a rule uses conntrack.
                    tracking::set(&self.journal);
                }
                self.health.succeeded(checks);
                self.failures = 0;
                (started.elapsed() * SYNC_DELAY_FACTOR).min(MAX_SYNC_DELAY)
            }
            Err(error) => {
                tracing::error!(%error, "failed to sync the Service rules; keeping the previous ones");
                self.health
                    .failed(format!("failed to load the Service rules: {error}"));
                self.pending.add_all();
                self.failures += 1;
                RETRY.delay(self.failures - 1)
            }
        }
    }

    /// Checks our tables after an nftables event, and schedules a full sync if they were changed.
    async fn verify(&mut self) -> Duration {
        let intact = self.with_kernel(Kernel::is_intact).await;
        if !matches!(intact, Ok(true)) {
            tracing::warn!(
                "another program changed or removed the proxy's nftables table; restoring it"
            );
            self.pending.add_all();
        }
        Duration::ZERO
    }

    async fn sync(&mut self, work: SyncScope, place: NodeTopology) -> Result<Checks, Error> {
        let observed = self.observed.clone();
        self.with_kernel(move |kernel| kernel.sync(&observed, work, &place))
            .await
    }

    /// Runs blocking rendering and commits off the async workers. After a failure the kernel's
    /// state is unknown, so the next call starts from scratch.
    async fn with_kernel<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Kernel) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let mut kernel = match self.kernel.take() {
            Some(kernel) => kernel,
            None => Kernel::open(&self.settings)?,
        };
        let task = task::spawn_blocking(move || {
            let result = work(&mut kernel);
            (kernel, result)
        });
        let (kernel, result) = task.await?;
        if result.is_ok() {
            self.kernel = Some(kernel);
        }
        result
    }
}

/// Subscribes to nftables events. Without them, changes by other programs go unrepaired.
fn open_monitor() -> Option<Monitor> {
    match Monitor::open(Protocol::Netfilter, &[Group::Nftables]) {
        Ok(monitor) => Some(monitor),
        Err(error) => {
            tracing::warn!(%error, "failed to subscribe to nftables events");
            None
        }
    }
}

/// Waits until another program touches the table, or notifications are lost. Without a `kernel`, a full sync is due anyway.
async fn foreign_change(monitor: &mut Option<Monitor>, kernel: Option<&Kernel>, table: &str) {
    let (Some(open), Some(kernel)) = (monitor.as_mut(), kernel) else {
        return std::future::pending().await;
    };
    let changed =
        open.changed(|message| message.port_id != kernel.port_id && nft::mentions(message, table));
    if changed.await.is_err() {
        *monitor = None;
    }
}

fn record_tables(settings: &Settings, journal: &Journal) -> Result<(), Error> {
    let namespace = sampan_host::change::current_namespace();
    for family in settings.families() {
        journal.record(HostChange::NftTable {
            family: family.as_str().to_owned(),
            name: settings.table_name.clone(),
            namespace,
        })?;
    }
    Ok(())
}

/// Watches this node: its topology decides which endpoints and clients are local, and its removal
/// fails the health check. Uses the informer for all nodes, which the pod network needs anyway.
fn own_node(
    informers: &Informers,
    settings: &Settings,
    pending: &PendingChanges,
    health: &Health,
) -> Lister<ApiNode> {
    let lister = informers.lister::<ApiNode>();
    let (pending, health) = (pending.clone(), health.clone());
    let name = settings.node_name.clone();
    lister.on_change(move |change| {
        if change.object().metadata.name.as_ref() != Some(&name) {
            return;
        }
        health.set_leaving(is_leaving(change.object()));
        let mut places = change.states().map(|node| model::node_topology(node));
        let first = places.next();
        if places.next() != first {
            pending.add_all();
        }
    });
    lister
}

fn service_cidrs(
    informers: &Informers,
    settings: &Settings,
    pending: &PendingChanges,
) -> Lister<ServiceCIDR> {
    let lister = informers.lister::<ServiceCIDR>();
    let (settings, pending) = (settings.clone(), pending.clone());
    lister.on_change(move |change| {
        if settings.additional_ranges(change.object()).next().is_some() {
            pending.add_all();
        }
    });
    lister
}

fn is_leaving(node: &ApiNode) -> bool {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    let mut all = taints.into_iter().flatten();
    node.metadata.deletion_timestamp.is_some() || all.any(|taint| taint.key == TAINT_LEAVING)
}

#[cfg(test)]
mod tests;
