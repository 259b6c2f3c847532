//! Nodes.

use std::cmp::Ordering;
use std::collections::HashSet;

use serde_json::Value;

use super::network::{cidr, parse_cidr};
use super::resources::resource_value;
use super::{annotations, scheduling};
use crate::field::{ErrorKind, ErrorList, Path, go_quote};
use crate::meta::{entries, integer, items, text};

const SPEC: Path<'static> = Path::new("spec");

pub(crate) fn node(node: &Value, errors: &mut ErrorList) {
    let taints = items(node, &["spec", "taints"]);
    scheduling::taints(taints, &Path::new("metadata.taints"), errors);
    common(node, errors);
    if let Some(swap @ ..=0) = integer(node, &["status", "nodeInfo", "swap", "capacity"]) {
        errors.invalid(
            &Path::new("metadata.nodeSwapStatus.capacity"),
            swap,
            "must be greater than zero",
        );
    }
    let path = SPEC.child("podCIDRs");
    let ranges = items(node, &["spec", "podCIDRs"]);
    for (index, range) in ranges.iter().enumerate() {
        cidr(
            range.as_str().unwrap_or_default(),
            &path.index(index),
            errors,
        );
    }
    if ranges.len() < 2 {
        return;
    }
    // An invalid CIDR has no IP family, which is reported as a second error.
    let unread = ranges.iter().enumerate().find_map(|(index, range)| {
        let range = range.as_str().unwrap_or_default();
        parse_cidr(range).is_none().then_some((index, range))
    });
    if let Some((index, range)) = &unread {
        let why = format!(
            "invalid PodCIDRs. failed to check with dual stack with error:invalid CIDR[{index}]: <nil> (invalid CIDR address: {range})"
        );
        errors.add(ErrorKind::Internal, &path, None, why);
    }
    let is_v6 = |range: &Value| range.as_str().is_some_and(|range| range.contains(':'));
    let dual = ranges.len() == 2 && is_v6(&ranges[0]) != is_v6(&ranges[1]);
    if unread.is_some() || !dual {
        let why = "may specify no more than one CIDR for each IP family";
        errors.invalid(&path, ranges, why);
    }
}

pub(crate) fn node_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    common(new, errors);
    let addresses = items(new, &["status", "addresses"]);
    let path = Path::new("status.addresses");
    let mut known = HashSet::new();
    for (index, address) in addresses.iter().enumerate() {
        if !known.insert(address) {
            errors.duplicate(&path.index(index), address.clone());
        }
    }
    let before = items(old, &["spec", "podCIDRs"]);
    let now = items(new, &["spec", "podCIDRs"]);
    let why = "node updates may not change podCIDR except from \"\" to valid";
    if !before.is_empty() && before.len() != now.len() {
        errors.forbidden(&SPEC.child("podCIDRs"), why);
    } else {
        for _ in before.iter().zip(now).filter(|(before, now)| before != now) {
            errors.forbidden(&SPEC.child("podCIDRs"), why);
        }
    }
    let id = ["spec", "providerID"];
    if !text(old, &id).is_empty() && text(old, &id) != text(new, &id) {
        let why = "node updates may not change providerID except from \"\" to valid";
        errors.forbidden(&SPEC.child("providerID"), why);
    }
    let external = ["spec", "externalID"];
    if text(old, &external) != text(new, &external) {
        errors.forbidden(&SPEC.child("externalID"), "may not be updated");
    }
    let taints = items(new, &["spec", "taints"]);
    scheduling::taints(taints, &Path::new("metadata.taints"), errors);
}

fn node_resources(node: &Value, errors: &mut ErrorList) {
    let status = Path::new("status");
    for list in ["capacity", "allocatable"] {
        let path = status.child(list);
        for (name, value) in entries(node, &["status", list]) {
            resource_value(name, value, &path.child(name), errors);
        }
    }
}

/// The checks for the main resource and all subresources.
fn common(node: &Value, errors: &mut ErrorList) {
    const TAINTS: &str = "scheduler.alpha.kubernetes.io/taints";
    let said = text(node, &["metadata", "annotations", TAINTS]);
    let taints = annotations::embedded_list(TAINTS, said, &annotations::PATH, errors);
    scheduling::taints(&taints, &annotations::PATH.child(TAINTS), errors);
    node_resources(node, errors);
    features(items(node, &["status", "declaredFeatures"]), errors);
}

fn features(list: &[Value], errors: &mut ErrorList) {
    let path = Path::new("status.declaredFeatures");
    let mut before = None;
    for (index, name) in list.iter().filter_map(Value::as_str).enumerate() {
        let path = path.index(index);
        match before.replace(name).cmp(&Some(name)) {
            Ordering::Less => {}
            Ordering::Equal => errors.duplicate(&path, name),
            Ordering::Greater => errors.invalid(&path, name, "list must be sorted alphabetically"),
        }
        if let Some(why) = feature_fault(name) {
            errors.invalid(
                &path,
                name,
                format!("invalid feature name {}: {why}", go_quote(name)),
            );
        }
    }
}

fn feature_fault(name: &str) -> Option<&'static str> {
    if name.len() > 253 {
        return Some("must be no more than 253 characters");
    }
    let is_word = |part: &str| {
        part.starts_with(char::is_alphabetic)
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric())
    };
    let why = "must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters and slashes";
    (!name.starts_with(char::is_uppercase) || !name.split('/').all(is_word)).then_some(why)
}
