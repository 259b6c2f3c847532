//! Checks that a schema is structural: every value's type is declared once, and `allOf`, `anyOf`, `oneOf` and `not`
//! only restrict values.

use serde_json::{Value, json};

use super::schema_rules::{EMBEDDED, INT_OR_STRING, PRESERVE};
use crate::field::{ErrorList, Path};
use crate::meta::{at, boolean, get, items, text};

const PARTS: [&str; 3] = ["allOf", "anyOf", "oneOf"];

/// Keywords that a structural schema must not use.
const UNSUPPORTED: &[(&str, &str)] = &[
    ("id", "id"),
    ("$schema", "schema"),
    ("$ref", "$ref"),
    ("patternProperties", "patternProperties"),
    ("dependencies", "dependencies"),
    ("additionalItems", "additionalItems"),
    ("definitions", "definitions"),
];

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    }
}

fn children(schema: &Value) -> impl Iterator<Item = &Value> {
    let properties = get(schema, "properties").as_object();
    let single = ["items", "additionalProperties", "not"].map(|key| get(schema, key));
    let parts = PARTS.into_iter().flat_map(|key| items(schema, &[key]));
    let single = single.into_iter().filter(|value| value.is_object());
    single
        .chain(parts)
        .chain(properties.into_iter().flat_map(|map| map.values()))
}

/// The reason, if any, why the schema cannot be converted to a structural schema.
pub(super) fn unreadable(schema: &Value) -> Option<String> {
    if let Some((_, shown)) = UNSUPPORTED
        .iter()
        .find(|(key, _)| !is_empty(get(schema, key)))
    {
        return Some(format!("OpenAPIV3Schema '{shown}' is not supported"));
    }
    if get(schema, "items").is_array() {
        return Some("OpenAPIV3Schema 'items' must be a schema, but is an array".to_owned());
    }
    if get(schema, PRESERVE) == &Value::Bool(false) {
        return Some(format!(
            "internal error: '{PRESERVE}' must be true or undefined"
        ));
    }
    children(schema).find_map(unreadable)
}

#[derive(Clone, Copy, PartialEq)]
enum Level {
    Root,
    Item,
    Field,
}

pub(super) fn check(schema: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    invariants(schema, Level::Root, path, errors);
    complete(schema, Some(schema), path, path, errors);
}

fn invariants(schema: &Value, level: Level, path: &Path<'_>, errors: &mut ErrorList) {
    let inner = get(schema, "items");
    if text(schema, &["type"]) == "array" && inner.is_null() {
        errors.required(&path.child("items"), "must be specified");
    }
    if inner.is_object() {
        invariants(inner, Level::Item, &path.child("items"), errors);
    }
    let properties = path.child("properties");
    for (name, property) in get(schema, "properties").as_object().into_iter().flatten() {
        invariants(property, Level::Field, &properties.key(name), errors);
    }
    let additional = get(schema, "additionalProperties");
    let at_additional = path.child("additionalProperties");
    if !additional.is_null() {
        if level == Level::Root {
            errors.forbidden(&at_additional, "must not be used at the root");
        }
        if additional.is_object() {
            invariants(additional, Level::Field, &at_additional, errors);
        }
    }
    for key in [PRESERVE, EMBEDDED] {
        if boolean(schema, &[INT_OR_STRING]) && boolean(schema, &[key]) {
            let why = format!("must be false if {INT_OR_STRING} is true");
            errors.invalid(&path.child(key), true, why);
        }
    }
    valuations(
        schema,
        is_int_or_string(schema),
        is_int_or_string(first_part(schema)),
        path,
        errors,
    );
    type_of(schema, level, path, errors);
    embedded(schema, level, path, errors);
}

fn first_part(schema: &Value) -> &Value {
    items(schema, &["allOf"]).first().unwrap_or(&Value::Null)
}

/// The conventional `anyOf` for an int-or-string value.
fn is_int_or_string(schema: &Value) -> bool {
    get(schema, "anyOf") == &json!([{"type": "integer"}, {"type": "string"}])
}

fn type_of(schema: &Value, level: Level, path: &Path<'_>, errors: &mut ErrorList) {
    let kind = text(schema, &["type"]);
    let at_type = path.child("type");
    if boolean(schema, &[EMBEDDED]) && kind != "object" {
        let why = "must be object if x-kubernetes-embedded-resource is true";
        if kind.is_empty() {
            errors.required(&at_type, why);
        } else {
            errors.invalid(&at_type, kind, why);
        }
    } else if kind.is_empty() && !boolean(schema, &[INT_OR_STRING]) && !boolean(schema, &[PRESERVE])
    {
        let why = match level {
            Level::Root => "must not be empty at the root",
            Level::Item => "must not be empty for specified array items",
            Level::Field => "must not be empty for specified object fields",
        };
        errors.required(&at_type, why);
    }
    if level == Level::Root && !kind.is_empty() && kind != "object" {
        errors.invalid(&at_type, kind, "must be object at the root");
    }
}

