//! Pod-level requests and limits, and the rules for resizing pods and containers.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::resources::{claim_names, is_hugepages, parse, pod_amounts, resource_name};
use crate::field::{ErrorList, Path};
use crate::meta::{self, at, entries, get, items, items_mut, text};
use crate::quantity::Quantity;
use crate::quota;

/// Pod-level resources must cover those of the containers.
pub(super) fn pod_level(
    spec: &Value,
    claims: &BTreeSet<&str>,
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    let own = get(spec, "resources");
    if own.is_null() {
        return;
    }
    let own_path = path.child("resources");
    if text(spec, &["os", "name"]) == "windows" {
        errors.forbidden(&own_path, "may not be set for a windows pod");
        return;
    }
    if !get(own, "claims").is_null() {
        let why = "claims may not be set for Resources at pod-level";
        errors.forbidden(&own_path.child("claims"), why);
    }
    for list in ["limits", "requests"] {
        let list_path = own_path.child(list);
        for (name, _) in entries(own, &[list]) {
            let at = list_path.key(name);
            let mut unknown = ErrorList::new();
            resource_name(name, &at, &mut unknown);
            let supported = matches!(name.as_str(), "cpu" | "memory") || is_hugepages(name);
            if !supported && unknown.is_empty() {
                errors.not_supported(&at, name.as_str(), &["cpu", "hugepages-", "memory"]);
            }
            errors.extend(unknown);
        }
    }
    pod_amounts(own, &own_path, errors);
    claim_names(own, claims, &own_path.child("claims"), errors);
    sums(spec, own, &own_path, errors);
    let containers = own_path.child("containers");
    for (index, container) in items(spec, &["containers"]).iter().enumerate() {
        for (name, limit) in entries(container, &["resources", "limits"]) {
            let whole = at(own, &["limits", name]);
            if !whole.is_null() && parse(limit) > parse(whole) {
                let shown = parse(limit).to_string();
                let why = format!(
                    "must be less than or equal to pod limits of {}",
                    parse(whole)
                );
                let at = containers.index(index);
                errors.invalid(&at.key(name).child("limits"), shown, why);
            }
        }
    }
}

/// Compares the containers' totals with the pod-level resources.
fn sums(spec: &Value, own: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    // Exclude the pod-level resources and the overhead.
    let mut bare = json!({ "spec": spec });
    meta::remove(&mut bare, &["spec", "resources"]);
    meta::remove(&mut bare, &["spec", "overhead"]);
    let all = [
        ("requests", quota::requests(&bare)),
        ("limits", quota::limits(&bare)),
    ];
    for (list, amounts) in all {
        let list_path = path.child(list);
        for (name, sum) in amounts {
            let whole = at(own, &[list, &name]);
            if whole.is_null() || (list == "limits" && !is_hugepages(&name)) {
                continue;
            }
            let whole: Quantity = parse(whole);
            if sum > whole {
                let why =
                    format!("must be greater than or equal to aggregate container {list} of {sum}");
                errors.invalid(&list_path.key(&name), whole.to_string(), why);
            }
        }
    }
}

const SPEC: Path<'static> = Path::new("spec");

/// Containers must not be added, removed or reordered.
fn same_order(new: &Value, old: &Value, errors: &mut ErrorList) -> bool {
    let before = errors.len();
    for list in ["containers", "initContainers"] {
        let (now, then) = (items(new, &["spec", list]), items(old, &["spec", list]));
        let path = SPEC.child(list);
        if now.len() != then.len() {
            errors.forbidden(
                &path,
                format!("{list} may not be added or removed on resize"),
            );
            continue;
        }
        for (index, (now, then)) in now.iter().zip(then).enumerate() {
            if get(now, "name") != get(then, "name") {
                let at = path.index(index);
                let why = format!("{list} may not be renamed or reordered on resize");
                errors.forbidden(&at.child("name"), why);
            }
        }
    }
    errors.len() == before
}

/// Whether a request or limit was removed.
fn removed(new: &Value, old: &Value, list: &str) -> bool {
    entries(old, &[list]).any(|(name, _)| at(new, &[list, name]).is_null())
}

fn of_container(new: &Value, old: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    for (list, what) in [
        ("requests", "resource requests"),
        ("limits", "resource limits"),
    ] {
        if removed(get(new, "resources"), get(old, "resources"), list) {
            errors.forbidden(&path.child(list), format!("{what} cannot be removed"));
        }
    }
}

