//! A server's calls to the image routes of kubelets.

use std::sync::Arc;
use std::time::Duration;

use http::{Method, Response};
use k8s_openapi::api::core::v1::Node;
use sampan_api::Status;
use sampan_apiserver::streams::Relay;
use sampan_client::Error;
use sampan_kubelet::images::lookup::{LOOKUP_PATH, LOOKUP_TIMEOUT, LookupRequest, LookupResponse};
use sampan_kubelet::images::protocol::{self, BLOBS_PATH, CachedImage};
use sampan_net::Body;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::update_check::LookupTransport;

#[derive(Clone)]
pub struct Kubelets {
    pub relay: Arc<Relay>,
    /// Whether a node is that of a server.
    pub is_server: Arc<dyn Fn(&str) -> bool + Send + Sync>,
}

impl Kubelets {
    /// A blob from `offset` on.
    pub async fn blob(&self, node: &str, digest: &str, offset: u64) -> Result<Body, Error> {
        let path = format!("{BLOBS_PATH}/{digest}?offset={offset}");
        Ok(self.open(node, &path, None).await?.into_body())
    }

    /// A POST if there is a message, and otherwise a GET.
    async fn open(
        &self,
        node: &str,
        path: &str,
        message: Option<Value>,
    ) -> Result<Response<Body>, Error> {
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
            code if code.is_success() => Ok(response),
            code => {
                Err(Status::internal(format!("node {node} responded to {path} with {code}")).into())
            }
        }
    }

    pub async fn call<T: DeserializeOwned>(
        &self,
        node: &str,
        path: &str,
        message: Option<Value>,
        timeout: Duration,
    ) -> Result<T, Error> {
        let response =
            async { protocol::decode(self.open(node, path, message).await?.into_body()).await };
        tokio::time::timeout(timeout, response)
            .await
            .map_err(|_| Status::internal(format!("node {node} did not respond in time")))?
    }
}

impl LookupTransport for Kubelets {
    async fn look_up(&self, node: &str, request: &LookupRequest) -> Result<LookupResponse, Error> {
        let timeout = LOOKUP_TIMEOUT + Duration::from_secs(10);
        self.call(node, LOOKUP_PATH, Some(serde_json::json!(request)), timeout)
            .await
    }
}

pub fn architecture(node: &Node) -> &str {
    node.status
        .as_ref()
        .and_then(|status| status.node_info.as_ref())
        .map_or("", |info| &info.architecture)
}

/// The images in the Node's status: only the largest, and up to a minute old.
pub fn reported_images(node: &Node) -> Vec<CachedImage> {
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
