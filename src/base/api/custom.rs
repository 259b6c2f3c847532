//! Custom resources: a CustomResourceDefinition (CRD) becomes an ordinary [`ResourceDef`].
//!
//! [`resource_def`] builds it; [`CustomStrategy`] is the strategy of all custom kinds. [`structural`] prunes and
//! defaults values, and [`values`] validates them. [`names`] decides which names are accepted, and so whether the
//! resource is served. A [`LazySchema`] is compiled only while its version is in use.

use std::sync::Arc;
use std::time::Instant;

use serde_json::Value;

use crate::field::{ErrorKind, ErrorList, FieldError};
use crate::meta::{self, at, boolean, get, items, text};
use crate::registry::{ResourceDef, Scope, ServedVersion, Snapshot, SubresourceDef};
use crate::resource::{GroupVersionKind, Name, Verb};
use crate::schema::{CustomSchema, CustomVersion, DecodeError, Origin};
use crate::strategy::{self, Context, Strategy};
pub use lazy::LazySchema;
pub use node::SchemaNode;
pub use structural::Nulls;

pub mod columns;
mod cost;
pub(crate) mod definition;
pub(crate) mod formats;
mod lazy;
pub mod names;
mod node;
pub(crate) mod pattern;
mod replicas;
pub mod rules;
mod schema_rules;
mod shape;
pub mod structural;
mod typed;
mod values;

/// The finalizer that holds a CRD until its objects are deleted.
pub const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

/// In upstream's discovery order.
const VERBS: &[Verb] = &[
    Verb::Delete,
    Verb::DeleteCollection,
    Verb::Get,
    Verb::List,
    Verb::Patch,
    Verb::Create,
    Verb::Update,
    Verb::Watch,
];
/// The verbs while the CRD is terminating: all but create.
const TERMINATING_VERBS: &[Verb] = &[
    Verb::Delete,
    Verb::DeleteCollection,
    Verb::Get,
    Verb::List,
    Verb::Patch,
    Verb::Update,
    Verb::Watch,
];
const OWN: &[Verb] = &[Verb::Get, Verb::Patch, Verb::Update];

fn owned(text: &str) -> Name {
    Name::Owned(text.to_owned())
}

fn names_of(value: &Value, key: &str) -> Vec<Name> {
    items(value, &[key])
        .iter()
        .filter_map(Value::as_str)
        .map(owned)
        .collect()
}

/// The resource definition of a CRD; `None` until the CRD is established.
pub fn resource_def(definition: &Value) -> Option<ResourceDef> {
    if !names::is_established(definition) {
        return None;
    }
    let spec = get(definition, "spec");
    let names = at(definition, &["status", "acceptedNames"]);
    let group = text(spec, &["group"]);
    let mut list: Vec<&Value> = items(spec, &["versions"]).iter().collect();
    list.sort_by(|a, b| crate::resource::compare_versions(text(a, &["name"]), text(b, &["name"])));
    let storage = list
        .iter()
        .position(|version| boolean(version, &["storage"]))?;
    let versions: Vec<ServedVersion> = list
        .iter()
        .map(|version| ServedVersion {
            group: owned(group),
            version: owned(text(version, &["name"])),
            served: boolean(version, &["served"]),
        })
        .collect();
    let kind = text(names, &["kind"]);
    let dying = !at(definition, &["metadata", "deletionTimestamp"]).is_null();
    let custom = Arc::new(custom_schema(definition, &list, group, kind));
    // The resource definition of one version.
    let form = |index: usize| ResourceDef {
        plural: owned(text(names, &["plural"])),
        singular: owned(text(names, &["singular"])),
        kind: owned(kind),
        list_kind: owned(text(names, &["listKind"])),
        short_names: names_of(names, "shortNames"),
        categories: names_of(names, "categories"),
        scope: if text(spec, &["scope"]) == "Cluster" {
            Scope::Cluster
        } else {
            Scope::Namespaced
        },
        verbs: if dying { TERMINATING_VERBS } else { VERBS }.to_vec(),
        versions: versions.clone(),
        storage: index,
        subresources: subresources(list[index]),
        generations: true,
        volatile: false,
        selectable: items(list[index], &["selectableFields"])
            .iter()
            .map(|field| owned(text(field, &["jsonPath"]).trim_start_matches('.')))
            .collect(),
        strategy: Arc::new(CustomStrategy {
            version: versions[index].version.clone(),
            custom: custom.clone(),
        }),
        custom: Some(custom.clone()),
        delegated: false,
        per_version: Vec::new(),
    };
    let others = (0..list.len()).filter(|index| *index != storage);
    Some(ResourceDef {
        per_version: others.map(|index| Arc::new(form(index))).collect(),
        ..form(storage)
    })
}

