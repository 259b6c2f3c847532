//! Builds the model from a complete tree. The model's own fields decide which keys count as unmodelled.

use std::cell::RefCell;
use std::collections::BTreeMap;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{IntoDeserializer, Visitor};
use serde::{Deserialize, Deserializer};

use super::Result;
use super::node::{Node, Value};
use crate::diagnostic::Diagnostic;
use crate::model::{Origin, Project, UnmodelledKey};

/// Builds the model, with its origins and its unmodelled keys.
pub fn project(tree: &Node) -> Result<Project> {
    let report = RefCell::default();
    let result = Project::deserialize(Decoder {
        node: tree,
        path: Vec::new(),
        pattern: Vec::new(),
        report: &report,
    });

    let DecodeReport { unmodelled, error } = report.into_inner();
    // serde's own message would quote the value.
    let project = result.map_err(|_| error.unwrap_or_else(|| tree.error("invalid project")))?;
    Ok(Project {
        unmodelled,
        origin: origin(tree),
        ..project
    })
}

fn origin(node: &Node) -> Origin {
    let children: BTreeMap<_, _> = match &node.value {
        Value::List(items) => items
            .iter()
            .enumerate()
            .map(|(index, item)| (index.to_string(), origin(item)))
            .collect(),
        Value::Map(map) => map
            .iter()
            .map(|(key, child)| (key.clone(), origin(child)))
            .collect(),
        _ => BTreeMap::new(),
    };
    Origin {
        location: Some(node.location.clone()),
        has_variable: node.has_variable || children.values().any(|child| child.has_variable),
        children,
    }
}

#[derive(Default)]
struct DecodeReport {
    unmodelled: Vec<UnmodelledKey>,
    /// The innermost value that did not fit its field.
    error: Option<Diagnostic>,
}

struct Decoder<'a> {
    node: &'a Node,
    path: Vec<String>,
    pattern: Vec<&'a str>,
    report: &'a RefCell<DecodeReport>,
}

impl<'a> Decoder<'a> {
    fn child(&self, node: &'a Node, key: impl ToString, pattern: &'a str) -> Self {
        Self {
            node,
            path: [&self.path[..], &[key.to_string()]].concat(),
            pattern: [&self.pattern[..], &[pattern]].concat(),
            report: self.report,
        }
    }
}

impl IntoDeserializer<'_> for Decoder<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Decoder<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let result = match &self.node.value {
            Value::Null => visitor.visit_unit(),
            Value::Bool(flag) => visitor.visit_bool(*flag),
            Value::Int(number) => visitor.visit_i64(*number),
            Value::Float(number) => visitor.visit_f64(*number),
            Value::Text(text) => visitor.visit_str(text),
            Value::List(items) => {
                let items = items
                    .iter()
                    .enumerate()
                    .map(|(index, item)| self.child(item, index, "*"));
                visitor.visit_seq(SeqDeserializer::new(items))
            }
            Value::Map(map) => {
                let entries = map
                    .iter()
                    .map(|(key, node)| (key.as_str(), self.child(node, key, "*")));
                visitor.visit_map(MapDeserializer::new(entries))
            }
        };
        result.inspect_err(|_| {
            let error = self.node.error(format!(
                "{} is invalid or out of range",
                self.path.join(".")
            ));
            self.report.borrow_mut().error.get_or_insert(error);
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if let ("Duration", Value::Int(nanos)) = (name, &self.node.value) {
            let parts = [nanos / 1_000_000_000, nanos % 1_000_000_000];
            return visitor.visit_seq(SeqDeserializer::new(parts.into_iter()));
        }
        // `label_file` has been read, and stays in the tree only for `config`.
        let fields = self.node.as_map().into_iter().flatten();
        let fields = fields.filter(|(key, _)| !key.starts_with("x-") && *key != "label_file");
        visitor.visit_map(MapDeserializer::new(
            fields.map(|(key, node)| (key.as_str(), self.child(node, key, key))),
        ))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.report.borrow_mut().unmodelled.push(UnmodelledKey {
            path: self.path,
            pattern: self.pattern.join("."),
            location: self.node.location.clone(),
        });
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.node.is_null() {
            visitor.visit_none()
        } else {
            visitor.visit_some(self)
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self.node.as_text().unwrap_or_default().into_deserializer())
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf
        unit unit_struct newtype_struct seq tuple tuple_struct map identifier
    }
}
