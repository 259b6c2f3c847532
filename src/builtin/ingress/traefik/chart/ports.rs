//! The `ports` of Traefik's chart, and its `--entryPoints` arguments.

use std::sync::Arc;

use serde_json::Value;

use super::{first, is_bound, restricts};
use crate::compile::Compiler;
use crate::entry_points::{self, ANY_ADDRESS, EntryPoint, EntryService, Protocol};
use crate::fields::Field;
use crate::filters::redirect::Redirect;
use crate::filters::respond::Respond;
use crate::problem::Problem;
use crate::ranges::Ranges;
use crate::routes::{Precedence, Route, Tier};
use crate::virtual_hosts::Mode;

pub(super) fn service_field<'a>(service: Field<'a>, name: &'a str) -> Field<'a> {
    first([service.get(name), service.get("spec").get(name)])
}

/// The address that a Service of the chart asks for.
pub(super) fn address(service: Field<'_>) -> Result<Option<String>, Problem> {
    let annotations = service.get("annotations");
    let given = first([
        service_field(service, "loadBalancerIP"),
        annotations.get("metallb.io/loadBalancerIPs"),
        annotations.get("metallb.universe.tf/loadBalancerIPs"),
    ]);
    Ok(given.list()?.into_iter().next())
}

/// The clients that a Service of the chart admits. The annotation counts while the field is empty.
fn admitted_ranges(service: Field<'_>) -> Result<Ranges, Problem> {
    let ranges = service_field(service, "loadBalancerSourceRanges").ranges()?;
    if !ranges.0.is_empty() {
        return Ok(ranges);
    }
    let annotations = service.get("annotations");
    annotations
        .get("service.beta.kubernetes.io/load-balancer-source-ranges")
        .ranges()
}

pub(super) fn read(
    values: Field<'_>,
    arguments: Field<'_>,
    compiler: &mut Compiler<'_>,
) -> Result<(), Problem> {
    let (ports, service) = (values.get("ports"), values.get("service"));
    for port in ports.members() {
        // The ConfigMap can move a port of the chart, whose other settings then still apply.
        let mut known = compiler.out.entry_points.all.iter();
        if !known.any(|one| one.name.eq_ignore_ascii_case(port.name)) {
            let defined = define(
                port,
                arguments.get("entryPoints").get(port.name),
                service,
                compiler,
            );
            compiler.or_warn(
                defined.map_err(|problem| problem.within(format_args!("ports.{}", port.name))),
            );
        }
    }

    let source_ranges = admitted_ranges(service)?;
    for index in 0..compiler.out.entry_points.all.len() {
        let mut one = compiler.out.entry_points.all[index].clone();
        let name = one.name.clone();
        let (port, given) = (ports.get(&name), arguments.get("entryPoints").get(&name));
        configure(&mut one, port, given, compiler)?;
        one.closed = match one.is_standard() {
            // Helm removes a default that is set to null.
            true if ports.value.get(&name) == Some(&Value::Null) => {
                Some(format!("ports.{name}: null"))
            }
            true => why_hidden(port, one.node_port)?,
            false => unread_restriction(port, given),
        }
        .map(Problem::Restriction);
        if one.is_shared() {
            one.source_ranges = source_ranges.clone();
        } else if port.exists() && one.source_ranges.0.is_empty() {
            let own = additional_service(port, service).filter(|_| is_exposed(port) != Some(true));
            one.source_ranges = admitted_ranges(own.unwrap_or(service))?;
        }
        compiler.out.entry_points.all[index] = one;
    }
    Ok(())
}

/// `expose` is a switch in older charts, and has one for each Service in newer ones.
fn is_exposed(port: Field<'_>) -> Option<bool> {
    let expose = port.get("expose");
    expose
        .value
        .as_bool()
        .or(expose.get("default").value.as_bool())
}

fn tls_switches<'a>(port: Field<'a>, arguments: Field<'a>) -> impl Iterator<Item = Field<'a>> {
    let all = [
        port.at("tls.enabled"),
        port.at("http.tls.enabled"),
        arguments.at("http.tls"),
    ];
    all.into_iter()
        .filter(|field| field.value == true || field.value == "true")
}

/// The further LoadBalancer Service that exposes a port.
fn additional_service<'a>(port: Field<'a>, service: Field<'a>) -> Option<Field<'a>> {
    let mut all = service.get("additionalServices").members();
    all.find(|other| {
        let kind = service_field(*other, "type");
        port.get("expose").get(other.name).value == true
            && (!kind.exists() || kind.value == "LoadBalancer")
    })
}

