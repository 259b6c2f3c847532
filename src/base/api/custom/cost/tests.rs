#![allow(clippy::unwrap_used)]

use super::super::{rules, schema_rules};
use super::{Bounds, SchemaNode};
use crate::cel::max_cost;
use crate::field::{ErrorList, Path};
use serde_json::{Value, json};

/// What one run of a rule may cost at most.
fn cost(schema: &Value, rule: &str) -> u64 {
    let schema = &SchemaNode::new(schema);
    let kind = rules::type_of(schema, false).unwrap();
    let variables = [("self", kind.clone()), ("oldSelf", kind)];
    let root = |_: &str| Some(Bounds::Schema(schema, false));
    max_cost(rule, &variables, root).unwrap()
}

fn scalar(name: &str) -> Value {
    match name {
        "int-or-string" => json!({"x-kubernetes-int-or-string": true}),
        "duration" | "date" | "date-time" | "byte" => json!({"type": "string", "format": name}),
        "object" => json!({"type": "object", "required": ["required"],
            "properties": {"required": {"type": "string"}, "optional": {"type": "string"}}}),
        name => match name.split_once(' ') {
            Some(("list", of)) => json!({"type": "array", "items": scalar(of)}),
            Some((_, of)) => json!({"type": "object", "additionalProperties": scalar(of)}),
            None => json!({"type": name}),
        },
    }
}

/// The schema, and the same with a bound.
fn bounded(name: &str, most: u64) -> [Value; 2] {
    let open = scalar(name);
    let mut closed = open.clone();
    let key = match name.split(' ').next() {
        Some("list") => "maxItems",
        Some("map") => "maxProperties",
        _ => "maxLength",
    };
    closed[key] = json!(most);
    [open, closed]
}

/// Expressions with what upstream's own tests expect of them, without a bound and with one.
#[test]
fn costs_are_those_of_upstream() {
    for (name, rule, open, most, closed) in [
        ("list number", "self.all(x, true)", 4_718_591, 10, 32),
        ("list string", "self.all(x, true)", 3_145_727, 20, 62),
        ("list boolean", "self.all(x, true)", 1_887_437, 5, 17),
        ("list list number", "self.all(x, true)", 3_145_727, 100, 302),
        ("list object", "self.all(x, true)", 555_128, 50, 152),
        ("list int-or-string", "self.all(x, true)", 4_718_591, 10, 32),
        ("list duration", "self.all(x, true)", 2_359_295, 5, 17),
        ("list date", "self.all(x, true)", 725_936, 15, 47),
        ("list date-time", "self.all(x, true)", 428_963, 25, 77),
        ("map number", "self.all(x, true)", 1_348_169, 10, 32),
        ("map string", "self.all(x, true)", 1_179_647, 3, 11),
        ("map boolean", "self.all(x, true)", 943_718, 100, 302),
        ("map int-or-string", "self.all(x, true)", 1_348_169, 15, 47),
        ("map object", "self.all(x, true)", 428_963, 20, 62),
        ("map map number", "self.all(x, true)", 1_179_647, 10, 32),
        ("map list number", "self.all(x, true)", 1_179_647, 25, 77),
        ("map duration", "self.all(x, true)", 1_048_577, 5, 17),
        ("map date", "self.all(x, true)", 524_288, 10, 32),
        ("map date-time", "self.all(x, true)", 349_526, 25, 77),
        ("map number", "has(self.x)", 1, 100, 1),
        ("string", "self.contains('test')", 314_574, 10, 5),
        ("string", "self.startsWith('test')", 2, 15, 2),
        ("string", "self.endsWith('test')", 2, 30, 2),
        (
            "string",
            "size(self + 'hello') > size('hello')",
            314_578,
            4,
            7,
        ),
        ("list number", "self[1] == 0.0", 2, 5_000, 2),
        ("list string", "self[1] == self[1]", 314_577, 8, 314_577),
        (
            "list number",
            "self.all(x, self.all(y, true))",
            7_421_701_914_624,
            10,
            352,
        ),
        ("string", "self.matches('x')", 314_574, 50, 22),
        (
            "string",
            "''.matches('(((((((((())))))))))[0-9]')",
            7,
            10,
            7,
        ),
        ("string", "self.matches('')", 1, 100, 1),
        ("string", "self == 'x'", 2, 0, 1),
        ("byte", "self == b'x'", 2, 0, 1),
        (
            "list number",
            "self.all(x, x == 0.0)",
            6_291_454,
            6_291_456,
            25_165_826,
        ),
        ("list int-or-string", "self[0] == 5", 3, 10, 3),
        ("list boolean", "self[0] == false", 2, 25, 2),
        ("list object", "self[0] == null", 2, 422, 2),
        ("list list number", "self[0][0] == -1.0", 3, 51, 3),
        (
            "list map number",
            "self.all(x, x.y == 25.2)",
            6_291_452,
            12,
            74,
        ),
        ("list map number", "self[0].x > 2.0", 4, 3_000, 4),
        ("list duration", "self[0].getHours() == 2", 4, 525, 4),
        ("list date", "self[2].getDayOfMonth() == 13", 4, 42, 4),
        ("list date-time", "self[2].getMinutes() == 45", 4, 99, 4),
        ("string", "self.find('[0-9]+') == ''", 629_147, 10, 11),
        ("string", "self.lowerAscii() == 'lower!'", 314_575, 10, 6),
        ("map integer", "oldSelf.size() == self.size()", 5, 10, 5),
        ("map date-time", "self['a'] == self['b']", 8, 7, 8),
        ("map duration", "self['c'] == self['d']", 8, 42, 8),
        ("int-or-string", "isQuantity(self)", 314_574, 20, 9),
    ] {
        let found = bounded(name, most).map(|schema| cost(&schema, rule));
        assert_eq!(found, [open, closed], "{name}: {rule}");
    }
}

