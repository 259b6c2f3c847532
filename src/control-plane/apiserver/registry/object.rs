//! A cached object: the bytes that are served, and the values that selectors match.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use sampan_api::resource::Name;
use sampan_api::schema::{SchemaRef, Shape};
use sampan_api::selector::LabelSet;
use sampan_api::{ResourceDef, meta};
use sampan_store::{Key, Revision};
use serde_json::Value;

use crate::content::Content;

/// The values that selectors match. Labels and field values are short, so they are stored decoded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selectable {
    pub labels: LabelSet,
    /// The values of the resource's selectable fields, in its order; empty where absent.
    pub fields: FieldValues,
}

/// A list of strings in two allocations. An Event has a dozen selectable fields, and a cluster has many Events.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldValues {
    text: Box<str>,
    /// Where each value ends in `text`.
    ends: Box<[u32]>,
}

impl FieldValues {
    pub fn new(values: &[&str]) -> Self {
        let ends = values.iter().scan(0, |end, value| {
            *end += value.len();
            Some(u32::try_from(*end).unwrap_or(u32::MAX))
        });
        Self {
            ends: ends.collect(),
            text: values.concat().into(),
        }
    }

    pub fn get(&self, index: usize) -> Option<&str> {
        let end = *self.ends.get(index)?;
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        self.text.get(start as usize..end as usize)
    }

    pub fn iter(&self) -> impl Iterator<Item = &str> {
        (0..self.ends.len()).filter_map(|index| self.get(index))
    }
}

/// A selectable field, with the zero value that selectors see if it is absent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Field {
    path: Name,
    zero: &'static str,
    /// The index of the selectable field to fall back to if this one is empty.
    substitute: Option<usize>,
}

/// Selector names that map to another path.
const ALIASES: &[(&str, &str)] = &[
    ("status.successful", "status.succeeded"),
    ("source", "source.component"),
];

/// Fields that fall back to another field if they are empty.
const SUBSTITUTES: &[(&str, &str)] = &[("source", "reportingComponent")];

impl Field {
    /// The selectable fields of a resource, in its order.
    pub fn of(def: &ResourceDef) -> Arc<[Self]> {
        let schema = def.storage_schema().map(SchemaRef::Static);
        def.selectable
            .iter()
            .map(|name| {
                let alias = ALIASES.iter().find(|(alias, _)| alias == name);
                let path = alias.map_or_else(|| name.clone(), |(_, path)| Name::Borrowed(path));
                // A missing field of a custom resource is the empty string, whatever its type.
                let zero = schema.as_ref().map_or("", |schema| zero(schema, &path));
                let other = SUBSTITUTES.iter().find(|(field, _)| field == name);
                let substitute =
                    other.and_then(|(_, other)| def.selectable.iter().position(|one| one == other));
                Self {
                    path,
                    zero,
                    substitute,
                }
            })
            .collect()
    }
}

fn zero(schema: &SchemaRef, path: &str) -> &'static str {
    let mut schema = schema.clone();
    for step in path.split('.') {
        let Some(next) = schema.field(step).map(|field| field.schema.clone()) else {
            return "";
        };
        schema = next;
    }
    match schema.shape {
        Shape::Int32 | Shape::Int64 => "0",
        Shape::Boolean => "false",
        _ => "",
    }
}

/// One immutable state of one object.
#[derive(Debug)]
pub struct Object {
    pub key: Key,
    pub revision: Revision,
    /// The JSON in the storage version: `kind`, `apiVersion`, then `metadata` with
    /// `resourceVersion` first.
    pub content: Content,
    pub selectable: Selectable,
}

/// Where `metadata` begins in every stored object.
const METADATA: &[u8] = b"\"metadata\":{";
const VERSION: &[u8] = b"\"resourceVersion\":\"";

impl Object {
    /// The JSON to serve.
    pub fn bytes(&self) -> Bytes {
        self.content.bytes()
    }

    /// The last segment of the key.
    pub fn name(&self) -> &str {
        self.key.rsplit('/').next().unwrap_or_default()
    }

    /// The segment before the name; only meaningful for namespaced resources.
    pub fn namespace(&self) -> &str {
        self.key.rsplit('/').nth(1).unwrap_or_default()
    }

    /// The same state with another revision, as sent in a deletion event.
    pub fn at(&self, revision: Revision) -> Bytes {
        resplice(&self.bytes(), revision)
    }

    #[cfg(test)]
    pub(crate) fn for_test(key: &str, revision: Revision) -> Self {
        Self {
            key: key.into(),
            revision,
            content: Content::default(),
            selectable: Selectable::default(),
        }
    }
}

