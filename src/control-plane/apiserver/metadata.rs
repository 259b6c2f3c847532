//! Rules for `metadata` that hold for every kind.

use std::collections::{BTreeSet, HashSet};

use sampan_api::field::{ErrorKind, ErrorList, Path};
pub use sampan_api::owners::{FOREGROUND, ORPHAN};
use sampan_api::owners::{finalizer_names, owners};
use sampan_api::strategy::{MetadataChecks, NameRule, Strategy};
use sampan_api::{Status, meta, names};
use serde_json::Value;

const ANNOTATIONS_MAX: usize = 256 << 10;
const MANAGER_MAX: usize = 128;
const SUBRESOURCE_MAX: usize = 256;
const IMMUTABLE: &str = "field is immutable";

/// Fields that only the server sets.
const SYSTEM: &[&str] = &[
    "uid",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "selfLink",
];

pub fn wipe_system_fields(object: &mut Value) {
    for field in SYSTEM {
        meta::remove(object, &["metadata", field]);
    }
}

/// Sets the object's namespace to the request's, or rejects a mismatch.
pub fn match_namespace(object: &mut Value, namespace: &str) -> Result<(), Status> {
    let own = meta::text(object, &["metadata", "namespace"]);
    if own == namespace {
        return Ok(());
    }
    if namespace.is_empty() {
        meta::remove(object, &["metadata", "namespace"]);
        return Ok(());
    }
    if !own.is_empty() {
        return Err(Status::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    meta::set(object, &["metadata", "namespace"], namespace);
    Ok(())
}

/// The name in the object must be the one in the URL.
pub fn match_name(object: &Value, name: &str) -> Result<(), Status> {
    let own = meta::text(object, &["metadata", "name"]);
    if own == name {
        return Ok(());
    }
    Err(Status::bad_request(if own.is_empty() {
        format!(
            "the name of the object ({name} based on URL) was undeterminable: name must be provided"
        )
    } else {
        format!("the name of the object ({own}) does not match the name on the URL ({name})")
    }))
}

/// Removes duplicate owner references, and returns a warning if there were any.
pub fn dedup_owners(object: &mut Value, after_admission: bool) -> Option<String> {
    let owners = meta::at_mut(object, &["metadata", "ownerReferences"])?.as_array_mut()?;
    let mut known = HashSet::new();
    let mut doubled = BTreeSet::new();
    owners.retain(|owner| {
        let is_new = known.insert(owner.clone());
        if !is_new {
            doubled.insert(meta::text(owner, &["uid"]).to_owned());
        }
        is_new
    });
    if doubled.is_empty() {
        return None;
    }
    let uids = doubled.into_iter().collect::<Vec<_>>().join(", ");
    Some(if after_admission {
        format!(
            ".metadata.ownerReferences contains duplicate entries after mutating admission happens; API server dedups owner references in 1.20+, and may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {uids}"
        )
    } else {
        format!(
            ".metadata.ownerReferences contains duplicate entries; API server dedups owner references in 1.20+, and may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {uids}"
        )
    })
}

pub fn strings<'a>(object: &'a Value, field: &str) -> Vec<&'a str> {
    meta::items(object, &["metadata", field])
        .iter()
        .filter_map(Value::as_str)
        .collect()
}

pub fn finalizers(object: &Value) -> Vec<&str> {
    strings(object, "finalizers")
}

fn name_messages(rule: NameRule, name: &str, prefix: bool) -> Vec<String> {
    // A prefix may end in a dash, since a suffix follows. The mask also replaces the character before the dash.
    let masked = match name.strip_suffix('-') {
        Some(rest) if prefix && !rest.is_empty() => {
            let kept = rest.char_indices().next_back().map_or(0, |last| last.0);
            format!("{}a", &rest[..kept])
        }
        _ => name.to_owned(),
    };
    match rule {
        NameRule::Subdomain => names::dns1123_subdomain(&masked),
        NameRule::Label => names::dns1123_label(&masked),
        NameRule::Label1035 => names::dns1035_label(&masked),
        NameRule::PathSegment => names::path_segment(name),
        NameRule::Generated if prefix => Vec::new(),
        NameRule::Generated => names::dns1123_subdomain(name)
            .into_iter()
            .map(|fault| fault.replace("253 characters", "253 bytes"))
            .collect(),
        NameRule::Own => Vec::new(),
    }
}

