//! Lists of addresses and CIDRs.

use std::net::IpAddr;

use ipnet::IpNet;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ranges(pub(crate) Vec<IpNet>);

impl Ranges {
    pub(crate) fn parse_one(text: &str) -> Option<IpNet> {
        let single = || Some(text.parse::<IpAddr>().ok()?.to_canonical().into());
        text.parse().ok().or_else(single)
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|range| range.contains(&address))
    }

    /// Whether the list has this very address, and not only a network around it.
    pub(crate) fn names(&self, address: IpAddr) -> bool {
        self.0.contains(&address.into())
    }
}

/// Whether the address is one of a LAN, a VPN or a cluster, which the internet does not route.
pub(crate) fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..=127, ..]);
            ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_shared
        }
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local(),
    }
}
