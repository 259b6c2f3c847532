//! One Service's chains and map elements.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use sampan_netlink::nft::build::{
    Field, TCP, dnat, dynset_delete, dynset_update, from_local_address, in_anonymous, in_network,
    one_in, pick_random, set_mark,
};
use sampan_netlink::nft::expr::{FIRST_REGISTER, NatKind};
use sampan_netlink::nft::set::Key;
use sampan_netlink::nft::{
    AnonymousSet, Chain, Element, ElementData, Expr, Family, KeyType, Rule, Ruleset, Set, SetData,
    SetRef, Verdict,
};

use super::base::translate_address;
use super::names::{
    self, ALL_PORTS_IPS, ALL_PORTS_LOCAL, ALL_PORTS_SOURCES, CLUSTER_IPS, FIREWALL_IPS, HAIRPIN,
    NO_ENDPOINT_NODE_PORTS, NO_ENDPOINT_SERVICES, REJECT, SERVICE_IPS, SERVICE_NODE_PORTS,
    UNMASQUERADED,
};
use crate::model::{self, Endpoint, PortEndpoints, ServicePort};
use crate::settings::Node;
use crate::topology::{self, EndpointSelection};

const KUBELET_PORT: u16 = 10250;
/// The capacity of an affinity map; when it is full, new clients are balanced without affinity.
const AFFINITY_CLIENTS: u32 = 65535;

/// The Service's ruleset fragment; empty if this proxy does not serve it.
pub fn render_service(service: &Service, slices: &[Arc<EndpointSlice>], node: &Node) -> Ruleset {
    render_ports(&model::port_endpoints(service, slices, node), node)
}

/// Like [`render_service`], with the endpoints already resolved.
pub fn render_ports(ports: &[PortEndpoints], node: &Node) -> Ruleset {
    let mut rules = Ruleset::default();
    for PortEndpoints { port, endpoints } in ports {
        let choice = topology::choose(endpoints, port, &node.name, node.zone.as_deref());
        PortRenderer {
            node,
            port,
            choice: &choice,
            rules: &mut rules,
        }
        .render();
    }
    rules
}

/// Reserves the cluster's own sockets: the API's endpoints, given as slices, and all kubelets,
/// given by node address. No Service can redirect them through its external addresses, which would
/// make the API unreachable for undoing it. A node address within a Service CIDR is ignored, so
/// that a node cannot take over a ClusterIP.
pub fn render_reserved(
    api: &[Arc<EndpointSlice>],
    node_addresses: &[IpAddr],
    node: &Node,
) -> Ruleset {
    let is_cluster_ip = |ip: &IpAddr| node.service_cidrs.iter().any(|cidr| cidr.contains(ip));
    let kubelets = node_addresses.iter().chain(&node.addresses);
    let kubelets = kubelets
        .filter(|ip| ip.is_ipv6() == (node.family == Family::Ip6) && !is_cluster_ip(ip))
        .map(|ip| (*ip, KUBELET_PORT));
    let sockets = model::sockets(api, node.family).into_iter().chain(kubelets);
    let mut rules = Ruleset::default();
    for (ip, port) in sockets {
        let key = Key::new().address(ip).protocol(TCP).port(port).bytes();
        for map in [SERVICE_IPS, NO_ENDPOINT_SERVICES, FIREWALL_IPS] {
            let pass = ElementData::Verdict(Verdict::Return);
            rules.element(map, key.clone(), Some(pass));
        }
    }
    rules
}

struct PortRenderer<'a> {
    node: &'a Node,
    port: &'a ServicePort,
    choice: &'a EndpointSelection,
    rules: &'a mut Ruleset,
}