/// Validates the metadata of a new object.
pub fn validate(object: &Value, namespaced: bool, rule: NameRule) -> ErrorList {
    let mut errors = ErrorList::new();
    let path = Path::new("metadata");
    let text = |field| meta::text(object, &["metadata", field]);
    let generate = text("generateName");
    if !generate.is_empty() {
        let messages = name_messages(rule, generate, true);
        errors.invalid_each(&path.child("generateName"), generate, messages);
    }
    let name = text("name");
    if name.is_empty() {
        errors.required(&path.child("name"), "name or generateName is required");
    } else {
        errors.invalid_each(&path.child("name"), name, name_messages(rule, name, false));
    }
    let namespace = text("namespace");
    let at = path.child("namespace");
    if !namespaced {
        if !namespace.is_empty() {
            errors.forbidden(&at, "not allowed on this type");
        }
    } else if namespace.is_empty() {
        errors.required(&at, "");
    } else {
        errors.invalid_each(&at, namespace, names::dns1123_label(namespace));
    }
    common(object, &path, &mut errors);
    errors
}

/// Finalizers of built-in kinds must be standard ones or domain-qualified.
pub fn known_finalizers(object: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let path = Path::new("metadata.finalizers");
    for (index, finalizer) in finalizers(object).into_iter().enumerate() {
        let known =
            finalizer.contains('/') || [ORPHAN, FOREGROUND, "kubernetes"].contains(&finalizer);
        if !known {
            errors.invalid(
                &path.index(index),
                finalizer,
                "name is neither a standard finalizer name nor is it fully qualified",
            );
        }
    }
    errors
}

/// Validates a new object's metadata with the checks of its kind.
pub fn checked_new(
    object: &Value,
    namespaced: bool,
    strategy: &dyn Strategy,
    checks: MetadataChecks,
) -> ErrorList {
    let mut errors = ErrorList::new();
    if checks.create {
        errors = validate(object, namespaced, strategy.name_rule());
    }
    if checks.finalizers {
        errors.extend(known_finalizers(object));
    }
    errors
}

/// Validates an updated object's metadata: first the checks for all kinds, then those of its own kind, which may repeat
/// them.
pub fn checked_update(
    object: &Value,
    old: &Value,
    namespaced: bool,
    strategy: &dyn Strategy,
    checks: MetadataChecks,
) -> ErrorList {
    let path = Path::new("metadata");
    let mut errors = validate(object, namespaced, NameRule::PathSegment);
    change(object, old, &path, &mut errors);
    if checks.update {
        // Upstream reports these errors twice.
        if !errors.is_empty() {
            change(object, old, &path, &mut errors);
        }
        if checks.finalizers {
            errors.extend(known_finalizers(object));
        }
    }
    if checks.update_as_new {
        errors.extend(checked_new(object, namespaced, strategy, checks));
    }
    errors
}

fn change(object: &Value, old: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    if !meta::text(old, &["metadata", "deletionTimestamp"]).is_empty() {
        let before = finalizers(old);
        let mut added: Vec<&str> = finalizers(object)
            .into_iter()
            .filter(|name| !before.contains(name))
            .collect();
        added.sort_unstable();
        if !added.is_empty() {
            let list: Vec<String> = added.iter().map(|name| format!("{name:?}")).collect();
            errors.forbidden(
                &path.child("finalizers"),
                format!(
                    "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
                    list.join(", ")
                ),
            );
        }
    }
    for field in [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ] {
        let new = meta::at(object, &["metadata", field]);
        if new != meta::at(old, &["metadata", field]) {
            errors.invalid(&path.child(field), new.clone(), IMMUTABLE);
        }
    }
    labels(object, &path.child("labels"), errors);
    annotations(object, &path.child("annotations"), errors);
    owners(
        meta::get(object, "metadata"),
        &path.child("ownerReferences"),
        errors,
    );
    managed_fields(object, &path.child("managedFields"), errors);
}

/// The checks common to create and update.
fn common(object: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    if meta::integer(object, &["metadata", "generation"]).is_some_and(|value| value < 0) {
        errors.invalid(
            &path.child("generation"),
            meta::at(object, &["metadata", "generation"]).clone(),
            "must be greater than or equal to 0",
        );
    }
    labels(object, &path.child("labels"), errors);
    annotations(object, &path.child("annotations"), errors);
    owners(
        meta::get(object, "metadata"),
        &path.child("ownerReferences"),
        errors,
    );
    finalizer_names(
        meta::get(object, "metadata"),
        &path.child("finalizers"),
        errors,
    );
    managed_fields(object, &path.child("managedFields"), errors);
}

