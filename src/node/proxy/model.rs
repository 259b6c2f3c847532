//! Services and EndpointSlices as the plain data that rules are made from. Pure.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node as ApiNode, NodeAddress, Service, ServicePort as ApiPort};
use k8s_openapi::api::discovery::v1::{Endpoint as ApiEndpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::nodes;
use sampan_netlink::nft::Family;
use sampan_netlink::nft::build::{SCTP, TCP, UDP};
use sampan_types::{keys, load_balancer};

use crate::settings::{Node, NodeTopology, OtherAddresses};
use crate::source_ranges;

/// Names the Service that a slice belongs to.
pub const LABEL_SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Set where another program is to serve a Service, or the endpoints of a slice.
pub const LABEL_PROXY_NAME: &str = "service.kubernetes.io/service-proxy-name";
pub const LABEL_HEADLESS: &str = "service.kubernetes.io/headless";
const LABEL_ZONE: &str = "topology.kubernetes.io/zone";
const DEFAULT_AFFINITY_SECS: i32 = 10800;

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ServiceName {
    pub namespace: String,
    pub name: String,
}

/// Whether a slice is that of the DNS server in this node's sampan process.
pub fn is_built_in_dns_of(slice: &EndpointSlice, node: &str) -> bool {
    let labels = slice.metadata.labels.as_ref();
    let manager = labels.and_then(|labels| labels.get("endpointslice.kubernetes.io/managed-by"));
    let mut endpoints = slice.endpoints.iter().flatten();
    manager.is_some_and(|name| name == "sampan-dns")
        && endpoints.any(|e| e.node_name.as_deref() == Some(node))
}

impl ServiceName {
    /// The `kubernetes` Service.
    pub fn api() -> Self {
        Self::new("default", "kubernetes")
    }

    pub fn dns() -> Self {
        Self::new("kube-system", "kube-dns")
    }

    /// A pseudo-Service for the cluster's own sockets. It sorts first, so it wins conflicts with
    /// any Service.
    pub fn reserved() -> Self {
        Self::new("", "")
    }

    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    pub fn of(metadata: &ObjectMeta) -> Self {
        Self::new(
            metadata.namespace.clone().unwrap_or_default(),
            metadata.name.clone().unwrap_or_default(),
        )
    }

    /// The Service that a slice belongs to.
    pub fn of_slice(slice: &EndpointSlice) -> Option<Self> {
        let name = slice.metadata.labels.as_ref()?.get(LABEL_SERVICE_NAME)?;
        let namespace = slice.metadata.namespace.clone().unwrap_or_default();
        Some(Self::new(namespace, name.clone()))
    }
}

impl fmt::Display for ServiceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// One port of a Service in one address family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    pub service: ServiceName,
    /// Its name; empty for the only port of a Service.
    pub name: String,
    pub protocol: u8,
    pub port: u16,
    pub node_port: Option<u16>,
    pub cluster_ip: IpAddr,
    pub external_ips: Vec<IpAddr>,
    pub load_balancer_ips: Vec<IpAddr>,
    /// The sources allowed through the load balancer; `None` allows all.
    pub source_ranges: Option<Vec<IpNet>>,
    /// The session affinity timeout, if affinity is enabled.
    pub affinity: Option<Duration>,
    pub internal_local: bool,
    pub external_local: bool,
    /// It is a placeholder for all ports of the ClusterIP.
    pub is_all_ports: bool,
}

impl ServicePort {
    pub fn is_external(&self) -> bool {
        self.node_port.is_some()
            || !self.external_ips.is_empty()
            || !self.load_balancer_ips.is_empty()
    }

    /// Whether endpoints on other nodes are used. Even with an external policy of `Local`, this
    /// node's own pods reach all endpoints.
    pub fn uses_cluster_endpoints(&self) -> bool {
        !self.internal_local || self.is_external()
    }

    pub fn uses_local_endpoints(&self) -> bool {
        self.internal_local || (self.external_local && self.is_external())
    }

    pub fn protocol_name(&self) -> &'static str {
        match self.protocol {
            UDP => "udp",
            SCTP => "sctp",
            _ => "tcp",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub address: IpAddr,
    pub port: u16,
    pub ready: bool,
    pub serving: bool,
    pub terminating: bool,
    /// On this node.
    pub local: bool,
    pub for_nodes: Vec<String>,
    pub for_zones: Vec<String>,
}

impl Endpoint {
    /// Terminating but still serving: used when no endpoint is ready.
    pub fn is_last_resort(&self) -> bool {
        self.serving && self.terminating
    }

