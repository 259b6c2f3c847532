//! The table `sampan-policy` of one address family. Pure.
//!
//! ```text
//! base chain ─ by interface ─▶ ingress-LINK ─▶ policy-HASH ─ by peer ─▶ ports-HASH ─▶ accept
//!                                  └▶ drop-ingress-LINK (counts)
//! ```
//! A Pod is known by its interface, which it cannot forge. Only the first packet of a connection
//! gets past the base chain.

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;
use sampan_netlink::nft::build::{
    Field, TCP, UDP, destination_ports, established_connection, in_network, in_set, not_in_set,
    originally_to, protocol, verdict_map,
};
use sampan_netlink::nft::set::Key;
use sampan_netlink::nft::{
    BaseChain, Chain, ChainType, ElementData, Expr, Family, Hook, KeyType, Rule, Ruleset, Set,
    SetData, Verdict, priority,
};

use super::model::{Allow, Direction, Model, Peer, PodFacts, PodSelection, Port, digest};
use super::{Sandbox, Settings};
use crate::ipam;
use crate::plan::ingress_address;
use crate::settings::family_of;

const LINKS: &str = "pod-links";
const LINK_ADDRESSES: &str = "pod-addresses";

type Labels = &'static [(&'static str, &'static str)];

/// The built-in DNS and ingress count as Pods of this namespace with one of these sets of labels.
pub(super) const SYSTEM_NAMESPACE: &str = "kube-system";
pub(super) const DNS_LABELS: &[Labels] = &[&[("k8s-app", "kube-dns")]];
pub(super) const INGRESS_LABELS: &[Labels] = &[
    &[("app.kubernetes.io/name", "sampan-ingress")],
    // What policies written for k3s allow.
    &[
        ("app.kubernetes.io/name", "traefik"),
        ("app.kubernetes.io/instance", "traefik-kube-system"),
    ],
];
pub(super) const DNS_PORT: u16 = 53;
pub(super) const DNS_PORT_NAMES: [(u8, &str); 2] = [(UDP, "dns"), (TCP, "dns-tcp")];

pub(super) fn drop_chain(direction: Direction, link: &str) -> String {
    format!("drop-{}-{link}", direction.as_str())
}

pub(super) fn render(
    settings: &Settings,
    model: &Model,
    sandboxes: &[Sandbox],
    family: Family,
) -> Ruleset {
    let mut local: HashMap<(&str, &str), Vec<IpAddr>> = HashMap::new();
    for sandbox in sandboxes {
        let key = (&*sandbox.pod.namespace, &*sandbox.pod.name);
        local.entry(key).or_default().extend(&sandbox.addresses);
    }
    let mut renderer = Renderer {
        settings,
        model,
        local,
        family,
        rules: Ruleset::default(),
    };
    renderer.base_chains();
    for sandbox in sandboxes {
        renderer.sandbox(sandbox);
    }
    renderer.rules
}

struct Renderer<'a> {
    settings: &'a Settings,
    model: &'a Model,
    /// The addresses of this node's Pods, which their status shows only later.
    local: HashMap<(&'a str, &'a str), Vec<IpAddr>>,
    family: Family,
    rules: Ruleset,
}

