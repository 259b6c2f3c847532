//! An address for each Gateway: a LoadBalancer Service that leads to ports of the nodes which only this Gateway has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use sampan_client::{Error, ListParams, ObjectKey, Reconciler};
use sampan_types::keys;
use serde_json::{Value, json};

use crate::controller::pool;
use crate::routes::Listener;
use crate::settings::NAMESPACE;
use crate::sources::gateway::{Gateway, TARGET_PORTS, hash, port_name, service_key, target_port};

/// The nodes' port for each of a Gateway's.
type Ports = BTreeMap<Listener, u16>;

/// Ports stay where they are. New ones start from a hash, so that a retry chooses the same, and a freed one is not soon reused.
fn allocate(gateways: &[(&Gateway, Option<Arc<Service>>)]) -> Vec<Ports> {
    let public = |gateway: &Gateway| {
        let served = gateway.listeners.iter().filter(|one| one.mode.is_some());
        // A Service cannot have a port twice; such listeners conflict anyway.
        BTreeMap::from_iter(served.map(|one| ((one.public.port, one.public.is_udp), one.public)))
            .into_values()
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
    ready: &[Arc<Node>],
    api: &Reconciler,
) -> (BTreeMap<ObjectKey, Vec<String>>, Result<(), Error>) {
    let services = api
        .follow_with::<Service>(None, ListParams::labels(keys::GATEWAY), |_| true)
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
            result = result.and(pool::delete(&key.name, &api.client).await);
        }
    }
    let with_service = |one| (one, services.get_key(&service_key(&Gateway::key(one))));
    let gateways = Vec::from_iter(gateways.iter().filter(keeps).map(with_service));
    for ((gateway, service), ports) in gateways.iter().zip(allocate(&gateways)) {
        if gateway.refusal.is_none() && !ports.is_empty() {
            let name = service_key(&gateway.key()).name;
            let kept = pool::keep(
                &name,
                wanted(gateway, &ports),
                service.as_deref(),
                ready,
                api,
            )
            .await;
            result = result.and(kept.map(drop));
            let assigned = service.as_deref().map(pool::addresses);
            addresses.insert(gateway.key(), assigned.unwrap_or_default());
        }
    }
    (addresses, result)
}

fn wanted(gateway: &Gateway, ports: &Ports) -> Value {
    let address = gateway
        .own_addresses
        .iter()
        .flatten()
        .next()
        .map(ToString::to_string);
    let ports = Value::from_iter(ports.iter().map(|(public, target)| {
        json!({"name": port_name(*public), "port": public.port, "protocol": public.protocol(), "targetPort": target})
    }));
    let metadata = json!({"labels": {keys::GATEWAY: "true"}, "annotations": {keys::GATEWAY: gateway.key().to_string()}});
    json!({"metadata": metadata, "spec": pool::spec(address.as_deref(), &ports)})
}
