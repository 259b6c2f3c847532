//! Normalises a client's JSON tree to what a typed server would store: reports and drops unknown fields, checks types,
//! and writes or omits empty values exactly as the Go types do.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_encoding::lenient_base64;
use serde_json::{Map as JsonMap, Value};

use super::{EmptyFields, Field, List, Map, Or, Schema, Shape, Struct};
use crate::field::shown_name;
use crate::meta::MemberKey;
use crate::quantity;
use crate::time;

/// A value that does not match its type; the text follows "cannot be handled as a KIND: " in the response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct DecodeError {
    pub text: String,
    /// The message for a tree that was not parsed from text: the result of a strategic merge.
    pub of_tree: String,
}

impl DecodeError {
    fn new(text: impl Into<String>) -> Self {
        let text = text.into();
        Self {
            of_tree: text.clone(),
            text,
        }
    }
}

/// The JSON type name of a value.
pub fn json_type(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Go's `reflect.Kind` name for a value.
fn go_kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "invalid",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "slice",
        Value::Object(_) => "map",
    }
}

/// Where a value comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Origin {
    #[default]
    Store,
    /// A request body. An empty list or map in an always-written field stays, as the client that sends `[]` owns that
    /// field. `forget_empty` removes it before storage.
    Text,
    /// Like `Text`, but the result of a typed merge: integers are truncated to their size, and whole floats are
    /// integers.
    Merge,
}

/// The by-products of decoding.
#[derive(Debug, Default)]
pub struct DecodeReport {
    /// The paths of the unknown fields that were dropped.
    pub unknown: Vec<String>,
    /// The empty lists and maps.
    pub empty: EmptyFields,
}

/// How to treat unknown fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strictness {
    Ignore,
    Warn,
    Strict,
}

impl Schema {
    /// Normalises `value` to this type. Returns the paths of the unknown fields that were dropped.
    pub fn decode(&self, value: &mut Value) -> Result<Vec<String>, DecodeError> {
        self.decode_from(Origin::Store, value)
            .map(|found| found.unknown)
    }

    /// Like [`Self::decode`], for a value of any origin.
    pub fn decode_from(
        &self,
        origin: Origin,
        value: &mut Value,
    ) -> Result<DecodeReport, DecodeError> {
        let mut found = DecodeReport::default();
        let mut decoder = Decoder {
            path: &Path::Root,
            found: &mut found,
            origin,
        };
        decoder.value(self, value)?;
        Ok(found)
    }

    /// Normalises empty lists and maps as if they had not been set.
    pub fn forget_empty(&self, value: &mut Value) {
        match (&self.shape, value) {
            (Shape::Struct(structure), Value::Object(map)) => {
                let nested = map
                    .iter_mut()
                    .filter(|(_, member)| member.is_object() || member.is_array());
                for (key, member) in nested {
                    let Some(field) = structure.field(key) else {
                        continue;
                    };
                    if is_container(&field.schema) && is_empty(&field.schema, member) {
                        *member = Value::Null;
                    } else {
                        field.schema.forget_empty(member);
                    }
                }
            }
            (Shape::Map(map), Value::Object(members)) => members
                .values_mut()
                .for_each(|member| map.value.forget_empty(member)),
            (Shape::List(list), Value::Array(items)) => items
                .iter_mut()
                .for_each(|item| list.item.forget_empty(item)),
            _ => {}
        }
    }

    /// The JSON of the type's zero value.
    pub fn zero(&self) -> Value {
        match &self.shape {
            Shape::String => Value::String(String::new()),
            Shape::Boolean => Value::Bool(false),
            Shape::Int32 | Shape::Int64 | Shape::IntOrString => Value::from(0),
            Shape::Double => Value::from(0.0),
            Shape::Quantity => Value::from("0"),
            Shape::Duration => Value::from("0s"),
            Shape::Struct(structure) => {
                let mut map = JsonMap::new();
                fill_zeros(structure, &mut map);
                Value::Object(map)
            }
            _ => Value::Null,
        }
    }
}

