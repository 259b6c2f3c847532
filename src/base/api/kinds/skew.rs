//! What a server of the previous Kubernetes minor does not serve. It would hide such an object, drop such a field from
//! the Pods that it creates, or refuse to update the object.

use serde_json::Value;

use super::gated::{PODS, has};
use crate::meta::at;

/// The minor that added all of this.
pub const MINOR: u32 = 37;

/// Finds a use of something new in an object.
type Test = fn(&Value) -> bool;

/// Group, kind, and what is new about it.
#[rustfmt::skip]
const ADDITIONS: &[(&str, &str, &str, Test)] = &[
    ("certificates.k8s.io", "ClusterTrustBundle", "this kind", Value::is_object),
    ("certificates.k8s.io", "PodCertificateRequest", "this kind", Value::is_object),
    ("resource.k8s.io", "DeviceTaintRule", "this kind", Value::is_object),
    ("storagemigration.k8s.io", "StorageVersionMigration", "this kind", Value::is_object),
    ("apps", "StatefulSet", "maxUnavailable", has_max_unavailable),
    ("autoscaling", "HorizontalPodAutoscaler", "minReplicas: 0", |scaler| at(scaler, &["spec", "minReplicas"]) == 0),
    ("storage.k8s.io", "CSIDriver", "preventPodSchedulingIfMissing", |driver| driver["spec"]["preventPodSchedulingIfMissing"] == true),
];

/// The new sources of projected volumes.
const PROJECTIONS: &[&str] = &["clusterTrustBundle", "podCertificate"];

/// The default of 1 is what older servers do anyway.
fn has_max_unavailable(set: &Value) -> bool {
    let max = at(
        set,
        &["spec", "updateStrategy", "rollingUpdate", "maxUnavailable"],
    );
    !max.is_null() && max != 1
}

/// Whether an object of this kind can use anything new.
pub fn concerns(group: &str, kind: &str) -> bool {
    ADDITIONS
        .iter()
        .any(|entry| (entry.0, entry.1) == (group, kind))
        || PODS.iter().any(|entry| (entry.0, entry.1) == (group, kind))
}

/// Names the additions that an object uses; none for null.
pub fn additions_in(group: &str, kind: &str, object: &Value) -> Vec<&'static str> {
    let mut found = Vec::new();
    for (of_group, of_kind, name, is_used) in ADDITIONS {
        if (*of_group, *of_kind) == (group, kind) && is_used(object) {
            found.push(*name);
        }
    }

    if let Some((_, _, path)) = PODS
        .iter()
        .find(|entry| (entry.0, entry.1) == (group, kind))
    {
        let spec = at(object, path);
        let is_used =
            |source: &&str| has(spec, &["volumes", "*", "projected", "sources", "*", source]);
        found.extend(PROJECTIONS.iter().copied().filter(is_used));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn defaults_are_no_additions() {
        let additions = |max: Value, source: &str| {
            let set = json!({"spec": {"updateStrategy": {"rollingUpdate": {"maxUnavailable": max}},
                "template": {"spec": {"volumes": [{"projected": {"sources": [{source: {}}]}}]}}}});
            additions_in("apps", "StatefulSet", &set)
        };
        assert!(additions(json!(1), "secret").is_empty());
        assert_eq!(
            additions(json!("50%"), "podCertificate"),
            ["maxUnavailable", "podCertificate"]
        );
        assert!(additions_in("resource.k8s.io", "DeviceTaintRule", &Value::Null).is_empty());
    }
}
