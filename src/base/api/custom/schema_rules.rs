//! Validation of `openAPIV3Schema`, beyond the rules for structural schemas.

use std::collections::HashSet;

use serde_json::Value;

use super::cost::{self, Cardinality, Costs};
use super::node::SchemaNode;
use super::rules::{RuleAnalysis, type_of};
use super::{rules, shape, structural, values};
use crate::cel::Type;
use crate::field::{ErrorList, Path};
use crate::meta::{at, boolean, get, items, text};

const TYPES: &[&str] = &["array", "boolean", "integer", "number", "object", "string"];
pub(super) const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
pub(super) const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
pub(super) const EMBEDDED: &str = "x-kubernetes-embedded-resource";
const LIST_TYPE: &str = "x-kubernetes-list-type";
const MAP_TYPE: &str = "x-kubernetes-map-type";
const MAP_KEYS: &str = "x-kubernetes-list-map-keys";
const REASONS: &[&str] = &[
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];

/// Validates a version's schema; `path` is that of `openAPIV3Schema`. `known` is true if the schema is unchanged.
pub(super) fn root(schema: &Value, path: &Path<'_>, known: bool, errors: &mut ErrorList) {
    let mut found = ErrorList::new();
    if boolean(schema, &["nullable"]) {
        let why = "nullable cannot be true at the root";
        found.forbidden(&path.child("nullable"), why);
    }
    let unreadable = shape::unreadable(schema);
    let mut sound = unreadable.is_none();
    if sound {
        let mut faults = ErrorList::new();
        shape::check(schema, path, &mut faults);
        if faults.is_empty() {
            defaults(schema, path, &mut faults);
        }
        sound = faults.is_empty();
        found.extend(faults);
    }
    let costs = Costs::new(known);
    let place = SchemaContext {
        root: true,
        in_metadata: false,
        no_defaults: None,
        lost: None,
        places: Some(1),
        costs: sound.then_some(&costs),
    };
    let mut faults = SchemaErrors::default();
    node(schema, path, &place, &mut faults);
    found.extend(faults.schema);
    found.extend(faults.rules);
    if let Some(why) = unreadable.filter(|_| found.is_empty()) {
        found.invalid(path, "", why);
    }
    if let Some((rules, why)) = costs.over_budget() {
        for rule in rules {
            let detail = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            found.forbidden(&Path::new(&rule), detail);
        }
        found.forbidden(path, why);
    }
    errors.extend(found);
}

/// The errors of the schema itself, and those of its CEL rules, which are only checked if the schema is valid.
#[derive(Default)]
struct SchemaErrors {
    schema: ErrorList,
    rules: ErrorList,
}

/// What a subschema inherits from its position.
struct SchemaContext<'c> {
    root: bool,
    in_metadata: bool,
    /// The reason, if any, why defaults are forbidden here.
    no_defaults: Option<String>,
    /// The path of the enclosing schema, if any, whose values cannot be correlated with old values.
    lost: Option<String>,
    places: Cardinality,
    /// `None`: rules are not compiled here.
    costs: Option<&'c Costs>,
}

impl SchemaContext<'_> {
    /// The context of a child schema. `lost` is true if its values cannot be correlated with old values.
    fn inside(&self, schema: &Value, path: &Path<'_>, lost: bool) -> Self {
        Self {
            root: false,
            in_metadata: self.in_metadata,
            no_defaults: self.no_defaults.clone(),
            lost: self.lost.clone().or_else(|| lost.then(|| path.to_string())),
            places: cost::child_cardinality(schema, self.places),
            costs: self.costs,
        }
    }

    /// The context of a value validation, such as a branch of `allOf`.
    fn part(&self) -> Self {
        Self {
            root: false,
            in_metadata: self.in_metadata,
            no_defaults: self.no_defaults.clone(),
            lost: self.lost.clone(),
            places: self.places,
            costs: None,
        }
    }
}

