//! Entry points: named ports of the nodes, each with routes of its own, and the Services that lead to them.

use std::collections::BTreeMap;
use std::ops::Range;

use sampan_client::ObjectKey;
use serde_json::Value;

use crate::compile::Compiler;
use crate::fields::{Document, Field, is_name};
use crate::problem::{Problem, Source};
use crate::ranges::Ranges;
use crate::routes::Listener;
use crate::settings;
use crate::sources::gateway::{TARGET_PORTS, hash};
use crate::virtual_hosts::Mode;

/// As k3s names ports 80 and 443.
pub(crate) const STANDARD_NAMES: [&str; 2] = ["web", "websecure"];
/// As an `address`: any that is free.
pub(crate) const ANY_ADDRESS: &str = "pool";
/// For entry points that are meant to be reached through their Service.
const DERIVED_PORTS: Range<u16> = 28000..29000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http,
    Https,
    /// With or without TLS.
    Tcp,
    /// Any of those, as a port of Traefik's chart is.
    Any,
    Udp,
}

/// One port. Those that the ConfigMap defines together share their name.
#[derive(Clone)]
pub(crate) struct EntryPoint {
    pub(crate) name: String,
    pub(crate) protocol: Protocol,
    pub(crate) node_port: u16,
    /// In the namespace of the settings.
    pub(crate) service: String,
    pub(crate) service_port: u16,
    pub(crate) port_name: String,
    /// Empty allows all.
    pub(crate) source_ranges: Ranges,
    pub(crate) middlewares: Vec<String>,
    pub(crate) closed: Option<Problem>,
}

/// Where an entry point serves HTTP or HTTPS, for `sampan why`.
#[derive(Debug, Clone)]
pub struct HttpPort {
    pub entry_point: String,
    pub is_tls: bool,
    pub node_port: u16,
    pub service: String,
    pub service_port: u16,
}

/// A Service beside the one for ports 80 and 443.
pub(crate) struct EntryService {
    pub(crate) source: Source,
    /// An IP address or [`ANY_ADDRESS`]; `None` for a ClusterIP Service.
    pub(crate) address: Option<String>,
}

pub(crate) struct EntryPoints {
    pub(crate) all: Vec<EntryPoint>,
    pub(crate) services: BTreeMap<String, EntryService>,
    /// The entry point's name by ingress class.
    pub(crate) classes: BTreeMap<String, String>,
    /// The Service of each object that is not served at the shared addresses.
    pub(crate) users: BTreeMap<Source, String>,
    /// The ports of each Ingress and IngressRoute that uses another entry point than those of ports 80 and 443.
    pub(crate) placements: BTreeMap<Source, Vec<HttpPort>>,
    /// The settings have a mistake, which must cost no Service its address.
    pub(crate) is_incomplete: bool,
}

impl Default for EntryPoints {
    fn default() -> Self {
        let [web, websecure] = STANDARD_NAMES;
        Self {
            all: vec![
                EntryPoint::new(web, Protocol::Http, Listener::HTTP.port),
                EntryPoint::new(websecure, Protocol::Https, Listener::HTTPS.port),
            ],
            services: BTreeMap::new(),
            classes: BTreeMap::new(),
            users: BTreeMap::new(),
            placements: BTreeMap::new(),
            is_incomplete: false,
        }
    }
}

impl EntryPoint {
    /// At the shared addresses.
    pub(crate) fn new(name: &str, protocol: Protocol, port: u16) -> Self {
        Self {
            name: name.to_owned(),
            protocol,
            node_port: port,
            service: settings::NAME.to_owned(),
            service_port: port,
            port_name: name.to_ascii_lowercase(),
            source_ranges: Ranges::default(),
            middlewares: Vec::new(),
            closed: None,
        }
    }

    pub(crate) fn http_port(&self, is_tls: bool) -> Option<HttpPort> {
        Some(HttpPort {
            entry_point: self.name.clone(),
            is_tls,
            node_port: self.listener(Mode::Http, is_tls)?.port,
            service: self.service.clone(),
            service_port: self.service_port,
        })
    }

