//! Validates values against a schema, with upstream's messages.

use std::cell::LazyCell;
use std::collections::HashSet;

use serde_json::Value;

use super::formats;
use super::node::SchemaNode;
use crate::field::{ErrorKind, ErrorList, FieldError, Path, go_quote};
use crate::meta::get;
use crate::names;

/// Validates a custom resource. Errors in values that an update leaves unchanged are ignored (ratcheting).
pub fn check(schema: &SchemaNode, object: &Value, old: Option<&Value>) -> ErrorList {
    let mut checker = Checker::new("");
    checker.value(schema, object, &ValuePath::default());
    let faults = checker.faults.into_iter();
    let is_double = |fault: &LocatedError| fault.error.kind == ErrorKind::Duplicate;
    let had_doubles = LazyCell::new(|| {
        let mut before = Checker::new("");
        before.value(schema, old.unwrap_or(&Value::Null), &ValuePath::default());
        before.faults.iter().any(is_double)
    });
    let changed = |fault: &LocatedError| match old {
        Some(_) if is_double(fault) => !*had_doubles,
        Some(old) => both(schema, object, old, &fault.pointer).is_none_or(|(new, old)| new != old),
        None => true,
    };
    faults
        .filter(changed)
        .take(MAX_REPORTED)
        .map(|fault| fault.error)
        .collect()
}

const MAX_REPORTED: usize = 1_000;
/// The maximum number of errors collected before ratcheting filters them.
const MAX_COLLECTED: usize = 20_000;

/// The new and old values at `pointer`. Elements of a map list are correlated by key, not by index.
fn both<'v>(
    mut schema: &SchemaNode,
    mut new: &'v Value,
    mut old: &'v Value,
    pointer: &str,
) -> Option<(&'v Value, &'v Value)> {
    for step in pointer.split('/').skip(1) {
        let (step, is_list) = (format!("/{step}"), new.is_array());
        new = new.pointer(&step)?;
        old = match schema.list("x-kubernetes-list-map-keys") {
            [] => old.pointer(&step)?,
            keys => old.as_array()?.iter().find(|one| {
                let mut names = keys.iter().filter_map(Value::as_str);
                names.all(|name| one.get(name) == new.get(name))
            })?,
        };
        let other = if is_list {
            schema.child("items")
        } else {
            schema.additional()
        };
        let name = step[1..].replace("~1", "/").replace("~0", "~");
        schema = schema
            .property(&name)
            .or(other)
            .unwrap_or(SchemaNode::empty());
    }
    Some((new, old))
}

/// Validates the status of a custom resource; paths in the messages are relative to the status.
pub fn check_status(schema: &SchemaNode, object: &Value, old: Option<&Value>) -> ErrorList {
    let schema = schema.property("status").unwrap_or(SchemaNode::empty());
    let status = get(object, "status");
    if status.is_null() {
        return ErrorList::new();
    }
    let old = old.map(|old| get(old, "status"));
    let errors = check(schema, status, old).into_iter().map(|mut error| {
        error.field = match error.field.as_str() {
            "<nil>" => "status".to_owned(),
            name => format!("status.{name}"),
        };
        error
    });
    errors.collect()
}

/// Validates a default value; its own path is empty.
pub fn check_default(schema: &SchemaNode, value: &Value, path: &Path<'_>) -> ErrorList {
    let mut checker = Checker::new(&path.to_string());
    checker.value(schema, value, &ValuePath::default());
    let faults = checker.faults.into_iter();
    faults.map(|fault| fault.error).collect()
}

struct LocatedError {
    /// The JSON pointer of the invalid value.
    pointer: String,
    error: FieldError,
}

#[derive(Clone, Default)]
struct ValuePath {
    /// `spec.list[0].x`
    name: String,
    pointer: String,
}

impl ValuePath {
    /// The maximum length of a name or pointer: every child value and every error holds a copy.
    const LONGEST: usize = 512;
    /// Replaces a pointer that is too long. It has no steps, so its errors are ratcheted only if the whole object is
    /// unchanged.
    const LOST: &str = "~";