#[test]
fn costs_follow_what_is_known_of_parts() {
    let text = |most: u64| json!({"type": "string", "maxLength": most});
    let list = json!({"type": "array", "maxItems": 10, "items": text(10)});
    let object = |properties: Value| json!({"type": "object", "properties": properties});
    let nested = json!({"type": "array", "items": scalar("map object")});
    for (schema, rule, expected) in [
        (&list, "self.join(' ') == 'aa bb'", 43),
        (&list, "self.isSorted() == true", 52),
        (
            &scalar("list string"),
            "self.join(' ') == 'aa bb'",
            329_853_068_905,
        ),
        (
            &scalar("list string"),
            "self.isSorted() == true",
            329_854_432_052,
        ),
        (
            &object(json!({"str": text(4), "before": text(2), "after": text(4)})),
            "self.str.replace(self.before, self.after) == 'does not matter'",
            12,
        ),
        (
            &object(json!({"str": text(10), "separator": text(10)})),
            "self.str.split(self.separator) == []",
            22,
        ),
        (&nested, "self.all(x, x['y'].required == 'z')", 7_340_027),
        (
            &json!({"type": "string", "enum": ["A", "B", "C", "LongValue"]}),
            "self.contains('A')",
            2,
        ),
    ] {
        assert_eq!(cost(schema, rule), expected, "{rule}");
    }
}

fn faults_of(schema: &Value, known: bool) -> Vec<String> {
    let mut errors = ErrorList::new();
    schema_rules::root(schema, &Path::new("s"), known, &mut errors);
    errors.into_iter().map(|error| error.to_string()).collect()
}

fn faults(schema: &Value) -> Vec<String> {
    faults_of(schema, false)
}

fn nested(outer: Value, inner: Value) -> Value {
    let mut list = json!({"type": "array", "items": {"type": "string"},
        "x-kubernetes-validations": [{"rule": "self.all(s, s == 'string constant')"}]});
    let mut lists = json!({"type": "array"});
    if !inner.is_null() {
        list["maxItems"] = inner;
    }
    lists["items"] = list;
    if !outer.is_null() {
        lists["maxItems"] = outer;
    }
    json!({"type": "object", "properties": {"x": lists}})
}

#[test]
fn rules_that_may_cost_too_much_are_refused() {
    let found = faults(&nested(Value::Null, Value::Null));
    let factor = "exceeds budget by factor of more than 100x";
    assert_eq!(found.len(), 3, "{found:?}");
    assert!(found[0].starts_with(
        "s.properties[x].items.x-kubernetes-validations[0].rule: Forbidden: estimated rule cost"
    ));
    assert!(found[0].contains(factor), "{}", found[0]);
    assert!(found[1].contains("contributed to estimated rule cost total"));
    assert!(
        found[2].starts_with("s: Forbidden: x-kubernetes-validations estimated rule cost total")
    );
    assert_eq!(
        faults_of(&nested(Value::Null, Value::Null), true).len(),
        2,
        "of what was accepted before only the sum counts"
    );
}

#[test]
fn what_is_bounded_is_taken() {
    assert!(faults(&nested(json!(100), json!(1000))).is_empty());
    assert!(faults(&nested(json!(1), Value::Null)).is_empty());
    assert!(!faults(&nested(json!(2), Value::Null)).is_empty());
    let twice = |most: u64| {
        json!({"type": "object", "properties": {"a": {"type": "array", "maxItems": most, "items": {"type": "integer"}}},
            "x-kubernetes-validations": [{"rule": "self.a.all(x, self.a.exists(y, x == y))"}]})
    };
    assert!(faults(&twice(1000)).is_empty());
    assert!(faults(&twice(5000))[0].contains("exceeds budget by factor of"));
}

#[test]
fn messages_may_not_cost_too_much_either() {
    let schema = |most: u64| {
        json!({"type": "object", "properties": {"a": {"type": "array", "maxItems": most, "items": {"type": "string", "maxLength": 1000}}},
            "x-kubernetes-validations": [{"rule": "true", "messageExpression": "self.a.join(' ')"}]})
    };
    assert!(faults(&schema(100)).is_empty());
    let found = faults(&schema(100_000));
    assert!(found[0].starts_with(
        "s.x-kubernetes-validations[0].messageExpression: Forbidden: estimated messageExpression cost exceeds budget by factor of 4.0x"
    ), "{found:?}");
}