fn of_pod(new: &Value, old: &Value, errors: &mut ErrorList) {
    let (now, then) = (
        at(new, &["spec", "resources"]),
        at(old, &["spec", "resources"]),
    );
    let path = SPEC.child("resources");
    for list in ["requests", "limits"] {
        if removed(now, then, list) {
            let why = format!("pod-level resource {list} cannot be removed");
            errors.forbidden(&path.child(list), why);
        }
    }
    if bare(&json!({"resources": now})) != bare(&json!({"resources": then})) {
        errors.forbidden(&SPEC, format!("{MUTABLE} at pod-level"));
    }
}

/// A copy without the CPU and memory resources.
fn bare(holder: &Value) -> Value {
    let mut bare = holder.clone();
    let is_empty = |value: &Value| value.as_object().is_some_and(serde_json::Map::is_empty);
    for list in ["requests", "limits"] {
        for name in ["cpu", "memory"] {
            meta::remove(&mut bare, &["resources", list, name]);
        }
        if is_empty(at(&bare, &["resources", list])) {
            meta::remove(&mut bare, &["resources", list]);
        }
    }
    if entries(&bare, &["resources"]).next().is_none() {
        meta::remove(&mut bare, &["resources"]);
    }
    bare
}

const MUTABLE: &str = "only cpu and memory resources are mutable";

/// Rejects changes that a resize must not make.
pub(super) fn resize(new: &Value, old: &Value, errors: &mut ErrorList) {
    let running = items(old, &["status", "containerStatuses"])
        .iter()
        .find(|status| !at(status, &["state", "running"]).is_null());
    if running.is_some_and(|status| get(status, "resources").is_null()) {
        errors.forbidden(&SPEC, "Pod running on node without support for resize");
    }
    of_pod(new, old, errors);
    if !same_order(new, old, errors) {
        return;
    }
    for list in ["initContainers", "containers"] {
        let path = SPEC.child(list);
        let pairs = items(new, &["spec", list])
            .iter()
            .zip(items(old, &["spec", list]));
        for (index, (now, then)) in pairs.enumerate() {
            let at = path.index(index);
            of_container(now, then, &at.child("resources"), errors);
            let more = bare(now) != bare(then);
            if list == "containers" {
                if more {
                    errors.forbidden(&SPEC, MUTABLE);
                }
                continue;
            }
            if more {
                let why =
                    "only cpu and memory resources for init or sidecar containers are mutable";
                errors.forbidden(&at, why);
            }
            let sidecar = text(now, &["restartPolicy"]) == "Always";
            let restarts = |policy: &&Value| text(policy, &["restartPolicy"]) == "RestartContainer";
            if now != then && !sidecar {
                let why = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
                for _ in items(now, &["resizePolicy"]).iter().filter(restarts) {
                    errors.forbidden(&at, why);
                }
            }
        }
    }
    if errors.is_empty() && rest(new) != rest(old) {
        errors.forbidden(&SPEC, MUTABLE);
    }
}

fn rest(pod: &Value) -> Value {
    let mut spec = bare(get(pod, "spec"));
    for list in ["containers", "initContainers"] {
        for container in items_mut(&mut spec, &[list]) {
            *container = bare(container);
        }
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_fit_their_pod() {
        let spec = json!({"resources": {"requests": {"cpu": "1"}, "limits": {"memory": "1Gi"}}, "containers": [
            {"name": "a", "resources": {"requests": {"cpu": "800m"}, "limits": {"memory": "2Gi"}}},
            {"name": "b", "resources": {"requests": {"cpu": "800m"}}},
        ]});
        let mut errors = ErrorList::new();
        pod_level(&spec, &BTreeSet::new(), &SPEC, &mut errors);
        assert_eq!(
            errors.aggregate(),
            "[spec.resources.requests[cpu]: Invalid value: \"1\": must be greater than or equal to aggregate container requests of 1600m, \
             spec.resources.containers[0][memory].limits: Invalid value: \"2Gi\": must be less than or equal to pod limits of 1Gi]"
        );
    }

    #[test]
    fn a_resize_takes_nothing_away() {
        let pod = |name: &str, resources: Value| json!({"spec": {"containers": [{"name": name, "resources": resources}]}});
        let old = pod("c", json!({"requests": {"cpu": "1"}}));
        let faults = |new: &Value| {
            let mut errors = ErrorList::new();
            resize(new, &old, &mut errors);
            errors.aggregate()
        };
        assert_eq!(faults(&pod("c", json!({"requests": {"cpu": "2"}}))), "[]");
        assert_eq!(
            faults(&pod("c", json!({}))),
            "spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed"
        );
        assert_eq!(
            faults(&pod("d", json!({"requests": {"cpu": "1"}}))),
            "spec.containers[0].name: Forbidden: containers may not be renamed or reordered on resize"
        );
    }
}