    fn below(&self, mut name: String, mut pointer: String) -> Self {
        if name.len() > Self::LONGEST {
            name = name.chars().take(Self::LONGEST).collect();
        }
        if self.pointer == Self::LOST || pointer.len() > Self::LONGEST {
            pointer = Self::LOST.to_owned();
        }
        Self { name, pointer }
    }

    fn child(&self, key: &str) -> Self {
        let dot = if self.name.is_empty() { "" } else { "." };
        let step = key.replace('~', "~0").replace('/', "~1");
        self.below(
            format!("{}{dot}{key}", self.name),
            format!("{}/{step}", self.pointer),
        )
    }

    fn index(&self, index: usize) -> Self {
        self.below(
            format!("{}[{index}]", self.name),
            format!("{}/{index}", self.pointer),
        )
    }
}

struct Checker {
    /// The prefix of every path.
    base: String,
    faults: Vec<LocatedError>,
}

/// The JSON type name of a value.
fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if !number.is_i64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// The schema's format, if it is a supported one.
fn known_format(schema: &SchemaNode) -> &str {
    let format = schema.text("format");
    if formats::is_known(schema.text("type"), format) {
        format
    } else {
        ""
    }
}

/// The format that a value has implicitly.
fn format_of(value: &Value) -> &'static str {
    match value {
        Value::Number(number) if !number.is_i64() => "float64",
        Value::Number(_) => "int64",
        _ => "",
    }
}

fn has_type(wanted: &str, value: &Value) -> bool {
    let found = type_of(value);
    found == wanted
        || (wanted == "number" && found == "integer")
        || (wanted == "integer"
            && value
                .as_f64()
                .is_some_and(|number| number.fract() == 0.0 && number.abs() < 2_f64.powi(53)))
}

impl Checker {
    fn new(base: &str) -> Self {
        Self {
            base: base.to_owned(),
            faults: Vec::new(),
        }
    }

    fn keep(&mut self, mut fault: LocatedError) {
        if self.faults.len() == MAX_COLLECTED {
            // This error represents all later ones, so it is ratcheted only if the whole object is unchanged.
            ValuePath::LOST.clone_into(&mut fault.pointer);
            fault.error.kind = ErrorKind::Invalid;
        }
        if self.faults.len() <= MAX_COLLECTED {
            self.faults.push(fault);
        }
    }

    fn add(
        &mut self,
        place: &ValuePath,
        kind: ErrorKind,
        value: Option<Value>,
        detail: impl Into<String>,
    ) {
        let field = match (self.base.as_str(), place.name.as_str()) {
            ("", "") => "<nil>".to_owned(),
            ("", name) => name.to_owned(),
            (base, "") => base.to_owned(),
            (base, name) => format!("{base}.{name}"),
        };
        self.keep(LocatedError {
            pointer: place.pointer.clone(),
            error: FieldError {
                kind,
                field,
                value,
                detail: detail.into(),
            },
        });
    }

    fn invalid(&mut self, place: &ValuePath, value: &Value, what: &str) {
        let detail = format!("{} in body {what}", place.name);
        self.add(place, ErrorKind::Invalid, Some(value.clone()), detail);
    }

    fn value(&mut self, schema: &SchemaNode, value: &Value, place: &ValuePath) {
        if !(value.is_null() && schema.boolean("nullable")) {
            self.kind(schema, value, place);
        }
        self.enumeration(schema, value, place);
        if value.is_null() {
            return;
        }
        match value {
            Value::String(string) => self.string(schema, string, value, place),
            Value::Number(number) => {
                self.number(schema, number.as_f64().unwrap_or(0.0), value, place)
            }
            Value::Array(list) => self.list(schema, list, place),
            Value::Object(map) => self.object(schema, map, value, place),
            _ => {}
        }
        self.combinations(schema, value, place);
    }

