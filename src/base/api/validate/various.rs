//! Kinds with few rules.

use serde_json::Value;

use super::{dns_label, dns_subdomain, immutable, label_name, non_negative_member};
use super::{own_names, required_one_of, required_text};
use crate::field::{ErrorList, Path};
use crate::meta::{at, boolean, get, integer, items, text};
use crate::names;

const SPEC: Path<'static> = Path::new("spec");

/// The system priority classes.
const SYSTEM_CLASSES: &[(&str, i64)] = &[
    ("system-node-critical", 2_000_001_000),
    ("system-cluster-critical", 2_000_000_000),
];

pub(crate) fn priority_class(class: &Value, errors: &mut ErrorList) {
    let name = text(class, &["metadata", "name"]);
    let value = integer(class, &["value"]).unwrap_or(0);
    if name.starts_with("system-") {
        let fault = match SYSTEM_CLASSES.iter().find(|row| row.0 == name) {
            None => Some(format!("{name} is not a known system priority class")),
            Some((_, known)) if *known != value => {
                Some(format!("value of {name} PriorityClass must be {known}"))
            }
            Some(_) if boolean(class, &["globalDefault"]) => Some(format!(
                "globalDefault of {name} PriorityClass must be false"
            )),
            Some(_) => None,
        };
        if let Some(fault) = fault {
            let why = format!(
                "priority class names with 'system-' prefix are reserved for system use only. error: {fault}"
            );
            errors.forbidden(&Path::new("metadata.name"), why);
        }
    } else if value > 1_000_000_000 {
        let why = "maximum allowed value of a user defined priority is 1000000000";
        errors.forbidden(&Path::new("value"), why);
    }
    if let Some(policy) = get(class, "preemptionPolicy").as_str() {
        let valid = ["PreemptLowerPriority", "Never"];
        required_one_of(policy, &valid, &Path::new("preemptionPolicy"), errors);
    }
}

pub(crate) fn priority_class_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    if get(new, "value") != get(old, "value") {
        let why = "may not be changed in an update.";
        errors.forbidden(&Path::new("value"), why);
    }
    immutable(
        get(new, "preemptionPolicy"),
        get(old, "preemptionPolicy"),
        &Path::new("preemptionPolicy"),
        errors,
    );
}

pub(crate) fn runtime_class(class: &Value, errors: &mut ErrorList) {
    let handler = text(class, &["handler"]);
    match handler {
        "" => errors.required(&Path::new("handler"), ""),
        handler => dns_label(handler, &Path::new("handler"), errors),
    }
    // The overhead is validated, and reported, as a container's limits.
    let overhead = at(class, &["overhead", "podFixed"]);
    if overhead.is_object() {
        let limits = serde_json::json!({ "limits": overhead });
        let none = std::collections::BTreeSet::new();
        super::resources::container_resources(&limits, &none, &Path::new("overhead"), errors);
    }
    let scheduling = get(class, "scheduling");
    let path = Path::new("scheduling");
    super::labels(
        get(scheduling, "nodeSelector"),
        &path.child("nodeSelector"),
        errors,
    );
    let tolerations = items(scheduling, &["tolerations"]);
    let path = path.child("tolerations");
    super::scheduling::tolerations(tolerations, &path, errors);
    let mut seen = std::collections::BTreeSet::new();
    for (index, one) in tolerations.iter().enumerate() {
        let part = |key: &str| text(one, &[key]);
        if !seen.insert(["key", "operator", "value", "effect"].map(part)) {
            errors.duplicate(&path.index(index), one.clone());
        }
    }
}

pub(crate) fn runtime_class_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    runtime_class(new, errors);
    let path = Path::new("handler");
    immutable(get(new, "handler"), get(old, "handler"), &path, errors);
}

pub(crate) fn lease(lease: &Value, errors: &mut ErrorList) {
    let spec = get(lease, "spec");
    if let Some(seconds) = integer(spec, &["leaseDurationSeconds"])
        && seconds <= 0
    {
        errors.invalid(
            &SPEC.child("leaseDurationSeconds"),
            seconds,
            "must be greater than 0",
        );
    }
    non_negative_member(spec, "leaseTransitions", &SPEC, errors);
    let holder = text(spec, &["preferredHolder"]);
    if !holder.is_empty() && text(spec, &["strategy"]).is_empty() {
        let why = "may only be specified if `strategy` is defined";
        errors.forbidden(&SPEC.child("preferredHolder"), why);
    }
    if let Some(strategy) = get(spec, "strategy").as_str() {
        if get(spec, "preferredHolder").is_null() && strategy.is_empty() {
            errors.required(&SPEC.child("strategy"), "");
        }
        label_name(strategy, &SPEC.child("strategy"), errors);
    }
}

/// An event; `core` is true if it is written through the core group.
pub(crate) fn event(event: &Value, core: bool, errors: &mut ErrorList) {
    let namespace = text(event, &["metadata", "namespace"]);
    let about = text(event, &["involvedObject", "namespace"]);
    let mut wrong_place = |bad: bool| {
        if bad {
            let path = Path::new("involvedObject.namespace");
            errors.invalid(&path, about, "does not match event.namespace");
        }
    };
    if get(event, "eventTime").is_null() {
        wrong_place(if about.is_empty() {
            !namespace.is_empty() && namespace != "default"
        } else {
            namespace != about
        });
    } else {
        wrong_place(about.is_empty() && !matches!(namespace, "default" | "kube-system"));
        new_event(event, core, errors);
    }
    dns_subdomain(namespace, &Path::new("namespace"), errors);
}

