//! Pods, their templates and containers.

use serde_json::{Value, json};

use super::Rule;
use crate::meta::{
    at, at_mut, boolean, default, default_text, entries, get, integer, items, items_mut, set, text,
};
use crate::quantity::Quantity;
use crate::quota;
use crate::validate::resources::is_hugepages;

pub(super) const RULES: &[(&str, Rule)] = &[
    ("core.v1.Pod", pod),
    ("core.v1.PodSpec", spec),
    ("core.v1.PodTemplateSpec", template),
    ("core.v1.PodStatus", status),
    ("core.v1.Container", container),
    ("core.v1.EphemeralContainer", container),
    ("core.v1.Probe", probe),
    ("core.v1.HTTPGetAction", http_get),
    ("core.v1.GRPCAction", grpc),
    ("core.v1.ObjectFieldSelector", field_selector),
    ("core.v1.ResourceRequirements", resources),
    ("core.v1.VolumeResourceRequirements", resources),
];

/// Legacy annotations that are always dropped.
const INIT_ANNOTATIONS: &[&str] = &[
    "pod.beta.kubernetes.io/init-containers",
    "pod.alpha.kubernetes.io/init-containers",
    "pod.beta.kubernetes.io/init-container-statuses",
    "pod.alpha.kubernetes.io/init-container-statuses",
];

fn pod(pod: &mut Value) {
    template(pod);
    let Some(spec) = pod.get_mut("spec") else {
        return;
    };
    for list in ["containers", "initContainers"] {
        for container in items_mut(spec, &[list]) {
            requests_from_limits(container);
        }
    }
    default(spec, "enableServiceLinks", true);
    if boolean(spec, &["hostNetwork"]) {
        for list in ["containers", "initContainers"] {
            for container in items_mut(spec, &[list]) {
                host_ports(container);
            }
        }
    }
    let grace = integer(spec, &["terminationGracePeriodSeconds"]);
    if grace.is_some_and(|seconds| seconds < 0) {
        spec["terminationGracePeriodSeconds"] = json!(1);
    }
}

fn template(object: &mut Value) {
    let Some(metadata) = object.get_mut("metadata") else {
        return;
    };
    let Some(Value::Object(annotations)) = metadata.get_mut("annotations") else {
        return;
    };
    annotations.retain(|key, _| !INIT_ANNOTATIONS.contains(&key.as_str()));
    if annotations.is_empty() {
        crate::meta::remove(metadata, &["annotations"]);
    }
}

fn requests_from_limits(container: &mut Value) {
    let requests = at(container, &["resources", "requests"]);
    let limits = at(container, &["resources", "limits"]);
    if !requests.is_null() && entries(limits, &[]).all(|(name, _)| !get(requests, name).is_null()) {
        return;
    }

    let Some(Value::Object(limits)) = at_mut(container, &["resources", "limits"]).cloned() else {
        return;
    };
    let requests = crate::meta::entry(container, &["resources", "requests"]);
    if requests.is_null() {
        *requests = json!({});
    }
    for (key, value) in limits {
        default(requests, &key, value);
    }
}

/// Defaults omitted pod-level resources from those of the containers, or else from the pod's limits.
/// Runs after admission, which may add containers.
pub fn pod_level_resources(spec: &mut Value) {
    let says = |own: &Value, list| entries(own, &[list]).next().is_some();
    let own = get(spec, "resources");
    if !says(own, "limits") && !says(own, "requests") {
        return;
    }
    let parts = json!({"spec": {"containers": spec["containers"], "initContainers": spec["initContainers"]}});
    let own = &mut spec["resources"];
    let fill = |own: &mut Value, path: [&str; 2], amount: Value| {
        if at(own, &path).is_null() {
            set(own, &path, amount);
        }
    };
    let is_basic = |name: &str| matches!(name, "cpu" | "memory");
    for (name, sum) in quota::limits(&parts) {
        if is_hugepages(&name) && at(own, &["requests", &name]).is_null() {
            fill(own, ["limits", &name], sum.to_string().into());
        }
    }
    for (name, sum) in quota::requests(&parts) {
        if is_basic(&name) {
            fill(own, ["requests", &name], sum.to_string().into());
        }
    }
    for (name, limit) in entries(&own.clone(), &["limits"]) {
        if is_basic(name) || is_hugepages(name) {
            fill(own, ["requests", name], limit.clone());
        }
    }

    // The pod has a limit if all its containers have one.
    for (name, sum) in quota::limits(&parts) {
        let lists = ["containers", "initContainers"].into_iter();
        let mut containers = lists.flat_map(|list| items(&parts, &["spec", list]));
        if containers.all(|container| !at(container, &["resources", "limits", &name]).is_null())
            && let Ok(request) = text(own, &["requests", &name]).parse::<Quantity>()
        {
            fill(own, ["limits", &name], request.max(sum).to_string().into());
        }
    }
}

