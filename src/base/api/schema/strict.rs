//! Parses JSON and finds its unknown and duplicate fields, in document order. A finished tree has lost both.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::{Or, Schema, Shape};
use crate::field::shown_name;
use crate::meta::MemberKey;

/// At most this many are reported.
const LIMIT: usize = 100;

/// The tree, with an `unknown field "…"` or `duplicate field "…"` for each such field. Unknown fields stay in the tree, and
/// the last duplicate counts. Without a schema only duplicates are found.
pub fn parse_strictly(
    document: &[u8],
    schema: Option<&Schema>,
) -> Result<(Value, Vec<String>), serde_json::Error> {
    // Validate UTF-8 once, rather than string by string.
    match str::from_utf8(document) {
        Ok(text) => parse(serde_json::Deserializer::from_str(text), schema),
        Err(_) => parse(serde_json::Deserializer::from_slice(document), schema),
    }
}

fn parse<'de>(
    mut deserializer: serde_json::Deserializer<impl serde_json::de::Read<'de>>,
    schema: Option<&Schema>,
) -> Result<(Value, Vec<String>), serde_json::Error> {
    let mut errors = Vec::new();
    let seed = Seed {
        schema,
        location: &Location::Root,
        errors: &mut errors,
    };
    let tree = seed.deserialize(&mut deserializer)?;
    deserializer.end()?;
    Ok((tree, errors))
}

/// Lives on the stack, so that a path is only built for an error.
enum Location<'a> {
    Root,
    Field(&'a Self, &'a str),
    Index(&'a Self, usize),
}

impl Location<'_> {
    fn path(&self) -> String {
        match self {
            Self::Root => String::new(),
            Self::Index(parent, index) => format!("{}[{index}]", parent.path()),
            Self::Field(Self::Root, key) => format!("{key:.512}"),
            Self::Field(parent, key) => format!("{:.512}.{key:.512}", parent.path()),
        }
    }
}

struct Seed<'s, 't> {
    schema: Option<&'s Schema>,
    location: &'t Location<'t>,
    errors: &'t mut Vec<String>,
}

impl Seed<'_, '_> {
    fn report(&mut self, what: &str, key: &str) {
        if self.errors.len() < LIMIT {
            let path = self.location.path();
            let dot = if path.is_empty() { "" } else { "." };
            let key = shown_name(key);
            self.errors
                .push(format!("{what} field \"{path:.512}{dot}{key}\""));
        }
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_, '_> {
    type Value = Value;
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

/// An object's member: unconstrained, unknown, or declared with a schema.
enum Member<'s> {
    Free,
    Unknown,
    Known(&'s Schema),
}

fn member<'s>(schema: Option<&'s Schema>, key: &str) -> Member<'s> {
    let Some(schema) = schema else {
        return Member::Free;
    };
    match &schema.shape {
        Shape::Struct(structure) => match structure.field(key) {
            Some(field) => Member::Known(&field.schema),
            None => match &structure.additional {
                Some(schema) => Member::Known(schema),
                None if structure.preserve_unknown => Member::Free,
                None => Member::Unknown,
            },
        },
        Shape::Map(map) => Member::Known(&map.value),
        Shape::SchemaOr(inner, _) => member(Some(inner), key),
        _ => Member::Free,
    }
}

fn element(schema: Option<&Schema>) -> Option<&Schema> {
    match &schema?.shape {
        Shape::List(list) => Some(&list.item),
        Shape::SchemaOr(inner, Or::Array) => Some(inner),
        _ => None,
    }
}

impl<'de> Visitor<'de> for Seed<'_, '_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(key) = members.next_key::<String>()? {
            let member = member(self.schema, &key);
            if object.contains_key(MemberKey::new(&key)) {
                self.report("duplicate", &key);
            } else if matches!(member, Member::Unknown) {
                self.report("unknown", &key);
            }

            let (location, errors) = (&Location::Field(self.location, &key), &mut *self.errors);
            let value = match member {
                Member::Known(schema) => members.next_value_seed(Seed {
                    schema: Some(schema),
                    location,
                    errors,
                }),
                Member::Free => members.next_value_seed(Seed {
                    schema: None,
                    location,
                    errors,
                }),
                Member::Unknown => members.next_value(),
            };
            object.insert(key, value?);
        }
        Ok(object.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = sequence.next_element_seed(Seed {
            schema: element(self.schema),
            location: &Location::Index(self.location, items.len()),
            errors: &mut *self.errors,
        })? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }
    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }
    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }
    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }
    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }
    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::of_kind;
    use super::*;

    fn strict_errors(text: &[u8], schema: Option<&Schema>) -> Vec<String> {
        let (tree, errors) = parse_strictly(text, schema).unwrap();
        assert_eq!(tree, serde_json::from_slice::<Value>(text).unwrap());
        errors
    }

    #[test]
    fn in_document_order() {
        let text = br#"{"kind":"ConfigMap","metadata":{"name":"a","name":"b","mystery":1,"labels":{"x":"1","x":"2"}},
            "fnord":{"a":1,"a":2},"data":{"k":"v"}}"#;
        assert_eq!(
            strict_errors(text, of_kind("", "v1", "ConfigMap")),
            [
                "duplicate field \"metadata.name\"",
                "unknown field \"metadata.mystery\"",
                "duplicate field \"metadata.labels.x\"",
                "unknown field \"fnord\"",
            ]
        );
        let pod = br#"{"spec":{"containers":[{"name":"a"},{"x":1}]}}"#;
        assert_eq!(
            strict_errors(pod, of_kind("", "v1", "Pod")),
            ["unknown field \"spec.containers[1].x\""]
        );
    }
}
