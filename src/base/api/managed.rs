//! `metadata.managedFields` and server-side apply.
//!
//! [`update`] records field ownership on every ordinary write. [`apply`] merges a configuration and removes the fields
//! that its manager no longer applies. Field sets are tries ([`set`]), typed by schemas ([`typed`]). Upstream
//! counterpart: structured-merge-diff and `apimachinery/pkg/util/managedfields`.

use std::sync::LazyLock;

use serde_json::Value;

use crate::meta::{self, items, text};
use crate::schema::Schema;
use crate::status::{Cause, Details, Reason, Status};

mod entries;
pub mod set;
mod typed;
pub mod versions;

use entries::{Identity, Managers};
pub use set::{Element, Set};
pub use typed::TypeError;

/// The maximum number of `Update` entries; older ones are merged.
const MAX_UPDATERS: usize = 10;
/// The manager of the fields that were set before the first apply.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The parameters of one write, for field management. Objects are in `api_version`.
#[derive(Clone, Copy)]
pub struct Write<'a> {
    /// `None`: any field is allowed, maps are granular and lists are atomic.
    pub schema: Option<&'a Schema>,
    pub manager: &'a str,
    pub api_version: &'a str,
    pub subresource: &'a str,
    /// Dotted paths that this subresource never changes (`status` for the main resource).
    pub reset: &'a [&'a str],
    /// The formatted time of the write.
    pub time: &'a str,
}

/// The `metadata` fields that never have an owner, like `kind` and `apiVersion`.
const UNOWNED: &[&str] = &[
    "name",
    "namespace",
    "creationTimestamp",
    "selfLink",
    "uid",
    "clusterName",
    "generation",
    "managedFields",
    "resourceVersion",
];

/// Updates `object`'s entries for a write that changed `old` into it; `old` is null for a create.
pub fn update(object: &mut Value, old: &Value, write: &Write<'_>) {
    let mut managers = requested(object, old, write);
    meta::remove(object, &["metadata", "managedFields"]);
    let exists = !text(old, &["metadata", "uid"]).is_empty();
    if managers.0.is_empty() && exists {
        return;
    }
    let empty;
    let before = if old.is_null() {
        empty = blank(write.schema);
        &empty
    } else {
        old
    };
    record(&mut managers, before, object, write, write.manager);
    managers.cap(MAX_UPDATERS);
    managers.write(object);
}

/// The first error in client-supplied entries; `None` if they are valid.
pub fn entries_error(list: &[Value]) -> Option<String> {
    let mut list = list.iter().enumerate();
    list.find_map(|(index, entry)| entries::entry_error(index, entry))
}

/// The entries to start from: those in the request if it has any, or else the stored ones.
fn requested(object: &Value, old: &Value, write: &Write<'_>) -> Managers {
    let stored = || Managers::read(items(old, &["metadata", "managedFields"])).unwrap_or_default();
    if !write.subresource.is_empty() {
        return stored();
    }
    match meta::at(object, &["metadata", "managedFields"]) {
        // An explicitly empty list, or one empty entry, clears all ownership.
        Value::Array(list) if list.is_empty() => Managers::default(),
        Value::Array(list) if list.len() == 1 && is_blank(&list[0]) => Managers::default(),
        Value::Array(list) => match Managers::read(list) {
            Some(managers) if !managers.0.is_empty() => managers,
            _ => stored(),
        },
        _ => stored(),
    }
}

fn is_blank(entry: &Value) -> bool {
    entry.as_object().is_some_and(serde_json::Map::is_empty)
}

/// The zero value of an object.
fn blank(schema: Option<&Schema>) -> Value {
    schema.map_or_else(|| serde_json::json!({}), Schema::zero)
}

static NOBODYS: LazyLock<Set> = LazyLock::new(unowned);

