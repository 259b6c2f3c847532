//! NodeOwnership: a node writes only its own Events and its own reports on ReplicatedVolumes, and no EndpointSlice.

use sampan_api::Status;
use sampan_api::meta::{remove, text};
use sampan_client::node_trust;
use serde_json::Value;

use super::{forbidden, writes};
use crate::auth::revocation::node_of;
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};

pub(super) struct NodeOwnership;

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
                Some("the leader writes the EndpointSlices of DNS".to_owned())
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
