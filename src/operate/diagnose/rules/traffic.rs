//! What the built-in ingress reports about the requests of real visitors.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use sampan_ingress::traffic::{FAILING, Fault, RECOVERED, REPEAT_INTERVAL, address_in};
use serde_json::Value;

use super::{container, routes, service};
use crate::facts::Query;
use crate::json::{Json, event_time};
use crate::kind::{Kind, Subject};
use crate::reader::{MissingFact, Need, Outcome, Reader};
use crate::report::{Finding, Layer};

/// A report that has missed two repeats is of a node that has restarted or is down.
const STALE_SECONDS: i64 = 2 * REPEAT_INTERVAL.as_secs() as i64 + 60;

/// The events that say that requests fail, and that their node has not taken back.
fn reports<'a>(reader: &Reader<'a>, namespace: &str) -> Result<Vec<&'a Value>, MissingFact> {
    // Inside a server one list serves all namespaces.
    let scope = if reader.facts.is_passive {
        ""
    } else {
        namespace
    };
    let list = reader.read(Query::IngressEvents(scope.to_owned()), Need::Detail)?;

    let mut newest = BTreeMap::new();
    for event in list.list("items") {
        if event.namespace() != namespace || ![FAILING, RECOVERED].contains(&event.text("reason")) {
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
    Ok(newest.into_values().filter(is_current).collect())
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
    let all = reports(reader, pod.namespace()).unwrap_or_default();
    all.into_iter().any(|report| {
        has_fault(report, Fault::Refused)
            && is_about(report, pod)
            && endpoint(report).is_some_and(|endpoint| i64::from(endpoint.port()) == port)
    })
}

/// A route whose requests keep failing, although its objects are in order.
pub(super) fn failing(reader: &Reader<'_>, kind: Kind, route: &Value) -> Outcome {
    let mut own = reports(reader, route.namespace())?;
    own.retain(|report| report.text("involvedObject.uid") == route.text("metadata.uid"));
    if own.is_empty() {
        return Ok(None);
    }
    let services = routes::services(reader, &routes::of(reader, kind, route)?)?;
    let has_only_pods = !services.is_empty() && services.iter().all(service::has_selector);

    for report in own {
        let message = report.text("message");
        let outcome = message
            .split_once(" keep failing ")
            .map_or(message, |(_, rest)| rest);
        let finding = |backend: &str| {
            let cause = format!(
                "The requests of visitors to {kind} {} fail at {backend} {outcome}",
                route.name()
            );
            Finding::about(Layer::Ingress, cause, kind, route)
                .event(Some(report))
                .with(format!(
                    "reported by node {}, until a request there succeeds",
                    report.text("source.host")
                ))
        };

        for backend in &services {
            let mut pods = service::ready_pods(reader, backend)?.into_iter();
            let Some(pod) = pods.find(|pod| is_about(report, pod)) else {
                continue;
            };
            let port = endpoint(report).map_or(0, |endpoint| endpoint.port());
            let mut found = finding(&format!("port {port} of Pod {}", pod.name()));
            if has_fault(report, Fault::Status) || has_fault(report, Fault::Timeout) {
                found = container::with_log(reader, pod, found);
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
            return Ok(Some(finding(address_in(message).unwrap_or("its backend"))));
        }
    }
    Ok(None)
}
