//! Puts a route on the listeners that its entry points mean, behind what applies to each of them.

use std::rc::Rc;

use super::{middleware, tls};
use crate::compile::Compiler;
use crate::entry_points::{EntryPoint, Protocol};
use crate::filters::source_range::{SourceRange, Strategy};
use crate::filters::{self, ChainResult, secure_login};
use crate::problem::Problem;
use crate::routes::{Listener, Route, Tier};
use crate::virtual_hosts::Mode;

/// Where a route is to be served.
#[derive(Default)]
pub(crate) struct Exposure {
    /// Empty for the default ones.
    pub(crate) entry_points: Vec<String>,
    pub(crate) class: String,
    /// The names are from our own annotation, where `web` and `websecure` are ports 80 and 443 in every class.
    pub(crate) overrides_class: bool,
    pub(crate) is_tls_only: bool,
    pub(crate) tls_option: Option<tls::Reference>,
    /// The route's object declares TLS for its hosts.
    pub(crate) has_tls: bool,
    /// Its owner has switched the redirect to HTTPS off.
    pub(crate) allows_plain_login: bool,
}

/// The entry points of a route, and the first that does not exist. `is_traefiks` is false for a route that k3s's Traefik would not have had.
pub(crate) fn select(
    exposure: &Exposure,
    is_traefiks: bool,
    compiler: &Compiler<'_>,
) -> (Vec<EntryPoint>, Option<String>) {
    let all = &compiler.out.entry_points;
    let names = match &exposure.entry_points[..] {
        [] if is_traefiks && !all.classes.contains_key(&exposure.class) => {
            &compiler.chart.default_entry_points[..]
        }
        names => names,
    };
    all.select(
        names,
        if exposure.overrides_class {
            ""
        } else {
            &exposure.class
        },
    )
}

/// If the route is served only with TLS, returns the listeners for plain HTTP beside it.
pub(crate) fn add(
    hosts: &[String],
    route: &Route,
    exposure: &Exposure,
    is_traefiks: bool,
    compiler: &mut Compiler<'_>,
) -> Option<Vec<Listener>> {
    let (selected, unknown) = select(exposure, is_traefiks, compiler);
    let is_tls_only = exposure.is_tls_only || exposure.tls_option.is_some();
    let placed = Vec::from_iter(selected.iter().filter_map(|one| {
        let listener = one.listener(Mode::Http, is_tls_only);
        Some((one, listener.or(one.listener(Mode::Http, true))?))
    }));
    let Some((first, _)) = placed.first() else {
        add_closed(hosts, route, unknown, compiler);
        return None;
    };
    if let Some(name) = unknown {
        compiler.warn(Problem::Ignored(format!("entry point {name}")));
    }
    if placed.iter().all(|(one, _)| !one.is_shared()) {
        let out = &mut compiler.out;
        out.hosts
            .announce(hosts, out.entry_points.own_address(first).as_ref());
        out.entry_points
            .users
            .insert(compiler.source.clone(), first.service.clone());
    }
    if placed.iter().any(|(one, _)| !one.is_standard()) {
        let ports = placed
            .iter()
            .filter_map(|(one, listener)| one.http_port(listener.is_tls));
        compiler
            .out
            .entry_points
            .placements
            .insert(compiler.source.clone(), ports.collect());
    }

    let secure = placed.iter().find(|(_, listener)| listener.is_tls);
    for (entry_point, listener) in &placed {
        let mut parts = Vec::new();
        if is_traefiks || !entry_point.is_standard() {
            parts.push(before_routes(entry_point, Mode::Http, compiler));
        }
        if listener.is_tls && (is_traefiks || exposure.tls_option.is_some()) {
            parts.push(tls::option(exposure.tls_option.as_ref(), compiler));
        }
        let mut route = route.clone();
        route.filters = [compiler.or_closed(filters::join(parts)), route.filters].concat();
        if let Some((twin, _)) = secure.filter(|_| !listener.is_tls && !exposure.allows_plain_login)
        {
            let declared = if exposure.has_tls { hosts } else { &[] };
            secure_login::insert(&mut route.filters, declared, twin.service_port);
        }
        compiler.add(*listener, hosts, route);
    }

    let is_beside = |one: &&EntryPoint| {
        let mut standard = placed
            .iter()
            .filter(|(own, _)| own.service_port == Listener::HTTPS.port);
        one.protocol == Protocol::Http && standard.any(|(own, _)| own.service == one.service)
    };
    let beside = compiler.out.entry_points.all.iter().filter(is_beside);
    let beside = beside.filter_map(|one| one.listener(Mode::Http, false));
    placed
        .iter()
        .all(|(_, listener)| listener.is_tls)
        .then(|| beside.collect())
}

/// For a route that none of its entry points can serve.
fn add_closed(
    hosts: &[String],
    route: &Route,
    unknown: Option<String>,
    compiler: &mut Compiler<'_>,
) {
    let unfit = || {
        Problem::Refused(
            "none of its entry points serves HTTP, or HTTPS for a route with TLS: use websecure"
                .to_owned(),
        )
    };
    let mut route = route.clone();
    // A twin for the public entry points must go on serving.
    (route.precedence.tier, route.may_lose) = (route.precedence.tier.min(Tier::Fallback), true);
    route.filters = compiler.or_closed(Err(unknown.map_or_else(unfit, Problem::EntryPoint)));
    for listener in Listener::STANDARD {
        compiler.add(listener, hosts, route.clone());
    }
}

/// Where a CA looks for an Ingress's challenge: on ports 80 and 443 beside its entry points. cert-manager's own Ingresses
/// have nothing else, and are served beside all.
pub(crate) fn challenge_listeners(exposure: &Exposure, compiler: &Compiler<'_>) -> Vec<Listener> {
    let is_solver = compiler.source.key.name.starts_with("cm-acme-http-solver-");
    let (selected, _) = select(exposure, false, compiler);
    let is_web = |one: &EntryPoint| matches!(one.service_port, 80 | 443);
    let is_meant = |one: &&EntryPoint| {
        is_web(one)
            && (is_solver
                || selected
                    .iter()
                    .any(|own| is_web(own) && own.service == one.service))
    };
    let all = compiler.out.entry_points.all.iter().filter(is_meant);
    all.filter_map(|one| one.listener(Mode::Http, one.service_port == 443))
        .collect()
}

/// What the settings and the HelmChartConfig put in front of every route of an entry point.
pub(crate) fn before_routes(
    entry_point: &EntryPoint,
    mode: Mode,
    compiler: &mut Compiler<'_>,
) -> ChainResult {
    let ranges = Some(entry_point.source_ranges.clone()).filter(|ranges| !ranges.0.is_empty());
    let allowed = ranges.map(|ranges| filters::one(SourceRange::allowing(ranges, Strategy::Peer)));
    let chart = Rc::clone(&compiler.chart);
    let Some(source) = &chart.source else {
        return filters::join(allowed);
    };
    compiler.inside(source, |compiler| {
        if let Some(problem) = chart.closed.as_ref().or(entry_point.closed.as_ref()) {
            return Err(problem.clone());
        }
        let names = entry_point
            .middlewares
            .iter()
            .filter(|_| mode == Mode::Http);
        let named = names.map(|name| middleware::build(name, None, compiler));
        filters::join(allowed.into_iter().chain(named))
    })
}