fn node(schema: &Value, path: &Path<'_>, place: &SchemaContext<'_>, faults: &mut SchemaErrors) {
    let before = faults.schema.len();
    forbidden_words(schema, path, place, &mut faults.schema);
    members(schema, path, place, faults);
    let errors = &mut faults.schema;
    if get(schema, PRESERVE) == &Value::Bool(false) {
        errors.invalid(&path.child(PRESERVE), false, "must be true or undefined");
    }
    maps(schema, path, errors);
    lists(schema, path, errors);
    list_keys(schema, path, errors);
    rule_texts(schema, path, errors);
    let rules = items(schema, &["x-kubernetes-validations"]);
    if let (false, true, Some(costs)) = (rules.is_empty(), errors.len() == before, place.costs) {
        let list = path.child("x-kubernetes-validations");
        let schema = &SchemaNode::new(schema);
        let Some(kind) = type_of(schema, place.root) else {
            let why = "internal error: failed to construct type information for x-kubernetes-validations rules: unable to convert structural schema to CEL declarations";
            faults.rules.internal(&list, why);
            return;
        };
        for (index, rule) in rules.iter().enumerate() {
            let (what, place) = ((schema, &kind), (place, costs));
            compiled(rule, what, place, &list.index(index), &mut faults.rules);
        }
    }
}

/// Validates all child schemas.
fn members(schema: &Value, path: &Path<'_>, place: &SchemaContext<'_>, faults: &mut SchemaErrors) {
    let additional = get(schema, "additionalProperties");
    if additional.is_object() {
        let mut inside = place.inside(schema, path, false);
        if place.in_metadata {
            let why = "must not be set inside additionalProperties applying to object metadata";
            inside.no_defaults = Some(why.to_owned());
        }
        node(
            additional,
            &path.child("additionalProperties"),
            &inside,
            faults,
        );
    }
    let properties = path.child("properties");
    for (name, property) in get(schema, "properties").as_object().into_iter().flatten() {
        let mut inside = place.inside(schema, path, false);
        let whole = place.root || boolean(schema, &[EMBEDDED]);
        if whole && matches!(name.as_str(), "metadata" | "kind" | "apiVersion") {
            inside.in_metadata = true;
            if place.root {
                inside.no_defaults = Some(format!("must not be set in top-level {name}"));
            }
        }
        node(property, &properties.key(name), &inside, faults);
    }
    let part = place.part();
    if get(schema, "not").is_object() {
        node(get(schema, "not"), &path.child("not"), &part, faults);
    }
    for key in ["allOf", "oneOf", "anyOf"] {
        let list = path.child(key);
        for (index, one) in items(schema, &[key]).iter().enumerate() {
            node(one, &list.index(index), &part, faults);
        }
    }
    for key in ["definitions", "dependencies"] {
        let map = path.child(key);
        for (name, one) in get(schema, key).as_object().into_iter().flatten() {
            if one.is_object() {
                node(one, &map.key(name), &part, faults);
            }
        }
    }
    let at_items = path.child("items");
    let inside = place.inside(schema, path, text(schema, &[LIST_TYPE]) != "map");
    match get(schema, "items") {
        item @ Value::Object(_) => node(item, &at_items, &inside, faults),
        Value::Array(list) => {
            for (index, one) in list.iter().enumerate() {
                node(one, &at_items.index(index), &inside, faults);
            }
        }
        _ => {}
    }
}

