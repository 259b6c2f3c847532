//! Ingresses, IngressRoutes and Gateway routes, reduced to hosts, paths, listeners and backends.

use std::net::IpAddr;

use sampan_message::command;
use sampan_types::keys;
use serde_json::{Value, json};

use super::entry_points::relocate;
use super::{gateway, policy, service};
use crate::json::{Json, join, plain};
use crate::kind::Kind;
use crate::reader::{MissingFact, Outcome, Reader};
use crate::report::{Finding, Layer};
use crate::url::{Url, default_port};

const TRAEFIK_ROUTER: &str = "traefik.ingress.kubernetes.io/router.";

#[derive(Debug, Clone, Default)]
pub(super) struct Route {
    /// A name, a wildcard, or empty for any host.
    pub(super) host: String,
    pub(super) path: String,
    path_match: PathMatch,
    /// It also depends on what is not modelled here, such as a header or a regular expression.
    pub(super) is_conditional: bool,
    pub(super) is_fallback: bool,
    /// The listener that a browser is meant to use.
    pub(super) port: u16,
    pub(super) is_tls: bool,
    pub(super) is_http: bool,
    /// A router or a tunnel offers this port under another number, which its redirects name.
    pub(super) is_forwarded: bool,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) backends: Vec<Backend>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum PathMatch {
    Exact,
    /// A prefix of whole path elements.
    #[default]
    Elements,
    Prefix,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) namespace: String,
    pub(super) name: String,
    /// A number or a name.
    port: Value,
}

pub(super) fn covers(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix('*') {
        Some(suffix) => host.find('.').is_some_and(|dot| host[dot..] == *suffix),
        None => pattern.eq_ignore_ascii_case(host),
    }
}

impl Route {
    fn standard(host: &str, is_tls: bool, addresses: &[IpAddr]) -> Self {
        Self {
            host: host.to_ascii_lowercase(),
            path: "/".to_owned(),
            port: default_port(is_tls),
            is_tls,
            is_http: true,
            addresses: addresses.to_vec(),
            ..Self::default()
        }
    }

    /// The port of a Service or a Pod.
    pub(super) fn direct(port: u16, is_tls: bool, is_http: bool, addresses: Vec<IpAddr>) -> Self {
        Self {
            port,
            is_http,
            addresses,
            ..Self::standard("", is_tls, &[])
        }
    }

    /// For a sentence.
    pub(super) fn pattern(&self) -> String {
        let exactly = if self.path_match == PathMatch::Exact {
            "exactly "
        } else {
            ""
        };
        format!("{exactly}{} on port {}", self.path, self.port)
    }

    /// Of a regular expression, the literal start counts.
    fn with_path(mut self, path: &str, path_match: PathMatch) -> Self {
        let path = path.trim_start_matches('^');
        let literal = path
            .split(['(', '[', '*', '+', '?', '$', '|', '\\', '{'])
            .next()
            .unwrap_or(path);
        let is_pattern = literal != path;
        self.is_conditional |= is_pattern;
        self.path_match = if is_pattern {
            PathMatch::Prefix
        } else {
            path_match
        };
        if literal.starts_with('/') {
            self.path = literal.trim_end_matches('.').to_owned();
        }
        self
    }

    pub(super) fn serves_host(&self, host: &str) -> bool {
        self.host.is_empty() || covers(&self.host, host)
    }

