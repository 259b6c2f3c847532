//! The allowed changes to an existing pod, by subresource.

use serde_json::Value;

use super::internal::difference;
use super::pod::{self, MIRROR};
use super::{NO_FIELD, annotations, scheduling};
use crate::field::{ErrorList, Path};
use crate::kinds::pod::qos_class;
use crate::meta::{self, at, get, integer, items, items_mut, text};
use crate::names;

const IMMUTABLE_SPEC: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)\n";

const SPEC: Path<'static> = Path::new("spec");

/// Validates an update of the main resource.
pub(crate) fn update(new: &Value, old: &Value, errors: &mut ErrorList) {
    pod::pod(new, errors);
    annotations::update(new, old, errors);
    let (spec, before) = (get(new, "spec"), get(old, "spec"));
    for list in ["containers", "initContainers"] {
        if !same_containers(spec, before, list, errors) {
            return;
        }
    }
    if !deadline(spec, before, errors) {
        return;
    }
    only_added_tolerations(spec, before, errors);
    only_deleted_gates(spec, before, errors);
    if spec != before {
        rest_is_same(spec, before, errors);
    }
}

fn same_containers(spec: &Value, old: &Value, list: &str, errors: &mut ErrorList) -> bool {
    let path = SPEC.child(list);
    let containers = items(spec, &[list]);
    if containers.len() != items(old, &[list]).len() {
        errors.forbidden(&path, "pod updates may not add or remove containers");
        return false;
    }
    for (index, container) in containers.iter().enumerate() {
        let image = text(container, &["image"]);
        let at = path.index(index);
        if image.is_empty() {
            errors.required(&at.child("image"), "");
        }
        if image.trim() != image {
            let why = "must not have leading or trailing whitespace";
            errors.invalid(&at.child("image"), image, why);
        }
    }
    true
}

fn deadline(spec: &Value, old: &Value, errors: &mut ErrorList) -> bool {
    let path = SPEC.child("activeDeadlineSeconds");
    let read = |spec: &Value| integer(spec, &["activeDeadlineSeconds"]);
    match (read(spec), read(old)) {
        (Some(now), _) if !(0..=i64::from(i32::MAX)).contains(&now) => {
            errors.invalid(&path, now, names::inclusive_range(0, i32::MAX.into()));
            false
        }
        (Some(now), Some(before)) if before < now => {
            errors.invalid(&path, now, "must be less than or equal to previous value");
            false
        }
        (None, Some(_)) => {
            let why = "must not update from a positive integer to nil value";
            errors.invalid(&path, Value::Null, why);
            true
        }
        _ => true,
    }
}

fn only_added_tolerations(spec: &Value, old: &Value, errors: &mut ErrorList) {
    let path = SPEC.child("tolerations");
    let bare = |toleration: &Value| {
        let mut bare = toleration.clone();
        meta::remove(&mut bare, &["tolerationSeconds"]);
        bare
    };
    let now = items(spec, &["tolerations"]);
    let kept = |toleration: &Value| {
        let toleration = bare(toleration);
        now.iter().any(|one| bare(one) == toleration)
    };
    if items(old, &["tolerations"]).iter().all(kept) {
        scheduling::tolerations(now, &path, errors);
    } else {
        let why = "existing toleration can not be modified except its tolerationSeconds";
        errors.forbidden(&path, why);
    }
}

fn only_deleted_gates(spec: &Value, old: &Value, errors: &mut ErrorList) {
    let path = SPEC.child("schedulingGates");
    let before = items(old, &["schedulingGates"]);
    for (index, gate) in items(spec, &["schedulingGates"]).iter().enumerate() {
        let name = text(gate, &["name"]);
        if !before.iter().any(|one| text(one, &["name"]) == name) {
            let why = format!("only deletion is allowed, but found new scheduling gate '{name}'");
            errors.forbidden(&path.index(index).child("name"), why);
        }
    }
}

fn put_back(spec: &mut Value, old: &Value, key: &str) {
    match get(old, key) {
        Value::Null => {
            meta::remove(spec, &[key]);
        }
        value => spec[key] = value.clone(),
    }
}

/// Compares the specs after reverting all mutable fields.
fn rest_is_same(spec: &Value, old: &Value, errors: &mut ErrorList) {
    let mut munged = spec.clone();
    for list in ["containers", "initContainers"] {
        let before = items(old, &[list]);
        for (container, before) in items_mut(&mut munged, &[list]).iter_mut().zip(before) {
            put_back(container, before, "image");
        }
    }
    for key in ["activeDeadlineSeconds", "schedulingGates", "tolerations"] {
        put_back(&mut munged, old, key);
    }
    let grace = ["terminationGracePeriodSeconds"];
    if integer(old, &grace).is_some_and(|seconds| seconds < 0) && integer(spec, &grace) == Some(1) {
        put_back(&mut munged, old, grace[0]);
    }
    if !items(old, &["schedulingGates"]).is_empty() {
        gated(&mut munged, old, errors);
    }
    if munged != *old {
        // The diff shows mutable fields with their old values.
        let may_change = munged.clone();
        errors.empties().put_back("spec", &mut munged);
        for key in ["schedulingGates", "tolerations"] {
            put_back(&mut munged, &may_change, key);
        }
        let difference = difference("PodSpec", old, &munged);
        errors.forbidden(&SPEC, format!("{IMMUTABLE_SPEC}{difference}"));
    }
}

