//! A Gateway's listeners: what they accept, and which port of the nodes serves each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use sampan_api::Selector;
use sampan_client::ObjectKey;

use super::{
    ConditionFailure, GROUP, Gateway, TARGET_PORTS, check_unread, references, service_key,
    target_port,
};
use crate::certificates::Certificate;
use crate::compile::Compiler;
use crate::entry_points::EntryPoint;
use crate::fields::Field;
use crate::filters::Chain;
use crate::objects::Kind;
use crate::problem::{Problem, Source};
use crate::routes::Listener;
use crate::traefik::entry_points::before_routes;
use crate::virtual_hosts::{Mode, VirtualHost};

const HTTP_KINDS: &[Kind] = &[Kind::HttpRoute, Kind::GrpcRoute];

pub(crate) struct GatewayListener {
    pub(crate) name: String,
    /// As clients see it.
    pub(crate) public: Listener,
    /// `None` for a protocol that we do not serve.
    pub(crate) mode: Option<Mode>,
    pub(super) hostname: String,
    pub(crate) kinds: Vec<Kind>,
    /// `None` is the Gateway's own namespace.
    namespaces: Option<Selector>,
    certificates: Vec<Arc<Certificate>>,
    /// Where the nodes serve it, if they do.
    pub(crate) socket: Option<Listener>,
    /// The Service that leads to the socket, if that has an address of its own.
    pub(crate) service: Option<ObjectKey>,
    /// What its entry point puts in front of every route.
    pub(super) guard: Chain,
    /// With a socket, its routes answer 503.
    pub(crate) refusal: Option<ConditionFailure>,
    pub(crate) unresolved: Option<ConditionFailure>,
    pub(crate) attached: BTreeSet<Source>,
}

impl GatewayListener {
    pub(super) fn ends_tls(&self) -> bool {
        self.public.is_tls && self.mode != Some(Mode::Passthrough)
    }

    /// Listeners can share a port if this is equal.
    fn framing(&self) -> (bool, bool) {
        (self.public.is_tls, self.mode == Some(Mode::Tcp))
    }

    pub(crate) fn lacks_certificate(&self) -> bool {
        self.ends_tls() && self.certificates.is_empty()
    }

    pub(super) fn close(&mut self, problem: Problem) {
        self.refusal
            .get_or_insert(ConditionFailure::because("UnsupportedValue")(problem));
    }

    pub(super) fn allows(&self, kind: Kind, gateway: &ObjectKey, compiler: &Compiler<'_>) -> bool {
        let namespace = &compiler.source.key.namespace;
        self.kinds.contains(&kind)
            && match &self.namespaces {
                None => gateway.namespace == *namespace,
                Some(selector) if selector.is_everything() => true,
                Some(selector) => compiler
                    .objects
                    .namespace(namespace)
                    .is_some_and(|one| selector.matches(&one.metadata.labels)),
            }
    }

    pub(super) fn virtual_host<'a>(
        &self,
        compiler: &'a mut Compiler<'_>,
    ) -> Option<&'a mut VirtualHost> {
        let hosts = &mut compiler.out.table.virtual_hosts;
        Some(hosts.entry(self.socket?, &self.hostname, self.mode?, self.public.port))
    }

    fn read_allowed(&mut self, allowed: Field<'_>, kinds: &[Kind]) -> Result<(), Problem> {
        let wanted = allowed.get("kinds").accept();
        if wanted.items().next().is_none() {
            self.kinds = kinds.to_vec();
        }
        for item in wanted.items() {
            let name = item.get("kind").required()?;
            let is_ours = item
                .get("group")
                .value
                .as_str()
                .is_none_or(|one| one == GROUP);
            match kinds.iter().find(|kind| is_ours && kind.name() == name) {
                Some(kind) if self.kinds.contains(kind) => {}
                Some(kind) => self.kinds.push(*kind),
                None => {
                    let message = format!("it cannot serve routes of the kind {name}");
                    self.unresolved = Some(ConditionFailure::new("InvalidRouteKinds", message));
                }
            }
        }
        let (from, selector) = (
            allowed.at("namespaces.from"),
            allowed.at("namespaces.selector"),
        );
        selector.accept();
        self.namespaces = match from.text()?.as_deref() {
            None | Some("Same") => None,
            Some("All") => Some(Selector::everything()),
            Some("Selector") => {
                let parsed = Selector::from_object(selector.value).ok();
                let parsed = parsed.filter(|_| selector.exists());
                Some(parsed.ok_or_else(|| selector.invalid("a label selector"))?)
            }
            Some(_) => return Err(from.invalid("Same, All or Selector")),
        };
        Ok(())
    }

    fn read_certificates(&mut self, list: Field<'_>, compiler: &mut Compiler<'_>) {
        const INVALID: &str = "InvalidCertificateRef";
        if list.items().next().is_none() {
            self.unresolved = Some(ConditionFailure::new(
                INVALID,
                "it has no tls.certificateRefs",
            ));
        }
        for reference in list.items() {
            let key = references::resolve(reference, "Secret", INVALID, compiler);
            let certificate = key.and_then(|key| {
                let own = std::mem::replace(&mut compiler.namespace, key.namespace.clone());
                let hosts = std::slice::from_ref(&self.hostname);
                compiler.request_certificate(Some(&key.name), hosts);
                let loaded = compiler.secret(&key.name).map(drop);
                let loaded = loaded.or_else(|why| compiler.replacement(&why).map(drop).ok_or(why));
                let found = loaded.map(|()| compiler.certificate(&key.name, &[]));
                compiler.namespace = own;
                let unusable = Problem::Secret(key.name, "has no usable certificate".into());
                found
                    .and_then(|found| found.ok_or(unusable))
                    .map_err(ConditionFailure::because(INVALID))
            });
            match certificate {
                Ok(certificate) => self.certificates.push(certificate),
                Err(fault) => self.unresolved = Some(fault),
            }
        }
    }
}

