//! Writes the IngressRoutes of a router, one for each entry point, since each may add middlewares of its own.

use sampan_types::keys;
use serde_json::{Value, json};

use super::labels::{self, Labels, Section};
use super::middlewares::{self, Converter};
use super::proxy::{EntryPoint, Proxy, is_proxy};
use crate::convert::context::{NamedService, compact};
use crate::convert::workload::{Draft, draft_of};
use crate::convert::{names, ports};

/// The options of a router that are carried out, besides `tls.domains`.
const OPTIONS: [&str; 9] = [
    "entrypoints",
    "middlewares",
    "priority",
    "rule",
    "rulesyntax",
    "service",
    "tls",
    "tls.options",
    "tls.passthrough",
];
/// The name of a Service that never exists, so that its route answers 503.
const NO_SERVICE: &str = "unknown--service";

/// Adds a router's objects to the workload behind it. Returns them if there is none.
pub(super) fn add(
    router: &Section,
    proxy: &Proxy,
    middlewares: &mut Converter,
    drafts: &mut [Draft],
) -> Vec<Value> {
    let target = target(router, middlewares.labels);
    let is_internal = router
        .get("service")
        .is_some_and(|name| name.ends_with("@internal"));
    if is_proxy(target.map_or(router.service, |(service, _)| service).spec)
        && (is_internal || target.is_some())
    {
        router.warn("rule", "ignored: this router leads to Traefik itself");
        return Vec::new();
    }
    if !check(router) {
        return Vec::new();
    }

    let backend =
        target.and_then(|(service, section)| backend(router.protocol, service, section, drafts));
    let backend = backend.unwrap_or_else(|| {
        router.warn(
            "service",
            "the route answers 503: its service or port is unknown; set loadbalancer.server.port",
        );
        json!({"name": NO_SERVICE, "port": 80})
    });
    let mut objects = Vec::new();
    let mut urls = Vec::new();
    for entry_point in entry_points(router, proxy) {
        let mut route = route(router, proxy, &backend);
        route["middlewares"] = middlewares.of_route(router, &entry_point, drafts);
        objects.push(object(router, &entry_point, route));
        urls.extend(urls_of(router, &entry_point));
    }

    let Some(draft) = target.and_then(|(service, _)| draft_of(drafts, service.name)) else {
        return objects;
    };
    for mut object in objects {
        object["metadata"]["labels"][keys::COMPOSE_SERVICE] = json!(draft.group.name);
        draft.supporting.push(object);
    }
    draft.urls.extend(urls);
    Vec::new()
}

/// Reports the options that are not carried out, and returns whether the router can be served.
fn check(router: &Section) -> bool {
    for option in router.options.keys() {
        if option == "tls.certresolver" {
            router.warn(option, "the cluster issues the certificate; a public name needs `acmeEmail` in the ingress's settings");
        } else if option.starts_with("observability.") {
            router.warn(option, "ignored: the ingress has its own logs and metrics");
        } else if !OPTIONS.contains(&option.as_str()) && !option.starts_with("tls.domains[") {
            router.refuse(option, "not supported, and it may restrict access");
        }
    }
    if router.protocol != "udp" && router.get("rule").is_none() {
        router.warn("rule", "ignored: this router has no rule");
        return false;
    }
    if router.protocol == "http" && !router.rule_has(&["host("]) {
        router.warn(
            "rule",
            "it names no host, so it also competes with the routes of other apps",
        );
    }
    true
}

/// Returns the Compose service behind a router, and the labels of Traefik's service if there are any.
fn target<'s, 'a>(
    router: &Section<'a>,
    labels: &'s Labels<'a>,
) -> Option<(NamedService<'a>, Option<&'s Section<'a>>)> {
    let owner = router.service;
    if let Some(name) = router.get("service") {
        let section = labels.find(router.protocol, "services", name);
        let implicit = format!("{}-{}", owner.name, owner.context.project.name).replace('_', "-");
        let own = (labels::local_name(name) == implicit).then_some((owner, None));
        return section
            .map(|section| (section.service, Some(section)))
            .or(own);
    }

    let is_own = |section: &&Section| {
        section.protocol == router.protocol && section.service.name == owner.name
    };
    let mut sections = labels.all("services").filter(is_own);
    let first = sections.next();
    sections.next().is_none().then_some((owner, first))
}

