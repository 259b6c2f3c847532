//! Ingresses, in our dialect, Traefik's and ingress-nginx's.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressSpec};
use sampan_client::ObjectKey;

use super::annotations::{self, Rule, traefik};
use crate::backends::Transport;
use crate::class::{self, Dialect};
use crate::compile::Compiler;
use crate::fields::{Document, is_name};
use crate::filters::redirect::Redirect;
use crate::filters::respond::Respond;
use crate::filters::{self, Chain, ChainResult, FILTERS};
use crate::matcher::{Matcher, Text};
use crate::path::normalize;
use crate::problem::{Problem, Source};
use crate::proxy::upstream::{Backends, Protocol};
use crate::routes::{Origin, Precedence, Route, Tier};
use crate::traefik::entry_points::{self, Exposure};
use crate::traefik::{middleware, services, tls};

const ACME_CHALLENGES: &str = "/.well-known/acme-challenge/";
const NGINX_READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn compile(compiler: &mut Compiler<'_>) {
    let mut all = compiler.objects.ingresses();
    all.sort_by_key(|ingress| ingress.metadata.creation_timestamp.clone());
    let ours = |ingress: &Arc<Ingress>| {
        let name = class::name_of(ingress);
        let is_charts = name.is_some_and(|name| {
            compiler.chart.ingress_class.as_deref() == Some(name)
                && compiler.classes.get(name).is_none()
        });
        let is_given = |name: &&str| {
            compiler.out.entry_points.classes.contains_key(*name)
                && compiler.classes.get(name).is_none()
        };
        let dialect = compiler
            .classes
            .dialect(name)
            .or(is_charts.then_some(Dialect::Traefik))
            .or(name.filter(is_given).map(Dialect::of_given_class))?;
        Some((
            Arc::clone(ingress),
            dialect,
            annotations::for_proxies(&ingress.metadata),
        ))
    };
    let served: Vec<_> = all.iter().filter_map(ours).collect();
    for ingress in &all {
        let name = ingress
            .spec
            .as_ref()
            .and_then(|spec| spec.ingress_class_name.as_ref());
        let has_address = ingress.status.as_ref().is_some_and(|status| {
            status
                .load_balancer
                .iter()
                .flat_map(|one| &one.ingress)
                .flatten()
                .next()
                .is_some()
        });
        let is_served = || served.iter().any(|(one, ..)| Arc::ptr_eq(one, ingress));
        if let Some(name) =
            name.filter(|name| !has_address && compiler.classes.get(name).is_none() && !is_served())
        {
            compiler.begin(source(ingress));
            compiler.warn(Problem::Class(name.clone()));
        }
    }
    // In ingress-nginx one Ingress with regular expressions makes all paths of its hosts such.
    let mut regex_hosts = BTreeSet::new();
    for (ingress, dialect, annotations) in &served {
        let document = Document::new(annotations);
        if *dialect == Dialect::Nginx
            && uses_regex(&Rule::new(document.root(), *dialect)) == Ok(true)
        {
            regex_hosts.extend(ingress.spec.iter().flat_map(paths).map(|(host, _)| host));
        }
    }
    for (ingress, dialect, annotations) in &served {
        compiler.begin(source(ingress));
        compiler.out.served.push(compiler.source.clone());
        if let Some(spec) = &ingress.spec {
            let document = Document::new(annotations);
            let rule = Rule::new(document.root(), *dialect);
            compile_one(spec, &rule, class::name_of(ingress), &regex_hosts, compiler);
        }
    }
}

pub(crate) fn source(ingress: &Ingress) -> Source {
    Source::new("networking.k8s.io/v1", "Ingress", &ingress.metadata)
}

fn paths(spec: &IngressSpec) -> impl Iterator<Item = (&str, &HTTPIngressPath)> {
    spec.rules.iter().flatten().flat_map(|rule| {
        let host = rule.host.as_deref().unwrap_or_default();
        rule.http
            .iter()
            .flat_map(|http| &http.paths)
            .map(move |path| (host, path))
    })
}

fn hosts(spec: &IngressSpec) -> impl Iterator<Item = &str> {
    spec.rules
        .iter()
        .flatten()
        .filter_map(|rule| rule.host.as_deref())
}

fn has_tls(spec: &IngressSpec, host: &str) -> bool {
    let parent = host.find('.').map(|dot| &host[dot..]);
    let covers =
        |name: &String| name == host || (parent.is_some() && name.strip_prefix('*') == parent);
    let mut entries = spec
        .tls
        .iter()
        .flatten()
        .map(|entry| entry.hosts.as_deref().unwrap_or_default());
    entries.any(|names| names.is_empty() || names.iter().any(covers))
}

