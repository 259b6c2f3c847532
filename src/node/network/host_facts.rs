//! Detects the default node name and addresses from the host.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::Context;
use sampan_api::names;
use sampan_netlink::route::{Address, Connection, Link};

use crate::names::is_host_link;
use crate::overlay;
use crate::settings::{NODE_LINK, NODE_LINK_PEER};

/// The address of a machine that has none. From the benchmarking range (RFC 2544), which is never routed.
pub const PLACEHOLDER: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 19, 255, 254));

/// The host name as a node name: lower case, without illegal characters.
#[expect(clippy::disallowed_methods, reason = "every error is returned")]
pub fn node_name() -> anyhow::Result<String> {
    let text = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .context("cannot read the host name")?;
    let name = legal_name(text.trim());
    if !names::dns1123_subdomain(&name).is_empty() || !names::label_value(&name).is_empty() {
        anyhow::bail!(
            "the host name {:?} is not a valid node name; set one with --node-name",
            text.trim()
        );
    }
    Ok(name)
}

fn legal_name(host: &str) -> String {
    let lower = host.to_lowercase().replace('_', "-");
    let legal: String = lower
        .chars()
        .filter(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '.'))
        .collect();
    legal.trim_matches(|c| c == '-' || c == '.').to_owned()
}

/// The source address of the default route, or else the first non-loopback address.
pub fn node_address() -> Option<IpAddr> {
    routed_address().or_else(first_address)
}

/// Connecting a UDP socket sends nothing: the kernel only selects a route and a source address.
fn routed_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    // 192.0.2.0/24 is reserved for documentation: only a default route leads there.
    socket.connect("192.0.2.1:9").ok()?;
    let address = socket.local_addr().ok()?.ip();
    let is_real = !address.is_unspecified() && address != PLACEHOLDER;
    (is_real && !address.is_loopback()).then_some(address)
}

/// The best address of any link, for a machine without a default route.
fn first_address() -> Option<IpAddr> {
    let read = || -> Result<_, sampan_netlink::Error> {
        let mut kernel = Connection::open()?;
        Ok((kernel.links()?, kernel.addresses()?))
    };
    match read() {
        Ok((links, addresses)) => choose_address(&links, &addresses),
        Err(error) => {
            tracing::warn!(%error, "cannot read this machine's addresses");
            None
        }
    }
}

/// The address of one network interface, IPv4 first.
pub fn interface_address(name: &str) -> anyhow::Result<IpAddr> {
    let mut kernel = Connection::open()?;
    let mut links = kernel.links()?;
    links.retain(|link| link.name == name);
    anyhow::ensure!(!links.is_empty(), "no such network interface");
    choose_address(&links, &kernel.addresses()?)
        .context("the interface is down or has no usable address")
}

/// The interface's first address in the family of each node IP that it does not have itself.
pub fn interface_addresses_besides(name: &str, node_ips: &[IpAddr]) -> anyhow::Result<Vec<IpAddr>> {
    let mut kernel = Connection::open()?;
    let link = kernel
        .find_link(name)?
        .context("no such network interface")?;
    let mut addresses = kernel.addresses()?;
    addresses.retain(|address| address.link == link.index);
    let mut own = Vec::from_iter(addresses.iter().map(|address| address.network.addr()));
    own.retain(|ip| !matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local()));

    let counterpart = |node_ip: &IpAddr| {
        let first = || own.iter().find(|ip| ip.is_ipv6() == node_ip.is_ipv6());
        own.iter().find(|ip| *ip == node_ip).or_else(first).copied()
    };
    let mut chosen = Vec::from_iter(node_ips.iter().filter_map(counterpart));
    anyhow::ensure!(
        chosen.len() == node_ips.len(),
        "the interface needs an address in the family of each node IP"
    );
    chosen.retain(|ip| !node_ips.contains(ip));
    Ok(chosen)
}

/// All addresses of this machine.
pub fn addresses() -> Result<Vec<IpAddr>, sampan_netlink::Error> {
    let all = Connection::open()?.addresses()?;
    Ok(all.iter().map(|address| address.network.addr()).collect())
}

/// The node's new address, if it has to change.
pub fn moved_address(known: &[IpAddr]) -> Option<IpAddr> {
    let mut kernel = Connection::open().ok()?;
    let (links, addresses) = (kernel.links().ok()?, kernel.addresses().ok()?);
    let known = known.strip_prefix(&[PLACEHOLDER]).unwrap_or(known);
    successor(known, links, &addresses, routed_address())
}

/// A bridge may be the uplink, or may only connect local containers.
const BRIDGE: &[&str] = &["bridge"];
/// Link kinds whose addresses are unreachable from the local network.
const TUNNELS: &[&str] = &[
    "tun",
    "wireguard",
    "ipip",
    "gre",
    "sit",
    "vti",
    "xfrm",
    "vxlan",
];