pub(super) fn read(field: Field<'_>, compiler: &mut Compiler<'_>) -> GatewayListener {
    let text = |path| field.at(path).accept().value.as_str().unwrap_or_default();
    let (protocol, passes) = (text("protocol"), text("tls.mode") == "Passthrough");
    let (mode, kinds): (_, &[Kind]) = match protocol {
        "HTTP" | "HTTPS" if !passes => (Some(Mode::Http), HTTP_KINDS),
        "TLS" if passes => (Some(Mode::Passthrough), &[Kind::TlsRoute]),
        "TLS" => (Some(Mode::Terminate), &[Kind::TlsRoute]),
        "TCP" => (Some(Mode::Tcp), &[Kind::TcpRoute]),
        "UDP" => (Some(Mode::Udp), &[Kind::UdpRoute]),
        _ => (None, &[]),
    };
    let port = field.get("port").number().ok().flatten();
    let mut listener = GatewayListener {
        name: text("name").to_owned(),
        public: Listener {
            port: port.unwrap_or(0),
            is_tls: mode.is_some() && matches!(protocol, "HTTPS" | "TLS"),
            is_udp: mode == Some(Mode::Udp),
        },
        mode: mode.filter(|_| port.is_some_and(|port| port > 0)),
        hostname: match mode {
            Some(Mode::Tcp | Mode::Udp) => String::new(),
            _ => text("hostname").to_ascii_lowercase(),
        },
        kinds: Vec::new(),
        namespaces: None,
        certificates: Vec::new(),
        socket: None,
        service: None,
        guard: Chain::new(),
        refusal: None,
        unresolved: None,
        attached: BTreeSet::new(),
    };
    if listener.mode.is_none() {
        let message = format!(
            "protocol {protocol} on port {} is not supported: use HTTP, HTTPS, TLS, TCP or UDP",
            listener.public.port
        );
        listener.refusal = Some(ConditionFailure::new("UnsupportedProtocol", message));
        field.accept();
        return listener;
    }
    let allowed = listener.read_allowed(field.get("allowedRoutes"), kinds);
    if listener.ends_tls() {
        listener.read_certificates(field.at("tls.certificateRefs"), compiler);
    }
    if let Err(problem) = allowed.and(check_unread(field, &["tls.certificateRefs"], compiler)) {
        listener.close(problem);
    }
    listener
}

/// The ports of the nodes that older Gateways use, for UDP or not, with their framing.
#[derive(Default)]
pub(super) struct Claims(BTreeMap<(u16, bool), ((bool, bool), ObjectKey)>);

/// Why two listeners cannot be served at one address.
fn conflict(one: &GatewayListener, other: &GatewayListener) -> Option<ConditionFailure> {
    let (name, port) = (&other.name, one.public.port);
    let is_apart = (port, one.public.is_udp) != (other.public.port, other.public.is_udp);
    if std::ptr::eq(one, other) || one.mode.and(other.mode).is_none() || is_apart {
        return None;
    }
    if one.framing() != other.framing() {
        let message = format!("listener {name} has another protocol on port {port}");
        return Some(ConditionFailure::new("ProtocolConflict", message));
    }
    let message = format!("listener {name} has the same port and hostname");
    (one.hostname == other.hostname).then(|| ConditionFailure::new("HostnameConflict", message))
}

impl Claims {
    fn shared(
        &mut self,
        listener: &GatewayListener,
        gateway: &ObjectKey,
    ) -> Result<Listener, ConditionFailure> {
        let (public, port) = (listener.public, listener.public.port);
        let standard = Listener::STANDARD
            .iter()
            .find(|one| one.port == port && !public.is_udp);
        if TARGET_PORTS.contains(&port)
            || standard.is_some_and(|one| (one.is_tls, false) != listener.framing())
        {
            let message = format!(
                "the nodes keep port 80 for HTTP, 443 for TLS, and {} to {} for Gateways with addresses of their own",
                TARGET_PORTS.start(),
                TARGET_PORTS.end()
            );
            return Err(ConditionFailure::new("PortUnavailable", message));
        }
        match self
            .0
            .entry((port, public.is_udp))
            .or_insert((listener.framing(), gateway.clone()))
        {
            (framing, _) if *framing == listener.framing() => Ok(public),
            (_, holder) => {
                let message = format!("Gateway {holder} has another protocol on port {port}");
                Err(ConditionFailure::new("ProtocolConflict", message))
            }
        }
    }

