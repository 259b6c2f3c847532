//! Allocates each node's pod CIDRs from the cluster CIDRs.
//!
//! A single worker waits until the cache shows each allocation before the next, so two nodes never get the same range.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use sampan_client::runtime::{Action, Controller, EventNote, Plan, Watches, WriteMode};
use sampan_client::{Change, Lister, ObjectKey};
use serde_json::json;

use crate::{Settings, owner};

pub struct NodeIpamController {
    nodes: Lister<Node>,
    given: AllocatedCidrs,
    ranges: Vec<(IpNet, u8)>,
    service_cidrs: Vec<IpNet>,
}

/// The CIDRs of each node, cached because decoding all nodes for each new one is slow in a large cluster.
#[derive(Clone, Default)]
struct AllocatedCidrs(Arc<Mutex<HashMap<String, Vec<IpNet>>>>);

impl AllocatedCidrs {
    fn follow(&self, change: &Change<Node>) {
        let name = owner::name(&change.object().metadata).to_owned();
        let mut given = self.0.lock();
        match change {
            Change::Applied { new, .. } => given.insert(name, ranges_of(new)),
            Change::Deleted(_) => given.remove(&name),
        };
    }

    /// Sorted by address.
    /// Together with `reserved`, sorted by address.
    fn all(&self, reserved: &[IpNet]) -> Vec<IpNet> {
        let given = self.0.lock();
        let mut all: Vec<IpNet> = given.values().flatten().chain(reserved).copied().collect();
        all.sort_unstable_by_key(IpNet::network);
        all
    }
}

pub struct Observed {
    node: Arc<Node>,
    /// Sorted by address.
    used: Vec<IpNet>,
    /// The cluster CIDRs, each with the prefix length of a node's subnet.
    ranges: Vec<(IpNet, u8)>,
}

impl Controller<Settings> for NodeIpamController {
    const NAME: &'static str = "node-ipam-controller";
    const IDENTITY: &'static str = "node-controller";
    const COMPONENT: &'static str = "cidrAllocator";
    const WORKERS: usize = 1;

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        let mask = |range: &IpNet| match range {
            IpNet::V4(_) => settings.node_mask_v4,
            IpNet::V6(_) => settings.node_mask_v6,
        };
        let ranges = settings.cluster_cidrs.iter();
        let given = AllocatedCidrs::default();
        let followed = given.clone();
        let waiting = Mutex::new(std::collections::BTreeSet::<ObjectKey>::new());
        let nodes = watches.mapped(move |change: &Change<Node>| {
            followed.follow(change);
            let key = ObjectKey::of(&change.object().metadata);
            let mut waiting = waiting.lock();
            waiting.remove(&key);
            match change {
                // Its ranges are free now.
                Change::Deleted(_) => waiting.iter().cloned().collect(),
                Change::Applied { new, .. } if has_ranges(new) => Vec::new(),
                Change::Applied { .. } => {
                    waiting.insert(key.clone());
                    vec![key]
                }
            }
        });
        Self {
            nodes,
            given,
            ranges: ranges.map(|range| (*range, mask(range))).collect(),
            service_cidrs: settings.service_cidrs.clone(),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let node = self.nodes.get_key(key)?;
        if self.ranges.is_empty() || owner::is_deleting(&node.metadata) || has_ranges(&node) {
            return None;
        }
        Some(Observed {
            node,
            used: self.given.all(&self.service_cidrs),
            ranges: self.ranges.clone(),
        })
    }

    fn reconcile(observed: &Observed, _: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let node = &*observed.node;
        let parts: Option<Vec<IpNet>> = observed
            .ranges
            .iter()
            .map(|(range, mask)| first_free(*range, *mask, &observed.used))
            .collect();
        let Some(parts) = parts else {
            let name = owner::name(&node.metadata);
            let message = format!(
                "Node {name} gets no Pod range, because other nodes hold all of --cluster-cidr. Free one with `kubectl delete node NAME` for a machine that is gone; more nodes need a cluster with a wider --cluster-cidr"
            );
            plan.events
                .push(EventNote::warning(node, "CIDRNotAvailable", message));
            return plan;
        };
        let texts: Vec<String> = parts.iter().map(ToString::to_string).collect();
        let change = json!({"spec": {"podCIDR": texts[0], "podCIDRs": texts}});
        let key = ObjectKey::of(&node.metadata);
        plan.push(Action::write::<Node>(&key, WriteMode::Strategic, change));
        plan
    }
}

