//! Types as OpenAPI schemas.

use std::collections::BTreeSet;

use sampan_api::registry::ServedVersion;
use sampan_api::schema::{self, Field, List, ListKind, Or, Schema, Shape, Struct};
use sampan_api::{ResourceDef, resource};
use serde_json::{Map, Value, json};

use super::descriptions::Descriptions;
use super::document::{DocumentFormat, Section};
use super::{Flavor, custom};

const GVK: &str = "x-kubernetes-group-version-kind";
const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
/// Kinds of `meta/v1` that every version of every group has.
const IN_ALL: &[&str] = &["DeleteOptions", "WatchEvent"];
const EXTENSIONS: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1";

/// The type definitions that a document references, each written on first use.
pub(super) struct Definitions {
    flavor: Flavor,
    texts: Descriptions,
    /// The types already started, which breaks reference cycles.
    begun: BTreeSet<String>,
    out: Section,
    /// Versions in the document: some types belong to all of them.
    versions: Vec<(String, String)>,
}

impl Definitions {
    pub(super) fn new(
        flavor: Flavor,
        form: DocumentFormat,
        versions: Vec<(String, String)>,
    ) -> Self {
        Self {
            flavor,
            texts: Descriptions::unpack(),
            begun: BTreeSet::new(),
            out: Section::of_types(flavor, form),
            versions,
        }
    }

    pub(super) fn flavor(&self) -> Flavor {
        self.flavor
    }

    pub(super) fn finish(self) -> Section {
        self.out
    }

    /// The definition name of a resource's kind. Writes the kind and its list on first use.
    pub(super) fn kind_name(
        &mut self,
        row: &ResourceDef,
        served: &ServedVersion,
    ) -> Option<String> {
        let name = match row.is_custom() {
            true => self.custom_kind(row, served),
            false => self.builtin_kind(&served.group, &served.version, &row.kind)?,
        };
        if row.allows(resource::Verb::List) && self.begun.insert(format!("{name}List")) {
            let list = self.list_definition(row, served, &name);
            self.out.add(&format!("{name}List"), &list);
        }
        Some(name)
    }

    pub(super) fn builtin_kind(
        &mut self,
        group: &str,
        version: &str,
        kind: &str,
    ) -> Option<String> {
        let schema = schema::of_kind(group, version, kind)?;
        self.named(schema);
        Some(schema.name.to_string())
    }

    /// `com.example.v1.Thing` for `things.example.com`.
    fn custom_kind(&mut self, row: &ResourceDef, served: &ServedVersion) -> String {
        let mut parts: Vec<&str> = served.group.split('.').collect();
        parts.reverse();
        let name = format!("{}.{}.{}", parts.join("."), served.version, row.kind);
        if !self.begun.insert(name.clone()) {
            return name;
        }
        let version = row
            .custom
            .as_ref()
            .and_then(|custom| custom.of(&served.version));
        let common = self.common();
        let raw = version.map_or(Value::Null, |version| version.schema.to_json());
        let mut definition = custom::root(raw, &common, self.flavor);
        definition[GVK] =
            json!([{"group": served.group, "kind": row.kind, "version": served.version}]);
        self.out.add(&name, &definition);
        name
    }

    /// The fields common to all objects, described as in any built-in kind.
    fn common(&mut self) -> Map<String, Value> {
        let metadata = self.meta("ObjectMeta");
        let texts = self.texts.of("io.k8s.api.core.v1.Pod");
        let text = |name: &str| texts.field(name).unwrap_or_default();
        let plain = |name: &str| json!({"type": "string", "description": text(name)});
        let metadata = described(self.flavor, metadata, texts.field("metadata"));
        let fields = [
            ("apiVersion", plain("apiVersion")),
            ("kind", plain("kind")),
            ("metadata", metadata),
        ];
        let fields = fields.into_iter();
        fields
            .map(|(name, field)| (name.to_owned(), field))
            .collect()
    }

