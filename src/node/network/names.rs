//! Derives interface names and MAC addresses deterministically. Pure.

use std::net::IpAddr;

use ipnet::IpNet;
use sampan_netlink::route::MacAddress;

/// The name of a pod's link is this prefix and this many hexadecimal digits.
pub(crate) const HOST_LINK_PREFIX: &str = "sp";
pub(crate) const HOST_LINK_DIGITS: usize = 13;

/// The host's end of a pod's link: 15 bytes are all the kernel allows.
pub fn host_link(sandbox: &str, interface: &str) -> String {
    let hash = fnv1a(format!("{sandbox}/{interface}").as_bytes());
    let digits = hash & 0x000f_ffff_ffff_ffff;
    format!("{HOST_LINK_PREFIX}{digits:0HOST_LINK_DIGITS$x}")
}

/// Whether a link is a pod's.
pub fn is_host_link(name: &str) -> bool {
    let hash = name.strip_prefix(HOST_LINK_PREFIX).unwrap_or_default();
    hash.len() == HOST_LINK_DIGITS && hash.bytes().all(|b| b.is_ascii_hexdigit())
}

/// A locally administered address made from the pod's own; unique on its link in any case.
pub fn pod_mac(address: IpAddr) -> MacAddress {
    let octets = match address {
        IpAddr::V4(v4) => v4.octets(),
        IpAddr::V6(v6) => {
            let [.., a, b, c, d] = v6.octets();
            [a, b, c, d]
        }
    };
    let [a, b, c, d] = octets;
    MacAddress([0x0a, 0x58, a, b, c, d])
}

/// The MAC address of the pods' gateway: the same on every link, set as a permanent neighbour
/// entry.
pub const GATEWAY_MAC: MacAddress = MacAddress([0x0a, 0x58, 169, 254, 1, 1]);

pub fn gateway(is_ipv6: bool) -> IpAddr {
    use std::net::{Ipv4Addr, Ipv6Addr};
    if is_ipv6 {
        Ipv6Addr::new(0xfe80, 0, 0, 0, 0x0858, 0xa9ff, 0xfefe, 0x0101).into()
    } else {
        Ipv4Addr::new(169, 254, 1, 1).into()
    }
}

/// Of the VXLAN link of the node with this first Pod CIDR. Every node derives it, so it must never change.
pub fn vxlan_mac(pod_cidr: &IpNet) -> MacAddress {
    let [.., a, b, c, d, e] = fnv1a(pod_cidr.trunc().to_string().as_bytes()).to_be_bytes();
    MacAddress([0x0e, a, b, c, d, e])
}

/// The gateway of a route over VXLAN; it only selects a neighbour entry. For IPv6 the kernel wants a link-local one.
pub fn vxlan_next_hop(pod_cidr: &IpNet, mac: MacAddress) -> IpAddr {
    let [a, b, c, d, e, f] = mac.0;
    match pod_cidr {
        IpNet::V4(_) => pod_cidr.network(),
        IpNet::V6(_) => [0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d, e, f].into(),
    }
}

/// A hash whose value never changes between versions: names of links outlive the program.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_short_stable_and_apart() {
        let name = host_link("0123456789abcdef", "eth0");
        assert_eq!(name.len(), 15);
        assert!(is_host_link(&name) && !is_host_link("sampan0") && !is_host_link("eth0"));
        assert_eq!(name, host_link("0123456789abcdef", "eth0"));
        assert_ne!(name, host_link("0123456789abcdef", "eth1"));
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
    }
}
