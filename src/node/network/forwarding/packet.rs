//! Simulates what a chain does with the first packet of a connection, of which only some fields are known.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use ipnet::IpNet;
use sampan_netlink::nft::build::{TCP, UDP};
use sampan_netlink::nft::{ChainInfo, Condition, Family, RuleInfo, Verdict};

use crate::settings::family_of;

/// The kernel allows no deeper jumps.
const MAX_DEPTH: usize = 16;
pub const MDNS_GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(224, 0, 0, 251), 5353);

/// Which address of a packet is a Pod's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Destination,
}

/// The interface that holds the node's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uplink {
    pub name: String,
    /// The node's address with the prefix length of its network.
    pub address: IpNet,
}

/// Another node that is reached by a direct route. Without an overlay, its own packets to Pods carry its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectPeer {
    /// The name of the interface on which its packets arrive.
    pub link: String,
    pub address: IpAddr,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    Tcp(u16),
    Udp(u16),
}

impl Port {
    pub const MDNS: Self = Self::Udp(MDNS_GROUP.port());

    /// The protocol's name and number, and the port.
    pub(super) fn parts(self) -> (&'static str, u8, u16) {
        match self {
            Self::Tcp(port) => ("tcp", TCP, port),
            Self::Udp(port) => ("udp", UDP, port),
        }
    }
}

impl std::fmt::Display for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (protocol, _, port) = self.parts();
        write!(f, "{port}/{protocol}")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Packet<'a> {
    /// Any packet from or to any Pod of this range.
    Pod(Side, IpNet),
    /// A packet from some machine of the local network to a port of this node.
    Neighbour(&'a Uplink, Port),
    /// A packet from another node itself to any Pod of this range.
    Peer(&'a DirectPeer, IpNet),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChainOutcome {
    Accepted,
    Dropped,
    /// The chain leaves it to its caller, or to its policy.
    Open,
}

impl Packet<'_> {
    pub(super) fn family(&self) -> Family {
        match self {
            Self::Pod(_, cidr) | Self::Peer(_, cidr) => family_of(cidr.addr()),
            Self::Neighbour(uplink, _) => family_of(uplink.address.addr()),
        }
    }

    pub(super) fn is_dropped(&self, chain: &ChainInfo, rules: &[RuleInfo]) -> bool {
        match self.fate(chain, rules) {
            ChainOutcome::Accepted => false,
            ChainOutcome::Dropped => true,
            ChainOutcome::Open => chain.drops,
        }
    }

    /// What the rules of a base chain decide; a chain of the other address family lets it pass.
    pub(super) fn fate(&self, chain: &ChainInfo, rules: &[RuleInfo]) -> ChainOutcome {
        let family = Family::from_number(chain.family);
        match family == Some(Family::Inet) || family == Some(self.family()) {
            true => self.walk(chain, rules, MAX_DEPTH),
            false => ChainOutcome::Accepted,
        }
    }

    /// Rules that may or may not apply decide nothing: what they accept (replies, ICMP) is not all that is needed.
    fn walk(&self, chain: &ChainInfo, rules: &[RuleInfo], depth: usize) -> ChainOutcome {
        let follow = |to: &String| match depth.checked_sub(1) {
            Some(depth) => {
                let target = ChainInfo {
                    name: to.clone(),
                    ..chain.clone()
                };
                self.walk(&target, rules, depth)
            }
            None => ChainOutcome::Open,
        };
        // Some packets may have returned earlier: then a drop does not hit all of them.
        let mut may_have_returned = false;
        for rule in rules.iter().filter(|rule| rule.is_of(chain)) {
            let Some(verdict) = &rule.verdict else {
                continue;
            };
            let fate = match (self.matches(rule), verdict) {
                (Some(true), Verdict::Accept) => ChainOutcome::Accepted,
                (Some(true), Verdict::Drop) => ChainOutcome::Dropped,
                (Some(true), Verdict::Return) => return ChainOutcome::Open,
                (Some(true), Verdict::Goto(to)) => return follow(to),
                (Some(true), Verdict::Jump(to)) => follow(to),
                (None, Verdict::Accept) if self.is_meant_by(rule) => ChainOutcome::Accepted,
                (None, Verdict::Return) => {
                    may_have_returned = true;
                    ChainOutcome::Open
                }
                _ => ChainOutcome::Open,
            };
            match fate {
                ChainOutcome::Open => {}
                ChainOutcome::Dropped if may_have_returned => return ChainOutcome::Open,
                decided => return decided,
            }
        }
        ChainOutcome::Open
    }

    /// Whether a rule that may apply opens the port: it names ports, or depends only on the
    /// neighbour's address.
    fn is_meant_by(&self, rule: &RuleInfo) -> bool {
        let names_ports = |one: &Condition| matches!(one, Condition::Ports(_) | Condition::PortSet);
        matches!(self, Self::Neighbour(..))
            && (rule.conditions.iter().any(names_ports)
                || !rule.conditions.contains(&Condition::Other))
    }

    /// `None`: it depends on a field that is not known.
    pub(super) fn matches(&self, rule: &RuleInfo) -> Option<bool> {
        let all: Vec<Option<bool>> = rule.conditions.iter().map(|one| self.meets(one)).collect();
        if all.contains(&Some(false)) {
            return Some(false);
        }
        (!all.contains(&None)).then_some(true)
    }

    fn meets(&self, condition: &Condition) -> Option<bool> {
        let within = |ours: &IpNet, network: &IpNet| match network.contains(ours) {
            false if ours.contains(network) => None,
            contained => Some(contained),
        };
        match (self, condition) {
            (_, Condition::Version(family)) => Some(*family == self.family()),
            (Self::Pod(Side::Source, cidr), Condition::Source(network))
            | (Self::Pod(Side::Destination, cidr), Condition::Destination(network))
            | (Self::Peer(_, cidr), Condition::Destination(network)) => within(cidr, network),
            (Self::Peer(peer, _), Condition::Source(network)) => {
                Some(network.contains(&peer.address))
            }
            (Self::Peer(peer, _), Condition::Interface(pattern)) => {
                Some(is_interface(pattern, &peer.link))
            }
            (Self::Neighbour(uplink, _), Condition::Source(network)) => {
                within(&uplink.address, network)
            }
            (Self::Neighbour(_, Port::MDNS), Condition::Destination(network)) => {
                Some(network.contains(&IpAddr::V4(*MDNS_GROUP.ip())))
            }
            (Self::Neighbour(uplink, _), Condition::Destination(network)) => {
                Some(network.contains(&uplink.address.addr()))
            }
            (Self::Neighbour(uplink, _), Condition::Interface(pattern)) => {
                Some(is_interface(pattern, &uplink.name))
            }
            (Self::Neighbour(_, port), Condition::Protocol(number)) => {
                Some(*number == port.parts().1)
            }
            (Self::Neighbour(_, port), Condition::Ports(ranges)) => {
                Some(ranges.iter().any(|range| range.contains(&port.parts().2)))
            }
            _ => None,
        }
    }
}

fn is_interface(pattern: &str, name: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    }
}
