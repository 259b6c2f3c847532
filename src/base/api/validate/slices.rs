//! Devices that drivers publish: `ResourceSlice`, and the `DeviceTaintRule` that taints them.

use serde_json::Value;

use super::devices::{each, qualified_name, unique};
use super::{dns_label, dns_subdomain, immutable, label_name, one_of, scheduling};
use crate::field::{ErrorList, Path};
use crate::meta::{at, boolean, entries, get, integer, items, text};
use crate::names;

const SPEC: Path<'static> = Path::new("spec");
const NODES: [&str; 4] = [
    "nodeName",
    "nodeSelector",
    "allNodes",
    "perDeviceNodeSelection",
];

/// Returns which of the node selection fields are set, and reports invalid ones.
fn chosen_nodes(
    holder: &Value,
    keys: &[&str],
    empty: &str,
    path: &Path<'_>,
    errors: &mut ErrorList,
) -> Vec<String> {
    let mut set = Vec::new();
    for key in keys {
        let at = path.child(key);
        match get(holder, key) {
            Value::Null => continue,
            Value::String(name) if name.is_empty() => {
                errors.invalid(&at, "", empty);
                continue;
            }
            Value::String(name) => dns_subdomain(name, &at, errors),
            Value::Bool(false) => {
                errors.invalid(&at, false, "must be either unset or set to true");
                continue;
            }
            Value::Bool(true) => {}
            selector => scheduling::node_selector(selector, &at, errors),
        }
        set.push(format!("`{key}`"));
    }
    set
}

fn exactly_one(set: &[String], why: &str, more: &str, path: &Path<'_>, errors: &mut ErrorList) {
    match set.len() {
        0 => errors.required(path, why),
        1 => {}
        _ => errors.invalid(
            path,
            format!("{{{}}}", set.join(", ")),
            format!("{why}{more}"),
        ),
    }
}

pub(crate) fn slice(slice: &Value, errors: &mut ErrorList) {
    let spec = get(slice, "spec");
    let driver = text(spec, &["driver"]);
    super::volume::csi_driver_name(driver, &SPEC.child("driver"), errors);
    pool(get(spec, "pool"), &SPEC.child("pool"), errors);
    let empty = "must be either unset or set to a non-empty string";
    let set = chosen_nodes(spec, &NODES, empty, &SPEC, errors);
    let terms = at(spec, &["nodeSelector", "nodeSelectorTerms"]);
    if get(spec, "nodeSelector").is_object() && terms.as_array().map_or(0, Vec::len) != 1 {
        let why = "must have exactly one node selector term";
        let path = SPEC.child("nodeSelector.nodeSelectorTerms");
        errors.invalid(&path, terms.clone(), why);
    }
    let why = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    exactly_one(&set, why, ", but multiple fields are set", &SPEC, errors);
    if get(spec, "sharedCounters").is_array() && get(spec, "devices").is_array() {
        let why = "only one of `sharedCounters` or `devices` is allowed";
        errors.invalid(&SPEC, "", why);
    }
    let devices = items(spec, &["devices"]);
    let advanced = |device: &Value| {
        !items(device, &["taints"]).is_empty() || !items(device, &["consumesCounters"]).is_empty()
    };
    let most = if devices.iter().any(advanced) {
        64
    } else {
        128
    };
    let per_device = boolean(spec, &["perDeviceNodeSelection"]);
    let list = SPEC.child("devices");
    each(devices, most, &list, errors, &|one, path, errors| {
        device(one, per_device, path, errors);
    });
    unique(
        devices.iter().map(|one| text(one, &["name"])),
        &list,
        errors,
    );
    let counters = items(spec, &["sharedCounters"]);
    let list = SPEC.child("sharedCounters");
    each(counters, 8, &list, errors, &|one, path, errors| {
        counter_set(one, "name", path, errors);
    });
    unique(
        counters.iter().map(|one| text(one, &["name"])),
        &list,
        errors,
    );
}

pub(super) fn pool_name(name: &str, path: &Path<'_>, errors: &mut ErrorList) {
    if name.is_empty() {
        errors.required(path, "");
        return;
    }
    if name.len() > 253 {
        errors.too_long(path, 253);
    }
    name.split('/')
        .for_each(|part| dns_subdomain(part, path, errors));
}

fn pool(pool: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    pool_name(text(pool, &["name"]), &path.child("name"), errors);
    let count = integer(pool, &["resourceSliceCount"]).unwrap_or(0);
    if count <= 0 {
        errors.invalid(
            &path.child("resourceSliceCount"),
            count,
            "must be greater than zero",
        );
    }
    let generation = integer(pool, &["generation"]).unwrap_or(0);
    if generation < 0 {
        let why = "must be greater than or equal to zero";
        errors.invalid(&path.child("generation"), generation, why);
    }
}

