//! Computes the reply to one query from the cluster's records. Pure.

use std::collections::HashSet;
use std::net::IpAddr;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use sampan_client::ObjectKey;

use crate::aliases;
use crate::name::{ClusterName, below, reverse_address, subject};
use crate::records::{Endpoint, Port, Records, Service, ServiceKind};

/// The TTL of answers in seconds; CoreDNS's default.
const TTL: u32 = 5;
/// The version of the Kubernetes DNS specification.
const SPECIFICATION: &str = "1.1.0";
/// The total weight, divided among the SRV records of an answer.
const WEIGHT: usize = 100;
/// The SOA serial is constant, since there are no zone transfers.
const SERIAL: u32 = 1;

#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    Reply(Reply),
    /// The name is not the cluster's.
    Forward,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Reply {
    pub code: ResponseCode,
    pub answers: Vec<Record>,
    pub authorities: Vec<Record>,
    pub additionals: Vec<Record>,
    /// A CNAME target whose addresses must be resolved and appended.
    pub chase: Option<Name>,
}

impl Reply {
    pub(crate) fn answers(answers: Vec<Record>) -> Self {
        Self {
            code: ResponseCode::NoError,
            answers,
            authorities: Vec::new(),
            additionals: Vec::new(),
            chase: None,
        }
    }

    pub fn failure() -> Self {
        Self {
            code: ResponseCode::ServFail,
            ..Self::answers(Vec::new())
        }
    }

    fn negative(code: ResponseCode, records: &Records) -> Self {
        Self {
            code,
            authorities: vec![soa(records)],
            ..Self::answers(Vec::new())
        }
    }

    /// The name exists, but not with this type.
    fn no_data(records: &Records) -> Self {
        Self::negative(ResponseCode::NoError, records)
    }

    pub(crate) fn no_name(records: &Records) -> Self {
        Self::negative(ResponseCode::NXDomain, records)
    }
}

pub fn answer(query: &Query, records: &Records) -> Answer {
    if query.query_class != DNSClass::IN {
        return Answer::Forward;
    }
    if let Some(labels) = below(&records.domain, &query.name) {
        let regular = reply(query, &subject(&labels), records);
        if regular.code == ResponseCode::NXDomain
            && let Some(found) = aliases::resolve(&labels, records)
        {
            return Answer::Reply(addresses(query, &found, records));
        }
        return Answer::Reply(regular);
    }
    match reverse_address(&query.name) {
        Some(address) if query.query_type == RecordType::PTR => reverse(query, address, records),
        _ => Answer::Forward,
    }
}

fn reply(query: &Query, subject: &ClusterName, records: &Records) -> Reply {
    match subject {
        ClusterName::Apex => apex(query, records),
        ClusterName::Version => version(query, records),
        ClusterName::NameServer => addresses(query, &name_server_addresses(records), records),
        ClusterName::Branch => Reply::no_data(records),
        ClusterName::Namespace(name) => exists(records.has_namespace(name), records),
        ClusterName::Pod { namespace, .. } if !records.has_namespace(namespace) => {
            Reply::no_name(records)
        }
        ClusterName::Pod { address, .. } => addresses(query, &[*address], records),
        ClusterName::Service(key) => match found(key, records) {
            Some(service) => of_service(query, key, service, &|_| true, records),
            None => Reply::no_name(records),
        },
        ClusterName::Port {
            service: key,
            port,
            protocol,
        } => match found(key, records).filter(|service| !service.is_external()) {
            Some(service) => {
                let wanted = |each: &Port| each.name == *port && each.protocol == *protocol;
                of_service(query, key, service, &wanted, records)
            }
            None => Reply::no_name(records),
        },
        ClusterName::Protocol(key, protocol) => {
            let has =
                |service: &Service| service.ports.iter().any(|port| port.protocol == *protocol);
            exists(found(key, records).is_some_and(has), records)
        }
        ClusterName::Endpoint(key, label) => match found(key, records) {
            Some(_) => of_endpoint(query, key, label, records),
            None => Reply::no_name(records),
        },
        ClusterName::Unknown => Reply::no_name(records),
    }
}

fn found<'a>(key: &ObjectKey, records: &'a Records) -> Option<&'a Service> {
    records
        .service(key)
        .filter(|_| records.has_namespace(&key.namespace))
}

fn exists(exists: bool, records: &Records) -> Reply {
    if exists {
        Reply::no_data(records)
    } else {
        Reply::no_name(records)
    }
}

