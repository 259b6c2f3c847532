//! The node's `sampan-network` table: masquerading and host ports. Pure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use sampan_netlink::nft::build::{
    Field, SCTP, TCP, UDP, destination_port, dnat, in_network, in_set, interface, masquerade,
    not_in_set, protocol, to_local_address, value_map, was_redirected,
};
use sampan_netlink::nft::expr::FIRST_REGISTER;
use sampan_netlink::nft::set::Key;
use sampan_netlink::nft::{
    BaseChain, Chain, ChainType, ElementData, Family, Hook, KeyType, Rule, Ruleset, Set, SetData,
    Verdict, priority,
};

use crate::ipam::{Allocation, PortMapping};
use crate::overlay::VXLAN_PORT;
use crate::plan::NodePlan;
use crate::settings::{NODE_LINK, family_of};

const NODE_ADDRESSES: &str = "node-addresses";
const VXLAN_PEERS: &str = "vxlan-peers";
const HOST_PORTS: &str = "host-ports";
const HOST_PORTS_BY_ADDRESS: &str = "host-ports-by-address";
const INGRESS_DETOURS: &str = "ingress-detours";
const HAIRPIN: &str = "hairpin-connections";
/// Services come first where a node port and a host port have the same number.
const AFTER_SERVICES: i32 = priority::DSTNAT + 5;

/// The whole table of one family.
pub fn render<'a>(
    plan: &NodePlan,
    allocations: impl Iterator<Item = &'a Allocation>,
    family: Family,
) -> Ruleset {
    let mut rules = Ruleset::default();
    define_sets(&mut rules, family);
    let ours = |address: &&IpAddr| family_of(**address) == family;
    for address in plan.paths.direct_addresses.iter().filter(ours) {
        rules.element(NODE_ADDRESSES, Key::new().address(*address).bytes(), None);
    }
    for allocation in allocations {
        add_host_ports(&mut rules, allocation, family);
    }
    let detours = ingress_detours(&mut rules, plan, family);
    for (name, hook, more) in [
        ("nat-prerouting", Hook::Prerouting, detours),
        ("nat-output", Hook::Output, Vec::new()),
    ] {
        let base = BaseChain::new(ChainType::Nat, hook, AFTER_SERVICES);
        rules.chain(name, chain(base, [host_port_rules(family), more].concat()));
    }
    let base = BaseChain::new(ChainType::Nat, Hook::Postrouting, priority::SRCNAT);
    rules.chain("nat-postrouting", chain(base, masquerading(plan, family)));
    let base = BaseChain::new(ChainType::Filter, Hook::Prerouting, priority::RAW);
    rules.chain("raw-prerouting", chain(base, vec![guard_loopback(family)]));
    guard_vxlan(&mut rules, plan, family);
    rules
}

pub(crate) fn chain(base: BaseChain, rules: Vec<Rule>) -> Chain {
    Chain {
        base: Some(base),
        rules,
    }
}

fn define_sets(rules: &mut Ruleset, family: Family) {
    let address = KeyType::address(family == Family::Ip6);
    let target = || SetData::Value(vec![address, KeyType::Port]);
    rules.set(NODE_ADDRESSES, Set::new([address]));
    let port = [KeyType::Protocol, KeyType::Port];
    rules.set(HOST_PORTS, Set::new(port).mapping_to(target()));
    let port = [address, KeyType::Protocol, KeyType::Port];
    rules.set(HOST_PORTS_BY_ADDRESS, Set::new(port).mapping_to(target()));
    let flow = [address, address, KeyType::Protocol, KeyType::Port];
    rules.set(HAIRPIN, Set::new(flow));
}