    fn list_definition(&mut self, row: &ResourceDef, served: &ServedVersion, item: &str) -> Value {
        let mut properties = self.common();
        let metadata = self.meta("ListMeta");
        let text = "What belongs to the list itself, such as how to continue it.".to_owned();
        let mut metadata = described(self.flavor, metadata, Some(text));
        if self.flavor == Flavor::V3 {
            metadata["default"] = json!({});
        }
        properties.insert("metadata".to_owned(), metadata);
        let items = json!({
            "type": "array",
            "description": format!("List of {}.", row.plural),
            "items": self.reference(item),
        });
        properties.insert("items".to_owned(), items);
        json!({
            "type": "object",
            "description": format!("{} is a list of {}.", row.list_kind, row.kind),
            "required": ["items"],
            "properties": properties,
            GVK: [{"group": served.group, "kind": row.list_kind, "version": served.version}],
        })
    }

    /// A reference to a type of `meta/v1`.
    pub(super) fn meta(&mut self, kind: &str) -> Value {
        // Patch has no schema, only a name.
        if kind == "Patch" {
            return self.scalar(format!("{META}.Patch"), json!({"type": "object"}));
        }
        self.named_type(&format!("{META}.{kind}"))
    }

    /// A reference to a built-in type.
    pub(super) fn named_type(&mut self, name: &str) -> Value {
        match schema::by_name(name) {
            Some(schema) => {
                self.named(schema);
                self.reference(name)
            }
            None => json!({"type": "object"}),
        }
    }

    pub(super) fn reference(&self, name: &str) -> Value {
        match self.flavor {
            Flavor::V2 => json!({"$ref": format!("#/definitions/{name}")}),
            Flavor::V3 => json!({"$ref": format!("#/components/schemas/{name}")}),
        }
    }

    /// Writes a named type once.
    fn named(&mut self, schema: &Schema) {
        let name = schema.name.to_string();
        if !self.begun.insert(name.clone()) {
            return;
        }
        let mut definition = self.inline(schema);
        if let Some(text) = self.texts.of(&name).own() {
            definition["description"] = text.into();
        }
        let kinds = self.kinds(&name);
        if !kinds.is_empty() {
            definition[GVK] = kinds.into();
        }
        self.out.add(&name, &definition);
    }

    /// The `x-kubernetes-group-version-kind` entries of a type.
    fn kinds(&self, name: &str) -> Vec<Value> {
        let short = name.rsplit('.').next().unwrap_or_default();
        let everywhere = name.starts_with(META) && IN_ALL.contains(&short);
        match schema::kind_of(name) {
            Some((group, version, kind)) => {
                vec![json!({"group": group, "version": version, "kind": kind})]
            }
            None if everywhere => self
                .versions
                .iter()
                .map(|(group, version)| json!({"group": group, "version": version, "kind": short}))
                .collect(),
            None => Vec::new(),
        }
    }

    /// Adds a type from an extension API server, unless a type of that name exists.
    pub(super) fn add_foreign(&mut self, name: &str, definition: &Value) {
        if self.begun.insert(name.to_owned()) {
            self.out.add(name, definition);
        }
    }

    /// A reference to a type that has a name without a table of fields.
    fn scalar(&mut self, name: String, mut definition: Value) -> Value {
        if self.begun.insert(name.clone()) {
            if let Some(text) = self.texts.of(&name).own() {
                definition["description"] = text.into();
            }
            self.out.add(&name, &definition);
        }
        self.reference(&name)
    }

