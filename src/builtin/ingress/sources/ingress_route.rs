//! Traefik's IngressRoutes.

use std::sync::Arc;

use sampan_client::nodes::annotation;

use super::annotations;
use crate::class::{self, Dialect};
use crate::compile::Compiler;
use crate::fields::{Document, Field};
use crate::filters::source_range::UnclearClient;
use crate::filters::{self, Chain, ChainResult};
use crate::objects::{CustomObject, Kind};
use crate::problem::Problem;
use crate::routes::{Precedence, Route, Tier};
use crate::traefik::entry_points::{self, Exposure};
use crate::traefik::{middleware, rule, services, tls};

pub(crate) fn compile(compiler: &mut Compiler<'_>) {
    if compiler.classes.is_installed(Dialect::Traefik) {
        return;
    }
    for object in compiler.list(Kind::IngressRoute).iter() {
        compiler.begin(Kind::IngressRoute.source(object));
        if let Some(class) = own_class(object, compiler) {
            compiler.out.served.push(compiler.source.clone());
            let verdict = check_annotations(object, compiler);
            compile_one(Document::new(&object.spec).root(), class, verdict, compiler);
        }
    }
}

/// Classes distinguish several Traefik instances, one of which is often private, so another class
/// is served only on request.
pub(super) fn own_class(object: &CustomObject, compiler: &mut Compiler<'_>) -> Option<String> {
    let named = object.spec["ingressClassName"]
        .as_str()
        .or(annotation(&object.metadata, class::ANNOTATION));
    let name = named.filter(|name| !name.is_empty()).unwrap_or("traefik");
    let is_known = compiler.classes.get(name).is_some();
    let is_ours = name == compiler.chart.route_class.as_deref().unwrap_or("traefik")
        || (!is_known && compiler.out.entry_points.classes.contains_key(name))
        || ((is_known || name == class::NAME) && compiler.classes.dialect(Some(name)).is_some());
    if !is_ours && !is_known {
        compiler.warn(Problem::Class(name.to_owned()));
    }
    is_ours.then(|| name.to_owned())
}

/// An IngressRoute has no annotations of its own, but those of the Ingress that it replaces are often left on it.
fn check_annotations(object: &CustomObject, compiler: &mut Compiler<'_>) -> ChainResult {
    annotations::read_with(&object.metadata, compiler, |rule| {
        if object.spec["entryPoints"].is_array() {
            annotations::traefik(rule.annotations, "router.entrypoints").accept();
        }
        Ok(Chain::new())
    })
}

pub(super) fn exposure(spec: Field<'_>) -> Result<Exposure, Problem> {
    let option = spec.at("tls.options");
    let namespace = option.get("namespace").text()?;
    Ok(Exposure {
        entry_points: spec.get("entryPoints").list()?,
        is_tls_only: spec.get("tls").exists(),
        tls_option: option
            .get("name")
            .text()?
            .map(|name| tls::Reference::new(name, namespace)),
        ..Exposure::default()
    })
}

/// Returns the name of the Secret.
pub(super) fn certificates(spec: Field<'_>, compiler: &mut Compiler<'_>) -> Option<String> {
    if spec.at("tls.store.name").value == "default" {
        spec.at("tls.store").accept();
    }
    let secret = compiler.or_warn(spec.at("tls.secretName").text()).flatten();
    if let Some(secret) = &secret {
        compiler.certificate(secret, &[]);
    }
    for domain in spec.at("tls.domains").accept().items() {
        let names = ["main", "sans"].map(|key| domain.get(key).list().unwrap_or_default());
        compiler.request_certificate(secret.as_deref(), &names.concat());
    }
    secret
}

/// Once the routes have been read.
pub(super) fn check_spec(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    spec.get("ingressClassName").accept();
    let mut verdict = Ok(Chain::new());
    for (path, _) in spec.unread() {
        match path.starts_with("tls.certResolver") || path.starts_with("tls.store") {
            true => compiler.warn(Problem::Ignored(path)),
            false => verdict = verdict.and(Err(Problem::Restriction(path))),
        }
    }
    if spec.get("routes").items().next().is_none() {
        compiler.warn(spec.get("routes").invalid("a list of routes"));
    }
    verdict
}

fn compile_one(spec: Field<'_>, class: String, verdict: ChainResult, compiler: &mut Compiler<'_>) {
    let (mut exposure, verdict) = match exposure(spec) {
        Ok(exposure) => (exposure, verdict),
        Err(problem) => (Exposure::default(), Err(problem)),
    };
    exposure.class = class;
    let secret = certificates(spec, compiler);
    let origin = compiler.origin(false);
    let mut routes = Vec::new();
    for field in spec.get("routes").items() {
        let mut route = Route::new(&origin, Precedence::of(Tier::Ordinary, 0));
        let (hosts, filters) = read_route(field, &mut route, compiler);
        routes.push((hosts, route, filters));
        field.accept();
    }
    let verdict = verdict.and(check_spec(spec, compiler));
    for (hosts, mut route, filters) in routes {
        route.filters = compiler.or_closed(filters::join([verdict.clone(), filters]));
        if entry_points::add(&hosts, &route, &exposure, true, compiler).is_some() {
            compiler.request_certificate(secret.as_deref(), &hosts);
        }
    }
}

/// Returns the route's hosts and its filters.
fn read_route(
    field: Field<'_>,
    route: &mut Route,
    compiler: &mut Compiler<'_>,
) -> (Vec<String>, ChainResult) {
    let text = field
        .get("match")
        .accept()
        .value
        .as_str()
        .unwrap_or_default();
    field.get("kind").accept();
    let is_v2 = field.get("syntax").accept().value == "v2";
    let priority = field.get("priority").number();
    route.precedence.priority = priority
        .clone()
        .ok()
        .flatten()
        .filter(|given| *given != 0)
        .unwrap_or(text.len() as i64);
    text.clone_into(&mut route.claim);
    let mut parts = vec![priority.map(|_| Chain::new())];
    let hosts = match rule::parse(text, is_v2, compiler) {
        Ok(matcher) => {
            let negated = matcher.negated_ranges(false).into_iter();
            parts.extend(negated.map(|ranges| filters::one(UnclearClient(ranges))));
            route.matcher = Arc::new(matcher);
            route.matcher.hosts().unwrap_or_else(|| vec![String::new()])
        }
        // It may have been meant to guard a part of these hosts.
        Err(problem) => {
            parts.push(Err(problem));
            rule::named_hosts(text)
        }
    };
    parts.push(middleware::build_all(field.get("middlewares"), 0, compiler));
    match services::listed(field.get("services"), compiler) {
        Ok((backends, filters)) => {
            route.backends = Arc::new(backends);
            parts.push(Ok(filters));
        }
        Err(problem) => parts.push(Err(problem)),
    }
    if parts.iter().all(Result::is_ok) {
        for (path, _) in field.unread() {
            let is_harmless = path.starts_with("observability")
                || (path.starts_with("services.") && !path.contains("iddleware"));
            match is_harmless {
                true => compiler.warn(Problem::Ignored(format!("routes.{path}"))),
                false => parts.push(Err(Problem::Restriction(format!("routes.{path}")))),
            }
        }
    }
    (hosts, filters::join(parts))
}