fn add_host_ports(rules: &mut Ruleset, allocation: &Allocation, family: Family) {
    let ours = |address: &&IpAddr| family_of(**address) == family;
    let Some(pod) = allocation.addresses.iter().find(ours).copied() else {
        return;
    };
    for mapping in &allocation.port_mappings {
        let Some(protocol) = protocol_number(mapping) else {
            continue;
        };
        let target = Key::new().address(pod).port(mapping.container_port).bytes();
        let data = Some(ElementData::Value(target));
        let hairpin = Key::new().address(pod).address(pod).protocol(protocol);
        match host_address(mapping) {
            Some(host) if family_of(host) != family => continue,
            Some(host) => {
                let key = Key::new().address(host).protocol(protocol);
                let key = key.port(mapping.host_port).bytes();
                rules.element(HOST_PORTS_BY_ADDRESS, key, data);
            }
            None => {
                let key = Key::new().protocol(protocol).port(mapping.host_port);
                rules.element(HOST_PORTS, key.bytes(), data);
            }
        }
        rules.element(HAIRPIN, hairpin.port(mapping.container_port).bytes(), None);
    }
}

pub(crate) fn protocol_number(mapping: &PortMapping) -> Option<u8> {
    match mapping.protocol.to_ascii_lowercase().as_str() {
        "tcp" => Some(TCP),
        "udp" => Some(UDP),
        "sctp" => Some(SCTP),
        _ => None,
    }
}

/// The one address a port is bound to, if it is.
fn host_address(mapping: &PortMapping) -> Option<IpAddr> {
    let address: IpAddr = mapping.host_ip.parse().ok()?;
    (!address.is_unspecified()).then_some(address)
}

/// A port bound to one address is more specific, so it comes first.
fn host_port_rules(family: Family) -> Vec<Rule> {
    let destination = Field::DestinationAddress(family);
    let by_address = [destination, Field::Protocol, Field::DestinationPort];
    vec![
        Rule::new()
            .with(value_map(&by_address, HOST_PORTS_BY_ADDRESS))
            .with([dnat(family, FIRST_REGISTER)]),
        Rule::new()
            .with(to_local_address())
            .with(value_map(
                &[Field::Protocol, Field::DestinationPort],
                HOST_PORTS,
            ))
            .with([dnat(family, FIRST_REGISTER)]),
    ]
}

/// Leads this node's Pods to the ingress of another node through the overlay, where they keep their addresses.
fn ingress_detours(rules: &mut Ruleset, plan: &NodePlan, family: Family) -> Vec<Rule> {
    let address = KeyType::address(family == Family::Ip6);
    let map = Set::new([address, KeyType::Protocol, KeyType::Port]);
    let target = SetData::Value(vec![address, KeyType::Port]);
    rules.set(INGRESS_DETOURS, map.mapping_to(target));
    for (&(node, protocol, port), inner) in &plan.paths.ingress_detours {
        if family_of(node) == family {
            let key = Key::new().address(node).protocol(protocol).port(port);
            let target = ElementData::Value(Key::new().address(*inner).port(port).bytes());
            rules.element(INGRESS_DETOURS, key.bytes(), Some(target));
        }
    }

    let destination = Field::DestinationAddress(family);
    let socket = [destination, Field::Protocol, Field::DestinationPort];
    let from_pods = |cidr: &IpNet| {
        Rule::new()
            .with(in_network(Field::SourceAddress(family), *cidr, true))
            .with(value_map(&socket, INGRESS_DETOURS))
            .with([dnat(family, FIRST_REGISTER)])
            .comment("the ingress sees pods as they are")
    };
    let own = plan.pod_cidrs.iter();
    let own = own.filter(|cidr| family_of(cidr.addr()) == family);
    own.map(from_pods).collect()
}

