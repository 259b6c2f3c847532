//! The command that lets a dropped packet pass, in the terms of the program that owns the chain.

use sampan_netlink::nft::{ChainInfo, Family, Verdict};

use super::packet::{Packet, Side};
use super::{Firewall, HOOK_INPUT};

/// The owner of a chain. A rule added with another tool is lost when the owner reloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FirewallOwner {
    Firewalld,
    Ufw,
    Iptables,
    IptablesLegacy,
    Nft,
}

impl FirewallOwner {
    pub(super) fn of(chain: &ChainInfo, firewall: &Firewall) -> Self {
        let beside = |c: &&ChainInfo| (c.family, &c.table) == (chain.family, &chain.table);
        let has = |prefix: &str| {
            firewall
                .chains
                .iter()
                .filter(beside)
                .any(|c| c.name.starts_with(prefix))
        };
        if chain.table == "firewalld" || has("INPUT_ZONES") {
            Self::Firewalld
        } else if Family::from_number(chain.family) == Some(Family::Inet)
            || chain.table != "filter"
            || !["INPUT", "FORWARD"].contains(&chain.name.as_str())
        {
            Self::Nft
        } else if has("ufw-") || has("ufw6-") {
            Self::Ufw
        } else if firewall.is_legacy {
            Self::IptablesLegacy
        } else {
            Self::Iptables
        }
    }

    /// firewalld accepts by source address, and replies by their connection.
    pub(super) fn filters_by(self, side: Side) -> bool {
        self != Self::Firewalld || side == Side::Source
    }

    pub(super) fn command(
        self,
        firewall: &Firewall,
        chain: &ChainInfo,
        family: Family,
        packet: &Packet<'_>,
    ) -> String {
        let six = if packet.family() == Family::Ip6 {
            "6"
        } else {
            ""
        };
        let by_address = |side: Side, range: String| {
            let [word, letter, address] = match side {
                Side::Source => ["from", "s", "saddr"],
                Side::Destination => ["to", "d", "daddr"],
            };
            [
                format!("--zone=trusted --add-source={range}"),
                format!("{word} {range}"),
                format!("-{letter} {range}"),
                format!("ip{six} {address} {range}"),
            ]
        };
        let [firewalld, ufw, iptables, nft] = match packet {
            Packet::Pod(side, cidr) => by_address(*side, cidr.to_string()),
            Packet::Peer(peer, _) => by_address(Side::Source, peer.address.to_string()),
            Packet::Neighbour(_, port) => {
                let (protocol, _, number) = port.parts();
                let zone = firewalld_zone(firewall, packet)
                    .map(|zone| format!("--zone={zone} "))
                    .unwrap_or_default();
                [
                    format!("{zone}--add-port={port}"),
                    port.to_string(),
                    format!("-p {protocol} --dport {number}"),
                    format!("{protocol} dport {number}"),
                ]
            }
        };
        let ChainInfo { table, name, .. } = chain;
        match self {
            Self::Firewalld => format!("firewall-cmd --permanent {firewalld}"),
            Self::Ufw if chain.hook == Some(HOOK_INPUT) => format!("ufw allow {ufw}"),
            Self::Ufw => format!("ufw route allow {ufw}"),
            Self::Iptables => format!("ip{six}tables -I {name} {iptables} -j ACCEPT"),
            Self::IptablesLegacy => format!("ip{six}tables-legacy -I {name} {iptables} -j ACCEPT"),
            Self::Nft => format!(
                "nft insert rule {} {table} {name} {nft} accept",
                family.as_str()
            ),
        }
    }

    pub(super) fn last_command(self) -> Option<String> {
        (self == Self::Firewalld).then(|| "firewall-cmd --reload".to_owned())
    }
}

/// The zone to which firewalld sends a packet. Without `--zone`, a port opens in the default zone, which may be another.
fn firewalld_zone<'a>(firewall: &'a Firewall, packet: &Packet<'_>) -> Option<&'a str> {
    let dispatching = firewall
        .rules
        .iter()
        .filter(|rule| rule.chain.contains("INPUT_") && packet.matches(rule) == Some(true));
    dispatching
        .filter_map(|rule| match rule.verdict.as_ref()? {
            Verdict::Goto(to) | Verdict::Jump(to) => {
                to.trim_start_matches("filter_").strip_prefix("IN_")
            }
            _ => None,
        })
        .find(|zone| !zone.starts_with("policy_") && *zone != "allow-host-ipv6")
        .filter(|zone| {
            zone.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        })
}
