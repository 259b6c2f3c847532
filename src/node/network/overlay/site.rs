//! Decides which nodes are at this node's site. Pure.
//!
//! Addresses cannot tell, since many sites use the same private subnet. Nodes with the same default gateway are at one
//! site. Any other node that claims our subnet is here only if its MAC address answers for its IP address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use sampan_netlink::route::MacAddress;
use serde::{Deserialize, Serialize};

use super::uplink::{Gateway, NeighbourKey, Uplink};
use crate::plan::NodeFacts;

/// The identifier of a node that knows no gateway. It is no evidence that the node is elsewhere.
const UNROUTED: &str = "unrouted";

/// What a node tells the others of its site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SiteReport {
    /// The site's identifier: the lowest `own_id` among its nodes.
    pub id: String,
    /// The identifier that this node would choose alone.
    pub own_id: String,
    /// The MAC address of the default gateway, as last seen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
    /// The MAC addresses that may answer for the node's IP addresses.
    pub macs: Vec<String>,
}

/// Addresses whose answer could change the plan, each with the answer that the plan has used.
pub type Unconfirmed = BTreeMap<NeighbourKey, Option<MacAddress>>;

/// This node's site.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Site {
    pub(crate) report: SiteReport,
    /// The names of the nodes that claim our subnet but are at another site.
    pub(crate) lookalikes: Vec<String>,
    pub(crate) unconfirmed: Unconfirmed,
}

fn report_of(node: &NodeFacts) -> Option<&SiteReport> {
    node.report.as_ref()?.site.as_ref()
}

impl Site {
    pub(crate) fn of(own: &NodeFacts, uplink: &Uplink, nodes: &[NodeFacts]) -> Self {
        let mut site = Self {
            report: report_alone(own, uplink),
            ..Self::default()
        };
        if let Gateway::Ethernet(key) = uplink.gateway
            && !uplink.neighbours.contains_key(&key)
            && nodes.len() > 1
        {
            site.unconfirmed.insert(key, None);
        }

        // A neighbour that is switched off stays one, until either of the two is moved.
        let previous = report_of(own).filter(|previous| previous.own_id == site.report.own_id);
        for node in nodes.iter().filter(|node| node.name != own.name) {
            let Some(theirs) = report_of(node) else {
                continue;
            };
            let keys = uplink.neighbour_keys(&node.addresses);
            if keys.is_empty() || theirs.own_id == site.report.own_id {
                continue;
            }

            let answers = |key: &NeighbourKey| {
                let mac = uplink.neighbours.get(key);
                mac.is_some_and(|mac| theirs.macs.contains(&mac.to_string()))
            };
            if keys.iter().any(answers) || previous.is_some_and(|known| known.id == theirs.id) {
                site.report.id = site.report.id.min(theirs.own_id.clone());
                continue;
            }

            let is_foreign = |key: &NeighbourKey| !own.addresses.contains(&key.address);
            for key in keys.into_iter().filter(is_foreign) {
                let answer = uplink.neighbours.get(&key).copied();
                site.unconfirmed.insert(key, answer);
            }
            let is_known = theirs.own_id != UNROUTED && site.report.own_id != UNROUTED;
            if is_known && claims_our_subnet(node, &own.addresses) {
                site.lookalikes.push(node.name.clone());
            }
        }
        site
    }
}

fn claims_our_subnet(node: &NodeFacts, own_addresses: &[IpAddr]) -> bool {
    let mut segments = node.report.iter().flat_map(|report| &report.segments);
    segments.any(|segment| own_addresses.iter().any(|own| segment.contains(own)))
}

