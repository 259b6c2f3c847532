//! Encodes OpenAPI documents as the gnostic project's protobuf messages, which client-go reads.
//!
//! A document is walked once, guided by tables of the messages. Members that a table omits are dropped, except
//! extensions (`x-…`), which are encoded as text.

use sampan_api::protobuf::wire::{put_bytes, put_double, put_length, put_varint};
use serde_json::Value;

use super::Flavor;
use super::blocks::Blocks;

/// How a value is written.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Text,
    Flag,
    Number,
    Double,
    /// Anything, as text.
    Any,
    One(&'static Message),
    /// A repeated field.
    Many(&'static Kind),
}

pub(super) enum Message {
    /// The names, field numbers and kinds of the members, and the field number for extensions (0 if none).
    Members(&'static [(&'static str, u32, Kind)], u32),
    /// A list, or a single value treated as a list of one.
    List(Kind),
    /// A name and a value for each member.
    Map(Kind),
    /// Like `Map`, under the given field number.
    Named(u32, Kind),
    /// Field 2 if the object has this member, else field 1.
    Either(&'static str, Kind, Kind),
    /// A field selected by the string value of this member.
    ByText(&'static str, &'static [(&'static str, u32, Kind)]),
    /// Field 1 for an object, field 2 for a flag.
    OrFlag(Kind),
    /// A number, a flag or a text.
    Scalar,
}

use Kind::{Any, Double, Flag, Many, Number, One, Text};
use Message::{ByText, Either, List, Map, Members, Named, OrFlag, Scalar};

/// Writes a value as a field.
pub(super) fn put(out: &mut Vec<u8>, number: u32, kind: Kind, value: &Value) {
    match kind {
        Text => {
            if let Some(text) = value.as_str().filter(|text| !text.is_empty()) {
                put_bytes(out, number, text.as_bytes());
            }
        }
        Flag => {
            if value == &Value::Bool(true) {
                put_varint(out, number, 1);
            }
        }
        Number => {
            let whole = value.as_i64().filter(|number| *number != 0);
            if let Some(whole) = whole {
                put_varint(out, number, whole.cast_unsigned());
            }
        }
        Double => {
            if let Some(value) = value.as_f64().filter(|value| *value != 0.0) {
                put_double(out, number, value);
            }
        }
        Any => {
            let mut inner = Vec::new();
            put_bytes(&mut inner, 2, value.to_string().as_bytes());
            put_bytes(out, number, &inner);
        }
        One(message) => put_bytes(out, number, &encode(message, value)),
        Many(kind) => {
            for one in value.as_array().into_iter().flatten() {
                put(out, number, *kind, one);
            }
        }
    }
}

/// Writes a member of a map.
pub(super) fn put_named(out: &mut Vec<u8>, number: u32, kind: Kind, name: &str, value: &Value) {
    let mut inner = Vec::new();
    put_bytes(&mut inner, 1, name.as_bytes());
    put(&mut inner, 2, kind, value);
    put_bytes(out, number, &inner);
}

fn encode(message: &Message, value: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    let members = || value.as_object().into_iter().flatten();
    match message {
        Members(fields, extensions) => {
            for (name, value) in members() {
                if let Some((_, number, kind)) = fields.iter().find(|(known, ..)| known == name) {
                    put(&mut out, *number, *kind, value);
                } else if *extensions > 0 && name.starts_with("x-") {
                    put_named(&mut out, *extensions, Any, name, value);
                }
            }
        }
        List(kind) => match value {
            Value::Array(all) => all.iter().for_each(|one| put(&mut out, 1, *kind, one)),
            value => put(&mut out, 1, *kind, value),
        },
        Map(kind) => members().for_each(|(name, value)| put_named(&mut out, 1, *kind, name, value)),
        Named(number, kind) => {
            members().for_each(|(name, value)| put_named(&mut out, *number, *kind, name, value));
        }
        Either(key, with, without) => match value.get(key) {
            Some(_) => put(&mut out, 2, *with, value),
            None => put(&mut out, 1, *without, value),
        },
        ByText(key, choices) => {
            let text = value[*key].as_str().unwrap_or_default();
            if let Some((_, number, kind)) = choices.iter().find(|(known, ..)| *known == text) {
                put(&mut out, *number, *kind, value);
            }
        }
        OrFlag(kind) if value.is_object() => put(&mut out, 1, *kind, value),
        OrFlag(_) => put(&mut out, 2, Flag, value),
        Scalar => match value {
            Value::Number(_) => put(&mut out, 1, Double, value),
            Value::Bool(_) => put(&mut out, 2, Flag, value),
            value => put(&mut out, 3, Text, value),
        },
    }
    out
}

/// The whole document, from its head and its encoded paths and types.
pub(super) fn document(flavor: Flavor, head: &Value, paths: Blocks, types: Blocks) -> Blocks {
    let mut out = Blocks::default();
    match flavor {
        Flavor::V2 => {
            out.write(&encode(&v2::DOCUMENT, head));
            put_blocks(&mut out, 8, paths);
            put_blocks(&mut out, 9, types);
        }
        Flavor::V3 => {
            out.write(&encode(&v3::DOCUMENT, head));
            put_blocks(&mut out, 4, paths);
            let mut components = Blocks::default();
            components.write(&encode(&v3::COMPONENTS, &head["components"]));
            put_blocks(&mut components, 1, types);
            put_blocks(&mut out, 5, components);
        }
    }
    out
}

/// Writes an encoded message as a field.
fn put_blocks(out: &mut Blocks, number: u32, message: Blocks) {
    let mut prefix = Vec::new();
    put_length(&mut prefix, number, message.len());
    out.write(&prefix);
    out.append(message);
}

/// The field number and kind of a path entry.
pub(super) fn path(flavor: Flavor) -> (u32, Kind) {
    match flavor {
        Flavor::V2 => (2, One(&v2::PATH)),
        Flavor::V3 => (1, One(&v3::PATH)),
    }
}

/// The field number and kind of a type definition.
pub(super) fn definition(flavor: Flavor) -> (u32, Kind) {
    match flavor {
        Flavor::V2 => (1, One(&v2::SCHEMA)),
        Flavor::V3 => (1, One(&v3::SCHEMA_OR_REFERENCE)),
    }
}

#[rustfmt::skip]
mod v2 {
    use super::*;

    pub(super) static DOCUMENT: Message = Members(&[("swagger", 1, Text), ("info", 2, One(&INFO)), ("host", 3, Text), ("basePath", 4, Text),
        ("schemes", 5, Many(&Text)), ("consumes", 6, Many(&Text)), ("produces", 7, Many(&Text)), ("parameters", 10, One(&PARAMETERS)),
        ("security", 12, Many(&One(&SECURITY))), ("securityDefinitions", 13, One(&SCHEMES))], 16);
    static INFO: Message = Members(&[("title", 1, Text), ("version", 2, Text), ("description", 3, Text)], 7);
    static PARAMETERS: Message = Map(One(&PARAMETER));
    static SECURITY: Message = Map(One(&TEXTS));
    static TEXTS: Message = List(Text);
    static SCHEMES: Message = Map(One(&SCHEME));
    static SCHEME: Message = ByText("type", &[("basic", 1, One(&BASIC)), ("apiKey", 2, One(&API_KEY))]);
    static BASIC: Message = Members(&[("type", 1, Text), ("description", 2, Text)], 3);
    static API_KEY: Message = Members(&[("type", 1, Text), ("name", 2, Text), ("in", 3, Text), ("description", 4, Text)], 5);

    pub(super) static PATH: Message = Members(&[("$ref", 1, Text), ("get", 2, One(&OPERATION)), ("put", 3, One(&OPERATION)),
        ("post", 4, One(&OPERATION)), ("delete", 5, One(&OPERATION)), ("options", 6, One(&OPERATION)), ("head", 7, One(&OPERATION)),
        ("patch", 8, One(&OPERATION)), ("parameters", 9, Many(&One(&PARAMETER_OR_REFERENCE)))], 10);
    static OPERATION: Message = Members(&[("tags", 1, Many(&Text)), ("summary", 2, Text), ("description", 3, Text), ("operationId", 5, Text),
        ("produces", 6, Many(&Text)), ("consumes", 7, Many(&Text)), ("parameters", 8, Many(&One(&PARAMETER_OR_REFERENCE))),
        ("responses", 9, One(&RESPONSES)), ("schemes", 10, Many(&Text)), ("deprecated", 11, Flag)], 13);
    static PARAMETER_OR_REFERENCE: Message = Either("$ref", One(&REFERENCE), One(&PARAMETER));
    static REFERENCE: Message = Members(&[("$ref", 1, Text), ("description", 2, Text)], 0);
    static PARAMETER: Message = Either("type", One(&NO_BODY), One(&BODY));
    static BODY: Message = Members(&[("description", 1, Text), ("name", 2, Text), ("in", 3, Text), ("required", 4, Flag),
        ("schema", 5, One(&SCHEMA))], 6);
    static NO_BODY: Message = ByText("in", &[("header", 1, One(&OTHER)), ("formData", 2, One(&QUERY)), ("query", 3, One(&QUERY)),
        ("path", 4, One(&OTHER))]);
    static QUERY: Message = Members(&[("required", 1, Flag), ("in", 2, Text), ("description", 3, Text), ("name", 4, Text),
        ("allowEmptyValue", 5, Flag), ("type", 6, Text), ("format", 7, Text), ("uniqueItems", 20, Flag)], 23);
    static OTHER: Message = Members(&[("required", 1, Flag), ("in", 2, Text), ("description", 3, Text), ("name", 4, Text),
        ("type", 5, Text), ("format", 6, Text), ("uniqueItems", 19, Flag)], 22);
    static RESPONSES: Message = Named(1, One(&RESPONSE_OR_REFERENCE));
    static RESPONSE_OR_REFERENCE: Message = Either("$ref", One(&REFERENCE), One(&RESPONSE));
    static RESPONSE: Message = Members(&[("description", 1, Text), ("schema", 2, One(&SCHEMA_ITEM))], 5);
    static SCHEMA_ITEM: Message = OrFlag(One(&SCHEMA));

    pub(super) static SCHEMA: Message = Members(&[("$ref", 1, Text), ("format", 2, Text), ("title", 3, Text), ("description", 4, Text),
        ("default", 5, Any), ("multipleOf", 6, Double), ("maximum", 7, Double), ("exclusiveMaximum", 8, Flag), ("minimum", 9, Double),
        ("exclusiveMinimum", 10, Flag), ("maxLength", 11, Number), ("minLength", 12, Number), ("pattern", 13, Text), ("maxItems", 14, Number),
        ("minItems", 15, Number), ("uniqueItems", 16, Flag), ("maxProperties", 17, Number), ("minProperties", 18, Number),
        ("required", 19, Many(&Text)), ("enum", 20, Many(&Any)), ("additionalProperties", 21, One(&ADDITIONAL)), ("type", 22, One(&TEXTS)),
        ("items", 23, One(&ITEMS)), ("allOf", 24, Many(&One(&SCHEMA))), ("properties", 25, One(&PROPERTIES)), ("readOnly", 27, Flag),
        ("example", 30, Any)], 31);
    static ADDITIONAL: Message = OrFlag(One(&SCHEMA));
    static ITEMS: Message = List(One(&SCHEMA));
    static PROPERTIES: Message = Map(One(&SCHEMA));
}

#[rustfmt::skip]
mod v3 {
    use super::*;

    pub(super) static DOCUMENT: Message = Members(&[("openapi", 1, Text), ("info", 2, One(&INFO)), ("security", 6, Many(&One(&SECURITY)))], 9);
    static INFO: Message = Members(&[("title", 1, Text), ("description", 2, Text), ("version", 6, Text)], 7);
    static SECURITY: Message = Map(One(&TEXTS));
    static TEXTS: Message = List(Text);
    pub(super) static COMPONENTS: Message = Members(&[("securitySchemes", 7, One(&SCHEMES))], 10);
    static SCHEMES: Message = Map(One(&SCHEME_OR_REFERENCE));
    static SCHEME_OR_REFERENCE: Message = Either("$ref", One(&REFERENCE), One(&SCHEME));
    static SCHEME: Message = Members(&[("type", 1, Text), ("description", 2, Text), ("name", 3, Text), ("in", 4, Text), ("scheme", 5, Text)], 9);
    static REFERENCE: Message = Members(&[("$ref", 1, Text), ("summary", 2, Text), ("description", 3, Text)], 0);

    pub(super) static PATH: Message = Members(&[("$ref", 1, Text), ("get", 4, One(&OPERATION)), ("put", 5, One(&OPERATION)),
        ("post", 6, One(&OPERATION)), ("delete", 7, One(&OPERATION)), ("options", 8, One(&OPERATION)), ("head", 9, One(&OPERATION)),
        ("patch", 10, One(&OPERATION)), ("parameters", 13, Many(&One(&PARAMETER_OR_REFERENCE)))], 14);
    static OPERATION: Message = Members(&[("tags", 1, Many(&Text)), ("summary", 2, Text), ("description", 3, Text), ("operationId", 5, Text),
        ("parameters", 6, Many(&One(&PARAMETER_OR_REFERENCE))), ("requestBody", 7, One(&BODY_OR_REFERENCE)), ("responses", 8, One(&RESPONSES)),
        ("deprecated", 10, Flag)], 13);
    static PARAMETER_OR_REFERENCE: Message = Either("$ref", One(&REFERENCE), One(&PARAMETER));
    static PARAMETER: Message = Members(&[("name", 1, Text), ("in", 2, Text), ("description", 3, Text), ("required", 4, Flag),
        ("schema", 10, One(&SCHEMA_OR_REFERENCE))], 14);
    static BODY_OR_REFERENCE: Message = Either("$ref", One(&REFERENCE), One(&BODY));
    static BODY: Message = Members(&[("description", 1, Text), ("content", 2, One(&CONTENTS)), ("required", 3, Flag)], 4);
    static CONTENTS: Message = Map(One(&CONTENT));
    static CONTENT: Message = Members(&[("schema", 1, One(&SCHEMA_OR_REFERENCE))], 5);
    static RESPONSES: Message = Named(2, One(&RESPONSE_OR_REFERENCE));
    static RESPONSE_OR_REFERENCE: Message = Either("$ref", One(&REFERENCE), One(&RESPONSE));
    static RESPONSE: Message = Members(&[("description", 1, Text), ("content", 3, One(&CONTENTS))], 5);

    pub(super) static SCHEMA_OR_REFERENCE: Message = Either("$ref", One(&REFERENCE), One(&SCHEMA));
    static SCHEMA: Message = Members(&[("nullable", 1, Flag), ("readOnly", 3, Flag), ("writeOnly", 4, Flag), ("example", 7, Any),
        ("deprecated", 8, Flag), ("title", 9, Text), ("multipleOf", 10, Double), ("maximum", 11, Double), ("exclusiveMaximum", 12, Flag),
        ("minimum", 13, Double), ("exclusiveMinimum", 14, Flag), ("maxLength", 15, Number), ("minLength", 16, Number), ("pattern", 17, Text),
        ("maxItems", 18, Number), ("minItems", 19, Number), ("uniqueItems", 20, Flag), ("maxProperties", 21, Number), ("minProperties", 22, Number),
        ("required", 23, Many(&Text)), ("enum", 24, Many(&Any)), ("type", 25, Text), ("allOf", 26, Many(&One(&SCHEMA_OR_REFERENCE))),
        ("oneOf", 27, Many(&One(&SCHEMA_OR_REFERENCE))), ("anyOf", 28, Many(&One(&SCHEMA_OR_REFERENCE))), ("not", 29, One(&SCHEMA)),
        ("items", 30, One(&ITEMS)), ("properties", 31, One(&PROPERTIES)), ("additionalProperties", 32, One(&ADDITIONAL)),
        ("default", 33, One(&SCALAR)), ("description", 34, Text), ("format", 35, Text)], 36);
    static ITEMS: Message = List(One(&SCHEMA_OR_REFERENCE));
    static PROPERTIES: Message = Map(One(&SCHEMA_OR_REFERENCE));
    static ADDITIONAL: Message = OrFlag(One(&SCHEMA_OR_REFERENCE));
    static SCALAR: Message = Scalar;
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    /// As `protoc --decode` of upstream's definition shows the same document.
    #[test]
    fn fields_are_where_gnostic_has_them() {
        let schema = json!({"type": "object", "description": "d", "properties": {"a": {"$ref": "#/b"}}, "x-k": [1]});
        let mut out = Vec::new();
        let (number, kind) = definition(Flavor::V2);
        put_named(&mut out, number, kind, "T", &schema);
        let a = [b"\x0a\x01a".as_slice(), b"\x12\x05\x0a\x03#/b"].concat();
        let properties = [&[0x0a, u8::try_from(a.len()).unwrap()][..], &a].concat();
        let inner = [
            b"\x22\x01d".as_slice(),
            &[0xca, 0x01, u8::try_from(properties.len()).unwrap()],
            &properties,
            b"\xb2\x01\x08\x0a\x06object",
            b"\xfa\x01\x0c\x0a\x03x-k\x12\x05\x12\x03[1]",
        ]
        .concat();
        let named = [
            b"\x0a\x01T\x12".as_slice(),
            &[u8::try_from(inner.len()).unwrap()],
            &inner,
        ]
        .concat();
        let expected = [&[0x0a, u8::try_from(named.len()).unwrap()][..], &named].concat();
        assert_eq!(out, expected);
    }
}
