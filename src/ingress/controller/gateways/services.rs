//! An address for each Gateway: a LoadBalancer Service that leads to ports of the nodes which only this Gateway has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use sampan_client::{Client, DeleteOptions, Error, ListParams, ObjectKey, Reconciler};
use serde_json::{Value, json};

use super::listening;
use crate::controller::{pool, unless_gone};
use crate::routes::Listener;
use crate::settings::{NAME, NAMESPACE};
use crate::sources::gateway::{
    Gateway, SERVICE_LABEL, TARGET_PORTS, hash, port_name, service_key, target_port,
};

/// The nodes' port for each of a Gateway's.
type Ports = BTreeMap<Listener, u16>;

/// Ports stay where they are. New ones start from a hash, so that a retry chooses the same, and a freed one is not soon reused.
fn allocate(gateways: &[(&Gateway, Option<Arc<Service>>)]) -> Vec<Ports> {
    let public = |gateway: &Gateway| {
        let served = gateway.listeners.iter().filter(|one| one.mode.is_some());
        // A Service cannot have a port twice; such listeners conflict anyway.
        BTreeMap::from_iter(served.map(|one| (one.public.port, one.public))).into_values()
    };
    let (mut taken, mut all) = (BTreeSet::new(), Vec::new());
    for (gateway, service) in gateways {
        let held =
            public(gateway).filter_map(|one| Some((one, target_port(service.as_ref()?, one)?)));
        all.push(Ports::from_iter(
            held.filter(|(_, port)| taken.insert(*port)),
        ));
    }
    for ((gateway, _), ports) in gateways.iter().zip(&mut all) {
        for listener in public(gateway) {
            if !ports.contains_key(&listener) {
                let (seed, count) = (
                    format!("{} {}", gateway.key(), port_name(listener)),
                    TARGET_PORTS.len(),
                );
                let mut candidates = TARGET_PORTS
                    .cycle()
                    .skip(hash(&seed) as usize % count)
                    .take(count);
                ports.extend(
                    candidates
                        .find(|port| taken.insert(*port))
                        .map(|port| (listener, port)),
                );
            }
        }
    }
    all
}

/// Returns the addresses by Gateway.
pub(super) async fn update(
    gateways: &[Gateway],
    serving: &[Arc<Node>],
    api: &Reconciler,
) -> (BTreeMap<ObjectKey, Vec<String>>, Result<(), Error>) {
    let services = api
        .follow_with::<Service>(None, ListParams::labels(SERVICE_LABEL), |_| true)
        .await;
    let (mut addresses, mut result) = (BTreeMap::new(), Ok(()));
    // A refused Gateway keeps its address while it is being repaired.
    let keeps = |one: &&Gateway| one.own_addresses.is_some() || one.refusal.is_some();
    let kept = BTreeSet::from_iter(
        gateways
            .iter()
            .filter(keeps)
            .map(|one| service_key(&one.key())),
    );
    for service in services.list(Some(NAMESPACE)) {
        let key = ObjectKey::of(&service.metadata);
        if !kept.contains(&key) {
            result = result.and(remove(&key.name, &api.client).await);
        }
    }
    let with_service = |one| (one, services.get_key(&service_key(&Gateway::key(one))));
    let gateways = Vec::from_iter(gateways.iter().filter(keeps).map(with_service));
    for ((gateway, service), ports) in gateways.iter().zip(allocate(&gateways)) {
        if gateway.refusal.is_none() && !ports.is_empty() {
            result = result.and(keep(gateway, service.as_deref(), &ports, serving, api).await);
            let assigned = service.as_deref().map(pool::addresses);
            addresses.insert(gateway.key(), assigned.unwrap_or_default());
        }
    }
    (addresses, result)
}

async fn keep(
    gateway: &Gateway,
    service: Option<&Service>,
    ports: &Ports,
    serving: &[Arc<Node>],
    api: &Reconciler,
) -> Result<(), Error> {
    let name = service_key(&gateway.key()).name;
    let address = gateway
        .own_addresses
        .iter()
        .flatten()
        .next()
        .map(ToString::to_string);
    let wanted = Value::from_iter(ports.iter().map(|(public, target)| {
        json!({"name": port_name(*public), "port": public.port, "protocol": "TCP", "targetPort": target})
    }));
    let is_current = |service: &&Service| {
        let mut spec = service.spec.iter();
        spec.any(|spec| spec.load_balancer_ip == address && json!(spec.ports) == wanted)
    };
    let Some(service) = service.filter(is_current) else {
        let metadata = json!({"labels": {SERVICE_LABEL: "true"}, "annotations": {SERVICE_LABEL: gateway.key().to_string()}});
        let object = json!({"metadata": metadata, "spec": pool::spec(address.as_deref(), &wanted)});
        return pool::apply::<Service>(&api.client, &name, object).await;
    };
    let ours = ListParams::labels(format!("endpointslice.kubernetes.io/managed-by={NAME}"));
    let slices = api
        .follow_with::<EndpointSlice>(Some(NAMESPACE), ours, |_| true)
        .await;
    let nodes = listening(serving, &ports.values().copied().collect());
    let ports = Value::from_iter(ports.iter().map(
        |(public, target)| json!({"name": port_name(*public), "port": target, "protocol": "TCP"}),
    ));
    pool::keep_endpoints(service, &ports, &nodes, &slices, &api.client).await
}

async fn remove(name: &str, client: &Client) -> Result<(), Error> {
    unless_gone(
        client
            .delete::<Service>(Some(NAMESPACE), name, &DeleteOptions::default())
            .await,
    )
}

pub(super) async fn remove_all(client: &Client) -> Result<(), Error> {
    let ours = ListParams::labels(SERVICE_LABEL);
    for service in client.list::<Service>(Some(NAMESPACE), &ours).await? {
        remove(&ObjectKey::of(&service.metadata).name, client).await?;
    }
    Ok(())
}