    /// Of two endpoints with one address the higher rank wins: a terminating pod's address may
    /// already belong to a new pod.
    fn rank(&self) -> (bool, bool, bool) {
        (!self.terminating, self.ready, self.serving)
    }
}

/// A Service's ports on a node. A Service's author can name any external address, so those within a
/// Service CIDR are dropped: they are, or will be, another Service's ClusterIP.
pub fn ports_on(service: &Service, node: &Node) -> Vec<ServicePort> {
    let mut ports = service_ports(service, node.family);
    let is_outside = |ip: &IpAddr| !node.service_cidrs.iter().any(|cidr| cidr.contains(ip));
    for port in &mut ports {
        add_other_addresses(port, &node.other_addresses);
        port.external_ips.retain(is_outside);
        port.load_balancer_ips.retain(is_outside);
    }
    ports
}

fn add_other_addresses(port: &mut ServicePort, others: &OtherAddresses) {
    let ips = &mut port.load_balancer_ips;
    if !ips.iter().any(|ip| others.of_node.contains(ip)) {
        return;
    }
    let is_this_port = |name: &str| {
        name.split_once('/').is_some_and(|(protocol, number)| {
            protocol_number(Some(protocol)) == Some(port.protocol)
                && number.parse() == Ok(port.port)
        })
    };
    let named = others.by_port.iter().filter(|(name, _)| is_this_port(name));
    for ip in named.flat_map(|(_, addresses)| addresses) {
        if ip.is_ipv4() == port.cluster_ip.is_ipv4() && !ips.contains(ip) {
            ips.push(*ip);
        }
    }
}

/// The ports that this proxy serves; none for headless Services and those of other proxies.
pub fn service_ports(service: &Service, family: Family) -> Vec<ServicePort> {
    let Some(spec) = &service.spec else {
        return Vec::new();
    };
    if spec.type_.as_deref() == Some("ExternalName") || is_left_to_others(&service.metadata) {
        return Vec::new();
    }
    let addresses = spec.cluster_ips.as_deref().unwrap_or_default();
    let first = spec.cluster_ip.iter();
    let Some(cluster_ip) = parse_addresses(addresses.iter().chain(first), family)
        .first()
        .copied()
    else {
        return Vec::new();
    };
    let template = ServicePort {
        service: ServiceName::of(&service.metadata),
        name: String::new(),
        protocol: TCP,
        port: 0,
        node_port: None,
        cluster_ip,
        external_ips: parse_addresses(spec.external_ips.iter().flatten(), family),
        load_balancer_ips: load_balancer_ips(service, family),
        source_ranges: source_ranges::of(service, family),
        affinity: affinity(service),
        internal_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
        external_local: spec.external_traffic_policy.as_deref() == Some("Local"),
        is_all_ports: nodes::annotation(&service.metadata, keys::DOCKER_ALL_PORTS) == Some("true"),
    };
    let ports = spec.ports.iter().flatten();
    ports
        .filter_map(|port| service_port(&template, port))
        .collect()
}

fn service_port(template: &ServicePort, port: &ApiPort) -> Option<ServicePort> {
    Some(ServicePort {
        name: port.name.clone().unwrap_or_default(),
        protocol: protocol_number(port.protocol.as_deref())?,
        port: u16::try_from(port.port).ok().filter(|p| *p != 0)?,
        node_port: port
            .node_port
            .and_then(|p| u16::try_from(p).ok())
            .filter(|p| *p != 0),
        ..template.clone()
    })
}

/// The port on which load balancers check whether this node has endpoints.
pub fn health_check_port(service: &Service) -> Option<u16> {
    let spec = service.spec.as_ref()?;
    if is_left_to_others(&service.metadata) {
        return None;
    }
    let balanced = spec.type_.as_deref() == Some("LoadBalancer");
    let local = spec.external_traffic_policy.as_deref() == Some("Local");
    let port = u16::try_from(spec.health_check_node_port?).ok()?;
    (balanced && local && port != 0).then_some(port)
}

fn is_left_to_others(metadata: &ObjectMeta) -> bool {
    let labels = metadata.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key(LABEL_PROXY_NAME))
}