fn report_alone(own: &NodeFacts, uplink: &Uplink) -> SiteReport {
    let gateway = match uplink.gateway {
        Gateway::Ethernet(key) => uplink.neighbours.get(&key).map(ToString::to_string),
        Gateway::None | Gateway::PointToPoint => None,
    };
    // The router may be off, or still starting after a power cut.
    let gateway = gateway.or_else(|| report_of(own)?.gateway.clone());

    // All mobile modems of one make may have the same MAC address, so theirs identifies nothing by itself.
    let gateway_id = gateway.as_deref().unwrap_or(UNROUTED);
    let own_id = if own.is_remote || uplink.gateway == Gateway::PointToPoint {
        format!("{}@{gateway_id}", own.name)
    } else {
        gateway_id.to_owned()
    };
    SiteReport {
        id: own_id.clone(),
        own_id,
        gateway,
        macs: uplink.macs.iter().map(ToString::to_string).collect(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::overlay::{Backend, OverlayReport};
    use crate::plan::{NodePlan, plan_node};
    use crate::settings::Settings;

    const ROUTER: u8 = 254;

    fn key(host: u8) -> NeighbourKey {
        let address = IpAddr::from([192, 168, 1, host]);
        NeighbourKey { link: 2, address }
    }

    fn mac(number: u8) -> MacAddress {
        MacAddress([2, 0, 0, 0, 0, number])
    }

    /// `answers` pairs host numbers with the numbers of their MAC addresses.
    fn uplink(host: u8, answers: &[(u8, u8)]) -> Uplink {
        let segment = "192.168.1.0/24".parse().unwrap();
        let neighbours = answers.iter().map(|(at, number)| (key(*at), mac(*number)));
        Uplink {
            subnets: vec![segment],
            segments: vec![segment],
            segment_links: vec![(segment, 2)],
            gateway: Gateway::Ethernet(key(ROUTER)),
            macs: vec![mac(host)],
            neighbours: neighbours.collect(),
            ..Uplink::default()
        }
    }

    /// A node that has reported while it was alone behind its router.
    fn node(host: u8, router: u8, is_remote: bool) -> NodeFacts {
        let mut node = NodeFacts {
            name: format!("n{host}"),
            pod_cidrs: vec![format!("10.42.{host}.0/24").parse().unwrap()],
            addresses: vec![key(host).address],
            external_addresses: Vec::new(),
            report: None,
            ingress_ports: Vec::new(),
            is_remote,
            is_metered: false,
        };
        let uplink = uplink(host, &[(ROUTER, router)]);
        node.report = Some(OverlayReport {
            backend: Backend::Vxlan,
            site: Some(report_alone(&node, &uplink)),
            segments: uplink.segments,
            ..OverlayReport::default()
        });
        node
    }

    /// That of the node at host 11.
    fn plan(nodes: &[NodeFacts], answers: &[(u8, u8)]) -> NodePlan {
        let mut settings = Settings::new("/d".as_ref(), "n11", "/bin/sampan".into());
        settings.node_ips = vec![key(11).address];
        settings.backend = Backend::Vxlan;
        plan_node(&settings, &uplink(11, answers), nodes).unwrap()
    }

    #[test]
    fn a_node_of_our_subnet_gets_a_route_only_if_it_is_at_our_site() {
        // Its router (ours is 102), whether both are remote, the MAC that answers for it, and whether it is here.
        for (router, is_remote, answer, is_here) in [
            (102, false, None, true),
            (101, false, None, false),
            (101, false, Some(99), false),
            (101, false, Some(10), true),
            (102, true, None, false),
            (102, true, Some(10), true),
        ] {
            let nodes = [node(11, 102, is_remote), node(10, router, is_remote)];
            let mut answers = vec![(ROUTER, 102)];
            answers.extend(answer.map(|number| (10, number)));
            let plan = plan(&nodes, &answers);

            let case = format!("{router} {is_remote} {answer:?}");
            let is_same_site = plan.report.site.unwrap().id == report_of(&nodes[1]).unwrap().id;
            assert_eq!(is_same_site, is_here, "{case}");
            assert_eq!(plan.paths.hops.len(), usize::from(is_here), "{case}");
            assert_eq!(plan.unconfirmed.contains_key(&key(10)), !is_here, "{case}");
        }
    }

    #[test]
    fn a_site_outlasts_a_power_cut_but_not_a_move() {
        let mut nodes = [node(11, 102, true), node(10, 102, true)];
        let met = plan(&nodes, &[(ROUTER, 102), (10, 10)]);
        nodes[0].report = Some(met.report.clone());

        let alone = plan(&nodes, &[]);
        assert_eq!(alone.report, met.report);
        assert_eq!(alone.paths, met.paths);
        assert!(plan(&nodes, &[(ROUTER, 103)]).paths.hops.is_empty());
    }

    /// Nodes of different versions compare these strings.
    #[test]
    fn the_report_of_version_0_4_is_read_and_written() {
        for (is_remote, id) in [
            (false, "02:00:00:00:00:66"),
            (true, "NAME@02:00:00:00:00:66"),
        ] {
            let node = node(11, 102, is_remote);
            let id = id.replace("NAME", &node.name);
            let stored = json!({"id": id, "ownId": id, "gateway": "02:00:00:00:00:66", "macs": ["02:00:00:00:00:0b"]});
            let report = node.report.unwrap();
            assert_eq!(json!(report)["site"], stored);
            assert_eq!(serde_json::from_value(stored).ok(), report.site);
        }
    }
}
