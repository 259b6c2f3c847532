//! Maps schemas to CEL types, and JSON to CEL values.

use std::collections::BTreeMap;
use std::sync::Arc;

use sampan_encoding::lenient_base64;
use serde_json::Value;

use crate::cel::{self, Items, Key, ListIdentity, Type};
use crate::custom::node::SchemaNode;
use crate::time;

const EMBEDDED: &str = "x-kubernetes-embedded-resource";
/// Reserved words that are values.
const LITERALS: &[&str] = &["true", "false", "null"];

/// The escaped name of a field in CEL; `None` if the field is not accessible.
fn name_of(field: &str) -> Option<String> {
    if LITERALS.contains(&field) || cel::RESERVED.contains(&field) {
        return Some(format!("__{field}__"));
    }
    if !field.starts_with(|one: char| one.is_ascii_alphabetic() || one == '_') {
        return None;
    }
    let mut out = String::with_capacity(field.len());
    let mut rest = field;
    while let Some(one) = rest.chars().next() {
        let (part, length) = match one {
            '_' if rest.starts_with("__") => ("__underscores__", 2),
            '.' => ("__dot__", 1),
            '-' => ("__dash__", 1),
            '/' => ("__slash__", 1),
            one if one.is_ascii_alphanumeric() || one == '_' => (&rest[..1], 1),
            _ => return None,
        };
        out.push_str(part);
        rest = &rest[length..];
    }
    Some(out)
}

/// The fields that every root or embedded resource has. Of `metadata`, only the names are accessible.
const OBJECT: [&str; 3] = ["apiVersion", "kind", "metadata"];
const NAMES: [&str; 2] = ["name", "generateName"];

/// Whether a resource's schema declares the implicit fields itself.
fn is_complete(schema: &SchemaNode) -> bool {
    let declares = |parent: &SchemaNode, name, kind| {
        parent
            .property(name)
            .is_some_and(|field| field.text("type") == kind)
    };
    let metadata = schema.property("metadata").unwrap_or(SchemaNode::empty());
    declares(schema, "apiVersion", "string")
        && declares(schema, "kind", "string")
        && declares(schema, "metadata", "object")
        && NAMES
            .into_iter()
            .all(|name| declares(metadata, name, "string"))
}

/// Whether a field is implicit, and so needs no schema.
pub(in crate::custom) fn is_implicit(schema: &SchemaNode, root: bool, field: &str) -> bool {
    (root || schema.boolean(EMBEDDED)) && OBJECT.contains(&field) && !is_complete(schema)
}

fn given() -> Vec<(String, Type)> {
    let names = NAMES.map(|name| (name.to_owned(), Type::Text));
    let kinds = [Type::Text, Type::Text, Type::object(names.to_vec())];
    let fields = OBJECT.map(str::to_owned).into_iter().zip(kinds);
    fields.collect()
}

/// The field with this escaped CEL name.
pub(in crate::custom) fn named<'s>(schema: &'s SchemaNode, name: &str) -> Option<&'s SchemaNode> {
    let is_it = |field: &str| name_of(field).as_deref() == Some(name);
    let unescaped = schema.property(name).filter(|_| is_it(name));
    let mut all = schema.properties().iter();
    unescaped.or_else(|| all.find_map(|(field, schema)| is_it(field).then_some(schema)))
}

/// The CEL type of a schema; `None` if the schema is untyped, and so invisible to CEL.
pub(in crate::custom) fn type_of(schema: &SchemaNode, root: bool) -> Option<Type> {
    if schema.boolean("x-kubernetes-int-or-string") {
        return Some(Type::Dyn);
    }
    Some(match schema.text("type") {
        "boolean" => Type::Bool,
        "integer" => Type::Int,
        "number" => Type::Double,
        "string" => match schema.text("format") {
            "byte" => Type::Bytes,
            "duration" => Type::Duration,
            "date" | "date-time" => Type::Time,
            _ => Type::Text,
        },
        "array" => Type::list(type_of(schema.items(), false)?),
        "object" if schema.additional().is_some() => {
            Type::map(type_of(schema.additional()?, false)?)
        }
        "object" => {
            let whole = is_implicit(schema, root, "metadata");
            let mut fields = if whole { given() } else { Vec::new() };
            for (name, property) in schema.properties() {
                if whole && OBJECT.contains(&name.as_str()) {
                    continue;
                }
                if let (Some(name), Some(kind)) = (name_of(name), type_of(property, false)) {
                    fields.push((name, kind));
                }
            }
            Type::object(fields)
        }
        _ => return None,
    })
}

/// Converts a value to the CEL types of its schema, such as timestamps and doubles. Undeclared fields are omitted.
pub(super) fn value_of(schema: &SchemaNode, value: &Value, root: bool) -> cel::Value {
    if schema.text("type").is_empty() {
        return cel::Value::of(value);
    }
    match value {
        Value::Null => cel::Value::Null,
        Value::Bool(value) => cel::Value::Bool(*value),
        Value::Number(number) if schema.text("type") == "number" => {
            cel::Value::Double(number.as_f64().unwrap_or_default())
        }
        Value::Number(_) => cel::Value::of(value),
        Value::String(string) => scalar(schema.text("format"), string),
        Value::Array(list) => {
            let item = schema.items();
            let list = list.iter().map(|one| value_of(item, one, false));
            let told = match schema.text("x-kubernetes-list-type") {
                "set" => ListIdentity::ByValue,
                "map" => ListIdentity::ByFields(keys(schema)),
                _ => ListIdentity::ByIndex,
            };
            cel::Value::List(Arc::new(Items::new(list.collect(), told)))
        }
        Value::Object(map) => {
            let additional = schema.additional();
            let whole = is_implicit(schema, root, "metadata");
            let mut all = BTreeMap::new();
            for (key, member) in map {
                let (name, made) = if whole && OBJECT.contains(&&**key) {
                    (Some(key.clone()), cel::Value::of(member))
                } else if member.is_null() && additional.is_none() {
                    // A null field counts as absent.
                    continue;
                } else if let Some(known) = schema.property(key) {
                    (name_of(key), value_of(known, member, false))
                } else if let Some(additional) = additional {
                    (Some(key.clone()), value_of(additional, member, false))
                } else {
                    continue;
                };
                if let Some(name) = name {
                    all.insert(Key::text(&name), made);
                }
            }
            cel::Value::Map(Arc::new(all.into()))
        }
    }
}

/// The key fields of a map list.
fn keys(schema: &SchemaNode) -> Arc<[Key]> {
    let keys = schema.list("x-kubernetes-list-map-keys").iter();
    let keys = keys.filter_map(|key| name_of(key.as_str()?));
    keys.map(|key| Key::text(&key)).collect()
}

fn scalar(format: &str, string: &str) -> cel::Value {
    let found = match format {
        "byte" => {
            let decoded = lenient_base64::decode(string);
            decoded.ok().map(|bytes| cel::Value::Bytes(bytes.into()))
        }
        "duration" => cel::duration(string).map(cel::Value::Duration),
        "date-time" => time::parse(string).map(cel::Value::Time),
        "date" => time::parse(&format!("{string}T00:00:00Z")).map(cel::Value::Time),
        _ => None,
    };
    found.unwrap_or_else(|| cel::Value::from(string))
}
