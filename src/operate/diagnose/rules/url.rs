//! A URL, from its name to the route, Service or Pod that serves it.

use std::net::{IpAddr, Ipv4Addr};

use sampan_message::command;
use serde_json::Value;

use super::requests::{self, Trial};
use super::routes::{self, Route};
use super::source_ranges::SourceRanges;
use super::{examine, is_listable, service};
use crate::facts::Query;
use crate::json::{Json, join};
use crate::kind::{Kind, Subject};
use crate::reader::{MissingFact, Need, Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::url::Url;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

pub(super) const ROUTE_KINDS: [Kind; 3] = [Kind::Ingress, Kind::IngressRoute, Kind::HTTPRoute];

pub(super) fn resolved(reader: &Reader<'_>, url: &Url) -> Result<Vec<IpAddr>, MissingFact> {
    if let Some(address) = url.address() {
        return Ok(vec![address]);
    }
    let all = reader.read(Query::Resolve(url.host.clone()), Need::Required)?;
    let all = all.as_array().into_iter().flatten();
    Ok(all.filter_map(|one| one.as_str()?.parse().ok()).collect())
}

/// Causes in the cluster come before those in DNS: this machine may resolve names differently than the browser's.
pub(super) fn explain(reader: &Reader<'_>, url: &Url) -> Outcome {
    let addresses = resolved(reader, url);
    let mut all = Vec::new();
    for kind in ROUTE_KINDS {
        if kind == Kind::Ingress || is_listable(reader, kind, "") {
            for object in reader.list(kind, "").unwrap_or_default() {
                all.extend(
                    routes::of(reader, kind, object)
                        .into_iter()
                        .flatten()
                        .map(|route| (kind, object, route)),
                );
            }
        }
    }
    let (services, addresses) = (reader.list(Kind::Service, "")?, addresses?);
    reader.list(Kind::Ingress, "")?;
    let nodes = requests::node_addresses(reader);
    let matching = all.iter().filter(|one| one.2.rank(url).is_some());
    // Of equal routes, the ingress serves the oldest.
    let best = matching.max_by_key(|one| {
        (
            one.2.rank(url),
            std::cmp::Reverse(one.1.text("metadata.creationTimestamp")),
        )
    });
    let exposed = exposed_by(services, &nodes, &addresses, url.port);
    let is_for_this_host = |route: &Route| !route.host.is_empty() || exposed.is_none();
    if let Some((kind, object, route)) = best.filter(|one| is_for_this_host(&one.2)) {
        reader.note(format!(
            "it is routed by {}",
            Subject::of(*kind, object).arguments()
        ));
        let mut published = [route.addresses.clone(), nodes].concat();
        published.extend(
            services
                .iter()
                .filter(|one| service::has_port(one, url.port))
                .flat_map(service::external_addresses),
        );
        let name = wrong_name(reader, url, &addresses, &published, &route.addresses);
        return Ok(match examine(reader, *kind, object) {
            Some(finding) => Some(finding.all(name.map(|name| name.cause))),
            None => name,
        });
    }
    let is_published = |one: &IpAddr| {
        nodes.contains(one)
            || services
                .iter()
                .any(|service| service::external_addresses(service).contains(one))
    };
    let is_standard = [80, 443].contains(&url.port);
    // The port of an ingress controller's own Service serves nothing without a route.
    let has_routes = all.iter().any(|one| {
        one.2
            .addresses
            .iter()
            .any(|address| addresses.contains(address))
    });
    if let Some((service, address)) = exposed.filter(|_| !(is_standard && has_routes)) {
        return Ok(examine(reader, Kind::Service, &service)
            .or_else(|| request(reader, Kind::Service, &service, address, url)));
    }
    if !is_standard
        && addresses.contains(&LOOPBACK)
        && let Some(service) = on_loopback(services, &nodes, url.port)
    {
        return Ok(closed_on_loopback(&service, url)
            .or_else(|| examine(reader, Kind::Service, &service))
            .or_else(|| request(reader, Kind::Service, &service, LOOPBACK, url)));
    }
    if let Some((pod, address)) = on_host_port(reader, &addresses, url.port) {
        return Ok(examine(reader, Kind::Pod, pod)
            .or_else(|| request(reader, Kind::Pod, pod, address, url)));
    }
    if let Some(finding) = cluster_internal(services, url, &addresses) {
        return Ok(Some(finding));
    }
    let is_ours = addresses.iter().any(is_published);
    let name = (!is_ours)
        .then(|| wrong_name(reader, url, &addresses, &nodes, &nodes))
        .flatten();
    // The port is right, and only the name leads elsewhere.
    let all_addresses: Vec<IpAddr> = services
        .iter()
        .flat_map(service::external_addresses)
        .chain(nodes.iter().copied())
        .collect();
    if !is_standard
        && name.is_some()
        && url.address().is_none()
        && exposed_by(services, &nodes, &all_addresses, url.port).is_some()
    {
        return Ok(name);
    }
    let unexposed = (!is_standard || url.address().is_some())
        .then(|| unexposed(reader, services, url, is_ours))
        .flatten();
    let finding = match unexposed {
        Some(finding) => finding,
        None if url.address().is_some() && name.is_some() => return Ok(name),
        None => no_route(url, &all),
    };
    Ok(Some(finding.all(name.map(|name| name.cause))))
}

fn request(
    reader: &Reader<'_>,
    kind: Kind,
    object: &Value,
    address: IpAddr,
    url: &Url,
) -> Option<Finding> {
    reader.note(format!(
        "it is served by {}",
        Subject::of(kind, object).arguments()
    ));
    let route = Route::direct(url.port, url.is_tls, true, Vec::new());
    let mut finding = Trial {
        reader,
        kind,
        object,
        route: &route,
    }
    .visit(address, url.clone())
    .ok()??;
    finding.path.insert(0, Subject::of(kind, object));
    Some(finding)
}

fn is_private(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            address.is_private()
                || address.is_loopback()
                || address.is_unspecified()
                || address.is_documentation()
        }
        IpAddr::V6(address) => address.is_unique_local() || address.is_loopback(),
    }
}