// === the domain itself ===

fn apex(query: &Query, records: &Records) -> Reply {
    match query.query_type {
        RecordType::SOA => Reply::answers(vec![soa(records)]),
        RecordType::NS => {
            let server = name_server(records);
            let mut reply =
                Reply::answers(vec![record(&query.name, RData::NS(NS(server.clone())))]);
            let addresses = name_server_addresses(records);
            reply.additionals = addresses
                .iter()
                .map(|address| record(&server, address_data(*address)))
                .collect();
            reply
        }
        _ => Reply::no_data(records),
    }
}

fn version(query: &Query, records: &Records) -> Reply {
    match query.query_type {
        RecordType::TXT if let Ok(text) = TXT::try_from(SPECIFICATION.to_owned()) => {
            Reply::answers(vec![record(&query.name, RData::TXT(text))])
        }
        _ => Reply::no_data(records),
    }
}

fn name_server(records: &Records) -> Name {
    name_below("ns.dns", records)
}

/// The server is reached through its Service.
fn name_server_addresses(records: &Records) -> Vec<IpAddr> {
    match records
        .service(&ObjectKey::new("kube-system", "kube-dns"))
        .map(|service| &service.kind)
    {
        Some(ServiceKind::Cluster(addresses)) => addresses.clone(),
        _ => Vec::new(),
    }
}

fn soa(records: &Records) -> Record {
    let (server, person) = (name_server(records), name_below("hostmaster", records));
    let data = SOA::new(server, person, SERIAL, 7200, 1800, 86400, TTL);
    record(&records.domain, RData::SOA(data))
}

// === services ===

/// A target of an SRV record.
struct SrvTarget<'a> {
    /// `None`: the Service itself.
    endpoint: Option<&'a Endpoint>,
    address: IpAddr,
    /// Without ports it has addresses only.
    port: Option<u16>,
}

fn of_service(
    query: &Query,
    key: &ObjectKey,
    service: &Service,
    wanted: &dyn Fn(&Port) -> bool,
    records: &Records,
) -> Reply {
    match &service.kind {
        ServiceKind::External(target) => alias(query, target, records),
        ServiceKind::Cluster(addresses) => {
            let ports = service.ports.iter().filter(|port| wanted(port));
            let targets = ports
                .flat_map(|port| addresses.iter().map(move |address| (port.port, *address)))
                .map(|(port, address)| SrvTarget {
                    endpoint: None,
                    address,
                    port: Some(port),
                })
                .collect();
            targets_reply(query, key, targets, records)
        }
        ServiceKind::Headless => {
            let targets = endpoint_targets(key, &records.endpoint_filter(key), wanted, records);
            targets_reply(query, key, targets, records)
        }
    }
}

fn of_endpoint(query: &Query, key: &ObjectKey, label: &str, records: &Records) -> Reply {
    let called = |endpoint: &Endpoint| endpoint.is_called(label);
    let targets = endpoint_targets(key, &called, &|_| true, records);
    targets_reply(query, key, targets, records)
}

fn endpoint_targets<'a>(
    key: &ObjectKey,
    which: &dyn Fn(&Endpoint) -> bool,
    wanted: &dyn Fn(&Port) -> bool,
    records: &'a Records,
) -> Vec<SrvTarget<'a>> {
    let mut targets = Vec::new();
    for slice in records.slices(key) {
        for endpoint in slice.endpoints.iter().filter(|each| which(each)) {
            let target = |port| SrvTarget {
                endpoint: Some(endpoint),
                address: endpoint.address,
                port,
            };
            if slice.ports.is_empty() {
                targets.push(target(None));
            }
            let ports = slice.ports.iter().filter(|port| wanted(port));
            targets.extend(ports.map(|port| target(Some(port.port))));
        }
    }
    targets
}

fn targets_reply(
    query: &Query,
    key: &ObjectKey,
    targets: Vec<SrvTarget<'_>>,
    records: &Records,
) -> Reply {
    if targets.is_empty() {
        return Reply::no_name(records);
    }
    if query.query_type == RecordType::SRV {
        return srv(query, key, &targets, records);
    }
    let mut seen = HashSet::new();
    let all: Vec<IpAddr> = targets
        .iter()
        .map(|each| each.address)
        .filter(|address| seen.insert(*address))
        .collect();
    addresses(query, &all, records)
}