impl Selectable {
    pub fn of_value(object: &Value, fields: &[Field]) -> Self {
        let labels = meta::entries(object, &["metadata", "labels"])
            .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
            .collect::<BTreeMap<_, _>>()
            .into();
        let texts = fields.iter().map(|field| field_text(object, &field.path));
        Self {
            labels,
            fields: complete(&Vec::from_iter(texts), fields),
        }
    }

    pub fn of_bytes(object: &[u8], fields: &[Field]) -> Result<Self, serde_json::Error> {
        let labels = labels(object)?.into();
        let paths: Vec<&str> = fields.iter().map(|field| &*field.path).collect();
        let fields = if paths.is_empty() {
            FieldValues::default()
        } else {
            complete(&meta::fields(object, &paths)?, fields)
        };
        Ok(Self { labels, fields })
    }
}

/// Parses only the metadata: it comes first, so the rest is not even scanned.
fn labels(object: &[u8]) -> Result<BTreeMap<String, String>, serde_json::Error> {
    #[derive(serde::Deserialize)]
    struct Metadata {
        #[serde(default)]
        labels: Option<BTreeMap<String, String>>,
    }
    let Some(at) = find(object, METADATA) else {
        return Ok(BTreeMap::new());
    };
    // Start at the opening brace that ends `METADATA`.
    let metadata = &object[at + METADATA.len() - 1..];
    let mut values = serde_json::Deserializer::from_slice(metadata).into_iter::<Metadata>();
    let found = values.next().transpose()?;
    Ok(found.and_then(|found| found.labels).unwrap_or_default())
}

/// Replaces empty values with the field's fallback or zero value.
fn complete(texts: &[impl AsRef<str>], fields: &[Field]) -> FieldValues {
    let mut texts = Vec::from_iter(texts.iter().map(AsRef::as_ref));
    for (index, field) in fields.iter().enumerate() {
        if texts[index].is_empty() {
            texts[index] = match field.substitute {
                Some(other) => texts[other],
                None => field.zero,
            };
        }
    }
    FieldValues::new(&texts)
}

fn field_text<'a>(object: &'a Value, path: &str) -> Cow<'a, str> {
    let found = path
        .split('.')
        .try_fold(object, |value, step| value.get(step));
    match found {
        Some(Value::String(text)) => text.as_str().into(),
        Some(value @ (Value::Bool(_) | Value::Number(_))) => value.to_string().into(),
        _ => "".into(),
    }
}

/// Encodes an object for storage: `kind`, `apiVersion` and `metadata` first, no `resourceVersion`.
pub fn encode(object: &Value) -> Result<Vec<u8>, serde_json::Error> {
    let mut bytes = Vec::with_capacity(1_024);
    let empty = serde_json::Map::new();
    let map = object.as_object().unwrap_or(&empty);
    bytes.extend_from_slice(b"{\"kind\":");
    serde_json::to_writer(&mut bytes, meta::get(object, "kind"))?;
    bytes.extend_from_slice(b",\"apiVersion\":");
    serde_json::to_writer(&mut bytes, meta::get(object, "apiVersion"))?;
    bytes.push(b',');
    bytes.extend_from_slice(METADATA);
    let mut first = true;
    for (key, value) in meta::entries(object, &["metadata"]) {
        if key != "resourceVersion" && key != "selfLink" {
            member(&mut bytes, key, value, &mut first);
        }
    }
    bytes.push(b'}');
    let mut first = false;
    for (key, value) in map {
        if key != "kind" && key != "apiVersion" && key != "metadata" {
            member(&mut bytes, key, value, &mut first);
        }
    }
    bytes.push(b'}');
    Ok(bytes)
}

fn member(bytes: &mut Vec<u8>, key: &str, value: &Value, first: &mut bool) {
    if !std::mem::replace(first, false) {
        bytes.push(b',');
    }
    sampan_api::text::write_string(bytes, key);
    bytes.push(b':');
    sampan_api::text::write_value(bytes, value);
}

fn find(bytes: &[u8], pattern: &[u8]) -> Option<usize> {
    bytes
        .windows(pattern.len())
        .position(|window| window == pattern)
}

/// Inserts `resourceVersion` at the start of `metadata`, giving the bytes to serve.
pub fn splice(stored: &[u8], revision: Revision) -> Bytes {
    let Some(at) = find(stored, METADATA).map(|at| at + METADATA.len()) else {
        return Bytes::copy_from_slice(stored);
    };
    let number = revision.to_string();
    let mut bytes = Vec::with_capacity(stored.len() + VERSION.len() + number.len() + 2);
    bytes.extend_from_slice(&stored[..at]);
    bytes.extend_from_slice(VERSION);
    bytes.extend_from_slice(number.as_bytes());
    bytes.push(b'"');
    if stored.get(at) != Some(&b'}') {
        bytes.push(b',');
    }
    bytes.extend_from_slice(&stored[at..]);
    Bytes::from(bytes)
}