impl Renderer<'_> {
    fn base_chains(&mut self) {
        let address = self.address_type();
        self.rules.set(LINKS, Set::new([KeyType::Interface]));
        let pairs = Set::new([KeyType::Interface, address]);
        self.rules.set(LINK_ADDRESSES, pairs);
        for direction in Direction::BOTH {
            let by_link = Set::new([KeyType::Interface]).mapping_to(SetData::Verdict);
            self.rules.set(direction.as_str(), by_link);
        }
        let (from, to) = (Field::InputInterface, Field::OutputInterface);
        let source = Field::SourceAddress(self.family);
        let egress = Rule::new().with(verdict_map(&[from], Direction::Egress.as_str()));
        let ingress = verdict_map(&[to], Direction::Ingress.as_str());
        let forged = Rule::new()
            .with(in_set(&[from], LINKS))
            .with(not_in_set(&[from, source], LINK_ADDRESSES))
            .verdict(Verdict::Drop)
            .comment("a forged source address");
        let to_itself = [from, Field::DestinationAddress(self.family)];
        let hairpin = Rule::new()
            .with(in_set(&to_itself, LINK_ADDRESSES))
            .verdict(Verdict::Accept)
            .comment("a Pod always reaches itself");
        let from_ingress = self.own_cidrs().filter_map(ingress_address).map(|address| {
            let rule = Rule::new().with(in_network(source, address.into(), true));
            rule.with(ingress.clone())
                .comment("of the node's own connections, only those of the ingress")
        });
        // An accept ends only its own base chain, so a forwarded packet must pass both.
        let chains = [
            (
                "forward-egress",
                Hook::Forward,
                vec![forged, hairpin.clone(), egress.clone()],
            ),
            ("input-egress", Hook::Input, vec![egress]),
            ("output-ingress", Hook::Output, from_ingress.collect()),
            (
                "forward-ingress",
                Hook::Forward,
                vec![hairpin, Rule::new().with(ingress)],
            ),
        ];
        for (order, (name, hook, mut rules)) in (1..).zip(chains) {
            rules.insert(
                0,
                Rule::new()
                    .with(established_connection())
                    .verdict(Verdict::Accept),
            );
            let base = Some(BaseChain::new(
                ChainType::Filter,
                hook,
                priority::FILTER + order,
            ));
            self.rules.chain(name, Chain { base, rules });
        }
    }

    fn sandbox(&mut self, sandbox: &Sandbox) {
        let link = || Key::new().interface(&sandbox.link);
        self.rules.element(LINKS, link().bytes(), None);
        for address in self.of_family(&sandbox.addresses) {
            let key = link().address(address).bytes();
            self.rules.element(LINK_ADDRESSES, key, None);
        }
        let (namespace, name) = (&*sandbox.pod.namespace, &*sandbox.pod.name);
        let pod = self.model.pods.get(namespace).and_then(|all| all.get(name));
        for direction in Direction::BOTH {
            let mut is_isolated = false;
            let mut rules = Vec::new();
            for (policy_name, policy) in self.model.policies.get(namespace).into_iter().flatten() {
                let Some(allows) = policy.rules(direction) else {
                    continue;
                };
                // Any policy might select a Pod whose labels are not known.
                let selects = pod.map(|pod| policy.selector.matches(&pod.labels));
                is_isolated |= selects != Some(false);
                if selects == Some(true) && !allows.is_empty() {
                    let chain = format!("policy-{:x}", digest((direction, namespace, policy_name)));
                    self.chain(&chain, |this| {
                        let rules = allows.iter().flat_map(|allow| this.allow(direction, allow));
                        rules.collect()
                    });
                    let jump = Rule::new().verdict(Verdict::Jump(chain));
                    rules.push(jump.comment(format!("{namespace}/{policy_name}")));
                }
            }
            if !is_isolated {
                continue;
            }
            // In a chain of its own, the counter outlives changes of the policies.
            let dropping = drop_chain(direction, &sandbox.link);
            let count = Rule::new().with([Expr::Counter]).verdict(Verdict::Drop);
            self.chain(&dropping, |_| {
                vec![count.comment(format!("{namespace}/{name}"))]
            });
            rules.push(Rule::new().verdict(Verdict::Goto(dropping)));
            let chain = format!("{}-{}", direction.as_str(), sandbox.link);
            self.chain(&chain, |_| rules);
            let verdict = Some(ElementData::Verdict(Verdict::Goto(chain)));
            self.rules
                .element(direction.as_str(), link().bytes(), verdict);
        }
    }

    fn allow(&mut self, direction: Direction, allow: &Allow) -> Vec<Rule> {
        let then = match &allow.ports {
            None => Verdict::Accept,
            Some(ports) => Verdict::Jump(self.ports_chain(ports)),
        };
        let mut rules = match &allow.peers {
            None => vec![Rule::new().verdict(then)],
            Some(peers) => {
                let rules = peers
                    .iter()
                    .filter_map(|peer| self.peer(direction, peer, &then));
                rules.collect()
            }
        };
        if direction == Direction::Egress {
            rules.extend(self.dns(allow));
        }
        rules
    }

    fn peer(&mut self, direction: Direction, peer: &Peer, then: &Verdict) -> Option<Rule> {
        let field = match direction {
            Direction::Ingress => Field::SourceAddress(self.family),
            Direction::Egress => Field::DestinationAddress(self.family),
        };
        let (cidr, except) = match peer {
            Peer::Pods(selection) => {
                let set = self.peer_set(direction, selection);
                return Some(
                    Rule::new()
                        .with(in_set(&[field], &set))
                        .verdict(then.clone()),
                );
            }
            Peer::Block { cidr, .. } if family_of(cidr.addr()) != self.family => return None,
            Peer::Block { cidr, except } => (cidr, except),
        };
        let within = |cidr: &IpNet| Rule::new().with(in_network(field, *cidr, true));
        if except.is_empty() {
            return Some(within(cidr).verdict(then.clone()));
        }
        let chain = format!(
            "except-{:x}",
            digest((direction, cidr, except, format!("{then:?}")))
        );
        self.chain(&chain, |_| {
            let holes = except.iter().filter(|hole| cidr.contains(*hole));
            let holes = holes.map(|hole| within(hole).verdict(Verdict::Return));
            holes.chain([Rule::new().verdict(then.clone())]).collect()
        });
        Some(within(cidr).verdict(Verdict::Jump(chain)))
    }

    fn peer_set(&mut self, direction: Direction, selection: &PodSelection) -> String {
        let set = format!("{}-peers-{:x}", direction.as_str(), selection.id);
        if self.rules.sets.contains_key(&set) {
            return set;
        }
        let mut addresses = Vec::new();
        for (namespace, pods) in &self.model.pods {
            if !self.selects_namespace(selection, namespace) {
                continue;
            }
            for (name, pod) in pods
                .iter()
                .filter(|(_, pod)| selection.pods.matches(&pod.labels))
            {
                addresses.extend(self.addresses(namespace, name, pod));
            }
        }
        if direction == Direction::Ingress && self.selects_built_in(selection, INGRESS_LABELS) {
            let cidrs = self.model.pod_cidrs.values().flatten().copied();
            addresses.extend(self.of_family(&Vec::from_iter(cidrs.filter_map(ingress_address))));
        }
        self.rules.set(&set, Set::new([self.address_type()]));
        for address in addresses {
            self.rules
                .element(&set, Key::new().address(address).bytes(), None);
        }
        set
    }

    fn ports_chain(&mut self, ports: &[Port]) -> String {
        let chain = format!("ports-{:x}", digest(ports));
        self.chain(&chain, |this| {
            let rule = |port: &Port| {
                let (number, matches) = match port {
                    Port::Range(number, range) => (*number, destination_ports(range)),
                    Port::Named(number, name) => {
                        let fields = [
                            Field::DestinationAddress(this.family),
                            Field::DestinationPort,
                        ];
                        (
                            *number,
                            in_set(&fields, &this.named_port_set(*number, name)),
                        )
                    }
                };
                Rule::new()
                    .with(protocol(number))
                    .with(matches)
                    .verdict(Verdict::Accept)
            };
            ports.iter().map(rule).collect()
        });
        chain
    }

    /// A named port always resolves against the destination Pod, for ingress and egress.
    fn named_port_set(&mut self, protocol: u8, port_name: &str) -> String {
        let set = format!("port-{:x}", digest((protocol, port_name)));
        if self.rules.sets.contains_key(&set) {
            return set;
        }
        self.rules
            .set(&set, Set::new([self.address_type(), KeyType::Port]));
        for (namespace, pods) in &self.model.pods {
            for (name, pod) in pods {
                let ports = pod.named_ports.iter();
                for (_, _, port) in ports.filter(|(n, p, _)| n == port_name && *p == protocol) {
                    for address in self.addresses(namespace, name, pod) {
                        let key = Key::new().address(address).port(*port);
                        self.rules.element(&set, key.bytes(), None);
                    }
                }
            }
        }
        set
    }

    /// The DNS server is not a Pod and not on port 53, so queries are matched by their destination
    /// before DNAT.
    fn dns(&self, allow: &Allow) -> Vec<Rule> {
        let mut rules = Vec::new();
        for service in self.of_family(&self.settings.cluster_dns) {
            let is_server = |peer: &Peer| match peer {
                Peer::Pods(selection) => self.selects_built_in(selection, DNS_LABELS),
                Peer::Block { .. } => {
                    let gateways = self.own_cidrs().filter_map(|own| ipam::offset(own, 1));

                    let mut addresses = gateways.chain([service]);
                    addresses.any(|address| peer.contains(address))
                }
            };
            if !allow
                .peers
                .as_ref()
                .is_none_or(|peers| peers.iter().any(is_server))
            {
                continue;
            }
            for (number, name) in DNS_PORT_NAMES {
                let is_dns = |port: &Port| match port {
                    Port::Range(protocol, range) => {
                        *protocol == number && range.contains(&DNS_PORT)
                    }
                    Port::Named(protocol, named) => *protocol == number && named == name,
                };
                if allow
                    .ports
                    .as_ref()
                    .is_none_or(|ports| ports.iter().any(is_dns))
                {
                    let rule = Rule::new().with(protocol(number));
                    let rule = rule.with(originally_to(service, DNS_PORT));
                    rules.push(rule.verdict(Verdict::Accept).comment("cluster DNS"));
                }
            }
        }
        rules
    }

    fn selects_namespace(&self, selection: &PodSelection, namespace: &str) -> bool {
        selection.selects_namespace(namespace, self.model.namespaces.get(namespace))
    }

    fn selects_built_in(&self, selection: &PodSelection, labels: &[Labels]) -> bool {
        self.selects_namespace(selection, SYSTEM_NAMESPACE) && selection.selects_any(labels)
    }

    fn addresses(&self, namespace: &str, name: &str, pod: &PodFacts) -> Vec<IpAddr> {
        if pod.node != self.settings.node_name {
            return self.of_family(&pod.addresses);
        }
        let allocated = self.local.get(&(namespace, name));
        allocated.map_or_else(Vec::new, |addresses| self.of_family(addresses))
    }

    fn own_cidrs(&self) -> impl Iterator<Item = IpNet> {
        let own = self.model.pod_cidrs.get(&self.settings.node_name);
        let own = own.into_iter().flatten().copied();
        own.filter(|cidr| family_of(cidr.addr()) == self.family)
    }

    fn of_family(&self, addresses: &[IpAddr]) -> Vec<IpAddr> {
        let all = addresses.iter().copied();
        all.filter(|address| family_of(*address) == self.family)
            .collect()
    }

    fn address_type(&self) -> KeyType {
        KeyType::address(self.family == Family::Ip6)
    }

    /// Adds a chain unless it is there.
    fn chain(&mut self, name: &str, rules: impl FnOnce(&mut Self) -> Vec<Rule>) {
        if !self.rules.chains.contains_key(name) {
            let rules = rules(self);
            self.rules.chain(name, Chain { base: None, rules });
        }
    }
}
