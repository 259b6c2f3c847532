//! The status that each Gateway API object should have. Nothing here does I/O.

use std::collections::BTreeSet;

use k8s_openapi::jiff::Timestamp;
use sampan_types::keys;
use serde_json::{Value, json};

use crate::objects::CustomObject;
use crate::problem::Problem;
use crate::sources::gateway::{
    Attachment, ConditionFailure, GROUP, Gateway, GatewayListener, Parent, read_class,
};

/// Sorted, as the API demands. The conformance suite runs the tests of these.
#[rustfmt::skip]
const FEATURES: &[&str] = &[
    "GRPCRoute", "GRPCRouteNamedRouteRule", "Gateway", "GatewayAddressEmpty", "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests", "GatewayPort8080", "GatewayStaticAddresses", "HTTPRoute",
    "HTTPRoute303RedirectStatusCode", "HTTPRoute307RedirectStatusCode", "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C", "HTTPRouteBackendProtocolWebSocket", "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout", "HTTPRouteCORS", "HTTPRouteDestinationPortMatching", "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching", "HTTPRouteNamedRouteRule", "HTTPRouteParentRefPort", "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite", "HTTPRoutePortRedirect", "HTTPRouteQueryParamMatching", "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification", "HTTPRouteSchemeRedirect", "ReferenceGrant", "TLSRoute",
    "TLSRouteModeMixed", "TLSRouteModeTerminate",
];
/// The CRD's limit.
const MAX_ADDRESSES: usize = 16;

/// How clients reach a Gateway.
pub(crate) struct Exposure {
    pub(crate) addresses: Vec<String>,
    /// Of any Ready node.
    pub(crate) open_ports: BTreeSet<u16>,
    pub(crate) has_pool: bool,
}

/// Type and status, and the reason and message unless they go without saying.
type Condition<'a> = (&'static str, bool, Option<&'a ConditionFailure>);

fn unless<'a>(name: &'static str, fault: Option<&'a ConditionFailure>) -> Condition<'a> {
    (name, fault.is_none(), fault)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[derive(Clone, Copy)]
pub(crate) struct Stamp {
    generation: Option<i64>,
    now: Timestamp,
}

impl Stamp {
    pub(crate) fn new(object: &CustomObject, seconds: i64) -> Self {
        Self {
            generation: object.metadata.generation,
            now: Timestamp::from_second(seconds).unwrap_or_default(),
        }
    }

    /// `holder` has the present conditions. Those of other controllers, whose types have a prefix, stay.
    fn conditions<'a>(self, holder: &Value, all: impl IntoIterator<Item = Condition<'a>>) -> Value {
        let old = || items(&holder["conditions"]);
        let render = |(name, holds, why): Condition<'_>| {
            let status = if holds { "True" } else { "False" };
            let same = old().find(|one| one["type"] == name && one["status"] == status);
            json!({
                "type": name, "status": status, "observedGeneration": self.generation,
                "reason": why.map_or(name, |why| why.reason),
                "message": why.map(|why| why.problem.to_string()).unwrap_or_default(),
                "lastTransitionTime": same.map_or_else(|| self.now.to_string().into(), |one| one["lastTransitionTime"].clone()),
            })
        };
        let foreign =
            old().filter(|one| one["type"].as_str().is_some_and(|name| name.contains('/')));
        all.into_iter()
            .map(render)
            .chain(foreign.cloned())
            .collect()
    }
}

pub(crate) fn class(class: &CustomObject, stamp: Stamp) -> Value {
    let refusal = read_class(class).err();
    json!({
        "conditions": stamp.conditions(&class.status, [unless("Accepted", refusal.as_ref())]),
        "supportedFeatures": Value::from_iter(FEATURES.iter().map(|name| json!({"name": name}))),
    })
}

fn address_fault(gateway: &Gateway, exposure: &Exposure) -> Option<ConditionFailure> {
    let wanted = gateway.own_addresses.as_ref()?;
    let reason = if wanted.is_empty() {
        "AddressNotAssigned"
    } else {
        "AddressNotUsable"
    };
    let message = match &wanted[..] {
        _ if !exposure.has_pool => "an address of its own needs --lb-pool; without spec.addresses, and with a class that is annotated sampan.io/gateway-address=shared, it uses those of the nodes".to_owned(),
        [] if exposure.addresses.is_empty() => "waiting for a free address of --lb-pool".to_owned(),
        [only] if !exposure.addresses.contains(&only.to_string()) => format!("waiting for {only}, which must be a free address of --lb-pool"),
        [] | [_] => return None,
        _ => "a Gateway can have only one address".to_owned(),
    };
    Some(ConditionFailure::new(reason, message))
}

fn not_programmed(listener: &GatewayListener, exposure: &Exposure) -> Option<ConditionFailure> {
    let certificate = listener
        .unresolved
        .as_ref()
        .filter(|_| listener.lacks_certificate());
    if let Some(ConditionFailure { problem, .. }) = listener.refusal.as_ref().or(certificate) {
        let reason = if matches!(problem, Problem::Loading(_)) {
            "Pending"
        } else {
            "Invalid"
        };
        let problem = problem.clone();
        return Some(ConditionFailure { reason, problem });
    }
    let message = match listener.socket {
        Some(socket) if exposure.open_ports.contains(&socket.port) => return None,
        Some(socket) => format!(
            "no Ready node listens on port {}; a PortConflict event names what holds it",
            socket.port
        ),
        None => "the Gateway has no address".to_owned(),
    };
    Some(ConditionFailure::new("Pending", message))
}

