//! Creates, checks and deletes a pod's veth pair.
//!
//! ```text
//! pod                                     node
//! eth0 10.42.0.5/32                       spXXXXXXXXXXXXX (no address)
//!   169.254.1.1 permanent neighbour         10.42.0.5 permanent neighbour
//!   default via 169.254.1.1                 10.42.0.5/32 dev spXXXXXXXXXXXXX src 10.42.0.1
//!   10.42.0.0/24, 10.42.0.0/16 via 169.254.1.1
//! ```
//! Neighbour entries are permanent, so there is no ARP to answer or to spoof.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;
use sampan_host::{Change as HostChange, Journal, sysctl};
use sampan_netlink::error::allow_missing;
use sampan_netlink::route::{Address, Connection, Link, Neighbour, Route, Veth, VethPeer};
use sampan_netlink::{Error, Namespace};

use crate::docker;
use crate::ipam::Allocation;
use crate::names::{GATEWAY_MAC, gateway, is_host_link, pod_mac};
use crate::settings::ROUTE_PROTOCOL;

/// Neither family's default, so that a Pod can still add a route of its own to the same range.
const POD_RANGE_METRIC: u32 = 100;

/// The node's settings for pod links.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeLinkConfig {
    /// The node's addresses in its Pod CIDRs: the source of its own connections to pods.
    pub gateways: Vec<IpAddr>,
    /// The Pod CIDRs of the node and of the cluster. A Pod's routes to them outrank a VPN's default route.
    pub pod_ranges: Vec<IpNet>,
    pub mtu: Option<u32>,
    /// The addresses of the `kube-dns` Service.
    pub cluster_dns: Vec<IpAddr>,
}

#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error(transparent)]
    Netlink(#[from] Error),
    #[error(transparent)]
    Journal(#[from] sampan_host::Error),
    #[error("{0}")]
    Broken(String),
}

/// Creates the veth pair; removes it again on failure.
pub fn attach(
    allocation: &Allocation,
    node: &NodeLinkConfig,
    journal: &Journal,
) -> Result<(), AttachError> {
    let namespace = Namespace::open(&allocation.namespace)?;
    let mut host = Connection::open()?;
    journal.record(change_of(&allocation.host_link))?;
    let result = create(allocation, node, &namespace, &mut host);
    if result.is_err()
        && let Err(error) = detach(&allocation.host_link, journal)
    {
        tracing::warn!(link = %allocation.host_link, %error, "failed to remove a partly configured interface");
    }
    result
}

/// Deletes the veth pair by the name of its host end. A missing link is no error.
pub fn detach(host_link: &str, journal: &Journal) -> Result<(), AttachError> {
    let mut host = Connection::open()?;
    allow_missing(host.delete_link(host_link))?;
    journal.forget(&change_of(host_link))?;
    Ok(())
}

/// Verifies that the link is still configured as it was created.
pub fn check(allocation: &Allocation) -> Result<(), AttachError> {
    let mut host = Connection::open()?;
    let near = host.link(&allocation.host_link)?;
    let namespace = Namespace::open(&allocation.namespace)?;
    let mut pod = Connection::open_in(&namespace)?;
    let far = pod.link(&allocation.attachment.interface)?;
    let (routes, addresses) = (host.routes()?, pod.addresses()?);
    for address in &allocation.addresses {
        let network = IpNet::from(*address);
        let led = |r: &Route| r.destination == network && r.link == Some(near.index);
        if !routes.iter().any(led) {
            return Err(AttachError::Broken(format!(
                "the route to {address} is gone"
            )));
        }
        if !addresses.contains(&Address {
            link: far.index,
            network,
        }) {
            return Err(AttachError::Broken(format!(
                "the pod has lost its address {address}"
            )));
        }
    }
    if !near.up || !far.up {
        return Err(AttachError::Broken("the pod's link is down".into()));
    }
    Ok(())
}

/// Pods whose link is up but which lack a route. The kernel silently removes a route along with its
/// source address, so deleting the node's link removes all of them.
pub fn unrouted<'a>(
    allocations: impl IntoIterator<Item = &'a Allocation>,
    links: &[Link],
    routes: &[Route],
) -> Vec<(&'a Allocation, Link)> {
    let links: HashMap<_, _> = links
        .iter()
        .map(|link| (link.name.as_str(), link))
        .collect();
    let routes: HashSet<_> = routes.iter().map(|r| (r.destination, r.link)).collect();
    let lacks = |allocation: &'a Allocation| {
        let link = *links.get(allocation.host_link.as_str())?;
        let is_led = |a: &IpAddr| routes.contains(&(IpNet::from(*a), Some(link.index)));
        let whole = allocation.addresses.iter().all(is_led);
        (link.up && !whole).then(|| (allocation, link.clone()))
    };
    allocations.into_iter().filter_map(lacks).collect()
}

