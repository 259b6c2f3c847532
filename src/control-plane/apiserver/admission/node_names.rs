//! NodeNames: restricts the controller that manages the node-name Secrets to writing only those Secrets.
//!
//! RBAC can only list individual names, and these Secrets are created and deleted with nodes. See
//! `docs/decisions/0075-node-name-secrets.md`.

use sampan_api::Status;
use sampan_api::meta::text;
use sampan_pki::node_name::{SECRET_TYPE, node_of};
use serde_json::Value;

use super::{forbidden, is, writes};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};

const CONTROLLER_USER: &str = "system:serviceaccount:kube-system:certificate-controller";

pub(super) struct NodeNames;

impl Admission for NodeNames {
    fn name(&self) -> &'static str {
        "NodeNames"
    }

    fn handles(&self, operation: Operation) -> bool {
        writes(operation)
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if request.user.username != CONTROLLER_USER || !is(request, "", "secrets") {
            return Ok(());
        }
        let all = [Some(&request.object), request.old];
        if all.into_iter().flatten().all(is_node_name) {
            return Ok(());
        }
        let why = format!("{CONTROLLER_USER} may write only Secrets of type {SECRET_TYPE}");
        Err(forbidden(request, &why))
    }
}

fn is_node_name(secret: &Value) -> bool {
    text(secret, &["type"]) == SECRET_TYPE && node_of(text(secret, &["metadata", "name"])).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_secret_is_of_a_node_name_by_type_and_name() {
        let secret = |kind: &str, name: &str| json!({"type": kind, "metadata": {"name": name}});
        assert!(is_node_name(&secret(SECRET_TYPE, "a.node-password.sampan")));
        assert!(!is_node_name(&secret("Opaque", "a.node-password.sampan")));
        assert!(!is_node_name(&secret(SECRET_TYPE, "admin")));
        assert!(!is_node_name(&json!({})));
    }
}
