//! A CRD's schema in the compact form that pruning, defaulting and validation read.
//!
//! CRDs cannot use `$ref`, so they repeat types such as label selectors many times. Without their documentation the
//! copies are equal, and are held once.

use std::collections::HashSet;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, LazyLock};

use serde_json::Value;

/// The keywords that only document a schema.
const DOCUMENTATION: &[&str] = &["description", "example", "externalDocs", "title"];
/// The keywords whose value is a schema.
const SCHEMAS: &[&str] = &["additionalProperties", "items", "not"];
/// The keywords whose value is a list of schemas.
const SCHEMA_LISTS: &[&str] = &["allOf", "anyOf", "oneOf"];

/// A schema or one of its subschemas. Nodes compare by identity, which within one tree means by content.
#[derive(Debug, Clone)]
pub struct SchemaNode(Arc<Content>);

#[derive(Debug, Default, PartialEq, Eq, Hash)]
struct Content {
    /// The keywords that hold no schema.
    keywords: Box<[(Box<str>, Value)]>,
    /// The subschemas other than properties, each under its keyword.
    children: Box<[(Box<str>, SchemaNode)]>,
    /// Sorted by name, as the members of a JSON object are.
    properties: Option<Box<[Property]>>,
}

type Property = (String, SchemaNode);

impl SchemaNode {
    pub fn new(schema: &Value) -> Self {
        Self::intern(schema, &mut HashSet::new())
    }

    /// The schema without any keyword.
    pub(super) fn empty<'a>() -> &'a Self {
        static EMPTY: LazyLock<SchemaNode> = LazyLock::new(|| SchemaNode(Arc::default()));
        &EMPTY
    }

    /// Converts a schema, and reuses the nodes that are `known`.
    fn intern(schema: &Value, known: &mut HashSet<Arc<Content>>) -> Self {
        let mut keywords = Vec::new();
        let mut children = Vec::new();
        let mut properties = None;
        for (key, value) in schema.as_object().into_iter().flatten() {
            let key = key.as_str();
            let mut intern = |child| Self::intern(child, known);
            match value {
                _ if DOCUMENTATION.contains(&key) => {}
                Value::Object(map) if key == "properties" => {
                    let nodes = map.keys().cloned().zip(map.values().map(intern));
                    properties = Some(nodes.collect());
                }
                Value::Object(_) if SCHEMAS.contains(&key) => {
                    children.push((key.into(), intern(value)));
                }
                Value::Array(parts) if SCHEMA_LISTS.contains(&key) => {
                    children.extend(parts.iter().map(|part| (key.into(), intern(part))));
                }
                _ => keywords.push((key.into(), value.clone())),
            }
        }

        let content = Content {
            keywords: keywords.into(),
            children: children.into(),
            properties,
        };
        if let Some(equal) = known.get(&content) {
            return Self(equal.clone());
        }
        let content = Arc::new(content);
        known.insert(content.clone());
        Self(content)
    }

    /// The value of a keyword that holds no schema.
    pub(super) fn keyword(&self, key: &str) -> Option<&Value> {
        let mut keywords = self.0.keywords.iter();
        keywords.find_map(|(name, value)| (**name == *key).then_some(value))
    }

    /// Like [`Self::keyword`], but null if it is absent.
    pub(super) fn get(&self, key: &str) -> &Value {
        self.keyword(key).unwrap_or(&Value::Null)
    }

    pub(super) fn text(&self, key: &str) -> &str {
        self.get(key).as_str().unwrap_or_default()
    }

    pub(super) fn boolean(&self, key: &str) -> bool {
        self.get(key).as_bool().unwrap_or_default()
    }

    pub(super) fn list(&self, key: &str) -> &[Value] {
        self.get(key).as_array().map_or(&[], Vec::as_slice)
    }

    /// The subschemas under a keyword such as `anyOf`.
    pub(super) fn children(&self, key: &'static str) -> impl Iterator<Item = &Self> {
        let children = self.0.children.iter();
        children.filter_map(move |(name, child)| (**name == *key).then_some(child))
    }

    /// The subschema under a keyword such as `not`.
    pub(super) fn child(&self, key: &'static str) -> Option<&Self> {
        self.children(key).next()
    }

    /// The schema of a list's elements; empty if none is declared.
    pub(super) fn items(&self) -> &Self {
        self.child("items").unwrap_or(Self::empty())
    }

    /// The schema of undeclared fields. An `additionalProperties` that is a boolean is a [keyword](Self::keyword).
    pub(super) fn additional(&self) -> Option<&Self> {
        self.child("additionalProperties")
    }

    pub(super) fn declares_properties(&self) -> bool {
        self.0.properties.is_some()
    }

    pub(super) fn properties(&self) -> &[Property] {
        self.0.properties.as_deref().unwrap_or_default()
    }

    pub(super) fn property(&self, name: &str) -> Option<&Self> {
        let properties = self.properties();
        let index = properties.binary_search_by_key(&name, |(name, _)| name);
        index.ok().map(|index| &properties[index].1)
    }
}

impl PartialEq for SchemaNode {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SchemaNode {}

impl Hash for SchemaNode {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn subtrees_are_shared_unless_a_constraint_differs() {
        let list = |text: &str, max: u32| json!({"type": "array", "items": {"description": text, "maxLength": max}});
        let properties = json!({"a": list("A", 1), "b": list("B", 1), "c": list("A", 2)});
        let root = SchemaNode::new(&json!({"properties": properties}));
        assert_eq!(root.property("a"), root.property("b"));
        assert_ne!(root.property("a"), root.property("c"));
    }

    #[test]
    fn a_field_may_have_the_name_of_a_keyword() {
        let default = json!({"description": "d"});
        let properties = json!({"description": {"type": "string"}, "items": {}});
        let root = SchemaNode::new(&json!({"default": default, "properties": properties}));
        assert_eq!(root.get("default"), &default);
        assert_eq!(root.property("description").unwrap().text("type"), "string");
        assert!(root.property("items").is_some() && root.child("items").is_none());
    }
}