    /// Among the routes that match a URL, the largest wins. Ports 80 and 443 count as one listener.
    pub(super) fn rank(&self, url: &Url) -> Option<impl Ord + use<>> {
        let is_standard = |port| [80, 443].contains(&port);
        let rest = url.path.strip_prefix(self.path.trim_end_matches('/'));
        let has_path = match self.path_match {
            PathMatch::Exact => url.path == self.path,
            PathMatch::Elements => {
                rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            PathMatch::Prefix => url.path.starts_with(&self.path),
        };
        let has_port = self.port == url.port || (is_standard(self.port) && is_standard(url.port));
        let host = (
            !self.is_fallback,
            !self.host.is_empty(),
            !self.host.starts_with('*'),
        );
        let tie_break = (
            self.port == url.port,
            self.path_match == PathMatch::Exact,
            !self.is_conditional,
        );
        (self.serves_host(&url.host) && has_path && has_port).then_some((
            host,
            self.path.len(),
            tie_break,
        ))
    }

    pub(super) fn url(&self, address: IpAddr) -> Url {
        let host = match self.host.as_str() {
            "" => address.to_string(),
            host => host.replace('*', "sampan-why"),
        };
        Url {
            is_tls: self.is_tls,
            host,
            port: self.port,
            path: self.path.clone(),
        }
    }
}

/// All routes of an object, or the one that serves the URL under diagnosis.
pub(super) fn of(
    reader: &Reader<'_>,
    kind: Kind,
    object: &Value,
) -> Result<Vec<Route>, MissingFact> {
    let all = match kind {
        Kind::Ingress => relocate(reader, kind, object, of_ingress(object))?,
        Kind::IngressRoute => relocate(
            reader,
            kind,
            object,
            of_ingress_route(object, &ingress_nodes(reader)),
        )?,
        _ => of_gateway_route(reader, kind, object)?,
    };
    let best = reader.url.and_then(|url| {
        all.iter()
            .filter(|one| one.rank(url).is_some())
            .max_by_key(|one| one.rank(url))
    });
    Ok(match best {
        Some(best) => vec![best.clone()],
        None => all,
    })
}

/// The hosts of an Ingress or IngressRoute.
pub(super) fn hosts(kind: Kind, object: &Value) -> Vec<String> {
    let all = if kind == Kind::Ingress {
        of_ingress(object)
    } else {
        of_ingress_route(object, &[])
    };
    all.into_iter().map(|route| route.host).collect()
}

pub(super) fn parse_addresses<'a>(
    entries: impl IntoIterator<Item = &'a Value>,
    key: &str,
) -> Vec<IpAddr> {
    entries
        .into_iter()
        .filter_map(|one| one.text(key).parse().ok())
        .collect()
}

/// The addresses at which the built-in ingress listens.
pub(super) fn ingress_nodes(reader: &Reader<'_>) -> Vec<IpAddr> {
    let listens = |node: &&Value| {
        node.is_ready()
            && node
                .annotation(keys::INGRESS_PORTS)
                .is_some_and(|ports| !ports.is_empty())
    };
    let nodes = reader.list_detail(Kind::Node, "").iter().filter(listens);
    let addresses = nodes.flat_map(|node| node.list("status.addresses"));
    parse_addresses(
        addresses.filter(|one| one["type"] == "InternalIP"),
        "address",
    )
}

fn of_ingress(ingress: &Value) -> Vec<Route> {
    let addresses = parse_addresses(ingress.list("status.loadBalancer.ingress"), "ip");
    let router = |key: &str| {
        ingress
            .annotation(&format!("{TRAEFIK_ROUTER}{key}"))
            .unwrap_or_default()
    };
    let is_tls = |host: &str| {
        let names = |tls: &Value| {
            tls.list("hosts").is_empty()
                || tls
                    .list("hosts")
                    .iter()
                    .any(|one| covers(&plain(one), host))
        };
        match router("entrypoints").trim() {
            "web" => false,
            "websecure" => true,
            _ => router("tls") == "true" || ingress.list("spec.tls").iter().any(names),
        }
    };
    let route = |host: &str, service: &Value| {
        let backend = service.is_object().then(|| Backend {
            namespace: ingress.namespace().to_owned(),
            name: service.text("name").to_owned(),
            port: service
                .at(if service.has("port.name") {
                    "port.name"
                } else {
                    "port.number"
                })
                .clone(),
        });
        Route {
            backends: Vec::from_iter(backend),
            ..Route::standard(host, is_tls(host), &addresses)
        }
    };
    let mut all = Vec::new();
    for rule in ingress.list("spec.rules") {
        for path in rule.list("http.paths") {
            let path_match = match path.text("pathType") {
                "Exact" => PathMatch::Exact,
                "Prefix" => PathMatch::Elements,
                _ => PathMatch::Prefix,
            };
            all.push(
                route(rule.text("host"), path.at("backend.service"))
                    .with_path(path.text("path"), path_match),
            );
        }
    }
    if ingress.has("spec.defaultBackend") {
        all.push(Route {
            is_fallback: true,
            ..route("", ingress.at("spec.defaultBackend.service"))
        });
    }
    all
}

/// The arguments of each call of a matcher in a Traefik rule, such as `Host`.
fn arguments<'a>(rule: &'a str, matcher: &str) -> Vec<&'a str> {
    let calls = rule
        .split(&format!("{matcher}("))
        .skip(1)
        .collect::<Vec<_>>()
        .into_iter();
    calls
        .flat_map(|call| {
            call.split(')')
                .next()
                .unwrap_or(call)
                .split(['`', '"'])
                .skip(1)
                .step_by(2)
        })
        .collect()
}

