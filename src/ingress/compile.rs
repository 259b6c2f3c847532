//! Compiles Ingresses, Services, EndpointSlices and Secrets into a routing table.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressSpec};
use sampan_client::ObjectKey;
use sampan_client::nodes::annotation;

use crate::annotations::{AnnotationError, Options};
use crate::auth::{HtpasswdError, Users};
use crate::metrics::Metrics;
use crate::routes::{Access, PathType, Policy, Route, Table, normalize};
use crate::tls;
use crate::upstream::{Backend, Endpoint, Protocol};

const TRAEFIK_SCHEME: &str = "traefik.ingress.kubernetes.io/service.serversscheme";

/// What is wrong with an Ingress.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Problem {
    #[error("{0}; requests get 503")]
    Annotation(AnnotationError),
    #[error("Secret {0} does not exist")]
    NoSecret(String),
    #[error("Secret {0} is not an htpasswd file: {1}; requests get 503")]
    Htpasswd(String, HtpasswdError),
    #[error("Secret {0} has no usable certificate: {1}")]
    Certificate(String, String),
    #[error("Service {0} does not exist")]
    NoService(String),
    #[error("Service {0} has no TCP port {1}")]
    NoPort(String, String),
    #[error("only Services with endpoints can be backends, not resources or ExternalName Services")]
    UnsupportedBackend,
    #[error("path {0:?} is invalid")]
    Path(String),
    #[error("{0} is already served by the older Ingress {1}")]
    Conflict(String, ObjectKey),
}

impl Problem {
    /// Of the event.
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::Annotation(_) => "InvalidAnnotation",
            Self::NoSecret(_) | Self::Htpasswd(..) | Self::Certificate(..) => "InvalidSecret",
            Self::NoService(_) | Self::NoPort(..) | Self::UnsupportedBackend => "InvalidBackend",
            Self::Path(_) => "InvalidPath",
            Self::Conflict(..) => "RouteConflict",
        }
    }
}

/// The objects that Ingresses refer to.
pub(crate) trait Objects {
    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>>;
    fn slices(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>>;
    /// The outer `None` means that the Secret has not been loaded yet.
    fn secret(&self, key: &ObjectKey) -> Option<Option<Arc<Secret>>>;
}

/// What a new table takes over from the last one: connection pools, and verified passwords by the Secret's version.
#[derive(Default)]
pub(crate) struct Retained {
    pub(crate) endpoints: HashMap<(SocketAddr, Protocol), Arc<Endpoint>>,
    users: HashMap<(ObjectKey, Option<String>), Arc<Users>>,
}

#[derive(Default)]
pub(crate) struct Compiled {
    pub(crate) table: Table,
    pub(crate) retained: Retained,
    pub(crate) problems: Vec<(Arc<Ingress>, Problem)>,
}

/// `ingresses` are in the order of precedence.
pub(crate) fn compile(
    ingresses: &[Arc<Ingress>],
    objects: &dyn Objects,
    previous: &Retained,
    metrics: &Metrics,
) -> Compiled {
    let mut compiled = Compiled::default();
    for ingress in ingresses {
        let mut compiler = Compiler {
            key: ObjectKey::of(&ingress.metadata),
            ingress,
            objects,
            previous,
            out: &mut compiled,
        };
        if let Some(spec) = &ingress.spec {
            let policy = compiler.policy(metrics);
            compiler.routes(spec, &policy);
            compiler.certificates(spec);
        }
    }
    compiled
}

struct Compiler<'a> {
    key: ObjectKey,
    ingress: &'a Arc<Ingress>,
    objects: &'a dyn Objects,
    previous: &'a Retained,
    out: &'a mut Compiled,
}

fn hosts(spec: &IngressSpec) -> impl Iterator<Item = &str> {
    spec.rules
        .iter()
        .flatten()
        .filter_map(|rule| rule.host.as_deref())
}

fn data<'a>(secret: &'a Secret, key: &str) -> Option<&'a [u8]> {
    Some(&secret.data.as_ref()?.get(key)?.0)
}