    /// Checks the value's type; the later checks run even if it is wrong.
    fn kind(&mut self, schema: &SchemaNode, value: &Value, place: &ValuePath) {
        let (wanted, fits) = if schema.boolean("x-kubernetes-int-or-string") {
            (
                "integer,string",
                has_type("integer", value) || has_type("string", value),
            )
        } else {
            let wanted = schema.text("type");
            (wanted, wanted.is_empty() || has_type(wanted, value))
        };
        if fits {
            return;
        }
        let found = type_of(value);
        let format = known_format(schema);
        let (wanted, found) = match value {
            // With a format, strings and lists pass here: the format check reports them.
            Value::String(_) | Value::Array(_)
                if !format.is_empty() && !matches!(wanted, "number" | "integer") =>
            {
                return;
            }
            Value::Bool(_) | Value::Number(_) | Value::Object(_) if !format.is_empty() => {
                (format, format_of(value))
            }
            _ => (wanted, found),
        };
        let detail = format!("{} in body must be of type {wanted}: {found:?}", place.name);
        self.add(place, ErrorKind::TypeInvalid, Some(found.into()), detail);
    }

    fn enumeration(&mut self, schema: &SchemaNode, value: &Value, place: &ValuePath) {
        let allowed = schema.list("enum");
        if allowed.is_empty() || allowed.contains(value) {
            return;
        }
        let list: Vec<String> = allowed
            .iter()
            .map(|one| go_quote(&one.as_str().map_or_else(|| one.to_string(), str::to_owned)))
            .collect();
        let detail = format!("supported values: {}", list.join(", "));
        self.add(place, ErrorKind::NotSupported, Some(value.clone()), detail);
    }

    fn string(&mut self, schema: &SchemaNode, string: &str, value: &Value, place: &ValuePath) {
        // Only the first violated constraint is reported.
        let length = string.chars().count() as u64;
        let bound = |key: &str| schema.get(key).as_u64();
        let pattern = schema.text("pattern");
        if let Some(most) = bound("maxLength").filter(|most| length > *most) {
            let unit = if most == 1 { "byte" } else { "bytes" };
            let detail = format!("may not be more than {most} {unit}");
            self.add(place, ErrorKind::TooLong, None, detail);
        } else if let Some(least) = bound("minLength").filter(|least| length < *least) {
            self.invalid(
                place,
                value,
                &format!("should be at least {least} chars long"),
            );
        } else if !pattern.is_empty() && super::pattern::matches(pattern, string) == Some(false) {
            self.invalid(place, value, &format!("should match '{pattern}'"));
        }
        let format = known_format(schema);
        if !formats::fits(format, string) {
            let detail = format!(
                "{} in body must be of type {format}: {string:?}",
                place.name
            );
            self.add(place, ErrorKind::TypeInvalid, Some(value.clone()), detail);
        }
    }

    fn number(&mut self, schema: &SchemaNode, number: f64, value: &Value, place: &ValuePath) {
        let kind = schema.text("type");
        let is_unfit = match (kind, schema.text("format")) {
            ("integer", _) if number.fract() != 0.0 => true,
            ("integer", "int32") => !(f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&number),
            ("integer", _) => !value.is_i64() && number.abs() >= 2_f64.powi(63),
            ("number", "float") => (number as f32).is_infinite(),
            _ => false,
        };
        if is_unfit {
            let format = match known_format(schema) {
                "" => " (default format)".to_owned(),
                format => format!(" with format {format}"),
            };
            let detail = format!(
                "Checked value must be of type {kind}{format} in {}",
                place.name
            );
            self.keep(LocatedError {
                pointer: place.pointer.clone(),
                error: FieldError {
                    kind: ErrorKind::Invalid,
                    field: "<nil>".to_owned(),
                    value: Some("".into()),
                    detail,
                },
            });
        }
        let bound = |key: &str| schema.get(key).as_f64();
        if let Some(most) = bound("maximum") {
            let exclusive = schema.boolean("exclusiveMaximum");
            if number > most || (exclusive && number >= most) {
                let or_equal = if exclusive { "" } else { " or equal to" };
                self.invalid(
                    place,
                    value,
                    &format!("should be less than{or_equal} {most}"),
                );
            }
        }
        if let Some(least) = bound("minimum") {
            let exclusive = schema.boolean("exclusiveMinimum");
            if number < least || (exclusive && number <= least) {
                let or_equal = if exclusive { "" } else { " or equal to" };
                self.invalid(
                    place,
                    value,
                    &format!("should be greater than{or_equal} {least}"),
                );
            }
        }
        if let Some(factor) = bound("multipleOf").filter(|factor| *factor != 0.0) {
            let quotient = number / factor;
            if (quotient - quotient.round()).abs() > 1e-9 {
                self.invalid(place, value, &format!("should be a multiple of {factor}"));
            }
        }
    }