fn wrong_name(
    reader: &Reader<'_>,
    url: &Url,
    addresses: &[IpAddr],
    published: &[IpAddr],
    wanted: &[IpAddr],
) -> Option<Finding> {
    let (host, found, wanted) = (&url.host, join(addresses), join(wanted));
    let cause = if addresses.iter().any(|one| published.contains(one)) {
        reader.note(format!("{host} leads to {found}"));
        return None;
    } else if url.address().is_some() {
        format!(
            "{host} is no address of a node or a load balancer of this cluster, which is at {wanted}"
        )
    } else if addresses.is_empty() && host.ends_with(".local") {
        // A static executable cannot use the system's mDNS, so a browser may well find the name.
        format!(
            "The name {host} does not resolve for this command: a client needs mDNS (on Linux, libnss-mdns) or a hosts entry for {wanted}"
        )
    } else if addresses.is_empty() {
        format!(
            "The name {host} does not resolve on this machine: add a DNS record or a hosts entry for {wanted}"
        )
    } else if addresses.iter().all(is_private) {
        format!(
            "The name {host} resolves to {found}, but the cluster serves at {wanted}: correct the DNS record, unless a proxy there forwards to the cluster"
        )
    } else {
        reader.mark_unchecked(format!("the way from {found}, to which {host} resolves, to the cluster at {wanted} (a port forward, tunnel or CDN)"));
        return None;
    };
    Some(
        Finding::new(Layer::Dns, cause, command!("getent hosts {}", host))
            .with(format!("addresses of {host}: {found}")),
    )
}

/// The Service that has this port on one of these addresses, with only that port.
fn exposed_by(
    services: &[Value],
    nodes: &[IpAddr],
    addresses: &[IpAddr],
    port: u16,
) -> Option<(Value, IpAddr)> {
    services.iter().find_map(|one| {
        let external = service::external_addresses(one);
        [("port", &external[..]), ("nodePort", nodes)]
            .into_iter()
            .find_map(|(key, own)| {
                let address = addresses.iter().find(|address| own.contains(address))?;
                let is_it = |entry: &Value| entry[key] == port && service::protocol(entry) == "TCP";
                one.list("spec.ports")
                    .iter()
                    .any(is_it)
                    .then(|| (service::narrowed(one, is_it), *address))
            })
    })
}

/// The LoadBalancer that has this port on the nodes' addresses, and so on their 127.0.0.1.
fn on_loopback(services: &[Value], nodes: &[IpAddr], port: u16) -> Option<Value> {
    let (service, _) = exposed_by(services, &[], nodes, port)?;
    (service.text("spec.type") == "LoadBalancer").then_some(service)
}

fn closed_on_loopback(service: &Value, url: &Url) -> Option<Finding> {
    let ranges = SourceRanges::of(service).filter(|ranges| !ranges.admits(LOOPBACK))?;
    let cause = format!(
        "Service {} is closed at {}: {ranges}",
        service.name(),
        url.authority()
    );
    Some(Finding::about(
        Layer::Service,
        cause,
        Kind::Service,
        service,
    ))
}

