//! Merges an extension API server's OpenAPI v2 document into ours.

use std::collections::BTreeMap;

use serde_json::Value;

use super::definitions::Definitions;
use super::document::Section;
use crate::aggregation::openapi::Swagger;

const TYPES: &str = "#/definitions/";
const PARAMETERS: &str = "#/parameters/";

impl Definitions {
    /// Adds the server's paths and the types that they reference. A type with a known name is assumed to be identical.
    pub(super) fn add_others(&mut self, other: &Swagger, paths: &mut Section) {
        let Ok(mut document) = serde_json::from_slice::<Value>(&other.text) else {
            tracing::info!(
                prefix = other.prefix,
                "failed to parse the OpenAPI document of an APIService"
            );
            return;
        };
        let parameters = document["parameters"].take();
        let mut found = Vec::new();
        let items = document["paths"].as_object_mut().into_iter().flatten();
        for (path, item) in items.filter(|(path, _)| path.starts_with(&other.prefix)) {
            resolve(item, &parameters);
            types_of(item, &mut found);
            paths.add(path, item);
        }
        let mut types: BTreeMap<String, Value> = match document["definitions"].take() {
            Value::Object(types) => types.into_iter().collect(),
            _ => BTreeMap::new(),
        };
        while let Some(name) = found.pop() {
            if let Some(definition) = types.remove(&name) {
                types_of(&definition, &mut found);
                self.add_foreign(&name, &definition);
            }
        }
    }
}

/// Inlines parameter references, since the other server's names could collide with ours.
fn resolve(value: &mut Value, parameters: &Value) {
    match value {
        Value::Object(map) => {
            let name = map.get("$ref").and_then(Value::as_str);
            let name = name.and_then(|target| target.strip_prefix(PARAMETERS));
            match name.and_then(|name| parameters.get(name)) {
                Some(parameter) => *value = parameter.clone(),
                None => map
                    .values_mut()
                    .for_each(|inner| resolve(inner, parameters)),
            }
        }
        Value::Array(items) => items
            .iter_mut()
            .for_each(|inner| resolve(inner, parameters)),
        _ => {}
    }
}

fn types_of(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(map) => {
            let target = map.get("$ref").and_then(Value::as_str);
            found.extend(target.and_then(|target| Some(target.strip_prefix(TYPES)?.to_owned())));
            map.values().for_each(|inner| types_of(inner, found));
        }
        Value::Array(items) => items.iter().for_each(|inner| types_of(inner, found)),
        _ => {}
    }
}
