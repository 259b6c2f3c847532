//! Reconciles our GatewayClass, the Gateways' Services, and the status of all Gateway API objects.

mod services;
pub(crate) mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use sampan_api::Target;
use sampan_client::{Client, DeleteOptions, Error, ListParams, Patch, Reconciler};
use sampan_types::keys;
use serde_json::{Value, json};

use self::status::{Exposure, Stamp};
use super::{published_addresses_of, unless_gone};
use crate::class;
use crate::objects::{CustomObject, Kind};
use crate::ports::open_ports;
use crate::routes::Listener;
use crate::sources::gateway::{self, Gateway, ROUTE_KINDS, Report};
use crate::watches::{Watches, target};

/// What the ingress as a whole has.
#[derive(Default)]
pub(super) struct Cluster<'a> {
    pub(super) has_pool: bool,
    pub(super) ready: &'a [Arc<Node>],
    /// The addresses of ports 80 and 443.
    pub(super) addresses: &'a [String],
    /// Those of the other entry points, by their Services' names.
    pub(super) of_entry_points: BTreeMap<String, Vec<String>>,
}

/// The nodes that listen on one of these ports.
fn listening(all: &[Arc<Node>], ports: &BTreeSet<u16>) -> Vec<Arc<Node>> {
    let listens = |node: &&Arc<Node>| open_ports(node).any(|port| ports.contains(&port));
    all.iter().filter(listens).cloned().collect()
}

fn shared_addresses(gateway: &Gateway, cluster: &Cluster<'_>) -> Vec<String> {
    let mut services = gateway.listeners.iter().flat_map(|one| &one.service);
    if let Some(own) = services.find_map(|key| cluster.of_entry_points.get(&key.name)) {
        return own.clone();
    }
    let sockets = Vec::from_iter(gateway.listeners.iter().filter_map(|one| one.socket));
    // The ingress's address from the pool has no other ports.
    match !sockets.is_empty() && sockets.iter().all(|one| Listener::STANDARD.contains(one)) {
        true => cluster.addresses.to_vec(),
        false => published_addresses_of(&listening(
            cluster.ready,
            &sockets.iter().map(|one| one.port).collect(),
        )),
    }
}

/// Writes nothing until the Gateway API is installed.
pub(super) async fn update(
    report: &Report,
    cluster: &Cluster<'_>,
    watches: &mut Watches,
    api: &Reconciler,
) -> Result<(), Error> {
    let Some(classes) = watches.list(Kind::GatewayClass, api) else {
        return Ok(());
    };
    let all_classes = watches.target(Kind::GatewayClass);
    if all_classes.is_none() && !cluster.has_pool {
        return Ok(());
    }
    // Without a pool, a Service that is left would get the addresses of the nodes.
    let pooled = if cluster.has_pool {
        &report.gateways[..]
    } else {
        &[]
    };
    let (mut own, mut result) = services::update(pooled, cluster.ready, api).await;
    let Some(all_classes) = all_classes else {
        return result;
    };
    if !classes
        .iter()
        .any(|one| one.metadata.name.as_deref() == Some(class::NAME))
    {
        result = result.and(create_class(&all_classes, cluster.has_pool, &api.client).await);
    }
    let now = k8s_openapi::jiff::Timestamp::now().as_second();
    let mut wanted = Vec::new();
    for class in classes.iter().filter(|one| gateway::is_ours(one)) {
        wanted.push((
            Kind::GatewayClass,
            Arc::clone(class),
            status::class(class, Stamp::new(class, now)),
        ));
    }
    for gateway in &report.gateways {
        let exposure = Exposure {
            addresses: match gateway.own_addresses {
                Some(_) => own.remove(&gateway.key()).unwrap_or_default(),
                None => shared_addresses(gateway, cluster),
            },
            open_ports: cluster
                .ready
                .iter()
                .flat_map(|node| open_ports(node))
                .collect(),
            has_pool: cluster.has_pool,
        };
        let status = status::gateway(gateway, &exposure, Stamp::new(&gateway.object, now));
        wanted.push((Kind::Gateway, Arc::clone(&gateway.object), status));
    }
    for kind in ROUTE_KINDS {
        for route in watches.list(kind, api).unwrap_or_default() {
            let attachment = report.routes.get(&kind.source(&route));
            // The report is of an older spec; the change will reconcile again.
            if attachment.is_none_or(|one| one.generation == route.metadata.generation) {
                let status = status::route(&route, attachment, Stamp::new(&route, now));
                wanted.extend(status.map(|status| (kind, route, status)));
            }
        }
    }
    for (kind, object, status) in wanted {
        if let Some(all) = watches.target(kind) {
            result = result.and(write(all, &object, status, &api.client).await);
        }
    }
    result
}

async fn create_class(all: &Target, has_pool: bool, client: &Client) -> Result<(), Error> {
    let class = json!({
        "apiVersion": format!("{}/{}", gateway::GROUP, all.resource.version), "kind": "GatewayClass",
        "metadata": {"name": class::NAME, "annotations": {keys::GATEWAY_ADDRESS: if has_pool { "own" } else { "shared" }}},
        "spec": {"controllerName": keys::GATEWAY},
    });
    match client.create_raw(all, class).await {
        Err(error) if !error.is_already_exists() => Err(error),
        _ => Ok(()),
    }
}

/// Only if the object is as we saw it: other controllers write to the same lists.
async fn write(
    mut target: Target,
    object: &CustomObject,
    status: Value,
    client: &Client,
) -> Result<(), Error> {
    let mut members = status.as_object().into_iter().flatten();
    if members.all(|(name, value)| object.status[name] == *value) {
        return Ok(());
    }
    let metadata = &object.metadata;
    (target.namespace, target.name) = (metadata.namespace.clone(), metadata.name.clone());
    target.subresource = Some("status".into());
    let patch =
        json!({"metadata": {"resourceVersion": metadata.resource_version}, "status": status});
    match client.patch_raw(&target, &Patch::Merge(patch)).await {
        // The change that we missed will reconcile again.
        Err(error) if error.is_conflict() => Ok(()),
        written => unless_gone(written),
    }
}

/// When the ingress is disabled: frees the Gateways' addresses, and removes the class that nothing serves any more.
pub(super) async fn clean_up(client: &Client) -> Result<(), Error> {
    super::pool::delete_all(keys::GATEWAY, client).await?;
    let mut own = target(Kind::GatewayClass, None);
    let named = ListParams::fields(format!("metadata.name={}", class::NAME));
    let found = match client.list_raw(&own, &named).await {
        Ok(list) => list.items,
        failed => return unless_gone(failed),
    };
    let mut classes = found
        .iter()
        .filter_map(|bytes| serde_json::from_slice(bytes).ok());
    if classes.any(|class: CustomObject| gateway::is_ours(&class)) {
        own.name = Some(class::NAME.to_owned());
        unless_gone(client.delete_raw(&own, &DeleteOptions::default()).await)?;
    }
    Ok(())
}