fn listener(
    listener: &GatewayListener,
    idle: Option<&ConditionFailure>,
    old: &Value,
    stamp: Stamp,
) -> Value {
    let old = items(&old["listeners"]).find(|one| one["name"] == listener.name);
    let conflict = listener
        .refusal
        .as_ref()
        .filter(|fault| fault.reason.ends_with("Conflict"));
    let none = ConditionFailure::new("NoConflicts", "");
    // Neither true nor false can be said of a Secret that is still loading.
    let is_loading = matches!(
        &listener.unresolved,
        Some(ConditionFailure {
            problem: Problem::Loading(_),
            ..
        })
    );
    let conditions = [
        Some(unless("Accepted", listener.refusal.as_ref())),
        Some(unless("Programmed", idle)),
        (!is_loading).then(|| unless("ResolvedRefs", listener.unresolved.as_ref())),
        Some(("Conflicted", conflict.is_some(), conflict.or(Some(&none)))),
    ];
    let kinds = listener
        .kinds
        .iter()
        .map(|kind| json!({"group": GROUP, "kind": kind.name()}));
    json!({
        "name": listener.name, "attachedRoutes": listener.attached.len(), "supportedKinds": Value::from_iter(kinds),
        "conditions": stamp.conditions(old.unwrap_or(&Value::Null), conditions.into_iter().flatten()),
    })
}

pub(crate) fn gateway(gateway: &Gateway, exposure: &Exposure, stamp: Stamp) -> Value {
    let (old, all) = (&gateway.object.status, &gateway.listeners);
    let of_listener =
        |reason, listener: &GatewayListener, fault: &ConditionFailure| ConditionFailure {
            reason,
            problem: fault
                .problem
                .clone()
                .within(format_args!("listener {}", listener.name)),
        };
    let invalid = all
        .iter()
        .find_map(|one| Some(of_listener("ListenersNotValid", one, one.refusal.as_ref()?)));
    let is_accepted = gateway.refusal.is_none() && all.iter().any(|one| one.refusal.is_none());
    let refusal = gateway.refusal.clone().or(invalid);
    let idle = Vec::from_iter(all.iter().map(|one| not_programmed(one, exposure)));
    let all_idle = all.iter().zip(&idle).map(|(one, fault)| {
        fault
            .as_ref()
            .map(|fault| of_listener(fault.reason, one, fault))
    });
    let unserved = match refusal.clone().filter(|_| !is_accepted) {
        Some(fault) => Some(ConditionFailure {
            reason: "Invalid",
            ..fault
        }),
        None => address_fault(gateway, exposure)
            .or_else(|| all_idle.collect::<Option<Vec<_>>>()?.into_iter().next()),
    };
    let conditions = [
        ("Accepted", is_accepted, refusal.as_ref()),
        unless("Programmed", unserved.as_ref()),
    ];
    let addresses = exposure.addresses.iter().take(MAX_ADDRESSES);
    json!({
        "addresses": Value::from_iter(addresses.map(|ip| json!({"type": "IPAddress", "value": ip}))),
        "conditions": stamp.conditions(old, conditions),
        "listeners": Value::from_iter(all.iter().zip(&idle).map(|(one, idle)| listener(one, idle.as_ref(), old, stamp))),
    })
}

/// `None` for a route that has nothing to do with us. The entries of other controllers keep their places.
pub(crate) fn route(
    route: &CustomObject,
    attachment: Option<&Attachment>,
    stamp: Stamp,
) -> Option<Value> {
    let is_ours = |entry: &Value| entry["controllerName"] == keys::GATEWAY;
    let mut entries = Vec::from_iter(items(&route.status["parents"]).cloned());
    if attachment.is_none() && !entries.iter().any(is_ours) {
        return None;
    }
    let parents = attachment.map_or(&[][..], |one| &one.parents);
    entries.retain(|entry| {
        !is_ours(entry)
            || parents
                .iter()
                .any(|one| one.reference == entry["parentRef"])
    });
    let unresolved = attachment.and_then(|one| one.unresolved.as_ref());
    let partly = attachment.and_then(|one| one.partly_closed.as_ref());
    let partly = partly.map(|problem| format!("Dropped Rule, whose requests get 503: {problem}"));
    let shadowed = attachment.and_then(|one| one.shadowed.as_ref());
    let partly = partly.or(shadowed.map(|problem| format!("Dropped Rule: {problem}")));
    let partly = partly.map(|message| ConditionFailure::new("UnsupportedValue", message));
    for Parent { reference, refusal } in parents {
        let known = entries
            .iter()
            .position(|entry| is_ours(entry) && entry["parentRef"] == *reference);
        let index = known.unwrap_or_else(|| {
            entries.push(json!({"controllerName": keys::GATEWAY, "parentRef": reference}));
            entries.len() - 1
        });
        let partly = partly.iter().filter(|_| refusal.is_none());
        let conditions = [
            unless("Accepted", refusal.as_ref()),
            unless("ResolvedRefs", unresolved),
        ];
        let conditions = conditions
            .into_iter()
            .chain(partly.map(|why| ("PartiallyInvalid", true, Some(why))));
        entries[index]["conditions"] = stamp.conditions(&entries[index], conditions);
    }
    Some(json!({"parents": entries}))
}
