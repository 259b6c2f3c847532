//! The part of the table that every node has, with or without Services.

use ipnet::IpNet;
use sampan_netlink::nft::build::{
    Field, TCP, clear_mark, has_mark, in_network, in_set, invalid_connection, masquerade,
    new_connection, protocol, reject, reset, set_mark, to_local_address, value_map, verdict_map,
    was_redirected,
};
use sampan_netlink::nft::expr::{FIRST_REGISTER, NatKind};
use sampan_netlink::nft::{
    BaseChain, Chain, ChainType, Expr, Family, Hook, KeyType, Rule, Ruleset, Set, SetData, Verdict,
    priority,
};

use super::names::{
    ALL_PORTS_IPS, ALL_PORTS_LOCAL, ALL_PORTS_SOURCES, CLUSTER_IPS, CLUSTER_IPS_CHECK,
    ENDPOINTS_CHECK, FIREWALL_CHECK, FIREWALL_IPS, HAIRPIN, MASQUERADING, NO_ENDPOINT_NODE_PORTS,
    NO_ENDPOINT_SERVICES, NODE_PORTS_CHECK, REJECT, SERVICE_IPS, SERVICE_NODE_PORTS, SERVICES,
    STRAYS_CHECK, UNMASQUERADED,
};
use crate::settings::Node;

/// Before DNAT, so that the original destination can be filtered.
const BEFORE_DSTNAT: i32 = priority::DSTNAT - 10;

/// (chain, type, hook, priority, which packets, where to jump)
type BaseChainSpec = (
    &'static str,
    ChainType,
    Hook,
    i32,
    fn() -> Vec<Expr>,
    &'static [&'static str],
);

/// No condition.
const ALL: fn() -> Vec<Expr> = Vec::new;

const BASE_CHAINS: &[BaseChainSpec] = &[
    (
        "nat-prerouting",
        ChainType::Nat,
        Hook::Prerouting,
        priority::DSTNAT,
        ALL,
        &[SERVICES],
    ),
    (
        "nat-output",
        ChainType::Nat,
        Hook::Output,
        priority::DSTNAT,
        ALL,
        &[SERVICES],
    ),
    (
        "nat-postrouting",
        ChainType::Nat,
        Hook::Postrouting,
        priority::SRCNAT,
        ALL,
        &[MASQUERADING],
    ),
    (
        "filter-prerouting-pre-dnat",
        ChainType::Filter,
        Hook::Prerouting,
        BEFORE_DSTNAT,
        new_connection,
        &[FIREWALL_CHECK],
    ),
    (
        "filter-output-pre-dnat",
        ChainType::Filter,
        Hook::Output,
        BEFORE_DSTNAT,
        new_connection,
        &[FIREWALL_CHECK],
    ),
    (
        "filter-input",
        ChainType::Filter,
        Hook::Input,
        priority::FILTER,
        new_connection,
        &[NODE_PORTS_CHECK, ENDPOINTS_CHECK],
    ),
    (
        "filter-forward",
        ChainType::Filter,
        Hook::Forward,
        priority::FILTER,
        new_connection,
        &[ENDPOINTS_CHECK, CLUSTER_IPS_CHECK],
    ),
    (
        "filter-output",
        ChainType::Filter,
        Hook::Output,
        priority::FILTER,
        new_connection,
        &[ENDPOINTS_CHECK, CLUSTER_IPS_CHECK],
    ),
    (
        "filter-forward-strays",
        ChainType::Filter,
        Hook::Forward,
        priority::FILTER,
        invalid_connection,
        &[STRAYS_CHECK],
    ),
];

/// The table of a node without Services.
pub fn render_base(node: &Node) -> Ruleset {
    let mut rules = Ruleset::default();
    define_sets(&mut rules, node.family);
    for (name, kind, hook, priority, which, targets) in BASE_CHAINS {
        let jump = |target: &&str| {
            Rule::new()
                .with(which())
                .verdict(Verdict::Jump((*target).to_owned()))
        };
        let chain = Chain {
            base: Some(BaseChain::new(*kind, *hook, *priority)),
            rules: targets.iter().map(jump).collect(),
        };
        rules.chain(*name, chain);
    }
    let regular = |rules: Vec<Rule>| Chain { base: None, rules };
    rules.chain(SERVICES, regular(dispatch(node)));
    rules.chain(MASQUERADING, regular(masquerading(node)));
    rules.chain(CLUSTER_IPS_CHECK, regular(cluster_ips_check(node)));
    rules.chain(STRAYS_CHECK, regular(strays_check(node)));
    rules.chain(
        ENDPOINTS_CHECK,
        regular(vec![look_up(node, NO_ENDPOINT_SERVICES)]),
    );
    rules.chain(FIREWALL_CHECK, regular(vec![look_up(node, FIREWALL_IPS)]));
    let node_ports = Rule::new().with(to_node_port(node, NO_ENDPOINT_NODE_PORTS));
    rules.chain(NODE_PORTS_CHECK, regular(vec![node_ports]));
    rules.chain(REJECT, regular(refusal(node.family)));
    rules
}

fn refusal(family: Family) -> Vec<Rule> {
    vec![
        Rule::new().with(protocol(TCP)).with([reset()]),
        Rule::new().with([reject(family)]),
    ]
}