fn protocol_number(name: Option<&str>) -> Option<u8> {
    match name.unwrap_or("TCP") {
        "TCP" => Some(TCP),
        "UDP" => Some(UDP),
        "SCTP" => Some(SCTP),
        _ => None,
    }
}

fn affinity(service: &Service) -> Option<Duration> {
    let spec = service.spec.as_ref()?;
    if spec.session_affinity.as_deref() != Some("ClientIP") {
        return None;
    }
    let config = spec.session_affinity_config.as_ref();
    let secs = config
        .and_then(|c| c.client_ip.as_ref())
        .and_then(|c| c.timeout_seconds)
        .unwrap_or(DEFAULT_AFFINITY_SECS);
    Some(Duration::from_secs(
        u64::try_from(secs).unwrap_or_default().max(1),
    ))
}

/// Addresses of the load balancer that arrive here unchanged (mode VIP, the default).
fn load_balancer_ips(service: &Service, family: Family) -> Vec<IpAddr> {
    let status = service
        .status
        .as_ref()
        .and_then(|s| s.load_balancer.as_ref());
    let ingress = status.and_then(|l| l.ingress.as_ref());
    let ours = ingress
        .into_iter()
        .flatten()
        .filter(|i| i.ip_mode.as_deref() != Some("Proxy"))
        .filter_map(|i| i.ip.as_ref());
    let mut addresses = parse_addresses(ours, family);
    for ip in load_balancer::parse_unlisted(load_balancer::message_of(service), &addresses) {
        if is_of(ip, family) && !addresses.contains(&ip) {
            addresses.push(ip);
        }
    }
    addresses
}

fn is_of(address: IpAddr, family: Family) -> bool {
    address.is_ipv6() == (family == Family::Ip6)
}

fn parse_addresses<'a>(texts: impl Iterator<Item = &'a String>, family: Family) -> Vec<IpAddr> {
    texts
        .filter_map(|text| text.parse().ok())
        .filter(|address| is_of(*address, family))
        .collect()
}

/// A port that a Service has on this node, and all endpoints behind it.
#[derive(Debug, Clone, PartialEq)]
pub struct PortEndpoints {
    pub port: ServicePort,
    pub endpoints: Vec<Endpoint>,
}

pub fn port_endpoints(
    service: &Service,
    slices: &[Arc<EndpointSlice>],
    node: &Node,
) -> Vec<PortEndpoints> {
    let ports = ports_on(service, node).into_iter();
    let backed = ports.map(|port| PortEndpoints {
        endpoints: without_unreachable(
            endpoints(slices, &port, node.family, &node.name),
            slices,
            node,
        ),
        port,
    });
    backed.collect()
}

/// Drops the endpoints on unreachable nodes, as long as a ready one remains.
fn without_unreachable(
    mut endpoints: Vec<Endpoint>,
    slices: &[Arc<EndpointSlice>],
    node: &Node,
) -> Vec<Endpoint> {
    if node.unreachable_nodes.is_empty() {
        return endpoints;
    }
    let all = slices
        .iter()
        .flat_map(|slice| slice.endpoints.iter().flatten());
    let silent = all.filter(|one| {
        one.node_name
            .as_ref()
            .is_some_and(|name| node.unreachable_nodes.contains(name))
    });
    let silent: Vec<IpAddr> = silent
        .flat_map(|one| &one.addresses)
        .filter_map(|text| text.parse().ok())
        .collect();
    let answers = |endpoint: &Endpoint| !silent.contains(&endpoint.address);
    if endpoints.iter().any(|one| one.ready && answers(one)) {
        endpoints.retain(answers);
    }
    endpoints
}

