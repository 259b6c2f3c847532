//! StorageVersionMigrations.

use serde_json::Value;

use super::{IMMUTABLE, condition, dns_subdomain};
use crate::field::{ErrorList, Path};
use crate::meta::{items, text};
use crate::names;

pub(super) fn create(migration: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec.resource.resource");
    match text(migration, &["spec", "resource", "resource"]) {
        "" => errors.required(&path, "resource is required to be set"),
        plural => errors.invalid_each(&path, plural, names::dns1035_label(plural)),
    }

    let group = text(migration, &["spec", "resource", "group"]);
    if !group.is_empty() {
        dns_subdomain(group, &Path::new("spec.resource.group"), errors);
    }
}

pub(super) fn status(new: &Value, old: &Value, errors: &mut ErrorList) {
    let path = Path::new("status.resourceVersion");
    let version = text(new, &["status", "resourceVersion"]);
    let before = text(old, &["status", "resourceVersion"]);
    if version.starts_with('0') || !version.bytes().all(|byte| byte.is_ascii_digit()) {
        errors.invalid(
            &path,
            version,
            format!("resource version is not well formed: {version}"),
        );
    }
    if !before.is_empty() && version != before {
        errors.invalid(&path, version, IMMUTABLE);
    }

    let path = Path::new("status.conditions");
    let conditions = items(new, &["status", "conditions"]);
    condition::all(conditions, &path, errors);
    if is_true(new, "Succeeded") && is_true(new, "Failed") {
        let why = "Both success and failed conditions cannot be true at the same time";
        errors.invalid(&path, conditions, why);
    }
    for (kind, shown) in [("Succeeded", "Success"), ("Failed", "Failed")] {
        if is_true(old, kind) && !is_true(new, kind) {
            let why = format!("{shown} condition cannot be set to false once it is true");
            errors.invalid(&path, conditions, why);
        }
    }
}

fn is_true(migration: &Value, kind: &str) -> bool {
    let mut conditions = items(migration, &["status", "conditions"]).iter();
    conditions.any(|condition| condition["type"] == kind && condition["status"] == "True")
}