fn subresources(version: &Value) -> Vec<SubresourceDef> {
    let given = get(version, "subresources");
    let mut list = Vec::new();
    if get(given, "status").is_object() {
        list.push(SubresourceDef {
            name: Name::Borrowed("status"),
            verbs: OWN.to_vec(),
            kind: None,
        });
    }
    if get(given, "scale").is_object() {
        list.push(SubresourceDef {
            name: Name::Borrowed("scale"),
            verbs: OWN.to_vec(),
            kind: Some(GroupVersionKind {
                group: Name::Borrowed("autoscaling"),
                version: Name::Borrowed("v1"),
                kind: Name::Borrowed("Scale"),
            }),
        });
    }
    list
}

fn custom_schema(definition: &Value, versions: &[&Value], group: &str, kind: &str) -> CustomSchema {
    let storage = versions
        .iter()
        .find(|version| boolean(version, &["storage"]));
    let storage = storage.map_or("", |version| text(version, &["name"]));
    let versions = versions
        .iter()
        .map(|version| {
            let schema = at(version, &["schema", "openAPIV3Schema"]);
            CustomVersion {
                name: text(version, &["name"]).to_owned(),
                schema: LazySchema::new(schema),
                deprecation: deprecation(version, versions, group, kind),
                columns: columns::of_version(version),
                scale: get(get(version, "subresources"), "scale").clone(),
            }
        })
        .collect();
    CustomSchema {
        uid: text(definition, &["metadata", "uid"]).to_owned(),
        generation: meta::integer(definition, &["metadata", "generation"]).unwrap_or(0),
        revision: text(definition, &["metadata", "resourceVersion"])
            .parse()
            .unwrap_or(0),
        storage: storage.to_owned(),
        webhook: match text(definition, &["spec", "conversion", "strategy"]) {
            "Webhook" => at(definition, &["spec", "conversion", "webhook"]).clone(),
            _ => Value::Null,
        },
        versions,
    }
}

/// Drops the compiled schemas and patterns that have not been used lately. To be called periodically.
pub fn drop_idle(registry: &Snapshot, now: Instant) {
    let definitions = registry.resources().iter().flat_map(|def| &def.custom);
    for version in definitions.flat_map(|custom| &custom.versions) {
        version.schema.drop_if_idle(now);
    }
    pattern::drop_idle(now);
}

/// The warning for clients of a deprecated version.
fn deprecation(version: &Value, all: &[&Value], group: &str, kind: &str) -> Option<String> {
    if !boolean(version, &["deprecated"]) {
        return None;
    }
    if let Some(words) = get(version, "deprecationWarning").as_str() {
        return Some(words.to_owned());
    }
    let name = text(version, &["name"]);
    let base = format!("{group}/{name} {kind} is deprecated");
    let mut newer = all
        .iter()
        .filter(|other| boolean(other, &["served"]) && !boolean(other, &["deprecated"]));
    Some(match newer.next() {
        Some(other) => format!("{base}; use {group}/{} {kind}", text(other, &["name"])),
        None => base,
    })
}

/// Decodes an object in a version: prunes unknown fields, returns their paths, and applies defaults.
pub fn decode(
    custom: &CustomSchema,
    version: &str,
    origin: Origin,
    object: &mut Value,
) -> Result<Vec<String>, DecodeError> {
    let Some(version) = custom.of(version) else {
        return Ok(Vec::new());
    };
    let schema = version.schema.compiled();
    let unknown = structural::decode(&schema.root, object)?;
    let nulls = match origin {
        Origin::Merge => Nulls::Keep,
        Origin::Store | Origin::Text => Nulls::Drop,
    };
    structural::default(&schema.root, object, nulls);
    Ok(unknown)
}

/// Converts without a webhook: changes `apiVersion` and prunes the fields that the target version lacks.
pub fn convert(custom: &CustomSchema, group: &str, version: &str, object: &mut Value) {
    let api_version = crate::resource::api_version(group, version);
    if text(object, &["apiVersion"]) == api_version {
        return;
    }
    meta::set(object, &["apiVersion"], api_version);
    prune(custom, version, object);
}

/// Prunes the fields that a version does not declare.
pub fn prune(custom: &CustomSchema, version: &str, object: &mut Value) {
    if let Some(version) = custom.of(version) {
        structural::prune(&version.schema.compiled().root, object, true);
    }
}

/// Applies a version's defaults.
pub fn apply_defaults(custom: &CustomSchema, version: &str, object: &mut Value, nulls: Nulls) {
    if let Some(version) = custom.of(version) {
        structural::default(&version.schema.compiled().root, object, nulls);
    }
}

/// Prunes and defaults an object that was stored under an earlier state of the CRD. Returns whether it changed.
pub fn renew(custom: &CustomSchema, object: &mut Value) -> bool {
    let before = object.clone();
    let api_version = text(&before, &["apiVersion"]);
    let version = api_version.rsplit('/').next().unwrap_or_default();
    prune(custom, version, object);
    apply_defaults(custom, version, object, Nulls::Drop);
    *object != before
}

/// CEL rules may rely on types and sizes, so these errors block them.
fn keeps_rules_from_running(error: &FieldError) -> bool {
    matches!(
        error.kind,
        ErrorKind::NotSupported
            | ErrorKind::Required
            | ErrorKind::TooLong
            | ErrorKind::TooMany
            | ErrorKind::TypeInvalid
    )
}

