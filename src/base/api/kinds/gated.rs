//! Fields of features that are disabled by default in this release, or removed. They are dropped from a write unless
//! the stored object already has them.

use serde_json::Value;

use crate::meta::get;
use crate::strategy::Context;

/// Fields that are gated together: all are retained if the stored object has any of them. `*` matches all elements of a
/// list or values of a map.
type Group = &'static [&'static [&'static str]];

/// Fields of a pod's spec.
#[rustfmt::skip]
const POD: &[Group] = &[
    &[&["schedulingGroup"]],
    &[&["evictionResponders"]],
    SIGNALS,
    &[&["volumes", "*", "emptyDir", "mode"]],
    &[
        &["volumes", "*", "*", "defaultUser"],
        &["volumes", "*", "*", "items", "*", "user"],
        &["volumes", "*", "projected", "sources", "*", "*", "user"],
        &["volumes", "*", "projected", "sources", "*", "*", "items", "*", "user"],
    ],
    // These begin with any container of any of the three lists.
    &[&["*", "*", "volumeMounts", "*", "bindMountOptions"]],
    &[&["*", "*", "*", "grpc", "mode"]],
    &[&["*", "*", "*", "httpGet", "protocol"], &["*", "*", "lifecycle", "*", "httpGet", "protocol"]],
];
const SIGNALS: Group = &[
    &["containers", "*", "lifecycle", "stopSignal"],
    &["initContainers", "*", "lifecycle", "stopSignal"],
    &["ephemeralContainers", "*", "lifecycle", "stopSignal"],
];

/// The path of the pod spec in each kind.
pub(super) const PODS: &[(&str, &str, &[&str])] = &[
    ("", "Pod", &["spec"]),
    ("", "PodTemplate", &["template", "spec"]),
    ("", "ReplicationController", TEMPLATE),
    ("apps", "DaemonSet", TEMPLATE),
    ("apps", "Deployment", TEMPLATE),
    ("apps", "ReplicaSet", TEMPLATE),
    ("apps", "StatefulSet", TEMPLATE),
    (
        "batch",
        "CronJob",
        &["spec", "jobTemplate", "spec", "template", "spec"],
    ),
    ("batch", "Job", TEMPLATE),
];
const TEMPLATE: &[&str] = &["spec", "template", "spec"];

const RESOURCE: &str = "resource.k8s.io";

/// Fields of other kinds.
#[rustfmt::skip]
const OTHERS: &[(&str, &str, Group)] = &[
    ("", "Node", &[&["spec", "podPreemptionPolicy"]]),
    ("", "PersistentVolumeClaim", &[&["status", "healthStatus"]]),
    ("", "Pod", &[&["status", "nodeAllocatableResourceClaimStatuses"]]),
    ("", "Pod", &[&["status", "volumeHealth"]]),
    ("", "Pod", &[&["status", "*", "*", "volumeMounts", "*", "volumeStatus"]]),
    ("batch", "CronJob", &[&["spec", "jobTemplate", "spec", "scheduling"]]),
    ("batch", "Job", &[&["spec", "scheduling"]]),
    ("discovery.k8s.io", "EndpointSlice", &[&["endpoints", "*", "deprecatedTopology"]]),
    ("coordination.k8s.io", "Lease", &[&["spec", "strategy"]]),
    ("coordination.k8s.io", "Lease", &[&["spec", "preferredHolder"]]),
    (RESOURCE, "ResourceClaim", &[&["status", "allocation", "devices", "results", "*", "skipNodeOperations"]]),
    (RESOURCE, "ResourceClaim", &[
        &["spec", "devices", "requests", "*", "exactly", "derivedAttributes"],
        &["spec", "devices", "requests", "*", "firstAvailable", "*", "derivedAttributes"],
    ]),
    (RESOURCE, "ResourceClaimTemplate", &[
        &["spec", "spec", "devices", "requests", "*", "exactly", "derivedAttributes"],
        &["spec", "spec", "devices", "requests", "*", "firstAvailable", "*", "derivedAttributes"],
    ]),
    (RESOURCE, "ResourceSlice", &[&["spec", "partitionTypeAttribute"]]),
    (RESOURCE, "ResourceSlice", &[&["spec", "skipNodeOperations"]]),
    (RESOURCE, "ResourceSlice", &[&["spec", "devices", "*", "nodeAllocatableResources"]]),
    (RESOURCE, "ResourceSlice", &[&["spec", "devices", "*", "consumesCounters", "*", "compatibilityGroups"]]),
    (RESOURCE, "ResourceSlice", &[
        &["spec", "devices", "*", "attributes", "*", "bools"],
        &["spec", "devices", "*", "attributes", "*", "ints"],
        &["spec", "devices", "*", "attributes", "*", "strings"],
        &["spec", "devices", "*", "attributes", "*", "versions"],
    ]),
    ("storage.k8s.io", "CSINode", &[&["status", "storageHealth"]]),
];

/// Calls `act` with all parents of the field that the path names.
fn parents<'v>(value: &'v Value, path: &[&str], act: &mut dyn FnMut(&'v Value)) {
    if !value.is_object() && !value.is_array() {
        return;
    }
    match path {
        [] => {}
        [_] => act(value),
        ["*", rest @ ..] => match value {
            Value::Array(list) => list.iter().for_each(|one| parents(one, rest, act)),
            Value::Object(map) => map.values().for_each(|one| parents(one, rest, act)),
            _ => {}
        },
        [step, rest @ ..] => parents(get(value, step), rest, act),
    }
}

fn parents_mut(value: &mut Value, path: &[&str], act: &mut dyn FnMut(&mut Value)) {
    match path {
        [] => {}
        [_] => act(value),
        ["*", rest @ ..] => match value {
            Value::Array(list) => list.iter_mut().for_each(|one| parents_mut(one, rest, act)),
            Value::Object(map) => map.values_mut().for_each(|one| parents_mut(one, rest, act)),
            _ => {}
        },
        [step, rest @ ..] => {
            if let Some(child) = value.get_mut(*step) {
                parents_mut(child, rest, act);
            }
        }
    }
}

pub(super) fn has(value: &Value, path: &[&str]) -> bool {
    let mut found = false;
    if let Some(field) = path.last() {
        parents(value, path, &mut |parent| {
            found |= !get(parent, field).is_null()
        });
    }
    found
}

fn remove(value: &mut Value, path: &[&str]) {
    let Some(field) = path.last() else {
        return;
    };
    parents_mut(value, path, &mut |parent| {
        if let Some(map) = parent.as_object_mut() {
            map.remove(*field);
        }
    });
}

/// Returns whether any field was dropped.
fn drop_group(object: &mut Value, old: &Value, group: Group) -> bool {
    if !group.iter().any(|path| has(object, path)) || group.iter().any(|path| has(old, path)) {
        return false;
    }
    for path in group {
        remove(object, path);
    }
    true
}

/// Removes a `lifecycle` that has become empty.
fn drop_empty_lifecycles(spec: &mut Value) {
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        let containers = spec.get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let lifecycle = get(container, "lifecycle").as_object();
            if lifecycle.is_some_and(serde_json::Map::is_empty) {
                remove(container, &["lifecycle"]);
            }
        }
    }
}