fn new_event(event: &Value, core: bool, errors: &mut ErrorList) {
    let path = Path::new(if core {
        "reportingComponent"
    } else {
        "reportingController"
    });
    let controller = text(event, &["reportingComponent"]);
    if controller.is_empty() {
        errors.required(&path, "");
    }
    label_name(controller, &path, errors);
    for (key, required, most) in [
        ("reportingInstance", true, 128),
        ("action", true, 128),
        ("reason", true, 128),
        ("message", false, 1024),
    ] {
        let value = text(event, &[key]);
        if required && value.is_empty() {
            errors.required(&Path::new(key), "");
        }
        if value.len() > most {
            let why = format!("can have at most {most} characters");
            errors.invalid(&Path::new(key), "", why);
        }
    }
}

fn event_series(series: &Value, errors: &mut ErrorList) {
    if !series.is_null() {
        if integer(series, &["count"]).unwrap_or(0) < 2 {
            errors.invalid(&Path::new("series.count"), "", "should be at least 2");
        }
        if get(series, "lastObservedTime").is_null() {
            errors.required(&Path::new("series.lastObservedTime"), "");
        }
    }
}

/// The additional checks of events.k8s.io.
pub(crate) fn strict_event(event: &Value, errors: &mut ErrorList) {
    event_series(get(event, "series"), errors);
    if get(event, "eventTime").is_null() {
        errors.required(&Path::new("eventTime"), "");
    }
    let kind = text(event, &["type"]);
    if !matches!(kind, "Normal" | "Warning") {
        errors.invalid(&Path::new("type"), "", format!("has invalid value: {kind}"));
    }
    for key in ["firstTimestamp", "lastTimestamp", "count"] {
        let value = get(event, key);
        if !value.is_null() && value != 0 {
            errors.invalid(&Path::new(key), "", "needs to be unset");
        }
    }
    let source = get(event, "source");
    if ["component", "host"]
        .iter()
        .any(|key| !text(source, &[key]).is_empty())
    {
        errors.invalid(&Path::new("source"), "", "needs to be unset");
    }
}

/// The fields that are immutable through events.k8s.io.
pub(crate) fn strict_event_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    if get(new, "series") != get(old, "series") {
        event_series(get(new, "series"), errors);
    }
    for (key, shown) in [
        ("involvedObject", "involvedObject"),
        ("reason", "reason"),
        ("message", "message"),
        ("source", "source"),
        ("firstTimestamp", "firstTimestamp"),
        ("lastTimestamp", "lastTimestamp"),
        ("count", "count"),
        ("reason", "reason"),
        ("type", "type"),
        ("eventTime", "eventTime"),
        ("action", "action"),
        ("related", "related"),
        ("reportingComponent", "reportingController"),
        ("reportingInstance", "reportingInstance"),
    ] {
        immutable(get(new, key), get(old, key), &Path::new(shown), errors);
    }
}

pub(crate) fn api_service(service: &Value, errors: &mut ErrorList) {
    let spec = get(service, "spec");
    let (group, version) = (text(spec, &["group"]), text(spec, &["version"]));
    let needed = format!("{version}.{group}");
    own_names(service, errors, |name, path, errors| {
        let faults = names::path_segment(name);
        if faults.is_empty() && name != needed {
            let why = format!("must be `spec.version+\".\"+spec.group`: {needed:?}");
            errors.invalid(path, name, why);
        }
        errors.invalid_each(path, name, faults);
    });
    if group.is_empty() && version != "v1" {
        let why = "only v1 may have an empty group and it better be legacy kube";
        errors.required(&SPEC.child("group"), why);
    }
    if !group.is_empty() {
        dns_subdomain(group, &SPEC.child("group"), errors);
    }
    errors.invalid_each(
        &SPEC.child("version"),
        version,
        names::dns1035_label(version),
    );
    for (key, most) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let number = integer(spec, &[key]).unwrap_or(0);
        if number <= 0 || number > most {
            let why = format!("must be positive and less than {most}");
            errors.invalid(&SPEC.child(key), number, why);
        }
    }
    let insecure = boolean(spec, &["insecureSkipTLSVerify"]);
    let bundle = text(spec, &["caBundle"]);
    let target = get(spec, "service");
    let insecure_path = SPEC.child("insecureSkipTLSVerify");
    if target.is_null() {
        if !bundle.is_empty() {
            let shown = format!("{} bytes", super::core::decoded_len(bundle));
            let why = "local APIServices may not have a caBundle";
            errors.invalid(&SPEC.child("caBundle"), shown, why);
        }
        if insecure {
            let why = "local APIServices may not have insecureSkipTLSVerify";
            errors.invalid(&insecure_path, true, why);
        }
        return;
    }
    let path = SPEC.child("service");
    required_text(target, "namespace", &path, errors);
    required_text(target, "name", &path, errors);
    let port = integer(target, &["port"]).unwrap_or(0);
    for message in names::port_number(port) {
        let why = format!("port is not valid: {message}");
        errors.invalid(&path.child("port"), port, why);
    }
    if insecure && !bundle.is_empty() {
        errors.invalid(
            &insecure_path,
            true,
            "may not be true if caBundle is present",
        );
    }
}
