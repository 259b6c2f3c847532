//! The string fields of a kind, from the server's OpenAPI document.

use std::fmt;
use std::process::Command;

use serde_json::{Map, Value, json};

use crate::support::run;

/// An editor cannot set these when creating an object.
const SKIPPED: [&str; 4] = [
    "status",
    "resourceVersion",
    "managedFields",
    "ephemeralContainers",
];
/// The keys of labels and annotations that the product names.
const KEY_PATTERN: &str =
    r#""[a-z.-]*(sampan\.io|helm\.sh|argoproj\.io|(app|ingress)\.kubernetes\.io)/[a-zA-Z.-]+""#;

#[derive(Debug, Clone)]
pub struct Field(Vec<Step>);

#[derive(Debug, Clone)]
struct Step {
    /// `None` for an item of a list.
    key: Option<String>,
    /// What to put there if nothing is: an empty list, or an object with its required fields.
    blank: Value,
}

/// Which item of each list on its path a field is set in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    First,
    /// For the innermost list, whose items may exclude each other's fields, as volumes do.
    New,
}

impl Field {
    pub fn is_in_list(&self) -> bool {
        self.0.iter().any(|step| step.key.is_none())
    }

    /// Sets the field, unless it has a value. `filler` is for the required strings around it.
    pub fn set(&self, object: &mut Value, value: &str, place: Place, filler: &str) {
        let innermost = self.0.iter().rposition(|step| step.key.is_none());
        let (mut node, mut is_made) = (object, false);
        for (index, step) in self.0.iter().enumerate() {
            node = match &step.key {
                Some(key) => &mut node[key],
                None => {
                    let items = node.as_array_mut().unwrap();
                    let is_new = place == Place::New && Some(index) == innermost;
                    let position = if is_new { items.len() } else { 0 };
                    if position == items.len() {
                        items.push(Value::Null);
                    }
                    &mut items[position]
                }
            };
            if node.is_null() {
                *node = serde_json::from_str(&step.blank.to_string().replace("FILLER", filler))
                    .unwrap();
                is_made = true;
            }
        }
        if is_made {
            *node = value.into();
        }
    }
}

impl fmt::Display for Field {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|step| match &step.key {
            Some(key) => write!(out, ".{key}"),
            None => out.write_str("[]"),
        })
    }
}

/// Read from the source, so that a new key cannot be forgotten.
pub fn own_keys() -> Vec<String> {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/src");
    let found = run(Command::new("grep").args(["-rhoE", "--include=*.rs", KEY_PATTERN, source]));
    let mut keys = Vec::from_iter(found.lines().map(|key| key.trim_matches('"').to_owned()));
    keys.sort();
    keys.dedup();
    keys
}

/// The schemas of one API group and version.
pub struct Schemas<'a> {
    pub document: &'a Value,
    /// The entries that labels and annotations get.
    pub keys: &'a [String],
}

impl Schemas<'_> {
    pub fn fields(&self, kind: &str) -> Vec<Field> {
        let all = self.document["components"]["schemas"].as_object().unwrap();
        let is_wanted =
            |schema: &&Value| schema["x-kubernetes-group-version-kind"][0]["kind"] == kind;
        let schema = all.values().find(is_wanted);
        let mut fields = Vec::new();
        self.walk(schema.expect(kind), &[], &mut fields);
        fields
    }

    fn resolve<'s>(&'s self, schema: &'s Value) -> &'s Value {
        let reference = schema["$ref"].as_str();
        match reference.or(schema["allOf"][0]["$ref"].as_str()) {
            Some(reference) => self.document.pointer(&reference[1..]).unwrap(),
            None => schema,
        }
    }

    fn walk(&self, schema: &Value, path: &[Step], fields: &mut Vec<Field>) {
        let schema = self.resolve(schema);
        let mut descend = |key: Option<&str>, inner: &Value| {
            let step = Step {
                key: key.map(str::to_owned),
                blank: self.blank(key.unwrap_or_default(), inner),
            };
            self.walk(inner, &[path, &[step]].concat(), fields);
        };
        if let Some(properties) = schema["properties"].as_object() {
            for (key, inner) in properties {
                if !SKIPPED.contains(&key.as_str()) {
                    descend(Some(key), inner);
                }
            }
        } else if schema["items"].is_object() {
            descend(None, &schema["items"]);
        } else if schema["additionalProperties"].is_object() {
            descend(Some("sampan"), &schema["additionalProperties"]);
            let name = path.last().and_then(|step| step.key.as_deref());
            if matches!(name, Some("labels" | "annotations")) {
                for key in self.keys {
                    descend(Some(key), &schema["additionalProperties"]);
                }
            }
        } else if (schema["type"] == "string" && schema["format"] != "date-time")
            || is_int_or_string(schema)
        {
            fields.push(Field(path.to_vec()));
        }
    }

    /// The least that is likely to be valid.
    fn blank(&self, key: &str, schema: &Value) -> Value {
        let schema = self.resolve(schema);
        match schema["type"].as_str().unwrap_or_default() {
            _ if is_int_or_string(schema) => json!(80),
            "array" => json!([]),
            "integer" => json!(1),
            "boolean" => json!(false),
            "string" if key == "operator" => json!("Exists"),
            "string" if schema["enum"].is_array() => schema["enum"][0].clone(),
            "string" if ["path", "mountPath"].contains(&key) => json!("/FILLER"),
            "string" => json!("FILLER"),
            _ => {
                let required = schema["required"].as_array().into_iter().flatten();
                let entries = required
                    .filter_map(Value::as_str)
                    .map(|key| (key.to_owned(), self.blank(key, &schema["properties"][key])));
                Map::from_iter(entries).into()
            }
        }
    }
}

fn is_int_or_string(schema: &Value) -> bool {
    schema["format"] == "int-or-string" || schema["x-kubernetes-int-or-string"] == true
}
