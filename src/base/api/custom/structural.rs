//! Pruning and defaulting by a structural schema.
//!
//! The schemas were validated when their CRD was accepted.

use serde_json::{Map, Value};

use super::node::SchemaNode;
use crate::field::{ErrorList, Path, shown_name};
use crate::schema::{self, DecodeError};

const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
const EMBEDDED: &str = "x-kubernetes-embedded-resource";

/// The maximum number of unknown fields reported; each stores its full path.
const MAX_REPORTED: usize = 100;

/// The fields that every root or embedded resource may have.
const OBJECT: &[&str] = &["apiVersion", "kind", "metadata"];

/// Prunes unknown fields and returns their paths. A `root` has metadata regardless of its schema; malformed metadata is
/// left unchanged.
pub fn prune(schema: &SchemaNode, value: &mut Value, root: bool) -> Vec<String> {
    pruned(schema, value, root).unknown
}

/// Like [`prune`], but rejects malformed metadata.
pub fn decode(schema: &SchemaNode, value: &mut Value) -> Result<Vec<String>, DecodeError> {
    let pruner = pruned(schema, value, true);
    pruner.fault.map_or(Ok(pruner.unknown), Err)
}

fn pruned(schema: &SchemaNode, value: &mut Value, root: bool) -> Pruner {
    let mut pruner = Pruner {
        path: String::new(),
        unknown: Vec::new(),
        fault: None,
    };
    pruner.value(schema, value, root, false);
    pruner
}

struct Pruner {
    path: String,
    unknown: Vec<String>,
    fault: Option<DecodeError>,
}

impl Pruner {
    /// A list's `x-kubernetes-preserve-unknown-fields` applies to its elements.
    fn value(&mut self, schema: &SchemaNode, value: &mut Value, root: bool, preserve: bool) {
        let preserve = preserve || schema.boolean(PRESERVE);
        match value {
            Value::Object(map) => {
                self.object(schema, map, root || schema.boolean(EMBEDDED), preserve)
            }
            Value::Array(items) => {
                let length = self.path.len();
                for (index, item) in items.iter_mut().enumerate() {
                    self.path.push_str(&format!("[{index}]"));
                    self.value(schema.items(), item, false, preserve);
                    self.path.truncate(length);
                }
            }
            // Typed clients cannot read `3.0` into an integer.
            Value::Number(number) if number.is_f64() => {
                let whole = number
                    .as_f64()
                    .filter(|one| one.fract() == 0.0 && one.abs() < 2_f64.powi(53));
                if let Some(whole) = whole.filter(|_| schema.get("type") == "integer") {
                    *number = (whole as i64).into();
                }
            }
            _ => {}
        }
    }

    fn object(
        &mut self,
        schema: &SchemaNode,
        map: &mut Map<String, Value>,
        object: bool,
        preserve: bool,
    ) {
        let length = self.path.len();
        map.retain(|key, member| {
            if length > 0 {
                self.path.push('.');
            }
            self.path.push_str(&shown_name(key));
            let mut keep = true;
            if object && OBJECT.contains(&key.as_str()) {
                if key == "metadata" {
                    self.metadata(member, length == 0);
                } else if !member.is_string() {
                    self.refuse(member, "must be a string");
                }
            } else if let Some(known) = schema.property(key).or(schema.additional()) {
                self.value(known, member, false, false);
            } else if !schema.get("additionalProperties").is_null() {
                // Also for `false`: validation rejects the field later.
                self.value(SchemaNode::empty(), member, false, false);
            } else if !preserve {
                if self.unknown.len() < MAX_REPORTED {
                    self.unknown.push(self.path.clone());
                }
                keep = false;
            }
            self.path.truncate(length);
            keep
        });
    }

    /// Records an error; only the first is reported.
    fn refuse(&mut self, value: &Value, why: &str) {
        let mut errors = ErrorList::new();
        errors.invalid(&Path::new(&self.path), value.clone(), why);
        let text = errors.aggregate();
        self.fault.get_or_insert(DecodeError {
            of_tree: text.clone(),
            text,
        });
    }

    /// Decodes metadata as `ObjectMeta`.
    fn metadata(&mut self, metadata: &mut Value, root: bool) {
        if metadata.is_null() {
            return;
        }
        let Some(schema) = schema::by_name("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta")
        else {
            return;
        };
        let mut decoded = metadata.clone();
        match schema.decode(&mut decoded) {
            Ok(unknown) => {
                let place = &self.path;
                let paths = unknown.into_iter().map(|path| format!("{place}.{path}"));
                self.unknown
                    .extend(paths.take(MAX_REPORTED - self.unknown.len()));
                *metadata = decoded;
            }
            Err(fault) if root => {
                self.fault.get_or_insert(fault);
            }
            Err(fault) => self.refuse(metadata, &fault.text),
        }
    }
}

/// How to treat a null that is not nullable and has no default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nulls {
    Drop,
    /// Leave it for validation to reject, as server-side apply requires.
    Keep,
}

impl Nulls {
    /// Whether to drop a null. Without a type, validation would not reject it, and it must not be stored.
    fn go_from(self, schema: &SchemaNode) -> bool {
        let has_type =
            schema.keyword("type").is_some() || schema.boolean("x-kubernetes-int-or-string");
        self == Self::Drop || !has_type
    }
}

