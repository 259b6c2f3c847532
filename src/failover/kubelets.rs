//! A server's calls to the image routes of kubelets.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use k8s_openapi::api::core::v1::Node;
use sampan_api::Status;
use sampan_apiserver::streams::Relay;
use sampan_client::Error;
use sampan_kubelet::images::protocol::{self, CachedImage};
use sampan_net::Body;
use serde::de::DeserializeOwned;
use serde_json::Value;

#[derive(Clone)]
pub struct Kubelets {
    pub relay: Arc<Relay>,
    /// Whether a node is that of a server.
    pub is_server: Arc<dyn Fn(&str) -> bool + Send + Sync>,
}

impl Kubelets {
    /// A POST if there is a message, and otherwise a GET.
    pub(crate) async fn open(
        &self,
        node: &str,
        path: &str,
        message: Option<Value>,
    ) -> Result<Body, Error> {
        let method = if message.is_some() {
            Method::POST
        } else {
            Method::GET
        };
        let body = message
            .map(|message| message.to_string())
            .unwrap_or_default();
        let response = self
            .relay
            .kubelet_request(node, method, path, body.into())
            .await?;
        match response.status() {
            code if code.is_success() => Ok(response.into_body()),
            code => {
                Err(Status::internal(format!("node {node} responded to {path} with {code}")).into())
            }
        }
    }

    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        node: &str,
        path: &str,
        message: Option<Value>,
        timeout: Duration,
    ) -> Result<T, Error> {
        let response = async { protocol::decode(self.open(node, path, message).await?).await };
        tokio::time::timeout(timeout, response)
            .await
            .map_err(|_| Status::internal(format!("node {node} did not respond in time")))?
    }
}

pub(crate) fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

pub(crate) fn architecture(node: &Node) -> &str {
    node.status
        .as_ref()
        .and_then(|status| status.node_info.as_ref())
        .map_or("", |info| &info.architecture)
}

/// The images in the Node's status: only the largest, and up to a minute old.
pub(crate) fn reported_images(node: &Node) -> Vec<CachedImage> {
    let all = node
        .status
        .iter()
        .flat_map(|status| &status.images)
        .flatten();
    all.map(|image| CachedImage {
        names: image.names.clone().unwrap_or_default(),
        size: image.size_bytes.unwrap_or_default().unsigned_abs(),
        ..CachedImage::default()
    })
    .collect()
}
