//! A YAML tree whose nodes know their file and line.

use std::collections::BTreeMap;
use std::fmt::Display;

use crate::diagnostic::{Diagnostic, Location};

/// What a node costs of the project's size limit, apart from its text.
pub const NODE_BYTES: usize = 64;

pub type Map = BTreeMap<String, Node>;

/// A value and its source. The value of a key has the line of that key.
#[derive(Clone, Debug)]
pub struct Node {
    pub value: Value,
    pub location: Location,
    /// Whether a variable went into the text that this node was made from.
    pub has_variable: bool,
    pub tag: Option<MergeTag>,
}

/// The content of a node.
#[derive(Clone, Debug)]
pub enum Value {
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    Map(Map),
}

/// `!reset` or `!override`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MergeTag {
    Reset,
    Override,
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl Node {
    pub fn new(value: Value, location: Location) -> Self {
        Self {
            value,
            location,
            has_variable: false,
            tag: None,
        }
    }

    /// A new node with the same source.
    pub fn derive(&self, value: impl Into<Value>) -> Self {
        Self {
            has_variable: self.has_variable,
            ..Self::new(value.into(), self.location.clone())
        }
    }

    pub fn error(&self, message: impl Display) -> Diagnostic {
        Diagnostic::at(&self.location, message)
    }

    pub fn is_null(&self) -> bool {
        matches!(self.value, Value::Null)
    }

    pub fn as_text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    pub fn as_map(&self) -> Option<&Map> {
        match &self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub fn as_map_mut(&mut self) -> Option<&mut Map> {
        match &mut self.value {
            Value::Map(map) => Some(map),
            _ => None,
        }
    }

    pub fn get(&self, key: &str) -> Option<&Node> {
        self.as_map()?.get(key)
    }

    pub fn get_mut(&mut self, key: &str) -> Option<&mut Node> {
        self.as_map_mut()?.get_mut(key)
    }

    pub fn remove(&mut self, key: &str) -> Option<Node> {
        self.as_map_mut()?.remove(key)
    }

    /// The string at `key`.
    pub fn text(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_text()
    }

    /// The boolean at `key`.
    pub fn flag(&self, key: &str) -> Option<bool> {
        match self.get(key)?.value {
            Value::Bool(flag) => Some(flag),
            _ => None,
        }
    }

    /// The items of the list at `key`.
    pub fn items(&self, key: &str) -> &[Node] {
        match self.get(key).map(|list| &list.value) {
            Some(Value::List(items)) => items,
            _ => &[],
        }
    }

    pub fn items_mut(&mut self, key: &str) -> Option<&mut Vec<Node>> {
        match &mut self.get_mut(key)?.value {
            Value::List(items) => Some(items),
            _ => None,
        }
    }

    /// The entries of the mapping at `key`.
    pub fn entries<'a>(
        &'a self,
        key: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Node)> + use<'a> {
        self.get(key).and_then(Node::as_map).into_iter().flatten()
    }

    pub fn entries_mut(&mut self, key: &str) -> impl Iterator<Item = (&String, &mut Node)> {
        self.get_mut(key)
            .and_then(Node::as_map_mut)
            .into_iter()
            .flatten()
    }

    /// Filters the mapping at `key`, and removes it if nothing is left.
    pub fn retain(&mut self, key: &str, mut keep: impl FnMut(&str, &Node) -> bool) {
        if let Some(map) = self.get_mut(key).and_then(Node::as_map_mut) {
            map.retain(|name, node| keep(name, node));
            if map.is_empty() {
                self.remove(key);
            }
        }
    }

    /// The items of a list, or the values of a mapping.
    pub fn children_mut(&mut self) -> Vec<&mut Node> {
        match &mut self.value {
            Value::List(items) => items.iter_mut().collect(),
            Value::Map(map) => map.values_mut().collect(),
            _ => Vec::new(),
        }
    }

    /// The node at `key`, which is null if it is new. Any value but a mapping is replaced by one.
    pub fn entry(&mut self, key: &str) -> &mut Node {
        let null = self.derive(Value::Null);
        match self.value {
            Value::Map(ref mut map) => map.entry(key.to_owned()).or_insert(null),
            _ => {
                self.value = Value::Map(Map::new());
                self.entry(key)
            }
        }
    }

    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.entry(key).value = value.into();
    }

    /// Sets `key` if it is absent or null.
    pub fn set_default(&mut self, key: &str, value: impl Into<Value>) {
        if self.entry(key).is_null() {
            self.set(key, value);
        }
    }

    /// What this tree costs of the project's size limit.
    pub fn size(&self) -> usize {
        let content = match &self.value {
            Value::Text(text) => text.len(),
            Value::List(items) => items.iter().map(Node::size).sum(),
            Value::Map(map) => map.iter().map(|(key, node)| key.len() + node.size()).sum(),
            _ => 0,
        };
        NODE_BYTES + content
    }

    /// The number of levels below this node.
    pub fn height(&self) -> usize {
        let highest = match &self.value {
            Value::List(items) => items.iter().map(Node::height).max(),
            Value::Map(map) => map.values().map(Node::height).max(),
            _ => None,
        };
        highest.map_or(0, |height| height + 1)
    }
}