fn fill_zeros(structure: &Struct, map: &mut JsonMap<String, Value>) {
    for field in structure.fields.iter().filter(|field| field.always) {
        if !map.contains_key(MemberKey::new(&field.name)) {
            map.insert(field.name.clone().into_owned(), zero_of(field));
        }
    }
}

fn zero_of(field: &Field) -> Value {
    if field.pointer {
        Value::Null
    } else {
        field.schema.zero()
    }
}

fn is_container(schema: &Schema) -> bool {
    matches!(schema.shape, Shape::List(_) | Shape::Map(_))
}

/// Whether `omitempty` leaves the value out.
fn is_empty(schema: &Schema, value: &Value) -> bool {
    match (&schema.shape, value) {
        (Shape::String | Shape::Bytes, Value::String(text)) => text.is_empty(),
        (Shape::Boolean, Value::Bool(value)) => !value,
        (Shape::Int32 | Shape::Int64, Value::Number(number)) => number.as_i64() == Some(0),
        (Shape::Double, Value::Number(number)) => number.as_f64() == Some(0.0),
        (Shape::List(_), Value::Array(items)) => items.is_empty(),
        (Shape::Map(_), Value::Object(map)) => map.is_empty(),
        (_, Value::Null) => true,
        _ => false,
    }
}

/// `-0` is an integer, but `serde_json` can only hold it as a float.
fn is_negative_zero(value: &Value) -> bool {
    let number = value.as_f64().filter(|_| value.is_f64());
    number.is_some_and(|number| number == 0.0 && number.is_sign_negative())
}

/// The path of a value. It lives on the stack, and becomes text only for a report.
enum Path<'a> {
    Root,
    Member(&'a Self, &'a str),
    Index(&'a Self, usize),
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Member(Self::Root, key) => f.write_str(&shown_name(key.trim_start_matches('.'))),
            Self::Member(parent, key) => write!(f, "{parent}.{}", shown_name(key)),
            Self::Index(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}

struct Decoder<'a> {
    path: &'a Path<'a>,
    found: &'a mut DecodeReport,
    origin: Origin,
}