/// A port that no load balancer exposed stays closed.
fn define(
    port: Field<'_>,
    arguments: Field<'_>,
    service: Field<'_>,
    compiler: &mut Compiler<'_>,
) -> Result<(), Problem> {
    let additional = additional_service(port, service);
    let is_shared = is_exposed(port) == Some(true);
    let number = match port.get("hostPort") {
        _ if is_shared || additional.is_some() => {
            first([port.get("exposedPort"), port.get("port")])
        }
        host_port => host_port,
    };
    let Some(number) = number.number::<u16>()?.filter(|number| *number > 0) else {
        return Ok(());
    };
    // The name must be fit for the port of a Service.
    entry_points::service_name(port.name)?;

    let has_tls = tls_switches(port, arguments).next().is_some()
        || arguments.at("http.tls").value.is_object();
    let protocol = match port.get("protocol").text()? {
        Some(name) if name.eq_ignore_ascii_case("udp") => Protocol::Udp,
        _ if has_tls => Protocol::Https,
        _ => Protocol::Any,
    };
    let mut new = EntryPoint::new(port.name, protocol, number);
    let Some(additional) = additional.filter(|_| !is_shared) else {
        return compiler.define_entry_point(new);
    };

    new.node_port = entry_points::derived_port(port.name);
    new.service = entry_points::service_name(additional.name)?;
    let address = address(additional)?.or(Some(ANY_ADDRESS.to_owned()));
    let (name, source) = (new.service.clone(), compiler.source.clone());
    compiler.define_entry_point(new)?;
    let services = &mut compiler.out.entry_points.services;
    services
        .entry(name)
        .or_insert(EntryService { source, address });
    Ok(())
}

fn configure(
    entry_point: &mut EntryPoint,
    port: Field<'_>,
    arguments: Field<'_>,
    compiler: &mut Compiler<'_>,
) -> Result<(), Problem> {
    for field in [
        port.get("middlewares"),
        port.at("http.middlewares"),
        arguments.at("http.middlewares"),
    ] {
        entry_point.middlewares.extend(field.list()?);
    }
    for field in [port, arguments] {
        let trusted = field.at("forwardedHeaders.trustedIPs").ranges()?;
        compiler.out.table.trusted.traefik.0.extend(trusted.0);
    }
    port.get("expose").accept();
    port.get("port").accept();
    if entry_point.protocol == Protocol::Https {
        for switch in tls_switches(port, arguments) {
            switch.accept();
        }
    }

    let Some(listener) = entry_point.listener(Mode::Http, false) else {
        return Ok(());
    };
    let redirection = first([
        arguments.at("http.redirections.entryPoint"),
        port.at("http.redirections.entryPoint"),
        port.at("redirections.entryPoint"),
        port.get("redirectTo"),
    ]);
    if redirection.exists() {
        let redirect =
            Redirect::to_https_as_traefik(redirection.get("permanent").switch()?.unwrap_or(true));
        let priority = redirection.get("priority").number()?;
        let tier = priority.map_or(Tier::Listener, |_| Tier::Ordinary);
        let precedence = Precedence::of(tier, priority.unwrap_or_default());
        let mut route = Route::new(&compiler.origin(false), precedence);
        route.filters = vec![
            Arc::new(redirect),
            Arc::new(Respond(http::StatusCode::NOT_FOUND)),
        ];
        compiler.add(listener, &[String::new()], route);
    }
    Ok(())
}

/// Of `web` or `websecure`.
fn why_hidden(port: Field<'_>, standard: u16) -> Result<Option<String>, Problem> {
    let is_moved = port
        .get("exposedPort")
        .number::<u16>()?
        .is_some_and(|number| number != standard);
    let what = format!(
        "entry point {} that is not exposed on port {standard}",
        port.name
    );
    Ok((is_moved || is_exposed(port) == Some(false)).then_some(what))
}

fn unread_restriction(port: Field<'_>, arguments: Field<'_>) -> Option<String> {
    let mut unread = port.unread().into_iter().chain(arguments.unread());
    let found = unread.find(|(path, value)| {
        restricts(&path.to_ascii_lowercase(), value) || (path == "address" && is_bound(value))
    });
    found.map(|(path, _)| format!("ports.{}.{path}", port.name))
}