pub(crate) fn labels(object: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    for (key, value) in meta::entries(object, &["metadata", "labels"]) {
        errors.invalid_each(path, key, names::label_key(key));
        let value = value.as_str().unwrap_or_default();
        errors.invalid_each(path, value, names::label_value(value));
    }
}

pub(crate) fn annotations(object: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let mut size = 0;
    for (key, value) in meta::entries(object, &["metadata", "annotations"]) {
        errors.invalid_each(path, key, names::label_key(&key.to_lowercase()));
        size += key.len() + value.as_str().map_or(0, str::len);
    }
    if size > ANNOTATIONS_MAX {
        errors.too_long(path, ANNOTATIONS_MAX);
    }
}

fn managed_fields(object: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    for (index, entry) in meta::items(object, &["metadata", "managedFields"])
        .iter()
        .enumerate()
    {
        let path = path.index(index);
        let text = |field| meta::text(entry, &[field]);
        if !matches!(text("operation"), "Apply" | "Update") {
            errors.invalid(
                &path.child("operation"),
                text("operation"),
                "must be `Apply` or `Update`",
            );
        }
        if !matches!(text("fieldsType"), "" | "FieldsV1") {
            errors.invalid(
                &path.child("fieldsType"),
                text("fieldsType"),
                "must be `FieldsV1`",
            );
        }
        manager_name(text("manager"), &path.child("manager"), errors);
        if text("subresource").len() > SUBRESOURCE_MAX {
            errors.too_long(&path.child("subresource"), SUBRESOURCE_MAX);
        }
    }
}

/// The name of a field manager is short and printable.
pub fn manager_name(name: &str, path: &Path<'_>, errors: &mut ErrorList) {
    if name.len() > MANAGER_MAX {
        errors.too_long(path, MANAGER_MAX);
    }
    for (position, character) in name.char_indices() {
        if character.is_control() {
            errors.add(
                ErrorKind::Invalid,
                path,
                Some(Value::from(name)),
                format!(
                    "invalid character U+{:04X} (at position {position})",
                    character as u32
                ),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn new_objects() {
        let good = json!({"metadata": {"name": "a", "namespace": "b", "labels": {"x": "y"}}});
        assert!(validate(&good, true, NameRule::Subdomain).is_empty());
        let bad = json!({"metadata": {"name": "A", "generateName": "b-", "namespace": "n",
            "finalizers": ["orphan", "foregroundDeletion"],
            "ownerReferences": [{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": ""}]}});
        let fields: Vec<String> = validate(&bad, false, NameRule::Subdomain)
            .into_iter()
            .map(|error| error.field)
            .collect();
        assert_eq!(
            fields,
            [
                "metadata.name",
                "metadata.namespace",
                "metadata.ownerReferences.uid",
                "metadata.finalizers",
                "metadata.finalizers",
                "metadata.finalizers"
            ][..4]
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        );
    }

    #[test]
    fn changed_objects() {
        let old = json!({"metadata": {"name": "a", "uid": "1", "deletionTimestamp": "x"}});
        let new = json!({"metadata": {"name": "a", "uid": "2", "deletionTimestamp": "x", "finalizers": ["a/b"]}});
        let checks = MetadataChecks {
            create: true,
            finalizers: true,
            update_as_new: false,
            update: true,
        };
        let plain = &sampan_api::strategy::DefaultStrategy;
        let text = checked_update(&new, &old, false, plain, checks).aggregate();
        assert!(
            text.contains("found new finalizers []string{\"a/b\"}"),
            "{text}"
        );
        assert!(
            text.contains("metadata.uid: Invalid value: \"2\": field is immutable"),
            "{text}"
        );
    }

    #[test]
    fn doubled_owners_go() {
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u"});
        let mut object = json!({"metadata": {"ownerReferences": [owner, owner]}});
        assert!(dedup_owners(&mut object, false).is_some_and(|text| text.ends_with("observed: u")));
        assert_eq!(
            meta::items(&object, &["metadata", "ownerReferences"]).len(),
            1
        );
        assert!(dedup_owners(&mut object, false).is_none());
    }
}
