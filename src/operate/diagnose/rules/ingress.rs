//! An Ingress or IngressRoute: what it refers to, who serves it, and the Services behind it.

pub(super) mod compiled;

use sampan_ingress::Problem;
use sampan_message::command;
use serde_json::Value;

use super::{certificates, finalizers, kubectl, node, requests, routes, traffic};
use crate::json::{Json, join};
use crate::kind::Kind;
use crate::reader::{MissingFact, Need, Outcome, Reader, Rule};
use crate::report::{Finding, Layer, QUICK_SECONDS};

const NOT_LISTENING: &str =
    "the built-in ingress listens on no node; it is disabled, or ports 80 and 443 are taken";

pub(super) const RULES: &[Rule] = &[
    (Layer::Controller, |_, ingress| {
        finalizers(Kind::Ingress, ingress)
    }),
    (Layer::Ingress, missing_backend),
    (Layer::Ingress, missing_class),
    (Layer::Config, missing_secret),
    (Layer::Ingress, |reader, ingress| {
        rejected(reader, Kind::Ingress, ingress, Layer::Ingress)
    }),
    (Layer::Config, |reader, ingress| {
        match is_built_in(reader, ingress).unwrap_or(false) {
            true => certificates::not_issued(reader, Kind::Ingress, ingress),
            false => Ok(None),
        }
    }),
    (Layer::Config, |reader, ingress| {
        rejected(reader, Kind::Ingress, ingress, Layer::Config)
    }),
    (Layer::None, |reader, ingress| {
        routes::broken_backend(reader, Kind::Ingress, ingress)
    }),
    (Layer::Policy, |reader, ingress| {
        routes::blocked(
            reader,
            Kind::Ingress,
            ingress,
            is_built_in(reader, ingress)?,
        )
    }),
    (Layer::Ingress, not_served),
    (Layer::Ingress, |reader, ingress| {
        requests::of_routes(reader, Kind::Ingress, ingress)
    }),
    (Layer::Ingress, |reader, ingress| {
        traffic::failing(reader, Kind::Ingress, ingress)
    }),
];

const ROUTE: Kind = Kind::IngressRoute;

pub(super) const INGRESS_ROUTE: &[Rule] = &[
    (Layer::Controller, |_, route| finalizers(ROUTE, route)),
    (Layer::Ingress, |reader, route| {
        rejected(reader, ROUTE, route, Layer::Ingress)
    }),
    (Layer::Config, |reader, route| {
        certificates::not_issued(reader, ROUTE, route)
    }),
    (Layer::Config, |reader, route| {
        rejected(reader, ROUTE, route, Layer::Config)
    }),
    (Layer::None, |reader, route| {
        routes::broken_backend(reader, ROUTE, route)
    }),
    (Layer::Policy, |reader, route| {
        routes::blocked(
            reader,
            ROUTE,
            route,
            compiled::check(reader, ROUTE, route)?.is_served,
        )
    }),
    (Layer::Ingress, route_not_served),
    (Layer::Ingress, |reader, route| {
        traffic::failing(reader, ROUTE, route)
    }),
];

fn route_not_served(reader: &Reader<'_>, route: &Value) -> Outcome {
    let name = route.name();
    if !compiled::check(reader, ROUTE, route)?.is_served {
        return Err(reader.mark_unchecked(format!(
            "a request to IngressRoute {name} (another controller serves it)"
        )));
    }
    if let Ok(Some(finding)) = node::component_down_anywhere(reader, &["ingress"]) {
        return Ok(Some(finding));
    }
    reader.list(Kind::Node, "")?;
    if !routes::ingress_nodes(reader).is_empty() {
        return requests::of_routes(reader, ROUTE, route);
    }
    let finding = Finding::new(
        Layer::Ingress,
        format!("IngressRoute {name} has no address: {NOT_LISTENING}"),
        "sudo sampan status   # on a server",
    );
    Ok(Some(
        finding
            .with("no node reports an open ingress port")
            .event(reader.event(route, &["PortConflict"])),
    ))
}

fn addresses(ingress: &Value) -> Vec<&str> {
    let entries = ingress.list("status.loadBalancer.ingress").iter();
    entries
        .map(|one| one["ip"].as_str().unwrap_or(one.text("hostname")))
        .collect()
}

fn class_name(ingress: &Value) -> &str {
    ingress
        .annotation("kubernetes.io/ingress.class")
        .unwrap_or(ingress.text("spec.ingressClassName"))
}

fn is_built_in(reader: &Reader<'_>, ingress: &Value) -> Result<bool, MissingFact> {
    reader.is_served(crate::Subject::of(Kind::Ingress, ingress), || {
        Ok(compiled::check(reader, Kind::Ingress, ingress)?.is_served)
    })
}