/// A pod with scheduling gates may narrow its node selector and affinity.
fn gated(munged: &mut Value, old: &Value, errors: &mut ErrorList) {
    let (now, before) = (get(munged, "nodeSelector"), get(old, "nodeSelector"));
    if now != before {
        if !pod::has_all(now, before) {
            let why = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
            errors.invalid(&SPEC.child("nodeSelector"), now.clone(), why);
        }
        put_back(munged, old, "nodeSelector");
    }
    let path = ["affinity", "nodeAffinity"];
    let (now, before) = (at(munged, &path), at(old, &path));
    if now == before {
        return;
    }
    node_affinity(now, before, errors);
    if before.is_null() {
        meta::remove(munged, &path);
        let empty = get(munged, "affinity")
            .as_object()
            .is_some_and(serde_json::Map::is_empty);
        if empty && get(old, "affinity").is_null() {
            meta::remove(munged, &["affinity"]);
        }
    } else {
        meta::set(munged, &path, before.clone());
    }
}

fn node_affinity(new: &Value, old: &Value, errors: &mut ErrorList) {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let affinity = SPEC.child("affinity.nodeAffinity");
    let required = affinity.child(REQUIRED);
    let list = required.child("nodeSelectorTerms");
    let path = [REQUIRED, "nodeSelectorTerms"];
    let (now, before) = (items(new, &path), items(old, &path));
    if !before.is_empty() && now.len() != before.len() {
        let why = "no additions/deletions to non-empty NodeSelectorTerms list are allowed";
        errors.invalid(&list, at(new, &path).clone(), why);
        return;
    }
    for (index, (now, before)) in now.iter().zip(before).enumerate() {
        if !only_additions(now, before) {
            let why = "only additions are allowed (no mutations or deletions)";
            errors.invalid(&list.index(index), now.clone(), why);
        }
    }
}

fn only_additions(now: &Value, before: &Value) -> bool {
    let lists = ["matchExpressions", "matchFields"];
    if lists.iter().all(|list| items(before, &[list]).is_empty()) {
        return lists.iter().all(|list| items(now, &[list]).is_empty());
    }
    lists
        .iter()
        .all(|list| items(now, &[list]).starts_with(items(before, &[list])))
}

pub(crate) fn ephemeral_containers(new: &Value, old: &Value, errors: &mut ErrorList) {
    pod::pod(new, errors);
    annotations::update(new, old, errors);
    let path = SPEC.child("ephemeralContainers");
    if !at(old, &["metadata", "annotations", MIRROR]).is_null() {
        *errors = ErrorList::new();
        errors.forbidden(&NO_FIELD, "static pods do not support ephemeral containers");
        return;
    }
    let now = items(new, &["spec", "ephemeralContainers"]);
    for before in items(old, &["spec", "ephemeralContainers"]) {
        let name = text(before, &["name"]);
        match now.iter().find(|one| text(one, &["name"]) == name) {
            None => errors.forbidden(
                &path,
                format!("existing ephemeral containers {name:?} may not be removed\n"),
            ),
            Some(one) if one != before => errors.forbidden(
                &path,
                format!(
                    "existing ephemeral containers {name:?} may not be changed\n{}",
                    difference("EphemeralContainer", before, one)
                ),
            ),
            Some(_) => {}
        }
    }
}

pub(crate) fn resize(new: &Value, old: &Value, errors: &mut ErrorList) {
    pod::pod(new, errors);
    if !at(old, &["metadata", "annotations", MIRROR]).is_null() {
        *errors = ErrorList::new();
        errors.forbidden(&NO_FIELD, "static pods cannot be resized");
        return;
    }
    if text(old, &["spec", "os", "name"]) == "windows" {
        *errors = ErrorList::new();
        errors.forbidden(&NO_FIELD, "windows pods cannot be resized");
        return;
    }
    let class = text(old, &["status", "qosClass"]);
    if class != qos_class(new) {
        let why = "Pod QOS Class may not change as a result of resizing";
        errors.invalid(&SPEC, text(new, &["status", "qosClass"]), why);
    }
    super::pod_resources::resize(new, old, errors);
}
