//! PodTopologyLabels: copies the node's zone and region labels to a pod that is bound to it or created on it.

use std::sync::Arc;

use sampan_api::Status;
use sampan_api::meta::{self, text};
use sampan_api::selector::LabelSet;
use serde_json::Value;

use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::registry::server::Core;

pub(super) struct PodTopologyLabels(pub(super) Arc<Core>);

const LABELS: &[&str] = &[
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

/// The node that the pod, or the binding of one, names.
fn node_of<'v>(object: &'v Value, door: &str) -> Option<&'v str> {
    let node = match door {
        "" => text(object, &["spec", "nodeName"]),
        "binding" if text(object, &["target", "kind"]) == "Node" => {
            text(object, &["target", "name"])
        }
        _ => "",
    };
    Some(node).filter(|node| !node.is_empty())
}

/// The node's labels override the object's.
fn label(object: &mut Value, node_labels: &LabelSet) {
    for key in LABELS {
        if let Some(value) = node_labels.get(key) {
            meta::set(object, &["metadata", "labels", key], value);
        }
    }
}

impl Admission for PodTopologyLabels {
    fn name(&self) -> &'static str {
        "PodTopologyLabels"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation == Operation::Create
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if request.def.group().is_empty()
            && request.def.plural == "pods"
            && let Some(name) = node_of(&request.object, request.subresource)
            && let Some(node) = self.0.get("", "nodes", None, name)
        {
            label(&mut request.object, &node.selectable.labels);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::object::Selectable;
    use serde_json::json;

    #[test]
    fn zone_and_region_come_from_the_node() {
        let mut binding = json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "x"}},
            "target": {"kind": "Node", "name": "n"}});
        assert_eq!(node_of(&binding, "binding"), Some("n"));
        assert_eq!(node_of(&binding, ""), None);
        let node = json!({"metadata": {"labels": {
            "topology.kubernetes.io/zone": "a", "topology.kubernetes.io/region": "r", "other": "o"}}});
        label(&mut binding, &Selectable::of_value(&node, &[]).labels);
        assert_eq!(
            binding["metadata"]["labels"],
            json!({"topology.kubernetes.io/zone": "a", "topology.kubernetes.io/region": "r"})
        );
    }
}
