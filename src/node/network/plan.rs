//! Computes a node's desired network state from the cluster's nodes. Pure.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use sampan_api::link::Link;
use sampan_netlink::nft::build::{TCP, UDP};
use sampan_types::keys;
use serde::{Deserialize, Serialize};

use crate::ipam;
use crate::overlay::paths::{LocalPathEnd, Paths, of_family};
use crate::overlay::site::{Site, Unconfirmed};
use crate::overlay::{OverlayReport, Uplink};
use crate::settings::Settings;

/// The fields of a Node that routing depends on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    pub name: String,
    pub pod_cidrs: Vec<IpNet>,
    /// Those of its `--flannel-iface` first. Pod traffic goes to the first address of each family.
    pub addresses: Vec<IpAddr>,
    #[serde(default)]
    pub external_addresses: Vec<IpAddr>,
    /// `None` for a node that is starting, or whose release has no overlay.
    #[serde(default)]
    pub report: Option<OverlayReport>,
    /// The protocol numbers and ports on which its ingress listens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ingress_ports: Vec<(u8, u16)>,
    /// Whether its link is `wan` or `metered`.
    #[serde(default)]
    pub is_remote: bool,
    #[serde(default)]
    pub is_metered: bool,
}

fn ingress_ports(node: &Node) -> Vec<(u8, u16)> {
    let listed = sampan_client::nodes::annotation(&node.metadata, keys::INGRESS_PORTS);
    let parse = |text: &str| match text.strip_suffix("/udp") {
        Some(number) => Some((UDP, number.parse().ok()?)),
        None => Some((TCP, text.parse().ok()?)),
    };
    let ports = listed.unwrap_or_default().split(',');
    ports.filter_map(parse).collect()
}

impl NodeFacts {
    pub fn of(node: &Node) -> Self {
        let spec = node.spec.as_ref();
        let many = spec.and_then(|s| s.pod_cidrs.clone()).unwrap_or_default();
        let one = spec.and_then(|s| s.pod_cidr.clone());
        let texts: Vec<_> = if many.is_empty() {
            one.into_iter().collect()
        } else {
            many
        };
        let status = node.status.as_ref();
        let addresses = status.and_then(|s| s.addresses.as_ref());
        let of_type = |kind: &str| -> Vec<IpAddr> {
            let matching = addresses.into_iter().flatten().filter(|a| a.type_ == kind);
            matching.filter_map(|a| a.address.parse().ok()).collect()
        };
        let report = sampan_client::nodes::annotation(&node.metadata, keys::POD_NETWORK);
        let link = sampan_client::site::location(node).link;
        let mut facts = Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            pod_cidrs: texts.iter().filter_map(|t| t.parse().ok()).collect(),
            // A cloud provider gives a machine without a private network only an external address.
            addresses: Some(of_type("InternalIP"))
                .filter(|all| !all.is_empty())
                .unwrap_or_else(|| of_type("ExternalIP")),
            external_addresses: of_type("ExternalIP"),
            report: report.and_then(|text| serde_json::from_str(text).ok()),
            ingress_ports: ingress_ports(node),
            is_remote: link.is_remote(),
            is_metered: link == Link::Metered,
        };
        facts.addresses = [facts.interface_ips(), &facts.addresses[..]].concat();
        facts
    }

    fn interface_ips(&self) -> &[IpAddr] {
        let report = self.report.as_ref();
        report
            .map(|report| &report.interface_ips[..])
            .unwrap_or_default()
    }

    /// Whether this address of the node is one that no address of `--flannel-iface` takes the place of.
    pub(crate) fn carries_pod_traffic(&self, address: IpAddr) -> bool {
        of_family(self.interface_ips(), address).is_none_or(|chosen| chosen == address)
    }
}

/// The source address of a node's ingress, by which NetworkPolicies distinguish it from the
/// kubelet.
pub fn ingress_address(pod_cidr: IpNet) -> Option<IpAddr> {
    ipam::offset(pod_cidr, 0)
}

/// The desired network state of this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodePlan {
    /// This node's own ranges.
    pub pod_cidrs: Vec<IpNet>,
    /// The first address of each Pod CIDR, which belongs to the node.
    pub gateways: Vec<IpAddr>,
    /// To the other nodes.
    pub paths: Paths,
    /// The report that this node publishes to the other nodes.
    pub report: OverlayReport,
    pub unconfirmed: Unconfirmed,
    /// The names of the nodes that claim our subnet but are at another site.
    pub lookalikes: Vec<String>,
    pub service_cidrs: Vec<IpNet>,
    pub cluster_cidrs: Vec<IpNet>,
}

impl NodePlan {
    /// The addresses that the node has in its own ranges.
    pub fn own_addresses(&self) -> Vec<IpAddr> {
        let of_ingress = self.pod_cidrs.iter().copied().filter_map(ingress_address);
        self.gateways.iter().copied().chain(of_ingress).collect()
    }

    pub fn gateway(&self, is_ipv6: bool) -> Option<IpAddr> {
        self.gateways
            .iter()
            .copied()
            .find(|g| g.is_ipv6() == is_ipv6)
    }
}