    pub(crate) fn is_standard(&self) -> bool {
        STANDARD_NAMES.contains(&self.name.as_str())
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.service == settings::NAME
    }

    pub(crate) fn is_udp(&self) -> bool {
        self.protocol == Protocol::Udp
    }

    /// Where it serves routes of this mode, if it does.
    pub(crate) fn listener(&self, mode: Mode, is_tls: bool) -> Option<Listener> {
        let (port, is_udp) = (self.node_port, mode == Mode::Udp);
        let fits = match self.protocol {
            Protocol::Http => mode == Mode::Http && !is_tls,
            Protocol::Https => is_tls,
            Protocol::Tcp => mode != Mode::Http && !is_udp,
            Protocol::Any => !is_udp,
            Protocol::Udp => is_udp,
        };
        fits.then_some(Listener {
            port,
            is_tls,
            is_udp,
        })
    }
}

impl EntryPoints {
    /// The entry points with these names, and the first name that none has. In a class that has an entry point of its own,
    /// no name means all its ports, and `web` and `websecure` mean those for HTTP and HTTPS.
    pub(crate) fn select(
        &self,
        names: &[String],
        class: &str,
    ) -> (Vec<EntryPoint>, Option<String>) {
        let home = self.classes.get(class);
        let is_meant = |one: &EntryPoint, name: &String| match (home, name.as_str()) {
            (Some(home), "web") => one.name == *home && one.protocol == Protocol::Http,
            (Some(home), "websecure") => one.name == *home && one.protocol == Protocol::Https,
            _ => one.name.eq_ignore_ascii_case(name),
        };
        let is_selected = |one: &&EntryPoint| match names {
            [] => home.map_or(one.is_standard(), |home| one.name == *home),
            _ => names.iter().any(|name| is_meant(one, name)),
        };
        let unknown = names
            .iter()
            .find(|name| !self.all.iter().any(|one| is_meant(one, name)));
        (
            self.all.iter().filter(is_selected).cloned().collect(),
            unknown.cloned(),
        )
    }

    /// The entry point's Service, if that has an address of its own.
    pub(crate) fn own_address(&self, entry_point: &EntryPoint) -> Option<ObjectKey> {
        self.services.get(&entry_point.service)?.address.as_ref()?;
        Some(ObjectKey::new(settings::NAMESPACE, &entry_point.service))
    }
}

/// The same on every node, and whatever other entry points there are.
pub(crate) fn derived_port(name: &str) -> u16 {
    DERIVED_PORTS.start + (hash(name) % DERIVED_PORTS.len() as u64) as u16
}

pub(crate) fn service_name(name: &str) -> Result<String, Problem> {
    let lower = name.to_ascii_lowercase();
    let is_label = is_name(&lower) && !lower.contains('.') && lower.trim_matches('-') == lower;
    match is_label && lower.len() <= 40 {
        true => Ok(format!("{}-{lower}", settings::NAME)),
        false => Err(Problem::invalid(
            "name",
            name,
            "at most 40 letters, digits and hyphens",
        )),
    }
}

impl Compiler<'_> {
    pub(crate) fn define_entry_point(&mut self, new: EntryPoint) -> Result<(), Problem> {
        let (all, table) = (&mut self.out.entry_points.all, &mut self.out.table);
        let collides = |other: &&EntryPoint| {
            let shares_service_port =
                (&other.service, other.service_port) == (&new.service, new.service_port);
            other.is_udp() == new.is_udp()
                && (other.node_port == new.node_port || shares_service_port)
        };
        let holder = all
            .iter()
            .find(collides)
            .map(|other| format!("the entry point {}", other.name));
        let gateways = TARGET_PORTS
            .contains(&new.node_port)
            .then(|| "Gateways".to_owned());
        if let Some(holder) = holder.or(gateways) {
            let port = new.node_port;
            return Err(Problem::Refused(format!(
                "port {port} is taken by {holder}: choose another"
            )));
        }

        match new.protocol {
            Protocol::Tcp | Protocol::Any => table.mixed_ports.extend([new.node_port]),
            // Also without a route for HTTP, a CA must find its challenges there.
            Protocol::Http | Protocol::Https => {
                let is_tls = new.protocol == Protocol::Https;
                table.reserved.extend(new.listener(Mode::Http, is_tls));
            }
            Protocol::Udp => {}
        }
        all.push(new);
        Ok(())
    }
}

