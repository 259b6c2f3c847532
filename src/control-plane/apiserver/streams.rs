//! Requests that become streams to kubelets, pods and services: logs, exec, attach, port-forward and the proxies.
//!
//! The streams are opaque: an upgraded connection is joined to one to the kubelet and bytes are copied. Only
//! port-forwarding inside a WebSocket is unwrapped, because kubelets expect plain SPDY.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONNECTION, USER_AGENT};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::{Mutex, MutexGuard};
use sampan_api::{ResourceDef, Status};
use sampan_net::client::ClientError;
use sampan_net::{Body, ClientConfig, ClientTls, HttpClient, Trust};
use sampan_pki::Identity;
use sampan_util::lru::Lru;
use serde_json::Value;
use tokio::time::Instant;

use self::metered::{KubeletResponse, ResponseCache};
use crate::auth::ObjectSource;
use crate::egress::Egress;

pub(crate) mod forward;
pub mod links;
pub(crate) mod location;
mod metered;
pub(crate) mod upgrade;

/// The largest response of a kubelet that is read into memory.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
const MAX_CLIENTS: usize = 256;

/// The relay's dependencies.
pub struct RelayConfig {
    /// Where pods, nodes, services and endpoints are looked up.
    pub objects: Arc<dyn ObjectSource>,
    /// The API server's client certificate for kubelets.
    pub kubelet_client: Identity,
    /// The CAs of kubelets' serving certificates (PEM).
    pub kubelet_authorities: String,
    /// The node of this machine, if it has one.
    pub own_node: Option<String>,
    /// How nodes are reached.
    pub egress: Arc<dyn Egress>,
}

/// Reaches kubelets, pods and services.
pub struct Relay {
    objects: Arc<dyn ObjectSource>,
    pub(crate) own_node: Option<String>,
    egress: Arc<dyn Egress>,
    clients: Mutex<Clients>,
    metered: ResponseCache,
}

/// The type of backend that an HTTP client connects to.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Backend {
    Kubelet,
    /// A kubelet whose certificate is not to be verified (an option of logs).
    UnverifiedKubelet,
    /// Pods and other ports of the node, whose certificates cannot be verified.
    Workload,
}

struct Clients {
    kubelet_client: Identity,
    kubelet_authorities: String,
    /// Connections are pooled by address, which nodes behind NAT may share; so each node has clients of its own.
    by_node: Lru<(String, Backend), HttpClient>,
}

impl Clients {
    fn new(identity: &Identity, authorities: &str) -> Result<Self, ClientError> {
        let clients = Self {
            kubelet_client: identity.clone(),
            kubelet_authorities: authorities.to_owned(),
            by_node: Lru::new(MAX_CLIENTS),
        };
        // Bad certificates are reported now, not by each request.
        clients.tls(Backend::Kubelet).config(&[])?;
        Ok(clients)
    }

    fn tls(&self, backend: Backend) -> ClientTls {
        ClientTls {
            trust: match backend {
                Backend::Kubelet => Trust::Authorities(self.kubelet_authorities.clone()),
                Backend::UnverifiedKubelet | Backend::Workload => Trust::Anything,
            },
            identity: (backend != Backend::Workload).then(|| self.kubelet_client.clone()),
        }
    }
}

impl Relay {
    pub fn new(config: RelayConfig) -> Result<Self, ClientError> {
        let clients = Clients::new(&config.kubelet_client, &config.kubelet_authorities)?;
        Ok(Self {
            clients: Mutex::new(clients),
            metered: ResponseCache::new(),
            own_node: config.own_node,
            objects: config.objects,
            egress: config.egress,
        })
    }

    /// Replaces the client certificate and CAs for new requests; running streams continue.
    pub fn replace(&self, identity: &Identity, authorities: &str) -> Result<(), ClientError> {
        *self.clients() = Clients::new(identity, authorities)?;
        Ok(())
    }

    /// The CAs of the kubelets' serving certificates, as PEM.
    pub fn kubelet_authorities(&self) -> String {
        self.clients().kubelet_authorities.clone()
    }

    /// The name of this server's node, unless it runs without an agent.
    pub fn own_node(&self) -> Option<&str> {
        self.own_node.as_deref()
    }

