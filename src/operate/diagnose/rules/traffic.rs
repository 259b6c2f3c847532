//! What the built-in ingress reports about the requests of real visitors.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use sampan_ingress::traffic::{COMPONENT, FAILING, Fault, RECOVERED, REPEAT_INTERVAL, address_in};
use serde_json::Value;

use super::{container, node, pod, routes, service};
use crate::json::{Json, event_time};
use crate::kind::{Kind, Subject};
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::{Text, pod_title, text};

/// A report that has missed two repeats is of a node that has restarted or is down.
const STALE_SECONDS: i64 = 2 * REPEAT_INTERVAL.as_secs() as i64 + 60;

/// The events that say that requests fail, and that their node has not taken back.
fn reports<'a>(reader: &Reader<'a>, namespace: &str) -> Vec<&'a Value> {
    let mut newest = BTreeMap::new();
    for event in reader.events_with(("reportingComponent", COMPONENT), namespace) {
        if ![FAILING, RECOVERED].contains(&event.text("reason")) {
            continue;
        }
        let key = (
            event.text("involvedObject.uid"),
            event.text("source.host"),
            address_in(event.text("message")),
        );
        let known = newest.entry(key).or_insert(event);
        if event_time(event) > event_time(known) {
            *known = event;
        }
    }
    let is_current = |event: &&Value| {
        event["reason"] == FAILING && reader.facts.now - event_time(event) <= STALE_SECONDS
    };
    newest.into_values().filter(is_current).collect()
}

fn endpoint(report: &Value) -> Option<SocketAddr> {
    address_in(report.text("message"))?.parse().ok()
}

fn has_fault(report: &Value, fault: Fault) -> bool {
    report.text("message").ends_with(fault.explanation())
}

fn is_about(report: &Value, pod: &Value) -> bool {
    let mut addresses = routes::parse_addresses(pod.list("status.podIPs"), "ip").into_iter();
    endpoint(report).is_some_and(|endpoint| addresses.any(|address| address == endpoint.ip()))
}

/// Whether the ingress reports that a Pod refuses connections on a port.
pub(super) fn is_refused(reader: &Reader<'_>, pod: &Value, port: i64) -> bool {
    reports(reader, pod.namespace()).into_iter().any(|report| {
        has_fault(report, Fault::Refused)
            && is_about(report, pod)
            && endpoint(report).is_some_and(|endpoint| i64::from(endpoint.port()) == port)
    })
}

/// What visitors get from the backend at `place`, and why.
fn finding(kind: Kind, route: &Value, report: &Value, place: &Text) -> Finding {
    let outcome = report.text("message").split_once(" keep failing with ");
    let outcome = outcome.and_then(|(_, rest)| rest.split_once(": "));
    let (status, why) = outcome.unwrap_or(("errors", ""));
    let cause = if has_fault(report, Fault::ForwardAuth) {
        let name = route.name();
        text!("The login service of {kind} {name} does not answer, so visitors get {status}")
    } else if has_fault(report, Fault::Abandoned) {
        text!("Visitors get no response from {}: {why}", place)
    } else {
        text!("Visitors get {status} from {}: {why}", place)
    };
    let node = report.text("source.host");
    let evidence = format!("reported by node {node}, until a request there succeeds");
    let finding = Finding::about(Layer::Ingress, cause, kind, route);
    finding.event(Some(report)).with(evidence)
}

/// A route whose requests keep failing, although its objects are in order.
pub(super) fn failing(reader: &Reader<'_>, kind: Kind, route: &Value) -> Outcome {
    let mut own = reports(reader, route.namespace());
    own.retain(|report| report.text("involvedObject.uid") == route.text("metadata.uid"));
    if own.is_empty() {
        return Ok(None);
    }
    let services = routes::services(reader, &routes::of(reader, kind, route)?)?;
    let has_only_pods = !services.is_empty() && services.iter().all(service::has_selector);

    let is_remote = |report: &Value| {
        let reporter = reader.find(Kind::Node, "", report.text("source.host"));
        reporter.is_some_and(|node| node::link(node).is_remote())
    };
    own.sort_by_key(|report| is_remote(report));
    for report in own {
        for backend in &services {
            let mut pods = service::ready_pods(reader, backend)?.into_iter();
            let Some(pod) = pods.find(|pod| is_about(report, pod)) else {
                continue;
            };
            let port = endpoint(report).map_or(0, |endpoint| i64::from(endpoint.port()));
            let place = text!("port {port} of {}", pod_title(pod.name()));
            let mut found = finding(kind, route, report, &place);
            if has_fault(report, Fault::Unreachable) {
                let site = pod::no_path_to_site(reader, pod);
                found
                    .cause
                    .extend(site.map(|site| text!(". {}", site.cause)));
            } else if !has_fault(report, Fault::ForwardAuth) {
                found = container::with_log(reader, pod, port, found);
            }
            // The app's own site may well be served.
            let reporter = report.text("source.host");
            if is_remote(report) && reporter != pod.text("spec.nodeName") {
                found.cause += &format!("; the remote node {reporter} reports this");
                found = found.warning();
            }
            let steps = [
                Subject::of(Kind::Service, backend),
                Subject::of(Kind::Pod, pod),
            ];
            found.path.splice(0..0, steps);
            return Ok(Some(found));
        }
        // Otherwise the report is about a Pod that has gone since.
        if !has_only_pods {
            let address = address_in(report.text("message")).unwrap_or_default();
            let place = text!("the backend {address} of {kind} {}", route.name());
            return Ok(Some(finding(kind, route, report, &place)));
        }
    }
    Ok(None)
}
