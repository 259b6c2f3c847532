//! Finds options that still name the addresses of a former network, as they do after the router was replaced.

use std::net::IpAddr;

use ipnet::IpNet;
use sampan_config::Settings;
use sampan_netlink::route::Connection;

/// The addresses of this machine with their prefixes, and the options that name addresses.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    pub(super) own: Vec<IpNet>,
    pub(super) node_ips: Vec<IpAddr>,
    /// The addresses that nodes announce by ARP, each with its option.
    pub(super) announced: Vec<(&'static str, IpAddr)>,
}

impl Addresses {
    pub(super) fn read(settings: &Settings) -> Self {
        let own = Connection::open().and_then(|mut kernel| kernel.addresses());
        let pools = settings
            .lb_pool
            .iter()
            .map(|range| ("lb-pool", *range.start()));
        Self {
            own: own
                .iter()
                .flatten()
                .map(|address| address.network)
                .collect(),
            node_ips: settings.node_ips.clone(),
            announced: pools
                .chain(settings.api_vip.map(|vip| ("api-vip", vip)))
                .collect(),
        }
    }

    /// Whether this is an address of a LAN to which the machine is not attached.
    pub(super) fn is_of_another_lan(&self, address: IpAddr) -> bool {
        matches!(address, IpAddr::V4(v4) if v4.is_private())
            && !self.own.is_empty()
            && !self.own.iter().any(|network| network.contains(&address))
    }

    pub(super) fn outdated_options(&self) -> Vec<String> {
        let is_lost =
            |ip: &&IpAddr| !self.own.is_empty() && self.own.iter().all(|own| own.addr() != **ip);
        let lost = self.node_ips.iter().filter(is_lost).map(|ip| {
            format!(
                "--node-ip names {ip}, which this machine does not have. If its address has changed, run: \
                 sudo sampan install --node-ip=NEW-ADDRESS"
            )
        });

        let foreign = self
            .announced
            .iter()
            .filter(|(_, ip)| self.is_of_another_lan(*ip));
        let foreign = foreign.map(|(option, ip)| {
            format!(
                "--{option} names {ip}, which is outside this machine's networks. If the network has changed, run on every \
                 server: sudo sampan install --{option}=NEW-VALUE"
            )
        });
        lost.chain(foreign).collect()
    }
}