fn device(device: &Value, per_device: bool, path: &Path<'_>, errors: &mut ErrorList) {
    dns_label(text(device, &["name"]), &path.child("name"), errors);
    let count = entries(device, &["attributes"]).count() + entries(device, &["capacity"]).count();
    if count > 32 {
        let why = "the total number of attributes and capacities must not exceed 32";
        errors.invalid(path, count, why);
    }
    let attributes = path.child("attributes");
    for (name, value) in entries(device, &["attributes"]) {
        qualified_name(name, &attributes, errors);
        attribute(value, &attributes.key(name), errors);
    }
    let shared = boolean(device, &["allowMultipleAllocations"]);
    for (name, capacity) in entries(device, &["capacity"]) {
        let path = path.child("capacity");
        qualified_name(name, &path, errors);
        super::capacity::request_policy(capacity, shared, &path.key(name), errors);
    }
    each(
        items(device, &["taints"]),
        16,
        &path.child("taints"),
        errors,
        &taint,
    );
    let list = path.child("consumesCounters");
    let consumed = items(device, &["consumesCounters"]);
    each(consumed, 2, &list, errors, &|one, path, errors| {
        counter_set(one, "counterSet", path, errors);
    });
    unique(
        consumed.iter().map(|one| text(one, &["counterSet"])),
        &list,
        errors,
    );
    let keys = &NODES[..3];
    if per_device {
        let set = chosen_nodes(device, keys, "must not be empty", path, errors);
        let why = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        exactly_one(&set, why, "", path, errors);
    } else if keys.iter().any(|key| !get(device, key).is_null()) {
        let why = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        errors.invalid(path, Value::Null, why);
    }
    binding(device, path, errors);
}

fn attribute(attribute: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    const TEXT_MAX: usize = 64;
    for key in ["string", "version"] {
        let (Some(value), at) = (get(attribute, key).as_str(), path.child(key)) else {
            continue;
        };
        if value.len() > TEXT_MAX {
            errors.too_long(&at, TEXT_MAX);
        }
        if key == "version" && !is_semantic_version(value) {
            let why = "must be a string compatible with semver.org spec 2.0.0";
            errors.invalid(&at, value, why);
        }
    }
    let why = "exactly one value must be specified";
    match attribute.as_object().map_or(0, serde_json::Map::len) {
        0 => errors.invalid(path, "", why),
        1 => {}
        _ => errors.invalid(path, attribute.clone(), why),
    }
}

fn taint(taint: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    label_name(text(taint, &["key"]), &path.child("key"), errors);
    let value = text(taint, &["value"]);
    errors.invalid_each(&path.child("value"), value, names::label_value(value));
    match text(taint, &["effect"]) {
        "" => errors.required(&path.child("effect"), ""),
        effect => one_of(
            effect,
            &["NoExecute", "NoSchedule", "None"],
            &path.child("effect"),
            errors,
        ),
    }
}

pub(super) fn taint_rule(rule: &Value, errors: &mut ErrorList) {
    let path = SPEC.child("deviceSelector");
    let selected = |field| at(rule, &["spec", "deviceSelector", field]).as_str();
    if let Some(driver) = selected("driver") {
        super::volume::csi_driver_name(driver, &path.child("driver"), errors);
    }
    if let Some(pool) = selected("pool") {
        pool_name(pool, &path.child("pool"), errors);
    }
    if let Some(device) = selected("device") {
        dns_label(device, &path.child("device"), errors);
    }
    taint(at(rule, &["spec", "taint"]), &SPEC.child("taint"), errors);
}

pub(super) fn taint_rule_status(rule: &Value, errors: &mut ErrorList) {
    const MAX_CONDITIONS: usize = 8;
    let path = Path::new("status.conditions");
    let conditions = items(rule, &["status", "conditions"]);
    super::condition::all(conditions, &path, errors);
    if conditions.len() > MAX_CONDITIONS {
        errors.too_many(&path, conditions.len(), MAX_CONDITIONS);
    }
}

/// A set of counters, named by the field `key`.
fn counter_set(set: &Value, key: &str, path: &Path<'_>, errors: &mut ErrorList) {
    match text(set, &[key]) {
        "" => errors.required(&path.child(key), ""),
        name => dns_label(name, &path.child(key), errors),
    }
    let list = path.child("counters");
    match entries(set, &["counters"]).count() {
        0 => errors.required(&list, ""),
        count @ 33.. => return errors.too_many(&list, count, 32),
        _ => {}
    }
    for (name, _) in entries(set, &["counters"]) {
        dns_label(name, &list, errors);
    }
}

pub(super) fn binding(device: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let keys = ["bindingConditions", "bindingFailureConditions"];
    let [good, bad] = keys.map(|key| items(device, &[key]));
    for (key, list) in keys.into_iter().zip([good, bad]) {
        let at = path.child(key);
        each(list, 4, &at, errors, &|one, path, errors| {
            label_name(one.as_str().unwrap_or_default(), path, errors);
        });
        unique(list.iter().filter_map(Value::as_str), &at, errors);
    }
    let at = path.child(keys[1]);
    for (index, one) in bad.iter().enumerate().filter(|(_, one)| good.contains(one)) {
        let why = "bindingFailureConditions must not overlap with bindingConditions";
        errors.invalid(&at.index(index), one.clone(), why);
    }
    for (own, other) in [(0, 1), (1, 0)] {
        if [good, bad][own].is_empty() && ![good, bad][other].is_empty() {
            let why = format!("{} are required to use {}", keys[own], keys[other]);
            errors.invalid(&path.child(keys[own]), Value::Null, why);
        }
    }
}

fn is_semantic_version(version: &str) -> bool {
    let core = version.split(['-', '+']).next().unwrap_or_default();
    let parts: Vec<&str> = core.split('.').collect();
    parts.len() == 3
        && parts.iter().all(|part| {
            part.bytes().all(|byte| byte.is_ascii_digit())
                && !part.is_empty()
                && (part.len() == 1 || !part.starts_with('0'))
        })
}

pub(crate) fn slice_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    slice(new, errors);
    for path in [&["pool", "name"][..], &["driver"], &["nodeName"]] {
        let (now, was) = (get(new, "spec"), get(old, "spec"));
        let dotted = path.join(".");
        immutable(at(now, path), at(was, path), &SPEC.child(&dotted), errors);
    }
}