    fn list(&mut self, schema: &SchemaNode, list: &[Value], place: &ValuePath) {
        let length = list.len() as u64;
        self.at_most(schema.get("maxItems"), length, place);
        if let Some(least) = schema
            .get("minItems")
            .as_u64()
            .filter(|least| length < *least)
        {
            let what = format!("should have at least {least} items");
            self.invalid(place, &length.into(), &what);
        }
        for (index, item) in list.iter().enumerate() {
            self.value(schema.items(), item, &place.index(index));
        }
        self.doubles(schema, list, place);
    }

    fn at_most(&mut self, limit: &Value, length: u64, place: &ValuePath) {
        if let Some(most) = limit.as_u64().filter(|most| length > *most) {
            let unit = if most == 1 { "item" } else { "items" };
            let detail = format!("must have at most {most} {unit}");
            self.add(place, ErrorKind::TooMany, Some(length.into()), detail);
        }
    }

    /// Reports duplicate elements of sets and duplicate keys of map lists.
    fn doubles(&mut self, schema: &SchemaNode, list: &[Value], place: &ValuePath) {
        let keys = schema.list("x-kubernetes-list-map-keys");
        let kind = schema.text("x-kubernetes-list-type");
        let key_of = |item: &Value| -> Value {
            if kind == "set" {
                return item.clone();
            }
            let names = keys.iter().filter_map(Value::as_str);
            let pairs = names.filter_map(|name| Some((name.to_owned(), item.get(name)?.clone())));
            Value::Object(pairs.collect())
        };
        if !matches!(kind, "set" | "map") {
            return;
        }
        let mut seen = HashSet::with_capacity(list.len());
        for (index, item) in list.iter().enumerate() {
            if kind == "map" && !item.is_object() {
                let why = "must be an object for an array of list-type map";
                let at = place.index(index);
                self.add(&at, ErrorKind::Invalid, Some(item.clone()), why);
                continue;
            }
            let key = key_of(item);
            // Object keys are sorted, so equal values serialize identically.
            if !seen.insert(key.to_string()) {
                self.add(&place.index(index), ErrorKind::Duplicate, Some(key), "");
            }
        }
    }

    /// An embedded resource needs `apiVersion`, `kind` and valid metadata.
    fn embedded(&mut self, value: &Value, place: &ValuePath) {
        for key in ["apiVersion", "kind"] {
            let at = place.child(key);
            match get(value, key) {
                Value::Null => self.add(&at, ErrorKind::Required, None, ""),
                Value::String(text) if text.is_empty() => {
                    self.add(
                        &at,
                        ErrorKind::Invalid,
                        Some("".into()),
                        "must not be empty",
                    );
                }
                Value::String(text) if key == "kind" => {
                    let faults = names::dns1035_label(&text.to_lowercase());
                    if !faults.is_empty() {
                        let why = format!(
                            "may have mixed case, but should otherwise match: {}",
                            faults.join(",")
                        );
                        self.add(&at, ErrorKind::Invalid, Some(text.as_str().into()), why);
                    }
                }
                Value::String(text) if text.matches('/').count() > 1 => {
                    let why = format!("unexpected GroupVersion string: {text}");
                    self.add(&at, ErrorKind::Invalid, Some(text.as_str().into()), why);
                }
                Value::String(_) => {}
                // Already rejected during decoding.
                _ => {}
            }
        }
        let metadata = place.child("metadata");
        let mut errors = ErrorList::new();
        let path = Path::new(&metadata.name);
        crate::validate::embedded_metadata(get(value, "metadata"), &path, &mut errors);
        for error in errors {
            self.keep(LocatedError {
                pointer: metadata.pointer.clone(),
                error,
            });
        }
    }

