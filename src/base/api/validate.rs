//! Validation, with upstream's messages. Kinds call these functions from their strategies; each appends its errors to a
//! list and continues.

use serde_json::Value;

use crate::field::{ErrorList, Path};
use crate::meta::{get, items, text};
use crate::names;

pub(crate) mod access;
pub(crate) mod admission;
pub(crate) mod allocation;
pub(crate) mod annotations;
mod capacity;
pub(crate) mod certificate;
pub(crate) mod condition;
pub(crate) mod container;
pub(crate) mod core;
pub(crate) mod devices;
mod difference;
pub(crate) mod drivers;
pub(crate) mod flow;
mod internal;
pub(crate) mod job;
mod job_status;
mod migration;
pub(crate) mod network;
mod node;
pub mod owners;
pub(crate) mod pod;
mod pod_certificate;
mod pod_resources;
mod pod_status;
pub(crate) mod pod_update;
pub(crate) mod resources;
pub(crate) mod rules;
pub(crate) mod scaling;
pub(crate) mod scheduling;
pub(crate) mod security;
pub(crate) mod service;
pub(crate) mod slices;
mod sources;
mod statuses;
pub(crate) mod storage;
mod trust_bundle;
pub(crate) mod various;
pub(crate) mod volume;
pub(crate) mod warning;
mod windows;
pub(crate) mod workload;

pub(crate) const NON_NEGATIVE: &str = "must be greater than or equal to 0";
pub(crate) const IMMUTABLE: &str = "field is immutable";
/// The path of errors that belong to no field.
const NO_FIELD: Path<'static> = Path::new("[]");

/// A qualified name, such as a label key.
pub(crate) fn label_name(name: &str, path: &Path<'_>, errors: &mut ErrorList) {
    errors.invalid_each(path, name, names::label_key(name));
}