/// A node keeps its address while the machine has it, unless it is a bridge or tunnel address (chosen at boot, or while
/// a cable was unplugged) and a better one now exists. The node also keeps its address while the machine has no uplink.
fn successor(
    known: &[IpAddr],
    mut links: Vec<Link>,
    addresses: &[Address],
    routed: Option<IpAddr>,
) -> Option<IpAddr> {
    let is_on = |ip: &IpAddr, kinds: &[&[&str]]| {
        let of_ip = |address: &&Address| address.network.addr() == *ip;
        let link = addresses.iter().find(of_ip).map(|address| address.link);
        let kind = links.iter().find(|one| Some(one.index) == link);
        let kind = kind.and_then(|link| link.kind.as_deref());
        kind.is_some_and(|kind| kinds.iter().any(|some| some.contains(&kind)))
    };
    let has = |ip: &&IpAddr| addresses.iter().any(|one| one.network.addr() == **ip);
    if let Some(present) = known.iter().find(has) {
        let makeshift = is_on(present, &[BRIDGE, TUNNELS]);
        return routed.filter(|ip| makeshift && !is_on(ip, &[BRIDGE, TUNNELS]));
    }
    let routed = routed.filter(|ip| !is_on(ip, &[TUNNELS]));
    let leads_out = |link: &Link| {
        let kind = link.kind.as_deref().unwrap_or_default();
        !BRIDGE.contains(&kind) && !TUNNELS.contains(&kind)
    };
    links.retain(leads_out);
    routed.or_else(|| choose_address(&links, addresses))
}

/// Prefers IPv4 to IPv6, then other links to bridges. Skips loopback and the pod network's links.
fn choose_address(links: &[Link], addresses: &[Address]) -> Option<IpAddr> {
    let usable = |link: &&Link| {
        let name = link.name.as_str();
        let ours = [NODE_LINK, NODE_LINK_PEER].contains(&name) || overlay::LINKS.contains(&name);
        link.up && !link.loopback && !ours && !is_host_link(&link.name)
    };
    let mut candidates: Vec<(bool, bool, u32, IpAddr)> = Vec::new();
    for link in links.iter().filter(usable) {
        let is_bridge = link.kind.as_deref() == Some("bridge");
        for address in addresses.iter().filter(|a| a.link == link.index) {
            let ip = address.network.addr();
            let is_local = matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local());
            if !is_local && !ip.is_loopback() {
                candidates.push((ip.is_ipv6(), is_bridge, link.index, ip));
            }
        }
    }
    candidates.into_iter().min().map(|(.., ip)| ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_become_legal() {
        assert_eq!(legal_name("Pi_4.Home"), "pi-4.home");
        assert_eq!(legal_name("-ä-"), "");
    }

    fn link(index: u32, name: &str, kind: Option<&str>) -> Link {
        Link {
            index,
            name: name.to_owned(),
            mtu: 1500,
            mac: None,
            up: true,
            loopback: name == "lo",
            kind: kind.map(str::to_owned),
            master: None,
        }
    }

    fn address(link: u32, text: &str) -> Address {
        Address {
            link,
            network: text.parse().expect("an address"),
        }
    }

    #[test]
    fn a_makeshift_address_gives_way_and_others_stay() {
        let links = vec![
            link(1, "lo", None),
            link(2, "docker0", Some("bridge")),
            link(3, "eth0", None),
            link(4, "tailscale0", Some("tun")),
            link(5, "br0", Some("bridge")),
        ];
        let [docker, lan, vpn, bridge] = ["172.17.0.1", "192.168.1.7", "100.64.0.7", "192.168.1.8"]
            .map(|ip| ip.parse::<IpAddr>().expect("an address"));
        let all = [
            address(2, "172.17.0.1/16"),
            address(4, "100.64.0.7/32"),
            address(3, "192.168.1.7/24"),
            address(5, "192.168.1.8/24"),
        ];
        // (what the node has, what the machine has, where the default route leaves, the new address)
        for (known, addresses, routed, wanted) in [
            (docker, &all[..], Some(lan), Some(lan)),
            (vpn, &all[..], Some(lan), Some(lan)),
            (lan, &all[..], Some(vpn), None),
            (lan, &all[..], Some(bridge), None),
            (bridge, &all[..], Some(bridge), None),
            (bridge, &all[..], Some(vpn), None),
            (lan, &all[..2], Some(vpn), None),
            (lan, &all[..2], None, None),
            (docker, &all[1..2], None, None),
            (vpn, &all[2..3], None, Some(lan)),
            (lan, &all[3..], Some(bridge), Some(bridge)),
        ] {
            let found = successor(&[known], links.clone(), addresses, routed);
            assert_eq!(found, wanted, "{known} of {addresses:?}, routed {routed:?}");
        }
    }

    #[test]
    fn the_pod_network_is_no_address_of_the_node() {
        let links = [
            link(1, "lo", None),
            link(2, "sampan0", Some("veth")),
            link(3, "docker0", Some("bridge")),
            link(4, "sp0123456789abc", Some("veth")),
            link(5, "eth0", Some("veth")),
            link(6, "sampan-vx4", Some("vxlan")),
        ];
        let all = [
            address(1, "127.0.0.1/8"),
            address(6, "10.42.0.1/32"),
            address(2, "10.42.0.1/32"),
            address(3, "172.17.0.1/16"),
            address(5, "fe80::1/64"),
            address(5, "192.0.2.7/24"),
        ];
        let chosen = |addresses: &[Address]| choose_address(&links, addresses);
        assert_eq!(chosen(&all), Some(IpAddr::from([192, 0, 2, 7])));
        assert_eq!(chosen(&all[..4]), Some(IpAddr::from([172, 17, 0, 1])));
        assert_eq!(chosen(&all[..3]), None);
    }
}
