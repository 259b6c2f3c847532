//! `CSIDriver`, `CSINode` and `CSIStorageCapacity`.

use std::collections::BTreeSet;

use serde_json::Value;

use super::volume::csi_driver_name;
use super::{dns_subdomain, immutable, label_name, label_selector, non_negative_member, one_of};
use crate::field::{ErrorKind, ErrorList, Path};
use crate::meta::{self, at, get, items, text};

const SPEC: Path<'static> = Path::new("spec");

pub(crate) fn csi_driver(driver: &Value, errors: &mut ErrorList) {
    let spec = get(driver, "spec");
    for key in ["attachRequired", "podInfoOnMount", "storageCapacity"] {
        if get(spec, key).is_null() {
            errors.required(&SPEC.child(key), "");
        }
    }
    if let Some(policy) = get(spec, "fsGroupPolicy").as_str() {
        let valid = ["File", "None", "ReadWriteOnceWithFSType"];
        one_of(policy, &valid, &SPEC.child("fsGroupPolicy"), errors);
    }
    if let Some(period) = get(spec, "nodeAllocatableUpdatePeriodSeconds").as_i64()
        && period < 10
    {
        let at = SPEC.child("nodeAllocatableUpdatePeriodSeconds");
        errors.invalid(&at, period, "must be greater than or equal to 10 seconds");
    }
    let in_secrets = get(spec, "serviceAccountTokenInSecrets");
    if !in_secrets.is_null() && items(spec, &["tokenRequests"]).is_empty() {
        let why = "serviceAccountTokenInSecrets is set but no tokenRequests are specified";
        let at = SPEC.child("serviceAccountTokenInSecrets");
        errors.invalid(&at, in_secrets.clone(), why);
    }
    let path = SPEC.child("tokenRequests");
    let mut seen = BTreeSet::new();
    for (index, request) in items(spec, &["tokenRequests"]).iter().enumerate() {
        let at = path.index(index);
        let audience = text(request, &["audience"]);
        if !seen.insert(audience) {
            errors.duplicate(&at.child("audience"), audience);
            continue;
        }
        let Some(seconds) = get(request, "expirationSeconds").as_i64() else {
            continue;
        };
        let at = at.child("expirationSeconds");
        if seconds < 600 {
            errors.invalid(
                &at,
                seconds,
                "may not specify a duration less than 10 minutes",
            );
        }
        if seconds > 1 << 32 {
            errors.invalid(
                &at,
                seconds,
                "may not specify a duration larger than 2^32 seconds",
            );
        }
    }
    let path = SPEC.child("volumeLifecycleModes");
    for mode in items(spec, &["volumeLifecycleModes"]) {
        let mode = mode.as_str().unwrap_or_default();
        one_of(mode, &["Persistent", "Ephemeral"], &path, errors);
    }
}

pub(crate) fn csi_driver_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    csi_driver(new, errors);
    for (key, shown) in [
        ("attachRequired", "attachedRequired"),
        ("volumeLifecycleModes", "volumeLifecycleModes"),
    ] {
        let (now, before) = (at(new, &["spec", key]), at(old, &["spec", key]));
        immutable(now, before, &SPEC.child(shown), errors);
    }
}

pub(crate) fn csi_node(node: &Value, errors: &mut ErrorList) {
    let path = SPEC.child("drivers");
    let mut seen = BTreeSet::new();
    for (index, driver) in items(node, &["spec", "drivers"]).iter().enumerate() {
        let at = path.index(index);
        let name = text(driver, &["name"]);
        csi_driver_name(name, &at.child("name"), errors);
        let id = text(driver, &["nodeID"]);
        if id.is_empty() {
            errors.required(&at.child("nodeID"), "");
        }
        if id.len() > 256 {
            errors.invalid(&at.child("nodeID"), id, "must be 256 characters or less");
        }
        non_negative_member(
            get(driver, "allocatable"),
            "count",
            &at.child("allocatable"),
            errors,
        );
        if !seen.insert(name) {
            errors.duplicate(&at.child("name"), name);
        }
        let mut keys = BTreeSet::new();
        for key in items(driver, &["topologyKeys"]) {
            let key = key.as_str().unwrap_or_default();
            if key.is_empty() {
                errors.required(&at, "");
            }
            if !keys.insert(key) {
                errors.duplicate(&at, key);
            }
            label_name(key, &at, errors);
        }
    }
}

pub(crate) fn csi_node_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    csi_node(new, errors);
    let path = SPEC.child("drivers");
    let drivers = items(new, &["spec", "drivers"]);
    for before in items(old, &["spec", "drivers"]) {
        let strip = |driver: &Value| {
            let mut driver = driver.clone();
            meta::remove(&mut driver, &["allocatable"]);
            driver
        };
        for now in drivers {
            if text(now, &["name"]) == text(before, &["name"]) && strip(now) != strip(before) {
                errors.add(
                    ErrorKind::Invalid,
                    &path,
                    Some(now.clone()),
                    "field is immutable",
                );
            }
        }
    }
}

pub(crate) fn capacity_object(capacity: &Value, errors: &mut ErrorList) {
    dns_subdomain(
        text(capacity, &["storageClassName"]),
        &Path::new("storageClassName"),
        errors,
    );
    let size = get(capacity, "capacity");
    if !size.is_null() {
        super::resources::non_negative_quantity(size, &Path::new("capacity"), errors);
    }
    label_selector(
        get(capacity, "nodeTopology"),
        &Path::new("nodeTopology"),
        errors,
    );
}

pub(crate) fn capacity_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    capacity_object(new, errors);
    for key in ["nodeTopology", "storageClassName"] {
        immutable(get(new, key), get(old, key), &Path::new(key), errors);
    }
}
