//! From a Service's port or a URL to endpoints.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Secret, Service, ServicePort};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use rustls::pki_types::ServerName;
use sampan_client::ObjectKey;
use sampan_net::{ClientTls, Trust};
use sampan_pki::Identity;
use sampan_util::encoding;

use crate::compile::{Compiler, data, version};
use crate::problem::Problem;
use crate::proxy::dial::{Address, BackendTls, is_forbidden};
use crate::proxy::upstream::{Backend, Endpoint, Machine, Protocol, Timeouts};

/// For HTTP/1 backends. A gRPC stream may be silent for as long as it likes.
const DEFAULT_SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// How to talk to the endpoints of a backend.
#[derive(Clone, Default)]
pub(crate) struct Transport {
    /// By default what the Service's port declares, else HTTP.
    pub(crate) protocol: Option<Protocol>,
    /// By default nothing is verified: Pods have self-signed certificates that name no Pod IP.
    pub(crate) tls: Option<Arc<BackendTls>>,
    pub(crate) timeouts: Timeouts,
    /// Traefik's rule: a port that is 443 or named `https…` speaks TLS.
    pub(crate) infers_tls: bool,
    /// The backend may be this ingress under one of its public names.
    pub(crate) may_be_ingress: bool,
    /// Whatever else the protocol says.
    pub(crate) needs_http2: bool,
    pub(crate) is_udp: bool,
}

fn external_name(service: &Service) -> Option<&str> {
    let spec = service.spec.as_ref()?;
    let name = spec.external_name.as_deref();
    name.filter(|_| spec.type_.as_deref() == Some("ExternalName"))
}

/// `wanted` is a number or a name.
fn port_of(service: &Service, wanted: &str, is_udp: bool) -> Option<ServicePort> {
    let ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten());
    let protocol = if is_udp { "UDP" } else { "TCP" };
    let mut fitting = ports.filter(|port| port.protocol.as_deref().unwrap_or("TCP") == protocol);
    let found = fitting
        .find(|port| wanted.parse() == Ok(port.port) || port.name.as_deref() == Some(wanted));
    // An ExternalName Service need not list its ports.
    let unlisted = || {
        Some(ServicePort {
            port: wanted.parse().ok()?,
            ..ServicePort::default()
        })
    };
    found
        .cloned()
        .or_else(|| external_name(service).and_then(|_| unlisted()))
}