fn host_ports(container: &mut Value) {
    for port in items_mut(container, &["ports"]) {
        if integer(port, &["hostPort"]).unwrap_or(0) == 0 {
            let own = get(port, "containerPort").clone();
            port["hostPort"] = own;
        }
    }
}

fn spec(spec: &mut Value) {
    default_text(spec, "dnsPolicy", "ClusterFirst");
    default_text(spec, "restartPolicy", "Always");
    default(spec, "securityContext", json!({}));
    default(spec, "terminationGracePeriodSeconds", 30);
    default_text(spec, "schedulerName", "default-scheduler");
    // The old name of the service account's field always mirrors the new one.
    let account = match text(spec, &["serviceAccountName"]) {
        "" => text(spec, &["serviceAccount"]),
        account if account == text(spec, &["serviceAccount"]) => return,
        account => account,
    }
    .to_owned();
    if account.is_empty() {
        crate::meta::remove(spec, &["serviceAccount"]);
    } else {
        spec["serviceAccountName"] = Value::from(account.as_str());
        spec["serviceAccount"] = Value::from(account);
    }
}

/// Syncs `podIP` and `podIPs`; `podIP` wins.
fn status(status: &mut Value) {
    let single = text(status, &["podIP"]).to_owned();
    let first = text(
        get(status, "podIPs").get(0).unwrap_or(&Value::Null),
        &["ip"],
    )
    .to_owned();
    if single.is_empty() && !first.is_empty() {
        status["podIP"] = Value::from(first);
    } else if !single.is_empty() && single != first {
        status["podIPs"] = json!([{"ip": single}]);
    }
}

/// `Always` for images tagged `latest`, explicitly or implicitly.
pub(super) fn pull_policy(image: &str) -> &'static str {
    if crate::names::image_tag(image) == Some("latest") {
        "Always"
    } else {
        "IfNotPresent"
    }
}

fn container(container: &mut Value) {
    if text(container, &["imagePullPolicy"]).is_empty() {
        container["imagePullPolicy"] = pull_policy(text(container, &["image"])).into();
    }
    default_text(container, "terminationMessagePath", "/dev/termination-log");
    default_text(container, "terminationMessagePolicy", "File");
}

fn default_number(object: &mut Value, key: &str, value: i64) {
    if integer(object, &[key]).unwrap_or(0) == 0 {
        object[key] = Value::from(value);
    }
}

fn probe(probe: &mut Value) {
    default_number(probe, "timeoutSeconds", 1);
    default_number(probe, "periodSeconds", 10);
    default_number(probe, "successThreshold", 1);
    default_number(probe, "failureThreshold", 3);
}

fn http_get(action: &mut Value) {
    default_text(action, "path", "/");
    default_text(action, "scheme", "HTTP");
}

fn grpc(action: &mut Value) {
    default(action, "service", "");
}

fn field_selector(selector: &mut Value) {
    default_text(selector, "apiVersion", "v1");
}

fn resources(resources: &mut Value) {
    for list in ["limits", "requests"] {
        if let Some(list) = resources.get_mut(list) {
            round_to_milli(list);
        }
    }
}

/// Rounds quantities up to whole thousandths.
pub(super) fn round_to_milli(list: &mut Value) {
    for (_, value) in list.as_object_mut().into_iter().flatten() {
        let Some(Ok(quantity)) = value.as_str().map(str::parse::<Quantity>) else {
            continue;
        };
        if !quantity.is_milli_integer() {
            let rounded = Quantity::from_milli(quantity.milli_value(), quantity.format());
            *value = Value::String(rounded.to_string());
        }
    }
}