fn define_sets(rules: &mut Ruleset, family: Family) {
    let address = KeyType::address(family == Family::Ip6);
    let destination = [address, KeyType::Protocol, KeyType::Port];
    let node_port = [KeyType::Protocol, KeyType::Port];
    for name in [SERVICE_IPS, NO_ENDPOINT_SERVICES, FIREWALL_IPS] {
        rules.set(name, Set::new(destination).mapping_to(SetData::Verdict));
    }
    for name in [SERVICE_NODE_PORTS, NO_ENDPOINT_NODE_PORTS] {
        rules.set(name, Set::new(node_port).mapping_to(SetData::Verdict));
    }
    rules.set(UNMASQUERADED, Set::new(destination));
    rules.set(CLUSTER_IPS, Set::new([address]));
    let hairpin = [address, address, KeyType::Protocol, KeyType::Port];
    rules.set(HAIRPIN, Set::new(hairpin));

    let by_address = || Set::new([address]);
    rules.set(ALL_PORTS_IPS, by_address().mapping_to(SetData::Verdict));
    let cluster_ip = SetData::Value(vec![address]);
    rules.set(ALL_PORTS_SOURCES, by_address().mapping_to(cluster_ip));
    rules.set(ALL_PORTS_LOCAL, by_address());
}

/// Translates to the address in the first register, and leaves the port as it is.
pub(super) fn translate_address(kind: NatKind, family: Family) -> Expr {
    Expr::Nat {
        kind,
        family,
        address: FIRST_REGISTER,
        port: None,
        flags: 0,
    }
}

fn destination_fields(node: &Node) -> [Field; 3] {
    [
        Field::DestinationAddress(node.family),
        Field::Protocol,
        Field::DestinationPort,
    ]
}

fn look_up(node: &Node, map: &str) -> Rule {
    Rule::new().with(verdict_map(&destination_fields(node), map))
}

/// Node ports are served on every local address except loopback, which `crate::loopback` relays.
fn to_node_port(node: &Node, map: &str) -> Vec<sampan_netlink::nft::Expr> {
    let mut conditions = to_local_address();
    conditions.extend(in_network(
        Field::DestinationAddress(node.family),
        loopback(node.family),
        false,
    ));
    conditions.extend(verdict_map(&[Field::Protocol, Field::DestinationPort], map));
    conditions
}

fn loopback(family: Family) -> IpNet {
    use std::net::{Ipv4Addr, Ipv6Addr};
    match family {
        Family::Ip6 => IpNet::from(std::net::IpAddr::from(Ipv6Addr::LOCALHOST)),
        _ => IpNet::new_assert(Ipv4Addr::new(127, 0, 0, 0).into(), 8),
    }
}

fn dispatch(node: &Node) -> Vec<Rule> {
    let mut rules = Vec::new();
    if !node.cluster_cidrs.is_empty() {
        // An external client routes the Service CIDR through this node. The endpoint may be on
        // another node, and its reply must return through this one.
        let mut rule = Rule::new().with(in_set(
            &[Field::DestinationAddress(node.family)],
            CLUSTER_IPS,
        ));
        for cidr in &node.cluster_cidrs {
            rule = rule.with(in_network(Field::SourceAddress(node.family), *cidr, false));
        }
        let rule = rule.with(set_mark(node.masquerade_bit));
        rules.push(rule.comment("ClusterIP from outside the cluster"));
    }
    rules.push(look_up(node, SERVICE_IPS));
    let destination = [Field::DestinationAddress(node.family)];
    rules.push(Rule::new().with(verdict_map(&destination, ALL_PORTS_IPS)));
    rules.push(Rule::new().with(to_node_port(node, SERVICE_NODE_PORTS)));
    rules
}

fn masquerading(node: &Node) -> Vec<Rule> {
    let hairpin = [
        Field::SourceAddress(node.family),
        Field::DestinationAddress(node.family),
        Field::Protocol,
        Field::DestinationPort,
    ];
    vec![
        Rule::new()
            .with(has_mark(node.masquerade_bit))
            .with(in_set(&destination_fields(node), UNMASQUERADED))
            .with(clear_mark(node.masquerade_bit))
            .comment("replies of a local endpoint pass this node anyway"),
        Rule::new()
            .with(has_mark(node.masquerade_bit))
            .with(clear_mark(node.masquerade_bit))
            .with([masquerade()]),
        Rule::new()
            .with(was_redirected())
            .with(in_set(&hairpin, HAIRPIN))
            .with([masquerade()])
            .comment("a pod that reaches itself through its Service"),
        // Only on the receiver's node and after the filter, so that NetworkPolicies see the Pod's own address.
        Rule::new()
            .with(in_set(
                &[Field::DestinationAddress(node.family)],
                ALL_PORTS_LOCAL,
            ))
            .with(value_map(
                &[Field::SourceAddress(node.family)],
                ALL_PORTS_SOURCES,
            ))
            .with([translate_address(NatKind::Source, node.family)])
            .comment("a client has the address that its name resolves to"),
    ]
}

/// Drops invalid packets from pods. An out-of-window packet is not translated back, so the client
/// would receive it from the pod's own address and reset a healthy connection.
fn strays_check(node: &Node) -> Vec<Rule> {
    let from_pods = |cidr: &IpNet| {
        let rule = Rule::new().with(in_network(Field::SourceAddress(node.family), *cidr, true));
        rule.verdict(Verdict::Drop)
    };
    node.cluster_cidrs.iter().map(from_pods).collect()
}

fn cluster_ips_check(node: &Node) -> Vec<Rule> {
    let field = Field::DestinationAddress(node.family);
    let mut rules = vec![
        Rule::new()
            .with(in_set(&[field], CLUSTER_IPS))
            .verdict(Verdict::Goto(REJECT.into()))
            .comment("a port that the Service has not"),
    ];
    for cidr in &node.service_cidrs {
        let rule = Rule::new().with(in_network(field, *cidr, true));
        rules.push(
            rule.verdict(Verdict::Drop)
                .comment("no Service has this address"),
        );
    }
    rules
}