    /// The schema for a field or element of this type: a reference or an inline schema.
    fn use_of(&mut self, schema: &Schema) -> Value {
        let v2 = self.flavor == Flavor::V2;
        match &schema.shape {
            Shape::Struct(_) if !schema.name.is_empty() => {
                self.named(schema);
                self.reference(&schema.name)
            }
            Shape::Time => self.scalar(
                format!("{META}.Time"),
                json!({"type": "string", "format": "date-time"}),
            ),
            Shape::MicroTime => self.scalar(
                format!("{META}.MicroTime"),
                json!({"type": "string", "format": "date-time"}),
            ),
            Shape::Duration => {
                self.scalar(format!("{META}.Duration"), json!({"type": "string"}))
            }
            Shape::Quantity => self.scalar(
                "io.k8s.apimachinery.pkg.api.resource.Quantity".to_owned(),
                if v2 {
                    json!({"type": "string"})
                } else {
                    json!({"oneOf": [{"type": "string"}, {"type": "number"}]})
                },
            ),
            Shape::IntOrString => self.scalar(
                "io.k8s.apimachinery.pkg.util.intstr.IntOrString".to_owned(),
                if v2 {
                    json!({"type": "string", "format": "int-or-string"})
                } else {
                    json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]})
                },
            ),
            Shape::Raw => self.scalar(
                "io.k8s.apimachinery.pkg.runtime.RawExtension".to_owned(),
                json!({"type": "object"}),
            ),
            Shape::Fields => {
                self.scalar(format!("{META}.FieldsV1"), json!({"type": "object"}))
            }
            Shape::Json => self.scalar(format!("{EXTENSIONS}.JSON"), json!({})),
            Shape::SchemaOr(_, or) => {
                let kind = match or {
                    Or::Bool => "Bool",
                    Or::Array => "Array",
                    Or::Strings => "StringArray",
                };
                self.scalar(format!("{EXTENSIONS}.JSONSchemaPropsOr{kind}"), json!({}))
            }
            _ => self.inline(schema),
        }
    }

    /// The type's inline schema.
    fn inline(&mut self, schema: &Schema) -> Value {
        match &schema.shape {
            Shape::String => json!({"type": "string"}),
            Shape::Bytes => json!({"type": "string", "format": "byte"}),
            Shape::Boolean => json!({"type": "boolean"}),
            Shape::Int32 => json!({"type": "integer", "format": "int32"}),
            Shape::Int64 => json!({"type": "integer", "format": "int64"}),
            Shape::Double => json!({"type": "number", "format": "double"}),
            Shape::Map(map) => {
                let mut value = self.use_of(&map.value);
                if let Some(value) = value.as_object_mut() {
                    // Lists that are map values have no list type.
                    value.remove("x-kubernetes-list-type");
                }
                let mut out = json!({"type": "object", "additionalProperties": value});
                if map.atomic {
                    out["x-kubernetes-map-type"] = "atomic".into();
                }
                out
            }
            Shape::List(list) => self.list(list),
            Shape::Struct(structure) => self.structure(&schema.name, structure),
            Shape::Any => json!({}),
            _ => self.use_of(schema),
        }
    }

    fn list(&mut self, list: &List) -> Value {
        let items = self.use_of(&list.item);
        let mut out = json!({"type": "array", "items": items});
        out["x-kubernetes-list-type"] = match list.kind {
            ListKind::Atomic => "atomic",
            ListKind::Set => "set",
            ListKind::Map => "map",
        }
        .into();
        if !list.keys.is_empty() {
            out["x-kubernetes-list-map-keys"] = list
                .keys
                .iter()
                .map(|key| Value::from(key.as_ref()))
                .collect();
        }
        if let Some(key) = list.merge {
            out["x-kubernetes-patch-strategy"] = "merge".into();
            if !key.is_empty() {
                out["x-kubernetes-patch-merge-key"] = key.into();
            }
        }
        out
    }

    fn structure(&mut self, name: &str, structure: &Struct) -> Value {
        let mut out = Map::new();
        out.insert("type".to_owned(), "object".into());
        let mut properties = Map::new();
        let mut required: Vec<Value> = Vec::new();
        for field in structure.fields.iter() {
            let mut property = self.property(field);
            let mut text = self.texts.of(name).field(&field.name);
            let values = schema::values_of(name, &field.name);
            if !values.is_empty() {
                limit(&mut property, values);
                text = Some(text.unwrap_or_default() + &listed(values));
            }
            let mut property = described(self.flavor, property, text);
            if is_granular(&field.schema) {
                property["x-kubernetes-map-type"] = "granular".into();
            }
            properties.insert(field.name.to_string(), property);
            if field.required {
                required.push(field.name.as_ref().into());
            }
        }
        if !properties.is_empty() {
            out.insert("properties".to_owned(), properties.into());
        }
        if !required.is_empty() {
            out.insert("required".to_owned(), required.into());
        }
        if let Some(additional) = &structure.additional {
            out.insert("additionalProperties".to_owned(), self.use_of(additional));
        }
        if structure.atomic {
            out.insert("x-kubernetes-map-type".to_owned(), "atomic".into());
        }
        if structure.preserve_unknown {
            out.insert(
                "x-kubernetes-preserve-unknown-fields".to_owned(),
                true.into(),
            );
        }
        if structure.embedded {
            out.insert("x-kubernetes-embedded-resource".to_owned(), true.into());
        }
        if let Some(union) = structure.union {
            let members: Map<String, Value> = union
                .members
                .iter()
                .map(|(field, value)| ((*field).to_owned(), (*value).into()))
                .collect();
            let mut entry = json!({"fields-to-discriminateBy": members});
            if !union.discriminator.is_empty() {
                entry["discriminator"] = union.discriminator.into();
            }
            out.insert("x-kubernetes-unions".to_owned(), json!([entry]));
        }
        out.into()
    }

    fn property(&mut self, field: &Field) -> Value {
        let mut out = self.use_of(&field.schema);
        let default = field.default.value();
        let mut strategies: Vec<&str> = Vec::new();
        if let Some(strategy) = out["x-kubernetes-patch-strategy"].as_str() {
            strategies.push(if strategy == "merge" { "merge" } else { "" });
        }
        if field.retain_keys {
            strategies.push("retainKeys");
        }
        if field.replace {
            strategies.push("replace");
        }
        let default = default.or_else(|| zero(field));
        let has_more = default.is_some() || !strategies.is_empty();
        // In v3 a `$ref` cannot have siblings, so wrap it in `allOf`.
        if self.flavor == Flavor::V3 && has_more && out.get("$ref").is_some() {
            out = json!({"allOf": [out]});
        }
        // V2 clients expect no defaults.
        if let Some(default) = default
            && self.flavor == Flavor::V3
        {
            out["default"] = default;
        }
        if !strategies.is_empty() {
            out["x-kubernetes-patch-strategy"] = strategies.join(",").into();
        } else if let Some(map) = out.as_object_mut() {
            map.remove("x-kubernetes-patch-strategy");
        }
        out
    }
}

