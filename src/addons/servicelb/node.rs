//! The node's side: reports which wanted ports are free, and stands for the pool addresses that it can serve.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use sampan_client::nodes::{self, OwnNode};
use sampan_client::{Client, Error, Reconcile, Reconciler};
use sampan_util::{Shutdown, task};

use super::{
    FROM_POOL, PortReport, REPORT_ANNOTATION, addresses, condition, endpoint_nodes,
    is_load_balancer, is_managed, is_selected, listeners, port_name, ports,
};
use crate::announce;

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
}

pub async fn run(client: Client, settings: Settings, stop: Shutdown) {
    let api = Reconciler::new(client, stop.clone());
    let mut agent = Agent {
        node: OwnNode::new(&settings.node_name, api.with_client(settings.node_client)),
        node_ips: settings.node_ips,
        owners: HashMap::new(),
        announced: BTreeMap::new(),
        stop,
    };
    api.run("servicelb", &mut agent).await;
}

struct Agent {
    node: OwnNode,
    node_ips: Vec<IpAddr>,
    /// By a socket's inode. Finding one reads the open files of every process.
    owners: HashMap<String, Option<(u32, String)>>,
    announced: BTreeMap<IpAddr, Shutdown>,
    stop: Shutdown,
}

impl Reconcile for Agent {
    async fn reconcile(&mut self, api: &Reconciler) -> Result<(), Error> {
        let mut services = api.follow(is_load_balancer).await.list(None);
        services.retain(|service| is_managed(service));
        let is_pooled = |service: &Arc<Service>| {
            condition(service).is_some_and(|ours| ours.reason == FROM_POOL)
        };
        let (pooled, shared): (Vec<_>, Vec<_>) = services.into_iter().partition(is_pooled);
        let Some(node) = self.node.get().await else {
            return Ok(());
        };
        self.announce(&pooled, &node, api).await;
        let wanted: BTreeSet<String> = shared.iter().flat_map(|service| ports(service)).collect();
        if wanted.is_empty() {
            return self.node.annotate(REPORT_ANNOTATION, None).await;
        }
        api.again_after(RECHECK);
        let report = serde_json::to_string(&self.report(wanted, &node).await).ok();
        self.node
            .annotate(REPORT_ANNOTATION, report.as_deref())
            .await
    }
}

impl Agent {
    async fn report(&mut self, wanted: BTreeSet<String>, node: &Node) -> PortReport {
        let host_ports = self.node.host_ports().await;
        let (own, mut known) = (nodes::addresses(node), std::mem::take(&mut self.owners));
        let check = tokio::task::spawn_blocking(move || {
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

    async fn announce(&mut self, services: &[Arc<Service>], node: &Node, api: &Reconciler) {
        let mut eligible = BTreeMap::new();
        for service in services {
            let nodes = api.follow::<Node>(|_| true).await.list(None);
            let with_endpoints = endpoint_nodes(service, api).await;
            let can_serve = is_selected(node, service, &nodes)
                && with_endpoints.is_none_or(|names| names.contains(&self.node.name));
            for address in addresses(service) {
                *eligible.entry(address).or_insert(true) &= can_serve;
            }
        }
        eligible.retain(|_, can_serve| *can_serve);
        for (_, running) in self
            .announced
            .extract_if(.., |address, _| !eligible.contains_key(address))
        {
            running.trigger();
        }
        for address in eligible.into_keys() {
            self.announced.entry(address).or_insert_with(|| {
                let stop = self.stop.child();
                task::spawn(
                    "announce",
                    announce::run(address, self.node_ips.clone(), stop.clone()),
                );
                stop
            });
        }
    }
}
