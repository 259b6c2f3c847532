//! Converts a CRD's schema to the representation that server-side apply uses.

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::Value;

use super::node::SchemaNode;
use crate::resource::Name;
use crate::schema::{
    self, Field, FieldDefault, List, ListKind, Map, Schema, SchemaRef, Shape, Slice, Struct,
};

/// The nodes converted so far: what the source shares, the result shares too.
type Converted = HashMap<SchemaNode, SchemaRef>;

/// The schema of the root object; `None` if it preserves all fields.
pub fn of_root(schema: &SchemaNode) -> Option<SchemaRef> {
    if !schema.declares_properties() && schema.boolean("x-kubernetes-preserve-unknown-fields") {
        return None;
    }
    let structure = structure(schema, true, &mut Converted::new());
    Some(shared(Shape::Struct(structure), false))
}

fn shared(shape: Shape, nullable: bool) -> SchemaRef {
    SchemaRef::Shared(Arc::new(Schema {
        name: Name::Borrowed(""),
        shape,
        nullable,
    }))
}

fn of(schema: &SchemaNode, converted: &mut Converted) -> SchemaRef {
    if let Some(known) = converted.get(schema) {
        return known.clone();
    }

    let nullable = schema.boolean("nullable");
    let shape = if schema.boolean("x-kubernetes-int-or-string") {
        Shape::IntOrString
    } else {
        match schema.text("type") {
            "string" => Shape::String,
            "integer" => Shape::Int64,
            "number" => Shape::Double,
            "boolean" => Shape::Boolean,
            "array" => Shape::List(list(schema, converted)),
            "object" => object(schema, converted),
            _ => Shape::Any,
        }
    };
    let result = shared(shape, nullable);
    converted.insert(schema.clone(), result.clone());
    result
}

fn is_atomic(schema: &SchemaNode) -> bool {
    schema.text("x-kubernetes-map-type") == "atomic"
}

fn object(schema: &SchemaNode, converted: &mut Converted) -> Shape {
    if let Some(additional) = schema.additional()
        && !schema.declares_properties()
    {
        return Shape::Map(Map {
            value: of(additional, converted),
            atomic: is_atomic(schema),
        });
    }
    Shape::Struct(structure(
        schema,
        schema.boolean("x-kubernetes-embedded-resource"),
        converted,
    ))
}

fn structure(schema: &SchemaNode, embedded: bool, converted: &mut Converted) -> Struct {
    let required = schema.list("required");
    let mut fields: Vec<Field> = schema
        .properties()
        .iter()
        .filter(|(name, _)| {
            !(embedded && ["apiVersion", "kind", "metadata"].contains(&name.as_str()))
        })
        .map(|(name, property)| Field {
            required: required.iter().any(|one| one == name),
            ..field(name, of(property, converted), property.keyword("default"))
        })
        .collect();
    if embedded {
        let metadata = schema::by_name("io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta");
        let metadata = metadata.map_or_else(|| shared(Shape::Any, false), SchemaRef::Static);
        fields.push(field("apiVersion", shared(Shape::String, false), None));
        fields.push(field("kind", shared(Shape::String, false), None));
        fields.push(field("metadata", metadata, None));
    }
    fields.sort_by(|a, b| a.name.cmp(&b.name));
    fields.shrink_to_fit();
    Struct {
        fields: Slice::Owned(fields),
        atomic: is_atomic(schema),
        union: None,
        preserve_unknown: schema.boolean("x-kubernetes-preserve-unknown-fields")
            || schema.boolean("additionalProperties"),
        additional: schema
            .additional()
            .map(|additional| of(additional, converted)),
        embedded,
    }
}

fn field(name: &str, schema: SchemaRef, default: Option<&Value>) -> Field {
    Field {
        name: Name::Owned(name.to_owned()),
        schema,
        required: false,
        pointer: true,
        always: false,
        default: default.map_or(FieldDefault::Text(None), |value| {
            FieldDefault::Value(value.clone())
        }),
        retain_keys: false,
        replace: false,
        tag: 0,
        via: &[],
    }
}

fn list(schema: &SchemaNode, converted: &mut Converted) -> List {
    let keys = schema.list("x-kubernetes-list-map-keys").iter();
    let keys = keys
        .filter_map(|key| Some(Name::Owned(key.as_str()?.to_owned())))
        .collect();
    List {
        item: of(schema.items(), converted),
        kind: match schema.text("x-kubernetes-list-type") {
            "set" => ListKind::Set,
            "map" => ListKind::Map,
            _ => ListKind::Atomic,
        },
        keys: Slice::Owned(keys),
        merge: None,
        wrapped: false,
    }
}
