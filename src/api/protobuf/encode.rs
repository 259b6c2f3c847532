//! JSON to messages, written while it is read.
//!
//! Fields that are no pointers are written even if they are zero, as upstream does: readers tell
//! absent from zero only for pointers.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::value::UnitDeserializer;
use serde::de::{DeserializeSeed, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::wire::{put_bytes, put_double, put_message, put_varint};
use crate::schema::{Field, Or, Schema, Shape, Struct, by_name};
use crate::time;

/// The message of an object, which fits the schema.
pub fn encode(schema: &Schema, object: &Value) -> Vec<u8> {
    content_of(schema, object).unwrap_or_default()
}

/// The message of an object as it lies in the cache.
pub fn encode_json(schema: &Schema, object: &[u8]) -> Result<Vec<u8>, serde_json::Error> {
    // Checked at once, not string by string.
    let object = str::from_utf8(object).map_err(serde_json::Error::custom)?;
    content_of(schema, &mut serde_json::Deserializer::from_str(object))
}

fn content_of<'de, D: Deserializer<'de>>(schema: &Schema, object: D) -> Result<Vec<u8>, D::Error> {
    let mut out = Vec::with_capacity(4096);
    let content = Content {
        out: &mut out,
        schema,
    };
    content.deserialize(object)?;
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

/// What stands in the message of a list before its items.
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

/// What stands in the message of a value that is one.
struct Content<'a> {
    out: &'a mut Vec<u8>,
    schema: &'a Schema,
}

impl<'de> DeserializeSeed<'de> for Content<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        let out = self.out;
        match &self.schema.shape {
            Shape::Struct(structure) => value.deserialize_any(Fields { out, structure }),
            Shape::List(list) => value.deserialize_any(Items {
                out,
                tag: 1,
                item: &list.item,
            }),
            // Whatever it is, it is sent as text.
            Shape::Raw | Shape::Fields | Shape::Json | Shape::Any => {
                let mut text = serde_json::Serializer::new(Vec::with_capacity(1024));
                serde_transcode::transcode(value, &mut text).map_err(D::Error::custom)?;
                let text = text.into_inner();
                if text != b"null" {
                    put_bytes(out, 1, &text);
                }
                Ok(())
            }
            shape => special(out, shape, &Value::deserialize(value)?).map_err(D::Error::custom),
        }
    }
}

/// One value under a tag; `null` is the zero value.
struct Single<'a> {
    out: &'a mut Vec<u8>,
    tag: u32,
    schema: &'a Schema,
}

impl<'de> DeserializeSeed<'de> for Single<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        let Self { out, tag, schema } = self;
        match &schema.shape {
            Shape::String => return Text { out, tag }.deserialize(value),
            Shape::Bytes | Shape::Boolean | Shape::Int32 | Shape::Int64 | Shape::Double => {}
            _ => {
                return put_message(out, tag, |out| Content { out, schema }.deserialize(value));
            }
        }
        let value = Value::deserialize(value)?;
        match &schema.shape {
            Shape::Bytes => {
                let text = value.as_str().unwrap_or_default();
                put_bytes(out, tag, &STANDARD.decode(text).unwrap_or_default());
            }
            Shape::Boolean => put_varint(out, tag, u64::from(value.as_bool().unwrap_or_default())),
            Shape::Double => put_double(out, tag, value.as_f64().unwrap_or_default()),
            _ => put_varint(out, tag, integer(&value) as u64),
        }
        Ok(())
    }
}

/// A string under a tag, written from where it stands.
struct Text<'a> {
    out: &'a mut Vec<u8>,
    tag: u32,
}

impl<'de> DeserializeSeed<'de> for Text<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        value.deserialize_any(self)
    }
}

impl Visitor<'_> for Text<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_unit<E: serde::de::Error>(self) -> Result<(), E> {
        self.visit_str("")
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        put_bytes(self.out, self.tag, text.as_bytes());
        Ok(())
    }
}

/// The value of a struct's field, if it has one; returns whether it had.
struct Present<'a> {
    out: &'a mut Vec<u8>,
    field: &'a Field,
}

impl<'de> DeserializeSeed<'de> for Present<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<bool, D::Error> {
        value.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for Present<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the value of {}", self.field.name)
    }

    fn visit_none<E>(self) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_some<D: Deserializer<'de>>(self, value: D) -> Result<bool, D::Error> {
        let Self { out, field } = self;
        let (tag, schema) = (field.tag, &*field.schema);
        match &schema.shape {
            Shape::List(list) if !list.wrapped => value.deserialize_any(Items {
                out,
                tag,
                item: &list.item,
            })?,
            Shape::Map(map) => value.deserialize_any(Entries {
                out,
                tag,
                value: &map.value,
            })?,
            _ => Single { out, tag, schema }.deserialize(value)?,
        }
        Ok(true)
    }
}

/// What a field is that has no value.
fn absent<E: serde::de::Error>(out: &mut Vec<u8>, field: &Field) -> Result<(), E> {
    let (tag, schema) = (field.tag, &*field.schema);
    match &schema.shape {
        Shape::Bytes | Shape::List(_) | Shape::Map(_) => Ok(()),
        _ if field.pointer => Ok(()),
        Shape::Boolean | Shape::Int32 | Shape::Int64 => {
            put_varint(out, tag, 0);
            Ok(())
        }
        _ => Single { out, tag, schema }.deserialize(UnitDeserializer::new()),
    }
}