impl Compiler<'_> {
    pub(crate) fn service(&self, key: &ObjectKey) -> Result<Arc<Service>, Problem> {
        let service = self.objects.service(key);
        service.ok_or_else(|| Problem::NoService(key.name.clone()))
    }

    pub(crate) fn is_external(&self, service: &Service) -> bool {
        external_name(service).is_some_and(|name| matches!(self.in_cluster(name), Ok(None)))
    }

    pub(crate) fn service_backend(
        &mut self,
        service: &Service,
        port: &str,
        transport: &Transport,
    ) -> Result<Backend, Problem> {
        let key = ObjectKey::of(&service.metadata);
        let port =
            port_of(service, port, transport.is_udp).ok_or_else(|| match transport.is_udp {
                true => Problem::Refused(format!("Service {} has no UDP port {port}", key.name)),
                false => Problem::NoPort(key.name.clone(), port.to_owned()),
            })?;
        let name = port.name.as_deref().unwrap_or_default();
        let declared = port.app_protocol.as_deref().and_then(Protocol::parse);
        let tls = transport.infers_tls && (port.port == 443 || name.starts_with("https"));
        let protocol = transport
            .protocol
            .or(declared)
            .or(tls.then_some(Protocol { tls, http2: false }));
        let transport = Transport {
            protocol,
            ..transport.clone()
        };
        match external_name(service) {
            Some(host) => {
                let backend = self.host_backend(
                    host,
                    u16::try_from(port.port).unwrap_or_default(),
                    &transport,
                );
                backend.map_err(|problem| problem.within(format_args!("Service {}", key.name)))
            }
            None => {
                let found = addresses(&self.objects.slices(&key), name).into_iter();
                self.backend(
                    found
                        .map(|(socket, node)| (Address::Socket(socket), node))
                        .collect(),
                    &transport,
                )
            }
        }
    }

    /// The Service that a name means to a Pod. The node itself does not use the cluster's DNS.
    fn in_cluster(&self, host: &str) -> Result<Option<Arc<Service>>, Problem> {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let labels: Vec<&str> = host.split('.').collect();
        Ok(match labels[..] {
            [name, namespace, "svc", ..] => Some(self.service(&ObjectKey::new(namespace, name))?),
            [name, namespace] => self.objects.service(&ObjectKey::new(namespace, name)),
            [name] => self.objects.service(&ObjectKey::new(&self.namespace, name)),
            _ => None,
        })
    }

    pub(crate) fn host_backend(
        &mut self,
        host: &str,
        port: u16,
        transport: &Transport,
    ) -> Result<Backend, Problem> {
        let host = host
            .trim_end_matches('.')
            .trim_matches(['[', ']'])
            .to_ascii_lowercase();
        let refused = |why| Err(Problem::Backend(host.clone(), why));
        if let Some(service) = self.in_cluster(&host)? {
            if external_name(&service).is_some() && !self.is_external(&service) {
                return refused("it is an ExternalName Service for another Service");
            }
            return self.service_backend(&service, &port.to_string(), transport);
        }
        if host == "localhost"
            || host.ends_with(".localhost")
            || host.parse::<IpAddr>().is_ok_and(is_forbidden)
        {
            return refused("it is a loopback, link-local or multicast address");
        }
        let may_be_ingress = transport.may_be_ingress;
        self.backend(
            vec![(
                Address::External {
                    host,
                    port,
                    may_be_ingress,
                },
                None,
            )],
            transport,
        )
    }

    /// `roots` and `identity` name Secrets. Without roots the machine's CAs are trusted.
    pub(crate) fn backend_tls(
        &mut self,
        skips_verification: bool,
        roots: &[String],
        identity: Option<&str>,
        server_name: Option<&str>,
    ) -> Result<Arc<BackendTls>, Problem> {
        let names = Vec::from_iter(roots.iter().map(String::as_str).chain(identity));
        let secrets = Vec::from_iter(names.iter().map(|name| self.secret(name)));
        let secrets = secrets.into_iter().collect::<Result<Vec<_>, _>>()?;
        let versions = Vec::from_iter(secrets.iter().map(|secret| version(secret)));
        let key = format!("{skips_verification} {versions:?} {identity:?} {server_name:?}");
        self.retain(&key, || {
            let text = |secret: &Secret, keys: &[&str]| {
                let pem = keys
                    .iter()
                    .find_map(|key| data(secret, key))
                    .unwrap_or_default();
                encoding::utf8_lossy(pem) + "\n"
            };
            let (roots, identity) = secrets.split_at(roots.len());
            let trust = match roots {
                _ if skips_verification => Trust::Anything,
                [] => Trust::Machine,
                _ => Trust::Authorities(
                    roots
                        .iter()
                        .map(|one| text(one, &["tls.ca", "ca.crt", "tls.crt"]))
                        .collect(),
                ),
            };
            let identity = identity.first().map(|secret| Identity {
                certificate_pem: text(secret, &["tls.crt"]),
                key_pem: text(secret, &["tls.key"]),
            });
            let client = ClientTls { trust, identity };
            if !names.is_empty()
                && let Err(error) = client.config(&[])
            {
                return Err(Problem::Secret(
                    names.join(" or "),
                    format!("has no usable certificate: {error}"),
                ));
            }
            let parse = |name: &str| {
                let parsed = ServerName::try_from(name.trim_matches(['[', ']']).to_owned());
                parsed.map_err(|_| Problem::invalid("serverName", name, "a host name"))
            };
            Ok(BackendTls::new(client, server_name.map(parse).transpose()?))
        })
    }

    /// `addresses` come with the names of their nodes.
    fn backend(
        &mut self,
        addresses: Vec<(Address, Option<String>)>,
        transport: &Transport,
    ) -> Result<Backend, Problem> {
        let Protocol { tls, http2 } = transport.protocol.unwrap_or_default();
        let http2 = http2 || transport.needs_http2;
        let tls = match &transport.tls {
            _ if !tls => None,
            Some(given) => Some(Arc::clone(given)),
            None => Some(self.backend_tls(true, &[], None, None)?),
        };
        let mut backend = Backend {
            timeouts: transport.timeouts,
            ..Backend::default()
        };
        backend.timeouts.send = backend
            .timeouts
            .send
            .or((!http2).then_some(DEFAULT_SEND_TIMEOUT));
        for (address, node) in addresses {
            let machine = self.retain(&node.unwrap_or_else(|| address.to_string()), || {
                Ok(Machine::default())
            })?;
            // An endpoint keeps its TLS settings alive, so their address in memory cannot come to mean others.
            let key = format!(
                "{address:?} {http2} {:?} {machine:p}",
                tls.as_ref().map(Arc::as_ptr)
            );
            let endpoint = self.retain(&key, || {
                Ok(Endpoint::new(address, http2, tls.clone(), machine))
            })?;
            backend.endpoints.push(endpoint);
        }
        Ok(backend)
    }
}

/// The ready endpoints, or else those that still serve while they terminate.
fn addresses(
    slices: &[Arc<EndpointSlice>],
    port_name: &str,
) -> BTreeMap<SocketAddr, Option<String>> {
    let (mut ready, mut terminating) = (BTreeMap::new(), BTreeMap::new());
    for slice in slices {
        let mut ports = slice.ports.iter().flatten();
        let port = ports.find(|port| port.name.as_deref().unwrap_or_default() == port_name);
        let Some(port) = port.and_then(|port| u16::try_from(port.port?).ok()) else {
            continue;
        };
        for endpoint in slice.endpoints.iter().flatten() {
            let ip = endpoint
                .addresses
                .first()
                .and_then(|text| text.parse().ok());
            let address = ip.map(|ip| (SocketAddr::new(ip, port), endpoint.node_name.clone()));
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            if conditions.ready.unwrap_or(true) {
                ready.extend(address);
            } else if conditions.serving == Some(true) {
                terminating.extend(address);
            }
        }
    }
    if ready.is_empty() { terminating } else { ready }
}