/// The endpoints behind one port, from all slices of its Service, each (address, port) once.
pub fn endpoints(
    slices: &[Arc<EndpointSlice>],
    port: &ServicePort,
    family: Family,
    node_name: &str,
) -> Vec<Endpoint> {
    let address_type = if family == Family::Ip6 {
        "IPv6"
    } else {
        "IPv4"
    };
    let mut found: BTreeMap<(IpAddr, u16), Endpoint> = BTreeMap::new();
    let ours = |slice: &&Arc<EndpointSlice>| {
        let labels = slice.metadata.labels.as_ref();
        let is_headless = labels.is_some_and(|labels| labels.contains_key(LABEL_HEADLESS));
        slice.address_type == address_type && !is_headless && !is_left_to_others(&slice.metadata)
    };
    for slice in slices.iter().filter(ours) {
        let Some(number) = port_number(slice, port) else {
            continue;
        };
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(endpoint) = read_endpoint(endpoint, number, node_name) else {
                continue;
            };
            // While a pod moves between slices it may be in two.
            let key = (endpoint.address, endpoint.port);
            let known = found.get(&key).map(Endpoint::rank);
            if known.is_none_or(|rank| rank < endpoint.rank()) {
                found.insert(key, endpoint);
            }
        }
    }
    // Such a Service publishes Pods that are not ready, so those of a dead node stay listed beside their replacements.
    if port.is_all_ports && found.values().any(|endpoint| !endpoint.terminating) {
        found.retain(|_, endpoint| !endpoint.terminating);
    }
    found.into_values().collect()
}

/// All TCP sockets that slices name.
pub fn sockets(slices: &[Arc<EndpointSlice>], family: Family) -> Vec<(IpAddr, u16)> {
    let mut all = Vec::new();
    for slice in slices {
        let ports = slice.ports.iter().flatten();
        let tcp = ports.filter(|p| protocol_number(p.protocol.as_deref()) == Some(TCP));
        let ports: Vec<_> = tcp.filter_map(|p| u16::try_from(p.port?).ok()).collect();
        let texts = slice.endpoints.iter().flatten().flat_map(|e| &e.addresses);
        for ip in parse_addresses(texts, family) {
            all.extend(ports.iter().map(|port| (ip, *port)));
        }
    }
    all
}

/// The addresses in a Node's status, where its kubelet is reached for logs, exec and port-forward.
pub fn node_addresses(node: &ApiNode) -> Vec<IpAddr> {
    let status = node.status.as_ref();
    let addresses = status.and_then(|status| status.addresses.as_ref());
    let parse = |address: &NodeAddress| address.address.parse().ok();
    addresses.into_iter().flatten().filter_map(parse).collect()
}

/// The properties of a Node that endpoint selection and rules depend on.
pub fn node_topology(node: &ApiNode) -> NodeTopology {
    let labels = node.metadata.labels.as_ref();
    let spec = node.spec.as_ref();
    let pod_cidrs = spec.and_then(|spec| spec.pod_cidrs.as_ref());
    let pod_cidrs = pod_cidrs.into_iter().flatten();
    let others = nodes::annotation(&node.metadata, keys::LOAD_BALANCER_OTHER_ADDRESSES);
    NodeTopology {
        zone: labels.and_then(|labels| labels.get(LABEL_ZONE)).cloned(),
        pod_cidrs: pod_cidrs.filter_map(|text| text.parse().ok()).collect(),
        other_addresses: OtherAddresses {
            of_node: node_addresses(node),
            by_port: serde_json::from_str(others.unwrap_or_default()).unwrap_or_default(),
        },
        ..NodeTopology::default()
    }
}

fn port_number(slice: &EndpointSlice, wanted: &ServicePort) -> Option<u16> {
    let matches = |port: &&k8s_openapi::api::discovery::v1::EndpointPort| {
        port.name.as_deref().unwrap_or_default() == wanted.name
            && protocol_number(port.protocol.as_deref()) == Some(wanted.protocol)
    };
    let port = slice.ports.iter().flatten().find(matches)?;
    let number = port.port.and_then(|p| u16::try_from(p).ok());
    number.filter(|p| *p != 0)
}

