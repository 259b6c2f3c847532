//! The requests, limits and quota scopes of a pod.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::extended::is_device;
use super::{Amounts, Scope, add, amounts, one};
use crate::devices::CLASS_RESOURCE_PREFIX;
use crate::kinds::pod::qos_class;
use crate::meta::{at, get, integer, items, text};
use crate::validate::resources::{is_hugepages, is_native};

const NAMES: &[&str] = &[
    "pods",
    "cpu",
    "memory",
    "ephemeral-storage",
    "requests.cpu",
    "requests.memory",
    "requests.ephemeral-storage",
    "limits.cpu",
    "limits.memory",
    "limits.ephemeral-storage",
];

/// If a quota limits one of these, every container must specify it.
const REQUIRED: &[&str] = &[
    "cpu",
    "memory",
    "requests.cpu",
    "requests.memory",
    "limits.cpu",
    "limits.memory",
];

pub(super) fn has(name: &str) -> bool {
    let requested = name.strip_prefix("requests.");
    NAMES.contains(&name)
        || is_hugepages(name)
        || requested.is_some_and(|rest| {
            is_hugepages(rest) || !is_native(name) || rest.starts_with(CLASS_RESOURCE_PREFIX)
        })
}

pub(super) fn is_limited(pod: &Value) -> bool {
    integer(pod, &["spec", "activeDeadlineSeconds"]).is_some_and(|seconds| seconds >= 0)
}

fn keep_larger(total: &mut Amounts, other: &Amounts) {
    for (name, amount) in other {
        let slot = total.entry(name.clone()).or_insert(*amount);
        *slot = (*slot).max(*amount);
    }
}

fn by_pod(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || is_hugepages(name)
}

fn has_pod_amounts(pod: &Value) -> bool {
    ["requests", "limits"].iter().any(|list| {
        let own = at(pod, &["spec", "resources", list]);
        own.as_object()
            .is_some_and(|map| map.keys().any(|name| by_pod(name)))
    })
}

/// An infeasible resize is charged at the actual resources, not the desired ones.
fn is_infeasible(pod: &Value) -> bool {
    let pending = items(pod, &["status", "conditions"])
        .iter()
        .find(|condition| text(condition, &["type"]) == "PodResizePending");
    pending.is_some_and(|condition| text(condition, &["reason"]) == "Infeasible")
}

/// A container's resources: the larger of its spec and its status.
fn container(pod: &Value, container: &Value, list: &str) -> Amounts {
    let wished = amounts(at(container, &["resources", list]));
    let name = text(container, &["name"]);
    let status = ["containerStatuses", "initContainerStatuses"]
        .iter()
        .flat_map(|list| items(pod, &["status", list]))
        .find(|status| text(status, &["name"]) == name);
    let Some(status) = status.filter(|status| !get(status, "resources").is_null()) else {
        return wished;
    };
    let mut total = amounts(at(status, &["resources", list]));
    if list == "requests" {
        keep_larger(&mut total, &amounts(get(status, "allocatedResources")));
    }
    if !is_infeasible(pod) {
        keep_larger(&mut total, &wished);
    }
    total
}

/// The sum over the containers, or the peak during initialization if that is larger.
fn all_containers(pod: &Value, list: &str) -> Amounts {
    let mut total = Amounts::new();
    for one in items(pod, &["spec", "containers"]) {
        add(&mut total, &container(pod, one, list));
    }
    let mut beside = Amounts::new();
    let mut peak = Amounts::new();
    for one in items(pod, &["spec", "initContainers"]) {
        if text(one, &["restartPolicy"]) == "Always" {
            let own = container(pod, one, list);
            add(&mut total, &own);
            add(&mut beside, &own);
            keep_larger(&mut peak, &beside);
        } else {
            let mut own = amounts(at(one, &["resources", list]));
            add(&mut own, &beside);
            keep_larger(&mut peak, &own);
        }
    }
    keep_larger(&mut total, &peak);
    for (name, amount) in amounts(at(pod, &["spec", "resources", list])) {
        if by_pod(&name) {
            total.insert(name, amount);
        }
    }
    total
}

/// A pod's total requests, including its overhead.
pub fn requests(pod: &Value) -> Amounts {
    let mut total = all_containers(pod, "requests");
    add(&mut total, &amounts(at(pod, &["spec", "overhead"])));
    total
}

/// A pod's total limits; the overhead is added only to resources that have a limit.
pub fn limits(pod: &Value) -> Amounts {
    let mut total = all_containers(pod, "limits");
    for (name, amount) in amounts(at(pod, &["spec", "overhead"])) {
        if let Some(own) = total.get_mut(&name).filter(|own| !own.is_zero()) {
            *own = *own + amount;
        }
    }
    total
}