fn on_host_port<'a>(
    reader: &Reader<'a>,
    addresses: &[IpAddr],
    port: u16,
) -> Option<(&'a Value, IpAddr)> {
    reader.list_detail(Kind::Pod, "").iter().find_map(|pod| {
        let mut ports = pod
            .list("spec.containers")
            .iter()
            .flat_map(|one| one.list("ports"));
        let address = pod.text("status.hostIP").parse().ok()?;
        (addresses.contains(&address)
            && !super::pod::is_finished(pod)
            && ports.any(|one| one["hostPort"] == port))
        .then_some((pod, address))
    })
}

fn cluster_internal(services: &[Value], url: &Url, addresses: &[IpAddr]) -> Option<Finding> {
    let service = services.iter().find(|one| {
        one.text("spec.clusterIP")
            .parse()
            .is_ok_and(|own: IpAddr| addresses.contains(&own))
            || url
                .host
                .starts_with(&format!("{}.{}.svc", one.name(), one.namespace()))
    })?;
    let cause = format!(
        "{} is the cluster-internal address of Service {}, which a browser cannot reach: add an Ingress, or make it a LoadBalancer",
        url.host,
        service.name()
    );
    let finding = Finding::new(
        Layer::Service,
        cause,
        super::kubectl("edit", Kind::Service, service),
    );
    Some(finding.with(format!(
        "spec.clusterIP: {}",
        service.text("spec.clusterIP")
    )))
}

/// A Service that has the URL's port in some role, but not at the URL's address.
fn unexposed(reader: &Reader<'_>, services: &[Value], url: &Url, is_ours: bool) -> Option<Finding> {
    let has = |one: &Value, key: &str| {
        one.list("spec.ports")
            .iter()
            .any(|port| port[key] == url.port)
    };
    let is_standard = [80, 443].contains(&url.port);
    let candidates = services.iter().filter(|one| match one.text("spec.type") {
        "LoadBalancer" => has(one, "port") || has(one, "targetPort") || has(one, "nodePort"),
        _ => {
            !is_standard
                && (has(one, "nodePort")
                    || (is_ours && (has(one, "port") || has(one, "targetPort"))))
        }
    });
    let service = candidates.max_by_key(|one| {
        (
            one.text("spec.loadBalancerIP") == url.host,
            has(one, "nodePort"),
            one.text("spec.type") != "ClusterIP",
            has(one, "port"),
        )
    })?;
    let ports = |key: &str| join(service.list("spec.ports").iter().map(|port| port.int(key)));
    let external = service::external_addresses(service);
    let actual = match service.text("spec.type") {
        "LoadBalancer" if external.is_empty() => return examine(reader, Kind::Service, service),
        "LoadBalancer" => format!("is at {} on port {}", join(external), ports("port")),
        "NodePort" => format!("is at the nodes' addresses on its nodePort {}", ports("nodePort")),
        _ => "is of type ClusterIP, which only Pods can reach: make it a LoadBalancer, or add an Ingress".to_owned(),
    };
    let cause = format!(
        "Nothing is exposed at {}: Service {} in namespace {} {actual}",
        url.authority(),
        service.name(),
        service.namespace()
    );
    Some(
        Finding::new(Layer::Service, cause, "kubectl get services -A")
            .with(format!("ports of the Service: {}", ports("port"))),
    )
}

fn no_route(url: &Url, all: &[(Kind, &Value, Route)]) -> Finding {
    let own = all
        .iter()
        .filter(|one| !one.2.host.is_empty() && one.2.serves_host(&url.host));
    let describe = |(kind, object, route): &(Kind, &Value, Route)| {
        format!("{} ({kind} {})", route.pattern(), object.name())
    };
    let mut hosts: Vec<&str> = all
        .iter()
        .map(|one| one.2.host.as_str())
        .filter(|host| !host.is_empty())
        .collect();
    let shared = |host: &str| {
        host.bytes()
            .zip(url.host.bytes())
            .take_while(|(a, b)| a == b)
            .count()
    };
    hosts.sort_by_key(|host| (std::cmp::Reverse(shared(host)), *host));
    hosts.dedup();
    let cause = if own.clone().next().is_some() {
        format!(
            "No route matches the port and path of {url}; that host has only {}",
            join(own.map(describe))
        )
    } else if ![80, 443].contains(&url.port) {
        format!(
            "No Service, Gateway or hostPort is exposed on port {} of {}",
            url.port, url.host
        )
    } else {
        format!(
            "No Ingress or route has the host {}, so the ingress responds with 404; their hosts are: {}",
            url.host,
            join(&hosts)
        )
    };
    Finding::new(Layer::Ingress, cause, "kubectl get ingresses,services -A")
        .with(format!("routes in the cluster: {}", all.len()))
}
