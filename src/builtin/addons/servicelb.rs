//! Addresses for LoadBalancer Services: those of the nodes, or one of its own from a pool.
//!
//! The service proxy forwards whatever a Service's status names, so there is no data path here. Each [`node`] reports which
//! of the wanted ports are free and announces pool addresses; the [`controller`] writes the status.

pub mod controller;
pub mod exposure;
mod listeners;
pub mod node;
mod node_addresses;
mod other_addresses;
mod pool;
mod pool_health;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use sampan_client::{ObjectKey, Reconciler};
use sampan_types::keys;
use sampan_types::load_balancer::{self, UnlistedAddress};

/// The condition's reasons.
const FROM_NODES: &str = "NodeAddresses";
const FROM_POOL: &str = "AddressPool";
const ENABLE_LABEL: &str = "svccontroller.k3s.cattle.io/enablelb";
const POOL_LABEL: &str = "svccontroller.k3s.cattle.io/lbpool";
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// For each wanted port, such as `TCP/22`: what holds it on the node, or `None` if it is free.
type PortReport = BTreeMap<String, Option<String>>;

/// The pool addresses for which a node stands.
type PoolReport = BTreeMap<IpAddr, crate::announce::Status>;

/// What a Service is to get.
#[derive(Debug, Default, PartialEq, Eq)]
struct Assignment {
    addresses: Vec<IpAddr>,
    unlisted: Vec<UnlistedAddress>,
    /// Reasons and messages of events.
    warnings: Vec<(&'static str, String)>,
}

fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}

fn is_load_balancer(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"))
}

fn condition(service: &Service) -> Option<&Condition> {
    let mut conditions = service.status.as_ref()?.conditions.iter().flatten();
    conditions.find(|condition| condition.type_ == keys::LOAD_BALANCER_CONDITION)
}

fn entries(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service
        .status
        .as_ref()
        .and_then(|status| status.load_balancer.as_ref());
    balancer
        .and_then(|one| one.ingress.as_deref())
        .unwrap_or_default()
}

fn addresses(service: &Service) -> Vec<IpAddr> {
    entries(service)
        .iter()
        .filter_map(|entry| entry.ip.as_ref()?.parse().ok())
        .collect()
}

/// The addresses at which the service proxy takes the Service's ports, beside its ClusterIPs.
fn external_addresses(service: &Service) -> Vec<IpAddr> {
    let named = service
        .spec
        .iter()
        .flat_map(|spec| spec.external_ips.iter().flatten());
    let listed = addresses(service);
    let unlisted = load_balancer::parse_unlisted(load_balancer::message_of(service), &listed);
    named
        .filter_map(|text| text.parse().ok())
        .chain(listed)
        .chain(unlisted)
        .collect()
}

