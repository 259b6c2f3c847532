//! Gateway API: which Gateways are ours and where they listen. The compiler also leaves a [`Report`], which becomes their status.

mod backends;
mod listeners;
mod matches;
pub(crate) mod policies;
mod references;
mod routes;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use sampan_client::ObjectKey;
use sampan_client::nodes::annotation;
use sampan_types::keys::{self, GATEWAY_ADDRESS};

use super::annotations;
use crate::compile::Compiler;
use crate::fields::{Document, Field};
use crate::objects::{CustomObject, Kind};
use crate::problem::{Problem, Source};
use crate::routes::Listener;
use crate::settings;

pub(crate) use self::listeners::GatewayListener;
pub(crate) use self::routes::{Attachment, KINDS as ROUTE_KINDS, Parent};

pub(crate) const GROUP: &str = "gateway.networking.k8s.io";
/// Where the nodes listen for such Gateways: below the NodePorts and the ephemeral ports.
pub(crate) const TARGET_PORTS: RangeInclusive<u16> = 29000..=29999;

/// Why a condition is false.
#[derive(Debug, Clone)]
pub(crate) struct ConditionFailure {
    pub(crate) reason: &'static str,
    pub(crate) problem: Problem,
}

impl ConditionFailure {
    pub(crate) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        let problem = Problem::Refused(message.into());
        Self { reason, problem }
    }

    /// For `map_err`.
    fn because(reason: &'static str) -> impl Fn(Problem) -> Self {
        move |problem| Self { reason, problem }
    }
}

#[derive(Default)]
pub(crate) struct Report {
    /// Those of our classes, oldest first.
    pub(crate) gateways: Vec<Gateway>,
    /// The routes that name one of them.
    pub(crate) routes: BTreeMap<Source, Attachment>,
    /// The part of the compiler's Secrets on which their status depends.
    pub(crate) secrets: BTreeSet<ObjectKey>,
}

pub(crate) struct Gateway {
    pub(crate) object: Arc<CustomObject>,
    pub(crate) refusal: Option<ConditionFailure>,
    /// The addresses that it asks for; `None` if it shares those of the ingress.
    pub(crate) own_addresses: Option<Vec<IpAddr>>,
    /// Empty unless it asks for entry points in place of the shared ports.
    entry_points: Vec<String>,
    pub(crate) listeners: Vec<GatewayListener>,
}

impl Gateway {
    pub(crate) fn key(&self) -> ObjectKey {
        ObjectKey::of(&self.object.metadata)
    }
}

pub(crate) fn is_ours(class: &CustomObject) -> bool {
    class.spec["controllerName"] == keys::GATEWAY
}

/// Whether the Gateways of this class get addresses of their own.
pub(crate) fn read_class(class: &CustomObject) -> Result<bool, ConditionFailure> {
    if !class.spec["parametersRef"].is_null() {
        let message = "the GatewayClass has a parametersRef, and Sampan takes no parameters";
        return Err(ConditionFailure::new("InvalidParameters", message));
    }
    let given = annotation(&class.metadata, GATEWAY_ADDRESS).unwrap_or("shared");
    match given.trim().to_ascii_lowercase().as_str() {
        "own" => Ok(true),
        "shared" => Ok(false),
        _ => {
            let field = format!("annotation {GATEWAY_ADDRESS} of the GatewayClass");
            let problem = Problem::invalid(field, given, "own or shared");
            Err(ConditionFailure::because("InvalidParameters")(problem))
        }
    }
}

/// The hash keeps `a-b/c` and `a/b-c` apart, and long names too.
pub(crate) fn service_key(gateway: &ObjectKey) -> ObjectKey {
    let readable = format!("gateway-{}-{}", gateway.namespace, gateway.name).replace('.', "-");
    let readable: String = readable.chars().take(52).collect();
    let name = format!("{readable}-{:010x}", hash(&gateway.to_string()) >> 24);
    ObjectKey::new(settings::NAMESPACE, &name)
}

pub(crate) fn hash(text: &str) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    let bytes = digest.as_ref()[..8].iter();
    bytes.fold(0, |all, byte| all << 8 | u64::from(*byte))
}

pub(crate) fn is_gateway_service(service: &Service) -> bool {
    let labels = service.metadata.labels.as_ref();
    service.metadata.namespace.as_deref() == Some(settings::NAMESPACE)
        && labels.is_some_and(|labels| labels.contains_key(keys::GATEWAY))
}

/// The name of a port in a Gateway's Service.
pub(crate) fn port_name(public: Listener) -> String {
    let protocol = match public {
        Listener { is_udp: true, .. } => "udp",
        Listener { is_tls: true, .. } => "tls",
        _ => "http",
    };
    format!("{protocol}-{}", public.port)
}

pub(crate) fn target_port(service: &Service, public: Listener) -> Option<u16> {
    let name = Some(port_name(public));
    let mut ports = service.spec.as_ref()?.ports.iter().flatten();
    match ports.find(|one| one.name == name)?.target_port {
        Some(IntOrString::Int(port)) => port
            .try_into()
            .ok()
            .filter(|port| TARGET_PORTS.contains(port)),
        _ => None,
    }
}

