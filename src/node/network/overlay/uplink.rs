//! Reads the MTU, subnets and neighbours of the networks that the machine is attached to.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use sampan_netlink::Error;
use sampan_netlink::route::{Address, Connection, Link, MacAddress, Route};

use crate::settings::ROUTE_PROTOCOL;

/// An address on one of the machine's links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NeighbourKey {
    pub link: u32,
    pub address: IpAddr,
}

/// Where the default route leads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Gateway {
    #[default]
    None,
    Ethernet(NeighbourKey),
    /// Into a link without MAC addresses, such as a modem's.
    PointToPoint,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Uplink {
    /// Of the link that has the first of the node's addresses, or else of the default route's.
    pub mtu: Option<u32>,
    /// Reached without a gateway.
    pub subnets: Vec<IpNet>,
    /// Those of `subnets` that are on Ethernet. The others, such as a VPN's, carry only their own addresses.
    pub segments: Vec<IpNet>,
    /// The index of each segment's link.
    pub segment_links: Vec<(IpNet, u32)>,
    pub gateway: Gateway,
    /// Of the links on the segments of the node's addresses. Linux answers ARP on any of them.
    pub macs: Vec<MacAddress>,
    /// The kernel's neighbour table.
    pub neighbours: BTreeMap<NeighbourKey, MacAddress>,
}

impl Uplink {
    pub fn read(node_ips: &[IpAddr]) -> Result<Self, Error> {
        let mut kernel = Connection::open()?;
        let (links, addresses, routes) = (kernel.links()?, kernel.addresses()?, kernel.routes()?);
        Ok(Self {
            neighbours: read_neighbours(&mut kernel)?,
            ..Self::of(node_ips, &links, &addresses, &routes)
        })
    }

    /// Those of the addresses that are in one of our segments.
    pub(crate) fn neighbour_keys(&self, addresses: &[IpAddr]) -> Vec<NeighbourKey> {
        let mut keys = Vec::new();
        for &(segment, link) in &self.segment_links {
            let inside = addresses.iter().filter(|ip| segment.contains(*ip));
            keys.extend(inside.map(|&address| NeighbourKey { link, address }));
        }
        keys
    }

    fn of(node_ips: &[IpAddr], links: &[Link], addresses: &[Address], routes: &[Route]) -> Self {
        // A node without a network has its address on loopback.
        let link = |index: Option<u32>| {
            let found = links.iter().find(|link| Some(link.index) == index);
            found.filter(|link| !link.loopback)
        };
        let own = |ip: &IpAddr| {
            addresses
                .iter()
                .find(|address| address.network.addr() == *ip)
        };
        let is_default = |route: &&Route| route.destination.prefix_len() == 0;
        let index = node_ips.iter().find_map(own).map(|address| address.link);
        let index = index.or_else(|| routes.iter().find(is_default)?.link);
        let mut uplink = Self {
            mtu: link(index).map(|link| link.mtu),
            ..Self::default()
        };
        for route in routes.iter().filter(|route| is_connected(route)) {
            uplink.subnets.push(route.destination);
            if let Some(link) = link(route.link)
                && let Some(mac) = link.mac
            {
                uplink.segments.push(route.destination);
                uplink.segment_links.push((route.destination, link.index));
                let has_node_ip = node_ips.iter().any(|ip| route.destination.contains(ip));
                if has_node_ip && !uplink.macs.contains(&mac) {
                    uplink.macs.push(mac);
                }
            }
        }

        let defaults = routes.iter().filter(is_default);
        let preferred = defaults.min_by_key(|route| (route.destination.addr(), route.metric));
        if let Some(route) = preferred
            && let Some(link) = link(route.link)
        {
            uplink.gateway = match route.gateway.filter(|_| link.mac.is_some()) {
                Some(address) => Gateway::Ethernet(NeighbourKey {
                    link: link.index,
                    address,
                }),
                None => Gateway::PointToPoint,
            };
        }
        uplink
    }
}

pub(crate) fn read_neighbours(
    kernel: &mut Connection,
) -> Result<BTreeMap<NeighbourKey, MacAddress>, Error> {
    let mut table = BTreeMap::new();
    for entry in kernel.resolved_neighbours()? {
        let key = NeighbourKey {
            link: entry.link,
            address: entry.address,
        };
        table.insert(key, entry.mac);
    }
    Ok(table)
}

/// Whether a route leads to a subnet of the machine that other nodes may be in.
pub(crate) fn is_connected(route: &Route) -> bool {
    let is_link_local =
        matches!(route.destination.addr(), IpAddr::V6(v6) if v6.is_unicast_link_local());
    route.gateway.is_none()
        && route.protocol != ROUTE_PROTOCOL
        && route.destination.prefix_len() > 0
        && !is_link_local
}
