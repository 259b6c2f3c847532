//! The external addresses of a Service.

use std::net::IpAddr;

use serde_json::Value;

use super::routes::Route;
use super::{cluster, generic, requests, service, spare_ports};
use crate::json::{Json, event_time};
use crate::kind::Kind;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::text;

/// The reasons of the events about a pool address that is assigned and cannot work.
const DEAD_ADDRESS: [&str; 3] = ["AddressInUse", "NoCommonNode", "AnnounceFailed"];

pub(super) fn no_address(reader: &Reader<'_>, service: &Value) -> Outcome {
    if service.text("spec.type") != "LoadBalancer"
        || !service.list("status.loadBalancer.ingress").is_empty()
    {
        return Ok(None);
    }
    let warning = reader
        .events(service)
        .into_iter()
        .find(|one| one["type"] == "Warning");
    let why = match (warning, service["spec"]["loadBalancerClass"].as_str()) {
        (Some(event), _) if event["reason"] == "PortConflict" => text!(
            "{}; give the Service another port, make it a ClusterIP behind an Ingress, or give it an address of its own from --lb-pool",
            event.text("message")
        ),
        (Some(event), _) => event.text("message").into(),
        (None, Some(class)) if !class.starts_with("sampan.io/") => {
            text!("no controller serves its loadBalancerClass {class}")
        }
        _ => match cluster::missing(reader, "servicelb-controller") {
            Some(stopped) => stopped.cause,
            None => "no load balancer has given it one".into(),
        },
    };
    let cause = text!(
        "Service {} has no external address: {}",
        service.name(),
        why
    );
    let finding = Finding::about(Layer::Service, cause, Kind::Service, service);
    Ok(Some(
        finding.with("status.loadBalancer is empty").event(warning),
    ))
}

/// Only the nodes can see a conflict: another machine may well respond to a request.
pub(super) fn dead_address(reader: &Reader<'_>, service: &Value) -> Outcome {
    if service.text("spec.type") != "LoadBalancer" {
        return Ok(None);
    }
    let addresses = service::external_addresses(service);
    let is_current = |event: &&Value| {
        let words = event.text("message").split([' ', ';', ',']);
        let mut named = words.filter_map(|word| word.trim_end_matches(':').parse::<IpAddr>().ok());
        DEAD_ADDRESS.contains(&event.text("reason")) && named.any(|one| addresses.contains(&one))
    };
    Ok(generic::recent_warning(reader, service)
        .filter(is_current)
        .map(|event| {
            let cause = format!(
                "The address of Service {} does not work: {}",
                service.name(),
                event.text("message")
            );
            Finding::about(Layer::Service, cause, Kind::Service, service)
                .event(Some(event))
                .with(format!(
                    "reported {} s ago",
                    reader.facts.now - event_time(event)
                ))
        }))
}

/// The same for the Service that holds the pool address of an Ingress or a Gateway.
pub(super) fn dead_route_address(reader: &Reader<'_>, addresses: &[IpAddr]) -> Outcome {
    let nodes = requests::node_addresses(reader);
    if addresses.iter().all(|one| nodes.contains(one)) {
        return Ok(None);
    }
    let holds = |one: &&Value| {
        service::external_addresses(one)
            .iter()
            .any(|own| addresses.contains(own))
    };
    let mut holders = reader
        .list_detail(Kind::Service, "kube-system")
        .iter()
        .filter(holds);
    Ok(
        holders
            .find_map(|one| reader.follow(Kind::Service, &[(Layer::Service, dead_address)], one)),
    )
}

/// Ports that say they speak HTTP get a request, others only a connection. A URL under diagnosis is requested instead.
pub(super) fn unreachable(reader: &Reader<'_>, service: &Value) -> Outcome {
    if service.text("spec.type") != "LoadBalancer" || reader.url.is_some() {
        return Ok(None);
    }
    let addresses =
        super::routes::parse_addresses(service.list("status.loadBalancer.ingress"), "ip");
    let (mut routes, mut further) = (Vec::new(), Vec::new());
    for port in service.list("spec.ports") {
        let routes = if spare_ports::main_port(service) == Some(port) {
            &mut routes
        } else {
            &mut further
        };
        let (protocol, number) = (
            service::protocol(port),
            u16::try_from(port.int("port")).unwrap_or_default(),
        );
        let is = |name: &str, usual: u16| {
            port["appProtocol"] == name || port["name"] == name || number == usual
        };
        match protocol {
            "TCP" => routes.push(Route::direct(
                number,
                false,
                is("http", 80) && !is("https", 443),
                addresses.clone(),
            )),
            _ => {
                _ = reader.mark_unchecked(format!(
                    "{protocol} port {number} of Service {} at its external address",
                    service.name()
                ))
            }
        }
    }
    let send = |routes: &[Route]| match routes {
        [] => Ok(None),
        _ => requests::send(reader, Kind::Service, service, routes),
    };
    match (send(&routes), send(&further)) {
        (Ok(Some(finding)), _) => Ok(Some(finding)),
        (_, Ok(Some(finding))) if service::has_unused_port(reader, service) => {
            reader.note(finding.cause);
            Ok(None)
        }
        (_, Ok(Some(finding))) => Ok(Some(finding.warning())),
        (main, further) => main.and(further),
    }
}
