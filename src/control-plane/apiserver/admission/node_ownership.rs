//! NodeOwnership: a node writes only its own Events, its own reports on ReplicatedVolumes and, if it or the leader runs an older
//! version, its own EndpointSlices of DNS.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use sampan_api::Status;
use sampan_api::meta::{at, items, remove, text};
use sampan_client::{Resource as _, node_trust, nodes};
use sampan_types::keys;
use serde_json::{Value, json};

use super::{forbidden, writes};
use crate::auth::revocation::node_of;
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::registry::server::Core;

pub(super) struct NodeOwnership(pub(super) Arc<Core>);

impl Admission for NodeOwnership {
    fn name(&self) -> &'static str {
        "NodeOwnership"
    }

    fn handles(&self, operation: Operation) -> bool {
        writes(operation)
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let (object, old) = (&request.object, request.old);
        let why = match (request.def.group(), &*request.def.plural) {
            ("" | "events.k8s.io", "events") => {
                let is_foreign = |node: &&str| {
                    !old.into_iter()
                        .chain([object])
                        .all(|one| is_from(one, node))
                };
                let node = node_of(request.user).filter(is_foreign);
                node.map(|node| {
                    format!("node {node:?} can only write Events that name it as their source")
                })
            }
            ("discovery.k8s.io", "endpointslices")
                if node_trust::is_component_user(&request.user.username) =>
            {
                // A shared identity may write the DNS slice of any older node, but nothing else.
                let name = node_of(request.user).unwrap_or_else(|| owner(object));
                let node = self.0.get("", "nodes", None, name);
                let node = node.and_then(|node| Node::from_bytes(&node.bytes()).ok());
                let is_own = node
                    .is_some_and(|node| is_dns_slice_of(object, &node) && is_left_to(&node, old))
                    && old.is_none_or(|old| owner(old) == name);
                (!is_own).then(|| "a node can only publish its own DNS server".to_owned())
            }
            ("storage.sampan.io", "replicatedvolumes")
                if node_trust::is_component_user(&request.user.username) =>
            {
                // The components inside a server have no certificate, and so no node.
                let is_in_process = request.user.extra.is_empty();
                let is_own = node_of(request.user).zip(old).is_some_and(|(node, old)| {
                    without_report(old, node) == without_report(object, node)
                });
                (!is_own && !is_in_process)
                    .then(|| "a node can only change its own report".to_owned())
            }
            _ => None,
        };
        why.map_or(Ok(()), |why| Err(forbidden(request, &why)))
    }
}

/// Also without what the API server changes on every write.
fn without_report(volume: &Value, node: &str) -> Value {
    let mut rest = volume.clone();
    remove(&mut rest, &["status", "replication", "reports", node]);
    for field in ["generation", "managedFields", "resourceVersion"] {
        remove(&mut rest, &["metadata", field]);
    }
    rest
}

fn is_from(event: &Value, node: &str) -> bool {
    let hosts = [
        text(event, &["source", "host"]),
        text(event, &["deprecatedSource", "host"]),
        text(event, &["reportingInstance"]),
    ];
    hosts.contains(&node) && hosts.iter().all(|host| host.is_empty() || *host == node)
}

fn owner(slice: &Value) -> &str {
    match items(slice, &["metadata", "ownerReferences"]) {
        [owner] if text(owner, &["kind"]) == "Node" => text(owner, &["name"]),
        _ => "",
    }
}

/// A node that reports its DNS addresses writes its slice only while no leader does.
fn is_left_to(node: &Node, old: Option<&Value>) -> bool {
    let mark = ["metadata", "annotations", keys::WRITTEN_BY_LEADER];
    nodes::publishes_own_dns(node) || old.is_none_or(|old| at(old, &mark).is_null())
}

fn is_dns_slice_of(slice: &Value, node: &Node) -> bool {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let is_own_address = |address: &Value| {
        let parsed = address.as_str().and_then(|text| text.parse().ok());
        parsed.is_some_and(|address| nodes::owns_address(node, address))
    };
    let is_own_endpoint = |endpoint: &Value| {
        text(endpoint, &["nodeName"]) == name
            && *at(endpoint, &["hints"]) == json!({"forNodes": [{"name": name}]})
            && items(endpoint, &["addresses"]).iter().all(is_own_address)
    };
    let is_ipv6 = text(slice, &["addressType"]) == "IPv6";
    text(slice, &["metadata", "name"]) == nodes::dns_slice_name(name, is_ipv6)
        && text(slice, &["metadata", "labels", "kubernetes.io/service-name"]) == "kube-dns"
        && owner(slice) == name
        && items(slice, &["endpoints"]).iter().all(is_own_endpoint)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_older_node_publishes_only_itself() {
        let node = json!({"metadata": {"name": "b"}, "spec": {"podCIDRs": ["10.42.1.0/24"]}});
        let own = json!({
            "metadata": {
                "name": "kube-dns-b",
                "labels": {"kubernetes.io/service-name": "kube-dns"},
                "ownerReferences": [{"kind": "Node", "name": "b"}],
            },
            "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.42.1.1"], "nodeName": "b", "hints": {"forNodes": [{"name": "b"}]}}],
        });
        let allows = |slice: &Value, node: &Value| {
            is_dns_slice_of(slice, &serde_json::from_value(node.clone()).unwrap())
        };
        assert!(allows(&own, &node));
        for (pointer, value) in [
            ("/metadata/name", "kube-dns-a"),
            ("/metadata/labels/kubernetes.io~1service-name", "metrics"),
            ("/metadata/ownerReferences/0/name", "a"),
            ("/endpoints/0/addresses/0", "10.42.0.1"),
            ("/endpoints/0/nodeName", "a"),
            ("/endpoints/0/hints/forNodes/0/name", "a"),
        ] {
            let mut slice = own.clone();
            *slice.pointer_mut(pointer).unwrap() = value.into();
            assert!(!allows(&slice, &node), "{pointer}");
        }
    }

    #[test]
    fn a_reporting_node_writes_only_what_no_leader_has_written() {
        let annotated = |key: &str| json!({"metadata": {"annotations": {key: "x"}}});
        let reporting = serde_json::from_value(annotated(keys::DNS_ADDRESSES)).unwrap();
        let of_leader = annotated(keys::WRITTEN_BY_LEADER);
        assert!(is_left_to(&reporting, None));
        assert!(is_left_to(&reporting, Some(&json!({}))));
        assert!(!is_left_to(&reporting, Some(&of_leader)));
        assert!(is_left_to(&Node::default(), Some(&of_leader)));
    }

    #[test]
    fn an_event_names_one_node() {
        let is_of_b = |event: Value| is_from(&event, "b");
        assert!(is_of_b(
            json!({"source": {"host": "b"}, "reportingInstance": "b"})
        ));
        assert!(!is_of_b(
            json!({"source": {"host": "a"}, "reportingInstance": "b"})
        ));
        assert!(!is_of_b(json!({"source": {"component": "scheduler"}})));
    }
}