fn unowned() -> Set {
    let mut set = Set::default();
    for key in ["apiVersion", "kind", "metadata"] {
        set.insert(&[Element::field(key)]);
    }
    for key in UNOWNED {
        set.insert(&[Element::field("metadata"), Element::field(key)]);
    }
    set
}

fn reset_fields(paths: &[&str]) -> Set {
    let mut set = Set::default();
    for path in paths {
        let elements: Vec<Element> = path.split('.').map(Element::field).collect();
        set.insert(&elements);
    }
    set
}

/// Entries of other versions have other schemas.
fn follow_schema(managers: &mut Managers, write: &Write<'_>) {
    for entry in &mut managers.0 {
        if entry.api_version == write.api_version {
            typed::follow_schema(write.schema, &mut entry.set);
        }
    }
}

/// Moves the fields that differ to an `Update` entry of `manager`.
fn record(managers: &mut Managers, old: &Value, new: &Value, write: &Write<'_>, manager: &str) {
    follow_schema(managers, write);
    let mut comparison = typed::compare(write.schema, old, new);
    let reset = reset_fields(write.reset);
    comparison.changed = comparison.changed.recursive_difference(&reset);
    comparison.removed = comparison.removed.recursive_difference(&reset);
    for entry in &mut managers.0 {
        entry.set.subtract(&comparison.changed);
        entry.set.subtract(&comparison.removed);
    }
    let own = comparison.changed.difference(&NOBODYS);
    if !own.is_empty() {
        let identity = Identity::update(manager, write.api_version, write.subresource);
        managers.extend(identity, own, write.time);
    }
    managers.drop_empty();
}

/// Why an apply was rejected.
#[derive(Debug)]
pub enum ApplyError {
    BadRequest(String),
    /// The configuration does not match its schema; the response has no reason.
    Type(String),
    /// The managers and paths of the fields that are owned with a different value.
    Conflicts(Vec<(String, String)>),
}

impl ApplyError {
    pub fn to_status(&self) -> Status {
        match self {
            Self::BadRequest(text) => Status::bad_request(text.clone()),
            Self::Type(text) => Status::new(Reason::Unknown, text.clone()),
            Self::Conflicts(conflicts) => conflict_status(conflicts),
        }
    }
}

fn conflict_status(conflicts: &[(String, String)]) -> Status {
    let message = match conflicts {
        [(manager, path)] => {
            format!("Apply failed with 1 conflict: conflict with {manager}: {path}")
        }
        many => {
            let mut managers: Vec<&String> = many.iter().map(|(manager, _)| manager).collect();
            managers.sort();
            managers.dedup();
            let mut lines = Vec::new();
            for manager in managers {
                lines.push(format!("conflicts with {manager}:"));
                let paths = many.iter().filter(|(one, _)| one == manager);
                lines.extend(paths.map(|(_, path)| format!("- {path}")));
            }
            format!(
                "Apply failed with {} conflicts: {}",
                many.len(),
                lines.join("\n")
            )
        }
    };
    Status::new(Reason::Conflict, message).with_details(Details {
        causes: conflicts
            .iter()
            .map(|(manager, path)| Cause {
                reason: "FieldManagerConflict".to_owned(),
                message: format!("conflict with {manager}"),
                field: path.clone(),
            })
            .collect(),
        ..Details::default()
    })
}

/// Applies `config` to `live` (null if there is no object yet). Returns the new object with its entries; `force` takes
/// ownership of conflicting fields.
pub fn apply(
    live: &Value,
    config: &Value,
    write: &Write<'_>,
    force: bool,
) -> Result<Value, ApplyError> {
    apply_with_outcome(live, config, None, write, force)
}