fn has_ranges(node: &Node) -> bool {
    !ranges_of(node).is_empty()
}

fn ranges_of(node: &Node) -> Vec<IpNet> {
    let Some(spec) = &node.spec else {
        return Vec::new();
    };
    let all = spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr);
    all.filter_map(|text| text.parse().ok()).collect()
}

/// The first subnet of the range that overlaps none of `used`, which must be sorted.
fn first_free(range: IpNet, mask: u8, used: &[IpNet]) -> Option<IpNet> {
    let mut candidate = part(range, range.network(), mask)?;
    for taken in used {
        if taken.network() > candidate.broadcast() {
            break;
        }
        if taken.broadcast() >= candidate.network() {
            let last = candidate.broadcast().max(taken.broadcast());
            candidate = part(range, next(last)?, mask)?;
        }
    }
    Some(candidate)
}

/// The subnet that starts at this address, if it lies within the range.
fn part(range: IpNet, start: IpAddr, mask: u8) -> Option<IpNet> {
    let part = match start {
        IpAddr::V4(start) => IpNet::V4(Ipv4Net::new(start, mask).ok()?.trunc()),
        IpAddr::V6(start) => IpNet::V6(Ipv6Net::new(start, mask).ok()?.trunc()),
    };
    range.contains(&part).then_some(part)
}

fn next(address: IpAddr) -> Option<IpAddr> {
    match address {
        IpAddr::V4(address) => {
            let next = u32::from(address).checked_add(1)?;
            Some(Ipv4Addr::from(next).into())
        }
        IpAddr::V6(address) => {
            let next = u128::from(address).checked_add(1)?;
            Some(Ipv6Addr::from(next).into())
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    #[test]
    fn no_node_gets_the_subnet_that_holds_the_service_range() {
        let given = AllocatedCidrs::default();
        given
            .0
            .lock()
            .insert("a".to_owned(), vec![net("fd42::/64")]);
        let used = given.all(&[net("10.43.0.0/16"), net("fd42:0:0:1::/112")]);
        assert_eq!(
            first_free(net("fd42::/56"), 64, &used),
            Some(net("fd42:0:0:2::/64"))
        );
    }

    #[test]
    fn a_node_without_a_range_gets_a_warning_with_a_remedy() {
        let observed = Observed {
            node: Arc::default(),
            used: vec![net("10.42.0.0/24")],
            ranges: vec![(net("10.42.0.0/24"), 24)],
        };
        let plan = NodeIpamController::reconcile(&observed, Timestamp::UNIX_EPOCH);
        assert!(plan.actions.is_empty() && plan.events[0].warning);
        assert!(plan.events[0].message.contains("kubectl delete node"));
    }

    #[test]
    fn the_first_gap_is_taken() {
        let range = net("10.42.0.0/16");
        let used = [
            net("10.42.0.0/24"),
            net("10.42.1.128/25"),
            net("10.42.2.0/24"),
        ];
        assert_eq!(first_free(range, 24, &[]), Some(net("10.42.0.0/24")));
        assert_eq!(first_free(range, 24, &used), Some(net("10.42.3.0/24")));
        assert_eq!(first_free(range, 24, &used[..1]), Some(net("10.42.1.0/24")));
        let around = [
            net("10.42.0.0/23"),
            net("10.42.0.0/24"),
            net("10.42.3.0/24"),
        ];
        assert_eq!(first_free(range, 24, &around), Some(net("10.42.2.0/24")));
        let all = [range];
        assert_eq!(first_free(range, 24, &all), None);
        let range = net("fd00::/56");
        let used = [net("fd00::/64")];
        assert_eq!(first_free(range, 64, &used), Some(net("fd00:0:0:1::/64")));
    }
}
