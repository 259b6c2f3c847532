//! Makes the nodes the endpoints of a Service of the ingress.
//!
//! A Pod that is sent to the address of a node behind an overlay is masqueraded as its own node, and would pass for a machine of
//! the LAN. So hints keep each Pod on its node, and lead it through the overlay if its node does not listen.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use sampan_client::{Client, Error, Lister, nodes};
use sampan_types::keys;
use serde_json::{Value, json};

use super::pool;
use crate::ports::pod_network_addresses;
use crate::settings::{NAME, NAMESPACE};

/// The API's limit for one endpoint.
const MAX_HINTS: usize = 8;

fn internal_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let all = node
        .status
        .iter()
        .flat_map(|one| one.addresses.iter().flatten());
    let internal = all.filter(|one| one.type_ == "InternalIP");
    internal.filter_map(|one| one.address.parse().ok())
}

/// Whether the ingress of a node listens on a port of an EndpointSlice. Another process, such as sshd, may have it.
fn has_open(node: &Node, port: &Value) -> bool {
    let suffix = if port["protocol"] == "UDP" {
        "/udp"
    } else {
        ""
    };
    let wanted = format!("{}{suffix}", port["port"]);
    let open = nodes::annotation(&node.metadata, keys::INGRESS_PORTS).unwrap_or_default();
    open.split(',').any(|one| one == wanted)
}

/// The ports and the endpoints of the slice: the most of `wanted` that a node has open, and the nodes that have those.
pub(crate) fn plan(ready: &[Arc<Node>], wanted: &Value, is_ipv4: bool) -> (Value, Value) {
    let open_on = |node: &Arc<Node>| {
        let all = wanted.as_array().into_iter().flatten();
        Vec::from_iter(all.filter(|port| has_open(node, port)).cloned())
    };
    let ports = ready
        .iter()
        .map(open_on)
        .max_by_key(Vec::len)
        .unwrap_or_default();
    let serves = |node: &Node| !ports.is_empty() && ports.iter().all(|port| has_open(node, port));
    let (serving, others): (Vec<&Arc<Node>>, Vec<&Arc<Node>>) =
        ready.iter().partition(|node| serves(node));

    let fits = |address: &IpAddr| address.is_ipv4() == is_ipv4;
    let endpoint = |address: IpAddr, users: &[&Arc<Node>]| {
        let names = Vec::from_iter(users.iter().map(|node| json!({"name": node.metadata.name})));
        json!({"addresses": [address], "conditions": {"ready": true}, "hints": {"forNodes": names}})
    };

    let own = serving.iter().filter_map(|node| {
        let mut own = endpoint(internal_addresses(node).find(fits)?, &[*node]);
        own["nodeName"] = json!(node.metadata.name);
        Some(own)
    });
    let inner = serving
        .iter()
        .flat_map(|node| pod_network_addresses(node))
        .filter(fits);
    let share = others.len().div_ceil(inner.clone().count().max(1));
    let detours = inner.zip(others.chunks(share.clamp(1, MAX_HINTS)));
    let detours = detours.map(|(address, users)| endpoint(address, users));
    (json!(ports), Value::from_iter(own.chain(detours)))
}

fn family(service: &Service) -> &str {
    let spec = service.spec.as_ref();
    let first = spec.and_then(|spec| spec.ip_families.as_ref()?.first());
    first.map_or("IPv4", String::as_str)
}

/// `ports` are those of the EndpointSlice.
pub(super) async fn update(
    service: &Service,
    ports: &Value,
    ready: &[Arc<Node>],
    slices: &Lister<EndpointSlice>,
    client: &Client,
) -> Result<(), Error> {
    let name = service.metadata.name.as_deref().unwrap_or_default();
    let family = family(service);
    let (ports, endpoints) = plan(ready, ports, family == "IPv4");

    let is_current = |slice: Arc<EndpointSlice>| {
        let mut owners = slice.metadata.owner_references.iter().flatten();
        json!(slice.endpoints.as_deref().unwrap_or_default()) == endpoints
            && json!(slice.ports.as_deref().unwrap_or_default()) == ports
            && owners.any(|one| Some(&one.uid) == service.metadata.uid.as_ref())
    };
    if slices.get(Some(NAMESPACE), name).is_some_and(is_current) {
        return Ok(());
    }
    let metadata = json!({
        "labels": {"kubernetes.io/service-name": name, "endpointslice.kubernetes.io/managed-by": NAME},
        "ownerReferences": [{"apiVersion": "v1", "kind": "Service", "name": name, "uid": service.metadata.uid}],
    });
    let object = json!({"metadata": metadata, "addressType": family, "ports": ports, "endpoints": endpoints});
    pool::apply::<EndpointSlice>(client, name, object).await
}