/// Like [`apply`], but `outcome`, if given, is the precomputed merge result (see [`versions::Release`]).
pub fn apply_with_outcome(
    live: &Value,
    config: &Value,
    outcome: Option<&Value>,
    write: &Write<'_>,
    force: bool,
) -> Result<Value, ApplyError> {
    let version = text(config, &["apiVersion"]);
    if version != write.api_version {
        return Err(ApplyError::BadRequest(format!(
            "Incorrect version specified in apply patch. Specified patch version: {version}, expected: {}",
            write.api_version
        )));
    }
    if !meta::at(config, &["metadata", "managedFields"]).is_null() {
        return Err(ApplyError::BadRequest(
            "metadata.managedFields must be nil".to_owned(),
        ));
    }
    typed::validate(write.schema, config).map_err(|error| {
        ApplyError::Type(format!(
            "failed to create typed patch object ({}): {error}",
            described(config, write.api_version)
        ))
    })?;

    let base = if live.is_null() {
        blank(write.schema)
    } else {
        without(live, &["metadata", "managedFields"])
    };
    let managers = || {
        let mut managers =
            Managers::read(items(live, &["metadata", "managedFields"])).unwrap_or_default();
        if managers.0.is_empty() && !live.is_null() {
            record(
                &mut managers,
                &blank(write.schema),
                &base,
                write,
                BEFORE_FIRST_APPLY,
            );
        }
        managers
    };
    match merge(&base, (config, outcome), managers(), write, force) {
        Err(ApplyError::Conflicts(conflicts)) if write.manager == "kubectl" => {
            let allowed = last_applied_set(&base, write);
            let left: Vec<(String, String)> = conflicts
                .into_iter()
                .filter(|(_, path)| !allowed.contains(path))
                .collect();
            if left.is_empty() {
                merge(&base, (config, outcome), managers(), write, true)
            } else {
                Err(ApplyError::Conflicts(left))
            }
        }
        result => result,
    }
    .map(|mut object| {
        sync_last_applied(&mut object, config, write.manager);
        object
    })
}

/// A copy of `value` without the member at `path`.
fn without(value: &Value, path: &[&str]) -> Value {
    let (Value::Object(members), [first, rest @ ..]) = (value, path) else {
        return value.clone();
    };
    let copies = members.iter().filter_map(|(key, member)| {
        if key == first {
            (!rest.is_empty()).then(|| (key.clone(), without(member, rest)))
        } else {
            Some((key.clone(), member.clone()))
        }
    });
    Value::Object(copies.collect())
}

/// Merges `config` into an object without recording ownership, as mutating policies do. Atomic lists, maps and structs
/// are rejected: replacing one would lose the content that the configuration omits.
pub fn overlay(schema: Option<&Schema>, live: &Value, config: &Value) -> Result<Value, String> {
    typed::validate(schema, config)
        .map_err(|why| format!("failed to convert patch object to typed object: {why}"))?;
    let atomics = typed::atomics(schema, config);
    if !atomics.is_empty() {
        return Err(format!(
            "invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}",
            atomics.join(", ")
        ));
    }
    Ok(typed::merge(schema, live, config))
}

fn described(config: &Value, api_version: &str) -> String {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    format!(
        "{}/{}; {group}/{version}, Kind={}",
        text(config, &["metadata", "namespace"]),
        text(config, &["metadata", "name"]),
        text(config, &["kind"]),
    )
}

