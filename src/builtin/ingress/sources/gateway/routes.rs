//! Attaches routes to the listeners that they name and that allow them.

use std::sync::Arc;

use sampan_client::ObjectKey;
use serde_json::Value;

use super::rules::{self, Rules};
use super::{ConditionFailure, GROUP, Gateway, GatewayListener};
use crate::compile::Compiler;
use crate::filters::{respond, secure_login};
use crate::objects::{CustomObject, Kind};
use crate::problem::Problem;
use crate::routes::Route;
use crate::virtual_hosts::covers;

pub(crate) const KINDS: [Kind; 5] = [
    Kind::HttpRoute,
    Kind::GrpcRoute,
    Kind::TlsRoute,
    Kind::TcpRoute,
    Kind::UdpRoute,
];

/// How a route fares with our Gateways.
pub(crate) struct Attachment {
    pub(crate) generation: Option<i64>,
    pub(crate) parents: Vec<Parent>,
    pub(crate) unresolved: Option<ConditionFailure>,
    /// Why some of its rules, but not all, are closed.
    pub(crate) partly_closed: Option<Problem>,
    /// An Ingress takes its requests, so its filters do not apply.
    pub(crate) shadowed: Option<Problem>,
}

pub(crate) struct Parent {
    /// As the route's spec has it.
    pub(crate) reference: Value,
    pub(crate) refusal: Option<ConditionFailure>,
}

pub(super) fn compile(gateways: &mut [Gateway], compiler: &mut Compiler<'_>) {
    for kind in KINDS {
        for object in compiler.list(kind).iter() {
            compiler.begin(kind.source(object));
            compile_one(kind, object, gateways, compiler);
        }
    }
}

fn parent_key(reference: &Value, namespace: &str) -> Option<ObjectKey> {
    let or = |key: &str, default| reference[key].as_str().unwrap_or(default);
    (or("group", GROUP) == GROUP && or("kind", "Gateway") == "Gateway")
        .then(|| ObjectKey::new(or("namespace", namespace), or("name", "")))
}

fn compile_one(
    kind: Kind,
    object: &CustomObject,
    gateways: &mut [Gateway],
    compiler: &mut Compiler<'_>,
) {
    let references = object.spec["parentRefs"].as_array().into_iter().flatten();
    let ours = Vec::from_iter(references.filter_map(|reference| {
        let key = parent_key(reference, &compiler.source.key.namespace)?;
        Some((reference, gateways.iter().position(|one| one.key() == key)?))
    }));
    if ours.is_empty() {
        return;
    }
    let rules = rules::read(kind, object, compiler);
    let mut parents = Vec::new();
    for (reference, index) in ours {
        let refusal = attach(kind, reference, &mut gateways[index], &rules, compiler).err();
        if let Some(fault) = &refusal {
            compiler.warn(fault.problem.clone());
        }
        let closed = rules.closed.clone().filter(|_| !rules.has_open);
        parents.push(Parent {
            reference: reference.clone(),
            refusal: refusal.or(closed.map(ConditionFailure::because("UnsupportedValue"))),
        });
    }
    let shadowed = compiler.out.findings.iter().rfind(|found| {
        found.source == compiler.source
            && matches!(
                found.problem,
                Problem::Shadowed(..) | Problem::ReservedHost(_)
            )
    });
    let attachment = Attachment {
        shadowed: shadowed.map(|found| found.problem.clone()),
        generation: object.metadata.generation,
        parents,
        unresolved: rules.unresolved,
        partly_closed: rules.closed.filter(|_| rules.has_open),
    };
    let all = &mut compiler.out.gateways.routes;
    all.insert(compiler.source.clone(), attachment);
}

/// The hosts that both the listener and the route have.
fn common_hosts<'a>(listener: &'a str, route: &'a [String]) -> Vec<&'a str> {
    let narrower = |host: &'a String| match covers(listener, host) {
        true => Some(host.as_str()),
        false => covers(host, listener).then_some(listener),
    };
    match route {
        [] => vec![listener],
        _ => route.iter().filter_map(narrower).collect(),
    }
}