impl Decoder<'_> {
    /// Decodes a member or an item.
    #[inline]
    fn child(
        &mut self,
        path: &Path<'_>,
        schema: &Schema,
        value: &mut Value,
    ) -> Result<(), DecodeError> {
        if matches!((&schema.shape, &*value), (Shape::String, Value::String(_))) {
            return Ok(());
        }
        let mut decoder = Decoder {
            path,
            found: self.found,
            origin: self.origin,
        };
        decoder.value(schema, value)
    }

    fn value(&mut self, schema: &Schema, value: &mut Value) -> Result<(), DecodeError> {
        match &schema.shape {
            Shape::Any | Shape::Raw | Shape::Fields | Shape::Json => Ok(()),
            Shape::String | Shape::Duration => match value {
                Value::String(_) => Ok(()),
                _ => self.mismatch(value, "string"),
            },
            Shape::Bytes => self.bytes(value),
            Shape::Boolean => match value {
                Value::Bool(_) => Ok(()),
                _ => self.mismatch(value, "bool"),
            },
            Shape::Int32 | Shape::Int64 if is_negative_zero(value) => {
                *value = Value::from(0);
                Ok(())
            }
            Shape::Int32 | Shape::Int64 if self.origin == Origin::Merge && value.is_f64() => {
                let Some(whole) = value.as_f64().filter(|number| number.fract() == 0.0) else {
                    let is_small = matches!(schema.shape, Shape::Int32);
                    return self.mismatch(value, if is_small { "int32" } else { "int64" });
                };
                *value = Value::from(whole as i64);
                self.value(schema, value)
            }
            Shape::Int32 => match value.as_i64() {
                Some(number) if i32::try_from(number).is_ok() => Ok(()),
                Some(number) if self.origin == Origin::Merge => {
                    *value = Value::from(cut(number));
                    Ok(())
                }
                _ => self.mismatch(value, "int32"),
            },
            Shape::Int64 => match value.as_i64() {
                Some(_) => Ok(()),
                None => self.mismatch(value, "int64"),
            },
            Shape::Double => match value {
                Value::Number(_) => Ok(()),
                _ => self.mismatch(value, "float64"),
            },
            Shape::Time => self.time(value, false),
            Shape::MicroTime => self.time(value, true),
            Shape::Quantity => self.quantity(value),
            Shape::IntOrString => self.int_or_string(value),
            Shape::SchemaOr(inner, or) => self.schema_or(inner, *or, value),
            Shape::Struct(structure) => self.structure(structure, &schema.name, value),
            Shape::Map(map) => self.map(map, value),
            Shape::List(list) => self.list(list, value),
        }
    }

    fn mismatch(&self, value: &Value, wanted: &str) -> Result<(), DecodeError> {
        let found = match value {
            Value::Number(number) if wanted.starts_with("int") => format!("number {number}"),
            other => json_type(other).to_owned(),
        };
        let text = format!(
            "json: cannot unmarshal {found} into Go struct field {} of type {wanted}",
            self.path
        );
        let kind = go_kind(value);
        let of_tree = match wanted {
            "map" => format!("cannot restore map from {kind}"),
            "slice" | "[]uint8" => format!("cannot restore slice from {kind}"),
            // Go can convert integers to strings and floats to integers, but upstream rejects both here.
            "string" if kind == "int64" => "cannot convert int64 to string".to_owned(),
            "int32" | "int64" if kind == "float64" => format!("cannot convert float64 to {wanted}"),
            "string" | "bool" | "int32" | "int64" | "float64" => {
                format!("unrecognized type: {wanted}")
            }
            "resource.Quantity" => text.clone(),
            _ => format!("cannot restore struct from: {kind}"),
        };
        Err(DecodeError { text, of_tree })
    }

    fn bytes(&self, value: &mut Value) -> Result<(), DecodeError> {
        let Value::String(text) = value else {
            return self.mismatch(value, "[]uint8");
        };
        // Go's decoder skips line breaks.
        if text.contains('\n') || text.contains('\r') {
            text.retain(|character| character != '\n' && character != '\r');
        }
        match lenient_base64::decode(text) {
            Ok(bytes) => {
                // Only a padded text has unused bits. Upstream stores the bytes, and so clears them.
                if text.ends_with('=') {
                    *text = STANDARD.encode(bytes);
                }
                Ok(())
            }
            Err(error) => {
                let at = illegal_byte(text, &error);
                let text = format!("illegal base64 data at input byte {at}");
                Err(DecodeError {
                    of_tree: format!("error decoding from json: {text}"),
                    text,
                })
            }
        }
    }

    fn time(&self, value: &mut Value, micro: bool) -> Result<(), DecodeError> {
        let Value::String(text) = value else {
            return self.mismatch(value, "string");
        };
        let parsed = if micro {
            time::parse_micro(text)
        } else {
            time::parse(text)
        };
        match parsed {
            Some(at) => {
                let canonical = if micro {
                    time::format_micro(at)
                } else {
                    time::format(at)
                };
                *text = canonical;
                Ok(())
            }
            None => {
                let quoted = crate::field::go_quote(text);
                Err(DecodeError::new(format!(
                    "parsing time {quoted} as \"2006-01-02T15:04:05Z07:00\": cannot parse {quoted} as \"2006\""
                )))
            }
        }
    }

    fn quantity(&self, value: &mut Value) -> Result<(), DecodeError> {
        let text = match value {
            Value::String(text) => text.trim(),
            Value::Number(number) => &number.to_string(),
            _ => return self.mismatch(value, "resource.Quantity"),
        };
        match quantity::normalize(text) {
            Ok(shown) => {
                *value = Value::String(shown);
                Ok(())
            }
            Err(error) => Err(DecodeError::new(error.to_string())),
        }
    }

    fn int_or_string(&self, value: &Value) -> Result<(), DecodeError> {
        match value {
            Value::String(_) => Ok(()),
            Value::Number(number) if number.as_i64().is_some_and(|n| i32::try_from(n).is_ok()) => {
                Ok(())
            }
            _ => self.mismatch(value, "int32"),
        }
    }

    fn schema_or(&mut self, inner: &Schema, or: Or, value: &mut Value) -> Result<(), DecodeError> {
        match (or, &mut *value) {
            (Or::Bool, Value::Bool(_)) => Ok(()),
            (Or::Array, Value::Array(items)) => items
                .iter_mut()
                .try_for_each(|item| self.value(inner, item)),
            (Or::Strings, Value::Array(items)) if items.iter().all(Value::is_string) => Ok(()),
            (_, Value::Object(_)) => self.value(inner, value),
            (Or::Bool, _) => Err(DecodeError::new("boolean or JSON schema expected")),
            (Or::Array | Or::Strings, _) => self.mismatch(value, "v1.JSONSchemaProps"),
        }
    }

    fn structure(
        &mut self,
        structure: &Struct,
        name: &str,
        value: &mut Value,
    ) -> Result<(), DecodeError> {
        let Value::Object(map) = value else {
            let short = name.rsplit('.').next().unwrap_or(name);
            return self.mismatch(value, short);
        };
        let mut has_dropped = false;
        for (key, member) in map.iter_mut() {
            let path = Path::Member(self.path, key);
            let stays = match structure.field(key) {
                Some(field) => self.field(&path, field, member)?,
                None => {
                    self.found.unknown.push(path.to_string());
                    false
                }
            };
            if !stays {
                *member = Value::Null;
                has_dropped = true;
            }
        }

        if has_dropped {
            map.retain(|_, member| !member.is_null());
        }
        fill_zeros(structure, map);
        Ok(())
    }

    /// Decodes a field, and returns whether it stays in its struct.
    fn field(
        &mut self,
        path: &Path<'_>,
        field: &Field,
        value: &mut Value,
    ) -> Result<bool, DecodeError> {
        if value.is_null() {
            return Ok(false);
        }
        self.child(path, &field.schema, value)?;
        if !is_empty(&field.schema, value) {
            return Ok(true);
        }

        if is_container(&field.schema) {
            self.found.empty.add(path, value);
            // An empty list or map does not survive storage, written or not.
            if self.origin == Origin::Store {
                return Ok(false);
            }
        }
        Ok(field.always || field.pointer)
    }

    fn map(&mut self, map: &Map, value: &mut Value) -> Result<(), DecodeError> {
        let Value::Object(members) = value else {
            return self.mismatch(value, "map");
        };
        for (key, member) in members.iter_mut() {
            if member.is_null() {
                *member = map.value.zero();
                continue;
            }
            self.child(&Path::Member(self.path, key), &map.value, member)?;
        }
        Ok(())
    }

    fn list(&mut self, list: &List, value: &mut Value) -> Result<(), DecodeError> {
        let Value::Array(items) = value else {
            return self.mismatch(value, "slice");
        };
        for (index, item) in items.iter_mut().enumerate() {
            if item.is_null() {
                *item = list.item.zero();
                continue;
            }
            self.child(&Path::Index(self.path, index), &list.item, item)?;
        }
        Ok(())
    }
}

