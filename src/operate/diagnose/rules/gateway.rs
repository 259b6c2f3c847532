//! Gateways and their routes. Any controller reports in their status what it finds wrong, so the rules read that.

use sampan_types::keys;
use serde_json::Value;

use super::{certificates, finalizers, node, requests, routes, traffic};
use crate::json::{Json, join};
use crate::kind::Kind;
use crate::reader::{Outcome, Reader, Rule};
use crate::report::{Finding, Layer, QUICK_SECONDS};

pub(super) const GATEWAY: &[Rule] = &[
    (Layer::None, |reader, gateway| {
        Ok(reader.apply(PARENT, gateway))
    }),
    (Layer::Ingress, listeners_unreachable),
];

/// What a route needs of its Gateway.
const PARENT: &[Rule] = &[
    (Layer::Controller, |_, gateway| {
        finalizers(Kind::Gateway, gateway)
    }),
    (Layer::Ingress, missing_class),
    (Layer::Config, |reader, gateway| {
        certificates::not_issued(reader, Kind::Gateway, gateway)
    }),
    (Layer::Ingress, not_programmed),
    (Layer::Ingress, broken_listener),
];

pub(super) const ROUTE: &[Rule] = &[
    (Layer::Controller, |_, route| {
        finalizers(kind_of(route), route)
    }),
    (Layer::Ingress, broken_parent),
    (Layer::Ingress, rejected),
    (Layer::Config, |reader, route| {
        certificates::not_issued(reader, kind_of(route), route)
    }),
    (Layer::None, |reader, route| {
        routes::broken_backend(reader, kind_of(route), route)
    }),
    (Layer::Policy, |reader, route| {
        routes::blocked(reader, kind_of(route), route, is_built_in(route))
    }),
    (Layer::Ingress, |reader, route| {
        requests::of_routes(reader, kind_of(route), route)
    }),
    (Layer::Ingress, |reader, route| {
        traffic::failing(reader, kind_of(route), route)
    }),
];

/// The items of a list of custom resources have their kind.
fn kind_of(route: &Value) -> Kind {
    match route.text("kind") {
        "GRPCRoute" => Kind::GRPCRoute,
        "TLSRoute" => Kind::TLSRoute,
        _ => Kind::HTTPRoute,
    }
}

/// The first of these conditions that is not true.
fn failed<'a>(holder: &'a Value, names: &[&str]) -> Option<&'a Value> {
    let conditions = holder.list("conditions");
    let named = |name: &&str| conditions.iter().find(|one| one["type"] == *name);
    names
        .iter()
        .filter_map(named)
        .find(|one| one["status"] != "True")
}

fn finding(kind: Kind, object: &Value, effect: &str, condition: &Value) -> Finding {
    let cause = format!(
        "{kind} {} {effect}: {}",
        object.name(),
        condition.text("message")
    );
    let [name, status, reason] = ["type", "status", "reason"].map(|key| condition.text(key));
    Finding::about(Layer::Ingress, cause, kind, object)
        .with(format!("condition {name} is {status}: {reason}"))
}

fn unreported(kind: Kind, object: &Value, holder: &Value) -> Option<Finding> {
    let is_current =
        |one: &Value| one.int("observedGeneration") >= object.int("metadata.generation");
    let cause = format!(
        "No controller has reported on {kind} {} as it is now",
        object.name()
    );
    let finding = Finding::new(Layer::Ingress, cause, "kubectl get gatewayclasses");
    (!holder.list("conditions").iter().any(is_current)).then(|| {
        finding
            .grace(QUICK_SECONDS)
            .with("no condition has the present generation")
    })
}

fn missing_class(reader: &Reader<'_>, gateway: &Value) -> Outcome {
    let class = gateway.text("spec.gatewayClassName");
    if !class.is_empty() && reader.get(Kind::GatewayClass, "", class)?.is_some() {
        return Ok(None);
    }
    let cause = format!(
        "Gateway {} names the GatewayClass {class}, which does not exist; the built-in one is sampan",
        gateway.name()
    );
    let finding = Finding::new(Layer::Ingress, cause, "kubectl get gatewayclasses");
    Ok(Some(
        finding.with(format!("spec.gatewayClassName: {class}")),
    ))
}

