//! Reads the `filter` table of iptables-legacy, which nf_tables does not show and which drops packets all the same.

use std::process::Command;

use ipnet::IpNet;
use sampan_netlink::nft::{ChainInfo, Condition, RuleInfo, Verdict};

use super::{Firewall, HOOK_FORWARD, HOOK_INPUT};

/// Address family, the kernel's list of loaded tables, and the tool that prints them.
const FAMILIES: [(i32, &str, &str); 2] = [
    (libc::AF_INET, "ip_tables_names", "iptables-legacy-save"),
    (libc::AF_INET6, "ip6_tables_names", "ip6tables-legacy-save"),
];

#[derive(Debug, thiserror::Error)]
#[error("iptables-legacy is in use, but its rules cannot be read with {program}: {reason}")]
pub struct Error {
    program: &'static str,
    reason: String,
}

/// Empty, and without running a program, unless a legacy `filter` table is loaded.
pub fn read() -> Result<Firewall, Error> {
    let mut firewall = Firewall {
        is_legacy: true,
        ..Firewall::default()
    };
    for (family, list, program) in FAMILIES {
        let tables = std::fs::read_to_string(format!("/proc/thread-self/net/{list}"));
        if !tables.is_ok_and(|tables| tables.lines().any(|table| table == "filter")) {
            continue;
        }
        let failed = |reason: String| Error { program, reason };
        let output = Command::new(program).args(["-t", "filter"]).output();
        let output = output.map_err(|error| failed(error.to_string()))?;
        if !output.status.success() {
            return Err(failed(
                String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            ));
        }
        parse(
            &String::from_utf8_lossy(&output.stdout),
            family as u8,
            &mut firewall,
        );
    }
    Ok(firewall)
}

fn parse(saved: &str, family: u8, firewall: &mut Firewall) {
    for line in saved.lines() {
        // Comments and log prefixes are quoted and may look like options.
        let unquoted = line.split('"').step_by(2).flat_map(str::split_whitespace);
        match unquoted.collect::<Vec<_>>().as_slice() {
            ["-A", chain, options @ ..] => firewall.rules.push(RuleInfo {
                family,
                table: "filter".to_owned(),
                chain: (*chain).to_owned(),
                ..parse_rule(options)
            }),
            [name, policy, ..] if name.starts_with(':') => firewall.chains.push(ChainInfo {
                family,
                table: "filter".to_owned(),
                name: name[1..].to_owned(),
                hook: match *name {
                    ":INPUT" => Some(HOOK_INPUT),
                    ":FORWARD" => Some(HOOK_FORWARD),
                    _ => None,
                },
                drops: *policy == "DROP",
            }),
            _ => {}
        }
    }
}

fn parse_rule(words: &[&str]) -> RuleInfo {
    let mut rule = RuleInfo::default();
    let mut is_negated = false;
    for option in words.chunk_by(|_, next| !next.starts_with(['-', '!'])) {
        match option {
            ["-j" | "-g", target] => {
                rule.verdict = Some(match (option[0], *target) {
                    (_, "ACCEPT") => Verdict::Accept,
                    (_, "DROP" | "REJECT") => Verdict::Drop,
                    (_, "RETURN") => Verdict::Return,
                    ("-g", chain) => Verdict::Goto(chain.to_owned()),
                    // Targets such as LOG decide nothing, like a chain without rules.
                    (_, chain) => Verdict::Jump(chain.to_owned()),
                });
                break;
            }
            ["!" | "-m" | "--comment", ..] => {}
            _ => {
                let known = parse_condition(option).filter(|_| !is_negated);
                rule.conditions.push(known.unwrap_or(Condition::Other));
            }
        }
        is_negated = option == ["!"];
    }
    rule
}

fn parse_condition(option: &[&str]) -> Option<Condition> {
    let range = |text: &str| {
        let (first, last) = text.split_once(':').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    Some(match option {
        ["-s", network] => Condition::Source(network.parse::<IpNet>().ok()?),
        ["-d", network] => Condition::Destination(network.parse::<IpNet>().ok()?),
        ["-i", name] => Condition::Interface(name.replace('+', "*")),
        ["-p", "tcp"] => Condition::Protocol(libc::IPPROTO_TCP as u8),
        ["-p", "udp"] => Condition::Protocol(libc::IPPROTO_UDP as u8),
        ["--dport" | "--dports", list] => {
            Condition::Ports(list.split(',').map(range).collect::<Option<_>>()?)
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::forwarding::Uplink;

    #[test]
    fn saved_rules_are_simulated_like_those_of_nftables() {
        let saved = r#"*filter
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
:DOCKER-USER - [0:0]
-A INPUT -s 10.42.0.0/16 -j ACCEPT
-A INPUT -p tcp -m multiport --dports 22,6000:7000 -j ACCEPT
-A FORWARD -j DOCKER-USER
-A FORWARD ! -d 10.42.0.0/16 -j ACCEPT
-A DOCKER-USER -s 10.0.0.0/8 -m comment --comment "not -j DROP" -j ACCEPT
-A DOCKER-USER -j RETURN
COMMIT
"#;
        let mut firewall = Firewall {
            is_legacy: true,
            ..Firewall::default()
        };
        parse(saved, libc::AF_INET as u8, &mut firewall);
        let uplink = Uplink {
            name: "eth0".to_owned(),
            address: "192.0.2.1/24".parse().unwrap(),
        };
        let mut found = firewall.obstacles(&["10.42.0.0/16".parse().unwrap()]);
        found.extend(firewall.closed_ports(&uplink, &[6443, 10250].map(super::super::Port::Tcp)));
        let commands: Vec<String> = found.into_iter().flat_map(|o| o.commands).collect();
        let expected = [
            "iptables-legacy -I FORWARD -d 10.42.0.0/16 -j ACCEPT",
            "iptables-legacy -I INPUT -p tcp --dport 10250 -j ACCEPT",
        ];
        assert_eq!(commands, expected);
    }
}