    /// `None` until the controller has given the Gateway's Service a port that no other has.
    fn own(
        &mut self,
        listener: &GatewayListener,
        gateway: &ObjectKey,
        compiler: &Compiler<'_>,
    ) -> Option<Listener> {
        let public = listener.public;
        let service = compiler.objects.service(&service_key(gateway))?;
        let (port, claim) = (
            target_port(&service, public)?,
            (listener.framing(), gateway.clone()),
        );
        (*self.0.entry((port, public.is_udp)).or_insert(claim.clone()) == claim)
            .then_some(Listener { port, ..public })
    }
}

/// The entry point that serves a listener, and its socket; `None` for a port that belongs to none.
fn entry_point_of(
    listener: &GatewayListener,
    names: &[String],
    compiler: &Compiler<'_>,
) -> Result<Option<(EntryPoint, Listener)>, ConditionFailure> {
    let (all, public) = (&compiler.out.entry_points, listener.public);
    let with_socket =
        |one: &EntryPoint| Some((one.clone(), one.listener(listener.mode?, public.is_tls)?));
    let has_port =
        |one: &&EntryPoint| one.node_port == public.port && one.is_udp() == public.is_udp;
    let (found, message) = if names.is_empty() {
        let Some(holder) = all
            .all
            .iter()
            .find(has_port)
            .filter(|one| !one.is_standard())
        else {
            return Ok(None);
        };
        // The number of a port alone must not make a Gateway public.
        let message = format!(
            "port {} belongs to the entry point {}",
            public.port, holder.name
        );
        (with_socket(holder).filter(|_| holder.is_shared()), message)
    } else {
        let (selected, _) = all.select(names, "");
        let fitting = selected
            .iter()
            .filter(|one| one.service_port == public.port || has_port(one));
        let message = format!(
            "no entry point named {} has port {} for this protocol",
            names.join(" or "),
            public.port
        );
        (fitting.filter_map(with_socket).next(), message)
    };
    found
        .map(Some)
        .ok_or_else(|| ConditionFailure::new("PortUnavailable", message))
}

/// For a Gateway without an address of its own.
fn shared_socket(
    listener: &mut GatewayListener,
    names: &[String],
    claim: impl FnOnce(&GatewayListener) -> Result<Listener, ConditionFailure>,
    compiler: &mut Compiler<'_>,
) -> Result<Listener, ConditionFailure> {
    let Some((entry_point, socket)) = entry_point_of(listener, names, compiler)? else {
        return claim(listener);
    };
    listener.service = compiler.out.entry_points.own_address(&entry_point);
    if let Some(mode) = listener.mode.filter(|_| !entry_point.is_standard()) {
        match before_routes(&entry_point, mode, compiler) {
            Ok(guard) => listener.guard = guard,
            Err(problem) => listener.close(problem),
        }
    }
    Ok(socket)
}

/// Puts the listeners into the table, and warns of what is wrong with them.
pub(super) fn place(gateway: &mut Gateway, claims: &mut Claims, compiler: &mut Compiler<'_>) {
    let (key, all) = (gateway.key(), &gateway.listeners);
    let conflicts = Vec::from_iter(
        all.iter()
            .map(|one| all.iter().find_map(|other| conflict(one, other))),
    );
    for (listener, conflict) in gateway.listeners.iter_mut().zip(conflicts) {
        let socket = match (conflict, &gateway.own_addresses) {
            _ if gateway.refusal.is_some() || listener.mode.is_none() => Ok(None),
            (Some(fault), _) => Err(fault),
            (None, Some(_)) => {
                listener.service = Some(service_key(&key));
                Ok(claims.own(listener, &key, compiler))
            }
            (None, None) => {
                let claim = |listener: &GatewayListener| claims.shared(listener, &key);
                shared_socket(listener, &gateway.entry_points, claim, compiler).map(Some)
            }
        };
        match socket {
            Ok(socket) => listener.socket = socket,
            Err(fault) => listener.refusal = Some(fault),
        }
        match listener.virtual_host(compiler) {
            Some(host) if Some(host.mode) == listener.mode => {
                host.certificates.extend_from_slice(&listener.certificates);
            }
            Some(_) => {
                let message = "an older Gateway has this port and hostname with another protocol";
                listener.refusal = Some(ConditionFailure::new("HostnameConflict", message));
                listener.socket = None;
            }
            None => {}
        }
        let closes = [listener.socket.is_some(), false];
        for (fault, closes) in [&listener.refusal, &listener.unresolved]
            .into_iter()
            .zip(closes)
        {
            if let Some(fault) = fault {
                let problem = fault.problem.clone();
                compiler.report(
                    problem.within(format_args!("listener {}", listener.name)),
                    closes,
                );
            }
        }
    }
}
