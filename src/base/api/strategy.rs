//! Per-kind behaviour, as hooks of the generic write path.
//!
//! Every hook is pure and has a default. The API server's registry alone defines their order: default → prepare →
//! (admission) → validate → canonicalize.

use serde_json::Value;

use crate::field::ErrorList;
use crate::meta;
use crate::registry::ResourceDef;
use crate::schema::EmptyFields;
use crate::user::UserInfo;

/// The grace period of a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grace {
    /// The kind has no graceful deletion: the object is removed immediately, unless it has finalizers.
    None,
    /// The object stays this long, with `deletionTimestamp` set.
    Seconds(i64),
}

/// The context of a write that strategies may read, including the time.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub def: &'a ResourceDef,
    /// The API group of the request, one of those that serve the resource.
    pub group: &'a str,
    /// The subresource that is written, empty for the object itself.
    pub subresource: &'a str,
    /// The requesting user; `None` for internal writes.
    pub user: Option<&'a UserInfo>,
    pub now: jiff::Timestamp,
    /// The empty lists and maps that the client sent.
    pub empties: &'a EmptyFields,
}

/// Kinds for which an empty list differs from an absent one. Storage does not preserve the difference, so every update
/// with an empty list counts as a change.
const COUNT_EMPTY: &[&str] = &[
    "MutatingWebhookConfiguration",
    "NetworkPolicy",
    "ValidatingWebhookConfiguration",
];

/// The hooks of a kind; each [`ResourceDef`] refers to one. Objects are JSON trees in the storage version.
pub trait Strategy: Send + Sync + 'static {
    /// Sets the defaults that need code (the schema's own are already applied). Runs after decoding and again after
    /// mutating admission.
    fn default(&self, _object: &mut Value) {}

    /// Before admission of a create. The generic path has already set uid, creationTimestamp and namespace; the default
    /// drops `status` (for resources with a status subresource) and sets `generation` to 1 (for resources that track
    /// it).
    fn prepare_for_create(&self, context: &Context<'_>, object: &mut Value) {
        drop_status(context, object);
        start_generation(context, object);
    }

    /// Before admission of an update; the default keeps `status` and increments `generation` if anything outside
    /// `metadata` and `status` has changed.
    fn prepare_for_update(&self, context: &Context<'_>, object: &mut Value, old: &Value) {
        keep_status(context, object, old);
        count_generation(context, object, old);
    }

    /// Before admission of an update of `status`: everything but status and metadata stays as it was.
    fn prepare_for_status_update(&self, _context: &Context<'_>, object: &mut Value, old: &Value) {
        only_status(object, old);
    }

    /// Validates a new object, except for its metadata.
    fn validate(&self, _context: &Context<'_>, _object: &Value) -> ErrorList {
        ErrorList::new()
    }

    /// Validates an updated object, including its immutable fields.
    fn validate_update(&self, context: &Context<'_>, object: &Value, _old: &Value) -> ErrorList {
        self.validate(context, object)
    }

    fn validate_status_update(
        &self,
        _context: &Context<'_>,
        _object: &Value,
        _old: &Value,
    ) -> ErrorList {
        ErrorList::new()
    }

    /// Which metadata checks the kind runs.
    fn metadata_checks(&self, _context: &Context<'_>) -> MetadataChecks {
        MetadataChecks {
            create: true,
            finalizers: false,
            update_as_new: false,
            update: true,
        }
    }

    /// Rules of the kind for `metadata.name`.
    fn name_rule(&self) -> NameRule {
        NameRule::Subdomain
    }

    /// The `Warning` headers for a create or update (`old` is null for a create).
    fn warnings(&self, _object: &Value, _old: &Value) -> Vec<String> {
        Vec::new()
    }

    /// Warnings about a new object that must be computed before it is prepared.
    fn warnings_as_sent(&self, _object: &Value) -> Vec<String> {
        Vec::new()
    }

    /// After validation, right before storing.
    fn canonicalize(&self, _object: &mut Value) {}

    /// A PUT of an object that does not exist creates it.
    fn allow_create_on_update(&self) -> bool {
        false
    }

    /// A PUT without `resourceVersion` overwrites.
    fn allow_unconditional_update(&self) -> bool {
        true
    }

    /// How long the object stays after a delete with the given `gracePeriodSeconds`.
    fn grace(&self, _object: &Value, _requested: Option<i64>) -> Grace {
        Grace::None
    }

    /// Whether dependents are orphaned when a delete has no propagation policy.
    fn orphans_by_default(&self) -> bool {
        false
    }

    /// The text of the warning when dependents are orphaned by default.
    fn orphans_warning(&self) -> Option<&'static str> {
        None
    }

    /// Dotted paths that a subresource never changes, so that its clients do not become their managers.
    fn reset_fields(&self, def: &ResourceDef, subresource: &str) -> &'static [&'static str] {
        match subresource {
            "" if def.has_status() => &["status"],
            "status" => &["spec"],
            _ => &[],
        }
    }

    /// Further changes when deletion begins (a namespace's phase).
    fn mark_deleting(&self, _object: &mut Value) {}

    /// Whether something other than `metadata.finalizers` blocks the removal (a namespace's own finalizers).
    fn is_held(&self, _object: &Value) -> bool {
        false
    }

    /// A delete responds with the deleted object instead of a `Status`.
    fn shows_deleted(&self) -> bool {
        false
    }

    /// Whether the update is only a heartbeat that may be lost in a crash (the renewal of a Lease).
    fn is_renewal(&self, _object: &Value, _old: &Value) -> bool {
        false
    }

    /// Whether the object is derived from another (the IPAddress of a Service). Its creation or deletion may be lost in
    /// a crash unless the other object was stored after it, and is then repaired.
    fn is_derived(&self, _object: &Value) -> bool {
        false
    }
}