/// Opens the service's port to the ingress, and returns the entry of a route's `services`.
pub(super) fn backend(
    protocol: &str,
    service: NamedService,
    section: Option<&Section>,
    drafts: &mut [Draft],
) -> Option<Value> {
    // Traefik takes the lowest port that the container exposes.
    let mut port = ports::listening(service)
        .into_iter()
        .flatten()
        .min()
        .filter(|_| protocol != "udp");
    let mut backend = json!({});
    for (option, label) in section.iter().flat_map(|section| &section.options) {
        let key = ["labels", label.key];
        match option.trim_start_matches("loadbalancer.") {
            "server.port" => port = label.value.trim().parse().ok(),
            "server.scheme" => backend["scheme"] = json!(label.value),
            "passhostheader" => backend["passHostHeader"] = json!(labels::is_true(label.value)),
            "sticky" | "sticky.cookie" => {
                backend["sticky"]["cookie"]["path"] =
                    json!(labels::is_true(label.value).then_some("/"));
            }
            path if path.starts_with("sticky.cookie.") => {
                middlewares::set(&mut backend, path, label.value)
            }
            path if [
                "healthcheck.",
                "responseforwarding.",
                "serverstransport",
                "strategy",
                "server.weight",
            ]
            .iter()
            .any(|prefix| path.starts_with(prefix)) =>
            {
                service.warn(
                    &key,
                    "ignored: the ingress connects to every healthy Pod, with its own defaults",
                );
            }
            _ => service.refuse(&key, "not supported"),
        }
    }

    let port = port.filter(|port| *port != 0)?;
    let transport = if protocol == "udp" { "UDP" } else { "TCP" };
    backend["name"] = json!(draft_of(drafts, service.name)?.route_to(transport, port));
    backend["port"] = json!(port);
    Some(backend)
}

fn has_tls(router: &Section) -> bool {
    router
        .get("tls")
        .is_some_and(|value| value.is_empty() || labels::is_true(value))
        || router
            .options
            .keys()
            .any(|option| option.starts_with("tls."))
}

fn entry_points(router: &Section, proxy: &Proxy) -> Vec<EntryPoint> {
    let mut entry_points = proxy.entry_points(router);
    if router.protocol != "http" {
        // What an entry point adds concerns only HTTP.
        entry_points = entry_points
            .into_iter()
            .map(|own| EntryPoint {
                name: own.name,
                ..EntryPoint::default()
            })
            .collect();
    } else if let Some(secure) = entry_points.iter().find(|own| own.name == "websecure") {
        // A trusted proxy's HTTPS request is not redirected, so it must meet the same middlewares.
        let redirection = proxy.redirection().map(|mut plain| {
            plain.middlewares.extend(secure.middlewares.clone());
            plain
        });
        if has_tls(router) || redirection.is_some() {
            entry_points.retain(|entry_point| entry_point.name != "web");
        }
        entry_points.extend(redirection);
    }
    entry_points.sort_by(|first, second| first.name.cmp(&second.name));
    entry_points.dedup();

    for EntryPoint { name, .. } in &entry_points {
        if name != "web" && name != "websecure" {
            router.warn("entrypoints", format!("it is served on the entry point {name} only once the ingress's settings define that"));
        }
    }
    entry_points
}

fn route(router: &Section, proxy: &Proxy, backend: &Value) -> Value {
    let priority = router.get("priority").map(str::parse::<i64>);
    if matches!(priority, Some(Err(_))) {
        router.refuse("priority", "expected a whole number");
    }
    let is_http = router.protocol == "http";
    json!({
        "kind": is_http.then_some("Rule"),
        "match": router.get("rule"),
        "priority": priority.and_then(Result::ok),
        "syntax": router.get("rulesyntax").or((is_http && proxy.has_v2_rules()).then_some("v2")),
        "services": [backend],
    })
}

fn object(router: &Section, entry_point: &EntryPoint, route: Value) -> Value {
    let context = router.service.context;
    let name = format!(
        "{}--{}",
        names::label(&router.name),
        names::label(&entry_point.name)
    );
    let mut object = context.object(&router.object_kind("IngressRoute"), &name);
    let is_secure = (has_tls(router) || entry_point.has_tls) && !entry_point.redirects;
    let tls = is_secure.then(|| tls(router, entry_point));
    object["spec"] =
        compact(json!({"entryPoints": [entry_point.name], "routes": [route], "tls": tls}));

    let has_variable = router
        .options
        .get("rule")
        .is_some_and(|label| router.service.has_variable(&["labels", label.key]));
    if has_variable && router.rule_has(&["header", "query"]) {
        context.mark_confidential(&object);
    }
    object
}

fn tls(router: &Section, entry_point: &EntryPoint) -> Value {
    let options = router
        .get("tls.options")
        .or(entry_point.tls_options.as_deref());
    let options = options
        .filter(|name| *name != "default")
        .map(|name| names::label(&name.replace('@', "-")));
    if let Some(name) = &options {
        router.warn(
            "tls.options",
            format!("the route answers 503 until you create the TLSOption {name}"),
        );
    }
    let prefixes = router
        .options
        .keys()
        .filter_map(|option| option.strip_suffix(".main"));
    let domains = prefixes.map(|prefix| {
        json!({"main": router.get(&format!("{prefix}.main")), "sans": router.list(&format!("{prefix}.sans"))})
    });
    json!({
        "options": {"name": options},
        "domains": Value::from_iter(domains),
        "passthrough": router.get("tls.passthrough").map(labels::is_true),
    })
}

fn urls_of(router: &Section, entry_point: &EntryPoint) -> Vec<String> {
    let scheme = match entry_point.name.as_str() {
        "web" if !entry_point.redirects => "http",
        "websecure" => "https",
        _ => return Vec::new(),
    };
    let arguments = router
        .get("rule")
        .unwrap_or_default()
        .split("Host(`")
        .skip(1);
    let hosts = arguments
        .filter_map(|rest| rest.split('`').next())
        .filter(|host| names::is_host_name(host));
    hosts.map(|host| format!("{scheme}://{host}")).collect()
}