fn forbidden_words(
    schema: &Value,
    path: &Path<'_>,
    place: &SchemaContext<'_>,
    errors: &mut ErrorList,
) {
    let kind = text(schema, &["type"]);
    if !kind.is_empty() && !TYPES.contains(&kind) {
        errors.not_supported(&path.child("type"), kind, TYPES);
    }
    if let Some(why) = &place.no_defaults
        && !get(schema, "default").is_null()
    {
        errors.forbidden(&path.child("default"), why.as_str());
    }
    for key in [
        "id",
        "additionalItems",
        "patternProperties",
        "definitions",
        "dependencies",
        "$ref",
    ] {
        let said = match get(schema, key) {
            Value::Null => false,
            Value::String(text) => !text.is_empty() || key == "$ref",
            Value::Object(map) => {
                !map.is_empty() || matches!(key, "dependencies" | "additionalItems")
            }
            _ => true,
        };
        if said {
            errors.forbidden(&path.child(key), format!("{key} is not supported"));
        }
    }
    if kind == "null" {
        let why = "type cannot be set to null, use nullable as an alternative";
        errors.forbidden(&path.child("type"), why);
    }
    if get(schema, "items").is_array() {
        let why = "items must be a schema object and not an array";
        errors.forbidden(&path.child("items"), why);
    }
    if place.in_metadata && boolean(schema, &[EMBEDDED]) {
        let why = "must not be used inside of resource meta";
        errors.forbidden(&path.child(EMBEDDED), why);
    }
    if boolean(schema, &["uniqueItems"]) {
        errors.forbidden(
            &path.child("uniqueItems"),
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
        );
    }
    let some = get(schema, "properties")
        .as_object()
        .is_some_and(|map| !map.is_empty());
    let additional = get(schema, "additionalProperties");
    if some && (additional.is_object() || additional == &Value::Bool(false)) {
        let why = "additionalProperties and properties are mutual exclusive";
        errors.forbidden(&path.child("additionalProperties"), why);
    }
}

/// Checks that the keyword `key` is only used with the type `wanted`.
fn for_type(
    schema: &Value,
    key: &str,
    wanted: &str,
    path: &Path<'_>,
    errors: &mut ErrorList,
) -> bool {
    let kind = text(schema, &["type"]);
    let why = format!("must be {wanted} if {key} is specified");
    match kind {
        "" => errors.required(&path.child("type"), why),
        kind if kind != wanted => errors.invalid(&path.child("type"), kind, why),
        _ => return true,
    }
    false
}

fn maps(schema: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let Some(kind) = get(schema, MAP_TYPE).as_str() else {
        return;
    };
    for_type(schema, MAP_TYPE, "object", path, errors);
    let valid = ["atomic", "granular"];
    if !valid.contains(&kind) {
        errors.not_supported(&path.child(MAP_TYPE), kind, &valid);
    }
}

fn lists(schema: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let Some(kind) = get(schema, LIST_TYPE).as_str() else {
        return;
    };
    let item = get(schema, "items");
    if for_type(schema, LIST_TYPE, "array", path, errors) && kind == "set" {
        let at_items = path.child("items");
        let (key, atomic) = match text(item, &["type"]) {
            "array" => (LIST_TYPE, matches!(text(item, &[LIST_TYPE]), "" | "atomic")),
            "object" => (MAP_TYPE, text(item, &[MAP_TYPE]) == "atomic"),
            _ => ("", true),
        };
        if !atomic {
            let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
            errors.invalid(&at_items.child(key), get(item, LIST_TYPE).clone(), why);
        }
    }
    let valid = ["atomic", "set", "map"];
    if !valid.contains(&kind) {
        errors.not_supported(&path.child(LIST_TYPE), kind, &valid);
    }
}