/// The SRV reply. Only it builds endpoint names, of which there may be thousands.
fn srv(query: &Query, key: &ObjectKey, targets: &[SrvTarget<'_>], records: &Records) -> Reply {
    let name = |target: &SrvTarget<'_>| match target.endpoint {
        Some(endpoint) => endpoint_name(key, endpoint, records),
        None => service_name(key, records),
    };
    let with_port = |target: &SrvTarget<'_>| Some((target.port?, target.address, name(target)));
    let targets: Vec<(u16, IpAddr, Name)> = targets.iter().filter_map(with_port).collect();
    let mut seen = HashSet::new();
    let pairs: Vec<(u16, &Name)> = targets
        .iter()
        .map(|(port, _, name)| (*port, name))
        .filter(|pair| seen.insert(*pair))
        .collect();
    if pairs.is_empty() {
        return Reply::no_data(records);
    }
    let weight = u16::try_from((WEIGHT / pairs.len()).max(1)).unwrap_or(1);
    let answers = pairs.iter().map(|(port, name)| {
        record(
            &query.name,
            RData::SRV(SRV::new(0, weight, *port, (*name).clone())),
        )
    });
    let mut reply = Reply::answers(answers.collect());
    let mut seen = HashSet::new();
    reply.additionals = targets
        .iter()
        .filter(|(_, address, name)| seen.insert((name, *address)))
        .map(|(_, address, name)| record(name, address_data(*address)))
        .collect();
    reply
}

fn alias(query: &Query, target: &str, records: &Records) -> Reply {
    if target.parse::<IpAddr>().is_ok() {
        // A CNAME must point to a name; resolvers would send this IP address upstream as one.
        return Reply::no_name(records);
    }
    let mut name = match Name::from_ascii(target) {
        Ok(name) => name,
        Err(error) => {
            tracing::debug!(target, %error, "an ExternalName is no name");
            return Reply::no_data(records);
        }
    };
    name.set_fqdn(true);
    let wants_addresses = matches!(query.query_type, RecordType::A | RecordType::AAAA);
    if !wants_addresses && query.query_type != RecordType::CNAME {
        return Reply::no_data(records);
    }
    let mut reply = Reply::answers(vec![record(&query.name, RData::CNAME(CNAME(name.clone())))]);
    reply.chase = wants_addresses.then_some(name);
    reply
}

pub(crate) fn addresses(query: &Query, all: &[IpAddr], records: &Records) -> Reply {
    let wanted = |address: &&IpAddr| match query.query_type {
        RecordType::A => address.is_ipv4(),
        RecordType::AAAA => address.is_ipv6(),
        _ => false,
    };
    let answers: Vec<Record> = all
        .iter()
        .filter(wanted)
        .map(|address| record(&query.name, address_data(*address)))
        .collect();
    if answers.is_empty() {
        Reply::no_data(records)
    } else {
        Reply::answers(answers)
    }
}

// === addresses to names ===

/// Answers a PTR query; addresses outside the cluster are forwarded.
fn reverse(query: &Query, address: IpAddr, records: &Records) -> Answer {
    let mut names: Vec<Name> = match records.by_cluster_ip(address) {
        Some(key) => vec![service_name(key, records)],
        None => records
            .by_endpoint_ip(address)
            .map(|(key, each)| endpoint_name(key, each, records))
            .collect(),
    };
    names.dedup();
    if names.is_empty() {
        return Answer::Forward;
    }
    let answers = names
        .into_iter()
        .map(|name| record(&query.name, RData::PTR(PTR(name))));
    Answer::Reply(Reply::answers(answers.collect()))
}

// === helpers ===

fn service_name(key: &ObjectKey, records: &Records) -> Name {
    name_below(&format!("{}.{}.svc", key.name, key.namespace), records)
}

fn endpoint_name(key: &ObjectKey, endpoint: &Endpoint, records: &Records) -> Name {
    name_below(
        &format!("{}.{}.{}.svc", endpoint.label(), key.name, key.namespace),
        records,
    )
}

/// A name that does not fit below the domain (too long) becomes the domain itself.
fn name_below(labels: &str, records: &Records) -> Name {
    let name = Name::from_ascii(labels).and_then(|name| name.append_domain(&records.domain));
    name.unwrap_or_else(|_| records.domain.clone())
}

pub(crate) fn record(name: &Name, data: RData) -> Record {
    Record::from_rdata(name.clone(), TTL, data)
}

pub(crate) fn address_data(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    }
}

#[cfg(test)]
mod tests;
