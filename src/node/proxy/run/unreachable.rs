//! Probes other nodes while the API is unreachable, when no controller removes a dead node's
//! endpoints from the EndpointSlices.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use sampan_client::Lister;
use sampan_client::site::{self, LocalNodes, Relation};
use sampan_net::liveness::{ProbeResponse, probe};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::observe::PendingChanges;
use crate::model::{self, ServiceName};

const KUBELET_PORT: u16 = 10250;
/// Either shows that the machine is running.
const ANY_RESPONSE: [ProbeResponse; 2] = [ProbeResponse::Accepted, ProbeResponse::Refused];
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(400);
const ATTEMPTS: u32 = 4;
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// A recovered control plane needs up to 50 s to detect the same nodes.
const HANDOVER: Duration = Duration::from_secs(60);

pub(super) struct Prober {
    pub(super) own_node: String,
    pub(super) nodes: Lister<Node>,
    pub(super) slices: Lister<EndpointSlice>,
    pub(super) local_nodes: LocalNodes,
    /// Whether this node has no working server.
    pub(super) offline: watch::Receiver<bool>,
    pub(super) silent: watch::Sender<BTreeSet<String>>,
    pub(super) pending: PendingChanges,
}

impl Prober {
    pub(super) async fn run(mut self) -> Infallible {
        let mut offline_at = Instant::now();
        loop {
            let mut targets = BTreeMap::new();
            if *self.offline.borrow() {
                offline_at = Instant::now();
                targets = self.targets();
            } else if self.silent.borrow().is_empty() {
                if self.offline.wait_for(|is| *is).await.is_err() {
                    std::future::pending::<()>().await;
                }
                continue;
            } else if offline_at.elapsed() < HANDOVER {
                targets = self.targets();
                targets.retain(|node, _| self.silent.borrow().contains(node));
            }
            let check = async |(node, sockets): (String, Vec<SocketAddr>)| {
                (!responds(&sockets, &ANY_RESPONSE).await).then_some(node)
            };
            let checked = join_all(targets.into_iter().map(check)).await;
            let silent: BTreeSet<String> = checked.into_iter().flatten().collect();
            if silent != *self.silent.borrow() {
                tracing::info!(nodes = ?silent, "leaving out the endpoints on machines that do not answer");
                self.silent.send_replace(silent);
                self.pending.add_all();
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// For each other node with a ready endpoint: its kubelet, then one of its Pods, as a firewall
    /// may hide the kubelet.
    fn targets(&self) -> BTreeMap<String, Vec<SocketAddr>> {
        let own = self.nodes.get(None, &self.own_node).unwrap_or_default();
        let mut pods: BTreeMap<String, Option<SocketAddr>> = BTreeMap::new();
        for slice in self.slices.list(None) {
            // Every node has a DNS endpoint, so a remote node would probe the whole fleet.
            if site::is_remote(&own) && ServiceName::of_slice(&slice) == Some(ServiceName::dns()) {
                continue;
            }
            let slice = self.local_nodes.restore(slice);
            for endpoint in slice.endpoints.iter().flatten() {
                let is_ready = endpoint.conditions.as_ref().and_then(|c| c.ready) != Some(false);
                let node = endpoint.node_name.as_ref();
                if let Some(node) = node.filter(|node| is_ready && **node != self.own_node) {
                    let known = pods.entry(node.clone()).or_default();
                    *known = known.or(pod_socket(&slice, endpoint));
                }
            }
        }
        let with_kubelet = |(name, pod): (String, Option<SocketAddr>)| {
            let node = self.nodes.get(None, &name)?;
            let kubelet = kubelet_socket(&node)?;
            let kubelet = (!is_lookalike(&own, &node, kubelet.ip())).then_some(kubelet);
            Some((name, kubelet.into_iter().chain(pod).collect()))
        };
        pods.into_iter().filter_map(with_kubelet).collect()
    }
}

/// Whether the address of a node at another site is likely to lead to some machine of ours.
fn is_lookalike(own: &Node, other: &Node, address: IpAddr) -> bool {
    let IpAddr::V4(address) = address else {
        return false;
    };
    let is_near = |own: &IpAddr| match own {
        IpAddr::V4(own) => own.octets()[..3] == address.octets()[..3],
        IpAddr::V6(_) => false,
    };
    site::relation(own, other) == Relation::Different
        && model::node_addresses(own).iter().any(is_near)
}

pub(super) fn kubelet_socket(node: &Node) -> Option<SocketAddr> {
    let ip = *model::node_addresses(node).first()?;
    Some(SocketAddr::new(ip, KUBELET_PORT))
}

/// The endpoint's first TCP port.
pub(super) fn pod_socket(slice: &EndpointSlice, endpoint: &Endpoint) -> Option<SocketAddr> {
    let mut ports = slice.ports.iter().flatten();
    let tcp = ports.find(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"))?;
    let ip = endpoint.addresses.first()?.parse().ok()?;
    Some(SocketAddr::new(ip, u16::try_from(tcp.port?).ok()?))
}

/// Whether any socket gives one of the `wanted` responses. The first attempt tries only the first
/// socket, so that a Pod sees no probe while its kubelet responds.
pub(super) async fn responds(sockets: &[SocketAddr], wanted: &[ProbeResponse]) -> bool {
    let attempts = (0..ATTEMPTS).flat_map(|attempt| {
        let tried = if attempt == 0 { 1 } else { sockets.len() };
        sockets.iter().take(tried).map(move |socket| {
            Box::pin(async move {
                sleep(attempt * ATTEMPT_INTERVAL).await;
                let response = probe(*socket).await;
                response.filter(|found| wanted.contains(found)).ok_or(())
            })
        })
    });
    let attempts: Vec<_> = attempts.collect();
    if attempts.is_empty() {
        return false;
    }
    let first = timeout(ROUND_TIMEOUT, futures_util::future::select_ok(attempts));
    matches!(first.await, Ok(Ok(_)))
}