/// What the built-in ingress finds wrong, in the words of its events.
fn rejected(reader: &Reader<'_>, kind: Kind, ingress: &Value, layer: Layer) -> Outcome {
    let (name, namespace) = (ingress.name(), ingress.namespace());
    for found in compiled::check(reader, kind, ingress)?.findings {
        let list = |what: &str| command!("kubectl get {} -n {}", what, namespace);
        let (own_layer, next) = match found.problem.cause() {
            Problem::Ignored(_) => {
                reader.note(found.to_string());
                continue;
            }
            Problem::NoSecret(_) | Problem::Secret(..) => (Layer::Config, list("secrets")),
            Problem::TlsHost(..) => (Layer::Config, kubectl("describe", kind, ingress)),
            Problem::NoService(_) | Problem::NoPort(..) => (Layer::Ingress, list("services")),
            Problem::Missing(kind, ..) => (
                Layer::Ingress,
                command!("kubectl get {} -A", kind.to_lowercase()),
            ),
            _ => (Layer::Ingress, kubectl("describe", kind, ingress)),
        };
        if own_layer == layer {
            let hint = match found.problem.cause() {
                Problem::NoService(service) => reader.elsewhere(Kind::Service, namespace, service),
                Problem::NoSecret(secret) => reader.elsewhere(Kind::Secret, namespace, secret),
                Problem::NoPort(service, _) => offered_ports(reader, namespace, service),
                Problem::Missing("Middleware", ..) => {
                    let all = reader.list_detail(Kind::Middleware, "").iter();
                    let titles = all.map(|found| {
                        format!("{} in namespace {}", found.name(), found.namespace())
                    });
                    format!("; Middlewares: {}", join(titles))
                }
                _ => String::new(),
            };
            let cause = format!("{kind} {name} is not served as written: {found}{hint}");
            let evidence = format!("the built-in ingress reports it as {}", found.reason());
            let finding = Finding::new(layer, cause, next).with(evidence);
            let serves = matches!(found.problem, Problem::SharedHost(..));
            return Ok(Some(if serves { finding.warning() } else { finding }));
        }
    }
    Ok(None)
}

fn offered_ports(reader: &Reader<'_>, namespace: &str, name: &str) -> String {
    let service = reader.find(Kind::Service, namespace, name);
    let ports = service.map(|one| join(one.list("spec.ports").iter().map(|port| port.int("port"))));
    ports
        .map(|ports| format!("; it has port {ports}"))
        .unwrap_or_default()
}

/// For other controllers. The built-in one reports missing backends itself.
fn missing_backend(reader: &Reader<'_>, ingress: &Value) -> Outcome {
    if is_built_in(reader, ingress).unwrap_or(false) {
        return Ok(None);
    }
    let all = routes::of(reader, Kind::Ingress, ingress)?;
    let mut backends = all.iter().flat_map(|route| &route.backends);
    Ok(backends.find_map(|backend| {
        let target = (backend.namespace.as_str(), backend.name.as_str());
        routes::missing_service(reader, Kind::Ingress, ingress, target)
    }))
}

fn missing_class(reader: &Reader<'_>, ingress: &Value) -> Outcome {
    let (name, class) = (ingress.name(), class_name(ingress));
    let classes = reader.list(Kind::IngressClass, "")?;
    // Other controllers may serve an annotated or classless Ingress without an IngressClass.
    let is_taken = !ingress.has("spec.ingressClassName") && !addresses(ingress).is_empty();
    if is_taken || is_built_in(reader, ingress)? || classes.iter().any(|one| one.name() == class) {
        return Ok(None);
    }
    let cause = match class {
        "" => {
            format!("Ingress {name} names no IngressClass, and no controller serves it by default")
        }
        class => format!("Ingress {name} names the IngressClass {class}, which does not exist"),
    };
    let finding = Finding::new(Layer::Ingress, cause, "kubectl get ingressclasses");
    Ok(Some(finding.with(format!(
        "IngressClasses: {}",
        join(classes.iter().map(Json::name))
    ))))
}

fn missing_secret(reader: &Reader<'_>, ingress: &Value) -> Outcome {
    if is_built_in(reader, ingress).unwrap_or(false) {
        return Ok(None);
    }
    let (name, namespace) = (ingress.name(), ingress.namespace());
    let secrets = ingress
        .list("spec.tls")
        .iter()
        .map(|tls| tls.text("secretName"));
    for secret in secrets.filter(|secret| !secret.is_empty()) {
        if reader
            .lookup((Kind::Secret, namespace, secret), Need::Detail)?
            .is_none()
        {
            let cause = format!(
                "The TLS Secret {secret} of Ingress {name} does not exist{}",
                reader.elsewhere(Kind::Secret, namespace, secret)
            );
            let next = command!("kubectl get secrets -n {}", namespace);
            let finding = Finding::new(Layer::Config, cause, next);
            return Ok(Some(finding.with(format!("spec.tls.secretName: {secret}"))));
        }
    }
    Ok(None)
}

fn not_served(reader: &Reader<'_>, ingress: &Value) -> Outcome {
    let is_ours = is_built_in(reader, ingress).unwrap_or(false);
    let down = match is_ours {
        true => node::component_down_anywhere(reader, &["ingress"]),
        false => Ok(None),
    };
    if matches!(down, Ok(Some(_))) || !addresses(ingress).is_empty() {
        reader.note(format!("served at {}", join(addresses(ingress))));
        return down;
    }
    let (why, next) = if is_ours {
        let conflict = reader.event(ingress, &["PortConflict"]);
        let detail = conflict.map(|event| format!(": {}", event.text("message")));
        let why = format!("{NOT_LISTENING}{}", detail.unwrap_or_default());
        (why, "sudo sampan status   # on a server")
    } else {
        let class = class_name(ingress);
        let why = format!("the controller of its class {class} has not taken it");
        (why, "kubectl get ingressclasses")
    };
    let cause = format!("Ingress {} has no address: {why}", ingress.name());
    let finding = Finding::new(Layer::Ingress, cause, next).grace(QUICK_SECONDS);
    Ok(Some(finding.with("status.loadBalancer is empty")))
}
