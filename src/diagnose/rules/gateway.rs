//! Gateways and their routes. Any controller reports in their status what it finds wrong, so the rules read that.

use serde_json::Value;

use super::{certificates, finalizers, kubectl, node, policy, service};
use crate::json::{Json, join};
use crate::kind::Kind;
use crate::reader::{Outcome, Reader, Rule, Unseen};
use crate::report::{Finding, Layer};

pub(super) const GATEWAY: &[Rule] = &[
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
    (Layer::None, broken_backend),
    (Layer::Policy, blocked),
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
    Finding::new(Layer::Ingress, cause, kubectl("describe", kind, object))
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
    (!holder.list("conditions").iter().any(is_current))
        .then(|| finding.with("no condition has the present generation"))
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

fn namespace_of<'a>(reference: &'a Value, route: &'a Value) -> &'a str {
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
        if let Some(found) = reader.follow(Kind::Gateway, GATEWAY, &gateway) {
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
    parents.any(|one| one["controllerName"] == sampan_ingress::GATEWAY_CONTROLLER)
}

/// The Services, each with only the port that the route uses.
fn backends(reader: &Reader<'_>, route: &Value) -> Result<Vec<Value>, Unseen> {
    let references = route
        .list("spec.rules")
        .iter()
        .flat_map(|rule| rule.list("backendRefs"));
    let mut all = Vec::new();
    for one in
        references.filter(|one| ["", "Service"].contains(&one.text("kind")) && one["weight"] != 0)
    {
        let found = reader.get(Kind::Service, namespace_of(one, route), one.text("name"))?;
        let mut service = found.cloned().unwrap_or_default();
        if let Some(Value::Array(ports)) = service.pointer_mut("/spec/ports") {
            ports.retain(|port| port["port"] == one["port"] && service::protocol(port) == "TCP");
            all.push(service);
        }
    }
    Ok(all)
}

fn broken_backend(reader: &Reader<'_>, route: &Value) -> Outcome {
    let follow = |service: &Value| reader.follow(Kind::Service, service::BACKENDS, service);
    Ok(backends(reader, route)?.iter().find_map(follow))
}

fn blocked(reader: &Reader<'_>, route: &Value) -> Outcome {
    for service in backends(reader, route)? {
        let finding = match service.list("spec.ports") {
            [port] if is_built_in(route) => policy::ingress_blocked(reader, &service, port)?,
            _ => policy::service_blocked(reader, &service)?,
        };
        if finding.is_some() {
            return Ok(finding);
        }
    }
    Ok(None)
}
