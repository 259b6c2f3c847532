//! An Ingress: what it refers to, who serves it, and the Services behind it.

use serde_json::Value;

use super::{finalizers, kubectl, node, policy, service};
use crate::json::{Json, event_time, join, plain};
use crate::kind::Kind;
use crate::reader::{Need, Outcome, Reader, Rule, Unseen};
use crate::report::{Finding, Layer};

const CONTROLLER: &str = "sampan.io/ingress";
/// The built-in ingress serves these unless an IngressClass of that name says otherwise.
const BUILT_IN_CLASSES: [&str; 2] = ["sampan", "traefik"];

pub(super) const RULES: &[Rule] = &[
    (Layer::Controller, |_, ingress| {
        finalizers(Kind::Ingress, ingress)
    }),
    (Layer::Ingress, missing_backend),
    (Layer::Ingress, missing_class),
    (Layer::Config, missing_secret),
    (Layer::Ingress, rejected),
    (Layer::None, broken_backend),
    (Layer::Policy, blocked),
    (Layer::Ingress, not_served),
];

fn backends(ingress: &Value) -> impl Iterator<Item = &Value> {
    let paths = ingress
        .list("spec.rules")
        .iter()
        .flat_map(|rule| rule.list("http.paths"));
    let all = paths.map(|path| path.at("backend.service"));
    all.chain([ingress.at("spec.defaultBackend.service")])
        .filter(|one| one.is_object())
}

fn service_of<'a>(
    reader: &Reader<'a>,
    ingress: &Value,
    backend: &Value,
) -> Result<Option<&'a Value>, Unseen> {
    reader.get(Kind::Service, ingress.namespace(), backend.text("name"))
}

fn port_of<'a>(service: &'a Value, backend: &Value) -> Option<&'a Value> {
    let mut ports = service
        .list("spec.ports")
        .iter()
        .filter(|port| service::protocol(port) == "TCP");
    ports.find(|port| match backend.text("port.name") {
        "" => port.int("port") == backend.int("port.number"),
        name => port["name"] == name,
    })
}

/// The Service with only the port that the backend uses.
fn narrowed(service: &Value, backend: &Value) -> Value {
    let mut narrowed = service.clone();
    if let Some(port) = port_of(service, backend) {
        narrowed["spec"]["ports"] = vec![port.clone()].into();
    }
    narrowed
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

fn is_built_in(reader: &Reader<'_>, ingress: &Value) -> Result<bool, Unseen> {
    let name = class_name(ingress);
    let is_meant = |class: &&Value| match name {
        "" => class.annotation("ingressclass.kubernetes.io/is-default-class") == Some("true"),
        name => class.name() == name,
    };
    Ok(
        match reader.list(Kind::IngressClass, "")?.iter().find(is_meant) {
            Some(class) => class.text("spec.controller") == CONTROLLER,
            None => BUILT_IN_CLASSES.contains(&name),
        },
    )
}

fn missing_backend(reader: &Reader<'_>, ingress: &Value) -> Outcome {
    let (name, namespace) = (ingress.name(), ingress.namespace());
    for backend in backends(ingress) {
        let target = backend.text("name");
        let (cause, evidence) = match service_of(reader, ingress, backend)? {
            None => (
                format!("Ingress {name} routes to Service {target}, which does not exist"),
                format!(
                    "Services in {namespace}: {}",
                    join(
                        reader
                            .list_detail(Kind::Service, namespace)
                            .iter()
                            .map(Json::name)
                    )
                ),
            ),
            Some(service) if service.text("spec.type") == "ExternalName" => {
                if !is_built_in(reader, ingress)? {
                    continue;
                }
                (
                    format!(
                        "Ingress {name} routes to Service {target}, but an ExternalName Service cannot be a backend"
                    ),
                    format!("externalName: {}", service.text("spec.externalName")),
                )
            }
            Some(service) if port_of(service, backend).is_none() => {
                let wanted = backend["port"]
                    .as_object()
                    .and_then(|port| port.values().next())
                    .map(plain);
                (
                    format!(
                        "Ingress {name} routes to port {} of Service {target}, which has no such port",
                        wanted.unwrap_or_default()
                    ),
                    format!(
                        "ports of the Service: {}",
                        join(service.list("spec.ports").iter().map(|port| format!(
                            "{} {}",
                            port.int("port"),
                            port.text("name")
                        )))
                    ),
                )
            }
            Some(_) => continue,
        };
        let finding = Finding::new(
            Layer::Ingress,
            cause,
            format!("kubectl get services -n {namespace}"),
        );
        return Ok(Some(finding.with(evidence)));
    }
    Ok(None)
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
            let cause = format!("The TLS Secret {secret} of Ingress {name} does not exist");
            let finding = Finding::new(
                Layer::Config,
                cause,
                format!("kubectl get secrets -n {namespace}"),
            );
            return Ok(Some(finding.with(format!("spec.tls.secretName: {secret}"))));
        }
    }
    Ok(None)
}