fn of_ingress_route(object: &Value, addresses: &[IpAddr]) -> Vec<Route> {
    let is_tls = object.has("spec.tls") || object.at("spec.entryPoints") == &json!(["websecure"]);
    let mut all = Vec::new();
    for entry in object.list("spec.routes") {
        let rule = entry.text("match");
        let services = entry
            .list("services")
            .iter()
            .filter(|one| ["", "Service"].contains(&one.text("kind")));
        let backends: Vec<Backend> = services.map(|one| backend(one, object)).collect();
        let exact = arguments(rule, "Path")
            .into_iter()
            .map(|path| (path, PathMatch::Exact));
        let prefixes = arguments(rule, "PathPrefix")
            .into_iter()
            .map(|path| (path, PathMatch::Prefix));
        let (mut hosts, mut paths) = (
            arguments(rule, "Host"),
            Vec::from_iter(exact.chain(prefixes)),
        );
        let is_negated = rule.contains('!');
        let is_conditional = is_negated
            || ["Regexp", "Header", "Query", "Method", "ClientIP"]
                .iter()
                .any(|one| rule.contains(one));
        if hosts.is_empty() {
            hosts.push("");
        }
        if paths.is_empty() || is_negated {
            paths = vec![("/", PathMatch::Prefix)];
        }
        for host in hosts {
            for (path, path_match) in &paths {
                let route = Route {
                    is_conditional,
                    backends: backends.clone(),
                    ..Route::standard(host, is_tls, addresses)
                };
                all.push(route.with_path(path, *path_match));
            }
        }
    }
    all
}

fn backend(reference: &Value, route: &Value) -> Backend {
    Backend {
        namespace: gateway::namespace_of(reference, route).to_owned(),
        name: reference.text("name").to_owned(),
        port: reference["port"].clone(),
    }
}

/// A route without backends for each TCP listener.
pub(super) fn of_listener(gateway: &Value, listener: &Value) -> Option<Route> {
    let protocol = listener.text("protocol");
    let addresses = parse_addresses(gateway.list("status.addresses"), "value");
    let route = Route {
        port: listener.int("port").try_into().ok()?,
        is_http: protocol.starts_with("HTTP"),
        ..Route::standard(
            listener.text("hostname"),
            ["HTTPS", "TLS"].contains(&protocol),
            &addresses,
        )
    };
    (protocol != "UDP").then_some(route)
}

fn of_gateway_route(
    reader: &Reader<'_>,
    kind: Kind,
    object: &Value,
) -> Result<Vec<Route>, MissingFact> {
    let mut listeners = Vec::new();
    for parent in object.list("spec.parentRefs") {
        let gateway = reader.get(
            Kind::Gateway,
            gateway::namespace_of(parent, object),
            parent.text("name"),
        )?;
        let gateway = gateway.unwrap_or(&Value::Null);
        let agrees = |listener: &&Value| {
            [("sectionName", "name"), ("port", "port")]
                .iter()
                .all(|(own, other)| !parent.has(own) || parent[*own] == listener[*other])
        };
        let named = gateway.list("spec.listeners").iter().filter(agrees);
        let named = named.filter_map(|listener| of_listener(gateway, listener));
        listeners.extend(relocate(reader, Kind::Gateway, gateway, named.collect())?);
    }
    listeners.retain(|listener| listener.is_http == (kind != Kind::TLSRoute));
    let hosts: Vec<String> = object.list("spec.hostnames").iter().map(plain).collect();
    let mut bases = if hosts.is_empty() {
        listeners.clone()
    } else {
        Vec::new()
    };
    for host in hosts {
        let fits = |one: &&Route| {
            one.host.is_empty()
                || one.host == host
                || one
                    .host
                    .strip_prefix('*')
                    .is_some_and(|suffix| host.ends_with(suffix))
        };
        let count = bases.len();
        bases.extend(listeners.iter().filter(fits).map(|one| Route {
            host: host.clone(),
            ..one.clone()
        }));
        if bases.len() == count {
            bases.push(Route::standard(&host, false, &[]));
        }
    }
    if bases.is_empty() {
        bases.push(Route::standard("", false, &[]));
    }
    let mut all = Vec::new();
    for rule in object.list("spec.rules") {
        let references = rule
            .list("backendRefs")
            .iter()
            .filter(|one| ["", "Service"].contains(&one.text("kind")) && one["weight"] != 0);
        let backends: Vec<Backend> = references.map(|one| backend(one, object)).collect();
        let matches = rule.list("matches");
        for one in matches
            .iter()
            .chain(matches.is_empty().then_some(&Value::Null))
        {
            let path_match = if one.text("path.type") == "Exact" {
                PathMatch::Exact
            } else {
                PathMatch::Elements
            };
            all.extend(bases.iter().map(|base| {
                let route = Route {
                    is_http: kind == Kind::HTTPRoute,
                    is_conditional: ["headers", "queryParams", "method"]
                        .iter()
                        .any(|key| one.has(key)),
                    backends: backends.clone(),
                    ..base.clone()
                };
                route.with_path(one.text("path.value"), path_match)
            }));
        }
    }
    Ok(all)
}