/// Addresses that are routed to pod links but belong to no allocation.
fn unrecorded<'a>(
    allocations: impl IntoIterator<Item = &'a Allocation>,
    links: &[Link],
    routes: &[Route],
) -> HashSet<IpAddr> {
    let of_pods = links.iter().filter(|link| is_host_link(&link.name));
    let of_pods: HashSet<_> = of_pods.map(|link| Some(link.index)).collect();
    let known: HashSet<_> = allocations.into_iter().flat_map(|a| &a.addresses).collect();
    let led = routes
        .iter()
        .filter(|route| route.protocol == ROUTE_PROTOCOL && of_pods.contains(&route.link));
    led.map(|route| route.destination.addr())
        .filter(|address| !known.contains(address))
        .collect()
}

/// Pod addresses in use on this machine that have no allocation record.
pub fn find_unrecorded<'a>(
    allocations: impl IntoIterator<Item = &'a Allocation>,
) -> Result<HashSet<IpAddr>, Error> {
    let mut host = Connection::open()?;
    Ok(unrecorded(allocations, &host.links()?, &host.routes()?))
}

/// Whether every pod has its routes.
pub fn are_routed(allocations: &[Allocation]) -> Result<bool, Error> {
    let mut host = Connection::open()?;
    let (links, routes) = (host.links()?, host.routes()?);
    Ok(unrouted(allocations, &links, &routes).is_empty())
}

/// Restores missing pod routes; returns the number of affected pods.
pub fn reconnect(allocations: &[Allocation], node: &NodeLinkConfig) -> Result<usize, Error> {
    let mut host = Connection::open()?;
    let (links, routes) = (host.links()?, host.routes()?);
    let lost = unrouted(allocations, &links, &routes);
    for (allocation, near) in &lost {
        let connected = set_up_host(&mut host, near, allocation, node);
        // The pod may have been deleted meanwhile.
        if connected.is_err() && host.find_link(&near.name)?.is_some() {
            connected?;
        }
    }
    Ok(lost.len())
}

/// The MAC address of the pod's end, as CNI results report it.
pub fn pod_link_mac(allocation: &Allocation) -> String {
    let first = allocation.addresses.first();
    first.map_or_else(String::new, |address| pod_mac(*address).to_string())
}

fn change_of(host_link: &str) -> HostChange {
    HostChange::Link {
        name: host_link.to_owned(),
        namespace: sampan_host::change::current_namespace(),
    }
}

fn create(
    allocation: &Allocation,
    node: &NodeLinkConfig,
    namespace: &Namespace,
    host: &mut Connection,
) -> Result<(), AttachError> {
    let mac = allocation
        .addresses
        .first()
        .map(|address| pod_mac(*address));
    // Remove a link left by a sandbox that was never torn down, or by an interrupted attempt.
    allow_missing(host.delete_link(&allocation.host_link))?;
    host.create_veth(&Veth {
        name: &allocation.host_link,
        mac: Some(GATEWAY_MAC),
        mtu: node.mtu,
        peer: VethPeer {
            name: &allocation.attachment.interface,
            mac,
            namespace: Some(namespace),
        },
    })?;
    let near = host.link(&allocation.host_link)?;
    set_up_host(host, &near, allocation, node)?;
    set_up_pod(namespace, allocation, node)?;

    let cluster_dns = node.cluster_dns.iter().find(|address| address.is_ipv4());
    if let (Some(_), Some(IpAddr::V4(cluster_dns))) = (&allocation.docker, cluster_dns) {
        docker::redirect_resolver(namespace, &allocation.attachment.interface, *cluster_dns)?;
    }
    Ok(())
}

fn set_up_host(
    host: &mut Connection,
    near: &Link,
    allocation: &Allocation,
    node: &NodeLinkConfig,
) -> Result<(), Error> {
    link_settings(&near.name, allocation);
    host.set_up(near.index)?;
    for address in &allocation.addresses {
        host.replace_neighbour(&Neighbour {
            link: near.index,
            address: *address,
            mac: pod_mac(allocation.addresses[0]),
        })?;
        let mut route = Route::to(IpNet::from(*address))
            .on_link(near.index)
            .protocol(ROUTE_PROTOCOL);
        let same_family = |g: &&IpAddr| g.is_ipv6() == address.is_ipv6();
        route.source = node.gateways.iter().find(same_family).copied();
        host.replace_route(&route)?;
    }
    Ok(())
}