/// Runs a kind's own name check on `name` and `generateName`.
pub(crate) fn own_names(
    object: &Value,
    errors: &mut ErrorList,
    check: impl Fn(&str, &Path<'_>, &mut ErrorList),
) {
    let metadata = Path::new("metadata");
    for key in ["generateName", "name"] {
        let name = text(object, &["metadata", key]);
        if !name.is_empty() {
            check(name, &metadata.child(key), errors);
        }
    }
}

/// A map of labels; keys and values are reported at the map.
pub(crate) fn labels(labels: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    for (key, value) in labels.as_object().into_iter().flatten() {
        label_name(key, path, errors);
        let value = value.as_str().unwrap_or_default();
        errors.invalid_each(path, value, names::label_value(value));
    }
}

/// A `LabelSelector`; null is valid.
pub(crate) fn label_selector(selector: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    if selector.is_null() {
        return;
    }
    labels(
        get(selector, "matchLabels"),
        &path.child("matchLabels"),
        errors,
    );
    let list = path.child("matchExpressions");
    for (index, requirement) in items(selector, &["matchExpressions"]).iter().enumerate() {
        selector_requirement(requirement, &list.index(index), errors);
    }
}

fn selector_requirement(requirement: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let operator = text(requirement, &["operator"]);
    let values = items(requirement, &["values"]);
    let values_path = path.child("values");
    match operator {
        "In" | "NotIn" => {
            if values.is_empty() {
                errors.required(
                    &values_path,
                    "must be specified when `operator` is 'In' or 'NotIn'",
                );
            }
        }
        "Exists" | "DoesNotExist" => {
            if !values.is_empty() {
                errors.forbidden(
                    &values_path,
                    "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                );
            }
        }
        other => errors.invalid(
            &path.child("operator"),
            other,
            "not a valid selector operator",
        ),
    }
    label_name(text(requirement, &["key"]), &path.child("key"), errors);
    for (index, value) in values.iter().enumerate() {
        let value = value.as_str().unwrap_or_default();
        errors.invalid_each(&values_path.index(index), value, names::label_value(value));
    }
}

/// The value must be one of `valid`.
pub(crate) fn one_of(value: &str, valid: &[&str], path: &Path<'_>, errors: &mut ErrorList) {
    if !valid.contains(&value) {
        errors.not_supported(path, value, valid);
    }
}

/// The value is required, and must be one of `valid`.
pub(crate) fn required_one_of(
    value: &str,
    valid: &[&str],
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    if value.is_empty() {
        errors.required(path, "");
    } else {
        one_of(value, valid, path, errors);
    }
}

pub(crate) fn non_negative(value: i64, path: &Path<'_>, errors: &mut ErrorList) {
    if value < 0 {
        errors.invalid(path, value, NON_NEGATIVE);
    }
}

/// The member, if it is there, is not negative.
pub(crate) fn non_negative_member(
    object: &Value,
    key: &str,
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    if let Some(value) = get(object, key).as_i64() {
        non_negative(value, &path.child(key), errors);
    }
}

/// The member must be a non-empty string.
pub(crate) fn required_text(object: &Value, key: &str, path: &Path<'_>, errors: &mut ErrorList) {
    if text(object, &[key]).is_empty() {
        errors.required(&path.child(key), "");
    }
}

/// The member is required, and must satisfy `rule`.
fn required_name(
    object: &Value,
    key: &str,
    rule: fn(&str) -> Vec<String>,
    path: &Path<'_>,
    errors: &mut ErrorList,
) {
    match text(object, &[key]) {
        "" => errors.required(&path.child(key), ""),
        name => errors.invalid_each(&path.child(key), name, rule(name)),
    }
}

/// The total bytes of the keys and values of a string map.
fn size_of_map(map: &Value) -> usize {
    let all = map.as_object().into_iter().flatten();
    all.map(|(key, value)| key.len() + value.as_str().map_or(0, str::len))
        .sum()
}

/// The metadata of a resource embedded in a custom resource. Its kind is unknown, and it needs no name.
pub(crate) fn embedded_metadata(metadata: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let name = text(metadata, &["name"]);
    errors.invalid_each(&path.child("name"), name, names::path_segment(name));
    let namespace = text(metadata, &["namespace"]);
    if !namespace.is_empty() {
        dns_label(namespace, &path.child("namespace"), errors);
    }
    labels(&metadata["labels"], &path.child("labels"), errors);
    pod::annotation_keys(&metadata["annotations"], &path.child("annotations"), errors);
    owners::owners(metadata, &path.child("ownerReferences"), errors);
    owners::finalizer_names(metadata, &path.child("finalizers"), errors);
}

pub(crate) fn dns_label(name: &str, path: &Path<'_>, errors: &mut ErrorList) {
    errors.invalid_each(path, name, names::dns1123_label(name));
}

pub(crate) fn dns_subdomain(name: &str, path: &Path<'_>, errors: &mut ErrorList) {
    errors.invalid_each(path, name, names::dns1123_subdomain(name));
}

/// The value must not change.
pub(crate) fn immutable(new: &Value, old: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    if new != old {
        errors.invalid(path, new.clone(), IMMUTABLE);
    }
}

/// The spec must not change.
fn same_spec(new: &Value, old: &Value, errors: &mut ErrorList) {
    immutable(
        get(new, "spec"),
        get(old, "spec"),
        &Path::new("spec"),
        errors,
    );
}

/// An IP address in a legacy field: it need not be canonical, but must be unambiguous.
pub(crate) fn legacy_ip(address: &str, path: &Path<'_>, errors: &mut ErrorList) {
    let why = match names::parse_legacy_ip(address) {
        None => "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
        Some(_) if address.parse::<std::net::IpAddr>().is_err() => "must not have leading 0s",
        Some(ip) if ip.to_canonical() != ip => "must not be an IPv4-mapped IPv6 address",
        Some(_) => return,
    };
    errors.invalid(path, address, why);
}

/// A number or a percentage (`maxUnavailable`).
pub(crate) fn number_or_percent(value: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    match value {
        Value::String(text) => errors.invalid_each(path, text, names::percent(text)),
        Value::Number(number) => non_negative(number.as_i64().unwrap_or(0), path, errors),
        _ => errors.invalid(
            path,
            value.clone(),
            "must be an integer or percentage (e.g '5%%')",
        ),
    }
}

/// The value as a percentage, if it is one.
pub(crate) fn percent_of(value: &Value) -> Option<i64> {
    let digits = value.as_str()?.strip_suffix('%')?;
    digits.parse().ok().filter(|percent| *percent >= 0)
}

pub(crate) fn at_most_100_percent(value: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    if percent_of(value).is_some_and(|percent| percent > 100) {
        errors.invalid(path, value.clone(), "must not be greater than 100%");
    }
}

/// A port's number or name.
pub(crate) fn port(port: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    match port {
        Value::String(name) => errors.invalid_each(path, name, names::port_name(name)),
        other => {
            let number = other.as_i64().unwrap_or(0);
            for message in names::port_number(number) {
                errors.invalid(path, number, message);
            }
        }
    }
}
