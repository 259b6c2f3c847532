//! Requests that become streams to kubelets, pods and services: logs, exec, attach, port-forward and
//! the proxies.
//!
//! Nothing is understood here of what flows: an upgraded connection is joined to one to the kubelet
//! and bytes are copied. Only port-forwarding inside a WebSocket is unpacked, because kubelets take
//! it bare.

use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Limited};
use sampan_api::{ResourceDef, Status};
use sampan_net::client::ClientError;
use sampan_net::{ClientConfig, ClientTls, Dialer, HttpClient, Trust};
use sampan_pki::Identity;
use serde_json::Value;

use crate::auth::ObjectSource;

pub(crate) mod forward;
pub mod links;
pub(crate) mod location;
pub(crate) mod upgrade;

/// The largest response of a kubelet that is read into memory.
const MAX_ANSWER: usize = 16 << 20;

/// What the relay is made of.
pub struct RelayConfig {
    /// Where pods, nodes, services and endpoints are looked up.
    pub objects: Arc<dyn ObjectSource>,
    /// What the API server shows to kubelets.
    pub kubelet_client: Identity,
    /// Who signs kubelets' serving certificates (PEM).
    pub kubelet_authorities: String,
    /// The node of this machine, if it has one.
    pub own_node: Option<String>,
    /// How nodes are reached.
    pub dialer: Arc<dyn Dialer>,
}

/// Reaches kubelets, pods and services.
pub struct Relay {
    objects: Arc<dyn ObjectSource>,
    pub(crate) own_node: Option<String>,
    dialer: Arc<dyn Dialer>,
    kubelets: RwLock<Kubelets>,
    /// For pods and services, whose certificates nobody knows.
    pub(crate) backends: HttpClient,
}

/// Clients with the identity that kubelets know; exchanged with it.
#[derive(Clone)]
pub(crate) struct Kubelets {
    pub(crate) checked: HttpClient,
    /// For kubelets whose certificate shall not be checked (an option of logs).
    pub(crate) unchecked: HttpClient,
}

fn client(
    dialer: &Arc<dyn Dialer>,
    trust: Trust,
    identity: Option<&Identity>,
) -> Result<HttpClient, ClientError> {
    HttpClient::new(&ClientConfig {
        tls: ClientTls {
            trust,
            identity: identity.cloned(),
        },
        dialer: Arc::clone(dialer),
        http2: false,
    })
}

impl Relay {
    pub fn new(config: RelayConfig) -> Result<Self, ClientError> {
        let authorities = config.kubelet_authorities;
        let kubelets = Kubelets::new(&config.dialer, &authorities, &config.kubelet_client)?;
        Ok(Self {
            kubelets: RwLock::new(kubelets),
            backends: client(&config.dialer, Trust::Anything, None)?,
            own_node: config.own_node,
            objects: config.objects,
            dialer: config.dialer,
        })
    }

    /// Requests from now on show this to kubelets and believe those authorities; running streams go on.
    pub fn replace(&self, identity: &Identity, authorities: &str) -> Result<(), ClientError> {
        let kubelets = Kubelets::new(&self.dialer, authorities, identity)?;
        *self
            .kubelets
            .write()
            .unwrap_or_else(PoisonError::into_inner) = kubelets;
        Ok(())
    }

    pub(crate) fn kubelets(&self) -> Kubelets {
        let kubelets = self.kubelets.read();
        kubelets.unwrap_or_else(PoisonError::into_inner).clone()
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
    pub(crate) fn kubelet_url(&self, node: &str) -> Result<String, Status> {
        let object = self.object("nodes", "", node)?;
        let object: Value = serde_json::from_slice(&object).map_err(Status::internal)?;
        let (host, port) = location::kubelet(&object)?;
        Ok(format!("https://{}", location::join_host_port(&host, port)))
    }

    /// What a node's kubelet answers to a GET.
    pub(crate) async fn ask_kubelet(&self, node: &str, path: &str) -> Result<Bytes, Status> {
        let url = format!("{}{path}", self.kubelet_url(node)?);
        let mut request = Request::new(sampan_net::empty());
        *request.uri_mut() = upgrade::url(&url)?;
        let answer = self.kubelets().checked.send(request).await;
        let answer = answer.map_err(|error| Status::internal(format!("Get {url:?}: {error}")))?;
        let code = answer.status();
        if !code.is_success() {
            return Err(Status::internal(format!("Get {url:?}: {code}")));
        }
        let body = Limited::new(answer.into_body(), MAX_ANSWER).collect().await;
        let body = body.map_err(|error| Status::internal(format!("Get {url:?}: {error}")))?;
        Ok(body.to_bytes())
    }
}

impl Kubelets {
    fn new(
        dialer: &Arc<dyn Dialer>,
        authorities: &str,
        identity: &Identity,
    ) -> Result<Self, ClientError> {
        let checked = Trust::Authorities(authorities.to_owned());
        Ok(Self {
            checked: client(dialer, checked, Some(identity))?,
            unchecked: client(dialer, Trust::Anything, Some(identity))?,
        })
    }
}

/// Whether the subresource is answered here.
pub fn is_stream(def: &ResourceDef, subresource: &str) -> bool {
    def.group().is_empty()
        && matches!(
            (&*def.kind, subresource),
            ("Pod", "attach" | "exec" | "log" | "portforward" | "proxy")
                | ("Node" | "Service", "proxy")
        )
}
