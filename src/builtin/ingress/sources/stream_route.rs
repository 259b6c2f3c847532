//! Traefik's IngressRouteTCP and IngressRouteUDP.

use std::sync::Arc;

use sampan_client::ObjectKey;

use super::annotations;
use super::ingress_route::{certificates, check_spec, exposure, own_class};
use crate::backends::Transport;
use crate::class::Dialect;
use crate::compile::Compiler;
use crate::fields::{Document, Field};
use crate::filters::source_range::{self, SourceRange, Strategy};
use crate::filters::{self, Chain, ChainResult};
use crate::objects::{CustomObject, Kind};
use crate::problem::Problem;
use crate::proxy::upstream::{Backends, Protocol};
use crate::routes::{Precedence, Route, Tier};
use crate::traefik::entry_points::{self, Exposure};
use crate::traefik::{self, rule, tls};
use crate::virtual_hosts::Mode;

/// Fields of a service without which no more clients pass, and the backend understands them all the same.
const HARMLESS: [&str; 3] = [
    "services.nativeLB",
    "services.nodePortLB",
    "services.terminationDelay",
];

pub(crate) fn compile(compiler: &mut Compiler<'_>) {
    if compiler.classes.is_installed(Dialect::Traefik) {
        return;
    }
    for &kind in Kind::STREAM_ROUTES {
        for object in compiler.list(kind).iter() {
            compiler.begin(kind.source(object));
            if let Some(class) = own_class(object, compiler) {
                compiler.out.served.push(compiler.source.clone());
                compile_one(kind, object, class, compiler);
            }
        }
    }
}

fn compile_one(kind: Kind, object: &CustomObject, class: String, compiler: &mut Compiler<'_>) {
    let document = Document::new(&object.spec);
    let spec = document.root();
    let exposure = exposure(spec).map(|found| Exposure { class, ..found });
    let Some(exposure) = compiler.or_warn(exposure) else {
        return;
    };
    let passes_through = spec.at("tls.passthrough").is_on();
    let mode = match kind {
        Kind::IngressRouteUdp => Mode::Udp,
        _ if !exposure.is_tls_only => Mode::Tcp,
        _ if passes_through == Ok(true) => Mode::Passthrough,
        _ => Mode::Terminate,
    };
    let secret = certificates(spec, compiler);
    let routes = Vec::from_iter(
        spec.get("routes")
            .items()
            .map(|field| read_route(field, mode, compiler)),
    );

    let mut common = vec![
        passes_through.map(|_| Chain::new()),
        compiler.all_closed.clone().map_or(Ok(Chain::new()), Err),
        annotations::read_with(&object.metadata, compiler, source_range::from_annotations),
        check_spec(spec, compiler),
    ];
    if mode == Mode::Terminate {
        let option = tls::option(exposure.tls_option.as_ref(), compiler);
        common.push(option.and_then(|filters| match filters.is_empty() {
            true => Ok(filters),
            false => Err(Problem::Restriction(
                "a TLSOption's minVersion on a TCP route".to_owned(),
            )),
        }));
    }
    let common = filters::join(common);
    for (hosts, mut route, filters) in routes {
        route.filters = compiler.or_closed(filters::join([common.clone(), filters]));
        if add(&hosts, &route, mode, &exposure, compiler) && mode == Mode::Terminate {
            compiler.request_certificate(secret.as_deref(), &hosts);
        }
    }
}

fn read_route(
    field: Field<'_>,
    mode: Mode,
    compiler: &mut Compiler<'_>,
) -> (Vec<String>, Route, ChainResult) {
    let text = field
        .get("match")
        .accept()
        .value
        .as_str()
        .unwrap_or_default();
    let priority = field.get("priority").number::<u32>();
    let given = priority.clone().ok().flatten().filter(|given| *given != 0);
    let precedence = Precedence::of(Tier::Ordinary, given.map_or(text.len() as i64, i64::from));
    let mut route = Route::new(&compiler.origin(false), precedence);
    text.clone_into(&mut route.claim);
    field.get("kind").accept();
    field.get("syntax").accept();

    let (mut parts, mut hosts) = (vec![priority.map(|_| Chain::new())], vec![String::new()]);
    match (rule::parse_stream(text, compiler), mode) {
        (_, Mode::Udp) if text.is_empty() => {}
        (Ok(matcher), Mode::Tcp) if matcher.hosts().is_some() => {
            parts.push(Err(Problem::invalid(
                "match",
                text,
                "HostSNI(`*`) in a route without tls",
            )));
        }
        (Ok(matcher), _) => {
            hosts = matcher.hosts().unwrap_or(hosts);
            route.matcher = Arc::new(matcher);
        }
        (Err(problem), Mode::Tcp | Mode::Udp) => parts.push(Err(problem)),
        // It may have been meant to guard these hosts.
        (Err(problem), _) => {
            parts.push(Err(problem));
            hosts = rule::named_hosts(text);
            hosts.retain(|host| host != "*");
        }
    }

    parts.extend(
        field
            .get("middlewares")
            .items()
            .map(|item| middleware(item, compiler)),
    );
    match backends(field.get("services"), mode, compiler) {
        Ok(backends) => route.backends = Arc::new(backends),
        Err(problem) => parts.push(Err(problem)),
    }
    for (path, _) in field.unread() {
        match HARMLESS.contains(&path.as_str()) {
            true => compiler.warn(Problem::Ignored(format!("routes.{path}"))),
            false => parts.push(Err(Problem::Restriction(format!("routes.{path}")))),
        }
    }
    field.accept();
    (hosts, route, filters::join(parts))
}