/// Sets the link's sysctls, which vanish with it and so are not journaled. Failures are only
/// logged.
fn link_settings(link: &str, allocation: &Allocation) {
    let mut settings = vec![(format!("net.ipv4.conf.{link}.rp_filter"), "1")];
    if !allocation.port_mappings.is_empty() {
        settings.push((format!("net.ipv4.conf.{link}.route_localnet"), "1"));
    }
    if !allocation.addresses.iter().any(IpAddr::is_ipv6) {
        settings.push((format!("net.ipv6.conf.{link}.disable_ipv6"), "1"));
    }
    for (key, value) in settings {
        if let Err(error) = sysctl::write(&key, value) {
            tracing::debug!(%key, %error, "cannot set");
        }
    }
}

fn set_up_pod(
    namespace: &Namespace,
    allocation: &Allocation,
    node: &NodeLinkConfig,
) -> Result<(), Error> {
    let mut pod = Connection::open_in(namespace)?;
    let loopback = pod.link("lo")?;
    pod.set_up(loopback.index)?;
    let far = pod.link(&allocation.attachment.interface)?;
    pod.set_up(far.index)?;
    for address in &allocation.addresses {
        let gateway = gateway(address.is_ipv6());
        pod.add_address(&Address {
            link: far.index,
            network: IpNet::from(*address),
        })?;
        pod.replace_neighbour(&Neighbour {
            link: far.index,
            address: gateway,
            mac: GATEWAY_MAC,
        })?;
        pod.replace_route(&Route::to(IpNet::from(gateway)).on_link(far.index))?;
        let through_node = |range| Route::to(range).via(gateway).on_link(far.index).onlink();
        pod.replace_route(&through_node(everything(address.is_ipv6())))?;

        // The Service range gets no route, which would take the Pod's DNS queries out of its VPN.
        for range in &node.pod_ranges {
            if range.addr().is_ipv6() == address.is_ipv6() {
                pod.replace_route(&Route {
                    metric: Some(POD_RANGE_METRIC),
                    ..through_node(*range)
                })?;
            }
        }
    }
    Ok(())
}

fn everything(is_ipv6: bool) -> IpNet {
    use std::net::{Ipv4Addr, Ipv6Addr};
    if is_ipv6 {
        IpNet::new_assert(Ipv6Addr::UNSPECIFIED.into(), 0)
    } else {
        IpNet::new_assert(Ipv4Addr::UNSPECIFIED.into(), 0)
    }
}

/// Whether the sandbox an allocation belongs to still exists.
pub fn is_alive(namespace: &Path) -> bool {
    sampan_netlink::namespace::is_namespace(namespace)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::ipam::Attachment;

    fn allocation(link: &str, addresses: &[&str]) -> Allocation {
        Allocation {
            attachment: Attachment::new(link, "eth0").unwrap(),
            addresses: addresses.iter().map(|a| a.parse().unwrap()).collect(),
            host_link: link.into(),
            namespace: "/none".into(),
            pod: String::new(),
            port_mappings: vec![],
            docker: None,
        }
    }

    #[test]
    fn pods_without_one_of_their_routes_are_cut_off() {
        let link = |index, name: &str, up| Link {
            index,
            name: name.into(),
            up,
            mtu: 1500,
            mac: None,
            loopback: false,
            kind: None,
            master: None,
        };
        let links = [
            link(3, "whole", true),
            link(4, "half", true),
            link(5, "moved", true),
            link(6, "down", false),
        ];
        let route = |to: &str, index| Route::to(to.parse().unwrap()).on_link(index);
        let routes = [
            route("10.42.0.3/32", 3),
            route("fd00::3/128", 3),
            route("10.42.0.4/32", 4),
            route("10.42.0.5/32", 3),
        ];
        let pods = [
            allocation("whole", &["10.42.0.3", "fd00::3"]),
            allocation("half", &["10.42.0.4", "fd00::4"]),
            allocation("moved", &["10.42.0.5"]),
            allocation("down", &["10.42.0.6"]),
            allocation("gone", &["10.42.0.7"]),
        ];
        let found = unrouted(&pods, &links, &routes);
        let names: Vec<_> = found.iter().map(|(_, link)| link.name.as_str()).collect();
        assert_eq!(names, ["half", "moved"]);
    }
}
