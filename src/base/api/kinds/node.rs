//! Nodes: the labels that a kubelet may set, and heartbeats.

use serde_json::Value;

use crate::meta;

/// Reserved for administrators, so that a kubelet cannot attract workloads that are restricted to other nodes.
const RESTRICTED: &str = "node-restriction.kubernetes.io";
/// Labels with Kubernetes' own prefixes that a kubelet sets on its node.
const KUBELET_LABELS: &[&str] = &[
    "kubernetes.io/hostname",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "node.kubernetes.io/instance-type",
    "beta.kubernetes.io/instance-type",
    "kubernetes.io/os",
    "beta.kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/arch",
];
const KUBELET_LABEL_NAMESPACES: &[&str] = &["kubelet.kubernetes.io", "node.kubernetes.io"];

/// Whether a kubelet may set this label on its own node.
pub fn kubelet_may_label(key: &str) -> bool {
    let within = |namespace: &str, domain: &str| {
        namespace == domain || namespace.ends_with(&format!(".{domain}"))
    };
    let Some((namespace, _)) = key.split_once('/') else {
        return true;
    };
    if within(namespace, RESTRICTED) {
        return false;
    }
    if !within(namespace, "kubernetes.io") && !within(namespace, "k8s.io") {
        return true;
    }
    KUBELET_LABELS.contains(&key)
        || KUBELET_LABEL_NAMESPACES
            .iter()
            .any(|domain| within(namespace, domain))
}

/// Whether only the heartbeat times changed, as they do every five minutes on a healthy node.
pub(super) fn is_heartbeat(node: &Value, old: &Value) -> bool {
    let without_times = |node: &Value| {
        let mut node = node.clone();
        meta::remove(&mut node, &["metadata", "managedFields"]);
        let conditions = node
            .pointer_mut("/status/conditions")
            .and_then(Value::as_array_mut);
        for condition in conditions.into_iter().flatten() {
            meta::remove(condition, &["lastHeartbeatTime"]);
        }
        node
    };
    node["status"] != old["status"] && without_times(node) == without_times(old)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_of_kubernetes_are_few_and_all_others_free() {
        for key in [
            "example.com/a",
            "plain",
            "kubernetes.io/os",
            "a.node.kubernetes.io/b",
        ] {
            assert!(kubelet_may_label(key), "{key}");
        }
        for key in [
            "node-role.kubernetes.io/worker",
            "node-restriction.kubernetes.io/a",
            "x.k8s.io/a",
            "kubernetes.io/a",
        ] {
            assert!(!kubelet_may_label(key), "{key}");
        }
    }

    #[test]
    fn a_heartbeat_changes_nothing_but_its_time() {
        let node = |time, ready, is_cordoned| {
            serde_json::json!({"metadata": {"managedFields": [{"time": time}]}, "spec": {"unschedulable": is_cordoned},
                "status": {"conditions": [{"status": ready, "lastHeartbeatTime": time}]}})
        };
        let old = node("1", "True", false);
        assert!(is_heartbeat(&node("2", "True", false), &old));
        assert!(!is_heartbeat(&node("2", "False", false), &old));
        assert!(!is_heartbeat(&node("2", "True", true), &old));
        // A rewrite with a new encryption key.
        assert!(!is_heartbeat(&old, &old));
    }
}