fn read_endpoint(endpoint: &ApiEndpoint, port: u16, node_name: &str) -> Option<Endpoint> {
    let conditions = endpoint.conditions.clone().unwrap_or_default();
    let hints = endpoint.hints.as_ref();
    Some(Endpoint {
        address: endpoint.addresses.first()?.parse().ok()?,
        port,
        ready: conditions.ready.unwrap_or(true),
        serving: conditions.serving.unwrap_or(true),
        terminating: conditions.terminating.unwrap_or(false),
        local: endpoint.node_name.as_deref() == Some(node_name),
        for_nodes: hints
            .and_then(|h| h.for_nodes.as_ref())
            .map(|all| all.iter().map(|n| n.name.clone()).collect())
            .unwrap_or_default(),
        for_zones: hints
            .and_then(|h| h.for_zones.as_ref())
            .map(|all| all.iter().map(|z| z.name.clone()).collect())
            .unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn service(spec: serde_json::Value) -> Service {
        serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "default"}, "spec": spec,
            "status": {"loadBalancer": {"ingress": [
                {"ip": "203.0.113.1"}, {"ip": "203.0.113.2", "ipMode": "Proxy"}, {"hostname": "x"}]}}
        }))
        .unwrap()
    }

    #[test]
    fn a_service_is_read_per_family() {
        let service = service(json!({
            "clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9", "fd00::9"],
            "type": "LoadBalancer", "externalTrafficPolicy": "Local",
            "externalIPs": ["198.51.100.1", "2001:db8::1"], "sessionAffinity": "ClientIP",
            "loadBalancerSourceRanges": ["192.0.2.0/24", "bad"],
            "ports": [
                {"name": "http", "port": 80, "nodePort": 30080, "protocol": "TCP"},
                {"name": "dns", "port": 53, "protocol": "UDP"},
                {"name": "odd", "port": 1, "protocol": "ICMP"}]
        }));
        let v4 = service_ports(&service, Family::Ip);
        assert_eq!(v4.len(), 2);
        assert_eq!((v4[0].node_port, v4[1].protocol), (Some(30080), UDP));
        assert_eq!(
            v4[0].load_balancer_ips,
            ["203.0.113.1".parse::<IpAddr>().unwrap()]
        );
        assert_eq!(
            v4[0].external_ips,
            ["198.51.100.1".parse::<IpAddr>().unwrap()]
        );
        assert_eq!(v4[0].affinity, Some(Duration::from_secs(10800)));
        assert_eq!(v4[0].source_ranges.as_ref().unwrap().len(), 1);
        assert!(v4[0].external_local && !v4[0].internal_local);
        let v6 = service_ports(&service, Family::Ip6);
        assert_eq!(v6[0].cluster_ip, "fd00::9".parse::<IpAddr>().unwrap());
    }

    fn node(place: &NodeTopology) -> Node {
        crate::Settings::new("n1").node(Family::Ip, place)
    }

    #[test]
    fn endpoints_on_silent_machines_are_left_out_while_others_remain() {
        let service = service(json!({"clusterIP": "10.43.0.9", "ports": [{"port": 80}]}));
        let slice = json!({"metadata": {}, "addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": [
            {"addresses": ["10.42.2.2"], "nodeName": "n2"},
            {"addresses": ["10.42.3.2"], "nodeName": "n3"},
            {"addresses": ["10.42.4.2"], "nodeName": "n4", "conditions": {"ready": false}}]});
        let slices = [Arc::new(serde_json::from_value(slice).unwrap())];
        let ready = |silent: &[&str]| {
            let silent_nodes = silent.iter().map(ToString::to_string).collect();
            let node = node(&NodeTopology {
                unreachable_nodes: silent_nodes,
                ..NodeTopology::default()
            });
            let all = port_endpoints(&service, &slices, &node).remove(0).endpoints;
            let ready = all.iter().filter(|one| one.ready);
            ready.map(|one| one.address.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(ready(&["n2"]), ["10.42.3.2"]);
        assert_eq!(ready(&["n2", "n3"]), ["10.42.2.2", "10.42.3.2"]);
    }

    #[test]
    fn a_load_balancer_answers_at_the_internal_addresses_behind_a_listed_one() {
        let spec =
            json!({"type": "LoadBalancer", "clusterIP": "10.43.0.9", "ports": [{"port": 80}]});
        let mut service = service(spec);
        let conditions = json!([{"type": keys::LOAD_BALANCER_UNLISTED_CONDITION, "status": "True", "reason": "NodeAddresses",
            "message": "10.0.0.1 behind 203.0.113.1, 10.0.0.2 behind 203.0.113.9", "lastTransitionTime": "2020-01-01T00:00:00Z"}]);
        service.status.as_mut().unwrap().conditions = serde_json::from_value(conditions).unwrap();
        assert_eq!(
            service_ports(&service, Family::Ip)[0].load_balancer_ips,
            ["203.0.113.1", "10.0.0.1"].map(|ip| ip.parse::<IpAddr>().unwrap())
        );
    }

    #[test]
    fn a_load_balancer_at_the_nodes_address_answers_at_its_other_addresses() {
        let ports = json!([{"port": 53}, {"port": 53, "protocol": "UDP"}]);
        let service =
            service(json!({"type": "LoadBalancer", "clusterIP": "10.43.0.9", "ports": ports}));
        let counts = |own: &str| {
            let others = json!({"UDP/53": ["192.0.2.7", "2001:db8::7"]}).to_string();
            let own = json!({"metadata": {"annotations": {keys::LOAD_BALANCER_OTHER_ADDRESSES: others}},
                "status": {"addresses": [{"type": "InternalIP", "address": own}]}});
            let ports = ports_on(
                &service,
                &node(&node_topology(&serde_json::from_value(own).unwrap())),
            );
            ports
                .iter()
                .map(|port| port.load_balancer_ips.len())
                .collect::<Vec<_>>()
        };
        assert_eq!(counts("203.0.113.1"), [1, 2]);
        assert_eq!(counts("203.0.113.9"), [1, 1]);
    }

    #[test]
    fn services_without_an_address_or_for_others_have_no_ports() {
        let ports = json!([{"port": 80}]);
        for spec in [
            json!({"clusterIP": "None", "clusterIPs": ["None"], "ports": ports}),
            json!({"type": "ExternalName", "externalName": "x", "ports": ports}),
        ] {
            assert_eq!(service_ports(&service(spec), Family::Ip), []);
        }
        let mut other = service(json!({"clusterIP": "10.43.0.9", "ports": ports}));
        // This label counts only on slices.
        other.metadata.labels = Some([(LABEL_HEADLESS.to_owned(), String::new())].into());
        assert_eq!(service_ports(&other, Family::Ip).len(), 1);
        let local = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 30001});
        let mut balanced = service(local);
        assert_eq!(health_check_port(&balanced), Some(30001));
        let label = (LABEL_PROXY_NAME.to_owned(), "theirs".to_owned());
        other.metadata.labels = Some([label].into());
        balanced.metadata.labels.clone_from(&other.metadata.labels);
        assert_eq!(service_ports(&other, Family::Ip), []);
        assert_eq!(health_check_port(&balanced), None);
    }

    #[test]
    fn endpoints_of_all_slices_are_joined_once() {
        let spec = json!({"clusterIP": "10.43.0.9", "ports": [{"name": "http", "port": 80}]});
        let port = service_ports(&service(spec), Family::Ip).remove(0);
        let slice = |address_type: &str, endpoints: serde_json::Value| {
            let slice = json!({"metadata": {"name": "x"}, "addressType": address_type,
                "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}], "endpoints": endpoints});
            Arc::new(serde_json::from_value::<EndpointSlice>(slice).unwrap())
        };
        let not_ready = json!({"ready": false, "serving": false});
        let slices = [
            slice(
                "IPv4",
                json!([{"addresses": ["10.42.0.2"], "nodeName": "n1"},
                {"addresses": ["10.42.0.3"], "conditions": not_ready}]),
            ),
            slice(
                "IPv4",
                json!([{"addresses": ["10.42.0.2"], "conditions": not_ready},
                {"addresses": ["10.42.0.3"]}]),
            ),
            slice("IPv6", json!([{"addresses": ["fd00::2"]}])),
        ];
        let found = endpoints(&slices, &port, Family::Ip, "n1");
        assert_eq!(found.len(), 2);
        assert!(found.iter().all(|e| e.ready && e.port == 8080));
        assert!(found[0].local && !found[1].local);

        // A new pod has the address of one that ends.
        let ending = json!({"ready": false, "serving": true, "terminating": true});
        let slices = [
            slice(
                "IPv4",
                json!([{"addresses": ["10.42.0.2"], "conditions": ending}]),
            ),
            slice(
                "IPv4",
                json!([{"addresses": ["10.42.0.2"], "conditions": not_ready}]),
            ),
        ];
        let found = endpoints(&slices, &port, Family::Ip, "n1");
        assert!(found.len() == 1 && !found[0].is_last_resort());

        // Another program is to see to these.
        for label in [LABEL_HEADLESS, LABEL_PROXY_NAME] {
            let mut other = slice("IPv4", json!([{"addresses": ["10.42.0.2"]}]));
            let labels = [(label.to_owned(), String::new())].into();
            Arc::make_mut(&mut other).metadata.labels = Some(labels);
            assert_eq!(endpoints(&[other], &port, Family::Ip, "n1"), []);
        }
    }
}
