//! Well-known annotations of pods and pod templates; most have been superseded by fields.

use serde_json::{Value, json};

use super::pod::{MIRROR, each_container};
use super::{scheduling, volume};
use crate::field::{ErrorList, Path, go_quote};
use crate::meta::{at, entries, get, text};

const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";
const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// A key prefix, followed by the container's name.
const SECCOMP: &str = "container.seccomp.security.alpha.kubernetes.io/";
/// A key prefix, followed by the container's name.
pub(super) const APP_ARMOR: &str = "container.apparmor.security.beta.kubernetes.io/";
const ALL: &[&str] = &["metadata", "annotations"];
pub(super) const PATH: Path<'static> = Path::new("metadata.annotations");

/// Validates each annotation on its own; `holder` is a pod or a template.
pub(super) fn values(holder: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    for (key, value) in entries(holder, ALL) {
        let value = value.as_str().unwrap_or_default();
        match key.as_str() {
            MIRROR if text(holder, &["spec", "nodeName"]).is_empty() => {
                let why = "must set spec.nodeName if mirror pod annotation is set";
                errors.invalid(&path.key(key), value, why);
            }
            DELETION_COST if !is_cost(value) => {
                errors.invalid(&path.key(key), value, "must be a 32bit integer");
            }
            TOLERATIONS => {
                let list = embedded_list(key, value, path, errors);
                scheduling::tolerations(&list, &path.child(key), errors);
            }
            _ if key == POD_SECCOMP || key.starts_with(SECCOMP) => {
                seccomp(value, &path.child(key), errors);
            }
            _ => {
                if let Some(container) = key.strip_prefix(APP_ARMOR) {
                    app_armor(holder, container, value, &path.key(key), errors);
                }
            }
        }
    }
}

fn is_cost(cost: &str) -> bool {
    cost == "0" || (cost.parse::<i32>().is_ok() && !cost.starts_with(['+', '0']))
}

/// The list that an annotation holds as JSON.
pub(super) fn embedded_list(
    key: &str,
    value: &str,
    path: &Path<'_>,
    errors: &mut ErrorList,
) -> Vec<Value> {
    if matches!(value, "" | "null") {
        return Vec::new();
    }
    serde_json::from_str(value).unwrap_or_else(|error| {
        errors.invalid(path, key, format!("invalid character in list: {error}"));
        Vec::new()
    })
}

/// The profile field that is equivalent to an annotation.
fn profile(annotation: &str) -> Option<Value> {
    Some(match annotation {
        "unconfined" => json!({"type": "Unconfined"}),
        "runtime/default" => json!({"type": "RuntimeDefault"}),
        _ => {
            json!({"type": "Localhost", "localhostProfile": annotation.strip_prefix("localhost/")?})
        }
    })
}

fn seccomp_profile(annotation: &str) -> Option<Value> {
    match annotation {
        "docker/default" => profile("runtime/default"),
        other => profile(other),
    }
}

fn seccomp(value: &str, path: &Path<'_>, errors: &mut ErrorList) {
    match seccomp_profile(value) {
        Some(meant) => volume::descending_path(text(&meant, &["localhostProfile"]), path, errors),
        None => errors.invalid(path, value, "must be a valid seccomp profile"),
    }
}

fn app_armor(holder: &Value, name: &str, value: &str, path: &Path<'_>, errors: &mut ErrorList) {
    let mut known = false;
    each_container(get(holder, "spec"), path, &mut |container, _| {
        known |= text(container, &["name"]) == name;
    });
    if !known {
        errors.invalid(path, name, "container not found");
    }
    if !value.is_empty() && profile(value).is_none() {
        let why = format!("invalid AppArmor profile name: {}", go_quote(value));
        errors.invalid(path, value, why);
    }
}

fn of_container<'v>(holder: &'v Value, prefix: &str, container: &Value) -> Option<&'v str> {
    let all = at(holder, ALL).as_object()?;
    all.get(&format!("{prefix}{}", text(container, &["name"])))?
        .as_str()
}

/// The AppArmor profile that a container has by annotation alone; null if it is not valid as a field.
pub(crate) fn annotated_app_armor(holder: &Value, container: &Value) -> Option<Value> {
    const FIELD: &[&str] = &["securityContext", "appArmorProfile"];
    let is_sound = |meant: &Value| {
        let name = get(meant, "localhostProfile").as_str();
        name.is_none_or(|name| !name.is_empty() && name.trim() == name)
    };
    let meant = profile(of_container(holder, APP_ARMOR, container)?).filter(is_sound);
    let inherited = meant.as_ref() == Some(at(get(holder, "spec"), FIELD));
    (at(container, FIELD).is_null() && !inherited).then(|| meant.unwrap_or_default())
}

/// A profile that is set by both annotation and field must match; `path` is that of the spec.
pub(super) fn agree_with_fields(holder: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let spec = get(holder, "spec");
    let whole = get(spec, "securityContext");
    if let Some(said) = get(at(holder, ALL), POD_SECCOMP).as_str() {
        let path = path.child("securityContext.seccompProfile");
        agree(
            "seccomp",
            seccomp_profile(said),
            get(whole, "seccompProfile"),
            &path,
            errors,
        );
    }
    each_container(spec, path, &mut |container, path| {
        let own = get(container, "securityContext");
        if let Some(said) = of_container(holder, SECCOMP, container) {
            let path = path.child("securityContext.seccompProfile");
            agree(
                "seccomp",
                seccomp_profile(said),
                get(own, "seccompProfile"),
                &path,
                errors,
            );
        }
        if let Some(said) = of_container(holder, APP_ARMOR, container)
            && text(spec, &["os", "name"]) != "windows"
        {
            let field = own
                .get("appArmorProfile")
                .unwrap_or(get(whole, "appArmorProfile"));
            let path = path.child("securityContext.appArmorProfile");
            agree("apparmor", profile(said), field, &path, errors);
        }
    });
}

fn agree(what: &str, meant: Option<Value>, field: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let meant = meant.unwrap_or_default();
    let differs = |key| get(&meant, key) != get(field, key);
    let (key, part) = match text(field, &["type"]) {
        "Localhost" | "RuntimeDefault" | "Unconfined" if differs("type") => ("type", "type"),
        "Localhost" if differs("localhostProfile") => ("localhostProfile", "profile"),
        _ => return,
    };
    let why = format!("{what} {part} in annotation and field must match");
    errors.forbidden(&path.child(key), why);
}

/// Some annotations are immutable.
pub(super) fn update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let changed = entries(old, ALL).filter(|(key, value)| get(at(new, ALL), key) != *value);
    let added = entries(new, ALL).filter(|(key, _)| get(at(old, ALL), key).is_null());
    let changed = changed.map(|(key, _)| (key, "remove or update"));
    for (key, deed) in changed.chain(added.map(|(key, _)| (key, "add"))) {
        let what = match key.as_str() {
            MIRROR => "mirror pod annotation",
            _ if key.starts_with(APP_ARMOR) => "AppArmor annotations",
            _ => continue,
        };
        errors.forbidden(&PATH.key(key), format!("may not {deed} {what}"));
    }
    // Invalid annotations that an earlier version stored must not block a node's status updates.
    if at(new, ALL) != at(old, ALL) {
        values(new, &PATH, errors);
    }
}