/// Drops the gated fields from an object that a client sent; `old` is null for a create.
pub(super) fn apply(context: &Context<'_>, object: &mut Value, old: &Value) {
    drop_fields(context.def.group(), &context.def.kind, object, old);
}

fn drop_fields(group: &str, kind: &str, object: &mut Value, old: &Value) {
    for (_, _, path) in PODS.iter().filter(|row| row.0 == group && row.1 == kind) {
        let before = path.iter().fold(old, |value, step| get(value, step));
        let spec = path
            .iter()
            .try_fold(&mut *object, |value, step| value.get_mut(*step));
        let Some(spec) = spec else {
            continue;
        };
        for fields in POD {
            if drop_group(spec, before, fields) && *fields == SIGNALS {
                drop_empty_lifecycles(spec);
            }
        }
    }
    for (_, _, fields) in OTHERS.iter().filter(|row| row.0 == group && row.1 == kind) {
        drop_group(object, old, fields);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn wildcards_spare_stable_fields_of_the_same_name() {
        let mut pod = json!({"spec": {
            "initContainers": [{"startupProbe": {"httpGet": {"protocol": "HTTP2"}}, "ports": [{"protocol": "UDP"}]}],
            "volumes": [{"secret": {"defaultUser": 1, "items": [{"user": 1, "mode": 1}]}}, {"rbd": {"user": "u"}}]}});
        drop_fields("", "Pod", &mut pod, &Value::Null);
        let expected = json!({"spec": {
            "initContainers": [{"startupProbe": {"httpGet": {}}, "ports": [{"protocol": "UDP"}]}],
            "volumes": [{"secret": {"items": [{"mode": 1}]}}, {"rbd": {"user": "u"}}]}});
        assert_eq!(pod, expected);
    }

    #[test]
    fn fields_go_unless_they_were_there() {
        let pod = json!({"spec": {"schedulingGroup": {}, "containers": [{"name": "c", "lifecycle": {"stopSignal": "SIGTERM"}}]}});
        let mut new = pod.clone();
        drop_fields("", "Pod", &mut new, &Value::Null);
        assert_eq!(new, json!({"spec": {"containers": [{"name": "c"}]}}));
        let mut kept = pod.clone();
        drop_fields("", "Pod", &mut kept, &pod);
        assert_eq!(kept, pod);
        let mut lease = json!({"spec": {"strategy": "x", "holderIdentity": "h"}});
        drop_fields("coordination.k8s.io", "Lease", &mut lease, &Value::Null);
        assert_eq!(lease, json!({"spec": {"holderIdentity": "h"}}));
    }
}