/// The metadata checks that a kind runs in addition to the generic ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetadataChecks {
    /// A new object's metadata is checked, the name by the kind's rule.
    pub create: bool,
    /// Finalizers must be known or have a domain.
    pub finalizers: bool,
    /// A changed object is also checked as if it were new.
    pub update_as_new: bool,
    /// Immutable fields are checked.
    pub update: bool,
}

/// Which names a kind allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameRule {
    /// DNS-1123 subdomain.
    Subdomain,
    /// DNS-1123 label.
    Label,
    /// DNS-1035 label (services before the relaxation, nodes' ports …).
    Label1035,
    /// Anything that is one path segment (RBAC).
    PathSegment,
    /// DNS-1123 subdomain; for `generateName`, only the generated name is validated.
    Generated,
    /// The kind's own validation checks the name.
    Own,
}

/// The default strategy.
pub struct DefaultStrategy;

impl Strategy for DefaultStrategy {}

pub fn drop_status(context: &Context<'_>, object: &mut Value) {
    if context.def.has_status() {
        meta::remove(object, &["status"]);
    }
}

pub fn start_generation(context: &Context<'_>, object: &mut Value) {
    if context.def.generations {
        meta::set(object, &["metadata", "generation"], 1);
    }
}

pub fn keep_status(context: &Context<'_>, object: &mut Value, old: &Value) {
    if context.def.has_status() {
        copy_member(object, old, "status");
    }
}

/// Increments `metadata.generation` if anything outside `metadata` and `status` differs.
pub fn count_generation(context: &Context<'_>, object: &mut Value, old: &Value) {
    if !context.def.generations {
        return;
    }
    let generation = meta::integer(old, &["metadata", "generation"]).unwrap_or(0);
    let changed = differs_beside(object, old, &["metadata", "status", "kind", "apiVersion"])
        || COUNT_EMPTY.contains(&&*context.def.kind) && context.empties.are_left(object);
    let generation = generation + i64::from(changed);
    if generation != 0 {
        meta::set(object, &["metadata", "generation"], generation);
    }
}

/// Whether any member but those named differs.
pub fn differs_beside(object: &Value, old: &Value, ignored: &[&str]) -> bool {
    let (Some(new), Some(old)) = (object.as_object(), old.as_object()) else {
        return object != old;
    };
    let relevant = |key: &&String| !ignored.contains(&key.as_str());
    new.keys()
        .chain(old.keys())
        .filter(relevant)
        .any(|key| new.get(key) != old.get(key))
}

/// Takes everything but `metadata` and `status` from `old`.
pub fn only_status(object: &mut Value, old: &Value) {
    let keep = ["metadata", "status", "kind", "apiVersion"];
    if let Some(map) = object.as_object_mut() {
        map.retain(|key, _| keep.contains(&key.as_str()));
    }
    for (key, value) in old.as_object().into_iter().flatten() {
        if !keep.contains(&key.as_str()) {
            object[key] = value.clone();
        }
    }
}

/// Resets the metadata, which a narrow subresource may not change, to the old object's. Only `managedFields` and
/// `resourceVersion` are retained.
pub fn reset_metadata(object: &mut Value, old: &Value) {
    let managed = meta::at(object, &["metadata", "managedFields"]).clone();
    let version = meta::at(object, &["metadata", "resourceVersion"]).clone();
    copy_member(object, old, "metadata");
    for (key, value) in [("managedFields", managed), ("resourceVersion", version)] {
        if value.is_null() {
            meta::remove(object, &["metadata", key]);
        } else {
            meta::set(object, &["metadata", key], value);
        }
    }
}

pub fn copy_member(object: &mut Value, old: &Value, key: &str) {
    match old.get(key) {
        Some(value) => object[key] = value.clone(),
        None => {
            meta::remove(object, &[key]);
        }
    }
}
