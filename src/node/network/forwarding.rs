//! Finds the rules of other programs (Docker, ufw, firewalld) that drop Pod traffic or close the
//! cluster's ports.
//!
//! [`packet`] simulates a packet's traversal of a chain, [`remedy`] builds the command that allows
//! it, [`legacy`] reads iptables-legacy, and [`accept`] adds our own rules to the one chain where
//! we do so.

pub mod accept;
pub mod legacy;
mod packet;
mod remedy;

use std::fmt;

use ipnet::IpNet;
use sampan_netlink::nft::{ChainInfo, Connection, Family, RuleInfo};

pub use packet::{DirectPeer, MDNS_GROUP, Port, Uplink};
use packet::{Packet, Side};
use remedy::FirewallOwner;

const HOOK_INPUT: u32 = 1;
pub(crate) const HOOK_FORWARD: u32 = 2;

/// A hook that Pod traffic passes: which of a packet's addresses is a Pod's, and the symptom of a drop.
struct Hook {
    number: u32,
    sides: &'static [Side],
    symptom: &'static str,
}

static HOOKS: &[Hook] = &[
    Hook {
        number: HOOK_INPUT,
        sides: &[Side::Source],
        symptom: "drops traffic from Pods to this node, such as DNS and API requests",
    },
    Hook {
        number: HOOK_FORWARD,
        sides: &[Side::Source, Side::Destination],
        symptom: "drops forwarded Pod traffic",
    },
];

/// A chain that drops traffic which the cluster needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obstacle {
    pub family: String,
    pub table: String,
    pub chain: String,
    symptom: String,
    /// Shell commands that let the traffic pass.
    pub commands: Vec<String>,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "chain {} {} {} {}; run: {}",
            self.family,
            self.table,
            self.chain,
            self.symptom,
            self.commands.join("; ")
        )
    }
}

/// Whether one of our components made a table.
pub(crate) fn is_ours(table: &str) -> bool {
    table.starts_with("sampan-")
}

/// A snapshot of other programs' chains and rules.
#[derive(Debug, Clone, Default)]
pub struct Firewall {
    chains: Vec<ChainInfo>,
    rules: Vec<RuleInfo>,
    is_legacy: bool,
}

impl Firewall {
    /// Reads nf_tables in the calling thread's network namespace. Our own tables, which may be large, are skipped.
    pub fn read() -> Result<Self, sampan_netlink::Error> {
        let mut kernel = Connection::open()?;
        let mut firewall = Self::default();
        let mut tables = kernel.tables()?;
        tables.retain(|table| !is_ours(&table.name));
        if !tables.is_empty() {
            firewall.chains = kernel.chains()?;
            firewall.chains.retain(|chain| !is_ours(&chain.table));
        }
        for table in tables {
            firewall.rules.extend(kernel.rules_of(&table)?);
        }
        Ok(firewall)
    }

    pub fn is_empty(&self) -> bool {
        self.chains.is_empty()
    }

    /// Chains that drop Pod traffic.
    pub fn obstacles(&self, cluster_cidrs: &[IpNet]) -> Vec<Obstacle> {
        let find = |chain: &ChainInfo| {
            let hook = HOOKS.iter().find(|hook| chain.hook == Some(hook.number))?;
            let program = FirewallOwner::of(chain, self);
            let mut packets = Vec::new();
            for cidr in cluster_cidrs {
                let sides = hook.sides.iter().filter(|side| program.filters_by(**side));
                packets.extend(sides.map(|side| Packet::Pod(*side, *cidr)));
            }
            packets.retain(|packet| packet.is_dropped(chain, &self.rules));
            self.obstacle(chain, hook.symptom.to_owned(), &packets)
        };
        self.chains.iter().filter_map(find).collect()
    }