/// Replaces the revision in served bytes.
pub fn resplice(served: &[u8], revision: Revision) -> Bytes {
    let Some((from, to)) = version_range(served) else {
        return Bytes::copy_from_slice(served);
    };
    let number = revision.to_string();
    let mut bytes = Vec::with_capacity(served.len() + number.len());
    bytes.extend_from_slice(&served[..from]);
    bytes.extend_from_slice(number.as_bytes());
    bytes.extend_from_slice(&served[to..]);
    Bytes::from(bytes)
}

/// The range of the `resourceVersion` digits in served bytes.
fn version_range(served: &[u8]) -> Option<(usize, usize)> {
    let metadata = find(served, METADATA)? + METADATA.len();
    let rest = served.get(metadata..)?.strip_prefix(VERSION)?;
    let from = metadata + VERSION.len();
    let length = rest.iter().position(|byte| *byte == b'"')?;
    Some((from, from + length))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn the_version_is_spliced_in_and_replaced() {
        let tree = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"metadata": "x"},
            "metadata": {"name": "a", "annotations": {"x": "\"metadata\":{"}, "resourceVersion": "7"}});
        let stored = encode(&tree).unwrap();
        assert!(
            stored.starts_with(
                br#"{"kind":"ConfigMap","apiVersion":"v1","metadata":{"annotations":"#
            )
        );
        let served = splice(&stored, 42);
        let mut expected = tree.clone();
        expected["metadata"]["resourceVersion"] = json!("42");
        assert_eq!(serde_json::from_slice::<Value>(&served).unwrap(), expected);
        expected["metadata"]["resourceVersion"] = json!("100000");
        let again = resplice(&served, 100_000);
        assert_eq!(serde_json::from_slice::<Value>(&again).unwrap(), expected);
        let bare = splice(
            &encode(&json!({"kind": "A", "apiVersion": "v1"})).unwrap(),
            5,
        );
        assert_eq!(
            &bare[..],
            br#"{"kind":"A","apiVersion":"v1","metadata":{"resourceVersion":"5"}}"#
        );
    }

    #[test]
    fn selectable_fields_agree_between_tree_and_bytes() {
        let tree = json!({"kind": "Pod", "apiVersion": "v1", "metadata": {"name": "p", "labels": {"a": "b"}},
            "spec": {"nodeName": "n", "hostNetwork": true}});
        let registry = sampan_api::Registry::builtin();
        let rows = registry.snapshot();
        let pods = rows.by_resource("", "v1", "pods").unwrap();
        let fields = Field::of(&pods);
        let of_tree = Selectable::of_value(&tree, &fields);
        assert_eq!(
            of_tree,
            Selectable::of_bytes(&encode(&tree).unwrap(), &fields).unwrap()
        );
        let value = |name: &str| {
            let index = pods.selectable.iter().position(|field| field == name);
            of_tree.fields.get(index.unwrap()).unwrap()
        };
        assert_eq!(value("spec.nodeName"), "n");
        assert_eq!(value("spec.hostNetwork"), "true");
        assert_eq!(value("status.phase"), "");
        let rows = rows.by_resource("", "v1", "nodes").unwrap();
        let absent = Selectable::of_value(&json!({}), &Field::of(&rows));
        assert_eq!(
            absent.fields.get(0).unwrap(),
            "false",
            "absent is the zero of the type"
        );
    }

    #[test]
    fn an_event_without_a_source_is_found_by_its_controller() {
        let registry = sampan_api::Registry::builtin();
        let row = registry.snapshot().by_kind("", "v1", "Event");
        let row = row.expect("a built-in kind");
        let fields = Field::of(&row);
        let source = row.selectable.iter().position(|name| name == "source");
        let source = source.expect("events are selected by source");
        for (event, expected) in [
            (serde_json::json!({"reportingComponent": "c"}), "c"),
            (
                serde_json::json!({"reportingComponent": "c", "source": {"component": "s"}}),
                "s",
            ),
        ] {
            assert_eq!(
                Selectable::of_value(&event, &fields)
                    .fields
                    .get(source)
                    .unwrap(),
                expected
            );
            let bytes = event.to_string();
            let read = Selectable::of_bytes(bytes.as_bytes(), &fields);
            assert_eq!(
                read.expect("it is JSON").fields.get(source).unwrap(),
                expected
            );
        }
    }
}
