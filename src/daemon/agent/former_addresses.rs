//! Reads the addresses that Pods had from the [offline cache](super::offline), whose EndpointSlices name the same ones.

use std::net::IpAddr;

use bytes::Bytes;
use sampan_api::text::member;
use sampan_network::ipam::FormerAddresses;
use serde_json::Value;

/// A static Pod runs under the UID that its mirror Pod has in this annotation.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// Sorts the addresses of the node's Pods into those of the Pod with this UID, and all others.
pub(super) fn find(pods: &[Bytes], uid: &str) -> FormerAddresses {
    let mut former = FormerAddresses::default();
    for pod in pods {
        let ips = field(pod, &["status", "podIPs"]);
        let ips = ips.as_array().into_iter().flatten();
        let addresses = ips.filter_map(|one| one["ip"].as_str()?.parse::<IpAddr>().ok());
        if field(pod, &["metadata", "uid"]) == uid
            || field(pod, &["metadata", "annotations", MIRROR_ANNOTATION]) == uid
        {
            former.own.extend(addresses);
        } else {
            former.others.extend(addresses);
        }
    }
    former
}

/// Decodes only this field, because every new sandbox reads all Pods.
fn field(object: &[u8], path: &[&str]) -> Value {
    let text = path
        .iter()
        .try_fold(object, |text, name| member(text, name));
    text.and_then(|text| serde_json::from_slice(text).ok())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_is_known_by_its_uid_and_a_static_one_by_its_mirror() {
        let [first, second] = [2, 3].map(|host| IpAddr::from([10, 42, 0, host]));
        let pods = [
            json!({"metadata": {"uid": "plain"}, "status": {"podIPs": [{"ip": first}]}}),
            json!({"metadata": {"uid": "mirror", "annotations": {MIRROR_ANNOTATION: "static"}}, "status": {"podIPs": [{"ip": second}]}}),
            json!({"metadata": {"uid": "pending"}}),
        ];
        let pods = pods.map(|pod| Bytes::from(pod.to_string()));
        for (uid, own, others) in [
            ("plain", vec![first], vec![second]),
            ("static", vec![second], vec![first]),
            ("pending", vec![], vec![first, second]),
        ] {
            let others = others.into_iter().collect();
            assert_eq!(find(&pods, uid), FormerAddresses { own, others }, "{uid}");
        }
    }
}