/// The fields of a struct.
struct Fields<'a> {
    out: &'a mut Vec<u8>,
    structure: &'a Struct,
}

/// The messages within a struct's own in which some of its fields stand, by the tags that lead there.
type Inlined<'a> = BTreeMap<&'a [u32], Vec<u8>>;

impl<'a> Fields<'a> {
    fn place<'p>(&'p mut self, inlined: &'p mut Inlined<'a>, field: &'a Field) -> &'p mut Vec<u8> {
        match field.via {
            [] => self.out,
            via => inlined.entry(via).or_default(),
        }
    }

    /// Those that were not there, and the messages within.
    fn finish<E: serde::de::Error>(
        mut self,
        mut inlined: Inlined<'a>,
        seen: &[bool],
    ) -> Result<(), E> {
        let fields = self.structure.fields.iter().zip(seen);
        for (field, _) in fields.filter(|(field, seen)| field.tag != 0 && !**seen) {
            absent(self.place(&mut inlined, field), field)?;
        }
        // The last one is never around another one.
        while let Some((via, message)) = inlined.pop_last() {
            match via {
                [] => {}
                [tag] => put_bytes(self.out, *tag, &message),
                [around @ .., tag] => {
                    put_bytes(inlined.entry(around).or_default(), *tag, &message);
                }
            }
        }
        Ok(())
    }
}

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_unit<E: serde::de::Error>(self) -> Result<(), E> {
        let seen = vec![false; self.structure.fields.len()];
        self.finish(Inlined::new(), &seen)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        let structure = self.structure;
        let mut inlined = Inlined::new();
        let mut seen = vec![false; structure.fields.len()];
        while let Some(index) = map.next_key_seed(Name(structure))? {
            let field = index.map(|index| (index, &structure.fields[index]));
            match field.filter(|(_, field)| field.tag != 0) {
                Some((index, field)) => {
                    let out = self.place(&mut inlined, field);
                    seen[index] = map.next_value_seed(Present { out, field })?;
                }
                None => drop(map.next_value::<IgnoredAny>()?),
            }
        }
        self.finish(inlined, &seen)
    }
}

/// Finds the field that a key names.
struct Name<'a>(&'a Struct);

impl<'de> DeserializeSeed<'de> for Name<'_> {
    type Value = Option<usize>;

    fn deserialize<D: Deserializer<'de>>(self, key: D) -> Result<Option<usize>, D::Error> {
        key.deserialize_str(self)
    }
}

impl Visitor<'_> for Name<'_> {
    type Value = Option<usize>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_str<E>(self, name: &str) -> Result<Option<usize>, E> {
        Ok(self.0.position(name))
    }
}

/// The items of a list, all under one tag.
struct Items<'a> {
    out: &'a mut Vec<u8>,
    tag: u32,
    item: &'a Schema,
}

impl<'de> Visitor<'de> for Items<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let (tag, schema) = (self.tag, self.item);
        let mut next = || {
            let out = &mut *self.out;
            items.next_element_seed(Single { out, tag, schema })
        };
        while next()?.is_some() {}
        Ok(())
    }
}

/// The entries of a map: messages of a key and a value, all under one tag.
struct Entries<'a> {
    out: &'a mut Vec<u8>,
    tag: u32,
    value: &'a Schema,
}

impl<'de> Visitor<'de> for Entries<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let schema = self.value;
        while let Some(key) = map.next_key::<String>()? {
            put_message(self.out, self.tag, |out| {
                put_bytes(out, 1, key.as_bytes());
                map.next_value_seed(Single {
                    out,
                    tag: 2,
                    schema,
                })
            })?;
        }
        Ok(())
    }
}

/// The content of a message whose form has nothing to do with that of its JSON.
fn special(out: &mut Vec<u8>, shape: &Shape, value: &Value) -> Result<(), serde_json::Error> {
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
        Shape::SchemaOr(inner, or) => schema_or(out, inner, *or, value)?,
        _ => {}
    }
    Ok(())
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

fn schema_or(
    out: &mut Vec<u8>,
    schema: &Schema,
    or: Or,
    value: &Value,
) -> Result<(), serde_json::Error> {
    let single =
        |out: &mut Vec<u8>, tag, value: &Value| Single { out, tag, schema }.deserialize(value);
    match (value, or) {
        (Value::Bool(allows), _) => put_varint(out, 1, u64::from(*allows)),
        (Value::Object(_), Or::Bool) => {
            put_varint(out, 1, 1);
            single(out, 2, value)?;
        }
        (Value::Object(_), _) => single(out, 1, value)?,
        (Value::Array(items), Or::Strings) => {
            for item in items {
                put_bytes(out, 2, item.as_str().unwrap_or_default().as_bytes());
            }
        }
        (Value::Array(items), _) => {
            for item in items {
                single(out, 2, item)?;
            }
        }
        _ => {}
    }
    Ok(())
}
