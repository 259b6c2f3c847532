//! Decodes other programs' rules, as far as addresses, ports and verdicts go.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnet::IpNet;

use super::connection::FAMILY_HEADER;
use super::expr::{CompareOp, MetaKey, PayloadBase, VERDICT_REGISTER};
use super::{ChainInfo, Family, Verdict};
use crate::message::{Attributes, Message, be16_of, be32_of, be64_of, string_of};

/// A match condition of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    Source(IpNet),
    Destination(IpNet),
    /// Of IPv4 or of IPv6; only where a table holds both.
    Version(Family),
    /// The transport protocol's number.
    Protocol(u8),
    /// The destination port is in one of these ranges.
    Ports(Vec<RangeInclusive<u16>>),
    /// The destination port is in a set, which is not read.
    PortSet,
    /// The input interface's name; a trailing `*` matches any rest.
    Interface(String),
    /// Something else.
    Other,
}

/// A rule of any chain on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RuleInfo {
    pub family: u8,
    pub table: String,
    pub chain: String,
    pub handle: u64,
    pub comment: Option<String>,
    pub conditions: Vec<Condition>,
    /// Rejecting is dropping. `None`: it counts, logs, marks, or looks its verdict up.
    pub verdict: Option<Verdict>,
    /// What its counter has seen, if it has one.
    pub packets: u64,
}

impl RuleInfo {
    pub fn is_of(&self, chain: &ChainInfo) -> bool {
        (self.family, &self.table, &self.chain) == (chain.family, &chain.table, &chain.name)
    }

    pub(super) fn read(message: &Message<'_>) -> Self {
        let attributes = message.attributes(FAMILY_HEADER);
        let family = message.payload.first().copied().unwrap_or_default();
        let mut reader = Reader {
            version: Family::from_number(family).filter(|family| *family != Family::Inet),
            ..Reader::default()
        };
        for (_, element) in attributes.nested(4) {
            let element = Attributes(element);
            let name = element.find(1).map(string_of).unwrap_or_default();
            reader.read(&name, element.nested(2));
        }
        Self {
            family,
            table: attributes.find(1).map(string_of).unwrap_or_default(),
            chain: attributes.find(2).map(string_of).unwrap_or_default(),
            handle: attributes.find(3).map_or(0, be64_of),
            comment: attributes.find(7).and_then(comment).or(reader.comment),
            conditions: reader.conditions,
            verdict: reader.verdict,
            packets: reader.packets,
        }
    }
}

/// The content of the register that the next comparison reads.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
enum RegisterContent {
    Version,
    Protocol,
    Port,
    Interface,
    Address {
        is_source: bool,
        mask: Option<Vec<u8>>,
    },
    #[default]
    Other,
}

#[derive(Debug, Default)]
struct Reader {
    version: Option<Family>,
    loaded: RegisterContent,
    comment: Option<String>,
    conditions: Vec<Condition>,
    verdict: Option<Verdict>,
    packets: u64,
}

impl Reader {
    fn read(&mut self, name: &str, data: Attributes<'_>) {
        let number = |kind| data.find(kind).map(be32_of);
        match name {
            "payload" => self.loaded = self.payload(number(2), number(3)),
            "meta" => self.loaded = meta(number(2)),
            "bitwise" => {
                if let RegisterContent::Address { mask, .. } = &mut self.loaded {
                    *mask = data.nested(4).find(1).map(<[u8]>::to_vec);
                }
            }
            "cmp" => {
                let value = data.nested(3).find(1).unwrap_or_default();
                let condition = self.compared(number(2), value);
                self.conditions.push(condition.unwrap_or(Condition::Other));
            }
            "range" if self.loaded == RegisterContent::Port && number(2) == Some(0) => {
                let port = |kind| data.nested(kind).find(1).map_or(0, be16_of);
                let range = port(3)..=port(4);
                self.conditions.push(Condition::Ports(vec![range]));
            }
            "lookup" if self.loaded == RegisterContent::Port => {
                self.conditions.push(Condition::PortSet)
            }
            "immediate" if number(1) == Some(VERDICT_REGISTER) => {
                self.verdict = verdict(data.nested(2).nested(2));
            }
            "reject" => self.verdict = Some(Verdict::Drop),
            // xtables extensions, which iptables-nft uses where it has no native expression.
            "target" => {
                let is_reject = data.find(1).map(string_of).as_deref() == Some("REJECT");
                self.verdict = is_reject.then_some(Verdict::Drop);
            }
            "match" => {
                let info = data.find(3).unwrap_or_default();
                match data.find(1).map(string_of).unwrap_or_default().as_str() {
                    "comment" => self.comment = Some(string_of(info)),
                    name => self
                        .conditions
                        .push(xtables_ports(name, info).unwrap_or(Condition::Other)),
                }
            }
            "counter" => self.packets = data.find(2).map_or(0, be64_of),
            "immediate" | "log" => {}
            _ => {
                self.loaded = RegisterContent::Other;
                self.conditions.push(Condition::Other);
            }
        }
    }