impl PortRenderer<'_> {
    fn render(&mut self) {
        if self.port.is_all_ports {
            return self.all_ports();
        }
        self.endpoint_chain(&names::cluster_chain(self.port), &self.choice.cluster);
        self.endpoint_chain(&names::local_chain(self.port), &self.choice.local);
        self.hairpin();
        self.internal();
        if self.port.is_external() {
            self.external();
        }
    }

    /// A ClusterIP that stands for its Pods in both directions. Without any, it rejects like a port that a Service lacks.
    fn all_ports(&mut self) {
        let family = self.node.family;
        let cluster_ip = address_key(self.port.cluster_ip);
        self.rules.element(CLUSTER_IPS, cluster_ip.clone(), None);

        let mut pods = Vec::new();
        for endpoint in &self.choice.cluster {
            let pod = address_key(endpoint.address);
            let source = Some(ElementData::Value(cluster_ip.clone()));
            self.rules.element(ALL_PORTS_SOURCES, pod.clone(), source);
            if endpoint.local {
                self.rules.element(ALL_PORTS_LOCAL, pod.clone(), None);
            }
            pods.push(pod);
        }
        if pods.is_empty() {
            return;
        }

        let address = KeyType::address(family == Family::Ip6);
        let rules = vec![
            Rule::new()
                .with(pick_random(&pods, &[address], FIRST_REGISTER))
                .with([translate_address(NatKind::Destination, family)]),
        ];
        let chain = names::cluster_chain(self.port);
        self.rules.chain(chain.clone(), Chain { base: None, rules });
        self.verdict(ALL_PORTS_IPS, cluster_ip, Verdict::Goto(chain));
    }

    /// The ClusterIP.
    fn internal(&mut self) {
        let ip = self.port.cluster_ip;
        self.rules.element(CLUSTER_IPS, address_key(ip), None);
        let key = self.destination(ip);
        match self.policy_chain(self.port.internal_local) {
            Some(chain) => self.verdict(SERVICE_IPS, key, Verdict::Goto(chain)),
            None => self.verdict(NO_ENDPOINT_SERVICES, key, self.refusal()),
        }
    }

    /// Node port, external and load balancer addresses.
    fn external(&mut self) {
        let chain = names::external_chain(self.port);
        let served = self.policy_chain(self.port.external_local).is_some();
        if self.choice.any {
            self.external_chain(&chain);
        }
        let own = self.port.external_ips.iter();
        let addresses: Vec<_> = own.chain(&self.port.load_balancer_ips).copied().collect();
        for ip in addresses {
            let key = self.destination(ip);
            self.reach(SERVICE_IPS, NO_ENDPOINT_SERVICES, key, &chain, served);
        }
        if let Some(node_port) = self.port.node_port {
            let key = Key::new().protocol(self.port.protocol).port(node_port);
            let (map, refusals) = (SERVICE_NODE_PORTS, NO_ENDPOINT_NODE_PORTS);
            self.reach(map, refusals, key.bytes(), &chain, served);
        }
        self.firewall();
        self.keep_client_address();
    }

    /// A load balancer's endpoint on this node sees the client's address, whatever the traffic policy.
    fn keep_client_address(&mut self) {
        if self.port.load_balancer_ips.is_empty() {
            return;
        }
        for endpoint in self.choice.cluster.iter().filter(|e| e.local) {
            let key = Key::new().address(endpoint.address);
            let key = key.protocol(self.port.protocol).port(endpoint.port);
            self.rules.element(UNMASQUERADED, key.bytes(), None);
        }
    }

    /// Even where external clients are refused, the external chain serves this node's own pods.
    fn reach(&mut self, map: &str, refusals: &str, key: Vec<u8>, chain: &str, served: bool) {
        if self.choice.any {
            let goto = Verdict::Goto(chain.to_owned());
            self.verdict(map, key.clone(), goto);
        }
        if !served {
            self.verdict(refusals, key, self.refusal());
        }
    }

    /// The chain for a traffic policy, if it has endpoints.
    fn policy_chain(&self, local: bool) -> Option<String> {
        let (chain, endpoints) = if local {
            (names::local_chain(self.port), &self.choice.local)
        } else {
            (names::cluster_chain(self.port), &self.choice.cluster)
        };
        (!endpoints.is_empty()).then_some(chain)
    }

    /// Rejects if there are no endpoints at all. Drops if policy `Local` only rules out the remote
    /// ones, so that a load balancer tries another node.
    fn refusal(&self) -> Verdict {
        if self.choice.any {
            Verdict::Drop
        } else {
            Verdict::Goto(REJECT.into())
        }
    }

    fn external_chain(&mut self, name: &str) {
        let mark = || set_mark(self.node.masquerade_bit);
        let mut rules = Vec::new();
        if self.port.external_local {
            rules.extend(self.short_circuit());
            if let Some(chain) = self.policy_chain(true) {
                rules.push(Rule::new().verdict(Verdict::Goto(chain)));
            }
        } else if let Some(chain) = self.policy_chain(false) {
            // The endpoint may be on another node, and its reply must return through this one.
            rules.push(Rule::new().with(mark()).verdict(Verdict::Goto(chain)));
        }
        self.rules.chain(name, Chain { base: None, rules });
    }

    /// Policy `Local` applies to external clients: pods and processes of this node use all
    /// endpoints. Pods of other nodes do not: an endpoint on their node would reply directly, from
    /// an address that they did not contact.
    fn short_circuit(&self) -> Vec<Rule> {
        let Some(chain) = self.policy_chain(false) else {
            return Vec::new();
        };
        let source = Field::SourceAddress(self.node.family);
        let from_pods = |cidr: &IpNet| {
            let rule = Rule::new().with(in_network(source, *cidr, true));
            rule.verdict(Verdict::Goto(chain.clone()))
        };
        let mut rules: Vec<_> = self.node.pod_cidrs.iter().map(from_pods).collect();
        let from_here = Rule::new()
            .with(from_local_address())
            .with(set_mark(self.node.masquerade_bit));
        rules.push(from_here.verdict(Verdict::Goto(chain)));
        rules
    }

    /// Only the listed networks may come in through the load balancer's addresses.
    fn firewall(&mut self) {
        let Some(mut allowed) = self.port.source_ranges.clone() else {
            return;
        };
        if self.port.load_balancer_ips.is_empty() {
            return;
        }
        let name = names::firewall_chain(self.port);
        for ip in self.port.load_balancer_ips.clone() {
            let key = self.destination(ip);
            self.verdict(FIREWALL_IPS, key, Verdict::Goto(name.clone()));
        }
        // If this node is allowed, also allow the load balancer's addresses, which it may hold as a
        // source.
        let has_us = |range: &IpNet| self.node.addresses.iter().any(|ip| range.contains(ip));
        if allowed.iter().any(has_us) {
            allowed.extend(self.port.load_balancer_ips.iter().copied().map(IpNet::from));
        }
        let source = Field::SourceAddress(self.node.family);
        let pass = |range: IpNet| {
            let rule = Rule::new().with(in_network(source, range, true));
            rule.verdict(Verdict::Return)
        };
        let mut rules: Vec<_> = allowed.into_iter().map(pass).collect();
        rules.push(Rule::new().verdict(Verdict::Drop));
        self.rules.chain(name, Chain { base: None, rules });
    }

    /// Masquerades a pod that is balanced to itself, which would otherwise not recognize its own
    /// reply.
    fn hairpin(&mut self) {
        let reachable = self.choice.cluster.iter().chain(&self.choice.local);
        for endpoint in reachable.filter(|e| e.local) {
            let key = Key::new()
                .address(endpoint.address)
                .address(endpoint.address)
                .protocol(self.port.protocol)
                .port(endpoint.port);
            self.rules.element(HAIRPIN, key.bytes(), None);
        }
    }

    fn endpoint_chain(&mut self, name: &str, endpoints: &[Endpoint]) {
        if endpoints.is_empty() {
            return;
        }
        let family = self.node.family;
        let targets: Vec<_> = endpoints.iter().map(target).collect();
        let rules = match self.port.affinity {
            Some(timeout) => {
                let map = names::affinity_map(name);
                self.rules.set(map.clone(), affinity_set(family));
                affine_rules(family, &map, &targets, timeout)
            }
            None => balancing_rules(family, &targets),
        };
        self.rules.chain(name, Chain { base: None, rules });
    }

    fn destination(&self, ip: IpAddr) -> Vec<u8> {
        let key = Key::new().address(ip).protocol(self.port.protocol);
        key.port(self.port.port).bytes()
    }

    fn verdict(&mut self, map: &str, key: Vec<u8>, verdict: Verdict) {
        self.rules
            .element(map, key, Some(ElementData::Verdict(verdict)));
    }
}