    /// Chains that block these ports for other machines of the local network.
    pub fn closed_ports(&self, uplink: &Uplink, ports: &[Port]) -> Vec<Obstacle> {
        let find = |chain: &ChainInfo| {
            let packet = |port: &Port| Packet::Neighbour(uplink, *port);
            let is_closed = |port: &&Port| packet(port).is_dropped(chain, &self.rules);
            let closed: Vec<&Port> = ports.iter().filter(is_closed).collect();
            let names: Vec<String> = closed.iter().map(ToString::to_string).collect();
            let packets: Vec<Packet<'_>> = closed.into_iter().map(packet).collect();
            let symptom = format!("blocks {} for other nodes", names.join(" and "));
            self.obstacle(chain, symptom, &packets)
        };
        let input = |chain: &&ChainInfo| chain.hook == Some(HOOK_INPUT);
        self.chains.iter().filter(input).filter_map(find).collect()
    }

    /// Chains that drop what these nodes themselves send to Pods, which includes every request that they pass on from
    /// a LoadBalancer or a NodePort. [`Self::obstacles`] covers that for firewalls that accept by destination.
    pub fn blocked_peers(&self, peers: &[DirectPeer], cluster_cidrs: &[IpNet]) -> Vec<Obstacle> {
        let symptom = "drops traffic from other nodes to this node's Pods, so their LoadBalancer and NodePort ports \
                       do not reach them";
        let packets = peers.iter().filter_map(|peer| {
            let is_same_family = |cidr: &&IpNet| cidr.addr().is_ipv6() == peer.address.is_ipv6();
            Some(Packet::Peer(
                peer,
                *cluster_cidrs.iter().find(is_same_family)?,
            ))
        });

        let find = |chain: &ChainInfo| {
            let is_dropped = |packet: &Packet<'_>| packet.is_dropped(chain, &self.rules);
            let dropped: Vec<Packet<'_>> = packets.clone().filter(is_dropped).collect();
            self.obstacle(chain, symptom.to_owned(), &dropped)
        };
        let accepts_by_source = |chain: &&ChainInfo| {
            chain.hook == Some(HOOK_FORWARD)
                && !FirewallOwner::of(chain, self).filters_by(Side::Destination)
        };
        self.chains
            .iter()
            .filter(accepts_by_source)
            .filter_map(find)
            .collect()
    }

