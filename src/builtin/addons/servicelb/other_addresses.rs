//! The machine's addresses beside the Node's, as from a VPN or keepalived. Services answer there too, as host ports do.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Service};
use sampan_client::nodes;
use sampan_netlink::route::Connection;
use sampan_netlink::{Group, Monitor, Protocol};
use sampan_util::Shutdown;

use super::{external_addresses, listeners, ports};

/// Calls `wake` after each change of an address, until `stop`.
pub(super) async fn follow(wake: impl Fn(), stop: Shutdown) {
    let changes = async {
        let mut monitor =
            Monitor::open(Protocol::Route, &[Group::Ipv4Address, Group::Ipv6Address])?;
        loop {
            wake();
            monitor.changed(|_| true).await?;
        }
    };
    tokio::select! {
        () = stop.wait() => {}
        failed = changes => {
            let Err::<std::convert::Infallible, sampan_netlink::Error>(error) = failed;
            tracing::warn!(%error, "cannot watch for address changes");
        }
    }
}

/// For each wanted port, the other addresses at which neither a process of the host nor another Service has it. Blocks.
pub(super) fn free(
    wanted: &BTreeSet<String>,
    node: &Node,
    services: &[Arc<Service>],
) -> BTreeMap<String, Vec<IpAddr>> {
    let all = Connection::open().and_then(|mut kernel| kernel.addresses());
    let all = all
        .unwrap_or_default()
        .into_iter()
        .map(|one| one.network.addr());
    let mut by_port: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    for ip in all
        .filter(|ip| is_other(*ip, node))
        .collect::<BTreeSet<_>>()
    {
        let mut taken: BTreeSet<String> = listeners::sockets(&[ip]).into_keys().collect();
        // What listens at every address is the port report's business.
        let everywhere = listeners::sockets(&[]);
        taken.retain(|port| !everywhere.contains_key(port));
        let here = services
            .iter()
            .filter(|one| external_addresses(one).contains(&ip));
        taken.extend(here.flat_map(|one| ports(one)));
        for port in wanted.difference(&taken) {
            by_port.entry(port.clone()).or_default().push(ip);
        }
    }
    by_port
}

fn is_other(ip: IpAddr, node: &Node) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let pod_cidrs = node
        .spec
        .iter()
        .flat_map(|spec| spec.pod_cidrs.iter().flatten());
    let is_of_pods = pod_cidrs
        .filter_map(|text| text.parse::<IpNet>().ok())
        .any(|cidr| cidr.contains(&ip));
    !(ip.is_loopback() || is_link_local || is_of_pods || nodes::addresses(node).contains(&ip))
}
