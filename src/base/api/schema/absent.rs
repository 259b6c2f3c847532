//! How error messages show absent values. Decoded trees do not distinguish an absent value from an empty list or
//! string; upstream's types do, and its messages show the difference.

use serde_json::{Map, Value};

use super::{Field, Schema, Shape};
use crate::field::ErrorList;

/// The maximum number of paths recorded per object.
const MOST: usize = 1000;

/// The paths of the empty lists and maps that a client sent. They are not stored.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct EmptyFields(Vec<(String, Kind)>);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    List,
    Map,
}

impl Kind {
    fn value(self) -> Value {
        match self {
            Self::List => Value::Array(Vec::new()),
            Self::Map => Value::Object(Map::new()),
        }
    }
}

/// The empty set.
pub static NO_EMPTIES: EmptyFields = EmptyFields(Vec::new());

impl EmptyFields {
    pub(super) fn add(&mut self, path: &impl ToString, value: &Value) {
        if self.0.len() < MOST {
            let kind = if value.is_array() {
                Kind::List
            } else {
                Kind::Map
            };
            self.0.push((path.to_string(), kind));
        }
    }

    /// The empty list or map that was sent at `path`.
    pub fn at(&self, path: &str) -> Option<Value> {
        let found = self.0.iter().find(|(known, _)| known == path)?;
        Some(found.1.value())
    }

    /// Whether any is still empty after defaulting, outside metadata and status.
    pub(crate) fn are_left(&self, object: &Value) -> bool {
        self.0.iter().any(|(path, _)| {
            let outside = path.starts_with("metadata.") || path.starts_with("status.");
            !outside && walk(object, path).is_none_or(is_nothing)
        })
    }

    /// Restores the empty values under the path `below` into `value`, the value at that path.
    pub(crate) fn put_back(&self, below: &str, value: &mut Value) {
        for (path, kind) in &self.0 {
            let rest = path.strip_prefix(below).and_then(|it| it.strip_prefix('.'));
            let Some(rest) = rest else { continue };
            let (holder, name) = rest.rsplit_once('.').unwrap_or(("", rest));
            let holder = if holder.is_empty() {
                Some(&mut *value)
            } else {
                walk_mut(value, holder)
            };
            if let Some(Value::Object(map)) = holder {
                let slot = map.entry(name).or_insert(Value::Null);
                if slot.is_null() {
                    *slot = kind.value();
                }
            }
        }
    }
}

fn is_nothing(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    }
}

/// The steps of `a.b[0].c`: names and indices.
fn steps(path: &str) -> impl Iterator<Item = &str> {
    path.split(['.', '['])
        .map(|step| step.trim_end_matches(']'))
}

fn walk<'v>(value: &'v Value, path: &str) -> Option<&'v Value> {
    steps(path).try_fold(value, |value, step| match value {
        Value::Array(list) => list.get(step.parse::<usize>().ok()?),
        value => value.get(step),
    })
}

fn walk_mut<'v>(value: &'v mut Value, path: &str) -> Option<&'v mut Value> {
    steps(path).try_fold(value, |value, step| match value {
        Value::Array(list) => list.get_mut(step.parse::<usize>().ok()?),
        value => value.get_mut(step),
    })
}

/// The field that a path leads to.
fn field<'s>(schema: &'s Schema, path: &str) -> Option<&'s Field> {
    let mut schema = schema;
    let mut found = None;
    for step in steps(path) {
        match &schema.shape {
            Shape::Struct(structure) => {
                let field = structure.field(step)?;
                found = Some(field);
                schema = &field.schema;
            }
            Shape::List(list) => {
                found = None;
                schema = &list.item;
            }
            Shape::Map(map) => {
                found = None;
                schema = &map.value;
            }
            _ => return None,
        }
    }
    found
}

/// Rewrites the errors about absent values to show the value that upstream shows.
pub fn show_absent(errors: &mut ErrorList, schema: &Schema, empties: &EmptyFields) {
    for error in &mut errors.0 {
        let Some(value) = error.value.as_mut().filter(|value| is_nothing(value)) else {
            continue;
        };
        if let Some(written) = empties.at(&error.field) {
            *value = written;
            continue;
        }
        let Some(field) = field(schema, &error.field) else {
            continue;
        };
        match &field.schema.shape {
            Shape::List(_) | Shape::Map(_) => *value = Value::Null,
            Shape::String | Shape::Boolean | Shape::Int32 | Shape::Int64
                if !field.pointer && value.is_null() =>
            {
                *value = field.schema.zero();
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::{Origin, of_kind};
    use super::*;
    use crate::field::Path;
    use serde_json::json;

    #[test]
    fn what_was_written_empty_is_shown_so() {
        let schema = of_kind("", "v1", "Pod").unwrap();
        let mut pod = json!({"spec": {"hostAliases": [], "nodeSelector": {}, "containers": [{"name": "c", "env": []}]}});
        let empties = schema.decode_from(Origin::Text, &mut pod).unwrap().empty;
        assert!(empties.are_left(&pod));
        let spec = Path::new("spec");
        let mut errors = ErrorList::new();
        for name in [
            "hostAliases",
            "nodeSelector",
            "tolerations",
            "nodeName",
            "priority",
        ] {
            errors.invalid(&spec.child(name), Value::Null, "");
        }
        show_absent(&mut errors, schema, &empties);
        let shown: Vec<Value> = errors
            .into_iter()
            .map(|error| error.value.unwrap())
            .collect();
        assert_eq!(json!(shown), json!([[], {}, null, "", null]));
        let mut spec = pod["spec"].clone();
        empties.put_back("spec", &mut spec);
        assert_eq!(spec["containers"][0]["env"], json!([]));
        assert_eq!(spec["nodeSelector"], json!({}));
    }
}
