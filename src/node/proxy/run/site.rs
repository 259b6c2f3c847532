//! Finds the other nodes of this site whose endpoints still work, although the servers cannot reach them.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use sampan_client::Lister;
use sampan_client::site::{self, LocalNodes, Relation};
use sampan_net::liveness::ProbeResponse;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::observe::PendingChanges;
use super::unreachable::{kubelet_socket, pod_socket, responds};

const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// A listing decodes every Node. The next waits this many times its duration, so that joins share one.
const LISTING_PAUSE_FACTOR: u32 = 20;

pub(super) struct SiteMonitor {
    pub(super) own_node: String,
    pub(super) nodes: Lister<Node>,
    pub(super) slices: Lister<EndpointSlice>,
    pub(super) local_nodes: LocalNodes,
    pub(super) pending: PendingChanges,
}

impl SiteMonitor {
    /// A neighbour counts until it fails a probe, so that no request is refused while the first probe is under way.
    pub(super) async fn run(self) -> Infallible {
        let moved = self.on_move();
        let cut_off = self.on_cut_off();
        let mut neighbours = self.neighbours();
        let mut silent = BTreeSet::new();
        let mut next_listing = Instant::now();
        loop {
            self.publish(&neighbours, &silent);
            let targets = self.targets(&neighbours);
            let has_targets = !targets.is_empty();
            // A refusal may come from a machine that has rebooted without its Pods.
            let check = async |(node, sockets): (String, Vec<SocketAddr>)| {
                let is_serving = responds(&sockets, &[ProbeResponse::Accepted]).await;
                (!is_serving).then_some(node)
            };
            let checked = join_all(targets.into_iter().map(check)).await;
            silent = checked.into_iter().flatten().collect();
            self.publish(&neighbours, &silent);

            tokio::select! {
                () = async { sleep_until(next_listing).await; moved.notified().await } => {
                    let began = Instant::now();
                    neighbours = self.neighbours();
                    next_listing = began + began.elapsed() * LISTING_PAUSE_FACTOR;
                }
                () = cut_off.notified(), if !has_targets && !neighbours.is_empty() => {}
                () = sleep(ROUND_INTERVAL), if has_targets => {}
            }
        }
    }

    /// Notified when a node comes or goes, or its site or role may have changed.
    fn on_move(&self) -> Arc<Notify> {
        let moved = Arc::new(Notify::new());
        let notify = Arc::clone(&moved);
        self.nodes.on_later_change(move |change| {
            let states = change.states();
            let mut places = states.map(|node| (site::location(node), &node.metadata.labels));
            if places.next() != places.next() {
                notify.notify_one();
            }
        });
        moved
    }

    fn on_cut_off(&self) -> Arc<Notify> {
        let cut_off = Arc::new(Notify::new());
        let notify = Arc::clone(&cut_off);
        self.slices.on_later_change(move |change| {
            if !site::cut_off_endpoints(change.object()).is_empty() {
                notify.notify_one();
            }
        });
        cut_off
    }

    /// The other nodes of this site. None beside a server, where a silent node has failed and is not just cut off.
    fn neighbours(&self) -> BTreeSet<String> {
        let all = self.nodes.list(None);
        let own = self.nodes.get(None, &self.own_node);
        let Some(own) = own.filter(|own| site::is_behind_uplink(own, &all)) else {
            return BTreeSet::new();
        };
        let is_here = |node: &&Arc<Node>| site::relation(&own, node) == Relation::Same;
        let here = all.iter().filter(is_here);
        let names = here.filter_map(|node| node.metadata.name.clone());
        names.filter(|name| *name != self.own_node).collect()
    }

    /// For each neighbour with an endpoint that is cut off: its kubelet, then one of its Pods.
    fn targets(&self, neighbours: &BTreeSet<String>) -> BTreeMap<String, Vec<SocketAddr>> {
        let mut targets = BTreeMap::new();
        if neighbours.is_empty() {
            return targets;
        }
        for slice in self.slices.list(None) {
            for endpoint in site::cut_off_endpoints(&slice) {
                let name = endpoint.node_name.as_ref();
                let Some(name) = name.filter(|name| neighbours.contains(*name)) else {
                    continue;
                };
                targets.entry(name.clone()).or_insert_with(|| {
                    let node = self.nodes.get(None, name);
                    let kubelet = node.and_then(|node| kubelet_socket(&node));
                    Vec::from_iter(kubelet.into_iter().chain(pod_socket(&slice, endpoint)))
                });
            }
        }
        targets
    }

    fn publish(&self, neighbours: &BTreeSet<String>, silent: &BTreeSet<String>) {
        let mut local = neighbours - silent;
        local.insert(self.own_node.clone());
        if self.local_nodes.replace(local) {
            self.pending.add_all();
        }
    }
}