/// Validates the schemas of `apiVersion`, `kind` and `metadata` in a root or embedded resource.
fn embedded(schema: &Value, level: Level, path: &Path<'_>, errors: &mut ErrorList) {
    let is_embedded = boolean(schema, &[EMBEDDED]);
    if is_embedded && !get(schema, "additionalProperties").is_null() {
        let why = "must not be used if x-kubernetes-embedded-resource is set";
        errors.forbidden(&path.child("additionalProperties"), why);
    }
    let whole = level == Level::Root || is_embedded;
    let properties = path.child("properties");
    for key in ["kind", "apiVersion"] {
        let property = at(schema, &["properties", key]);
        let kind = text(property, &["type"]);
        if whole && !property.is_null() && kind != "string" {
            let place = properties.key(key);
            errors.invalid(&place.child("type"), kind, "must be string");
        }
    }
    let metadata = at(schema, &["properties", "metadata"]);
    if !metadata.is_null() {
        let place = properties.key("metadata");
        let kind = text(metadata, &["type"]);
        if whole && kind != "object" {
            errors.invalid(&place.child("type"), kind, "must be object");
        }
        if level == Level::Root && says_more_than_names(metadata) {
            let why = "must not specify anything other than name and generateName, but metadata is implicitly specified";
            errors.forbidden(&place, why);
        }
    }
    if is_embedded && !boolean(schema, &[PRESERVE]) && is_empty(get(schema, "properties")) {
        errors.required(
            &properties,
            "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields",
        );
    }
}

fn says_more_than_names(metadata: &Value) -> bool {
    metadata
        .as_object()
        .into_iter()
        .flatten()
        .any(|(key, value)| match key.as_str() {
            "type" | "default" => false,
            "properties" => value
                .as_object()
                .into_iter()
                .flatten()
                .any(|(name, _)| !matches!(name.as_str(), "name" | "generateName")),
            _ => !is_empty(value) && value != &Value::Bool(false),
        })
}

/// Checks the value validations. `any` allows types in `anyOf`; `first` allows them in the `anyOf` of the first branch
/// of `allOf`.
fn valuations(schema: &Value, any: bool, first: bool, path: &Path<'_>, errors: &mut ErrorList) {
    for key in PARTS {
        if key == "anyOf" && any {
            continue;
        }
        let list = path.child(key);
        for (index, part) in items(schema, &[key]).iter().enumerate() {
            let spared = key == "allOf" && index == 0 && first;
            valuation(part, spared, &list.index(index), errors);
        }
    }
    valuation(get(schema, "not"), false, &path.child("not"), errors);
    let pattern = text(schema, &["pattern"]);
    if !pattern.is_empty() && super::pattern::matches(pattern, "").is_none() {
        let detail = format!(
            "must be a valid regular expression, but isn't: error parsing regexp: {}",
            pattern_fault(pattern)
        );
        errors.invalid(&path.child("pattern"), pattern, detail);
    }
}

/// Go's error messages for the common mistakes in a regular expression.
fn pattern_fault(pattern: &str) -> String {
    let mended =
        |before, after| super::pattern::matches(&format!("{before}{pattern}{after}"), "").is_some();
    let look_ahead = ["(?=", "(?!"]
        .into_iter()
        .find(|part| pattern.contains(part));
    let unclosed = pattern
        .rfind('[')
        .map(|at| &pattern[at..])
        .filter(|rest| !rest.contains(']'));
    let (why, part) = match (look_ahead, unclosed) {
        _ if pattern.starts_with(['*', '+', '?']) => {
            ("missing argument to repetition operator", &pattern[..1])
        }
        (Some(part), _) => ("invalid or unsupported Perl syntax", part),
        (_, Some(part)) => ("missing closing ]", part),
        _ if pattern.ends_with('\\') => ("trailing backslash at end of expression", ""),
        _ if mended("", ")") || mended("", "))") => ("missing closing )", pattern),
        _ if mended("(", "") => ("unexpected )", pattern),
        _ => ("invalid syntax", pattern),
    };
    format!("{why}: `{part}`")
}

