//! Encodes JSON as protobuf messages in one streaming pass.
//!
//! As upstream, non-pointer fields are written even if they are zero: readers distinguish absent from zero only for
//! pointers.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::wire::{put_bytes, put_double, put_message, put_varint};
use crate::schema::{FIELDS_MAX, Field, Or, Schema, Shape, Struct, by_name};
use crate::text::{Cursor, UnexpectedJson};
use crate::time;

type EncodeResult = Result<(), UnexpectedJson>;

/// Encodes an object, which must conform to the schema.
pub fn encode(schema: &Schema, object: &Value) -> Vec<u8> {
    encode_json(schema, object.to_string().as_bytes()).unwrap_or_default()
}

/// Encodes an object from its JSON text, as the cache holds it.
pub fn encode_json(schema: &Schema, object: &[u8]) -> Result<Vec<u8>, UnexpectedJson> {
    let mut out = Vec::with_capacity(object.len() + 128);
    content(&mut out, schema, &mut Cursor::new(object))?;
    Ok(out)
}

/// The message of an object reduced to its metadata.
pub fn encode_partial(metadata: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    if let Some(schema) = by_name("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta") {
        put_bytes(&mut out, 1, &encode(schema, metadata));
    }
    out
}

/// The fields of a list message that precede its items.
pub(super) fn list_head(metadata: &Value) -> Vec<u8> {
    let mut meta = Vec::new();
    let text = |key: &str| metadata[key].as_str().unwrap_or_default();
    put_bytes(&mut meta, 1, b"");
    put_bytes(&mut meta, 2, text("resourceVersion").as_bytes());
    put_bytes(&mut meta, 3, text("continue").as_bytes());
    if let Some(count) = metadata["remainingItemCount"].as_i64() {
        put_varint(&mut meta, 4, count as u64);
    }
    let mut head = Vec::new();
    put_bytes(&mut head, 1, &meta);
    head
}

/// Writes the content of a value that is encoded as a message.
fn content(out: &mut Vec<u8>, schema: &Schema, json: &mut Cursor<'_>) -> EncodeResult {
    match &schema.shape {
        Shape::Struct(structure) => fields(out, structure, json)?,
        Shape::List(list) => json.elements(|json| single(out, 1, &list.item, json))?,
        // Arbitrary values are embedded as JSON text.
        Shape::Raw | Shape::Fields | Shape::Json | Shape::Any => {
            if !json.null() {
                put_bytes(out, 1, json.raw()?);
            }
        }
        Shape::SchemaOr(inner, or) => schema_or(out, inner, *or, json)?,
        shape => special(out, shape, &json.tree()?),
    }
    Ok(())
}

/// One value under a tag; `null` is the zero value.
fn single(out: &mut Vec<u8>, tag: u32, schema: &Schema, json: &mut Cursor<'_>) -> EncodeResult {
    match &schema.shape {
        Shape::String | Shape::Bytes if json.null() => put_bytes(out, tag, b""),
        Shape::String => put_bytes(out, tag, &json.string()?),
        Shape::Bytes => put_bytes(
            out,
            tag,
            &STANDARD.decode(json.string()?).unwrap_or_default(),
        ),
        Shape::Boolean => put_varint(out, tag, u64::from(json.raw()? == b"true")),
        Shape::Int32 | Shape::Int64 => put_varint(out, tag, integer(&json.tree()?) as u64),
        Shape::Double => put_double(out, tag, json.tree()?.as_f64().unwrap_or_default()),
        _ => put_message(out, tag, |out| content(out, schema, json))?,
    }
    Ok(())
}

/// The value of a struct's field. Items of a list, and entries of a map as messages of key and value, all have its tag.
fn present(out: &mut Vec<u8>, field: &Field, json: &mut Cursor<'_>) -> EncodeResult {
    let (tag, schema) = (field.tag, &*field.schema);
    match &schema.shape {
        Shape::List(list) if !list.wrapped => {
            json.elements(|json| single(out, tag, &list.item, json))
        }
        Shape::Map(map) => json.members(|json, key| {
            put_message(out, tag, |out| {
                put_bytes(out, 1, key);
                single(out, 2, &map.value, json)
            })
        }),
        _ => single(out, tag, schema, json),
    }
}

/// Writes the zero value of an absent non-pointer field.
fn absent(out: &mut Vec<u8>, field: &Field) -> EncodeResult {
    match &field.schema.shape {
        Shape::Bytes | Shape::List(_) | Shape::Map(_) => {}
        Shape::String => put_bytes(out, field.tag, b""),
        Shape::Boolean | Shape::Int32 | Shape::Int64 => put_varint(out, field.tag, 0),
        _ => single(out, field.tag, &field.schema, &mut Cursor::new(b"null"))?,
    }
    Ok(())
}