fn merge(
    live: &Value,
    (config, outcome): (&Value, Option<&Value>),
    mut managers: Managers,
    write: &Write<'_>,
    force: bool,
) -> Result<Value, ApplyError> {
    let schema = write.schema;
    let identity = Identity::apply(write.manager, write.subresource);
    follow_schema(&mut managers, write);
    let merged = outcome.map_or_else(|| typed::merge(schema, live, config), Value::clone);
    let before = managers.find(&identity).filter(|_| outcome.is_none());
    let reset = reset_fields(write.reset);
    let own = typed::to_set(schema, config).recursive_difference(&reset);
    let object = match before {
        Some(entry) if may_prune(&entry.set, &own, config) => {
            let last = entry.set.clone();
            // During pruning, name and namespace count as owned, so that `metadata` is not removed.
            managers.replace(&identity, own.clone(), write.api_version);
            prune(schema, merged, &managers, &last)
        }
        _ => merged,
    };
    managers.replace(&identity, own.difference(&NOBODYS), write.api_version);
    let mut comparison = typed::compare(schema, live, &object);
    comparison.changed = comparison.changed.recursive_difference(&reset);
    comparison.removed = comparison.removed.recursive_difference(&reset);
    let mut conflicts = Vec::new();
    for entry in managers
        .0
        .iter_mut()
        .filter(|entry| entry.identity != identity)
    {
        let contested = entry.set.intersection(&comparison.changed);
        if !force {
            let manager = entry.described();
            let paths = contested.paths().into_iter();
            conflicts.extend(paths.map(|path| (manager.clone(), path)));
        }
        entry.set.subtract(&contested);
        entry.set.subtract(&comparison.removed);
    }
    if !conflicts.is_empty() {
        conflicts.sort_by(|one, other| one.0.cmp(&other.0));
        return Err(ApplyError::Conflicts(conflicts));
    }
    // An apply that only changes ownership does not update the timestamp.
    if object != *live {
        managers.touch(&identity, write.time);
    }
    managers.drop_empty();
    let mut object = object;
    managers.write(&mut object);
    Ok(object)
}

/// Whether [`prune`] can remove anything. Most applies set every field that the last one set.
fn may_prune(last: &Set, own: &Set, config: &Value) -> bool {
    !last.is_empty() && (!last.is_subset(own) || has_placeholder(config))
}

/// Whether there is a `null` or `{}` anywhere. Such a field is owned without its content, and may be pruned with it.
fn has_placeholder(config: &Value) -> bool {
    match config {
        Value::Object(members) => members.is_empty() || members.values().any(has_placeholder),
        Value::Array(items) => items.iter().any(has_placeholder),
        scalar => scalar.is_null(),
    }
}

/// Removes the fields that the manager applied last time but not now, unless another manager owns them.
fn prune(schema: Option<&Schema>, merged: Value, managers: &Managers, last: &Set) -> Value {
    let full = |set: &Set| typed::with_named_fields(schema, set);
    let pruned = typed::remove(schema, &merged, &full(last));
    let owned = managers
        .0
        .iter()
        .fold(Set::default(), |all, entry| all.union(&entry.set));
    let merged_set = full(&typed::to_set(schema, &merged));
    let kept = full(&typed::to_set(schema, &pruned)).union(&full(&owned));
    let pruned = typed::remove(schema, &merged, &merged_set.clone().difference(&kept));
    // Fields that had no owner, or only an updater, stay.
    let pruned_set = full(&typed::to_set(schema, &pruned));
    let gone = merged_set.difference(&pruned_set).intersection(&full(last));
    typed::remove(schema, &merged, &gone)
}

/// The paths that client-side apply owned and that are unchanged since.
fn last_applied_set(live: &Value, write: &Write<'_>) -> Vec<String> {
    let annotation = meta::at(live, &["metadata", "annotations", LAST_APPLIED]);
    let Some(Ok(last)) = annotation.as_str().map(serde_json::from_str::<Value>) else {
        return Vec::new();
    };
    if text(&last, &["apiVersion"]) != write.api_version {
        return Vec::new();
    }
    let comparison = typed::compare(write.schema, &last, live);
    typed::to_set(write.schema, &last)
        .difference(&comparison.changed)
        .difference(&comparison.removed)
        .paths()
}

/// Keeps the last-applied annotation in sync with kubectl's server-side applies.
fn sync_last_applied(object: &mut Value, config: &Value, manager: &str) {
    let path = ["metadata", "annotations", LAST_APPLIED];
    if manager != "kubectl" || text(object, &path).is_empty() {
        return;
    }
    let mut applied = config.clone();
    meta::remove(&mut applied, &path);
    meta::set(object, &path, format!("{applied}\n"));
}

#[cfg(test)]
mod tests;
