//! Labels server nodes with the role that `kubectl get nodes` shows.
//!
//! Watches Nodes; labels those that run a control plane. Kubelets may not set this label themselves, because workloads
//! that select it must be able to trust it. Upstream counterpart: none (kubeadm does it once).

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use sampan_client::runtime::{Action, Controller, Plan, Watches, WriteMode};
use sampan_client::{Lister, ObjectKey};
use serde_json::json;

use crate::{Settings, owner};

const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// Whether the node of this name runs a control plane.
pub type IsServer = Arc<dyn Fn(&str) -> bool + Send + Sync>;

pub struct NodeRoleController {
    nodes: Lister<Node>,
    is_server: IsServer,
}

impl Controller<Settings> for NodeRoleController {
    const NAME: &'static str = "node-role-controller";
    const IDENTITY: &'static str = "node-controller";
    const WORKERS: usize = 1;

    type Observed = Arc<Node>;

    fn new(watches: &mut Watches<'_>, settings: &Settings) -> Self {
        Self {
            nodes: watches.primary::<Node>(),
            is_server: settings.is_server.clone(),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Arc<Node>> {
        let is_server = (self.is_server)(&key.name);
        self.nodes.get_key(key).filter(|_| is_server)
    }

    fn reconcile(node: &Arc<Node>, _: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let metadata = &node.metadata;
        let mut labels = metadata.labels.iter().flatten();
        if owner::is_deleting(metadata) || labels.any(|(key, _)| key == CONTROL_PLANE) {
            return plan;
        }
        let change = json!({"metadata": {"labels": {CONTROL_PLANE: "true"}}});
        let key = ObjectKey::of(metadata);
        plan.push(Action::write::<Node>(&key, WriteMode::Merge, change));
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, object};

    #[test]
    fn a_server_is_labelled_once_and_its_value_is_left_alone() {
        let plan = |labels: serde_json::Value| {
            let node = object(json!({"metadata": {"name": "a", "labels": labels}}));
            NodeRoleController::reconcile(&Arc::new(node), at(0))
        };
        let first = plan(json!({"kubernetes.io/os": "linux"}));
        let Some(Action::Write { change, .. }) = first.actions.first().map(|step| &step.action)
        else {
            panic!("{first}")
        };
        assert_eq!(change["metadata"]["labels"], json!({CONTROL_PLANE: "true"}));
        assert!(plan(json!({CONTROL_PLANE: ""})).is_nothing());
    }
}