    fn object(
        &mut self,
        schema: &SchemaNode,
        map: &serde_json::Map<String, Value>,
        value: &Value,
        place: &ValuePath,
    ) {
        if schema.boolean("x-kubernetes-embedded-resource") {
            self.embedded(value, place);
        }
        let length = map.len() as u64;
        self.at_most(schema.get("maxProperties"), length, place);
        if let Some(least) = schema
            .get("minProperties")
            .as_u64()
            .filter(|least| length < *least)
        {
            let what = format!("should have at least {least} properties");
            self.invalid(place, &length.into(), &what);
        }
        for name in schema.list("required").iter().filter_map(Value::as_str) {
            if !map.contains_key(name) {
                let mut at = place.child(name);
                at.pointer.clone_from(&place.pointer);
                self.add(&at, ErrorKind::Required, None, "");
            }
        }
        for (key, member) in map {
            if let Some(known) = schema.property(key).or(schema.additional()) {
                self.value(known, member, &place.child(key));
            } else if schema.get("additionalProperties") == &Value::Bool(false) {
                let detail = format!("{}.{key} in body is a forbidden property", place.name);
                self.add(place, ErrorKind::Invalid, Some(key.as_str().into()), detail);
            }
        }
    }

    /// Upstream reports these errors without a field or a value.
    fn combination(&mut self, place: &ValuePath, what: &str) {
        self.keep(LocatedError {
            pointer: place.pointer.clone(),
            error: FieldError {
                kind: ErrorKind::Invalid,
                field: "<nil>".to_owned(),
                value: Some("".into()),
                detail: format!("{:?} {what}", place.name),
            },
        });
    }

    /// The errors of a value under a subschema.
    fn misfits(&self, schema: &SchemaNode, value: &Value, place: &ValuePath) -> Vec<LocatedError> {
        let mut checker = Self::new(&self.base);
        checker.value(schema, value, place);
        checker.faults
    }