/// The key `entryPoints` of the ingress's ConfigMap.
pub(crate) fn read_settings(field: Field<'_>, compiler: &mut Compiler<'_>) -> Result<(), Problem> {
    let parse = |text: &str| {
        let parsed: Value = serde_saphyr::from_str(text).ok()?;
        (parsed.is_object() || parsed.is_null()).then_some(parsed)
    };
    let all = field
        .parse("a YAML mapping by name", parse)?
        .unwrap_or_default();
    let document = Document::new(&all);
    for one in document.root().members() {
        let within = |problem: Problem| problem.within(format_args!("entry point {}", one.name));
        read_one(one, compiler).map_err(within)?;
    }
    Ok(())
}

fn read_one(field: Field<'_>, compiler: &mut Compiler<'_>) -> Result<(), Problem> {
    let (name, service) = (field.name, service_name(field.name)?);
    if STANDARD_NAMES.contains(&name.to_ascii_lowercase().as_str()) {
        return Err(Problem::invalid(
            "name",
            name,
            "another than those of ports 80 and 443",
        ));
    }
    let source_ranges = field.get("sourceRanges").ranges()?;
    for mut port in read_ports(field)? {
        (port.service, port.source_ranges) = (service.clone(), source_ranges.clone());
        compiler.define_entry_point(port)?;
    }

    let address = field
        .get("address")
        .parse("an IP address, or pool", |text| {
            (text == ANY_ADDRESS || text.parse::<std::net::IpAddr>().is_ok())
                .then(|| text.to_owned())
        })?;
    let (source, all) = (compiler.source.clone(), &mut compiler.out.entry_points);
    all.services
        .insert(service, EntryService { source, address });
    for class in field.get("classes").list()? {
        if all.classes.insert(class.clone(), name.to_owned()).is_some() {
            return Err(Problem::invalid(
                "classes",
                &class,
                "a class that no other entry point has",
            ));
        }
    }
    match field.unread().pop() {
        Some((key, _)) => Err(Problem::invalid(
            "key",
            &key,
            "http, https, tcp, udp, address, classes or sourceRanges",
        )),
        None => Ok(()),
    }
}

/// Without any, HTTP and HTTPS on ports that follow from the name.
fn read_ports(field: Field<'_>) -> Result<Vec<EntryPoint>, Problem> {
    const KEYS: [(&str, &str, Protocol, Option<u16>); 4] = [
        ("http", "web", Protocol::Http, Some(80)),
        ("https", "websecure", Protocol::Https, Some(443)),
        ("tcp", "tcp", Protocol::Tcp, None),
        ("udp", "udp", Protocol::Udp, None),
    ];
    let number = |text: &str| text.parse::<u16>().ok().filter(|port| *port > 0);
    let parse = |text: &str| match text.split_once(':') {
        Some((of_service, of_nodes)) => Some((Some(number(of_service)?), number(of_nodes)?)),
        None => Some((None, number(text)?)),
    };

    let has_ports = KEYS.iter().any(|(key, ..)| field.get(key).exists());
    let mut ports = Vec::new();
    for (key, port_name, protocol, standard) in KEYS {
        let given = field
            .get(key)
            .parse("a port, or SERVICE-PORT:NODE-PORT", parse)?;
        let derived = standard.filter(|_| !has_ports);
        let derived = derived.map(|_| (None, derived_port(&format!("{} {key}", field.name))));
        ports.extend(
            given
                .or(derived)
                .map(|(service_port, node_port)| EntryPoint {
                    service_port: service_port.or(standard).unwrap_or(node_port),
                    port_name: port_name.to_owned(),
                    ..EntryPoint::new(field.name, protocol, node_port)
                }),
        );
    }
    Ok(ports)
}