/// `None` until this node has been given a pod range.
pub fn plan_node(settings: &Settings, uplink: &Uplink, nodes: &[NodeFacts]) -> Option<NodePlan> {
    let own = nodes.iter().find(|n| n.name == settings.node_name)?;
    let gateways: Vec<_> = own
        .pod_cidrs
        .iter()
        .filter_map(|c| ipam::offset(*c, 1))
        .collect();
    if gateways.is_empty() {
        return None;
    }
    let site = Site::of(own, uplink, nodes);
    let local = LocalPathEnd {
        settings,
        facts: own,
        uplink,
        site: &site,
    };
    Some(NodePlan {
        pod_cidrs: own.pod_cidrs.clone(),
        gateways,
        paths: local.paths(nodes),
        report: local.report(nodes),
        unconfirmed: site.unconfirmed.clone(),
        lookalikes: site.lookalikes.clone(),
        service_cidrs: settings.service_cidrs.clone(),
        cluster_cidrs: settings.cluster_cidrs.clone(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::overlay::paths::Hop;
    use serde_json::json;
    use std::collections::BTreeMap;

    fn settings() -> Settings {
        let mut settings = Settings::new("/d/agent".as_ref(), "here", "/bin/sampan".into());
        settings.node_ips = vec!["192.0.2.1".parse().unwrap()];
        settings
    }

    fn node(name: &str, cidr: &str, address: &str) -> NodeFacts {
        let node = json!({
            "metadata": {"name": name}, "spec": {"podCIDR": cidr, "podCIDRs": [cidr]},
            "status": {"addresses": [{"type": "Hostname", "address": name},
                                     {"type": "InternalIP", "address": address}]}
        });
        NodeFacts::of(&serde_json::from_value(node).unwrap())
    }

    #[test]
    fn other_nodes_are_reached_through_their_addresses() {
        let nodes = [
            node("here", "10.42.0.0/24", "192.0.2.1"),
            node("there", "10.42.1.0/24", "192.0.2.2"),
            node("new", "", "192.0.2.3"),
        ];
        let plan = plan_node(&settings(), &Uplink::default(), &nodes).unwrap();
        assert_eq!(plan.gateways, ["10.42.0.1".parse::<IpAddr>().unwrap()]);
        let route = (
            "10.42.1.0/24".parse().unwrap(),
            Hop::Direct("192.0.2.2".parse().unwrap()),
        );
        assert_eq!(plan.paths.hops, BTreeMap::from([route]));
        assert_eq!(plan.paths.direct_addresses.len(), 2);
    }

    #[test]
    fn the_flannel_interface_carries_pod_traffic_and_node_ips_are_masqueraded() {
        use crate::overlay::Backend;
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let mut settings = settings();
        settings.backend = Backend::Vxlan;
        settings.use_interface_ips(vec![ip("172.16.0.1")]);
        let report = json!({"backend": "vxlan", "interfaceIps": ["172.16.0.2"], "segments": ["172.16.0.0/24"]});
        let there = json!({
            "metadata": {"name": "there", "annotations": {keys::POD_NETWORK: report.to_string()}},
            "spec": {"podCIDR": "10.42.1.0/24"},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.2"}]},
        });
        let nodes = [
            node("here", "10.42.0.0/24", "192.0.2.1"),
            NodeFacts::of(&serde_json::from_value(there).unwrap()),
        ];
        let hop = |plan: &NodePlan| plan.paths.hops.values().next().copied().unwrap();

        let ethernet = Uplink {
            segments: vec![
                "172.16.0.0/24".parse().unwrap(),
                "192.0.2.0/24".parse().unwrap(),
            ],
            ..Uplink::default()
        };
        let plan = plan_node(&settings, &ethernet, &nodes).unwrap();
        assert_eq!(plan.report.interface_ips, [ip("172.16.0.1")]);
        assert_eq!(hop(&plan), Hop::Direct(ip("172.16.0.2")));
        assert!(!plan.paths.direct_addresses.contains(&ip("192.0.2.2")));

        let over_vpn = hop(&plan_node(&settings, &Uplink::default(), &nodes).unwrap());
        let Hop::Vxlan {
            source, endpoint, ..
        } = over_vpn
        else {
            panic!("{over_vpn:?}");
        };
        assert_eq!([source, endpoint], [ip("172.16.0.1"), ip("172.16.0.2")]);
    }

    #[test]
    fn without_a_range_there_is_no_plan() {
        assert_eq!(plan_node(&settings(), &Uplink::default(), &[]), None);
        assert_eq!(
            plan_node(
                &settings(),
                &Uplink::default(),
                &[node("here", "", "192.0.2.1")]
            ),
            None
        );
    }

    #[test]
    fn a_node_that_claims_what_is_ours_gets_no_route() {
        let nodes = [
            node("here", "10.42.0.0/24", "192.0.2.1"),
            node("thief", "10.42.0.0/24", "192.0.2.2"),
            node("broad", "10.42.0.0/16", "192.0.2.3"),
            node("ghost", "10.42.3.0/24", "192.0.2.1"),
        ];
        assert_eq!(
            plan_node(&settings(), &Uplink::default(), &nodes)
                .unwrap()
                .paths
                .hops,
            BTreeMap::new()
        );
    }
}