pub(crate) fn compile(compiler: &mut Compiler<'_>) {
    let (mut gateways, mut claims) = (Vec::new(), listeners::Claims::default());
    let other_secrets = std::mem::take(&mut compiler.out.secrets);
    for object in compiler.list(Kind::Gateway).iter() {
        let classes = compiler.list(Kind::GatewayClass);
        let name = object.spec["gatewayClassName"].as_str();
        let class = classes
            .iter()
            .find(|one| one.metadata.name.as_deref() == name);
        if let Some(class) = class.filter(|class| is_ours(class)) {
            compiler.begin(Kind::Gateway.source(object));
            compiler.out.served.push(compiler.source.clone());
            let mut gateway = read(object, class, compiler);
            listeners::place(&mut gateway, &mut claims, compiler);
            gateways.push(gateway);
        }
    }
    if !gateways.is_empty() {
        routes::compile(&mut gateways, compiler);
    }
    let out = &mut compiler.out;
    (out.gateways.gateways, out.gateways.secrets) = (gateways, out.secrets.clone());
    out.secrets.extend(other_secrets);
}

/// Warns of the `harmless` fields that nothing has read. Any other may restrict access.
fn check_unread(
    field: Field<'_>,
    harmless: &[&str],
    compiler: &mut Compiler<'_>,
) -> Result<(), Problem> {
    let mut verdict = Ok(());
    for (path, _) in field.unread() {
        match harmless.iter().any(|prefix| path.starts_with(prefix)) {
            true => compiler.warn(Problem::Ignored(path)),
            false => verdict = verdict.and(Err(Problem::Restriction(path))),
        }
    }
    field.accept();
    verdict
}

fn read_addresses(list: Field<'_>) -> Result<Vec<IpAddr>, Problem> {
    let mut addresses = Vec::new();
    for item in list.accept().items() {
        let is_ip = |name: &str| (name == "IPAddress").then_some(());
        item.get("type").parse("IPAddress", is_ip)?;
        let value = item.get("value");
        if value.text()?.is_some() {
            addresses.extend(value.parse("an IP address", |text| text.parse::<IpAddr>().ok())?);
        }
    }
    Ok(addresses)
}

fn read(object: &Arc<CustomObject>, class: &CustomObject, compiler: &mut Compiler<'_>) -> Gateway {
    let document = Document::new(&object.spec);
    let spec = document.root();
    spec.get("gatewayClassName").accept();
    if spec.at("allowedListeners.namespaces.from").value == "None" {
        spec.get("allowedListeners").accept();
    }
    let addresses = read_addresses(spec.get("addresses"));
    let mut entry_points = Vec::new();
    // Other annotations for Ingresses have no effect here, and are often left on the object that replaces one.
    let annotated = annotations::read_with(&object.metadata, compiler, |rule| {
        rule.entry_points().map(|names| entry_points = names)
    });
    let has_parameters = spec.at("infrastructure.parametersRef").accept().exists();
    let own_addresses = read_class(class).and_then(|is_own| {
        if has_parameters {
            let message = "infrastructure.parametersRef is set, and Sampan takes no parameters";
            return Err(ConditionFailure::new("InvalidParameters", message));
        }
        let addresses = addresses.map_err(ConditionFailure::because("UnsupportedAddress"))?;
        let asks = spec.get("addresses").items().next().is_some();
        if asks && !entry_points.is_empty() {
            let message =
                "it has both spec.addresses and entry points; give the address to the entry point";
            return Err(ConditionFailure::new("UnsupportedAddress", message));
        }
        Ok(((is_own || asks) && entry_points.is_empty()).then_some(addresses))
    });
    let mut listeners = Vec::from_iter(
        spec.get("listeners")
            .items()
            .map(|field| listeners::read(field, compiler)),
    );
    // Client certificates concern only the listeners that end TLS.
    let frontend = check_unread(spec.at("tls.frontend"), &[], compiler);
    let frontend = frontend.map_err(|_| Problem::Restriction("tls.frontend".to_owned()));
    let harmless = ["infrastructure.", "allowedListeners.", "defaultScope"];
    let verdict = check_unread(spec, &harmless, compiler).and(annotated);
    for listener in &mut listeners {
        let for_tls = frontend.clone().err().filter(|_| listener.ends_tls());
        let guarded = policies::check(Kind::Gateway, object, Some(&listener.name), compiler);
        if let Some(problem) = verdict.clone().and(guarded).err().or(for_tls) {
            listener.close(problem);
        }
    }
    let refusal = own_addresses.clone().err();
    if let Some(fault) = &refusal {
        compiler.warn(fault.problem.clone());
    }
    Gateway {
        object: Arc::clone(object),
        refusal,
        own_addresses: own_addresses.unwrap_or_default(),
        entry_points,
        listeners,
    }
}
