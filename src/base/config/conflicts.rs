//! Finds settings that are valid individually but conflict. Pure: the machine's addresses are an argument.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::settings::{NodeLink, NodeMasks, Settings, nth_address};

/// A conflict between two values; the message names both and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error("{first} and {second} overlap: choose disjoint CIDRs for Pods and Services")]
    Overlap { first: String, second: String },
    #[error("{first} and {second} have the same IP family: set at most one CIDR per family")]
    SameFamily { first: String, second: String },
    #[error(
        "{range} is smaller than the /{prefix} allocated to each node: use a larger CIDR, or set --kube-controller-manager-arg=node-cidr-mask-size"
    )]
    TooSmall { range: String, prefix: u8 },
    #[error("{address} is outside {range}: choose an address in that CIDR")]
    OutsideOf { address: String, range: String },
    #[error("{address} is reserved in {range} (for {holder}): choose another address in that CIDR")]
    Taken {
        address: String,
        range: String,
        holder: &'static str,
    },
    #[error(
        "{range} has no tenth address for cluster DNS: use a larger CIDR, or set --cluster-dns"
    )]
    NoDns { range: String },
    #[error(
        "{range} contains {address}, an address of this host: choose a CIDR outside the host's networks"
    )]
    HoldsNode { range: String, address: IpAddr },
    #[error("{first} overlaps {second}: choose free addresses of the nodes' network")]
    VirtualAddress { first: String, second: String },
    #[error("--api-vip needs the server's node to announce the address: remove --disable-agent")]
    VipWithoutNode,
    #[error(
        "--witness and --{0} exclude each other: a witness has no keys to run a cluster with, so do that on a server"
    )]
    Witness(&'static str),
    #[error(
        "--witness and --datastore-endpoint exclude each other: servers on etcd need no third vote"
    )]
    WitnessOnEtcd,
    #[error("--datastore-certfile and --datastore-keyfile belong together: set both")]
    HalfEtcdIdentity,
    #[error("--link={0} describes an agent's link to its servers: remove it from this server")]
    LinkOnServer(&'static str),
}

/// An option with one of its ranges, as the user would write it.
struct CidrOption<'a> {
    option: &'static str,
    range: &'a IpNet,
}

impl CidrOption<'_> {
    fn text(&self) -> String {
        format!("--{}={}", self.option, self.range)
    }
}

fn ranges(settings: &Settings) -> Vec<CidrOption<'_>> {
    let mut all = given("cluster-cidr", &settings.cluster_cidrs);
    all.extend(given("service-cidr", &settings.service_cidrs));
    all
}

fn given<'a>(option: &'static str, ranges: &'a [IpNet]) -> Vec<CidrOption<'a>> {
    let each = ranges.iter();
    each.map(|range| CidrOption { option, range }).collect()
}

/// The conflicts in a server's settings.
pub fn of_settings(settings: &Settings) -> Vec<Conflict> {
    let mut found = of_ranges(&ranges(settings), settings.node_masks);
    found.extend(of_dns(settings));
    found.extend(of_virtual_addresses(settings));
    found.extend(with_machine(settings, &settings.node_ips));
    for (option, is_set) in [
        ("cluster-init", settings.cluster_init),
        ("cluster-reset", settings.cluster_reset),
    ] {
        found.extend((settings.witness && is_set).then_some(Conflict::Witness(option)));
    }
    if settings.link != NodeLink::Lan {
        found.push(Conflict::LinkOnServer(settings.link.name()));
    }
    let etcd = &settings.etcd;
    if etcd.is_set() {
        found.extend(settings.witness.then_some(Conflict::WitnessOnEtcd));
        let is_half = etcd.cert_file.is_some() != etcd.key_file.is_some();
        found.extend(is_half.then_some(Conflict::HalfEtcdIdentity));
    }
    found
}