fn masquerading(plan: &NodePlan, family: Family) -> Vec<Rule> {
    let source = Field::SourceAddress(family);
    let destination = Field::DestinationAddress(family);
    let flow = [source, destination, Field::Protocol, Field::DestinationPort];
    let mut rules = vec![
        Rule::new()
            .with(was_redirected())
            .with(in_set(&flow, HAIRPIN))
            .with([masquerade()])
            .comment("a pod that reaches itself through its host port"),
        Rule::new()
            .with(interface(Field::OutputInterface, "lo", false))
            .with(in_network(source, loopback(family), true))
            .with(was_redirected())
            .with([masquerade()])
            .comment("a host port reached through loopback"),
        Rule::new()
            .with(in_set(&[destination], NODE_ADDRESSES))
            .verdict(Verdict::Return)
            .comment("nodes see pods as they are"),
    ];
    let ours = |network: &&IpNet| family_of(network.addr()) == family;
    for own in plan.pod_cidrs.iter().filter(ours) {
        let mut rule = Rule::new().with(in_network(source, *own, true));
        let inside = plan
            .cluster_cidrs
            .iter()
            .chain(&plan.pod_cidrs)
            .filter(ours);
        for cidr in inside.copied().chain([multicast(family)]) {
            rule = rule.with(in_network(destination, cidr, false));
        }
        for link in ["lo", NODE_LINK] {
            rule = rule.with(interface(Field::OutputInterface, link, false));
        }
        rules.push(rule.with([masquerade()]).comment("pods to the outside"));
    }
    rules
}

/// Host ports on loopback need `route_localnet` on the pod links. This rule keeps that from
/// exposing services that listen on loopback only.
pub(crate) fn guard_loopback(family: Family) -> Rule {
    Rule::new()
        .with(interface(Field::InputInterface, "lo", false))
        .with(in_network(
            Field::DestinationAddress(family),
            loopback(family),
            true,
        ))
        .verdict(Verdict::Drop)
}

/// VXLAN has no authentication: any sender that reaches its port can impersonate any Pod. That
/// includes Pods, which are masqueraded as their node.
fn guard_vxlan(rules: &mut Ruleset, plan: &NodePlan, family: Family) {
    let peers = plan.paths.vxlan_addresses.iter();
    let peers: Vec<_> = peers.filter(|peer| family_of(**peer) == family).collect();
    if peers.is_empty() {
        return;
    }
    rules.set(
        VXLAN_PEERS,
        Set::new([KeyType::address(family == Family::Ip6)]),
    );
    for peer in peers {
        rules.element(VXLAN_PEERS, Key::new().address(*peer).bytes(), None);
    }
    let (source, destination) = (
        Field::SourceAddress(family),
        Field::DestinationAddress(family),
    );
    let vxlan = || {
        Rule::new()
            .with(protocol(UDP))
            .with(destination_port(VXLAN_PORT))
    };
    let strangers = vxlan().with(not_in_set(&[source], VXLAN_PEERS));
    let base = BaseChain::new(ChainType::Filter, Hook::Input, priority::FILTER);
    rules.chain(
        "vxlan-input",
        chain(base, vec![strangers.verdict(Verdict::Drop)]),
    );
    let own = plan
        .pod_cidrs
        .iter()
        .filter(|cidr| family_of(cidr.addr()) == family);
    let from_pods = own.map(|cidr| {
        let rule = vxlan().with(in_network(source, *cidr, true));
        rule.with(in_set(&[destination], VXLAN_PEERS))
            .verdict(Verdict::Drop)
    });
    let base = BaseChain::new(ChainType::Filter, Hook::Forward, priority::FILTER);
    rules.chain("vxlan-forward", chain(base, from_pods.collect()));
}

pub(crate) fn loopback(family: Family) -> IpNet {
    match family {
        Family::Ip6 => IpNet::from(IpAddr::from(Ipv6Addr::LOCALHOST)),
        _ => IpNet::new_assert(Ipv4Addr::new(127, 0, 0, 0).into(), 8),
    }
}

fn multicast(family: Family) -> IpNet {
    match family {
        Family::Ip6 => IpNet::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0).into(), 8),
        _ => IpNet::new_assert(Ipv4Addr::new(224, 0, 0, 0).into(), 4),
    }
}
