//! Warnings about objects that are allowed but unwise.

use base64::Engine as _;
use serde_json::Value;

use super::resources::parse;
use crate::field::{Path, go_quote};
use crate::meta::{at, entries, get, items, text};
use crate::names;

mod address;
mod paths;
mod pod;
mod workload;

pub(crate) use workload::{
    cron_job, daemon_set, deployment, job, pod, pod_as_sent, pod_template, replication_controller,
    stateful_set,
};

const SPEC: Path<'static> = Path::new("spec");

/// Deprecated node labels.
const OLD_LABELS: &[(&str, &str)] = &[
    (
        "beta.kubernetes.io/arch",
        "deprecated since v1.14; use \"kubernetes.io/arch\" instead",
    ),
    (
        "beta.kubernetes.io/os",
        "deprecated since v1.14; use \"kubernetes.io/os\" instead",
    ),
    (
        "failure-domain.beta.kubernetes.io/region",
        "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead",
    ),
    (
        "failure-domain.beta.kubernetes.io/zone",
        "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead",
    ),
    (
        "beta.kubernetes.io/instance-type",
        "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead",
    ),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    (
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        "deprecated since v1.22; use Taints and Tolerations instead",
    ),
    (
        "node-role.kubernetes.io/master",
        "use \"node-role.kubernetes.io/control-plane\" instead",
    ),
];

fn old_label(key: &str) -> Option<&'static str> {
    OLD_LABELS.iter().find(|row| row.0 == key).map(|row| row.1)
}

/// Deprecated or removed volume plugins.
const OLD_VOLUMES: &[(&str, &str, &str)] = &[
    (
        "photonPersistentDisk",
        "photonPersistentDisk",
        "deprecated in v1.11, non-functional in v1.16+",
    ),
    (
        "gitRepo",
        "gitRepo",
        "deprecated in v1.11, and disabled by default in v1.33+",
    ),
    (
        "scaleIO",
        "scaleIO",
        "deprecated in v1.16, non-functional in v1.22+",
    ),
    (
        "flocker",
        "flocker",
        "deprecated in v1.22, non-functional in v1.25+",
    ),
    (
        "storageos",
        "storageOS",
        "deprecated in v1.22, non-functional in v1.25+",
    ),
    (
        "quobyte",
        "quobyte",
        "deprecated in v1.22, non-functional in v1.25+",
    ),
    (
        "glusterfs",
        "glusterfs",
        "deprecated in v1.25, non-functional in v1.26+",
    ),
    (
        "cephfs",
        "cephfs",
        "deprecated in v1.28, non-functional in v1.31+",
    ),
    (
        "rbd",
        "rbd",
        "deprecated in v1.28, non-functional in v1.31+",
    ),
];

/// Warns about deprecated volume sources; some were never deprecated for persistent volumes.
fn old_volumes(source: &Value, persistent: bool, path: &Path<'_>, said: &mut Vec<String>) {
    for (key, shown, why) in OLD_VOLUMES {
        let told = !persistent || !["gitRepo", "flocker", "quobyte"].contains(key);
        if told && !get(source, key).is_null() {
            said.push(format!("{}: {why}", path.child(shown)));
        }
    }
}

fn node_term(term: &Value, values: bool, path: &Path<'_>, said: &mut Vec<String>) {
    let list = path.child("matchExpressions");
    for (index, rule) in items(term, &["matchExpressions"]).iter().enumerate() {
        let at = list.index(index);
        let key = text(rule, &["key"]);
        if let Some(why) = old_label(key) {
            said.push(format!("{}: {key} is {why}", at.child("key")));
        }
        if !values {
            continue;
        }
        let list = at.child("values");
        for (index, value) in items(rule, &["values"]).iter().enumerate() {
            let value = value.as_str().unwrap_or_default();
            for why in names::label_value(value) {
                said.push(format!("{}: {value} is invalid, {why}", list.index(index)));
            }
        }
    }
}

