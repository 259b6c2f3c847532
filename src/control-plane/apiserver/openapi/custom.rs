//! OpenAPI schemas of custom resources: the CRD's schema plus the fields common to all objects. OpenAPI v2 is less
//! expressive and its clients mishandle partial schemas, so the v2 schemas are pruned.

use sampan_api::meta::{boolean, get};
use serde_json::{Map, Value, json};

use super::Flavor;

const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
const EMBEDDED: &str = "x-kubernetes-embedded-resource";

/// The schema of whole objects; `common` are the fields that every object has.
pub(super) fn root(mut schema: Value, common: &Map<String, Value>, flavor: Flavor) -> Value {
    let v2 = flavor == Flavor::V2;
    // V2 clients reject unlisted fields, so publish no properties if unknown fields are preserved.
    if !schema.is_object() || (v2 && boolean(&schema, &[PRESERVE])) {
        return json!({"type": "object"});
    }
    adapt(&mut schema, common, v2);
    add_object(&mut schema, common);
    schema
}

fn add_object(schema: &mut Value, common: &Map<String, Value>) {
    for (name, field) in common {
        schema["properties"][name] = field.clone();
    }
}

/// Rewrites a schema and its children to the form in which they are published.
fn adapt(schema: &mut Value, common: &Map<String, Value>, v2: bool) {
    if v2 {
        simplify(schema);
    }
    if let Some(properties) = schema.get_mut("properties").and_then(Value::as_object_mut) {
        for property in properties.values_mut() {
            adapt(property, common, v2);
        }
    }
    for key in ["items", "additionalProperties"] {
        if let Some(inner) = schema.get_mut(key).filter(|inner| inner.is_object()) {
            adapt(inner, common, v2);
        }
    }
    let keeps_all = v2 && boolean(schema, &[PRESERVE]);
    if boolean(schema, &[EMBEDDED]) && !keeps_all {
        add_object(schema, common);
        let mut required = get(schema, "required")
            .as_array()
            .cloned()
            .unwrap_or_default();
        for name in ["kind", "apiVersion"] {
            if !required.iter().any(|one| one == name) {
                required.push(name.into());
            }
        }
        schema["required"] = required.into();
    }
}

/// Removes what OpenAPI v2 cannot express.
fn simplify(schema: &mut Value) {
    let nullable = boolean(schema, &["nullable"]);
    let preserve = boolean(schema, &[PRESERVE]);
    let names: Vec<String> = get(schema, "properties")
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, property)| boolean(property, &["nullable"]))
        .map(|(name, _)| name.clone())
        .collect();
    let Some(map) = schema.as_object_mut() else {
        return;
    };
    for key in ["allOf", "anyOf", "oneOf", "not", "nullable"] {
        map.remove(key);
    }
    if nullable || preserve {
        map.remove("items");
        map.remove("properties");
    }
    let kind = map.get("type").and_then(Value::as_str).unwrap_or_default();
    let untyped = nullable
        || (kind == "array" && !map.contains_key("items"))
        || (kind == "object" && preserve);
    if untyped {
        map.remove("type");
    }
    if let Some(Value::Array(required)) = map.get_mut("required") {
        required.retain(|name| !names.iter().any(|one| name == one));
        if required.is_empty() {
            map.remove("required");
        }
    }
}
