//! The proxy's settings, and what it knows of its node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use sampan_netlink::nft::{Family, Table};

/// Our bit of the packet mark: "masquerade this". Not among those that kubelet, kube-proxy,
/// Calico, Cilium or Tailscale are known to use.
pub const MASQUERADE_BIT: u32 = 1 << 21;
pub const TABLE_NAME: &str = "sampan-proxy";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    pub node_name: String,
    pub node_ips: Vec<IpAddr>,
    /// The cluster's Pod CIDRs; if empty, no address counts as a pod's.
    pub cluster_cidrs: Vec<IpNet>,
    /// Whether pods get their addresses from their Node's Pod CIDRs. Other CNI plugins may ignore
    /// those.
    pub pods_by_node: bool,
    /// From `--service-cidr`. Additional ones are in the [`NodeTopology`].
    pub service_cidrs: Vec<IpNet>,
    pub table_name: String,
    pub masquerade_bit: u32,
}

impl Settings {
    pub fn new(node_name: impl Into<String>) -> Self {
        Self {
            node_name: node_name.into(),
            node_ips: Vec::new(),
            cluster_cidrs: Vec::new(),
            pods_by_node: true,
            service_cidrs: Vec::new(),
            table_name: TABLE_NAME.into(),
            masquerade_bit: MASQUERADE_BIT,
        }
    }

    /// The families that services have addresses of.
    pub fn families(&self) -> Vec<Family> {
        let has = |ipv6: bool| {
            self.service_cidrs
                .iter()
                .any(|c| c.addr().is_ipv6() == ipv6)
        };
        let mut families = Vec::new();
        if has(false) || !has(true) {
            families.push(Family::Ip);
        }
        if has(true) {
            families.push(Family::Ip6);
        }
        families
    }

    /// The ranges of a ServiceCIDR that the settings do not cover.
    pub fn additional_ranges(&self, cidr: &ServiceCIDR) -> impl Iterator<Item = IpNet> {
        let texts = cidr
            .spec
            .iter()
            .flat_map(|spec| spec.cidrs.iter().flatten());
        let ranges = texts.filter_map(|text| text.parse::<IpNet>().ok());
        ranges.filter(|range| !self.service_cidrs.iter().any(|own| own.contains(range)))
    }

    /// Traffic to the unused addresses of a Service range is dropped. For a range that holds this
    /// node, Pods or a server, that would cut the node off from the API, and so from learning that
    /// the mistake was undone.
    pub fn is_in_other_use(&self, range: &IpNet, servers: &[IpAddr]) -> bool {
        let overlaps = |pods: &IpNet| pods.contains(range) || range.contains(pods);
        let mut hosts = self.node_ips.iter().chain(servers);
        hosts.any(|ip| range.contains(ip)) || self.cluster_cidrs.iter().any(overlaps)
    }

    pub fn table(&self, family: Family) -> Table {
        Table::new(family, self.table_name.clone())
    }

    /// What a rule set of one family depends on, beside Services and their endpoints.
    pub fn node(&self, family: Family, place: &NodeTopology) -> Node {
        let ours = |address: IpAddr| address.is_ipv6() == (family == Family::Ip6);
        let networks = |all: &[IpNet]| -> Vec<IpNet> {
            all.iter().copied().filter(|n| ours(n.addr())).collect()
        };
        let own = networks(&place.pod_cidrs);
        let pod_cidrs = if self.pods_by_node && !own.is_empty() {
            own
        } else {
            networks(&self.cluster_cidrs)
        };
        Node {
            name: self.node_name.clone(),
            zone: place.zone.clone(),
            family,
            pod_cidrs,
            addresses: self
                .node_ips
                .iter()
                .copied()
                .filter(|ip| ours(*ip))
                .collect(),
            cluster_cidrs: networks(&self.cluster_cidrs),
            service_cidrs: networks(&[&self.service_cidrs[..], &place.service_cidrs].concat()),
            masquerade_bit: self.masquerade_bit,
            unreachable_nodes: place.unreachable_nodes.clone(),
            other_addresses: place.other_addresses.clone(),
        }
    }
}

/// This node's properties from the API, which may change at run time.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeTopology {
    pub zone: Option<String>,
    pub pod_cidrs: Vec<IpNet>,
    /// The ranges of ServiceCIDRs, beyond those in the [`Settings`].
    pub service_cidrs: Vec<IpNet>,
    /// Nodes that fail probes while the API is unreachable.
    pub unreachable_nodes: BTreeSet<String>,
    pub other_addresses: OtherAddresses,
}

/// Additional addresses on which a LoadBalancer Service with one of this node's addresses is
/// served.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OtherAddresses {
    /// Those in the Node's status.
    pub of_node: Vec<IpAddr>,
    /// By a port such as `TCP/80`: the machine's other addresses at which it is free.
    pub by_port: BTreeMap<String, Vec<IpAddr>>,
}

/// One node as seen by one address family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    pub zone: Option<String>,
    pub family: Family,
    pub addresses: Vec<IpAddr>,
    pub cluster_cidrs: Vec<IpNet>,
    /// This node's Pod CIDRs, or the cluster's if they are unknown.
    pub pod_cidrs: Vec<IpNet>,
    pub service_cidrs: Vec<IpNet>,
    pub masquerade_bit: u32,
    pub unreachable_nodes: BTreeSet<String>,
    pub other_addresses: OtherAddresses,
}