/// When a client last wrote an object, apart from its status.
fn changed_at(object: &Value) -> Option<i64> {
    let writes = object
        .list("metadata.managedFields")
        .iter()
        .filter(|one| !one.has("subresource"));
    writes.filter_map(|one| one.time("time")).max()
}

/// Events outlive their cause, so one counts only if neither the Ingress nor what the event names has changed since.
fn is_current(reader: &Reader<'_>, ingress: &Value, event: &Value) -> bool {
    let (time, message) = (Some(event_time(event)), event.text("message"));
    let named = |key| reader.lookup(key, Need::Detail);
    changed_at(ingress) <= time
        && match event.text("reason") {
            "InvalidAnnotation" | "InvalidPath" => true,
            "InvalidSecret" => {
                let name = message.split(' ').nth(1).unwrap_or_default();
                match named((Kind::Secret, ingress.namespace(), name)) {
                    Ok(Some(secret)) => {
                        !message.contains("does not exist") && changed_at(secret) <= time
                    }
                    Ok(None) => true,
                    Err(Unseen) => false,
                }
            }
            "RouteConflict" => {
                let key = message
                    .rsplit(' ')
                    .next()
                    .and_then(|key| key.split_once('/'));
                let holder = key
                    .and_then(|(namespace, name)| named((Kind::Ingress, namespace, name)).ok()?);
                holder.is_some_and(|holder| changed_at(holder) <= time)
            }
            _ => false,
        }
}

fn rejected(reader: &Reader<'_>, ingress: &Value) -> Outcome {
    let event = reader
        .events(ingress)
        .into_iter()
        .find(|event| is_current(reader, ingress, event));
    Ok(event.map(|event| {
        let layer = if event["reason"] == "InvalidSecret" {
            Layer::Config
        } else {
            Layer::Ingress
        };
        let cause = format!(
            "Ingress {} is not served as written: {}",
            ingress.name(),
            event.text("message")
        );
        Finding::new(layer, cause, kubectl("describe", Kind::Ingress, ingress)).event(Some(event))
    }))
}

fn broken_backend(reader: &Reader<'_>, ingress: &Value) -> Outcome {
    Ok(backends(ingress).find_map(|backend| {
        let service = service_of(reader, ingress, backend).ok()??;
        reader.follow(
            Kind::Service,
            service::BACKENDS,
            &narrowed(service, backend),
        )
    }))
}

fn blocked(reader: &Reader<'_>, ingress: &Value) -> Outcome {
    for backend in backends(ingress) {
        let service = service_of(reader, ingress, backend)?;
        let Some((service, port)) = service.and_then(|one| Some((one, port_of(one, backend)?)))
        else {
            continue;
        };
        let finding = match is_built_in(reader, ingress)? {
            true => policy::ingress_blocked(reader, service, port)?,
            false => policy::service_blocked(reader, &narrowed(service, backend))?,
        };
        if finding.is_some() {
            return Ok(finding);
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
    let (why, next) = match is_ours {
        true => (
            "the built-in ingress listens on no node; it is disabled, or ports 80 and 443 are taken".to_owned(),
            "sudo sampan status   # on a server",
        ),
        false => (format!("the controller of its class {} has not taken it", class_name(ingress)), "kubectl get ingressclasses"),
    };
    let finding = Finding::new(
        Layer::Ingress,
        format!("Ingress {} has no address: {why}", ingress.name()),
        next,
    );
    Ok(Some(finding.with("status.loadBalancer is empty")))
}