/// Truncates to the low 32 bits, as Go's conversion does.
fn cut(number: i64) -> i32 {
    #[expect(clippy::cast_possible_truncation, reason = "that is what is wanted")]
    let low = number as i32;
    low
}

/// Where Go's decoder would stop: the offset of the first byte that is wrong.
fn illegal_byte(text: &str, error: &base64::DecodeError) -> usize {
    match error {
        base64::DecodeError::InvalidByte(offset, _)
        | base64::DecodeError::InvalidLastSymbol { offset, .. } => *offset,
        // Text that just ends is reported at the start of the group that is incomplete.
        base64::DecodeError::InvalidLength(_) => text.len() / 4 * 4,
        base64::DecodeError::InvalidPadding => text.find('=').unwrap_or(text.len() / 4 * 4),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::of_kind;
    use super::*;
    use serde_json::json;

    fn decode(group: &str, version: &str, kind: &str, mut value: Value) -> (Value, Vec<String>) {
        let unknown = of_kind(group, version, kind)
            .unwrap()
            .decode(&mut value)
            .unwrap();
        (value, unknown)
    }

    #[test]
    fn empty_values_go_or_stay_as_in_go() {
        let (pod, unknown) = decode(
            "",
            "v1",
            "Pod",
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "labels": {}, "x": 1},
                "spec": {"hostNetwork": false, "automountServiceAccountToken": false, "nodeName": null,
                    "containers": [{"name": "a", "image": "", "resources": {"limits": {"cpu": "1000m", "memory": 1024}}}]}}),
        );
        assert_eq!(
            pod,
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
                "spec": {"automountServiceAccountToken": false,
                    "containers": [{"name": "a", "resources": {"limits": {"cpu": "1", "memory": "1024"}}}]},
                "status": {}})
        );
        assert_eq!(unknown, ["metadata.x"]);
    }

    #[test]
    fn zero_structs() {
        let (deployment, _) = decode(
            "apps",
            "v1",
            "Deployment",
            json!({"spec": {"paused": true}}),
        );
        assert_eq!(
            deployment["spec"],
            json!({"paused": true, "selector": null, "strategy": {},
                "template": {"metadata": {}, "spec": {"containers": null}}})
        );
    }

    #[test]
    fn what_clients_write_stays_until_it_is_recorded() {
        let role = of_kind("rbac.authorization.k8s.io", "v1", "ClusterRole").unwrap();
        for (given, empty) in [(json!({"rules": []}), true), (json!({}), false)] {
            let mut value = given.clone();
            let found = role.decode_from(Origin::Text, &mut value).unwrap();
            assert_eq!(found.empty != EmptyFields::default(), empty);
            assert_eq!(value["rules"], given["rules"]);
            role.forget_empty(&mut value);
            assert_eq!(value["rules"], Value::Null);
        }
        let pod = of_kind("", "v1", "Pod").unwrap();
        let mut value = json!({"spec": {"priority": 1_i64 << 31}});
        assert!(pod.decode_from(Origin::Text, &mut value.clone()).is_err());
        pod.decode_from(Origin::Merge, &mut value).unwrap();
        assert_eq!(value["spec"]["priority"], i32::MIN);
        for (number, fits) in [(2.0, true), (2.5, false)] {
            let mut value = json!({"spec": {"priority": number}});
            assert!(pod.decode_from(Origin::Text, &mut value.clone()).is_err());
            assert_eq!(pod.decode_from(Origin::Merge, &mut value).is_ok(), fits);
            assert_eq!(value["spec"]["priority"] == json!(2), fits);
        }
    }

    #[test]
    fn wrong_types() {
        let pod = of_kind("", "v1", "Pod").unwrap();
        let error = |mut value: Value| pod.decode(&mut value).unwrap_err().text;
        assert_eq!(
            error(json!({"spec": {"containers": [{"name": 1}]}})),
            "json: cannot unmarshal number into Go struct field spec.containers[0].name of type string"
        );
        assert!(
            error(json!({"metadata": {"creationTimestamp": "x"}}))
                .starts_with("parsing time \"x\" as")
        );
        let secret = of_kind("", "v1", "Secret").unwrap();
        let mut value = json!({"data": {"a": "%%%"}});
        assert_eq!(
            secret.decode(&mut value).unwrap_err().text,
            "illegal base64 data at input byte 0"
        );
    }

    #[test]
    fn base64_with_unused_bits_is_stored_in_canonical_form() {
        let edited = json!({"data": {"a": "YWRtaW5=", "b": "YR==", "c": "YWJj"}});
        let (stored, _) = decode("", "v1", "Secret", edited);
        assert_eq!(
            stored["data"],
            json!({"a": "YWRtaW4=", "b": "YQ==", "c": "YWJj"})
        );
    }
}
