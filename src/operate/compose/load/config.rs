//! What `compose config` prints.

use std::collections::BTreeSet;

use serde_json::Value as Json;

use super::node::{Map, Node, Value};
use super::scalar;
use super::schema::{PROJECT, Rule, Shape};

/// The selected services and their resources in the long syntax, with the unmodelled keys.
#[derive(Debug)]
pub struct Config {
    pub(super) tree: Node,
    pub(super) profiles: BTreeSet<String>,
}

impl Config {
    /// The project as Compose prints it in JSON, with `$$` for each `$`.
    pub fn to_json(&self) -> String {
        format!("{:#}\n", self.render()).replace('$', "$$")
    }

    /// The project as a Compose file that means the same.
    pub fn to_yaml(&self) -> String {
        crate::print::yaml(&escape_dollars(self.render()), &["name", "services"])
    }

    /// The lines of `--services`.
    pub fn services(&self) -> Vec<String> {
        self.names("services")
    }

    /// The lines of `--volumes`.
    pub fn volumes(&self) -> Vec<String> {
        self.names("volumes")
    }

    /// The lines of `--networks`.
    pub fn networks(&self) -> Vec<String> {
        self.names("networks")
    }

    /// The lines of `--images`: one for each service, with Docker's name for an image that it would build.
    pub fn images(&self) -> Vec<String> {
        let project = self.tree.text("name").unwrap_or_default();
        let services = self.tree.entries("services");
        services
            .map(|(name, service)| {
                service
                    .text("image")
                    .map_or_else(|| format!("{project}-{name}"), str::to_owned)
            })
            .collect()
    }

    /// The lines of `--profiles`, active or not.
    pub fn profiles(&self) -> Vec<String> {
        self.profiles.iter().cloned().collect()
    }

    fn names(&self, section: &str) -> Vec<String> {
        self.tree
            .entries(section)
            .map(|(name, _)| name.clone())
            .collect()
    }

    fn render(&self) -> Json {
        let mut tree = self.tree.clone();
        for section in ["secrets", "configs"] {
            for (_, source) in tree.entries_mut(section) {
                if source.get("environment").is_some() {
                    source.remove("content");
                }
            }
        }
        render(&tree.value, &PROJECT)
    }
}

/// A value as Compose prints it.
pub fn render(value: &Value, shape: &Shape) -> Json {
    match (value, shape.base()) {
        (Value::Null, _) => Json::Null,
        (Value::Bool(flag), _) => (*flag).into(),
        (Value::Int(bytes), Shape::Bytes) => bytes.to_string().into(),
        (Value::Int(nanos), Shape::Duration) => {
            scalar::format_duration(nanos.unsigned_abs()).into()
        }
        (Value::Int(mode), Shape::FileMode) => format!("0{mode:o}").into(),
        (Value::Int(number), _) => (*number).into(),
        (Value::Float(number), _) if *number == (*number as i64) as f64 => (*number as i64).into(),
        (Value::Float(number), _) => (*number).into(),
        (Value::Text(text), _) => text.as_str().into(),
        (Value::List(items), _) => items
            .iter()
            .map(|item| render(&item.value, shape.item()))
            .collect(),
        (Value::Map(map), _) => render_map(map, shape),
    }
}

fn render_map(map: &Map, shape: &Shape) -> Json {
    let mut object = serde_json::Map::new();
    for (key, field) in shape
        .fields()
        .filter(|(_, field)| field.has(Rule::AlwaysPrint))
    {
        let empty = match field.base() {
            Shape::List(_) => Json::Null,
            _ => render_map(&Map::new(), field),
        };
        object.insert(key.to_owned(), empty);
    }

    // Compose prints only the top-level extensions.
    let hides_extensions =
        matches!(shape.base(), Shape::Object(_)) && !std::ptr::eq(shape, &PROJECT);
    for (key, node) in map {
        let field = shape.child(key);
        let is_default = field.has(Rule::OmitTrue) && matches!(node.value, Value::Bool(true));
        let is_hidden = hides_extensions && key.starts_with("x-");
        if !is_default && !is_hidden {
            object.insert(key.clone(), render(&node.value, field));
        }
    }
    object.into()
}

/// Doubles each `$` in values. Keys are not interpolated.
fn escape_dollars(value: Json) -> Json {
    match value {
        Json::String(text) => text.replace('$', "$$").into(),
        Json::Array(items) => items.into_iter().map(escape_dollars).collect(),
        Json::Object(fields) => fields
            .into_iter()
            .map(|(key, field)| (key, escape_dollars(field)))
            .collect(),
        other => other,
    }
}
