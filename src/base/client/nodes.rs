//! What node components and their controllers need of Nodes.
//!
//! A node component reports to its controller in an annotation of its own Node. It writes that as the node, which may change
//! no other Node, so a compromised node cannot speak for another.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::json;

use crate::{Error, ListParams, ObjectKey, Patch, Reconciler};

pub use sampan_types::annotation;

const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";

pub fn dns_slice_name(node: &str, is_ipv6: bool) -> String {
    format!("kube-dns-{node}{}", if is_ipv6 { "-ipv6" } else { "" })
}

/// Whether the address is one of the Node's, or in one of its Pod CIDRs.
pub fn owns_address(node: &Node, address: IpAddr) -> bool {
    let cidrs = node
        .spec
        .iter()
        .flat_map(|spec| spec.pod_cidrs.iter().flatten());
    let mut cidrs = cidrs.filter_map(|cidr| cidr.parse::<ipnet::IpNet>().ok());
    cidrs.any(|cidr| cidr.contains(&address)) || addresses(node).contains(&address)
}

pub fn is_ready(node: &Node) -> bool {
    let conditions = node.status.iter().flat_map(|status| &status.conditions);
    conditions
        .flatten()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// External addresses first.
pub fn addresses(node: &Node) -> Vec<IpAddr> {
    let all = node.status.iter().flat_map(|status| &status.addresses);
    let mut found = Vec::new();
    for kind in ["ExternalIP", "InternalIP"] {
        let of_kind = all.clone().flatten().filter(|one| one.type_ == kind);
        for address in of_kind.filter_map(|one| one.address.parse().ok()) {
            if !found.contains(&address) {
                found.push(address);
            }
        }
    }
    found
}

/// The addresses to give to clients: of each IP family the external ones, or else the internal ones.
pub fn published_addresses(node: &Node) -> Vec<IpAddr> {
    let all = node.status.iter().flat_map(|status| &status.addresses);
    let external = all.flatten().filter(|entry| entry.type_ == "ExternalIP");
    let external: Vec<IpAddr> = external
        .filter_map(|entry| entry.address.parse().ok())
        .collect();

    let mut published = addresses(node);
    published.retain(|ip| {
        external.contains(ip) || external.iter().all(|other| other.is_ipv4() != ip.is_ipv4())
    });
    published
}

/// A port of the node that a Pod has claimed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostPort {
    pub protocol: String,
    pub port: i32,
    pub pod: ObjectKey,
}

fn host_ports(pod: &Pod) -> Vec<HostPort> {
    let phase = pod.status.as_ref().and_then(|one| one.phase.as_deref());
    if matches!(phase, Some("Succeeded" | "Failed")) {
        return Vec::new();
    }
    let containers = pod.spec.iter().flat_map(|spec| {
        let sidecars = spec.init_containers.iter().flatten();
        spec.containers.iter().chain(sidecars)
    });
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let claimed = ports.filter_map(|port| {
        Some(HostPort {
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            port: port.host_port.filter(|number| *number != 0)?,
            pod: ObjectKey::of(&pod.metadata),
        })
    });
    claimed.collect()
}

/// The Node that this process runs.
pub struct OwnNode {
    pub name: String,
    api: Reconciler,
}

impl OwnNode {
    /// `api` acts as the node.
    pub fn new(name: &str, api: Reconciler) -> Self {
        let name = name.to_owned();
        Self { name, api }
    }

    /// `None` until the kubelet has registered it.
    pub async fn get(&self) -> Option<Arc<Node>> {
        let own = ListParams::fields(format!("metadata.name={}", self.name));
        let nodes = self.api.follow_with::<Node>(None, own, |_| true).await;
        nodes.get(None, &self.name)
    }

    /// Sets or removes an annotation, without a write if it is as wanted.
    pub async fn annotate(&self, key: &str, value: Option<&str>) -> Result<(), Error> {
        let node = self.get().await;
        if node.is_none_or(|node| annotation(&node.metadata, key) == value) {
            return Ok(());
        }
        let patch = Patch::Merge(json!({"metadata": {"annotations": {key: value}}}));
        let written = self.api.client.patch::<Node>(None, &self.name, &patch);
        written.await.map(drop)
    }

    pub async fn host_ports(&self) -> Vec<HostPort> {
        let own = ListParams::fields(format!("spec.nodeName={}", self.name));
        let has_any = |pod: &Pod| !host_ports(pod).is_empty();
        let pods = self.api.follow_with::<Pod>(None, own, has_any).await;
        let pods = pods.list(None);
        pods.iter().flat_map(|pod| host_ports(pod)).collect()
    }
}

pub fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

pub fn boot_id(node: &Node) -> Option<&String> {
    Some(&node.status.as_ref()?.node_info.as_ref()?.boot_id)
}

pub fn is_server(node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    labels.is_some_and(|labels| labels.contains_key(SERVER_LABEL))
}