fn address_key(ip: IpAddr) -> Vec<u8> {
    Key::new().address(ip).bytes()
}

fn target(endpoint: &Endpoint) -> Vec<u8> {
    Key::new()
        .address(endpoint.address)
        .port(endpoint.port)
        .bytes()
}

fn target_types(family: Family) -> [KeyType; 2] {
    [KeyType::address(family == Family::Ip6), KeyType::Port]
}

/// The kernel's time to load anonymous maps grows with the square of their number, so a few endpoints get a rule each.
fn balancing_rules(family: Family, targets: &[Vec<u8>]) -> Vec<Rule> {
    const MAX_RULES: usize = 8;
    let to = |targets: &[Vec<u8>], condition: Vec<Expr>| {
        let pick = pick_random(targets, &target_types(family), FIRST_REGISTER);
        Rule::new()
            .with(condition)
            .with(pick)
            .with([dnat(family, FIRST_REGISTER)])
    };
    if targets.len() > MAX_RULES {
        return vec![to(targets, Vec::new())];
    }
    let remaining = (1..=targets.len() as u32).rev();
    let rule = |(target, remaining)| match remaining {
        1 => to(target, Vec::new()),
        _ => to(target, one_in(remaining)),
    };
    targets.chunks(1).zip(remaining).map(rule).collect()
}