/// Applies defaults, also in place of nulls that are not nullable.
pub fn default(schema: &SchemaNode, value: &mut Value, nulls: Nulls) {
    match value {
        Value::Object(map) => {
            for (key, property) in schema.properties() {
                let nullable = property.boolean("nullable");
                let null = map
                    .get(key)
                    .is_some_and(|value| value.is_null() && !nullable);
                match property.keyword("default") {
                    Some(default) if null || !map.contains_key(key) => {
                        map.insert(key.clone(), default.clone());
                    }
                    None if null && nulls.go_from(property) => {
                        map.remove(key);
                    }
                    _ => {}
                }
                if let Some(member) = map.get_mut(key) {
                    self::default(property, member, nulls);
                }
            }
            if let Some(additional) = schema.additional() {
                let unknown = |key: &str| schema.property(key).is_none();
                let nullable = additional.boolean("nullable");
                if nulls.go_from(additional) && !nullable && additional.keyword("default").is_none()
                {
                    map.retain(|key, member| !(member.is_null() && unknown(key)));
                }
                let others = map.iter_mut().filter(|(key, _)| unknown(key));
                others.for_each(|(_, member)| element(additional, member, nulls));
            }
        }
        Value::Array(list) => {
            let item = schema.items();
            list.iter_mut()
                .for_each(|member| element(item, member, nulls));
        }
        _ => {}
    }
}

/// Defaults an element of a list or map.
fn element(schema: &SchemaNode, member: &mut Value, nulls: Nulls) {
    if let (true, false, Some(value)) = (
        member.is_null(),
        schema.boolean("nullable"),
        schema.keyword("default"),
    ) {
        *member = value.clone();
    }
    default(schema, member, nulls);
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn unknown_fields_go_where_they_may() {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
            "a": {"type": "string"}, "any": {"x-kubernetes-preserve-unknown-fields": true},
            "list": {"type": "array", "items": {"type": "object", "properties": {"k": {"type": "string"}}}},
            "map": {"type": "object", "additionalProperties": {"type": "object"}}}}}});
        let mut value = json!({"apiVersion": "x/v1", "kind": "X", "metadata": {"name": "n", "odd": 1},
            "spec": {"a": "1", "b": 2, "any": {"x": 1}, "list": [{"k": "v", "z": 1}], "map": {"m": {"q": 1}}}});
        let unknown = prune(&SchemaNode::new(&schema), &mut value, true);
        assert_eq!(
            unknown,
            ["metadata.odd", "spec.b", "spec.list[0].z", "spec.map.m.q"]
        );
        assert_eq!(
            value["spec"],
            json!({"a": "1", "any": {"x": 1}, "list": [{"k": "v"}], "map": {"m": {}}})
        );
    }

    #[test]
    fn defaults_come_and_nulls_go() {
        let schema = json!({"properties": {"spec": {"properties": {
            "n": {"type": "integer", "default": 3}, "nul": {"nullable": true, "default": "x"},
            "plain": {"type": "string"}, "nested": {"properties": {"deep": {"default": "d"}}}}}}});
        let mut value = json!({"spec": {"nul": null, "plain": null, "nested": {}}});
        default(&SchemaNode::new(&schema), &mut value, Nulls::Drop);
        assert_eq!(
            value,
            json!({"spec": {"n": 3, "nul": null, "nested": {"deep": "d"}}})
        );
        let mut empty = json!({});
        default(&SchemaNode::new(&schema), &mut empty, Nulls::Drop);
        assert_eq!(empty, json!({}));
    }

    #[test]
    fn nulls_are_kept_only_where_they_will_be_refused() {
        let schema = json!({"properties": {"typed": {"type": "string"}, "any": {PRESERVE: true},
            "filled": {"type": "integer", "default": 3}}});
        let mut value = json!({"typed": null, "any": null, "filled": null});
        default(&SchemaNode::new(&schema), &mut value, Nulls::Keep);
        assert_eq!(value, json!({"typed": null, "filled": 3}));
    }

    #[test]
    fn lists_keep_what_is_preserved_and_integers_are_whole() {
        let schema = json!({"properties": {"any": {PRESERVE: true}, "n": {"type": "integer"},
            "list": {"type": "array", PRESERVE: true, "items": {"properties": {"known": {}}}}}});
        let mut value =
            json!({"any": [[{"a": 1}]], "n": 3.0, "list": [{"a": 1, "known": {"b": 2}}]});
        assert_eq!(
            prune(&SchemaNode::new(&schema), &mut value, true),
            ["list[0].known.b"]
        );
        assert_eq!(
            value,
            json!({"any": [[{"a": 1}]], "n": 3, "list": [{"a": 1, "known": {}}]})
        );
    }

    #[test]
    fn any_further_member_may_stay_but_nothing_within_it() {
        let schema = json!({"properties": {"spec": {"additionalProperties": true}}});
        let mut value = json!({"spec": {"a": 1, "b": {"c": 2}}});
        assert_eq!(
            prune(&SchemaNode::new(&schema), &mut value, true),
            ["spec.b.c"]
        );
        assert_eq!(value["spec"], json!({"a": 1, "b": {}}));
    }
}