/// Validates `x-kubernetes-list-map-keys`.
fn list_keys(schema: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let kind = get(schema, LIST_TYPE).as_str();
    let keys = items(schema, &[MAP_KEYS]);
    let why = "must be map if x-kubernetes-list-map-keys is non-empty";
    match kind {
        None if !keys.is_empty() => errors.required(&path.child(LIST_TYPE), why),
        Some(kind) if kind != "map" && !keys.is_empty() => {
            errors.invalid(&path.child(LIST_TYPE), kind, why);
        }
        _ => {}
    }
    let (item, at_items) = (get(schema, "items"), path.child("items"));
    if kind == Some("map") {
        if keys.is_empty() {
            let why = "must not be empty if x-kubernetes-list-type is map";
            errors.required(&path.child(MAP_KEYS), why);
        }
        match item {
            Value::Null => {
                let why = "must have a schema if x-kubernetes-list-type is map";
                errors.required(&at_items, why);
            }
            Value::Array(_) => {
                let why = "must only have a single schema if x-kubernetes-list-type is map";
                errors.invalid(&at_items, item.clone(), why);
            }
            _ if text(item, &["type"]) != "object" => {
                let why = "must be object if parent array's x-kubernetes-list-type is map";
                errors.invalid(&at_items.child("type"), text(item, &["type"]), why);
            }
            _ => named_keys(item, keys, path, errors),
        }
    }
    if matches!(kind, Some("set" | "map")) && boolean(item, &["nullable"]) {
        let why = format!(
            "cannot be nullable when {LIST_TYPE} is {}",
            kind.unwrap_or_default()
        );
        errors.forbidden(&at_items.child("nullable"), why);
    }
    if kind == Some("map") {
        required_keys(item, keys, &at_items, errors);
    }
}

fn named_keys(item: &Value, keys: &[Value], path: &Path<'_>, errors: &mut ErrorList) {
    let properties = path.child("items.properties");
    let mut known = HashSet::new();
    for key in keys {
        let name = key.as_str().unwrap_or_default();
        let property = at(item, &["properties", name]);
        if property.is_null() {
            let why = "entries must all be names of item properties";
            errors.invalid(&path.child(MAP_KEYS), keys, why);
        } else if matches!(text(property, &["type"]), "array" | "object") {
            let why = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.invalid(&properties.key(name).child("type"), "object", why);
        }
        if !known.insert(key) {
            let why = "must not contain duplicate entries";
            errors.invalid(&path.child(MAP_KEYS), keys, why);
        }
    }
}

/// Every element must have a value for each key.
fn required_keys(item: &Value, keys: &[Value], at_items: &Path<'_>, errors: &mut ErrorList) {
    let properties = at_items.child("properties");
    for key in keys {
        let name = key.as_str().unwrap_or_default();
        let property = at(item, &["properties", name]);
        if property.is_null() {
            continue;
        }
        let place = properties.key(name);
        if !items(item, &["required"]).contains(key) && get(property, "default").is_null() {
            let why = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.required(&place.child("default"), why);
        }
        if boolean(property, &["nullable"]) {
            let why = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errors.forbidden(&place.child("nullable"), why);
        }
    }
}

/// Validates all defaults, recursively.
fn defaults(schema: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    default(schema, path, errors);
    for key in ["items", "additionalProperties"] {
        if get(schema, key).is_object() {
            defaults(get(schema, key), &path.child(key), errors);
        }
    }
    let properties = path.child("properties");
    for (name, property) in get(schema, "properties").as_object().into_iter().flatten() {
        defaults(property, &properties.key(name), errors);
    }
}

/// A default must be valid under its own schema.
fn default(schema: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let Some(default) = schema.get("default").filter(|default| !default.is_null()) else {
        return;
    };
    let place = path.child("default");
    let schema = &SchemaNode::new(schema);
    let mut pruned = default.clone();
    if !structural::prune(schema, &mut pruned, false).is_empty() {
        errors.invalid(&place, default.clone(), "must not have unknown fields");
    }
    let faults = values::check_default(schema, default, &place);
    if faults.is_empty() {
        let place = place.to_string();
        errors.extend(rules::validate_default(schema, default, &place));
    }
    errors.extend(faults);
}

