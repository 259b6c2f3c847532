//! A Service for each named entry point, at which a tunnel or a router can point.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use sampan_client::{Error, Lister, Reconciler};
use sampan_types::keys;
use serde_json::{Value, json};

use super::pool;
use crate::entry_points::{ANY_ADDRESS, EntryPoint, EntryPoints};
use crate::problem::Source;
use crate::settings::NAMESPACE;

pub(crate) fn is_ours(service: &Service) -> bool {
    let labels = service.metadata.labels.as_ref();
    service.metadata.namespace.as_deref() == Some(NAMESPACE)
        && labels.is_some_and(|labels| labels.contains_key(keys::ENTRY_POINT))
}

pub(super) fn ports(entry_points: &EntryPoints, service: &str) -> Value {
    let port = |one: &EntryPoint| {
        let protocol = if one.is_udp() { "UDP" } else { "TCP" };
        json!({"name": one.port_name, "port": one.service_port, "protocol": protocol, "targetPort": one.node_port})
    };
    let own = entry_points.all.iter().filter(|one| one.service == service);
    own.map(port).collect()
}

/// For the entry points that ask for an address in a cluster that has none to give.
pub(super) fn warnings(
    entry_points: &EntryPoints,
) -> impl Iterator<Item = (Source, &'static str, String)> {
    let asking = entry_points
        .services
        .iter()
        .filter(|(_, one)| one.address.is_some());
    asking.map(|(name, one)| {
        let message =
            format!("Service {name} gets no address of its own: that needs --lb-pool or MetalLB");
        (one.source.clone(), "IgnoredSetting", message)
    })
}

/// Returns the addresses by the Service's name.
pub(super) async fn update(
    entry_points: &EntryPoints,
    has_addresses: bool,
    ready: &[Arc<Node>],
    services: &Lister<Service>,
    api: &Reconciler,
) -> (BTreeMap<String, Vec<String>>, Result<(), Error>) {
    let (mut addresses, mut result) = (BTreeMap::new(), Ok(()));
    for service in services.list(Some(NAMESPACE)) {
        let name = service.metadata.name.as_deref().unwrap_or_default();
        if is_ours(&service)
            && !entry_points.services.contains_key(name)
            && !entry_points.is_incomplete
        {
            result = result.and(pool::delete(name, &api.client).await);
        }
    }

    for (name, wanted) in &entry_points.services {
        let current = services.get(Some(NAMESPACE), name);
        if current.as_deref().is_some_and(|one| !is_ours(one)) {
            continue;
        }
        let ports = ports(entry_points, name);
        let spec = match wanted.address.as_deref().filter(|_| has_addresses) {
            Some(address) => pool::spec(Some(address).filter(|one| *one != ANY_ADDRESS), &ports),
            None => pool::cluster_ip_spec(&ports),
        };
        let object = json!({"metadata": {"labels": {keys::ENTRY_POINT: "true"}}, "spec": spec});
        result = result.and(
            pool::keep(name, object, current.as_deref(), ready, api)
                .await
                .map(drop),
        );
        let assigned = current.as_deref().map(pool::addresses);
        addresses.extend(
            assigned
                .filter(|all| !all.is_empty())
                .map(|all| (name.clone(), all)),
        );
    }
    (addresses, result)
}