/// The nested messages that hold a struct's inlined fields, by their path of tags.
#[derive(Default)]
struct Inlined(BTreeMap<&'static [u32], Vec<u8>>);

impl Inlined {
    /// The buffer for a field; `own` is the message of its struct.
    fn place<'a>(&'a mut self, own: &'a mut Vec<u8>, via: &'static [u32]) -> &'a mut Vec<u8> {
        match via {
            [] => own,
            via => self.0.entry(via).or_default(),
        }
    }

    fn finish(mut self, own: &mut Vec<u8>) {
        // The last message in key order never contains another one.
        while let Some(([around @ .., tag], message)) = self.0.pop_last() {
            put_bytes(self.place(own, around), *tag, &message);
        }
    }
}

/// Writes the fields of a struct: first those present, then the absent ones.
fn fields(out: &mut Vec<u8>, structure: &Struct, json: &mut Cursor<'_>) -> EncodeResult {
    let fields = &*structure.fields;
    let mut inlined = Inlined::default();
    let mut seen = [false; FIELDS_MAX];
    let mut next = 0;
    json.members(|json, key| {
        // Stored keys are usually sorted by name, like the fields.
        let mut places = (next..fields.len()).chain(0..next);
        let found = places.find(|at| fields[*at].name.as_bytes() == key);
        let Some(at) = found.filter(|at| fields[*at].tag != 0 && *at < FIELDS_MAX) else {
            return json.raw().map(drop);
        };
        next = at + 1;
        seen[at] = !json.null();
        match seen[at] {
            true => present(inlined.place(out, fields[at].via), &fields[at], json),
            false => Ok(()),
        }
    })?;
    for (field, _) in fields.iter().zip(seen).filter(|(_, seen)| !seen) {
        let place = inlined.place(out, field.via);
        if field.tag != 0 && !field.pointer {
            absent(place, field)?;
        }
    }
    inlined.finish(out);
    Ok(())
}

/// Writes a type whose message is unrelated to its JSON structure.
fn special(out: &mut Vec<u8>, shape: &Shape, value: &Value) {
    match shape {
        Shape::Time | Shape::MicroTime => timestamp(out, value),
        Shape::Duration => {
            let text = value.as_str().unwrap_or_default();
            let duration: jiff::SignedDuration = text.parse().unwrap_or_default();
            let nanos = i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX);
            put_varint(out, 1, nanos as u64);
        }
        Shape::Quantity => {
            let text = match value {
                Value::String(text) => text.clone(),
                Value::Null => "0".to_owned(),
                other => other.to_string(),
            };
            put_bytes(out, 1, text.as_bytes());
        }
        Shape::IntOrString => int_or_string(out, value),
        _ => {}
    }
}

fn integer(value: &Value) -> i64 {
    value
        .as_i64()
        .or_else(|| value.as_f64().map(|number| number as i64))
        .unwrap_or_default()
}

fn timestamp(out: &mut Vec<u8>, value: &Value) {
    let Some(at) = value.as_str().and_then(time::parse) else {
        return;
    };
    put_varint(out, 1, at.as_second() as u64);
    put_varint(out, 2, i64::from(at.subsec_nanosecond()) as u64);
}

fn int_or_string(out: &mut Vec<u8>, value: &Value) {
    let text = value.as_str();
    put_varint(out, 1, u64::from(text.is_some()));
    put_varint(out, 2, integer(value) as u64);
    put_bytes(out, 3, text.unwrap_or_default().as_bytes());
}

fn schema_or(out: &mut Vec<u8>, schema: &Schema, or: Or, json: &mut Cursor<'_>) -> EncodeResult {
    match (json.first_byte(), or) {
        (Some(b'{'), Or::Bool) => {
            put_varint(out, 1, 1);
            single(out, 2, schema, json)
        }
        (Some(b'{'), _) => single(out, 1, schema, json),
        (Some(b'['), Or::Strings) => json.elements(|json| {
            put_bytes(out, 2, json.tree()?.as_str().unwrap_or_default().as_bytes());
            Ok(())
        }),
        (Some(b'['), _) => json.elements(|json| single(out, 2, schema, json)),
        _ => {
            if let Value::Bool(allows) = json.tree()? {
                put_varint(out, 1, u64::from(allows));
            }
            Ok(())
        }
    }
}