    fn clients(&self) -> MutexGuard<'_, Clients> {
        self.clients.lock()
    }

    pub(crate) fn client(&self, node: &str, backend: Backend) -> Result<HttpClient, Status> {
        let (mut clients, key) = (self.clients(), (node.to_owned(), backend));
        if let Some(client) = clients.by_node.get(&key) {
            return Ok(client.clone());
        }
        let config = ClientConfig {
            tls: clients.tls(backend),
            dialer: match backend {
                Backend::Kubelet | Backend::UnverifiedKubelet => self.egress.kubelet_dialer(node),
                Backend::Workload => self.egress.pod_dialer(node),
            },
            http2: false,
        };
        let client = HttpClient::new(&config).map_err(Status::internal)?;
        clients.by_node.insert(key, client.clone());
        Ok(client)
    }

    pub(crate) fn object(
        &self,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Bytes, Status> {
        self.objects
            .object("", resource, namespace, name)
            .ok_or_else(|| Status::not_found("", resource, name))
    }

    /// `https://host:port` of a node's kubelet.
    pub fn kubelet_url(&self, node: &str) -> Result<String, Status> {
        let object = self.object("nodes", "", node)?;
        let object: Value = serde_json::from_slice(&object).map_err(Status::internal)?;
        let (host, port) = location::kubelet(&object)?;
        Ok(format!("https://{}", location::join_host_port(&host, port)))
    }

    /// `Null` if there is no such object.
    fn parsed(&self, resource: &str, namespace: &str, name: &str) -> Value {
        let object = self.objects.object("", resource, namespace, name);
        let parsed = object.and_then(|object| serde_json::from_slice(&object).ok());
        parsed.unwrap_or_default()
    }

    /// `None` unless the node is metered and ready.
    fn metered_state(&self, node: &str) -> Option<Value> {
        let object = self.objects.object("", "nodes", "", node)?;
        // Most nodes are not, and the metrics API asks for each.
        let metadata = sampan_api::text::member(&object, "metadata")?;
        let labels = sampan_api::text::member(metadata, "labels")?;
        sampan_api::text::member(labels, sampan_api::link::LABEL)?;
        metered::node_state(&serde_json::from_slice(&object).ok()?)
    }

    /// Until when metrics that are read now are reused; `None` unless the node is metered and ready.
    pub(crate) fn metered_period_end(&self, node: &str) -> Option<Instant> {
        self.metered_state(node)?;
        Some(self.metered.period_end())
    }

    /// The response of a metered node's kubelet to a GET that pollers repeat, from the cache if possible. `None` for other
    /// nodes and paths. The caller must have authorized the request.
    pub(crate) async fn cached_get(
        &self,
        node: &str,
        path: &str,
    ) -> Option<Result<Response<Body>, Status>> {
        let get_pod = |namespace: &str, name: &str| self.parsed("pods", namespace, name);
        let version = metered::version(path, self.metered_state(node)?, get_pod)?;
        let response = self.metered_get(node, path, Some(version)).await;
        Some(response.map(Response::from))
    }

    async fn metered_get(
        &self,
        node: &str,
        path: &str,
        version: Option<Value>,
    ) -> Result<KubeletResponse, Status> {
        let url = upgrade::url(&format!("{}{path}", self.kubelet_url(node)?))?;
        let fetch = metered::fetch(self.client(node, Backend::Kubelet)?, url.clone());
        self.metered.get(node, url, version, fetch).await
    }

    /// Sends a request to a node's kubelet. A response other than a success is returned too.
    pub async fn kubelet_request(
        &self,
        node: &str,
        method: http::Method,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Body>, Status> {
        if method == http::Method::GET
            && let Some(response) = self.cached_get(node, path).await
        {
            return response;
        }
        let mut request = Request::new(sampan_net::full(body));
        *request.method_mut() = method;
        *request.uri_mut() = upgrade::url(&format!("{}{path}", self.kubelet_url(node)?))?;
        let response = self
            .client(node, Backend::Kubelet)?
            .send(request)
            .await
            .map_err(Status::internal)?;
        Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()))
    }

    /// The status of `GET /` at a port of a Pod. It takes the way of the Pod's `proxy`, and fails in the same words.
    pub async fn pod_front_page(
        &self,
        (namespace, name): (&str, &str),
        scheme: &str,
        port: &str,
        user_agent: &'static str,
    ) -> Result<http::StatusCode, Status> {
        let pod = self.parsed("pods", namespace, name);
        let backend = location::pod_backend(&pod, scheme, port)?;
        let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();

        let mut request = Request::new(sampan_net::empty());
        *request.uri_mut() = upgrade::url(&format!("{backend}/"))?;
        for (header, value) in [(USER_AGENT, user_agent), (CONNECTION, "close")] {
            let value = http::HeaderValue::from_static(value);
            request.headers_mut().insert(header, value);
        }
        let response = self.client(node, Backend::Workload)?.send(request).await;
        let response = response.map_err(|error| forward::unreachable(&error))?;
        Ok(response.status())
    }

    /// GETs a path from a node's kubelet.
    pub(crate) async fn kubelet_get(&self, node: &str, path: &str) -> Result<Bytes, Status> {
        let url = format!("{}{path}", self.kubelet_url(node)?);
        if self.metered_state(node).is_some() {
            let response = self.metered_get(node, path, None).await?;
            let code = response.status;
            let body = code.is_success().then_some(response.body);
            return body.ok_or_else(|| Status::internal(format!("Get {url:?}: {code}")));
        }
        let mut request = Request::new(sampan_net::empty());
        *request.uri_mut() = upgrade::url(&url)?;
        let answer = self.client(node, Backend::Kubelet)?.send(request).await;
        let answer = answer.map_err(|error| Status::internal(format!("Get {url:?}: {error}")))?;
        let code = answer.status();
        if !code.is_success() {
            return Err(Status::internal(format!("Get {url:?}: {code}")));
        }
        let body = Limited::new(answer.into_body(), MAX_RESPONSE_BYTES)
            .collect()
            .await;
        let body = body.map_err(|error| Status::internal(format!("Get {url:?}: {error}")))?;
        Ok(body.to_bytes())
    }
}

/// Whether the subresource is a stream.
pub fn is_stream(def: &ResourceDef, subresource: &str) -> bool {
    def.group().is_empty()
        && matches!(
            (&*def.kind, subresource),
            ("Pod", "attach" | "exec" | "log" | "portforward" | "proxy")
                | ("Node" | "Service", "proxy")
        )
}
