//! One address for the ingress from `--lb-pool`: a LoadBalancer Service whose endpoints are the serving nodes.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use sampan_client::{
    Client, DeleteOptions, Error, ListParams, Lister, Patch, Reconciler, Resource,
};
use serde_json::{Value, json};

use super::{endpoints, unless_gone};
use crate::settings::{NAME, NAMESPACE, NO_ADDRESS};

const MANAGED_BY: &str = "app.kubernetes.io/managed-by";

pub(super) struct PoolServiceRequest {
    pub(super) is_possible: bool,
    /// Once made, the Service outlives the routes, because routers and DNS point at its address.
    pub(super) is_needed: bool,
    pub(super) address: Option<String>,
    /// Beside other entry points, a tunnel needs a Service for this one even if there is no pool.
    pub(super) has_siblings: bool,
    pub(super) ports: Value,
}

pub(crate) fn is_ours(service: &Service) -> bool {
    let mut labels = service.metadata.labels.iter().flatten();
    labels.any(|(key, value)| key == MANAGED_BY && value == NAME)
}

pub(crate) fn addresses(service: &Service) -> Vec<String> {
    let balancers = service
        .status
        .iter()
        .flat_map(|status| &status.load_balancer);
    balancers
        .flat_map(|one| one.ingress.iter().flatten())
        .filter_map(|one| one.ip.clone())
        .collect()
}

/// Its EndpointSlice goes with it.
pub(super) async fn remove(client: &Client) -> Result<(), Error> {
    match client.get::<Service>(Some(NAMESPACE), NAME).await {
        Ok(service) if is_ours(&service) => delete(NAME, client).await,
        other => unless_gone(other),
    }
}

/// Returns the addresses that the Service has.
pub(super) async fn update(
    wish: &PoolServiceRequest,
    ready: &[Arc<Node>],
    services: &Lister<Service>,
    api: &Reconciler,
) -> Result<Vec<String>, Error> {
    let service = services.get(Some(NAMESPACE), NAME);
    let is_balanced = wish.is_possible && wish.address.as_deref() != Some(NO_ADDRESS);
    let is_wanted = is_balanced || wish.has_siblings;
    match &service {
        Some(service) if !is_ours(service) => return Ok(Vec::new()),
        Some(_) if !is_wanted => return remove(&api.client).await.map(|()| Vec::new()),
        None if !is_wanted || !wish.is_needed => return Ok(Vec::new()),
        _ => {}
    }
    let spec = match is_balanced {
        true => spec(wish.address.as_deref(), &wish.ports),
        false => cluster_ip_spec(&wish.ports),
    };
    let object = json!({"metadata": {"labels": {MANAGED_BY: NAME}}, "spec": spec});
    keep(NAME, object, service.as_deref(), ready, api).await
}

/// Makes the Service as `wanted`, with the nodes as its endpoints. Returns its addresses.
pub(super) async fn keep(
    name: &str,
    wanted: Value,
    current: Option<&Service>,
    ready: &[Arc<Node>],
    api: &Reconciler,
) -> Result<Vec<String>, Error> {
    let (spec, present) = (&wanted["spec"], json!(current.map(|one| &one.spec)));
    if ["type", "loadBalancerIP", "ports"]
        .iter()
        .any(|key| present[key] != spec[key])
    {
        apply::<Service>(&api.client, name, wanted.clone()).await?;
    }
    let Some(service) = current else {
        return Ok(Vec::new());
    };

    let ours = ListParams::labels(format!("endpointslice.kubernetes.io/managed-by={NAME}"));
    let slices = api
        .follow_with::<EndpointSlice>(Some(NAMESPACE), ours, |_| true)
        .await;
    let target = |one: &Value| json!({"name": one["name"], "port": one["targetPort"], "protocol": one["protocol"]});
    let ports = Value::from_iter(spec["ports"].as_array().into_iter().flatten().map(target));
    endpoints::update(service, &ports, ready, &slices, &api.client).await?;
    Ok(addresses(service))
}

pub(super) async fn delete(name: &str, client: &Client) -> Result<(), Error> {
    let options = DeleteOptions::default();
    unless_gone(
        client
            .delete::<Service>(Some(NAMESPACE), name, &options)
            .await,
    )
}

/// Deletes the Services that have this label.
pub(super) async fn delete_all(label: &str, client: &Client) -> Result<(), Error> {
    for service in client
        .list::<Service>(Some(NAMESPACE), &ListParams::labels(label))
        .await?
    {
        delete(service.metadata.name.as_deref().unwrap_or_default(), client).await?;
    }
    Ok(())
}

pub(super) fn cluster_ip_spec(ports: &Value) -> Value {
    json!({"type": "ClusterIP", "ports": ports})
}

pub(super) fn spec(address: Option<&str>, ports: &Value) -> Value {
    // `Local` keeps the client's address, which allow-lists depend on.
    json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "allocateLoadBalancerNodePorts": false, "loadBalancerIP": address, "ports": ports})
}

pub(super) async fn apply<K: Resource>(
    client: &Client,
    name: &str,
    mut object: Value,
) -> Result<(), Error> {
    object["apiVersion"] = K::API_VERSION.into();
    object["kind"] = K::KIND.into();
    object["metadata"]["name"] = name.into();
    object["metadata"]["namespace"] = NAMESPACE.into();
    client
        .patch::<K>(Some(NAMESPACE), name, &Patch::Apply(object))
        .await
        .map(drop)
}