/// The checks of `x-kubernetes-validations` that need no compilation.
fn rule_texts(schema: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    let list = path.child("x-kubernetes-validations");
    for (index, rule) in items(schema, &["x-kubernetes-validations"])
        .iter()
        .enumerate()
    {
        let place = list.index(index);
        let part = |key: &str| text(rule, &[key]);
        let blank = |key: &str| !part(key).is_empty() && part(key).trim().is_empty();
        let lines = |key: &str| part(key).trim().contains(['\r', '\n']);
        let message = place.child("message");
        if part("rule").trim().is_empty() {
            errors.required(&place.child("rule"), "rule is not specified");
        } else if blank("message") {
            errors.invalid(&message, part("message"), "must be non-empty if specified");
        } else if lines("message") {
            errors.invalid(&message, part("message"), "must not contain line breaks");
        } else if lines("rule") && part("message").is_empty() {
            let why = "message must be specified if rule contains line breaks";
            errors.required(&message, why);
        }
        if blank("messageExpression") {
            let why = "messageExpression must be non-empty if specified";
            errors.required(&place.child("messageExpression"), why);
        }
        if let Some(reason) = get(rule, "reason").as_str()
            && !REASONS.contains(&reason)
        {
            errors.not_supported(&place.child("reason"), reason, REASONS);
        }
        let (field, at_field) = (part("fieldPath"), place.child("fieldPath"));
        if blank("fieldPath") {
            errors.invalid(&at_field, field, "must be non-empty if specified");
        }
        if field.contains(['\r', '\n']) {
            errors.invalid(&at_field, field, "must not contain line breaks");
        }
        if !field.is_empty() && !leads_somewhere(schema, field) {
            errors.invalid(&at_field, field, "must be a valid path");
        }
    }
}

fn compiled(
    rule: &Value,
    (schema, kind): (&SchemaNode, &Type),
    at_place: (&SchemaContext<'_>, &Costs),
    place: &Path<'_>,
    errors: &mut ErrorList,
) {
    let (at_place, costs) = at_place;
    let found = rules::analyze(rule, schema, at_place.root, kind);
    let RuleAnalysis {
        message, uses_old, ..
    } = found;
    let (own, at_message) = (place.child("rule"), place.child("messageExpression"));
    let cost = *found.rule.as_ref().unwrap_or(&0);
    let cost = cost::total_cost(schema, at_place.root, at_place.places, cost);
    if let Some(why) = costs.count("estimated rule cost", cost, || own.to_string()) {
        errors.forbidden(&own, why);
    }
    if let Err(why) = found.rule {
        errors.invalid(&own, rule.clone(), why);
    }
    match message {
        Some(Ok(cost)) => {
            let what = "estimated messageExpression cost";
            if let Some(why) = costs.count(what, cost, || at_message.to_string()) {
                errors.forbidden(&at_message, why);
            }
        }
        Some(Err(why)) => errors.invalid(&at_message, rule.clone(), why),
        None => {}
    }
    let optional = get(rule, "optionalOldSelf");
    if !uses_old && !optional.is_null() {
        let why = "may not be set if oldSelf is not used in rule";
        errors.invalid(&place.child("optionalOldSelf"), optional.clone(), why);
    }
    if let Some(lost) = at_place.lost.as_ref().filter(|_| uses_old) {
        let detail = format!(
            "oldSelf cannot be used on the uncorrelatable portion of the schema within {lost}"
        );
        errors.invalid(&own, text(rule, &["rule"]), detail);
    }
}

fn leads_somewhere(schema: &Value, path: &str) -> bool {
    let Some(steps) = path.strip_prefix('.') else {
        return path.starts_with('[');
    };
    let mut at_schema = schema;
    for step in steps.split(['.', '[']) {
        let step = step.trim_end_matches(']').trim_matches(['\'', '"']);
        let next = at(at_schema, &["properties", step]);
        at_schema = match get(at_schema, "additionalProperties") {
            additional if next.is_null() && additional.is_object() => additional,
            _ => next,
        };
        if at_schema.is_null() {
            return false;
        }
    }
    true
}