pub(crate) fn service(service: &Value, _: &Value) -> Vec<String> {
    let mut said = Vec::new();
    let spec = get(service, "spec");
    const HINTS: &str = "service.kubernetes.io/topology-aware-hints";
    if !at(service, &["metadata", "annotations", HINTS]).is_null() {
        said.push(format!("annotation {HINTS} is deprecated, please use service.kubernetes.io/topology-mode instead"));
    }
    let ips = SPEC.child("clusterIPs");
    for (index, address) in items(spec, &["clusterIPs"]).iter().enumerate() {
        address::ip(
            address.as_str().unwrap_or_default(),
            &ips.index(index),
            &mut said,
        );
    }
    let headless = text(spec, &["clusterIP"]) == "None" && text(spec, &["type"]) == "ClusterIP";
    let external = items(spec, &["externalIPs"]);
    let kind = text(spec, &["type"]);
    let mut say = |what: &str| said.push(what.to_owned());
    if headless {
        if !text(spec, &["loadBalancerIP"]).is_empty() {
            say("spec.loadBalancerIP is ignored for headless services");
        }
        if !external.is_empty() {
            say("spec.externalIPs is ignored for headless services");
        }
        if text(spec, &["sessionAffinity"]) != "None" {
            say("spec.SessionAffinity is ignored for headless services");
        }
    }
    let path = SPEC.child("externalIPs");
    for (index, address) in external.iter().enumerate() {
        address::ip(
            address.as_str().unwrap_or_default(),
            &path.index(index),
            &mut said,
        );
    }
    if !external.is_empty() && !headless && kind != "ExternalName" {
        said.push(
            "spec.externalIPs is deprecated and may no longer be implemented in some clusters"
                .to_owned(),
        );
    }
    address::ip(
        text(spec, &["loadBalancerIP"]),
        &SPEC.child("loadBalancerIP"),
        &mut said,
    );
    let path = SPEC.child("loadBalancerSourceRanges");
    for (index, range) in items(spec, &["loadBalancerSourceRanges"])
        .iter()
        .enumerate()
    {
        address::cidr(
            range.as_str().unwrap_or_default(),
            &path.index(index),
            &mut said,
        );
    }
    let mut say = |what: &str| said.push(what.to_owned());
    if kind == "ExternalName" && !external.is_empty() {
        say("spec.externalIPs is ignored when spec.type is \"ExternalName\"");
    }
    if kind != "ExternalName" && !text(spec, &["externalName"]).is_empty() {
        say("spec.externalName is ignored when spec.type is not \"ExternalName\"");
    }
    if text(spec, &["trafficDistribution"]) == "PreferClose" {
        say("spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"");
    }
    said
}

pub(crate) fn node(node: &Value, _: &Value) -> Vec<String> {
    let mut said = Vec::new();
    if !at(node, &["spec", "configSource"]).is_null() {
        said.push("spec.configSource: the feature is removed".to_owned());
    }
    if !text(node, &["spec", "externalID"]).is_empty() {
        said.push(
            "spec.externalID: this field is deprecated, and is unused by Kubernetes".to_owned(),
        );
    }
    let path = SPEC.child("podCIDRs");
    for (index, range) in items(node, &["spec", "podCIDRs"]).iter().enumerate() {
        let range = range.as_str().unwrap_or_default();
        address::cidr(range, &path.index(index), &mut said);
    }
    said
}

pub(crate) fn persistent_volume(volume: &Value, _: &Value) -> Vec<String> {
    let mut said = Vec::new();
    let spec = get(volume, "spec");
    for (key, why) in [
        (
            "volume.beta.kubernetes.io/storage-class",
            "deprecated since v1.8; use \"storageClassName\" attribute instead",
        ),
        (
            "volume.beta.kubernetes.io/mount-options",
            "deprecated since v1.31; use \"mountOptions\" attribute instead",
        ),
    ] {
        if !at(volume, &["metadata", "annotations", key]).is_null() {
            said.push(format!("metadata.annotations[{key}]: {why}"));
        }
    }
    if text(spec, &["persistentVolumeReclaimPolicy"]) == "Recycle" {
        said.push("spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.".to_owned());
    }
    let terms = Path::new("spec.nodeAffinity.required.nodeSelectorTerms");
    let base = ["nodeAffinity", "required", "nodeSelectorTerms"];
    for (index, term) in items(spec, &base).iter().enumerate() {
        node_term(term, false, &terms.index(index), &mut said);
    }
    old_volumes(spec, true, &SPEC, &mut said);
    said
}

pub(crate) fn claim(claim: &Value, _: &Value) -> Vec<String> {
    let mut said = Vec::new();
    const CLASS: &str = "volume.beta.kubernetes.io/storage-class";
    if !at(claim, &["metadata", "annotations", CLASS]).is_null() {
        said.push(format!("metadata.annotations[{CLASS}]: deprecated since v1.8; use \"storageClassName\" attribute instead"));
    }
    claim_spec(get(claim, "spec"), &SPEC, &mut said);
    said
}

fn claim_spec(spec: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    let resources = path.child("resources");
    for list in ["requests", "limits"] {
        let list_path = resources.child(list);
        let value = at(spec, &["resources", list, "storage"]);
        fraction(value, &list_path.key("storage"), said);
    }
}

/// Warns about a fractional number of bytes.
fn fraction(value: &Value, path: &Path<'_>, said: &mut Vec<String>) {
    if !value.is_null() && !parse(value).is_integer() {
        let shown = go_quote(value.as_str().unwrap_or_default());
        said.push(format!(
            "{path}: fractional byte value {shown} is invalid, must be an integer"
        ));
    }
}

pub(crate) fn secret(secret: &Value, _: &Value) -> Vec<String> {
    if text(secret, &["type"]) != "kubernetes.io/tls" {
        return Vec::new();
    }
    let datum = |key: &str| {
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(text(secret, &["data", key]))
            .unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    for (key, what) in [("tls.crt", "certificate"), ("tls.key", "key")] {
        if !datum(key).contains("-----BEGIN ") {
            return vec![format!("tls: failed to find any PEM data in {what} input")];
        }
    }
    Vec::new()
}

pub(crate) fn service_account(account: &Value, old: &Value) -> Vec<String> {
    const KEY: &str = "kubernetes.io/enforce-mountable-secrets";
    let set = |account: &Value| !at(account, &["metadata", "annotations", KEY]).is_null();
    if set(old) || !set(account) {
        return Vec::new();
    }
    vec![format!(
        "metadata.annotations[{KEY}]: deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets"
    )]
}

pub(crate) fn csi_driver(driver: &Value, old: &Value) -> Vec<String> {
    let spec = get(driver, "spec");
    let unset = get(spec, "tokenRequests") != at(old, &["spec", "tokenRequests"])
        && !items(spec, &["tokenRequests"]).is_empty()
        && get(spec, "serviceAccountTokenInSecrets").is_null();
    if !unset {
        return Vec::new();
    }
    vec!["spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true to prevent possible logging of tokens in volume attributes".to_owned()]
}

pub(crate) fn storage_class(class: &Value, _: &Value) -> Vec<String> {
    let mut said = Vec::new();
    let list = Path::new("allowedTopologies");
    for (index, term) in items(class, &["allowedTopologies"]).iter().enumerate() {
        let at = list.index(index);
        let rules = at.child("matchLabelExpressions");
        for (index, rule) in items(term, &["matchLabelExpressions"]).iter().enumerate() {
            if let Some(why) = old_label(text(rule, &["key"])) {
                let at = rules.index(index);
                said.push(format!("{}: {why}", at.child("key")));
            }
        }
    }
    said
}

pub(crate) fn storage_capacity(capacity: &Value, _: &Value) -> Vec<String> {
    let mut said = Vec::new();
    let topology = get(capacity, "nodeTopology");
    node_term(topology, false, &Path::new("nodeTopology"), &mut said);
    for (key, _) in entries(topology, &["matchLabels"]) {
        if let Some(why) = old_label(key) {
            said.push(format!("nodeTopology.matchLabels.{key}: {why}"));
        }
    }
    said
}

pub(crate) fn runtime_class(class: &Value, _: &Value) -> Vec<String> {
    entries(class, &["scheduling", "nodeSelector"])
        .filter_map(|(key, _)| old_label(key))
        .map(|why| format!("scheduling.nodeSelector: {why}"))
        .collect()
}

pub(crate) fn resource_slice(slice: &Value, _: &Value) -> Vec<String> {
    let driver = text(slice, &["spec", "driver"]);
    if driver == driver.to_lowercase() {
        return Vec::new();
    }
    vec![format!(
        "spec.driver: driver names should be lowercase; {} contains uppercase characters",
        go_quote(driver)
    )]
}

pub(crate) fn quota(quota: &Value, old: &Value) -> Vec<String> {
    let mut said = Vec::new();
    if !old.is_null() {
        return said;
    }
    let hard = at(quota, &["spec", "hard"]);
    for name in ["cpu", "memory", "storage", "ephemeral-storage"] {
        let (request, limit) = (format!("requests.{name}"), format!("limits.{name}"));
        let bare = matches!(name, "cpu" | "memory") && get(hard, &request).is_null();
        let request = if bare { name.to_owned() } else { request };
        let (asked, most) = (get(hard, &request), get(hard, &limit));
        if !asked.is_null() && !most.is_null() && parse(asked) > parse(most) {
            said.push(format!(
                "ResourceQuota {request} ({}) should be less than {limit} ({})",
                parse(asked),
                parse(most)
            ));
        }
    }
    said
}

pub(crate) fn endpoints(endpoints: &Value, _: &Value) -> Vec<String> {
    let mut said = Vec::new();
    const MANAGER: &str = "endpoints.kubernetes.io/managed-by";
    if text(endpoints, &["metadata", "labels", MANAGER]) == "endpoint-controller" {
        return said;
    }
    let subsets = Path::new("subsets");
    for (index, subset) in items(endpoints, &["subsets"]).iter().enumerate() {
        let subset_path = subsets.index(index);
        for list in ["addresses", "notReadyAddresses"] {
            let list_path = subset_path.child(list);
            for (index, address) in items(subset, &[list]).iter().enumerate() {
                let at = list_path.index(index);
                address::ip(text(address, &["ip"]), &at.child("ip"), &mut said);
            }
        }
    }
    said
}

pub(crate) fn endpoint_slice(slice: &Value, old: &Value) -> Vec<String> {
    let mut said = Vec::new();
    if old.is_null() && text(slice, &["addressType"]) == "FQDN" {
        said.push("spec.addressType: FQDN endpoints are deprecated".to_owned());
    }
    const MANAGER: &str = "endpointslice.kubernetes.io/managed-by";
    let own = [
        "endpointslice-controller.k8s.io",
        "endpointslicemirroring-controller.k8s.io",
    ];
    if own.contains(&text(slice, &["metadata", "labels", MANAGER])) {
        return said;
    }
    let endpoints = Path::new("endpoints");
    for (index, endpoint) in items(slice, &["endpoints"]).iter().enumerate() {
        let endpoint_path = endpoints.index(index);
        let list = endpoint_path.child("addresses");
        for (index, address) in items(endpoint, &["addresses"]).iter().enumerate() {
            let address = address.as_str().unwrap_or_default();
            address::ip(address, &list.index(index), &mut said);
        }
    }
    said
}

pub(crate) fn ingress(ingress: &Value, old: &Value) -> Vec<String> {
    const CLASS: &str = "kubernetes.io/ingress.class";
    let set = !at(ingress, &["metadata", "annotations", CLASS]).is_null();
    if !old.is_null() || !set || !at(ingress, &["spec", "ingressClassName"]).is_null() {
        return Vec::new();
    }
    vec![format!(
        "annotation {CLASS:?} is deprecated, please use 'spec.ingressClassName' instead"
    )]
}

pub(crate) fn network_policy(policy: &Value, _: &Value) -> Vec<String> {
    let mut said = Vec::new();
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        let rules = SPEC.child(direction);
        for (index, rule) in items(policy, &["spec", direction]).iter().enumerate() {
            let rule_path = rules.index(index);
            let list = rule_path.child(peers);
            for (index, peer) in items(rule, &[peers]).iter().enumerate() {
                let at = list.index(index);
                let block = at.child("ipBlock");
                let own = text(peer, &["ipBlock", "cidr"]);
                address::cidr(own, &block.child("cidr"), &mut said);
                let except = block.child("except");
                for (index, range) in items(peer, &["ipBlock", "except"]).iter().enumerate() {
                    let range = range.as_str().unwrap_or_default();
                    address::cidr(range, &except.index(index), &mut said);
                }
            }
        }
    }
    said
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ports_that_meet() {
        let object = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "ports": [
            {"containerPort": 80, "protocol": "TCP"}, {"containerPort": 80, "protocol": "TCP"},
        ]}], "imagePullSecrets": [{}]}});
        assert_eq!(
            pod(&object, &Value::Null),
            [
                "spec.imagePullSecrets[0].name: invalid empty name \"\"",
                "spec.containers[0].ports[1]: duplicate port definition with spec.containers[0].ports[0]",
            ]
        );
        assert!(pod(&object, &object).is_empty());
    }
}