fn not_programmed(reader: &Reader<'_>, gateway: &Value) -> Outcome {
    let status = gateway.at("status");
    let addresses = status.list("addresses").iter().map(|one| one.text("value"));
    reader.note(format!("served at {}", join(addresses)));
    Ok(unreported(Kind::Gateway, gateway, status).or_else(|| {
        let condition = failed(status, &["Accepted", "Programmed"])?;
        Some(finding(Kind::Gateway, gateway, "is not served", condition))
    }))
}

fn broken_listener(_: &Reader<'_>, gateway: &Value) -> Outcome {
    Ok(gateway
        .list("status.listeners")
        .iter()
        .find_map(|listener| {
            let condition = failed(listener, &["Accepted", "ResolvedRefs", "Programmed"])?;
            let effect = format!(
                "does not serve listener {} as written",
                listener.text("name")
            );
            Some(finding(Kind::Gateway, gateway, &effect, condition))
        }))
}

pub(super) fn namespace_of<'a>(reference: &'a Value, route: &'a Value) -> &'a str {
    reference["namespace"].as_str().unwrap_or(route.namespace())
}

fn broken_parent(reader: &Reader<'_>, route: &Value) -> Outcome {
    for parent in route.list("spec.parentRefs") {
        if !["", "Gateway"].contains(&parent.text("kind")) {
            continue;
        }
        let (namespace, name) = (namespace_of(parent, route), parent.text("name"));
        let Some(gateway) = reader.get(Kind::Gateway, namespace, name)? else {
            let cause = format!(
                "{} {} names the Gateway {name}, which does not exist in namespace {namespace}",
                kind_of(route),
                route.name()
            );
            let cause = match &reader.namespaces_with(Kind::Gateway, name)[..] {
                [] => cause,
                others => format!("{cause}; set the parentRef's namespace to {}", join(others)),
            };
            let finding = Finding::new(Layer::Ingress, cause, "kubectl get gateways -A");
            return Ok(Some(finding.with(format!("spec.parentRefs: {parent}"))));
        };
        // Only the listeners that the route can be on count.
        let mut gateway = gateway.clone();
        if let Some(Value::Array(listeners)) = gateway.pointer_mut("/status/listeners") {
            let is_meant =
                |one: &Value| !parent.has("sectionName") || one["name"] == parent["sectionName"];
            listeners.retain(|one| is_meant(one) && one.int("attachedRoutes") > 0);
        }
        if let Some(found) = reader.follow(Kind::Gateway, PARENT, &gateway) {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

fn rejected(reader: &Reader<'_>, route: &Value) -> Outcome {
    let (kind, parents) = (kind_of(route), route.list("status.parents"));
    let of_parent = |parent: &Value| {
        let mut conditions = parent.list("conditions").iter();
        let partly =
            conditions.find(|one| one["type"] == "PartiallyInvalid" && one["status"] == "True");
        let condition = failed(parent, &["Accepted", "ResolvedRefs"]).or(partly);
        unreported(kind, route, parent)
            .or_else(|| Some(finding(kind, route, "is not served as written", condition?)))
    };
    match parents.iter().find_map(of_parent) {
        None if parents.is_empty() => Ok(unreported(kind, route, &Value::Null)),
        None if is_built_in(route) => node::component_down_anywhere(reader, &["ingress"]),
        found => Ok(found),
    }
}

fn is_built_in(route: &Value) -> bool {
    let mut parents = route.list("status.parents").iter();
    parents.any(|one| one["controllerName"] == keys::GATEWAY)
}

/// A Gateway has no paths of its own, so its listeners get a connection, and a handshake if they name a host.
fn listeners_unreachable(reader: &Reader<'_>, gateway: &Value) -> Outcome {
    let listeners = gateway.list("spec.listeners").iter();
    let all = listeners.filter_map(|one| routes::of_listener(gateway, one));
    let mut all = super::entry_points::relocate(reader, Kind::Gateway, gateway, all.collect())?;
    for route in &mut all {
        route.is_tls &= route.is_http && !route.host.is_empty();
        route.is_http = false;
    }
    requests::send(reader, Kind::Gateway, gateway, &all)
}