fn listed(addresses: &[IpAddr]) -> String {
    addresses
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Whether the addresses in the status are those that we wrote.
fn has_our_addresses(service: &Service) -> bool {
    let addresses = addresses(service);
    addresses.len() == entries(service).len()
        && condition(service).is_some_and(|ours| ours.message == listed(&addresses))
}

fn is_managed(service: &Service) -> bool {
    let class = service
        .spec
        .as_ref()
        .and_then(|spec| spec.load_balancer_class.as_deref());
    is_load_balancer(service)
        && class.is_none_or(|class| class == keys::SERVICELB_CLASS)
        && (entries(service).is_empty() || has_our_addresses(service))
}

fn port_name(protocol: Option<&str>, port: i32) -> String {
    format!("{}/{port}", protocol.unwrap_or("TCP"))
}

fn ports(service: &Service) -> BTreeSet<String> {
    let ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    ports
        .map(|port| port_name(port.protocol.as_deref(), port.port))
        .collect()
}

fn has_family(service: &Service, address: IpAddr) -> bool {
    let families = service
        .spec
        .as_ref()
        .and_then(|spec| spec.ip_families.as_ref());
    let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
    families.is_none_or(|families| families.iter().any(|one| one == family))
}

/// Whether k3s's labels let this node carry this Service. Once any node has `enablelb`, only those with `true` do.
fn is_selected(node: &Node, service: &Service, nodes: &[Arc<Node>]) -> bool {
    let is_opt_in = || {
        nodes
            .iter()
            .any(|one| label(&one.metadata, ENABLE_LABEL).is_some())
    };
    let pool = label(&service.metadata, POOL_LABEL);
    label(&node.metadata, ENABLE_LABEL).map_or_else(|| !is_opt_in(), |value| value == "true")
        && label(&node.metadata, EXCLUDE_LABEL).is_none()
        && !exposure::is_closed_by_taint(service, node)
        && pool.is_none_or(|pool| label(&node.metadata, POOL_LABEL) == Some(pool))
}

/// Nodes, by the state of the endpoints that they have for a Service.
#[derive(Debug, Clone, Default)]
struct EndpointNodes {
    ready: BTreeSet<String>,
    /// Also those whose endpoints are terminating but still serve.
    serving: BTreeSet<String>,
}

impl EndpointNodes {
    fn of(slices: &[Arc<EndpointSlice>]) -> Self {
        let mut nodes = Self::default();
        for endpoint in slices
            .iter()
            .flat_map(|slice| slice.endpoints.iter().flatten())
        {
            let state = endpoint.conditions.clone().unwrap_or_default();
            let is_ready = state.ready != Some(false);
            let is_draining = state.serving != Some(false) && state.terminating == Some(true);
            if is_ready {
                nodes.ready.extend(endpoint.node_name.clone());
            }
            if is_ready || is_draining {
                nodes.serving.extend(endpoint.node_name.clone());
            }
        }
        nodes
    }
}

/// The nodes that can carry the Service's pool address.
async fn carriers(service: &Service, nodes: &[Arc<Node>], api: &Reconciler) -> EndpointNodes {
    let selected: BTreeSet<String> = nodes
        .iter()
        .filter(|node| is_selected(node, service, nodes))
        .filter_map(|node| node.metadata.name.clone())
        .collect();
    match endpoint_nodes(service, api).await {
        Some(local) => EndpointNodes {
            ready: &selected & &local.ready,
            serving: &selected & &local.serving,
        },
        None => EndpointNodes {
            ready: selected.clone(),
            serving: selected,
        },
    }
}

/// The nodes that may announce an address, given the carriers of each Service that has it. Draining endpoints count
/// only while none is ready, so that the address moves to their replacement at once.
fn announcers(services: &[EndpointNodes]) -> BTreeSet<String> {
    if services.iter().all(|nodes| nodes.ready.is_empty()) {
        return common_carriers(services.iter().map(|nodes| &nodes.serving));
    }
    common_carriers(services.iter().map(|nodes| &nodes.ready))
}

/// The nodes that can carry an address for all Services that share it. One that no node can serve does not take the others down.
fn common_carriers<'a>(each: impl IntoIterator<Item = &'a BTreeSet<String>>) -> BTreeSet<String> {
    let served = each.into_iter().filter(|nodes| !nodes.is_empty()).cloned();
    served.reduce(|all, one| &all & &one).unwrap_or_default()
}

/// With `externalTrafficPolicy: Local`, the nodes that have an endpoint; `None` if any node can forward.
async fn endpoint_nodes(service: &Service, api: &Reconciler) -> Option<EndpointNodes> {
    let policy = service.spec.as_ref()?.external_traffic_policy.as_deref();
    (policy == Some("Local")).then_some(())?;
    let (key, slices) = (
        ObjectKey::of(&service.metadata),
        api.follow::<EndpointSlice>(|_| true).await,
    );
    let slices = slices.labelled(
        &key.namespace,
        ("kubernetes.io/service-name", &key.name),
        |_| true,
    );
    Some(EndpointNodes::of(&slices))
}