fn uses_regex(rule: &Rule<'_>) -> Result<bool, Problem> {
    Ok(rule.unless_traefik("use-regex").is_on()?
        || rule.unless_traefik("rewrite-target").text()?.is_some())
}

/// Our annotation takes the place of Traefik's.
fn entry_point_names(rule: &Rule<'_>) -> Result<Vec<String>, Problem> {
    let traefiks = traefik(rule.annotations, "router.entrypoints").list();
    match rule.entry_points()? {
        own if own.is_empty() => traefiks,
        own => Ok(own),
    }
}

/// What the annotations say of all routes of an Ingress, beside filters.
#[derive(Default)]
struct Options {
    transport: Transport,
    access_log: bool,
    uses_regex: bool,
    aliases: Vec<String>,
    exposure: Exposure,
    priority: Option<i64>,
    /// Traefik's name for how paths match.
    path_matcher: Option<String>,
    middlewares: Vec<String>,
}

impl Options {
    fn read(rule: &Rule<'_>) -> Result<Self, Problem> {
        let timeout = |name| match rule.get(name).duration()? {
            Some(Duration::ZERO) => Err(rule.get(name).invalid("a timeout above zero")),
            given => Ok(given),
        };
        let mut transport = Transport {
            protocol: rule.get("backend-protocol").parse(
                "HTTP, HTTPS, H2C, GRPC or GRPCS",
                |name| {
                    Protocol::parse(if name.eq_ignore_ascii_case("auto_http") {
                        "http"
                    } else {
                        name
                    })
                },
            )?,
            infers_tls: rule.dialect == Dialect::Traefik,
            ..Transport::default()
        };
        let timeouts = &mut transport.timeouts;
        timeouts.connect = timeout("proxy-connect-timeout")?.unwrap_or(timeouts.connect);
        timeouts.send = timeout("proxy-send-timeout")?;
        timeouts.pause = timeout("proxy-read-timeout")?;
        let default = (rule.dialect == Dialect::Nginx).then_some(NGINX_READ_TIMEOUT);
        timeouts.response = timeouts.pause.or(default).unwrap_or(timeouts.response);
        let router = |name| traefik(rule.annotations, name);
        let allows_http = rule
            .annotations
            .get("kubernetes.io/ingress.allow-http")
            .switch()?
            != Some(false);
        let matchers = ["Path", "PathPrefix", "PathRegexp"];
        let is_host =
            |name: &str| is_name(name.strip_prefix("*.").unwrap_or(name)).then(|| name.to_owned());
        Ok(Self {
            transport,
            access_log: rule.get("enable-access-log").is_on()?,
            uses_regex: uses_regex(rule)?,
            aliases: rule
                .unless_traefik("server-alias")
                .each("host names", is_host)?,
            exposure: Exposure {
                entry_points: entry_point_names(rule)?,
                class: String::new(),
                overrides_class: !rule.entry_points()?.is_empty(),
                is_tls_only: router("router.tls").is_on()? || !allows_http,
                tls_option: router("router.tls.options")
                    .text()?
                    .map(|name| tls::Reference::new(name, None)),
                has_tls: false,
                allows_plain_login: rule.get("ssl-redirect").switch()? == Some(false),
            },
            priority: router("router.priority")
                .number()?
                .filter(|priority| *priority != 0),
            path_matcher: router("router.pathmatcher")
                .parse("Path, PathPrefix or PathRegexp", |name| {
                    matchers.contains(&name).then(|| name.to_owned())
                })?,
            middlewares: router("router.middlewares").list()?,
        })
    }
}

/// A route before it is known whether the Ingress as a whole can be served.
struct Draft {
    hosts: Vec<String>,
    route: Route,
    filters: ChainResult,
}