impl Backend {
    fn uses(&self, port: &Value) -> bool {
        let wanted = plain(&self.port);
        service::protocol(port) == "TCP"
            && (plain(&port["port"]) == wanted || port.text("name") == wanted)
    }
}

/// The backends whose Services exist.
fn resolved<'r, 'a>(
    reader: &Reader<'a>,
    routes: &'r [Route],
) -> Result<Vec<(&'r Backend, &'a Value)>, MissingFact> {
    let mut backends: Vec<&Backend> = Vec::new();
    for backend in routes.iter().flat_map(|route| &route.backends) {
        if !backends.contains(&backend) {
            backends.push(backend);
        }
    }
    // All are requested before the first that is missing ends the rule.
    let found = backends
        .iter()
        .map(|one| reader.get(Kind::Service, &one.namespace, &one.name));
    let found: Vec<_> = found.collect();
    let mut all = Vec::new();
    for (backend, service) in backends.into_iter().zip(found) {
        all.extend(service?.map(|service| (backend, service)));
    }
    Ok(all)
}

/// The Services that exist, each with only the port that the route uses.
pub(super) fn services(reader: &Reader<'_>, routes: &[Route]) -> Result<Vec<Value>, MissingFact> {
    let all = resolved(reader, routes)?.into_iter();
    Ok(all
        .map(|(backend, service)| service::narrowed(service, |port| backend.uses(port)))
        .collect())
}

/// The Service of a route that has no other backend.
pub(super) fn only_service(reader: &Reader<'_>, kind: Kind, object: &Value) -> Option<Value> {
    let routes = of(reader, kind, object).ok()?;
    let mut backends = routes.iter().flat_map(|route| &route.backends);
    let first = backends.next()?;
    backends.all(|other| other == first).then_some(())?;
    services(reader, &routes).ok()?.pop()
}

/// A finding if the Service that a route leads to is known not to exist.
pub(super) fn missing_service(
    reader: &Reader<'_>,
    kind: Kind,
    route: &Value,
    (namespace, name): (&str, &str),
) -> Option<Finding> {
    let service = reader.get(Kind::Service, namespace, name).ok()?;
    service.is_none().then_some(())?;
    let hint = reader.elsewhere(Kind::Service, namespace, name);
    let route = route.name();
    let cause = format!("{kind} {route} routes to Service {name}, which does not exist{hint}");
    let next = command!("kubectl get services -n {}", namespace);
    let others = reader.list_detail(Kind::Service, namespace).iter();
    let evidence = format!("Services in {namespace}: {}", join(others.map(Json::name)));
    Some(Finding::new(Layer::Ingress, cause, next).with(evidence))
}

/// A backend that is stopped on purpose hides no broken one.
pub(super) fn broken_backend(reader: &Reader<'_>, kind: Kind, object: &Value) -> Outcome {
    let routes = of(reader, kind, object)?;
    let all = resolved(reader, &routes)?.into_iter();
    let findings = all.filter_map(|(backend, service)| {
        let used = service::narrowed(service, |port| backend.uses(port));
        if used.list("spec.ports").is_empty() && !service.has("spec.externalName") {
            return Some(service::unmatched_port(service, &plain(&backend.port)));
        }
        reader.follow(Kind::Service, service::BACKENDS, &used)
    });
    Ok(findings.min_by_key(|finding| finding.listing.is_intended))
}

pub(super) fn blocked(
    reader: &Reader<'_>,
    kind: Kind,
    object: &Value,
    is_built_in: bool,
) -> Outcome {
    for service in services(reader, &of(reader, kind, object)?)? {
        let finding = match service.list("spec.ports") {
            [port] if is_built_in => policy::ingress_blocked(reader, &service, port)?,
            _ => policy::service_blocked(reader, &service)?,
        };
        if finding.is_some() {
            return Ok(finding);
        }
    }
    Ok(None)
}