/// Maps requests and limits to quota resource names.
fn named(requests: &Amounts, limits: &Amounts) -> Amounts {
    let mut usage = Amounts::from([("pods".to_owned(), one())]);
    for (name, amount) in requests {
        let plain = matches!(name.as_str(), "cpu" | "memory" | "ephemeral-storage");
        if plain || is_hugepages(name) {
            usage.insert(name.clone(), *amount);
        }
        if plain || is_hugepages(name) || is_device(name) {
            usage.insert(format!("requests.{name}"), *amount);
        }
    }
    for name in ["cpu", "memory", "ephemeral-storage"] {
        if let Some(amount) = limits.get(name) {
            usage.insert(format!("limits.{name}"), *amount);
        }
    }
    usage
}

/// A pod that is terminal, or past its deletion grace period, is charged only its object count.
pub(super) fn usage(pod: &Value, now: jiff::Timestamp, usage: &mut Amounts) {
    if matches!(text(pod, &["status", "phase"]), "Failed" | "Succeeded") || is_overdue(pod, now) {
        return;
    }
    add(usage, &named(&requests(pod), &limits(pod)));
}

fn is_overdue(pod: &Value, now: jiff::Timestamp) -> bool {
    let since = text(pod, &["metadata", "deletionTimestamp"]).parse::<jiff::Timestamp>();
    let grace = integer(pod, &["metadata", "deletionGracePeriodSeconds"]);
    match (since, grace) {
        (Ok(since), Some(grace)) => now.as_second() > since.as_second().saturating_add(grace),
        _ => false,
    }
}

/// The resources that a quota limits but containers do not specify.
pub(super) fn missing(pod: &Value, limited: &[&str]) -> Option<String> {
    if has_pod_amounts(pod) {
        return None;
    }
    let mut missing: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for list in ["containers", "initContainers"] {
        for container in items(pod, &["spec", list]) {
            let of = |list: &str| amounts(at(container, &["resources", list]));
            let usage = named(&of("requests"), &of("limits"));
            for name in limited.iter().filter(|name| REQUIRED.contains(name)) {
                if !usage.contains_key(*name) {
                    let slot = missing.entry(*name).or_default();
                    slot.insert(text(container, &["name"]));
                }
            }
        }
    }
    let told: Vec<String> = missing
        .into_iter()
        .map(|(name, containers)| {
            let list: Vec<&str> = containers.into_iter().collect();
            format!("{name} for: {}", list.join(","))
        })
        .collect();
    (!told.is_empty()).then(|| format!("must specify {}", told.join("; ")))
}

pub(super) fn is_in(scope: &Scope<'_>, pod: &Value) -> bool {
    match scope.name {
        "Terminating" => is_limited(pod),
        "NotTerminating" => !is_limited(pod),
        "BestEffort" => qos_class(pod) == "BestEffort",
        "NotBestEffort" => qos_class(pod) != "BestEffort",
        "PriorityClass" => {
            let class = text(pod, &["spec", "priorityClassName"]);
            scope.selects(Some(class).filter(|class| !class.is_empty()))
        }
        "CrossNamespacePodAffinity" => crosses(pod),
        _ => false,
    }
}

/// Whether the pod has cross-namespace affinity or anti-affinity.
fn crosses(pod: &Value) -> bool {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
    let elsewhere = |term: &Value| {
        !items(term, &["namespaces"]).is_empty() || !get(term, "namespaceSelector").is_null()
    };
    ["podAffinity", "podAntiAffinity"].iter().any(|kind| {
        let affinity = at(pod, &["spec", "affinity", kind]);
        let preferred = items(affinity, &[PREFERRED]).iter();
        items(affinity, &[REQUIRED])
            .iter()
            .chain(preferred.map(|term| get(term, "podAffinityTerm")))
            .any(elsewhere)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn init_containers_count_where_they_need_more() {
        let with = |cpu: &str| json!({"requests": {"cpu": cpu}});
        let pod = json!({"spec": {
            "initContainers": [
                {"name": "sidecar", "restartPolicy": "Always", "resources": with("100m")},
                {"name": "init", "resources": with("2")},
            ],
            "containers": [{"name": "a", "resources": with("500m")}, {"name": "b"}],
            "overhead": {"cpu": "50m"},
        }});
        assert_eq!(requests(&pod)["cpu"].to_string(), "2150m");
        let usage = super::super::POD.usage(&pod, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(usage["requests.cpu"].to_string(), "2150m");
        assert_eq!(usage["pods"].to_string(), "1");
    }

    #[test]
    fn what_containers_leave_out() {
        let pod = json!({"spec": {"containers": [
            {"name": "b", "resources": {"limits": {"cpu": "1"}}}, {"name": "a"}]}});
        assert_eq!(
            missing(&pod, &["limits.cpu", "memory", "pods"]).as_deref(),
            Some("must specify limits.cpu for: a; memory for: a,b")
        );
    }

    #[test]
    fn pods_that_have_ended_cost_their_number() {
        let mut pod =
            json!({"spec": {"containers": [{"name": "c"}]}, "status": {"phase": "Succeeded"}});
        let usage = |pod: &Value| super::super::POD.usage(pod, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(usage(&pod).keys().collect::<Vec<_>>(), ["count/pods"]);
        pod["status"]["phase"] = json!("Running");
        assert_eq!(
            usage(&pod).keys().collect::<Vec<_>>(),
            ["count/pods", "pods"]
        );
    }
}