/// The implicit default of a field that is always serialized.
fn zero(field: &Field) -> Option<Value> {
    if field.pointer {
        return None;
    }
    match field.schema.shape {
        Shape::Struct(_) => Some(json!({})),
        Shape::String if field.always => Some(json!("")),
        Shape::Boolean if field.always => Some(json!(false)),
        Shape::Int32 | Shape::Int64 | Shape::Double if field.always => Some(json!(0)),
        _ => None,
    }
}

/// Whether this field overrides an otherwise atomic type as granular.
fn is_granular(schema: &Schema) -> bool {
    let is_atomic = |schema: &Schema| schema.as_struct().is_some_and(|one| one.atomic);
    !is_atomic(schema) && schema::by_name(&schema.name).is_some_and(is_atomic)
}

/// Sets the `enum` of a field, or of its items or map values.
fn limit(field: &mut Value, values: &[&str]) {
    let inner = ["items", "additionalProperties"];
    let inner = inner.into_iter().find(|key| field.get(key).is_some());
    let slot = match inner {
        Some(key) => &mut field[key],
        None => field,
    };
    slot["enum"] = json!(values);
}

fn listed(values: &[&str]) -> String {
    let lines = values.iter().map(|value| format!("\n - `{value:?}`"));
    format!("\n\nPossible enum values:{}", lines.collect::<String>())
}

/// Adds a description. In v3 a `$ref` cannot have siblings, so it is wrapped in `allOf`.
fn described(flavor: Flavor, mut field: Value, text: Option<String>) -> Value {
    let Some(text) = text else {
        return field;
    };
    if flavor == Flavor::V3 && field.get("$ref").is_some() {
        field = json!({"allOf": [field]});
    }
    field["description"] = text.into();
    field
}