fn attach(
    kind: Kind,
    reference: &Value,
    gateway: &mut Gateway,
    rules: &Rules,
    compiler: &mut Compiler<'_>,
) -> Result<(), ConditionFailure> {
    let key = gateway.key();
    let fault = |reason, what: &str| {
        Err(ConditionFailure::new(
            reason,
            format!("Gateway {key} has no listener {what}"),
        ))
    };
    let (section, port) = (&reference["sectionName"], &reference["port"]);
    let mut listeners = Vec::from_iter(gateway.listeners.iter_mut().filter(|one| {
        (section.is_null() || *section == one.name) && (port.is_null() || *port == one.public.port)
    }));
    if listeners.is_empty() {
        let given = [("sectionName", section), ("port", port)].into_iter();
        let given = given.filter(|(_, value)| !value.is_null());
        let given = Vec::from_iter(given.map(|(name, value)| format!("{name} {value}")));
        return fault("NoMatchingParent", &format!("with {}", given.join(" and ")));
    }
    listeners.retain(|one| one.allows(kind, &key, compiler));
    if listeners.is_empty() {
        let namespace = &compiler.source.key.namespace;
        let what = format!(
            "whose allowedRoutes admit {}s of namespace {namespace}",
            kind.name()
        );
        return fault("NotAllowedByListeners", &what);
    }
    listeners.retain(|one| !common_hosts(&one.hostname, &rules.hostnames).is_empty());
    if listeners.is_empty() {
        return fault("NoMatchingListenerHostname", "for the route's hostnames");
    }
    let secure = listeners.iter().filter(|one| one.ends_tls());
    let secure = Vec::from_iter(secure.map(|one| (one.hostname.clone(), one.public.port)));
    for listener in listeners {
        if listener.attached.insert(compiler.source.clone()) {
            add(listener, rules, &secure, compiler);
        }
    }
    Ok(())
}

/// `secure` has the hostnames and ports of the HTTPS listeners that the same reference attaches the route to.
fn add(
    listener: &GatewayListener,
    rules: &Rules,
    secure: &[(String, u16)],
    compiler: &mut Compiler<'_>,
) {
    let hosts = common_hosts(&listener.hostname, &rules.hostnames);
    let hosts = Vec::from_iter(hosts.into_iter().map(str::to_owned));
    if listener.ends_tls() {
        compiler.request_certificate(None, &hosts);
    }
    if listener.socket.is_some() {
        compiler
            .out
            .hosts
            .announce(&hosts, listener.service.as_ref());
    }
    for (rank, route) in &rules.routes {
        let mut route = Route::clone(route);
        route.filters = match listener.refusal {
            Some(_) => respond::closed(),
            None => [listener.guard.clone(), route.filters].concat(),
        };
        if let Some((_, port)) = secure.first().filter(|_| !listener.public.is_tls) {
            let hostnames = Vec::from_iter(secure.iter().map(|(hostname, _)| hostname.clone()));
            secure_login::insert(&mut route.filters, &hostnames, *port);
        }
        let route = Arc::new(route);
        for host in common_hosts(&listener.hostname, &rules.hostnames) {
            if compiler.is_reserved(host, &route) {
                continue;
            }
            let (Some(socket), Some(target)) = (listener.socket, listener.virtual_host(compiler))
            else {
                return;
            };
            let what = || format!("{host} {}", route.claim).trim().to_owned();
            match target.add(host, *rank, &route) {
                Err(holder) if holder != compiler.source => {
                    compiler.warn(Problem::Conflict(what(), holder.into()));
                }
                _ => {}
            }
            if let Some(other) = compiler.out.table.shadowing(socket, host, &route) {
                compiler.warn(Problem::Shadowed(what(), other.into()));
            }
        }
    }
}