fn of_ranges(all: &[CidrOption<'_>], masks: NodeMasks) -> Vec<Conflict> {
    let mut found = Vec::new();
    for (index, second) in all.iter().enumerate() {
        for first in &all[..index] {
            let texts = (first.text(), second.text());
            let is_v6 = |given: &CidrOption<'_>| given.range.addr().is_ipv6();
            if overlap(first.range, second.range) && !is_carved_out(first, second) {
                let (first, second) = texts;
                found.push(Conflict::Overlap { first, second });
            } else if first.option == second.option && is_v6(first) == is_v6(second) {
                let (first, second) = texts;
                found.push(Conflict::SameFamily { first, second });
            }
        }
        let prefix = match second.range {
            IpNet::V4(_) => masks.ipv4,
            IpNet::V6(_) => masks.ipv6,
        };
        if second.option == "cluster-cidr" && second.range.prefix_len() > prefix {
            let range = second.text();
            found.push(Conflict::TooSmall { range, prefix });
        }
    }
    found
}

/// Whether the IPv6 Service range is a small part of the Pod range, as in many k3s recipes. No node gets that part.
fn is_carved_out(pods: &CidrOption<'_>, services: &CidrOption<'_>) -> bool {
    pods.option != services.option
        && pods.range.addr().is_ipv6()
        && services.range.prefix_len() > pods.range.prefix_len() + 1
}

fn overlap(one: &IpNet, other: &IpNet) -> bool {
    one.contains(&other.network()) || other.contains(&one.network())
}

/// `--lb-pool` and `--api-vip` may share no address with each other, the cluster's ranges or this node.
fn of_virtual_addresses(settings: &Settings) -> Vec<Conflict> {
    let pools = settings.lb_pool.iter();
    let pools = pools.map(|pool| {
        (
            format!("--lb-pool={}-{}", pool.start(), pool.end()),
            pool.clone(),
        )
    });
    let vip = settings
        .api_vip
        .map(|ip| (format!("--api-vip={ip}"), ip..=ip));
    let nodes = settings.node_ips.iter();
    let mut taken: Vec<_> = nodes
        .map(|&ip| (format!("--node-ip={ip}"), ip..=ip))
        .collect();
    for given in ranges(settings) {
        taken.push((
            given.text(),
            given.range.network()..=given.range.broadcast(),
        ));
    }
    let mut found = Vec::new();
    for (first, range) in pools.chain(vip) {
        for (second, other) in &taken {
            if range.start() <= other.end() && other.start() <= range.end() {
                let (first, second) = (first.clone(), second.clone());
                found.push(Conflict::VirtualAddress { first, second });
            }
        }
        taken.push((first, range));
    }
    // A witness may share the servers' configuration file.
    if settings.api_vip.is_some() && settings.disable_agent && !settings.witness {
        found.push(Conflict::VipWithoutNode);
    }
    found
}

fn of_dns(settings: &Settings) -> Vec<Conflict> {
    let is_dns = |name: &String| name == "dns" || name == "coredns";
    if settings.disable.iter().any(is_dns) {
        return Vec::new();
    }
    let services = given("service-cidr", &settings.service_cidrs);
    let Some(first) = services.first() else {
        return Vec::new();
    };
    if settings.cluster_dns_address().is_none() {
        let range = first.text();
        return vec![Conflict::NoDns { range }];
    }
    let each = settings.cluster_dns.iter();
    each.filter_map(|address| of_dns_address(*address, &services))
        .collect()
}

fn of_dns_address(address: IpAddr, services: &[CidrOption<'_>]) -> Option<Conflict> {
    let text = format!("--cluster-dns={address}");
    let Some(range) = services.iter().find(|given| given.range.contains(&address)) else {
        let all: Vec<String> = services.iter().map(CidrOption::text).collect();
        return Some(Conflict::OutsideOf {
            address: text,
            range: all.join(" and "),
        });
    };
    let holder = if address == range.range.network() {
        "the network address"
    } else if nth_address(range.range, 1) == Some(address) {
        "the kubernetes Service"
    } else {
        return None;
    };
    Some(Conflict::Taken {
        address: text,
        range: range.text(),
        holder,
    })
}

/// The conflicts between the CIDRs and these addresses of the machine.
pub fn with_machine(settings: &Settings, addresses: &[IpAddr]) -> Vec<Conflict> {
    let mut found = Vec::new();
    for given in ranges(settings) {
        let held = addresses.iter().filter(|ip| given.range.contains(*ip));
        found.extend(held.map(|address| Conflict::HoldsNode {
            range: given.text(),
            address: *address,
        }));
    }
    found
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn settings(cluster: &str, service: &str, dns: &[&str]) -> Settings {
        let ranges = |text: &str| text.split(',').map(|one| one.parse().unwrap()).collect();
        Settings {
            cluster_cidrs: ranges(cluster),
            service_cidrs: ranges(service),
            cluster_dns: dns.iter().map(|ip| ip.parse().unwrap()).collect(),
            ..Settings::default()
        }
    }

    fn said(settings: &Settings) -> Vec<String> {
        let all = of_settings(settings);
        all.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_server_has_no_remote_link() {
        let mut given = settings("10.42.0.0/16", "10.43.0.0/16", &[]);
        given.link = NodeLink::Metered;
        assert_eq!(of_settings(&given), [Conflict::LinkOnServer("metered")]);
    }

    #[test]
    fn virtual_addresses_overlap_nothing() {
        let mut given = settings("10.42.0.0/16", "10.43.0.0/16", &[]);
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        given.lb_pool = vec![ip("10.0.0.10")..=ip("10.0.0.20")];
        given.api_vip = Some(ip("10.0.0.21"));
        assert!(said(&given).is_empty());
        for (vip, other) in [("10.0.0.20", "--lb-pool"), ("10.43.1.1", "--service-cidr")] {
            given.api_vip = Some(ip(vip));
            let expected = format!("--api-vip={vip} overlaps {other}");
            assert!(said(&given)[0].starts_with(&expected), "{expected}");
        }
    }

    #[test]
    fn what_cannot_be_is_named_with_both_values() {
        let rows: &[(&str, &str, &[&str], &[&str])] = &[
            ("10.42.0.0/16", "10.43.0.0/16", &[], &[]),
            ("10.42.0.0/16", "10.43.0.0/16", &["10.43.0.53"], &[]),
            (
                "10.42.0.0/16,fd42::/48",
                "10.43.0.0/16,fd43::/112",
                &[],
                &[],
            ),
            ("2001:db8:42::/56", "2001:db8:42:1::/112", &[], &[]),
            ("2001:db8:42::/56", "2001:db8:42::/48", &[], &["overlap"]),
            (
                "10.0.0.0/8",
                "10.43.0.0/16",
                &[],
                &[
                    "--cluster-cidr=10.0.0.0/8",
                    "--service-cidr=10.43.0.0/16",
                    "overlap",
                ],
            ),
            (
                "10.42.0.0/16",
                "10.42.128.0/17",
                &[],
                &[
                    "--cluster-cidr=10.42.0.0/16",
                    "--service-cidr=10.42.128.0/17",
                ],
            ),
            (
                "10.42.0.0/16,10.44.0.0/16",
                "10.43.0.0/16",
                &[],
                &[
                    "--cluster-cidr=10.42.0.0/16",
                    "--cluster-cidr=10.44.0.0/16",
                    "same IP family",
                ],
            ),
            (
                "10.42.0.0/28",
                "10.43.0.0/16",
                &[],
                &["--cluster-cidr=10.42.0.0/28", "/24"],
            ),
            (
                "10.42.0.0/16",
                "10.43.0.0/16",
                &["10.44.0.10"],
                &[
                    "--cluster-dns=10.44.0.10",
                    "outside --service-cidr=10.43.0.0/16",
                ],
            ),
            (
                "10.42.0.0/16",
                "10.43.0.0/16",
                &["10.43.0.1"],
                &[
                    "--cluster-dns=10.43.0.1",
                    "--service-cidr=10.43.0.0/16",
                    "kubernetes",
                ],
            ),
            (
                "10.42.0.0/16",
                "10.43.0.0/29",
                &[],
                &["--service-cidr=10.43.0.0/29", "tenth"],
            ),
        ];
        for (cluster, service, dns, expected) in rows {
            let told = said(&settings(cluster, service, dns));
            assert_eq!(told.len(), usize::from(!expected.is_empty()), "{told:?}");
            for part in *expected {
                assert!(told[0].contains(part), "{part}: {told:?}");
            }
        }
    }

    #[test]
    fn a_machine_in_one_of_the_ranges_is_named() {
        let mut settings = settings("10.42.0.0/16", "10.43.0.0/16", &[]);
        let told = with_machine(&settings, &["10.42.7.8".parse().unwrap()]);
        assert_eq!(told.len(), 1);
        let text = told[0].to_string();
        assert!(
            text.contains("--cluster-cidr=10.42.0.0/16 contains 10.42.7.8"),
            "{text}"
        );
        assert!(with_machine(&settings, &["192.0.2.1".parse().unwrap()]).is_empty());
        settings.node_ips = vec!["10.43.0.9".parse().unwrap()];
        assert_eq!(said(&settings).len(), 1);
    }
}