fn compile_one(
    spec: &IngressSpec,
    rule: &Rule<'_>,
    class: Option<&str>,
    regex_hosts: &BTreeSet<&str>,
    compiler: &mut Compiler<'_>,
) {
    if rule.get("canary").is_on() != Ok(false) {
        // Served as an ordinary Ingress, it could take all requests of the one that it is a canary of.
        return compiler.warn(Problem::Ignored(
            "an Ingress with the annotation canary".to_owned(),
        ));
    }
    let (mut options, mut verdict) = match Options::read(rule) {
        Ok(options) => (options, Ok(())),
        // A closed route must still take its requests, or they would go to a more open one.
        Err(problem) => {
            let mut options = Options {
                uses_regex: uses_regex(rule).unwrap_or(true),
                ..Options::default()
            };
            options.exposure.entry_points = entry_point_names(rule).unwrap_or_default();
            (options, Err(problem))
        }
    };
    options.exposure.class = class.unwrap_or(class::NAME).to_owned();
    let origin = compiler.origin(options.access_log);
    let middlewares = options
        .middlewares
        .iter()
        .map(|name| middleware::build(name, None, compiler));
    let middlewares = filters::join(middlewares.collect::<Vec<_>>());
    let uses_regex = options.uses_regex;
    let mut drafts = Vec::new();
    for (host, path) in paths(spec) {
        let rule = Rule {
            host,
            path: Some(path.path.as_deref().unwrap_or("/")),
            has_tls: has_tls(spec, host),
            ..*rule
        };
        options.uses_regex =
            uses_regex || (rule.dialect == Dialect::Nginx && regex_hosts.contains(host));
        drafts.extend(path_draft(path, &rule, &options, &origin, compiler));
    }
    // Beside rules, Traefik ignores a default backend, and ingress-nginx uses it only for their hosts.
    let has_rules = spec.rules.as_ref().is_some_and(|rules| !rules.is_empty());
    if spec.default_backend.is_some() && has_rules && rule.dialect == Dialect::Traefik {
        let what = "a defaultBackend beside rules, in the class traefik,";
        compiler.warn(Problem::Ignored(what.to_owned()));
    } else if let Some(backend) = &spec.default_backend {
        let any_host = (!has_rules || rule.dialect == Dialect::Own).then_some("");
        for host in hosts(spec).chain(any_host) {
            let mut route = Route::new(&origin, Precedence::of(Tier::DefaultBackend, 0));
            // Many charts set a default backend; losing it matters only to an Ingress that has nothing else.
            route.may_lose = has_rules;
            route.claim = "the default backend".to_owned();
            let rule = Rule {
                host,
                has_tls: has_tls(spec, host),
                ..*rule
            };
            drafts.push(draft(route, backend, &rule, &options, compiler));
        }
    }
    if verdict.is_ok() && drafts.iter().all(|draft| draft.filters.is_ok()) && !drafts.is_empty() {
        verdict = annotations::check_unread(rule.annotations, compiler);
    }
    let wanted_class = compiler.chart.ingress_class.as_deref();
    if rule.dialect != Dialect::Nginx
        && !compiler
            .out
            .entry_points
            .classes
            .contains_key(&options.exposure.class)
        && wanted_class.is_some_and(|wanted| wanted != "traefik" && class != Some(wanted))
    {
        verdict = verdict.and(Err(Problem::invalid(
            "class",
            class.unwrap_or_default(),
            "the ingressClass that the HelmChartConfig traefik names",
        )));
    }
    for Draft {
        hosts,
        mut route,
        filters,
    } in drafts
    {
        route.is_host_first = options.priority.is_none();
        if route.precedence.tier == Tier::Challenge {
            for listener in entry_points::challenge_listeners(&options.exposure, compiler) {
                compiler.add(listener, &hosts, route.clone());
            }
            continue;
        }
        let chain = filters::join([
            verdict.clone().map(|()| Chain::new()),
            middlewares.clone(),
            filters,
        ]);
        route.filters = compiler.or_closed(chain);
        options.exposure.has_tls = hosts.iter().any(|host| has_tls(spec, host));
        let plain_beside = entry_points::add(
            &hosts,
            &route,
            &options.exposure,
            rule.dialect != Dialect::Nginx,
            compiler,
        );
        if let Some(listeners) = plain_beside {
            compiler.request_certificate(None, &hosts);
            // Loses to a route that was written for HTTP.
            (route.precedence.tie_break, route.may_lose) = (0, true);
            route.filters = vec![
                Arc::new(Redirect::to_https()),
                Arc::new(Respond(http::StatusCode::NOT_FOUND)),
            ];
            for listener in listeners {
                compiler.add(listener, &hosts, route.clone());
            }
        }
    }
    certificates(spec, compiler);
}

fn draft(
    mut route: Route,
    backend: &IngressBackend,
    rule: &Rule<'_>,
    options: &Options,
    compiler: &mut Compiler<'_>,
) -> Draft {
    let mut parts: Vec<ChainResult> = FILTERS
        .iter()
        .map(|filter| (filter.annotations)(rule, compiler))
        .collect();
    // A broken backend has no endpoints, so its requests get 503 instead of another route.
    let resolved = resolve(backend, &options.transport, compiler);
    if let Some((backends, filters)) = compiler.or_warn(resolved) {
        route.backends = Arc::new(backends);
        parts.push(Ok(filters));
    }
    let aliases = options
        .aliases
        .iter()
        .filter(|_| !rule.host.is_empty())
        .cloned();
    Draft {
        hosts: aliases.chain([rule.host.to_owned()]).collect(),
        route,
        filters: filters::join(parts),
    }
}

