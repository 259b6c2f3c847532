//! Decides how this node reaches the Pods of each other node. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;
use sampan_netlink::route::MacAddress;
use sampan_netlink::wireguard::Key;

use super::site::Site;
use super::{Backend, OverlayReport, Uplink, VXLAN4_LINK, VXLAN6_LINK, WIREGUARD_LINK};
use crate::names::vxlan_mac;
use crate::plan::{NodeFacts, ingress_address};
use crate::settings::Settings;

/// Bytes that encapsulation adds. WireGuard may roam between address families, so it counts the larger header.
const VXLAN4_OVERHEAD: u32 = 50;
const VXLAN6_OVERHEAD: u32 = 70;
const WIREGUARD_OVERHEAD: u32 = 80;
/// Below this the kernel switches IPv6 off on a link. Also the least that another node's report can lower our MTU to.
const IPV6_MIN_MTU: u32 = 1280;
const DEFAULT_MTU: u32 = 1500;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hop {
    /// Routed through this address of the node.
    Direct(IpAddr),
    Vxlan {
        /// Outer addresses.
        source: IpAddr,
        endpoint: IpAddr,
        /// Of the other node's VXLAN link.
        mac: MacAddress,
    },
    WireGuard,
}

impl Hop {
    pub fn link(&self) -> Option<&'static str> {
        match self {
            Self::Direct(_) => None,
            Self::Vxlan { source, .. } if source.is_ipv4() => Some(VXLAN4_LINK),
            Self::Vxlan { .. } => Some(VXLAN6_LINK),
            Self::WireGuard => Some(WIREGUARD_LINK),
        }
    }

    fn overhead(&self) -> u32 {
        match self {
            Self::Direct(_) => 0,
            Self::Vxlan { source, .. } if source.is_ipv4() => VXLAN4_OVERHEAD,
            Self::Vxlan { .. } => VXLAN6_OVERHEAD,
            Self::WireGuard => WIREGUARD_OVERHEAD,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WireGuardPeer {
    pub endpoint: Option<IpAddr>,
    /// Keepalives hold a NAT open, but would cost a metered node bytes for every node of the fleet.
    pub has_keepalives: bool,
    pub pod_cidrs: Vec<IpNet>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Paths {
    /// By the other nodes' Pod CIDRs.
    pub hops: BTreeMap<IpNet, Hop>,
    pub wireguard_peers: BTreeMap<Key, WireGuardPeer>,
    /// Node addresses that Pods reach without masquerading, as replies come back the same way.
    pub direct_addresses: BTreeSet<IpAddr>,
    /// For the ingress of every other node, by address, protocol and port: its address in that node's Pod CIDR.
    /// Pods are sent there, because masqueraded as their node they would pass for a machine of the LAN.
    pub ingress_detours: BTreeMap<(IpAddr, u8, u16), IpAddr>,
    /// The addresses from which VXLAN packets are accepted.
    pub vxlan_addresses: BTreeSet<IpAddr>,
    /// Of new Pods and of the overlay's links: what fits the narrowest path.
    pub mtu: Option<u32>,
}

/// This node as one end of each path.
pub(crate) struct LocalPathEnd<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) facts: &'a NodeFacts,
    pub(crate) uplink: &'a Uplink,
    pub(crate) site: &'a Site,
}

impl LocalPathEnd<'_> {
    pub(crate) fn report(&self, nodes: &[NodeFacts]) -> OverlayReport {
        let addresses = || {
            let others = nodes.iter().flat_map(|node| &node.addresses);
            others.chain(&self.settings.node_ips)
        };
        let has_node = |segment: &&IpNet| addresses().any(|address| segment.contains(address));
        let segments: BTreeSet<&IpNet> = self.uplink.segments.iter().filter(has_node).collect();
        OverlayReport {
            backend: self.settings.backend,
            interface_ips: self.settings.interface_ips.clone(),
            mtu: self.uplink.mtu,
            segments: segments.into_iter().copied().collect(),
            public_key: self.settings.wireguard_key.as_ref().map(|key| key.public()),
            site: Some(self.site.report.clone()),
        }
    }

    pub(crate) fn paths(&self, nodes: &[NodeFacts]) -> Paths {
        let mut paths = Paths {
            direct_addresses: self.settings.node_ips.iter().copied().collect(),
            ..Paths::default()
        };
        let own_mtu = self.uplink.mtu.unwrap_or(DEFAULT_MTU);
        let is_wireguard = self.settings.backend == Backend::WireguardNative;
        let mut mtu = is_wireguard.then(|| own_mtu.saturating_sub(WIREGUARD_OVERHEAD));
        for node in nodes.iter().filter(|node| node.name != self.facts.name) {
            let hops = self.hops_to(node);
            let reported = node.report.as_ref().and_then(|report| report.mtu);
            let path_mtu = reported.map_or(own_mtu, |mtu| mtu.max(IPV6_MIN_MTU).min(own_mtu));
            for hop in hops.values() {
                let fits = path_mtu.saturating_sub(hop.overhead());
                if fits < mtu.unwrap_or(own_mtu) {
                    mtu = Some(fits);
                }
            }
            self.add_node(&mut paths, node, &hops);
            paths.hops.extend(hops);
        }
        let has_ipv6 = self.facts.pod_cidrs.iter().any(|c| c.addr().is_ipv6());
        let least = if has_ipv6 { IPV6_MIN_MTU } else { 0 };
        paths.mtu = mtu.map(|mtu| mtu.max(least)).or(self.uplink.mtu);
        paths
    }

    fn add_node(&self, paths: &mut Paths, node: &NodeFacts, hops: &BTreeMap<IpNet, Hop>) {
        let is_direct = |address: &&IpAddr| {
            let mut of_family = hops.iter();
            of_family.any(|(cidr, hop)| same_family(cidr.addr(), **address) && hop.link().is_none())
        };
        let direct = node.addresses.iter().filter(is_direct);
        paths
            .direct_addresses
            .extend(direct.filter(|ip| node.carries_pod_traffic(**ip)));
        if !self.site.lookalikes.contains(&node.name) {
            add_ingress_detours(paths, node, hops);
        }
        if hops.values().any(|hop| matches!(hop, Hop::Vxlan { .. })) {
            let all = node.addresses.iter().chain(&node.external_addresses);
            paths.vxlan_addresses.extend(all);
        }
        if hops.values().any(|hop| *hop == Hop::WireGuard)
            && let Some(key) = public_key(node)
        {
            let is_near = node
                .addresses
                .iter()
                .any(|one| self.shares_segment(node, *one));
            let external = self.settings.use_external_ips || !is_near;
            let endpoint = self.underlay(node, external).map(|(_, endpoint)| endpoint);
            let peer = WireGuardPeer {
                endpoint: endpoint.filter(|address| !self.leads_astray(node, *address)),
                has_keepalives: !self.facts.is_metered && !node.is_metered,
                pod_cidrs: hops.keys().copied().collect(),
            };
            paths.wireguard_peers.entry(key).or_insert(peer);
        }
    }

    /// A node that claims our range is misconfigured or a leftover: a route to it would cut off our own Pods.
    fn hops_to(&self, node: &NodeFacts) -> BTreeMap<IpNet, Hop> {
        let own = &self.facts.pod_cidrs;
        let overlaps = |cidr: &IpNet| own.iter().any(|o| o.contains(cidr) || cidr.contains(o));
        let cidrs = node.pod_cidrs.iter().filter(|cidr| !overlaps(cidr));
        cidrs
            .filter_map(|cidr| Some((cidr.trunc(), self.hop(node, cidr)?)))
            .collect()
    }

    fn hop(&self, node: &NodeFacts, cidr: &IpNet) -> Option<Hop> {
        let address = of_family(&node.addresses, cidr.addr());
        let hop = match self.settings.backend {
            // Also without a key: the link then drops what the default route would send in the clear.
            Backend::WireguardNative => Hop::WireGuard,
            Backend::HostGw => Hop::Direct(address?),
            Backend::Vxlan => match address.filter(|address| self.is_direct(node, *address)) {
                Some(address) => Hop::Direct(address),
                None => {
                    let (source, endpoint) = self.underlay(node, self.settings.use_external_ips)?;
                    let mac = vxlan_mac(node.pod_cidrs.first()?);
                    Hop::Vxlan {
                        source,
                        endpoint,
                        mac,
                    }
                }
            },
        };
        match hop {
            Hop::Direct(via) | Hop::Vxlan { endpoint: via, .. }
                if self.settings.node_ips.contains(&via) || self.leads_astray(node, via) =>
            {
                None
            }
            hop => Some(hop),
        }
    }

    /// Whether this address of a node at another site is that of some machine of ours.
    fn leads_astray(&self, node: &NodeFacts, address: IpAddr) -> bool {
        let mut segments = self.uplink.segments.iter();
        self.site.lookalikes.contains(&node.name) && segments.any(|net| net.contains(&address))
    }

    fn is_direct(&self, node: &NodeFacts, address: IpAddr) -> bool {
        if node
            .report
            .as_ref()
            .is_none_or(|r| r.backend != Backend::Vxlan)
        {
            // The node has no VXLAN link, so only a direct route can work.
            return self.uplink.subnets.iter().any(|net| net.contains(&address));
        }
        self.shares_segment(node, address)
    }

    /// Two sites may both use 192.168.1.0/24; their external addresses distinguish them.
    fn shares_segment(&self, node: &NodeFacts, address: IpAddr) -> bool {
        let external = |node: &NodeFacts| of_family(&node.external_addresses, address);
        let is_elsewhere = self.settings.use_external_ips
            && external(self.facts)
                .zip(external(node))
                .is_some_and(|(a, b)| a != b);
        let within =
            |segments: &[IpNet], address| segments.iter().any(|net| net.contains(&address));
        let own = of_family(&self.settings.node_ips, address);
        !is_elsewhere
            && !self.leads_astray(node, address)
            && within(&self.uplink.segments, address)
            && own
                .zip(node.report.as_ref())
                .is_some_and(|(own, r)| within(&r.segments, own))
    }

    /// Our address and the node's for outer packets: IPv4 if both have it.
    fn underlay(&self, node: &NodeFacts, external: bool) -> Option<(IpAddr, IpAddr)> {
        let mut own = self.settings.node_ips.clone();
        own.sort_by_key(IpAddr::is_ipv6);
        own.into_iter().find_map(|source| {
            let internal = of_family(&node.addresses, source)?;
            // Many routers do not forward their own external address back inside.
            let is_foreign = |address: &IpAddr| !self.facts.external_addresses.contains(address);
            let outside = of_family(&node.external_addresses, source);
            let outside = outside.filter(|address| external && is_foreign(address));
            Some((source, outside.unwrap_or(internal)))
        })
    }
}

fn add_ingress_detours(paths: &mut Paths, node: &NodeFacts, hops: &BTreeMap<IpNet, Hop>) {
    let inner = Vec::from_iter(hops.keys().copied().filter_map(ingress_address));
    let masqueraded = node.addresses.iter();
    for address in masqueraded.filter(|one| !paths.direct_addresses.contains(*one)) {
        if let Some(target) = of_family(&inner, *address) {
            let ports = node.ingress_ports.iter();
            let detours = ports.map(|(protocol, port)| ((*address, *protocol, *port), target));
            paths.ingress_detours.extend(detours);
        }
    }
}

fn public_key(node: &NodeFacts) -> Option<Key> {
    let text = node.report.as_ref()?.public_key.as_ref()?;
    STANDARD.decode(text).ok()?.try_into().ok()
}

fn same_family(one: IpAddr, other: IpAddr) -> bool {
    one.is_ipv6() == other.is_ipv6()
}

pub(crate) fn of_family(addresses: &[IpAddr], like: IpAddr) -> Option<IpAddr> {
    let mut all = addresses.iter().copied();
    all.find(|address| same_family(*address, like))
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
