//! Finds and deletes the UDP conntrack entries that a Service change has made stale.
//!
//! TCP detects a dead peer by itself. A UDP client would keep reaching a removed endpoint, or
//! bypassing the Service, for as long as it keeps sending.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use sampan_netlink::conntrack::{Conntrack, Flow};
use sampan_netlink::nft::Family;
use sampan_netlink::nft::build::UDP;

use crate::model::{Endpoint, ServicePort};

type Target = (IpAddr, u16);

/// The current endpoints of changed UDP Services.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UdpServices {
    addresses: HashMap<Target, HashSet<Target>>,
    node_ports: HashMap<u16, HashSet<Target>>,
    /// The Pods behind each ClusterIP that forwards all ports.
    all_ports: HashMap<IpAddr, HashSet<IpAddr>>,
}

impl UdpServices {
    /// Adds a changed port with its endpoints. Without any, all its flows are stale: the filter
    /// rules stop only new ones.
    pub fn add(&mut self, port: &ServicePort, endpoints: &[Endpoint]) {
        if port.protocol != UDP {
            return;
        }
        let serving = endpoints.iter().filter(|e| e.ready || e.serving);
        if port.is_all_ports {
            let pods = self.all_ports.entry(port.cluster_ip).or_default();
            pods.extend(serving.map(|endpoint| endpoint.address));
            return;
        }
        let targets: HashSet<_> = serving.map(|e| (e.address, e.port)).collect();
        let own = [port.cluster_ip];
        let addresses = own
            .iter()
            .chain(&port.external_ips)
            .chain(&port.load_balancer_ips);
        for address in addresses {
            self.addresses
                .entry((*address, port.port))
                .or_default()
                .extend(&targets);
        }
        if let Some(node_port) = port.node_port {
            self.node_ports
                .entry(node_port)
                .or_default()
                .extend(targets);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.node_ports.is_empty() && self.all_ports.is_empty()
    }

    /// Whether the flow goes to a Service but its replies come from none of its endpoints.
    pub fn is_stale(&self, flow: &Flow, node_addresses: &[IpAddr]) -> bool {
        if flow.original.protocol != UDP {
            return false;
        }
        let asked = (flow.original.destination, flow.original.destination_port);
        let answers = (flow.reply.source, flow.reply.source_port);
        if let Some(pods) = self.all_ports.get(&asked.0) {
            return !pods.contains(&answers.0);
        }
        if let Some(targets) = self.addresses.get(&asked) {
            return !targets.contains(&answers);
        }
        let redirected = answers != asked;
        let here = node_addresses.contains(&asked.0);
        let targets = self.node_ports.get(&asked.1);
        (redirected || here) && targets.is_some_and(|targets| !targets.contains(&answers))
    }
}

/// Deletes the stale flows; returns how many there were.
pub fn clean(
    kernel: &mut Conntrack,
    family: Family,
    services: &UdpServices,
    node_addresses: &[IpAddr],
) -> Result<usize, sampan_netlink::Error> {
    if services.is_empty() {
        return Ok(0);
    }
    let stale = kernel.flows(family == Family::Ip6, |flow| {
        services.is_stale(flow, node_addresses)
    })?;
    for flow in &stale {
        kernel.delete(flow)?;
    }
    Ok(stale.len())
}