fn resolve(
    backend: &IngressBackend,
    transport: &Transport,
    compiler: &mut Compiler<'_>,
) -> Result<(Backends, Chain), Problem> {
    let target = backend.service.as_ref();
    let target = target.ok_or(Problem::Backend(
        "a resource".to_owned(),
        "only Services can",
    ))?;
    let service = compiler.service(&ObjectKey::new(&compiler.namespace, &target.name))?;
    let port = target.port.clone().unwrap_or_default();
    let port = port
        .number
        .map(|number| number.to_string())
        .or(port.name)
        .unwrap_or_default();
    let (backend, filters) = services::annotated(&service, &port, transport, compiler)?;
    Ok((backend.into(), filters))
}

fn path_draft(
    path: &HTTPIngressPath,
    rule: &Rule<'_>,
    options: &Options,
    origin: &Arc<Origin>,
    compiler: &mut Compiler<'_>,
) -> Option<Draft> {
    let text = rule.path.filter(|text| !text.is_empty()).unwrap_or("/");
    let is_challenge = text.starts_with(ACME_CHALLENGES) && !text.contains(['|', '(']);
    let kind = match (path.path_type.as_str(), options.path_matcher.as_deref()) {
        _ if options.uses_regex && !is_challenge => "Regex",
        ("ImplementationSpecific", Some("Path")) => "Exact",
        ("ImplementationSpecific", Some("PathRegexp")) => "PathRegexp",
        ("ImplementationSpecific", _) if text == "/" => "Prefix",
        (given, _) => given,
    };
    let (mut length, mut problem) = (text.len(), None);
    let matcher = if matches!(kind, "Regex" | "PathRegexp") {
        let anchor = if kind == "Regex" { "(?i)^" } else { "" };
        compiler
            .pattern("path", &format!("{anchor}{text}"))
            .map(Text::Matches)
            .unwrap_or_else(|invalid| {
                problem = Some(invalid);
                let literal = text
                    .trim_start_matches('^')
                    .split(|c| r"\.+*?()|[]{}^$".contains(c))
                    .next();
                Text::StartsWith(literal.unwrap_or_default().into())
            })
    } else {
        if text.ends_with('*') {
            compiler.warn(Problem::LiteralStar(text.to_owned()));
        }
        let normal = normalize(text).ok_or_else(|| Problem::Path(text.to_owned()));
        let mut normal = compiler.or_warn(normal)?.into_owned();
        let whole = normal.clone();
        if kind == "Prefix" {
            normal.pop_if(|last| *last == b'/');
        }
        length = normal.len().max(1);
        match kind {
            "Exact" => Text::Equals(normal),
            // Traefik matches by characters, so a Middleware on `/admin` guards `/admin.php` too.
            "Prefix" if options.middlewares.is_empty() || whole.ends_with(b"/") => {
                Text::Elements(normal)
            }
            _ => Text::StartsWith(normal),
        }
    };
    // The length of the rule that Traefik would write for it.
    let host_rule = if rule.host.is_empty() {
        0
    } else {
        "Host(``) && ".len() + rule.host.len()
    };
    let priority = options
        .priority
        .unwrap_or((host_rule + "PathPrefix(``)".len() + length) as i64);
    let tier = if is_challenge {
        Tier::Challenge
    } else {
        Tier::Ordinary
    };
    let mut route = Route::new(origin, Precedence::of(tier, priority));
    route.precedence.tie_break = match kind {
        "Exact" => 3,
        "Prefix" => 2,
        _ => 1,
    };
    route.claim = if kind == "Prefix" && text != "/" {
        text.trim_end_matches('/')
    } else {
        text
    }
    .to_owned();
    route.matcher = Arc::new(Matcher::Path(matcher));
    let mut draft = draft(route, &path.backend, rule, options, compiler);
    draft.filters = problem.map_or(draft.filters, Err);
    Some(draft)
}

fn certificates(spec: &IngressSpec, compiler: &mut Compiler<'_>) {
    let mut loaded = Vec::new();
    for entry in spec.tls.iter().flatten() {
        let mut names = entry.hosts.clone().unwrap_or_default();
        if names.is_empty() {
            names.extend(hosts(spec).map(str::to_owned));
        }
        if names.is_empty() {
            names.push(String::new());
        }
        if let Some(secret) = entry.secret_name.as_deref().filter(|name| !name.is_empty()) {
            loaded.extend(compiler.certificate(secret, &names));
        } else {
            compiler.request_certificate(None, &names);
        }
    }
    // Either alone can be meant; both together are a typo.
    let mut named = spec
        .tls
        .iter()
        .flatten()
        .flat_map(|entry| entry.hosts.iter().flatten());
    let unused = named.find(|name| !name.starts_with('*') && hosts(spec).all(|host| host != *name));
    let is_bare = |host: &&str| !has_tls(spec, host) && !loaded.iter().any(|one| one.covers(host));
    if let Some((unused, bare)) = unused.zip(hosts(spec).find(is_bare)) {
        compiler.warn(Problem::TlsHost(unused.clone(), bare.to_owned()));
    }
}
