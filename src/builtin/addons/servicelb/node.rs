//! The per-node agent: reports which requested ports are free, and is a candidate for the pool
//! addresses that it can serve.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use sampan_client::nodes::{self, OwnNode};
use sampan_client::{Client, Error, Reconcile, Reconciler};
use sampan_types::keys;
use sampan_util::{Shutdown, task};
use serde::Serialize;
use tokio::sync::watch;

use super::{
    EndpointNodes, FROM_POOL, PoolReport, PortReport, addresses, announcers, carriers, condition,
    is_load_balancer, is_managed, listeners, other_addresses, pool_health, port_name, ports,
};
use crate::announce::{Candidate, Status};

/// The kernel sends no event when a process starts or stops listening.
const RECHECK: Duration = Duration::from_secs(30);
/// Where this process listens, the ingress controller does, and it reports that itself.
const INGRESS_PORTS: [&str; 2] = ["TCP/80", "TCP/443"];

#[derive(Clone)]
pub struct Settings {
    pub node_name: String,
    pub node_ips: Vec<IpAddr>,
    /// Acts as the node.
    pub node_client: Client,
    /// Whether the node has no working server.
    pub offline: watch::Receiver<bool>,
    /// Set before the process stops. It has no receivers once all pool addresses are handed over.
    pub leaving: watch::Sender<bool>,
}

pub async fn run(client: Client, settings: Settings, stop: Shutdown) {
    let api = Reconciler::new(client, stop.clone());
    let mut agent = Agent {
        node: OwnNode::new(&settings.node_name, api.with_client(settings.node_client)),
        node_ips: settings.node_ips,
        offline: settings.offline,
        leaving: settings.leaving,
        follows_addresses: false,
        owners: HashMap::new(),
        announced: BTreeMap::new(),
        stop,
    };
    api.run("servicelb", &mut agent).await;
}

struct Agent {
    node: OwnNode,
    node_ips: Vec<IpAddr>,
    offline: watch::Receiver<bool>,
    leaving: watch::Sender<bool>,
    follows_addresses: bool,
    /// By a socket's inode. Finding one reads the open files of every process.
    owners: HashMap<String, Option<(u32, String)>>,
    announced: BTreeMap<IpAddr, (Shutdown, watch::Receiver<Status>)>,
    stop: Shutdown,
}

impl Reconcile for Agent {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let lister = api.follow(is_load_balancer).await;
        let mut services = lister.list(None);
        services.retain(|service| is_managed(service));
        let is_pooled = |service: &Arc<Service>| {
            condition(service).is_some_and(|ours| ours.reason == FROM_POOL)
        };
        let (pooled, shared): (Vec<_>, Vec<_>) = services.into_iter().partition(is_pooled);
        let Some(node) = self.node.get().await else {
            return Ok(());
        };
        self.announce(&pooled, api).await;
        let mut earlier = pool_health::report_of(&node);
        let assigned = BTreeSet::from_iter(pooled.iter().flat_map(|service| addresses(service)));
        earlier.retain(|address, _| assigned.contains(address));
        let wanted: BTreeSet<String> = shared.iter().flat_map(|service| ports(service)).collect();
        let (mut free_ports, mut others) = Default::default();
        if !wanted.is_empty() {
            api.again_after(RECHECK);
            if !std::mem::replace(&mut self.follows_addresses, true) {
                task::spawn(
                    "addresses",
                    other_addresses::follow(api.waker(), self.stop.clone()),
                );
            }
            free_ports = self.report(wanted.clone(), &node).await;
            let all = lister.list(None);
            let find = move || other_addresses::free(&wanted, &node, &all);
            others = task::spawn_blocking(find).await.unwrap_or_default();
        }
        let statuses = self.announced.iter();
        let mut pool: PoolReport = statuses
            .map(|(ip, (_, status))| (*ip, status.borrow().clone()))
            .collect();
        pool_health::keep_macs(&mut pool, earlier);
        self.annotate(keys::LOAD_BALANCER_PORTS, &free_ports)
            .await?;
        self.annotate(keys::LOAD_BALANCER_OTHER_ADDRESSES, &others)
            .await?;
        self.annotate(keys::LOAD_BALANCER_POOL, &pool).await
    }
}

impl Agent {
    async fn report(&mut self, wanted: BTreeSet<String>, node: &Node) -> PortReport {
        let host_ports = self.node.host_ports().await;
        let (own, mut known) = (nodes::addresses(node), std::mem::take(&mut self.owners));
        let check = task::spawn_blocking(move || {
            let (sockets, mut owners) = (listeners::sockets(&own), HashMap::new());
            let mut process = |port: &str| {
                let inode = sockets.get(port)?;
                let owner = known
                    .remove(inode)
                    .unwrap_or_else(|| listeners::owner(inode));
                owners.insert(inode.clone(), owner.clone());
                match owner {
                    Some((pid, _))
                        if pid == std::process::id() && INGRESS_PORTS.contains(&port) =>
                    {
                        None
                    }
                    Some((_, name)) => Some(format!("the host's process {name}")),
                    None => Some("the host".to_owned()),
                }
            };
            let report = wanted.into_iter().map(|port| {
                let pod = host_ports
                    .iter()
                    .find(|one| port_name(Some(&one.protocol), one.port) == port);
                let holder = pod
                    .map(|one| format!("Pod {}", one.pod))
                    .or_else(|| process(&port));
                (port, holder)
            });
            (report.collect(), owners)
        });
        let (report, owners) = check.await.unwrap_or_default();
        self.owners = owners;
        report
    }

    async fn announce(&mut self, services: &[Arc<Service>], api: &Reconciler) {
        let mut users: BTreeMap<IpAddr, Vec<EndpointNodes>> = BTreeMap::new();
        for service in services {
            let nodes = api.follow::<Node>(|_| true).await.list(None);
            let carriers = carriers(service, &nodes, api).await;
            for address in addresses(service) {
                users.entry(address).or_default().push(carriers.clone());
            }
        }
        users.retain(|_, each| announcers(each).contains(&self.node.name));
        for (_, (running, _)) in self
            .announced
            .extract_if(.., |address, _| !users.contains_key(address))
        {
            running.trigger();
        }
        for address in users.into_keys() {
            self.announced.entry(address).or_insert_with(|| {
                let (stop, wake) = (self.stop.child(), api.waker());
                let (sender, status) = watch::channel(Status::default());
                let candidate = Candidate {
                    address,
                    node_ips: self.node_ips.clone(),
                    offline: self.offline.clone(),
                    leaving: self.leaving.subscribe(),
                    report: Box::new(move |status| {
                        sender.send_replace(status);
                        wake();
                    }),
                };
                task::spawn("announce", candidate.run(stop.clone()));
                (stop, status)
            });
        }
    }

    /// Sets an annotation, or removes it if there is nothing to report.
    async fn annotate<K: Serialize, V: Serialize>(
        &self,
        key: &str,
        report: &BTreeMap<K, V>,
    ) -> Result<(), Error> {
        let text = serde_json::to_string(report)
            .ok()
            .filter(|_| !report.is_empty());
        self.node.annotate(key, text.as_deref()).await
    }
}