    fn obstacle(
        &self,
        chain: &ChainInfo,
        symptom: String,
        dropped: &[Packet<'_>],
    ) -> Option<Obstacle> {
        let family = Family::from_number(chain.family)?;
        let program = FirewallOwner::of(chain, self);
        let commands = dropped
            .iter()
            .map(|packet| program.command(self, chain, family, packet));
        (!dropped.is_empty()).then(|| Obstacle {
            family: family.as_str().to_owned(),
            table: chain.table.clone(),
            chain: chain.name.clone(),
            symptom,
            commands: commands.chain(program.last_command()).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use sampan_netlink::nft::{Condition, Verdict};

    const IP: u8 = 2;
    const INET: u8 = 1;

    fn chain(family: u8, table: &str, name: &str, hook: Option<u32>, drops: bool) -> ChainInfo {
        ChainInfo {
            family,
            table: table.into(),
            name: name.into(),
            hook,
            drops,
        }
    }

    /// `CHAIN [from CIDR|to CIDR|port N|on LINK|udp|if]… VERDICT [CHAIN]`
    fn rule(family: u8, table: &str, text: &str) -> RuleInfo {
        let mut words = text.split(' ');
        let chain = words.next().unwrap().to_owned();
        let mut conditions = Vec::new();
        let verdict = loop {
            let word = words.next().unwrap();
            let mut next = || words.next().unwrap();
            match word {
                "from" => conditions.push(Condition::Source(next().parse().unwrap())),
                "to" => conditions.push(Condition::Destination(next().parse().unwrap())),
                "port" => {
                    let port = next().parse().unwrap();
                    let range = port..=port;
                    conditions.push(Condition::Ports(vec![range]));
                }
                "on" => conditions.push(Condition::Interface(next().to_owned())),
                "udp" => conditions.push(Condition::Protocol(17)),
                "if" => conditions.push(Condition::Other),
                "accept" => break Verdict::Accept,
                "drop" => break Verdict::Drop,
                "return" => break Verdict::Return,
                "jump" => break Verdict::Jump(next().to_owned()),
                "goto" => break Verdict::Goto(next().to_owned()),
                other => panic!("{other}"),
            }
        };
        RuleInfo {
            family,
            table: table.into(),
            chain,
            conditions,
            verdict: Some(verdict),
            ..RuleInfo::default()
        }
    }

    fn firewall(chains: &[ChainInfo], rules: &[RuleInfo]) -> Firewall {
        Firewall {
            chains: chains.to_vec(),
            rules: rules.to_vec(),
            is_legacy: false,
        }
    }

    fn commands(chains: &[ChainInfo], rules: &[RuleInfo]) -> Vec<String> {
        let cidrs = ["10.42.0.0/16", "fd00::/64"].map(|cidr| cidr.parse().unwrap());
        let found = firewall(chains, rules).obstacles(&cidrs);
        found.into_iter().flat_map(|o| o.commands).collect()
    }

    #[test]
    fn chains_that_drop_are_reported_with_their_owners_command() {
        let chains = [
            chain(IP, "filter", "FORWARD", Some(2), true),
            chain(IP, "filter", "INPUT", Some(1), true),
            chain(IP, "filter", "OUTPUT", Some(3), true),
            chain(IP, "other", "forward", Some(2), false),
            chain(IP, "fw", "in", Some(1), true),
        ];
        let expected = [
            "iptables -I FORWARD -s 10.42.0.0/16 -j ACCEPT",
            "iptables -I FORWARD -d 10.42.0.0/16 -j ACCEPT",
            "iptables -I INPUT -s 10.42.0.0/16 -j ACCEPT",
            "nft insert rule ip fw in ip saddr 10.42.0.0/16 accept",
        ];
        assert_eq!(commands(&chains, &[]), expected);
    }

    /// As ufw lays out its chains.
    #[test]
    fn ufw_is_asked_by_its_own_command_and_once() {
        let chains = [
            chain(IP, "filter", "INPUT", Some(1), true),
            chain(IP, "filter", "FORWARD", Some(2), true),
            chain(IP, "filter", "ufw-user-input", None, false),
        ];
        let mut rules: Vec<RuleInfo> = [
            "INPUT jump ufw-before-input",
            "ufw-before-input if accept",
            "ufw-before-input jump ufw-not-local",
            "ufw-not-local if return",
            "ufw-not-local drop",
            "ufw-before-input jump ufw-user-input",
            "FORWARD jump ufw-user-forward",
        ]
        .map(|text| rule(IP, "filter", text))
        .into();
        let expected = [
            "ufw allow from 10.42.0.0/16",
            "ufw route allow from 10.42.0.0/16",
            "ufw route allow to 10.42.0.0/16",
        ];
        assert_eq!(commands(&chains, &rules), expected);
        for text in [
            "ufw-user-input from 10.42.0.0/16 accept",
            "ufw-user-forward from 10.0.0.0/8 accept",
            "ufw-user-forward to 10.42.0.0/24 accept",
        ] {
            rules.push(rule(IP, "filter", text));
        }
        assert_eq!(
            commands(&chains, &rules),
            expected[2..],
            "a part is not all"
        );
        rules.push(rule(
            IP,
            "filter",
            "ufw-user-forward to 10.42.0.0/16 accept",
        ));
        assert!(commands(&chains, &rules).is_empty());
    }

    /// As firewalld does: chains that accept, with a last rule that does not.
    #[test]
    fn a_last_rule_that_drops_is_a_policy() {
        let chains = [chain(INET, "firewalld", "filter_INPUT", Some(1), false)];
        let mut rules: Vec<RuleInfo> = [
            "filter_INPUT if accept",
            "filter_INPUT jump zones",
            "filter_INPUT drop",
            "zones from 10.42.0.0/16 goto trusted",
            "zones from fd00::/64 goto trusted",
            "zones goto public",
            "trusted accept",
            "public if accept",
        ]
        .map(|text| rule(INET, "firewalld", text))
        .into();
        assert!(commands(&chains, &rules).is_empty());
        rules.retain(|rule| rule.conditions.iter().all(|c| *c == Condition::Other));
        let expected = [
            "firewall-cmd --permanent --zone=trusted --add-source=10.42.0.0/16",
            "firewall-cmd --permanent --zone=trusted --add-source=fd00::/64",
            "firewall-cmd --reload",
        ];
        assert_eq!(commands(&chains, &rules), expected);
    }

    /// The rules are those of firewalld 1.3 and 2.3 once the Pod range is trusted; `if` stands for an output interface.
    #[test]
    fn firewalld_must_also_admit_the_other_nodes() {
        let cidrs = ["10.42.0.0/16", "fd42::/56"].map(|cidr| cidr.parse().unwrap());
        let peers = ["192.168.1.8", "fd00::8"].map(|address| DirectPeer {
            link: "eth0".to_owned(),
            address: address.parse().unwrap(),
        });
        let blocked = |table: &str, texts: &[&str]| {
            let chains = [chain(INET, table, "forward", Some(2), false)];
            let usual = [
                "forward if accept",
                "forward jump zones",
                "forward drop",
                "trusted accept",
                "public if accept",
            ];
            let rules = Vec::from_iter(
                usual
                    .iter()
                    .chain(texts)
                    .map(|text| rule(INET, table, text)),
            );
            let found = firewall(&chains, &rules).blocked_peers(&peers, &cidrs);
            Vec::from_iter(found.into_iter().flat_map(|obstacle| obstacle.commands))
        };
        let both = [
            "firewall-cmd --permanent --zone=trusted --add-source=192.168.1.8",
            "firewall-cmd --permanent --zone=trusted --add-source=fd00::8",
            "firewall-cmd --reload",
        ];
        let version_1 = ["zones from 10.42.0.0/16 goto trusted", "zones goto public"];
        let version_2 = [
            "zones from 10.42.0.0/16 jump trusted",
            "zones on eth0 to 10.42.0.0/16 jump public",
            "zones on eth0 to 10.42.0.0/16 drop",
            "zones drop",
        ];

        for dispatch in [&version_1[..], &version_2] {
            for (added, expected) in [
                ("zones on eth1 jump trusted", &both[..]),
                ("zones from 192.168.1.9/32 jump trusted", &both),
                ("zones from 192.168.1.8/32 jump trusted", &both[1..]),
                ("zones from 192.168.1.0/24 jump trusted", &both[1..]),
                ("zones to 10.42.0.0/16 accept", &both[1..]),
                ("zones on eth0 jump trusted", &[]),
            ] {
                let rules = [&[added], dispatch].concat();
                assert_eq!(blocked("firewalld", &rules), expected, "{rules:?}");
            }
        }
        assert!(
            blocked("other", &version_1).is_empty(),
            "already an obstacle"
        );
    }

    #[test]
    fn a_port_is_open_if_some_neighbour_reaches_it() {
        let chains = [
            chain(IP, "filter", "INPUT", Some(1), true),
            chain(IP, "filter", "ufw-user-input", None, false),
        ];
        let uplink = Uplink {
            name: "eth0".to_owned(),
            address: "192.168.1.7/24".parse().unwrap(),
        };
        let both = ["ufw allow 6443/tcp", "ufw allow 10250/tcp"];
        for (added, expected) in [
            ("INPUT from 10.42.0.0/16 accept", &both[..]),
            ("INPUT on docker0 accept", &both),
            ("INPUT udp port 6443 accept", &both),
            ("INPUT port 6443 accept", &both[1..]),
            ("INPUT port 6443 if accept", &both[1..]),
            ("INPUT from 192.168.1.8/32 port 10250 accept", &both[..1]),
            ("INPUT from 192.168.0.0/16 accept", &[]),
            ("INPUT on eth* accept", &[]),
        ] {
            let usual = [
                "INPUT on lo accept",
                "INPUT if accept",
                "INPUT from 192.168.1.9/32 drop",
            ];
            let rules = usual.into_iter().chain([added]);
            let rules: Vec<RuleInfo> = rules.map(|text| rule(IP, "filter", text)).collect();
            let found =
                firewall(&chains, &rules).closed_ports(&uplink, &[6443, 10250].map(Port::Tcp));
            let commands: Vec<String> = found.into_iter().flat_map(|o| o.commands).collect();
            assert_eq!(commands, expected, "{added}");
        }
    }

    #[test]
    fn our_accept_rules_override_dockers_policy_and_no_explicit_rule() {
        let cidrs = ["10.42.0.0/16".parse().unwrap()];
        let forward = chain(IP, "filter", "FORWARD", Some(2), true);
        let left = |chains: &[ChainInfo], rules: &[RuleInfo]| {
            let planned = firewall(chains, rules).with_accept_rules(&cidrs);
            planned.obstacles(&cidrs).len()
        };
        let docker = std::slice::from_ref(&forward);
        assert_eq!(left(docker, &[]), 0);
        assert_eq!(left(docker, &[rule(IP, "filter", "FORWARD drop")]), 1);
        let ufw = chain(IP, "filter", "ufw-user-forward", None, false);
        assert_eq!(left(&[forward, ufw], &[]), 1);
    }

    #[test]
    fn chains_that_call_each_other_come_to_an_end() {
        let chains = [chain(IP, "filter", "FORWARD", Some(2), false)];
        let rules = ["FORWARD jump a", "a jump FORWARD"].map(|text| rule(IP, "filter", text));
        assert!(commands(&chains, &rules).is_empty());
    }

    #[test]
    fn firewalld_opens_mdns_in_the_zone_of_the_interface() {
        // Versions 1 and 2 dispatch in different ways.
        for (dispatch, verb) in [
            ("filter_INPUT_ZONES", "goto"),
            ("filter_INPUT_POLICIES", "jump"),
        ] {
            let own = |text: &str| rule(INET, "firewalld", text);
            let of_link = |link: &str, zone: &str| RuleInfo {
                conditions: vec![Condition::Interface(link.into())],
                ..own(&format!("{dispatch} {verb} filter_IN_{zone}"))
            };
            let firewall = Firewall {
                chains: vec![chain(INET, "firewalld", "filter_INPUT", Some(1), true)],
                rules: vec![
                    own(&format!("filter_INPUT jump {dispatch}")),
                    own(&format!("{dispatch} jump filter_IN_policy_allow-host-ipv6")),
                    of_link("eth0", "work"),
                    of_link("wlan0", "home"),
                    own(&format!("{dispatch} {verb} filter_IN_FedoraServer")),
                    own("filter_IN_home to 224.0.0.251/32 accept"),
                ],
                is_legacy: false,
            };
            for (link, zone) in [
                ("eth0", Some("work")),
                ("eth1", Some("FedoraServer")),
                ("wlan0", None),
            ] {
                let uplink = Uplink {
                    name: link.into(),
                    address: "192.168.1.2/24".parse().unwrap(),
                };
                let closed = firewall.closed_ports(&uplink, &[Port::MDNS]);
                assert_eq!(
                    closed.first().map(|one| one.commands[0].clone()),
                    zone.map(|zone| format!(
                        "firewall-cmd --permanent --zone={zone} --add-port=5353/udp"
                    ))
                );
            }
        }
    }
}
