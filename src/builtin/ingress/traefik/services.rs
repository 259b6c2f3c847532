//! The backends of IngressRoutes, Traefik's annotations on Services, and ServersTransport.

use k8s_openapi::api::core::v1::Service;
use sampan_client::ObjectKey;

use crate::backends::Transport;
use crate::compile::Compiler;
use crate::fields::{Document, Field};
use crate::filters::{Chain, affinity};
use crate::objects::Kind;
use crate::problem::Problem;
use crate::proxy::upstream::{Backend, Backends, Protocol};
use crate::sources::annotations::{self, traefik};

const SCHEMES: &str = "http, https or h2c";

/// A Service behind an Ingress.
pub(crate) fn annotated(
    service: &Service,
    port: &str,
    transport: &Transport,
    compiler: &mut Compiler<'_>,
) -> Result<(Backend, Chain), Problem> {
    let name = service.metadata.name.as_deref().unwrap_or_default();
    let within = |problem: Problem| problem.within(format_args!("Service {name}"));
    let value = annotations::for_proxies(&service.metadata);
    let document = Document::new(&value);
    let get = |key: &str| traefik(document.root(), &format!("service.{key}"));
    let mut transport = transport.clone();
    let mut read = || {
        transport.protocol = transport
            .protocol
            .or(get("serversscheme").parse(SCHEMES, Protocol::parse)?);
        if let Some(name) = get("serverstransport").text()? {
            servers_transport(&name, &mut transport, compiler)?;
        }
        let sticky = get("sticky.cookie")
            .is_on()?
            .then(|| affinity::from_sticky(|key| get(&format!("sticky.cookie.{key}")), name));
        Ok((
            get("passhostheader").switch()? == Some(false),
            sticky.transpose()?.unwrap_or_default(),
        ))
    };
    let (names_endpoint, filters) = read().map_err(within)?;
    for (key, _) in document
        .root()
        .unread()
        .into_iter()
        .filter(|(key, _)| key.contains("/service."))
    {
        let what = format!("annotation {key}");
        if key.contains("middleware") {
            return Err(within(Problem::Restriction(what)));
        }
        compiler.warn(within(Problem::Ignored(what)));
    }
    let backend = compiler.service_backend(service, port, &transport)?;
    Ok((
        Backend {
            names_endpoint,
            ..backend
        },
        filters,
    ))
}

/// The `services` of a route, or of a weighted TraefikService.
pub(crate) fn listed(
    list: Field<'_>,
    compiler: &mut Compiler<'_>,
) -> Result<(Backends, Chain), Problem> {
    let mut backends = Backends::default();
    let mut filters = Chain::new();
    let mut problem = None;
    for item in list.items() {
        if let Err(found) = add(item, true, &mut backends, &mut filters, compiler) {
            problem.get_or_insert(found);
        }
    }
    if list.items().next().is_none() {
        return Err(list.invalid("a list of Services"));
    }
    problem.map_or(Ok((backends, filters)), Err)
}

/// The `service` of a Middleware.
pub(crate) fn single(item: Field<'_>, compiler: &mut Compiler<'_>) -> Result<Backend, Problem> {
    let mut backends = Backends::default();
    add(item, false, &mut backends, &mut Chain::new(), compiler)?;
    let only = backends.weighted.pop().map(|(_, backend)| backend);
    only.ok_or_else(|| item.invalid("a Service"))
}

/// Of the Service that an item of `services` names.
pub(crate) fn namespace_of(
    item: Field<'_>,
    name: &str,
    compiler: &Compiler<'_>,
) -> Result<String, Problem> {
    match item.get("namespace").text()? {
        Some(other) if other != compiler.namespace && !compiler.chart.allows_cross_namespace => {
            let why = "it is in another namespace, and the HelmChartConfig traefik does not set allowCrossNamespace";
            Err(Problem::Backend(name.to_owned(), why))
        }
        given => Ok(given.unwrap_or_else(|| compiler.namespace.clone())),
    }
}

