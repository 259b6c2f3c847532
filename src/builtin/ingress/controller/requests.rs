//! Publishes the hosts that are served over TLS, for the issuer.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::{Client, DeleteOptions, Error, Patch, Reconciler, nodes};
use serde_json::json;

use super::unless_gone;
use crate::hosts::{self, Hosts};
use crate::issuing::{ADOPTED_PREFIX, NAME, NAMESPACE, REQUESTS, Request, Requests};

fn asks_cert_manager(metadata: &ObjectMeta) -> bool {
    let mut annotations = metadata.annotations.iter().flatten();
    annotations.any(|(key, value)| {
        matches!(
            key.as_str(),
            "cert-manager.io/issuer" | "cert-manager.io/cluster-issuer"
        ) || (key == "kubernetes.io/tls-acme" && value == "true")
    })
}

/// They are renewed without any route.
fn has_adoptions(map: &ConfigMap) -> bool {
    let mut entries = map.data.iter().flatten();
    entries.any(|(key, _)| key.starts_with(ADOPTED_PREFIX))
}

/// `objects` are the Ingresses and Gateways, which cert-manager reads annotations of.
pub(super) async fn update(
    hosts: Hosts,
    objects: &[&ObjectMeta],
    serving: &[Arc<Node>],
    api: &Reconciler,
) -> Result<(), Error> {
    let asking = Vec::from_iter(objects.iter().filter(|one| asks_cert_manager(one)));
    let mark = |request: Request| Request {
        asks_cert_manager: (asking.iter()).any(|one| one.uid == request.route.uid),
        ..request
    };
    let internal = |node: &Arc<Node>| nodes::addresses(node).pop();
    let mut requests = Requests {
        settings: hosts.settings,
        routes: hosts.requests.into_iter().map(mark).collect(),
        nodes: serving.iter().filter_map(internal).collect(),
    };
    let current = hosts::follow(api).await;
    if requests.routes.iter().all(|one| one.hosts.is_empty()) {
        let Some(current) = &current else {
            return Ok(());
        };
        match has_adoptions(current) {
            true => requests.settings = hosts::follow_settings(api).await,
            false => requests = Requests::default(),
        }
    }
    let text = json!(requests).to_string();
    if current.is_some_and(|map| map.data.as_ref().and_then(|all| all.get(REQUESTS)) == Some(&text))
    {
        return Ok(());
    }
    let metadata = json!({"name": NAME, "namespace": NAMESPACE});
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {REQUESTS: text}});
    let patch = Patch::Apply(object);
    let written = api.client.patch::<ConfigMap>(Some(NAMESPACE), NAME, &patch);
    written.await.map(drop)
}

/// The certificates stay.
pub(super) async fn remove(client: &Client) -> Result<(), Error> {
    let options = DeleteOptions::default();
    let deleted = client.delete::<ConfigMap>(Some(NAMESPACE), NAME, &options);
    unless_gone(deleted.await)
}