/// The strategy of one version of a custom resource.
struct CustomStrategy {
    custom: Arc<CustomSchema>,
    version: Name,
}

impl CustomStrategy {
    /// A status update only reports errors in the status.
    fn faults(&self, object: &Value, old: Option<&Value>, of_status: bool) -> ErrorList {
        let Some(version) = self.custom.of(&self.version) else {
            return ErrorList::new();
        };
        let schema = version.schema.compiled();
        let mut errors = if of_status {
            values::check_status(&schema.root, object, old)
        } else {
            values::check(&schema.root, object, old)
        };
        replicas::check(&version.scale, object, of_status, &mut errors);
        if let Some(rules) = &schema.rules {
            if errors.0.iter().any(keeps_rules_from_running) {
                errors.0.push(FieldError {
                    kind: ErrorKind::Invalid,
                    field: "<nil>".to_owned(),
                    value: Some(Value::Null),
                    detail: "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation".to_owned(),
                });
            } else {
                errors.extend(rules.check(object, old));
            }
        }
        errors
    }
}

impl Strategy for CustomStrategy {
    fn prepare_for_update(&self, context: &Context<'_>, object: &mut Value, old: &Value) {
        strategy::keep_status(context, object, old);
        let ignored: &[&str] = if context.def.has_status() {
            &["metadata", "status", "kind", "apiVersion"]
        } else {
            &["metadata", "kind", "apiVersion"]
        };
        let generation = meta::integer(old, &["metadata", "generation"]).unwrap_or(0);
        let changed = strategy::differs_beside(object, old, ignored);
        meta::set(
            object,
            &["metadata", "generation"],
            generation + i64::from(changed),
        );
    }

    fn prepare_for_status_update(&self, _: &Context<'_>, object: &mut Value, old: &Value) {
        strategy::only_status(object, old);
        strategy::reset_metadata(object, old);
    }

    fn validate(&self, _: &Context<'_>, object: &Value) -> ErrorList {
        self.faults(object, None, false)
    }

    fn validate_update(&self, _: &Context<'_>, object: &Value, old: &Value) -> ErrorList {
        self.faults(object, Some(old), false)
    }

    fn validate_status_update(&self, _: &Context<'_>, object: &Value, old: &Value) -> ErrorList {
        self.faults(object, Some(old), true)
    }

    fn allow_unconditional_update(&self) -> bool {
        false
    }

    fn reset_fields(&self, def: &ResourceDef, subresource: &str) -> &'static [&'static str] {
        match subresource {
            "" if def.has_status() => &["status"],
            "status" => &["spec", "metadata"],
            "scale" => &["status"],
            _ => &[],
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn a_definition_is_a_row() {
        let mut definition = json!({"metadata": {"uid": "u"}, "spec": {"group": "g.example", "scope": "Namespaced",
            "names": {"plural": "things", "singular": "thing", "kind": "Thing", "listKind": "ThingList"},
            "versions": [
                {"name": "v1alpha1", "served": true, "deprecated": true, "schema": {"openAPIV3Schema": {"type": "object"}}},
                {"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                    "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "object"}}}}}]}});
        assert!(resource_def(&definition).is_none());
        definition["status"] =
            names::status(&definition, &[], jiff::Timestamp::UNIX_EPOCH).unwrap();
        let row = resource_def(&definition).unwrap();
        assert_eq!(row.storage_version().version, "v1");
        assert_eq!(row.prefix(), "/registry/g.example/things/");
        assert!(row.has_status() && row.is_custom());
        let custom = row.custom.as_ref().unwrap();
        assert_eq!(
            custom.of("v1alpha1").unwrap().deprecation.as_deref(),
            Some("g.example/v1alpha1 Thing is deprecated; use g.example/v1 Thing")
        );
        let mut object =
            json!({"apiVersion": "g.example/v1", "kind": "Thing", "spec": {"x": 1}, "y": 1});
        assert_eq!(
            decode(custom, "v1", Origin::Text, &mut object).unwrap(),
            ["spec.x", "y"]
        );
        assert!(
            decode(
                custom,
                "v1",
                Origin::Text,
                &mut json!({"metadata": {"name": true}})
            )
            .is_err()
        );
    }

    #[test]
    fn what_was_stored_follows_its_definition() {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
            "a": {"type": "string", "default": "A"}}}}});
        let definition = json!({"metadata": {"resourceVersion": "7"}, "spec": {"versions": [
            {"name": "v1", "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
        let versions = items(&definition, &["spec", "versions"]);
        let custom = custom_schema(&definition, &[&versions[0]], "g.example", "Thing");
        assert_eq!(custom.revision, 7);
        let mut object =
            json!({"apiVersion": "g.example/v1", "kind": "Thing", "spec": {"gone": 1}});
        assert!(renew(&custom, &mut object));
        assert_eq!(object["spec"], json!({"a": "A"}));
        assert!(!renew(&custom, &mut object));
    }
}
