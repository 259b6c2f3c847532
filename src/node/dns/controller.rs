//! Publishes the nodes' DNS servers, lists the nodes' names, and records events for ignored DNS
//! configuration. It runs once per cluster, so nodes need no permission to write events.

use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::{Change, Client, Informers, Recorder};
use sampan_util::Shutdown;

use crate::config::{self, ClusterDns, Config};
use crate::config_map;

/// Where k3s takes additions to its Corefile from.
const OF_COREDNS: &str = "coredns-custom";
const MAX_EVENTS: usize = 5;

/// Runs until shutdown.
pub async fn run(client: Client, cluster: ClusterDns, shutdown: Shutdown) {
    let informers = Informers::new(client.clone(), shutdown.clone());
    let recorder = Recorder::new(client.clone(), "dns-controller", "");
    for name in [config::NAME, OF_COREDNS] {
        let (recorder, cluster) = (recorder.clone(), cluster.clone());
        config_map(&informers, name).on_change(move |change| {
            if let Change::Applied { new, .. } = change {
                for (reason, message) in warnings(name, new, &cluster) {
                    tracing::warn!(config_map = name, "{message}");
                    recorder.warning(&**new, reason, message);
                }
            }
        });
    }
    let endpoints = crate::endpoints::run(client.clone(), shutdown.clone());
    tokio::join!(endpoints, crate::node_names::run(client, shutdown));
}

fn warnings(name: &str, map: &ConfigMap, cluster: &ClusterDns) -> Vec<(&'static str, String)> {
    if name == OF_COREDNS {
        let message = format!(
            "Cluster DNS is not CoreDNS and does not read this ConfigMap. Move its entries to the ConfigMap {} in \
             kube-system: those of hosts blocks to the key hosts (ADDRESS NAME...), those of forward to the key \
             stubDomains (DOMAIN ADDRESS[:PORT]...). For other plugins, run CoreDNS yourself, with --disable=dns",
            config::NAME
        );
        return vec![("UnsupportedDNSConfig", message)];
    }
    let (_, problems) = Config::parse(map, cluster);
    let shown = problems.iter().take(MAX_EVENTS).map(ToString::to_string);
    let hidden = problems.len().saturating_sub(MAX_EVENTS);
    let more = (hidden > 0).then(|| format!("{hidden} more entries are ignored"));
    let all = shown.chain(more);
    all.map(|message| ("InvalidDNSConfig", message)).collect()
}
