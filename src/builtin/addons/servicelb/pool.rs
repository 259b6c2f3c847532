//! Gives each Service an address of its own from the pool. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use sampan_client::{ObjectKey, nodes};

use super::{Assignment, addresses, external_addresses, has_family, ports};

/// Beside `spec.loadBalancerIP`, what manifests written for MetalLB use.
const REQUEST_ANNOTATIONS: [&str; 2] = [
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
];

fn requested(service: &Service) -> Vec<&str> {
    let annotated = REQUEST_ANNOTATIONS
        .iter()
        .find_map(|key| nodes::annotation(&service.metadata, key));
    let text = annotated.or_else(|| service.spec.as_ref()?.load_balancer_ip.as_deref());
    text.unwrap_or_default()
        .split(',')
        .map(str::trim)
        .filter(|one| !one.is_empty())
        .collect()
}

fn iterate(range: &RangeInclusive<IpAddr>) -> impl Iterator<Item = IpAddr> {
    let next = |address: &IpAddr| match address {
        IpAddr::V4(ip) => Some(IpAddr::V4(ip.to_bits().checked_add(1)?.into())),
        IpAddr::V6(ip) => Some(IpAddr::V6(ip.to_bits().checked_add(1)?.into())),
    };
    std::iter::successors(Some(*range.start()), next).take_while(|ip| range.contains(ip))
}

struct Pool<'a> {
    ranges: &'a [RangeInclusive<IpAddr>],
    of_nodes: Vec<IpAddr>,
    users: BTreeMap<IpAddr, Vec<&'a Service>>,
}

impl<'a> Pool<'a> {
    /// Services of one namespace may share an address on different ports, as a DNS server's TCP and UDP Services do.
    fn take(&mut self, address: IpAddr, service: &'a Service) -> Result<IpAddr, String> {
        if !self.ranges.iter().any(|range| range.contains(&address))
            || !has_family(service, address)
        {
            return Err(format!(
                "{address} is not in --lb-pool, or not of the Service's IP family"
            ));
        }
        if self.of_nodes.contains(&address) {
            return Err(format!("{address} is the address of a node"));
        }
        let users = self.users.entry(address).or_default();
        let excludes = |other: &&&Service| {
            other.metadata.namespace != service.metadata.namespace
                || !ports(other).is_disjoint(&ports(service))
        };
        if let Some(other) = users.iter().find(excludes) {
            return Err(format!(
                "{address} is used by Service {}",
                ObjectKey::of(&other.metadata)
            ));
        }
        users.push(service);
        Ok(address)
    }

    fn take_free(&mut self, ipv4: bool, service: &'a Service) -> Result<IpAddr, String> {
        let ranges = self
            .ranges
            .iter()
            .filter(|range| range.start().is_ipv4() == ipv4);
        let free = ranges
            .flat_map(iterate)
            .find(|ip| !self.users.contains_key(ip) && !self.of_nodes.contains(ip));
        let family = if ipv4 { 4 } else { 6 };
        self.take(
            free.ok_or(format!("--lb-pool has no free IPv{family} address"))?,
            service,
        )
    }
}

/// Services keep what they have, then get what they request, then the lowest free address. `services` are oldest first.
pub(super) fn assign(
    ranges: &[RangeInclusive<IpAddr>],
    services: &[Arc<Service>],
    others: &[Arc<Service>],
    all_nodes: &[Arc<Node>],
) -> Vec<Assignment> {
    let of_nodes = all_nodes
        .iter()
        .flat_map(|node| nodes::addresses(node))
        .collect();
    let mut pool = Pool {
        ranges,
        of_nodes,
        users: BTreeMap::new(),
    };
    for other in others {
        for address in external_addresses(other) {
            pool.users.entry(address).or_default().push(other);
        }
    }
    let mut assignments: Vec<Assignment> = services.iter().map(|_| Assignment::default()).collect();
    for (service, assignment) in services.iter().zip(&mut assignments) {
        let requested = requested(service);
        let is_wanted = |ip: &IpAddr| {
            requested.is_empty() || requested.iter().any(|text| text.parse() == Ok(*ip))
        };
        let current = addresses(service).into_iter().filter(is_wanted);
        assignment
            .addresses
            .extend(current.filter_map(|ip| pool.take(ip, service).ok()));
    }
    for (service, assignment) in services.iter().zip(&mut assignments) {
        for text in requested(service) {
            match text.parse() {
                Ok(ip) if assignment.addresses.contains(&ip) => {}
                Ok(ip) => assignment.add(pool.take(ip, service)),
                Err(_) => assignment.add(Err(format!(
                    "the requested address {text:?} is no IP address"
                ))),
            }
        }
    }
    for (service, assignment) in services.iter().zip(&mut assignments) {
        let families = service
            .spec
            .iter()
            .flat_map(|spec| spec.ip_families.iter().flatten());
        for ipv4 in families.map(|family| family == "IPv4") {
            if requested(service).is_empty()
                && !assignment.addresses.iter().any(|ip| ip.is_ipv4() == ipv4)
            {
                assignment.add(pool.take_free(ipv4, service));
            }
        }
    }
    assignments
}

impl Assignment {
    fn add(&mut self, taken: Result<IpAddr, String>) {
        match taken {
            Ok(address) => self.addresses.push(address),
            Err(message) => self.warnings.push(("AllocationFailed", message)),
        }
    }
}
