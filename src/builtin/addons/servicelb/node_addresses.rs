//! Shares the nodes' addresses among Services, port by port. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use sampan_client::{ObjectKey, nodes, site};
use sampan_types::keys;
use sampan_types::load_balancer::UnlistedAddress;
use sampan_types::release::{self, Release};

use super::{
    Assignment, PortReport, entries, exposure, external_addresses, has_family, is_selected,
    port_name, ports,
};

const INGRESS: &str = "the ingress controller (--disable=ingress frees it)";

pub(super) struct AddressRequest {
    pub(super) service: Arc<Service>,
    /// See [`super::endpoint_nodes`].
    pub(super) endpoint_nodes: Option<BTreeSet<String>>,
}

/// Whether the Service has had addresses for all of its ports. It then keeps them against an older Service.
fn is_established(service: &Service) -> bool {
    let served = entries(service)
        .iter()
        .flat_map(|entry| entry.ports.iter().flatten());
    let served = served.map(|port| port_name(Some(&port.protocol), port.port));
    ports(service).is_subset(&served.collect())
}

/// Whether the node may only have lost its uplink. It would read the withdrawal of its address when the link is back for a
/// moment, and refuse the clients at its site during the next outage. A public address has other clients, and is withdrawn.
fn is_cut_off(node: &Node, all: &[Arc<Node>]) -> bool {
    let conditions = node.status.iter().flat_map(|status| &status.conditions);
    let is_silent = conditions
        .flatten()
        .any(|condition| condition.type_ == "Ready" && condition.status == "Unknown");
    let is_private = |address: &IpAddr| matches!(address, IpAddr::V4(v4) if v4.is_private());
    is_silent
        && (site::is_remote(node) || nodes::addresses(node).first().is_some_and(is_private))
        && site::is_behind_uplink(node, all)
}

/// Lists the node's published addresses. The Service answers at its other ones too.
fn add_addresses(assignment: &mut Assignment, service: &Service, node: &Node) {
    let mut own = nodes::addresses(node);
    own.retain(|ip| has_family(service, *ip));
    // Expires in 0.10: the proxy of 0.8 serves only listed addresses.
    let published = match release::require(node, Release::new(0, 9)) {
        Ok(()) => nodes::published_addresses(node),
        Err(_) => own.clone(),
    };

    for address in own {
        if !published.contains(&address) {
            let is_same_family = |ip: &&IpAddr| ip.is_ipv4() == address.is_ipv4();
            let external = published.iter().find(is_same_family);
            assignment
                .unlisted
                .extend(external.map(|external| UnlistedAddress {
                    internal: address,
                    external: *external,
                }));
        } else if !assignment.addresses.contains(&address) {
            assignment.addresses.push(address);
        }
    }
}

/// `wishes` are oldest first, and the result is in their order. `others` are the Services that we do not manage.
pub(super) fn assign(
    wishes: &[AddressRequest],
    others: &[Arc<Service>],
    all: &[Arc<Node>],
    ingress_annotation: &str,
) -> Vec<Assignment> {
    let mut assignments: Vec<Assignment> = wishes.iter().map(|_| Assignment::default()).collect();
    let mut order: Vec<_> = wishes.iter().zip(&mut assignments).collect();
    order.sort_by_key(|(wish, _)| !is_established(&wish.service));
    for node in all {
        let name = node.metadata.name.clone().unwrap_or_default();
        let own = nodes::addresses(node);
        let is_cut_off = is_cut_off(node, all);
        let report = nodes::annotation(&node.metadata, keys::LOAD_BALANCER_PORTS);
        let report: PortReport =
            serde_json::from_str(report.unwrap_or_default()).unwrap_or_default();
        let mut held: BTreeMap<String, String> = report
            .iter()
            .filter_map(|(port, holder)| Some((port.clone(), holder.clone()?)))
            .collect();
        let claim = |service: &Service| {
            let holder = format!("Service {}", ObjectKey::of(&service.metadata));
            ports(service)
                .into_iter()
                .map(move |port| (port, holder.clone()))
        };
        let is_here = |service: &Service| {
            external_addresses(service)
                .iter()
                .any(|ip| own.contains(ip))
        };
        held.extend(
            others
                .iter()
                .filter(|one| is_here(one))
                .flat_map(|one| claim(one)),
        );
        let of_ingress = nodes::annotation(&node.metadata, ingress_annotation).unwrap_or_default();
        let of_ingress: BTreeSet<String> = of_ingress
            .split(',')
            .map(|port| match port.strip_suffix("/udp") {
                Some(number) => format!("UDP/{number}"),
                None => format!("TCP/{port}"),
            })
            .collect();
        for (
            AddressRequest {
                service,
                endpoint_nodes,
            },
            assignment,
        ) in &mut order
        {
            if !is_selected(node, service, all) {
                continue;
            }
            let wanted = ports(service);
            // If both took a port at the same moment, the ingress controller is the one that yields.
            let outranks_ingress = is_established(service) && is_here(service);
            let conflict = wanted.iter().find_map(|port| {
                let ingress = (of_ingress.contains(port) && !outranks_ingress).then_some(INGRESS);
                Some((port, held.get(port).map(String::as_str).or(ingress)?))
            });
            if let Some((port, holder)) = conflict {
                let message = format!("port {port} of node {name} is used by {holder}");
                assignment.warnings.push(("PortConflict", message));
                continue;
            }
            // Also while the node or the endpoints are not ready, so that a restart does not hand the ports to another.
            held.extend(claim(service));
            let is_serving = nodes::is_ready(node)
                && endpoint_nodes
                    .as_ref()
                    .is_none_or(|names| names.contains(&name));
            let is_serving_its_site = is_cut_off && is_here(service);
            if (is_serving || is_serving_its_site)
                && wanted.iter().all(|port| report.contains_key(port))
            {
                add_addresses(assignment, service, node);
                assignment
                    .warnings
                    .extend(exposure::tainted_node(service, node));
            }
        }
    }
    assignments
}