    fn payload(&self, base: Option<u32>, offset: Option<u32>) -> RegisterContent {
        if (base, offset) == (Some(PayloadBase::Transport as u32), Some(2)) {
            return RegisterContent::Port;
        }
        if base != Some(PayloadBase::Network as u32) {
            return RegisterContent::Other;
        }
        let is_source = match (self.version, offset) {
            (Some(Family::Ip), Some(9)) | (Some(Family::Ip6), Some(6)) => {
                return RegisterContent::Protocol;
            }
            (Some(Family::Ip), Some(12)) | (Some(Family::Ip6), Some(8)) => true,
            (Some(Family::Ip), Some(16)) | (Some(Family::Ip6), Some(24)) => false,
            _ => return RegisterContent::Other,
        };
        RegisterContent::Address {
            is_source,
            mask: None,
        }
    }

    fn compared(&mut self, operator: Option<u32>, value: &[u8]) -> Option<Condition> {
        let is = |wanted: CompareOp| operator == Some(wanted as u32);
        let ports = |range| Some(Condition::Ports(vec![range]));
        match &self.loaded {
            RegisterContent::Port if is(CompareOp::GreaterOrEqual) => {
                ports(be16_of(value)..=u16::MAX)
            }
            RegisterContent::Port if is(CompareOp::LessOrEqual) => ports(0..=be16_of(value)),
            _ if !is(CompareOp::Equal) => None,
            RegisterContent::Other => None,
            RegisterContent::Port => ports(be16_of(value)..=be16_of(value)),
            RegisterContent::Protocol => value.first().copied().map(Condition::Protocol),
            // A comparison without the terminating zero is one of a prefix.
            RegisterContent::Interface => {
                let rest = if value.contains(&0) { "" } else { "*" };
                Some(Condition::Interface(string_of(value) + rest))
            }
            RegisterContent::Version => {
                let version = Family::from_number(*value.first()?)?;
                self.version = Some(version);
                Some(Condition::Version(version))
            }
            RegisterContent::Address { is_source, mask } => {
                let network = network(self.version?, value, mask.as_deref())?;
                Some(match is_source {
                    true => Condition::Source(network),
                    false => Condition::Destination(network),
                })
            }
        }
    }
}

fn meta(key: Option<u32>) -> RegisterContent {
    let known = [
        (MetaKey::NetworkFamily, RegisterContent::Version),
        (MetaKey::TransportProtocol, RegisterContent::Protocol),
        (MetaKey::InputInterface, RegisterContent::Interface),
    ];
    let found = known.into_iter().find(|(one, _)| key == Some(*one as u32));
    found.map(|(_, loaded)| loaded).unwrap_or_default()
}

/// The comment in a rule's user data: type 0, length, text.
fn comment(data: &[u8]) -> Option<String> {
    match data {
        [0, _, text @ ..] => Some(string_of(text)),
        _ => None,
    }
}

/// Destination ports of the iptables matches `tcp` (`struct xt_tcp`) and `multiport` (`struct xt_multiport_v1`).
fn xtables_ports(name: &str, info: &[u8]) -> Option<Condition> {
    const DESTINATION: u8 = 1;
    let port = |at: usize| Some(u16::from_ne_bytes([*info.get(at)?, *info.get(at + 1)?]));
    let mut ranges = Vec::new();
    match name {
        "tcp" if info.get(11) == Some(&0) => {
            ranges.push(port(4)?..=port(6)?);
            // A match of flags or source ports alone.
            if ranges[0] == (0..=u16::MAX) {
                return None;
            }
        }
        "multiport" if info.first() == Some(&DESTINATION) && info.get(47) == Some(&0) => {
            let mut index = 0;
            while index < usize::from(*info.get(1)?) {
                let last = index + usize::from(*info.get(32 + index)? != 0);
                ranges.push(port(2 + 2 * index)?..=port(2 + 2 * last)?);
                index = last + 1;
            }
        }
        _ => return None,
    }
    Some(Condition::Ports(ranges))
}

/// A prefix that ends on a byte boundary is compared without a mask, on its leading bytes only.
fn network(version: Family, value: &[u8], mask: Option<&[u8]>) -> Option<IpNet> {
    let ones = |mask: &[u8]| mask.iter().map(|byte| byte.count_ones()).sum::<u32>();
    let length = mask.map_or(value.len() as u32 * 8, ones);
    let mut bytes = [0; 16];
    bytes.get_mut(..value.len())?.copy_from_slice(value);
    let address: IpAddr = match version {
        Family::Ip6 => Ipv6Addr::from(bytes).into(),
        _ => Ipv4Addr::new(bytes[0], bytes[1], bytes[2], bytes[3]).into(),
    };
    IpNet::new(address, u8::try_from(length).ok()?).ok()
}

pub(super) fn verdict(data: Attributes<'_>) -> Option<Verdict> {
    let chain = || data.find(2).map(string_of);
    match data.find(1).map(be32_of)?.cast_signed() {
        0 => Some(Verdict::Drop),
        1 => Some(Verdict::Accept),
        -3 => chain().map(Verdict::Jump),
        -4 => chain().map(Verdict::Goto),
        -5 => Some(Verdict::Return),
        _ => None,
    }
}
