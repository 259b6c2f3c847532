//! What clients reach a workload through: its Services, their routes, and the DNS names of a StatefulSet's Pods.

use serde_json::Value;

use super::url::ROUTE_KINDS;
use super::{examine, is_listable, kubectl, routes, service};
use crate::json::{Json, has_labels};
use crate::kind::Kind;
use crate::reader::{Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::text::text;

fn selects_pods(service: &Value, workload: &Value) -> bool {
    service::has_selector(service)
        && has_labels(
            service.at("spec.selector"),
            workload.at("spec.template.metadata.labels"),
        )
}

fn is_headless(service: &Value) -> bool {
    service.text("spec.clusterIP") == "None"
}

/// A serviceName is a fault if another headless Service shows that the Pods are meant to have names.
pub(super) fn governing_service(reader: &Reader<'_>, kind: Kind, set: &Value) -> Outcome {
    let (name, wanted) = (set.name(), set.text("spec.serviceName"));
    if wanted.is_empty() || !reader.is_subject(kind, set) {
        return Ok(None);
    }
    let problem = match reader.get(Kind::Service, set.namespace(), wanted)? {
        None => "names no Service",
        Some(named) if service::has_selector(named) && !selects_pods(named, set) => {
            "names a Service that does not select its Pods"
        }
        Some(named) if !is_headless(named) => {
            "names a Service that is not headless (clusterIP: None)"
        }
        Some(_) => return Ok(None),
    };
    let mut services = reader.list_detail(Kind::Service, set.namespace()).iter();
    let Some(other) = services.find(|one| is_headless(one) && selects_pods(one, set)) else {
        reader.doubt(format!("the serviceName {wanted} of StatefulSet {name} {problem}, which DNS names such as {name}-0.{wanted} need"));
        return Ok(None);
    };
    let other = other.name();
    let cause = format!(
        "The serviceName {wanted} of StatefulSet {name} {problem}, and its headless Service is {other}, so {name}-0.{other} does not resolve: the two names must be the same"
    );
    let next = kubectl("get", kind, set).with("-o yaml").comment(
        "serviceName is immutable: recreate the StatefulSet, or the Service under that name",
    );
    Ok(Some(
        Finding::new(Layer::Dns, cause, next).with(format!("spec.serviceName: {wanted}")),
    ))
}

/// An overview lists the Services and routes themselves.
pub(super) fn broken_front(reader: &Reader<'_>, kind: Kind, workload: &Value) -> Outcome {
    if !reader.is_subject(kind, workload) || workload.at("spec.replicas") == 0 {
        return Ok(None);
    }
    let all = reader
        .list_detail(Kind::Service, workload.namespace())
        .iter();
    let own: Vec<&Value> = all.filter(|one| selects_pods(one, workload)).collect();
    if own.is_empty() {
        return Ok(None);
    }
    let finding = reader.aside(|aside| {
        let broken = own
            .iter()
            .find_map(|one| examine(aside, Kind::Service, one));
        broken.or_else(|| broken_route(aside, workload.namespace(), &own))
    });
    Ok(finding
        .map(|finding| finding.with(format!("the Pods of {kind} {} are ready", workload.name()))))
}

/// The routes of a namespace, each with the Services that it leads to.
fn routes_in<'a>(reader: &Reader<'a>, namespace: &str) -> Vec<(Kind, &'a Value, Vec<Value>)> {
    let mut found = Vec::new();
    for kind in ROUTE_KINDS
        .into_iter()
        .filter(|kind| is_listable(reader, *kind, namespace))
    {
        for object in reader.list_detail(kind, namespace) {
            let all = routes::of(reader, kind, object).unwrap_or_default();
            let backends = routes::services(reader, &all).unwrap_or_default();
            found.push((kind, object, backends));
        }
    }
    found
}

fn broken_route(reader: &Reader<'_>, namespace: &str, own: &[&Value]) -> Option<Finding> {
    let is_own = |backend: &Value| {
        own.iter()
            .any(|one| one.name() == backend.name() && backend.namespace() == namespace)
    };
    for (kind, object, backends) in routes_in(reader, namespace) {
        if !backends.iter().any(is_own) {
            continue;
        }
        match examine(reader, kind, object) {
            Some(finding) if backends.iter().all(is_own) => return Some(finding),
            // The fault may lie with another backend.
            Some(finding) => reader.doubt(text!(
                "{kind} {}, which routes to it, fails: {}",
                object.name(),
                finding.cause
            )),
            None => {}
        }
    }
    None
}

/// The Services that the routes of a namespace lead to, each with only the port that its route uses.
pub(super) fn routed_services(reader: &Reader<'_>, namespace: &str) -> Vec<Value> {
    let all = routes_in(reader, namespace).into_iter();
    all.flat_map(|(_, _, backends)| backends).collect()
}

/// Whether a route in its namespace leads to a Service.
pub(super) fn is_routed(reader: &Reader<'_>, object: &Value) -> bool {
    let mut backends = routed_services(reader, object.namespace()).into_iter();
    backends.any(|backend| backend.at("metadata.uid") == object.at("metadata.uid"))
}
