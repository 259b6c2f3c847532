//! The warning for a Pod's bandwidth annotations, which k3s's CNI chain enforces and ours does not. Pure.

use k8s_openapi::api::core::v1::ObjectReference;

use crate::cni::protocol::Request;
use crate::docker::ANNOTATIONS_CAPABILITY;

pub(crate) const REASON: &str = "BandwidthNotLimited";
const ANNOTATIONS: [&str; 2] = [
    "kubernetes.io/ingress-bandwidth",
    "kubernetes.io/egress-bandwidth",
];

/// The Pod and the message of the event, if the Pod has such an annotation.
pub(crate) fn warning(request: &Request) -> Option<(ObjectReference, String)> {
    let annotations = &request.config["runtimeConfig"][ANNOTATIONS_CAPABILITY];
    let ignored = Vec::from_iter(
        ANNOTATIONS
            .into_iter()
            .filter(|key| annotations[*key].is_string()),
    );
    if ignored.is_empty() {
        return None;
    }

    let arg = |name| request.arg(name).map(str::to_owned);
    let pod = ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Pod".to_owned()),
        namespace: arg("K8S_POD_NAMESPACE"),
        name: arg("K8S_POD_NAME"),
        uid: arg("K8S_POD_UID"),
        ..ObjectReference::default()
    };
    let message = format!(
        "the Pod network ignores {}: limit the rate in the app, or use a CNI plugin that does, with \
         --flannel-backend=none",
        ignored.join(" and ")
    );
    Some((pod, message))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_new_pod_with_a_limit_gets_a_warning_that_names_it() {
        let request = |key: &str| Request {
            args: "K8S_POD_NAMESPACE=media;K8S_POD_NAME=sync;K8S_POD_UID=1".to_owned(),
            config: json!({"runtimeConfig": {ANNOTATIONS_CAPABILITY: {key: "1M"}}}),
            ..Request::default()
        };
        for key in ANNOTATIONS {
            let (pod, message) = warning(&request(key)).unwrap();
            assert_eq!(
                [pod.namespace, pod.name, pod.uid].map(Option::unwrap),
                ["media", "sync", "1"]
            );
            assert!(message.contains(&format!("ignores {key}:")), "{message}");
        }
        assert_eq!(warning(&request("other")), None);
    }
}
