//! Owner references and finalizers: the metadata that the garbage collector uses.

use serde_json::Value;

use crate::field::{ErrorList, Path};
use crate::{meta, names};

/// The finalizer for orphaning an owner's dependents.
pub const ORPHAN: &str = "orphan";
/// The finalizer for deleting an owner after its dependents.
pub const FOREGROUND: &str = "foregroundDeletion";

/// `path` is that of `ownerReferences`.
pub fn owners(metadata: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let owners = meta::items(metadata, &["ownerReferences"]);
    let mut controller = String::new();
    for owner in owners {
        let text = |field| meta::text(owner, &[field]);
        let version = text("apiVersion");
        let parts: Vec<&str> = version.split('/').collect();
        if parts.len() > 2 || parts.last().is_none_or(|part| part.is_empty()) {
            errors.invalid(
                &path.child("apiVersion"),
                version,
                "version must not be empty",
            );
        }
        for field in ["kind", "name", "uid"] {
            if text(field).is_empty() {
                errors.invalid(&path.child(field), "", "must not be empty");
            }
        }
        if version == "v1" && text("kind") == "Event" {
            errors.invalid(
                path,
                owner.clone(),
                "/v1, Kind=Event is disallowed from being an owner",
            );
        }
        if !meta::boolean(owner, &["controller"]) {
            continue;
        }
        let this = format!("{}/{}", text("kind"), text("name"));
        if controller.is_empty() {
            controller = this;
        } else {
            errors.invalid(path, owners, format!(
                "Only one reference can have Controller set to true. Found \"true\" in references for {controller} and {this}"
            ));
        }
    }
}

/// `path` is that of `finalizers`.
pub fn finalizer_names(metadata: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let finalizers = meta::items(metadata, &["finalizers"]).iter();
    let finalizers: Vec<&str> = finalizers.filter_map(Value::as_str).collect();
    for finalizer in &finalizers {
        errors.invalid_each(path, finalizer, names::label_key(finalizer));
    }
    if finalizers.contains(&ORPHAN) && finalizers.contains(&FOREGROUND) {
        errors.invalid(
            path,
            finalizers,
            format!("finalizer {ORPHAN} and {FOREGROUND} cannot be both set"),
        );
    }
}