impl Compiler<'_> {
    fn report<T>(&mut self, result: Result<T, Problem>) -> Option<T> {
        let problems = &mut self.out.problems;
        result
            .map_err(|problem| problems.push((Arc::clone(self.ingress), problem)))
            .ok()
    }

    fn sibling(&self, name: &str) -> ObjectKey {
        ObjectKey::new(&self.key.namespace, name)
    }

    fn secret(&mut self, name: &str) -> Option<Arc<Secret>> {
        let loaded = self.objects.secret(&self.sibling(name))?;
        self.report(loaded.ok_or_else(|| Problem::NoSecret(name.to_owned())))
    }

    fn policy(&mut self, metrics: &Metrics) -> Arc<Policy> {
        let options = self.report(Options::of(&self.ingress.metadata).map_err(Problem::Annotation));
        let access = match options.as_ref().map(|options| &options.auth_secret) {
            None => Access::Closed,
            Some(None) => Access::Open,
            Some(Some(name)) => self.users(name).map_or(Access::Closed, Access::Basic),
        };
        Arc::new(Policy {
            ingress: self.key.clone(),
            options: options.unwrap_or_default(),
            access,
            metrics: metrics.of(&self.key),
        })
    }

    fn users(&mut self, name: &str) -> Option<Arc<Users>> {
        let secret = self.secret(name)?;
        let version = (self.sibling(name), secret.metadata.resource_version.clone());
        let users = match self.previous.users.get(&version) {
            Some(users) => Arc::clone(users),
            None => {
                let file = data(&secret, "auth").or_else(|| data(&secret, "users"));
                let parsed = Users::parse(file.unwrap_or_default());
                Arc::new(
                    self.report(parsed.map_err(|error| Problem::Htpasswd(name.to_owned(), error)))?,
                )
            }
        };
        Some(Arc::clone(
            self.out.retained.users.entry(version).or_insert(users),
        ))
    }

    fn routes(&mut self, spec: &IngressSpec, policy: &Arc<Policy>) {
        for rule in spec.rules.iter().flatten() {
            for path in rule.http.iter().flat_map(|http| &http.paths) {
                let added = self.route(rule.host.as_deref().unwrap_or_default(), path, policy);
                self.report(added);
            }
        }
        let Some(backend) = &spec.default_backend else {
            return;
        };
        let backend = self.backend(backend, policy);
        for host in hosts(spec).chain([""]) {
            let route = Route {
                path: Vec::new(),
                kind: PathType::Default,
                backend: Arc::clone(&backend),
                policy: Arc::clone(policy),
            };
            // Many charts set a default backend; losing it matters only to an Ingress that has nothing else.
            if let Err(holder) = self.out.table.add(host, route)
                && spec.rules.as_ref().is_none_or(Vec::is_empty)
            {
                self.report::<()>(Err(Problem::Conflict(
                    "the default backend".to_owned(),
                    holder,
                )));
            }
        }
    }

    fn route(
        &mut self,
        host: &str,
        rule: &HTTPIngressPath,
        policy: &Arc<Policy>,
    ) -> Result<(), Problem> {
        let text = rule.path.as_deref().unwrap_or("/");
        let mut path = normalize(text)
            .ok_or_else(|| Problem::Path(text.to_owned()))?
            .into_owned();
        let kind = match rule.path_type.as_str() {
            "Exact" => PathType::Exact,
            "Prefix" => PathType::Prefix,
            _ if path.len() <= 1 => PathType::Prefix,
            _ => PathType::StringPrefix,
        };
        if kind == PathType::Prefix {
            path.pop_if(|last| *last == b'/');
        }
        let route = Route {
            path,
            kind,
            backend: self.backend(&rule.backend, policy),
            policy: Arc::clone(policy),
        };
        match self.out.table.add(host, route) {
            Err(holder) if holder != self.key => {
                Err(Problem::Conflict(format!("{host}{text}"), holder))
            }
            _ => Ok(()),
        }
    }

    /// A broken backend has no endpoints, so its requests get 503 instead of another route.
    fn backend(&mut self, backend: &IngressBackend, policy: &Policy) -> Arc<Backend> {
        let resolved = self.resolve(backend, policy);
        Arc::new(self.report(resolved).unwrap_or_default())
    }

    fn resolve(&mut self, backend: &IngressBackend, policy: &Policy) -> Result<Backend, Problem> {
        let target = backend
            .service
            .as_ref()
            .ok_or(Problem::UnsupportedBackend)?;
        let key = self.sibling(&target.name);
        let service = self.objects.service(&key);
        let service = service.ok_or_else(|| Problem::NoService(target.name.clone()))?;
        let spec = service
            .spec
            .as_ref()
            .filter(|spec| spec.type_.as_deref() != Some("ExternalName"));
        let ports = spec
            .ok_or(Problem::UnsupportedBackend)?
            .ports
            .iter()
            .flatten();
        let wanted = target.port.clone().unwrap_or_default();
        let mut tcp =
            ports.filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"));
        let port = tcp.find(|port| match wanted.number {
            Some(number) => port.port == number,
            None => port.name == wanted.name,
        });
        let port = port.ok_or_else(|| {
            let name = wanted
                .number
                .map(|number| number.to_string())
                .or(wanted.name);
            Problem::NoPort(target.name.clone(), name.unwrap_or_default())
        })?;
        let declared = [
            annotation(&service.metadata, TRAEFIK_SCHEME),
            port.app_protocol.as_deref(),
        ];
        let declared = declared.into_iter().flatten().find_map(Protocol::parse);
        let protocol = policy.options.protocol.or(declared).unwrap_or_default();
        let addresses = addresses(
            &self.objects.slices(&key),
            port.name.as_deref().unwrap_or_default(),
        );
        let endpoints = addresses.into_iter().map(|address| {
            let known = self.previous.endpoints.get(&(address, protocol)).cloned();
            let entry = self.out.retained.endpoints.entry((address, protocol));
            Arc::clone(
                entry.or_insert_with(|| known.unwrap_or_else(|| Endpoint::new(address, protocol))),
            )
        });
        Ok(Backend {
            endpoints: endpoints.collect(),
            protocol,
            ..Backend::default()
        })
    }

    fn certificates(&mut self, spec: &IngressSpec) {
        for entry in spec.tls.iter().flatten() {
            let name = entry.secret_name.as_deref().unwrap_or_default();
            let Some(secret) = self.secret(name) else {
                continue;
            };
            let part = |key| data(&secret, key).unwrap_or_default();
            let loaded = tls::certified_key(part("tls.crt"), part("tls.key"));
            let loaded =
                loaded.map_err(|error| Problem::Certificate(name.to_owned(), error.to_string()));
            let Some(certificate) = self.report(loaded) else {
                continue;
            };
            let mut names: Vec<&str> = entry.hosts.iter().flatten().map(String::as_str).collect();
            if names.is_empty() {
                names.extend(hosts(spec));
            }
            if names.is_empty() {
                names.push("");
            }
            for host in names {
                self.out
                    .table
                    .certificates
                    .entry(host)
                    .or_insert_with(|| Arc::clone(&certificate));
            }
        }
    }
}

/// The ready endpoints, or else those that still serve while they terminate.
fn addresses(slices: &[Arc<EndpointSlice>], port_name: &str) -> BTreeSet<SocketAddr> {
    let (mut ready, mut terminating) = (BTreeSet::new(), BTreeSet::new());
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
            let address = ip.map(|ip| SocketAddr::new(ip, port));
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
