//! Publishes the hosts that are served over TLS, for the issuer.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::{Client, DeleteOptions, Error, Reconciler, nodes};
use serde_json::json;

use super::claims::Claims;
use super::quota::{self, Demand};
use super::unless_gone;
use crate::events::Warning;
use crate::hosts::{self, Hosts};
use crate::issuing::{ADOPTED_PREFIX, NAME, NAMESPACE, REQUESTS, Request, Requests};
use crate::problem::Source;

/// What the requests and the issuer's results for them may take of the ConfigMap's 1 MiB.
const MAX_BYTES: usize = 768 << 10;
/// The issuer's status of a host, without the names in it.
const STATUS_OVERHEAD: usize = 450;

/// An estimate of the bytes of a request and of its results, which repeat each host and the route.
fn bytes(request: &Request) -> usize {
    let references = json!([request.route, request.secret]).to_string().len();
    let of_host = |host: &String| STATUS_OVERHEAD + references + 5 * host.len();
    2 * references + request.hosts.iter().map(of_host).sum::<usize>()
}

/// The requests that go to the issuer, and a Warning for those that do not fit. Pure.
///
/// A route gets no certificate for a host that it lost to another namespace: the issuer would use that for the winner too.
pub(crate) fn admit(
    all: &BTreeSet<Request>,
    claims: &Claims<'_>,
) -> (BTreeSet<Request>, Vec<Warning>) {
    let mut demands = Vec::new();
    for request in all {
        let namespace = request.route.namespace.as_str();
        let mut own = request.clone();
        if let Some(route) = claims.route(request) {
            let is_foreign = |host: &String| {
                let owner = claims.owner(host);
                owner.is_some_and(|owner| owner.key.namespace != namespace)
            };
            own.hosts
                .retain(|host| !(claims.has_lost(route, host) && is_foreign(host)));
            // A Gateway holds the keys for the routes of all namespaces that it admits.
            if route.kind != "Gateway" {
                own.foreign_hosts.clone_from(&own.hosts);
                own.foreign_hosts.retain(is_foreign);
            }
        }
        // Without hosts, it would ask for a default certificate.
        if own.hosts.is_empty() && !request.hosts.is_empty() {
            continue;
        }
        demands.push(Demand {
            namespace,
            cost: bytes(&own),
            item: own,
        });
    }

    let (admitted, refused) = quota::admit(demands, MAX_BYTES);
    let message = "no certificate is issued or checked for some of its hosts: all routes together may have about 800 hosts with TLS, and this namespace has used its share";
    let routes = BTreeSet::from_iter(refused.iter().filter_map(|request| claims.route(request)));
    let warning = |route: &Source| (route.clone(), "LimitExceeded", message.to_owned());
    (
        admitted.into_iter().collect(),
        routes.into_iter().map(warning).collect(),
    )
}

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
    let object = json!({"data": {REQUESTS: text}});
    api.client
        .apply::<ConfigMap>(Some(NAMESPACE), NAME, object)
        .await
}

/// The certificates stay.
pub(super) async fn remove(client: &Client) -> Result<(), Error> {
    let options = DeleteOptions::default();
    let deleted = client.delete::<ConfigMap>(Some(NAMESPACE), NAME, &options);
    unless_gone(deleted.await)
}