/// The keywords that are forbidden in a value validation, with the word for the error message.
const FORBIDDEN: &[(&str, &str)] = &[
    ("type", "empty"),
    ("additionalProperties", "undefined"),
    ("default", "undefined"),
    ("title", "empty"),
    ("description", "empty"),
    ("nullable", "false"),
    (PRESERVE, "false"),
    (EMBEDDED, "false"),
    (INT_OR_STRING, "false"),
    ("x-kubernetes-list-map-keys", "empty"),
    ("x-kubernetes-list-type", "undefined"),
    ("x-kubernetes-map-type", "undefined"),
    ("x-kubernetes-validations", "empty"),
];

fn valuation(part: &Value, any: bool, path: &Path<'_>, errors: &mut ErrorList) {
    if !part.is_object() {
        return;
    }
    valuations(part, any, false, path, errors);
    valuation(get(part, "items"), false, &path.child("items"), errors);
    let properties = path.child("properties");
    for (name, property) in get(part, "properties").as_object().into_iter().flatten() {
        valuation(property, false, &properties.key(name), errors);
    }
    for (key, must_be) in FORBIDDEN {
        let value = get(part, key);
        let said = match *must_be {
            "empty" => !is_empty(value),
            "false" => value == &Value::Bool(true),
            _ => !value.is_null(),
        };
        if said {
            let why = format!("must be {must_be} to be structural");
            errors.forbidden(&path.child(key), why);
        }
    }
    if !at(part, &["properties", "metadata"]).is_null() {
        let why = "must not be specified in a nested context";
        errors.forbidden(&properties.key("metadata"), why);
    }
}

/// Fields that a value validation restricts must also be declared outside it.
fn complete(
    restricting: &Value,
    specified: Option<&Value>,
    path: &Path<'_>,
    from: &Path<'_>,
    errors: &mut ErrorList,
) {
    let mut part = |part: &Value, from: &Path<'_>| {
        complete_part(part, specified, path, from, errors);
    };
    part(get(restricting, "not"), &from.child("not"));
    for key in PARTS {
        let list = from.child(key);
        for (index, one) in items(restricting, &[key]).iter().enumerate() {
            part(one, &list.index(index));
        }
    }
}

fn complete_part(
    part: &Value,
    specified: Option<&Value>,
    path: &Path<'_>,
    from: &Path<'_>,
    errors: &mut ErrorList,
) {
    if !part.is_object() {
        return;
    }
    let Some(schema) = specified else {
        errors.required(path, format!("because it is defined in {from}"));
        return;
    };
    complete(part, specified, path, from, errors);
    let inner = Some(get(schema, "items")).filter(|value| value.is_object());
    let (items_path, items_from) = (path.child("items"), from.child("items"));
    complete_part(get(part, "items"), inner, &items_path, &items_from, errors);
    let (properties, in_part) = (path.child("properties"), from.child("properties"));
    for (name, property) in get(part, "properties").as_object().into_iter().flatten() {
        let known = Some(at(schema, &["properties", name])).filter(|value| value.is_object());
        let (path, from) = (properties.key(name), in_part.key(name));
        if known.is_none() {
            errors.required(&path, format!("because it is defined in {from}"));
        } else {
            complete_part(property, known, &path, &from, errors);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(schema: Value) -> Vec<String> {
        let mut errors = ErrorList::new();
        check(&schema, &Path::new("s"), &mut errors);
        errors.into_iter().map(|error| error.to_string()).collect()
    }

    #[test]
    fn structural_schemas() {
        let port = json!({"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}]});
        let good = json!({"type": "object", "properties": {"port": port, "metadata": {"type": "object"},
            "spec": {"type": "object", "properties": {"a": {"type": "string"}}, "anyOf": [{"properties": {"a": {"minLength": 1}}}]}}});
        assert_eq!(faults(good), Vec::<String>::new());
        let bad = json!({"type": "object", "properties": {"a": {}, "b": {"type": "array"},
            "c": {"type": "string", "not": {"type": "string", "properties": {"z": {}}}}}});
        assert_eq!(
            faults(bad),
            [
                "s.properties[a].type: Required value: must not be empty for specified object fields",
                "s.properties[b].items: Required value: must be specified",
                "s.properties[c].not.type: Forbidden: must be empty to be structural",
            ]
        );
        let lost = json!({"type": "object", "anyOf": [{"properties": {"z": {"minLength": 1}}}]});
        assert_eq!(
            faults(lost),
            ["s.properties[z]: Required value: because it is defined in s.anyOf[0].properties[z]"]
        );
    }

    #[test]
    fn words_that_make_a_schema_unreadable() {
        let schema = json!({"properties": {"a": {"$schema": "x"}}});
        assert_eq!(
            unreadable(&schema).as_deref(),
            Some("OpenAPIV3Schema 'schema' is not supported")
        );
        assert_eq!(unreadable(&json!({"type": "object"})), None);
    }
}