fn affinity_set(family: Family) -> Set {
    let address = KeyType::address(family == Family::Ip6);
    let target = SetData::Value(target_types(family).to_vec());
    Set::new([address])
        .mapping_to(target)
        .dynamic(AFFINITY_CLIENTS)
}

/// Three rules. The first serves a remembered client whose endpoint still exists. The second picks
/// a random endpoint for any other client; it deletes the old entry first, as an update would only
/// renew it. If the map is full the second rule aborts, and the third serves the client without
/// affinity.
fn affine_rules(family: Family, map: &str, targets: &[Vec<u8>], timeout: Duration) -> Vec<Rule> {
    let client = FIRST_REGISTER;
    let chosen = FIRST_REGISTER + 4;
    let load = || Field::SourceAddress(family).load(client);
    let element = |key: &Vec<u8>| Element {
        key: key.clone(),
        data: None,
    };
    let current = AnonymousSet {
        key: target_types(family).to_vec(),
        data: None,
        elements: targets.iter().map(element).collect(),
    };
    let recall = Expr::Lookup {
        set: SetRef::Named(map.to_owned()),
        from: client,
        to: Some(chosen),
        invert: false,
    };
    let known = Rule::new().with([
        load(),
        recall,
        in_anonymous(chosen, current),
        dynset_update(map, client, Some(chosen), timeout),
        dnat(family, chosen),
    ]);
    let other = Rule::new()
        .with([load()])
        .with(pick_random(targets, &target_types(family), chosen))
        .with([
            dynset_delete(map, client, Some(chosen)),
            dynset_update(map, client, Some(chosen), timeout),
            dnat(family, chosen),
        ]);
    let rest = Rule::new()
        .with(pick_random(targets, &target_types(family), client))
        .with([dnat(family, client)]);
    vec![known, other, rest]
}
