//! Routes on the named entry points of the built-in ingress, which have other ports and addresses than 80 and 443 of the nodes.

use sampan_ingress::{HttpPort, SETTINGS_NAMESPACE};
use serde_json::Value;

use super::ingress::compiled;
use super::routes::{self, Route};
use super::{requests, service, url};
use crate::json::Json as _;
use crate::kind::Kind;
use crate::reader::{MissingFact, Outcome, Reader};

/// Moves the routes of an Ingress or IngressRoute, or the listeners of a Gateway, to where they are served.
pub(super) fn relocate(
    reader: &Reader<'_>,
    kind: Kind,
    object: &Value,
    all: Vec<Route>,
) -> Result<Vec<Route>, MissingFact> {
    if reader.url.is_some_and(|url| {
        kind != Kind::Gateway && !all.iter().any(|one| one.serves_host(&url.host))
    }) {
        return Ok(all);
    }
    let ports = compiled::http_ports(reader, kind, object)?;

    let mut moved = Vec::new();
    for route in all {
        let has_scheme = ports.iter().any(|port| port.is_tls == route.is_tls);
        let fits = |port: &&HttpPort| match kind {
            Kind::Gateway => {
                port.is_tls == route.is_tls
                    && [port.node_port, port.service_port].contains(&route.port)
            }
            _ => port.is_tls == route.is_tls || !has_scheme || reader.url.is_some(),
        };
        let ways = Vec::from_iter(
            ports
                .iter()
                .filter(fits)
                .flat_map(|port| ways_to(reader, port, &route)),
        );
        moved.extend(if ways.is_empty() { vec![route] } else { ways });
    }
    Ok(moved)
}

/// A port is open on the nodes, and under another number at its Service's address or behind a router.
fn ways_to(reader: &Reader<'_>, port: &HttpPort, route: &Route) -> Vec<Route> {
    let at = |number: u16, addresses| {
        let mut route = route.clone();
        (route.port, route.is_tls, route.addresses) = (number, port.is_tls, addresses);
        route.is_forwarded = number != port.service_port;
        route
    };
    let service = reader.find(Kind::Service, SETTINGS_NAMESPACE, &port.service);
    let own = service.map(service::external_addresses).unwrap_or_default();
    let on_nodes = at(port.node_port, routes::ingress_nodes(reader));

    // A URL whose name leads to a node does not get to this entry point by the Service's port.
    let has_second_way = match reader.url {
        Some(typed) => {
            let (resolved, nodes) = (
                url::resolved(reader, typed).unwrap_or_default(),
                requests::node_addresses(reader),
            );
            !resolved.iter().any(|one| nodes.contains(one))
                && (on_nodes.is_forwarded || !own.is_empty())
        }
        None => !own.is_empty(),
    };
    std::iter::once(on_nodes)
        .chain(has_second_way.then(|| at(port.service_port, own)))
        .collect()
}

/// Follows a TCP or UDP route to its Services. Other kinds have none.
pub(super) fn broken_stream_backend(reader: &Reader<'_>, kind: Kind, route: &Value) -> Outcome {
    let (rules, field) = match kind.to_string().as_str() {
        "IngressRouteTCP" | "IngressRouteUDP" => ("spec.routes", "services"),
        "TCPRoute" | "UDPRoute" => ("spec.rules", "backendRefs"),
        _ => return Ok(None),
    };
    let references = route.list(rules).iter().flat_map(|rule| rule.list(field));
    for reference in references.filter(|one| ["", "Service"].contains(&one.text("kind"))) {
        let (namespace, name) = (
            super::gateway::namespace_of(reference, route),
            reference.text("name"),
        );
        let Some(backend) = reader.get(Kind::Service, namespace, name)? else {
            let target = (namespace, name);
            return Ok(routes::missing_service(reader, kind, route, target));
        };
        if let Some(finding) = reader.follow(Kind::Service, service::BACKENDS, backend) {
            return Ok(Some(finding));
        }
    }
    Ok(None)
}