    fn combinations(&mut self, schema: &SchemaNode, value: &Value, place: &ValuePath) {
        for (key, wanted) in [
            ("anyOf", "at least one schema (anyOf)"),
            ("oneOf", "one and only one schema (oneOf). Found none valid"),
        ] {
            let mut tried = schema
                .children(key)
                .map(|one| self.misfits(one, value, place));
            let (mut fitting, mut first) = (0, None);
            for faults in tried.by_ref() {
                if faults.is_empty() {
                    fitting += 1;
                } else {
                    first = first.or(Some(faults));
                }
            }
            drop(tried);
            if fitting == 0 && first.is_some() {
                self.combination(place, &format!("must validate {wanted}"));
                for fault in first.into_iter().flatten() {
                    self.keep(fault);
                }
            } else if fitting > 1 && key == "oneOf" {
                let what = "must validate one and only one schema (oneOf)";
                self.combination(
                    place,
                    &format!("{what}. Found {fitting} valid alternatives"),
                );
            }
        }
        let mut fitting = 0;
        for part in schema.children("allOf") {
            let faults = self.misfits(part, value, place);
            fitting += usize::from(faults.is_empty());
            for fault in faults {
                self.keep(fault);
            }
        }
        if fitting < schema.children("allOf").count() {
            let none = if fitting == 0 { ". None validated" } else { "" };
            self.combination(
                place,
                &format!("must validate all the schemas (allOf){none}"),
            );
        }
        if let Some(not) = schema.child("not")
            && self.misfits(not, value, place).is_empty()
        {
            self.combination(place, "must not validate the schema (not)");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(schema: &Value, object: &Value, old: Option<&Value>) -> ErrorList {
        super::check(&SchemaNode::new(schema), object, old)
    }

    fn schema() -> Value {
        json!({"type": "object", "properties": {"spec": {"type": "object", "required": ["must"], "properties": {
            "size": {"type": "integer", "minimum": 1, "maximum": 10},
            "name": {"type": "string", "minLength": 2, "maxLength": 5, "pattern": "^[a-z]+$"},
            "port": {"x-kubernetes-int-or-string": true},
            "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
            "num": {"type": "number", "multipleOf": 0.5, "exclusiveMaximum": true, "maximum": 2},
            "or": {"oneOf": [{"required": ["a"]}, {"required": ["b"]}]}}}}})
    }

    fn faults(spec: Value) -> Vec<String> {
        let object = json!({"spec": spec});
        check(&schema(), &object, None)
            .into_iter()
            .map(|error| error.to_string())
            .collect()
    }

    #[test]
    fn words() {
        assert_eq!(
            faults(
                json!({"must": 1, "size": "3", "name": "A", "port": true, "set": ["x", "x"], "num": 2})
            ),
            [
                "spec.name: Invalid value: \"A\": spec.name in body should be at least 2 chars long",
                "spec.num: Invalid value: 2: spec.num in body should be less than 2",
                "spec.port: Invalid value: \"boolean\": spec.port in body must be of type integer,string: \"boolean\"",
                "spec.set[1]: Duplicate value: \"x\"",
                "spec.size: Invalid value: \"string\": spec.size in body must be of type integer: \"string\"",
            ]
        );
        assert_eq!(faults(json!({})), ["spec.must: Required value"]);
        assert_eq!(faults(json!({"must": 1, "or": {"a": 1, "b": 2}})).len(), 1);
    }

    #[test]
    fn long_sets_are_checked_in_one_pass() {
        let schema = json!({"type": "array", "x-kubernetes-list-type": "set"});
        let mut list: Vec<Value> = (0..200_000).map(Value::from).collect();
        list.push(json!(7));
        let found = check(&schema, &Value::from(list), None).0;
        assert_eq!(found.len(), 1, "{found:?}");
    }

    #[test]
    fn what_was_wrong_before_may_stay() {
        let old = json!({"spec": {"must": 1, "size": 11}});
        let mut new = old.clone();
        new["spec"]["name"] = json!("abc");
        assert!(check(&schema(), &new, Some(&old)).is_empty());
        new["spec"]["size"] = json!(12);
        assert_eq!(check(&schema(), &new, Some(&old)).len(), 1);
    }

    #[test]
    fn elements_are_forgiven_by_their_keys() {
        let schema = json!({"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
            "items": {"properties": {"k": {"type": "string", "maxLength": 1}}}});
        let list = |keys: &[&str]| -> Value { keys.iter().map(|key| json!({"k": key})).collect() };
        let old = list(&["a", "b", "long"]);
        for (new, faults) in [(&["long"][..], 0), (&["other"], 1), (&["b", "b"], 1)] {
            assert_eq!(
                check(&schema, &list(new), Some(&old)).len(),
                faults,
                "{new:?}"
            );
        }
    }

    #[test]
    fn what_typed_clients_cannot_read_or_use_is_refused() {
        let embedded = json!({"x-kubernetes-embedded-resource": true});
        let named = |name| json!({"apiVersion": "v1", "kind": "A", "metadata": {"name": name}});
        let with = |metadata| json!({"apiVersion": "v1", "kind": "A", "metadata": metadata});
        let held = |finalizer| with(json!({"finalizers": [finalizer]}));
        let owned = |uid| {
            let owner = json!({"apiVersion": "v1", "kind": "B", "name": "b", "uid": uid});
            with(json!({"ownerReferences": [owner]}))
        };
        for (schema, good, bad) in [
            (json!({"type": "integer"}), json!(i64::MAX), json!(u64::MAX)),
            (json!({"type": "integer"}), json!(1e3), json!(1e30)),
            (
                json!({"additionalProperties": false}),
                json!({}),
                json!({"a": 1}),
            ),
            (embedded.clone(), held("a/b"), held("a b")),
            (embedded.clone(), owned("u"), owned("")),
            (embedded, named("A:b"), named("a/b")),
        ] {
            assert!(check(&schema, &good, None).is_empty(), "{good}");
            assert!(!check(&schema, &bad, None).is_empty(), "{bad}");
        }
    }

    #[test]
    fn a_long_key_is_not_told_again_and_again() {
        let schema = json!({"additionalProperties": {"items": {"type": "string"}}});
        let key = "k".repeat(9_000);
        let errors = check(&schema, &json!({key: [1]}), Some(&json!({})));
        assert_eq!(errors.0[0].field.len(), ValuePath::LONGEST);
    }

    #[test]
    fn a_new_fault_cannot_hide_behind_very_many_old_ones() {
        let schema = json!({"items": {"type": "string"}});
        let old = vec![json!(1); MAX_COLLECTED + 10];
        let new = Value::from([&old[..], &[json!(2)]].concat());
        let old = Value::from(old);
        assert_eq!(check(&schema, &new, Some(&old)).len(), 1);
    }
}
