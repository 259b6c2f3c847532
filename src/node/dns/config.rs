//! Host overrides and stub domains, from the ConfigMap [`NAME`]. Pure.
//!
//! Both keys hold one entry per line, so that a bad entry does not affect the others.

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use hickory_proto::op::Query;
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{DNSClass, Name, RData, RecordType};
use k8s_openapi::api::core::v1::ConfigMap;

use crate::answer::{Reply, address_data, record};
use crate::name::reverse_address;

pub const NAME: &str = "sampan-dns";
/// Host names and stub domains together.
const MAX_NAMES: usize = 10_000;
const MAX_SERVERS: usize = 8;
const MAX_QUOTED_CHARS: usize = 80;
const DNS_PORT: u16 = 53;

/// What entries are checked against.
#[derive(Debug, Clone)]
pub struct ClusterDns {
    pub domain: Name,
    /// Of the `kube-dns` Service.
    pub addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Config {
    /// A wildcard is stored under its `*.` name.
    hosts: HashMap<Name, BTreeSet<IpAddr>>,
    /// The first name of each address.
    reverse: HashMap<IpAddr, Name>,
    stub_domains: HashMap<Name, Vec<SocketAddr>>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigProblem {
    #[error("unknown key {0:?} is ignored; the keys are hosts and stubDomains")]
    UnknownKey(String),
    #[error("key {0:?} is ignored, as it is binary; save the file as UTF-8")]
    Binary(String),
    #[error("{key}, line {line}, is ignored: {error}")]
    Entry {
        key: String,
        line: usize,
        error: EntryError,
    },
    #[error("{key} is ignored from line {line} on: the limit is {MAX_NAMES} names")]
    TooMany { key: String, line: usize },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    #[error("{0:?} is not an IP address; write ADDRESS NAME...")]
    Address(String),
    #[error("{0:?} is not an IP address with an optional port; write DOMAIN ADDRESS[:PORT]...")]
    Server(String),
    #[error("{0:?} is not a valid DNS name")]
    Name(String),
    #[error("{0:?} is in the cluster's domain")]
    ClusterDomain(String),
    #[error("{0} is the cluster's DNS, so queries would loop")]
    Loop(IpAddr),
    #[error("the address has no name; write ADDRESS NAME...")]
    NoName,
    #[error("a domain needs 1 to {MAX_SERVERS} servers; write DOMAIN ADDRESS[:PORT]...")]
    ServerCount,
    #[error("{0:?} is listed twice; put all its servers on one line")]
    Duplicate(String),
}

type AddEntry = fn(&mut Config, &str, &[&str], &ClusterDns) -> Result<(), EntryError>;

impl Config {
    pub fn parse(map: &ConfigMap, cluster: &ClusterDns) -> (Self, Vec<ConfigProblem>) {
        let mut config = Self::default();
        let binary = map.binary_data.iter().flatten();
        let mut problems: Vec<_> = binary
            .map(|(key, _)| ConfigProblem::Binary(key.clone()))
            .collect();
        // In reverse, so that a long list of hosts cannot crowd out the stub domains.
        for (key, text) in map.data.iter().flatten().rev() {
            let (add, is_hosts): (AddEntry, _) = match &*key.replace(['-', '_'], "").to_lowercase()
            {
                "hosts" => (Self::add_host, true),
                "stubdomains" => (Self::add_stub_domain, false),
                _ => {
                    problems.push(ConfigProblem::UnknownKey(key.clone()));
                    continue;
                }
            };
            for (line, text) in (1..).zip(lines(text)) {
                let words = words(text);
                let Some((first, rest)) = words.split_first() else {
                    continue;
                };
                let added = if is_hosts { rest.len() } else { 1 };
                if config.hosts.len() + config.stub_domains.len() + added > MAX_NAMES {
                    let key = key.clone();
                    problems.push(ConfigProblem::TooMany { key, line });
                    break;
                }
                if let Err(error) = add(&mut config, first, rest, cluster) {
                    let key = key.clone();
                    problems.push(ConfigProblem::Entry { key, line, error });
                }
            }
        }
        (config, problems)
    }

    fn add_host(
        &mut self,
        address: &str,
        names: &[&str],
        cluster: &ClusterDns,
    ) -> Result<(), EntryError> {
        let address: IpAddr = address
            .parse()
            .map_err(|_| EntryError::Address(short(address)))?;
        let parse = |text: &&str| match text.strip_prefix("*.") {
            Some(parent) => {
                let wildcard = parse_name(parent, cluster)?.prepend_label("*");
                wildcard.map_err(|_| EntryError::Name(short(text)))
            }
            None => parse_name(text, cluster),
        };
        let names: Vec<Name> = names.iter().map(parse).collect::<Result<_, _>>()?;
        if names.is_empty() {
            return Err(EntryError::NoName);
        }
        for name in names {
            if !name.is_wildcard() {
                self.reverse.entry(address).or_insert_with(|| name.clone());
            }
            self.hosts.entry(name).or_default().insert(address);
        }
        Ok(())
    }

    fn add_stub_domain(
        &mut self,
        domain: &str,
        servers: &[&str],
        cluster: &ClusterDns,
    ) -> Result<(), EntryError> {
        // In a YAML file the colon comes naturally.
        let domain = domain.trim_end_matches(':');
        let name = match domain {
            "." => Name::root(),
            _ => parse_name(domain, cluster)?,
        };
        if !(1..=MAX_SERVERS).contains(&servers.len()) {
            return Err(EntryError::ServerCount);
        }
        let servers = servers.iter().map(|text| parse_server(text, cluster));
        let servers = servers.collect::<Result<_, _>>()?;
        if self.stub_domains.contains_key(&name) {
            return Err(EntryError::Duplicate(short(domain)));
        }
        self.stub_domains.insert(name, servers);
        Ok(())
    }

    /// Only address and PTR queries are answered: the SOA and TXT records of an overridden name
    /// stay the real ones, which ACME's DNS challenge needs.
    pub fn answer(&self, query: &Query) -> Option<Reply> {
        if self.hosts.is_empty() || query.query_class != DNSClass::IN {
            return None;
        }
        let (name, kind) = (&query.name, query.query_type);
        let answers = match kind {
            RecordType::A | RecordType::AAAA => {
                // One label only: with more, the search list would turn every name on the internet into a match.
                let wildcard = || self.hosts.get(&name.clone().into_wildcard());
                let addresses = self.hosts.get(name).or_else(wildcard)?.iter();
                let wanted = addresses.filter(|ip| ip.is_ipv4() == (kind == RecordType::A));
                wanted.map(|ip| record(name, address_data(*ip))).collect()
            }
            RecordType::PTR => {
                let host = self.reverse.get(&reverse_address(name)?)?;
                vec![record(name, RData::PTR(PTR(host.clone())))]
            }
            _ => return None,
        };
        Some(Reply::answers(answers))
    }

    /// The servers of the longest stub domain that holds the name.
    pub fn stub_servers(&self, name: &Name) -> Option<&[SocketAddr]> {
        if self.stub_domains.is_empty() {
            return None;
        }
        let mut suffixes = (0..=name.iter().len())
            .rev()
            .map(|count| name.trim_to(count));
        suffixes.find_map(|suffix| Some(self.stub_domains.get(&suffix)?.as_slice()))
    }
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().flat_map(|line| line.split('\r'))
}

/// Files that were joined may have a BOM on any line.
fn words(line: &str) -> Vec<&str> {
    // As in dnsmasq, `192.0.2.1#5353` has a port.
    let is_port = |at: usize| {
        line[..at].ends_with(|c: char| c.is_ascii_hexdigit())
            && line[at + 1..].starts_with(|c: char| c.is_ascii_digit())
    };
    let comment = line.match_indices('#').find(|(at, _)| !is_port(*at));
    let line = comment.map_or(line, |(at, _)| &line[..at]);
    let words = line.split(|c: char| c.is_whitespace() || matches!(c, ',' | '\u{feff}'));
    words.filter(|word| !word.is_empty()).collect()
}

fn short(text: &str) -> String {
    text.chars().take(MAX_QUOTED_CHARS).collect()
}

fn parse_name(text: &str, cluster: &ClusterDns) -> Result<Name, EntryError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_name = text.bytes().all(is_allowed) && text.parse::<IpAddr>().is_err();
    let name = Name::from_ascii(text).ok();
    let name = name.filter(|name| is_name && name.iter().len() > 0);
    let mut name = name
        .ok_or_else(|| EntryError::Name(short(text)))?
        .to_lowercase();
    name.set_fqdn(true);
    if cluster.domain.zone_of(&name) {
        return Err(EntryError::ClusterDomain(short(text)));
    }
    Ok(name)
}

/// Also as dnsmasq and Pi-hole write it: `ADDRESS#PORT`.
fn parse_server(text: &str, cluster: &ClusterDns) -> Result<SocketAddr, EntryError> {
    let with_hash = || {
        let (address, port) = text.split_once('#')?;
        Some(SocketAddr::new(address.parse().ok()?, port.parse().ok()?))
    };
    let plain = || Some(SocketAddr::new(text.parse().ok()?, DNS_PORT));
    let server = text.parse().ok().or_else(plain).or_else(with_hash);
    let server = server.filter(|server| server.port() != 0);
    let server = server.ok_or_else(|| EntryError::Server(short(text)))?;
    if cluster.addresses.contains(&server.ip()) {
        return Err(EntryError::Loop(server.ip()));
    }
    Ok(server)
}