fn middleware(item: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let (name, namespace) = (item.get("name").required()?, item.get("namespace").text()?);
    let object = traefik::find(Kind::MiddlewareTcp, &name, namespace.as_deref(), compiler)?;
    let document = Document::new(&object.spec);
    compiler.inside(&Kind::MiddlewareTcp.source(&object), |_| {
        let lists = ["ipAllowList", "ipWhiteList"].map(|key| document.root().get(key));
        let mut chain = Chain::new();
        for list in lists.into_iter().filter(|list| list.exists()) {
            let ranges = source_range::at_least_one(list.get("sourceRange"))?;
            chain.push(Arc::new(SourceRange::allowing(ranges, Strategy::Peer)));
        }
        match document.root().unread().pop() {
            Some((path, _)) => Err(Problem::Restriction(path)),
            None if chain.is_empty() => Err(Problem::invalid("spec", "", "ipAllowList")),
            None => Ok(chain),
        }
    })
}

fn backends(list: Field<'_>, mode: Mode, compiler: &mut Compiler<'_>) -> Result<Backends, Problem> {
    let transport = Transport {
        protocol: Some(Protocol::default()),
        is_udp: mode == Mode::Udp,
        ..Transport::default()
    };
    let mut backends = Backends::default();
    for item in list.items() {
        let name = item.get("name").required()?;
        let namespace = traefik::services::namespace_of(item, &name, compiler)?;
        let service = compiler.service(&ObjectKey::new(namespace, &name))?;
        let backend =
            compiler.service_backend(&service, &item.get("port").required()?, &transport)?;
        backends
            .weighted
            .push((item.get("weight").number()?.unwrap_or(1), backend));
    }
    match backends.weighted.is_empty() {
        true => Err(list.invalid("a list of Services")),
        false => Ok(backends),
    }
}

/// Returns whether an entry point has taken the route.
fn add(
    hosts: &[String],
    route: &Route,
    mode: Mode,
    exposure: &Exposure,
    compiler: &mut Compiler<'_>,
) -> bool {
    let (selected, unknown) = entry_points::select(exposure, true, compiler);
    let is_tls = matches!(mode, Mode::Passthrough | Mode::Terminate);
    let placed = Vec::from_iter(
        selected
            .iter()
            .filter_map(|one| Some((one, one.listener(mode, is_tls)?))),
    );
    match unknown {
        Some(name) => compiler.warn(Problem::EntryPoint(name)),
        None if placed.is_empty() => compiler.warn(Problem::Refused(
            "none of its entry points has a port for this protocol; web and websecure take only HTTP and TLS".to_owned(),
        )),
        None => {}
    }

    let rank = [route.precedence.priority as usize, 0, 0, 0, 0];
    for (entry_point, listener) in &placed {
        let before = entry_points::before_routes(entry_point, mode, compiler);
        let route = Arc::new(Route {
            filters: [compiler.or_closed(before), route.filters.clone()].concat(),
            ..route.clone()
        });
        let out = &mut compiler.out;
        out.hosts
            .announce(hosts, out.entry_points.own_address(entry_point).as_ref());
        for host in hosts {
            if compiler.is_reserved(host, &route) {
                continue;
            }
            let table = &mut compiler.out.table;
            let is_shadowed = table.host_level(*listener, host, |_| true) == 2;
            let target = table
                .virtual_hosts
                .entry(*listener, host, mode, entry_point.service_port);
            let added =
                (target.mode == mode && !is_shadowed).then(|| target.add(host, rank, &route));
            let what = format!("{} on entry point {}", route.claim, entry_point.name)
                .trim()
                .to_owned();
            match added {
                None => compiler.warn(Problem::Refused(format!(
                    "{what} is already served with another protocol"
                ))),
                Some(Err(holder)) if holder != compiler.source => {
                    compiler.warn(Problem::Conflict(what, holder.into()))
                }
                Some(_) => {}
            }
        }
    }
    !placed.is_empty()
}