fn add(
    item: Field<'_>,
    may_nest: bool,
    backends: &mut Backends,
    filters: &mut Chain,
    compiler: &mut Compiler<'_>,
) -> Result<(), Problem> {
    let name = item.get("name").required()?;
    let namespace = namespace_of(item, &name, compiler)?;
    let refused = |why| Err(Problem::Backend(name.clone(), why));
    let weight = item.get("weight").number()?.unwrap_or(1);
    if item.get("kind").text()?.as_deref() == Some(Kind::TraefikService.name()) {
        item.get("port").accept();
        // Routes that only redirect name this one.
        if name == "noop@internal" {
            filters.extend(crate::filters::one(crate::filters::respond::Respond(
                http::StatusCode::IM_A_TEAPOT,
            ))?);
            return Ok(());
        }
        if name.contains('@') {
            return refused("it is a part of Traefik itself or of another provider");
        }
        if !may_nest || weight != 1 {
            return refused("TraefikServices cannot be nested or weighted");
        }
        let object = super::find(Kind::TraefikService, &name, Some(&namespace), compiler)?;
        let (source, document) = (
            Kind::TraefikService.source(&object),
            Document::new(&object.spec),
        );
        return compiler.inside(&source, |compiler| {
            let weighted = document.root().get("weighted");
            if !weighted.exists() {
                return refused("only weighted TraefikServices are supported");
            }
            filters.extend(sticky(weighted, &name)?);
            for item in weighted.get("services").items() {
                add(item, false, backends, filters, compiler)?;
            }
            for (path, _) in document.root().unread() {
                match path.contains("iddleware") {
                    true => return Err(Problem::Restriction(path)),
                    false => compiler.warn(Problem::Ignored(path).within(&source)),
                }
            }
            Ok(())
        });
    }
    let service = compiler.service(&ObjectKey::new(namespace, &name))?;
    let mut transport = Transport {
        protocol: item.get("scheme").parse(SCHEMES, Protocol::parse)?,
        infers_tls: true,
        ..Transport::default()
    };
    match item.get("serversTransport").text()? {
        Some(name) => servers_transport(&name, &mut transport, compiler)?,
        None if compiler.is_external(&service) => {
            transport.tls =
                Some(compiler.backend_tls(compiler.chart.skips_verification, &[], None, None)?);
        }
        None => {}
    }
    filters.extend(sticky(item, &name)?);
    // Responses are flushed as they come, and endpoints take turns.
    item.get("responseForwarding").accept();
    if ["RoundRobin", "wrr"]
        .iter()
        .any(|name| item.get("strategy").value == name)
    {
        item.get("strategy").accept();
    }
    let mut backend =
        compiler.service_backend(&service, &item.get("port").required()?, &transport)?;
    backend.names_endpoint = item.get("passHostHeader").switch()? == Some(false);
    backends.weighted.push((weight, backend));
    Ok(())
}

fn sticky(field: Field<'_>, service: &str) -> Result<Chain, Problem> {
    match field.at("sticky.cookie") {
        cookie if cookie.exists() => affinity::from_sticky(|key| cookie.get(key), service),
        _ => Ok(Chain::new()),
    }
}

fn servers_transport(
    name: &str,
    transport: &mut Transport,
    compiler: &mut Compiler<'_>,
) -> Result<(), Problem> {
    let object = super::find(Kind::ServersTransport, name, None, compiler)?;
    let (source, document) = (
        Kind::ServersTransport.source(&object),
        Document::new(&object.spec),
    );
    let is_foreign =
        source.key.namespace != compiler.namespace && !compiler.chart.allows_cross_namespace;
    compiler.inside(&source, |compiler| {
        let spec = document.root();
        let mut roots = spec.get("rootCAsSecrets").list()?;
        for item in spec.get("rootCAs").items() {
            roots.push(item.get("secret").required()?);
        }
        let identity = spec.get("certificatesSecrets").list()?.into_iter().next();
        if is_foreign && identity.is_some() {
            return Err(Problem::Backend(
                name.to_owned(),
                "its client certificate belongs to another namespace",
            ));
        }
        let (skips, server_name) = (
            spec.get("insecureSkipVerify").is_on()?,
            spec.get("serverName").text()?,
        );
        transport.tls = Some(compiler.backend_tls(
            skips,
            &roots,
            identity.as_deref(),
            server_name.as_deref(),
        )?);
        let timeout = |name| {
            Ok::<_, Problem>(
                spec.get("forwardingTimeouts")
                    .get(name)
                    .duration()?
                    .filter(|time| !time.is_zero()),
            )
        };
        let timeouts = &mut transport.timeouts;
        timeouts.connect = timeout("dialTimeout")?.unwrap_or(timeouts.connect);
        timeouts.response = timeout("responseHeaderTimeout")?.unwrap_or(timeouts.response);
        // HTTPS backends are always spoken to in HTTP/1.1.
        spec.get("disableHTTP2").accept();
        for (path, _) in spec.unread() {
            match ["spiffe", "peerCert"]
                .iter()
                .any(|start| path.starts_with(start))
            {
                true => return Err(Problem::Restriction(path)),
                false => compiler.warn(Problem::Ignored(path).within(&source)),
            }
        }
        Ok(())
    })
}
