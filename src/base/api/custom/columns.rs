//! A CRD's additional printer columns: a JSONPath into the object, and the format of its value.

use std::cmp::Ordering;

use jiff::Timestamp;
use serde_json::Value;

use crate::meta::{integer, items, text};
use crate::table::human_duration;
use crate::time;

/// One column of `additionalPrinterColumns`.
#[derive(Debug, Clone, PartialEq)]
pub struct CustomColumn {
    pub name: String,
    pub kind: String,
    pub format: String,
    pub description: String,
    pub priority: i64,
    path: Vec<Step>,
}

#[derive(Debug, Clone, PartialEq)]
enum Step {
    Member(String),
    /// Start, optional end and step. Negative bounds count from the end.
    Slice(i64, Option<i64>, usize),
    /// Members or elements.
    All,
    /// Recursive descent.
    Descend,
    Union(Vec<Step>),
    /// A filter: the elements in which the path matches and, if given, compares to the literal with one of these
    /// orderings.
    Where(Vec<Step>, Option<(&'static [Ordering], Value)>),
}

const OPERATORS: &[(&str, &[Ordering])] = &[
    ("==", &[Ordering::Equal]),
    ("!=", &[Ordering::Less, Ordering::Greater]),
    ("<=", &[Ordering::Less, Ordering::Equal]),
    (">=", &[Ordering::Greater, Ordering::Equal]),
    ("<", &[Ordering::Less]),
    (">", &[Ordering::Greater]),
];

/// The maximum number of steps and values per cell: each `..`, union or filter multiplies them.
const BUDGET: usize = 20_000;

pub fn of_version(version: &Value) -> Vec<CustomColumn> {
    let columns = items(version, &["additionalPrinterColumns"]);
    columns
        .iter()
        .map(|column| CustomColumn {
            name: text(column, &["name"]).to_owned(),
            kind: text(column, &["type"]).to_owned(),
            format: text(column, &["format"]).to_owned(),
            description: text(column, &["description"]).to_owned(),
            priority: integer(column, &["priority"]).unwrap_or(0),
            path: parse(text(column, &["jsonPath"])),
        })
        .collect()
}

/// JSONPath in kubectl's dialect, which is not that of RFC 9535: `.a\.b/c[0].d[?(@.type=="Ready")].status`.
fn parse(path: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut rest = path.trim_start_matches('$');
    while !rest.is_empty() {
        if let Some(tail) = rest.strip_prefix('[') {
            let end = closing(tail);
            steps.push(bracket(tail[..end].trim()));
            rest = tail.get(end + 1..).unwrap_or_default();
        } else if let Some(tail) = rest.strip_prefix("..") {
            steps.push(Step::Descend);
            rest = tail;
        } else {
            let tail = rest.strip_prefix('.').unwrap_or(rest);
            let (name, tail) = member(tail);
            match name.trim() {
                "" => {}
                "*" => steps.push(Step::All),
                name => steps.push(Step::Member(name.to_owned())),
            }
            rest = tail;
        }
    }
    steps
}

/// A name up to the next dot or bracket; a backslash escapes the next character.
fn member(text: &str) -> (String, &str) {
    let mut name = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => name.extend(characters.next().map(|(_, character)| character)),
            '.' | '[' => return (name, &text[at..]),
            other => name.push(other),
        }
    }
    (name, "")
}

/// The offset of the matching closing bracket; quotes and nested brackets are skipped.
fn closing(text: &str) -> usize {
    let (mut depth, mut quote) = (0, None);
    for (at, character) in text.char_indices() {
        match (quote, character) {
            (Some(open), close) if open == close => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(character),
            (None, '[' | '(') => depth += 1,
            (None, ')') => depth -= 1,
            (None, ']') if depth == 0 => return at,
            (None, ']') => depth -= 1,
            _ => {}
        }
    }
    text.len()
}

fn bracket(inside: &str) -> Step {
    let condition = inside
        .strip_prefix("?(")
        .and_then(|text| text.strip_suffix(')'));
    match condition {
        // Nested filters are not supported, which bounds the recursion of parsing and evaluation.
        Some(condition) if !condition.contains("?(") => filter(condition),
        _ => Step::Union(inside.split(',').map(str::trim).map(selector).collect()),
    }
}

fn selector(text: &str) -> Step {
    slice(text).unwrap_or_else(|| Step::Member(unquote(text).replace('\\', "")))
}

fn slice(text: &str) -> Option<Step> {
    if let Ok(index) = text.parse::<i64>() {
        let end = index.checked_add(1).filter(|end| *end != 0);
        return Some(Step::Slice(index, end, 1));
    }
    let mut parts = text.trim_start_matches('*').split(':');
    let mut number = || {
        let part = parts.next().filter(|part| !part.is_empty());
        part.map(str::parse::<i64>).transpose().ok()
    };
    let (start, end, step) = (number()?, number()?, number()?);
    let step = usize::try_from(step.unwrap_or(1))
        .ok()
        .filter(|step| *step > 0)?;
    Some(Step::Slice(start.unwrap_or(0), end, step))
}

fn filter(condition: &str) -> Step {
    let at = condition
        .find(['=', '!', '<', '>'])
        .unwrap_or(condition.len());
    let (path, rest) = condition.split_at(at);
    let comparison = OPERATORS.iter().find_map(|(sign, orders)| {
        let literal = rest.strip_prefix(sign)?.trim();
        Some((
            *orders,
            literal.parse().unwrap_or_else(|_| unquote(literal).into()),
        ))
    });
    Step::Where(parse(path.trim().trim_start_matches('@')), comparison)
}

fn unquote(text: &str) -> &str {
    text.trim_matches(['\'', '"'])
}

fn plain(value: &Value) -> String {
    match value {
        Value::Null => "<no value>".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

impl CustomColumn {
    /// The cell for an object: the first value that the path matches, or null.
    pub fn cell(&self, object: &Value, now: Timestamp) -> Value {
        let found = find(&self.path, object, &mut { BUDGET }).unwrap_or_default();
        let Some(first) = found.first() else {
            return Value::Null;
        };
        match self.kind.as_str() {
            "integer" => match first {
                Value::Number(number) if number.is_f64() => number
                    .as_f64()
                    .map_or(Value::Null, |number| Value::from(number as i64)),
                Value::Number(_) => (*first).clone(),
                _ => Value::Null,
            },
            "number" if first.is_number() => (*first).clone(),
            "boolean" if first.is_boolean() => (*first).clone(),
            "date" if *first == "" => "<unknown>".into(),
            "date" if first.is_string() => match first.as_str().and_then(time::parse) {
                Some(at) => human_duration(now.as_second() - at.as_second()).into(),
                None => "<invalid>".into(),
            },
            "string" => plain(first).into(),
            _ => Value::Null,
        }
    }
}

/// `None` when the budget is spent.
fn find<'v>(path: &[Step], object: &'v Value, budget: &mut usize) -> Option<Vec<&'v Value>> {
    *budget = budget.checked_sub(path.len())?;
    path.iter().try_fold(vec![object], |found, step| {
        joined(found.into_iter().map(|value| follow(step, value, budget)))
    })
}

fn joined<'v>(parts: impl Iterator<Item = Option<Vec<&'v Value>>>) -> Option<Vec<&'v Value>> {
    Some(parts.collect::<Option<Vec<_>>>()?.concat())
}

fn follow<'v>(step: &Step, value: &'v Value, budget: &mut usize) -> Option<Vec<&'v Value>> {
    let found: Vec<_> = match (step, value) {
        (Step::Member(name), Value::Object(map)) => map.get(name).into_iter().collect(),
        (Step::Slice(start, end, step), Value::Array(list)) => {
            let place = |index: i64| match usize::try_from(index) {
                Ok(index) => Some(index),
                Err(_) => list.len().checked_add_signed(index.try_into().ok()?),
            };
            let range = place(*start).zip(end.map_or(Some(list.len()), place));
            let part = range.and_then(|(start, end)| list.get(start..end));
            part.into_iter().flatten().step_by(*step).collect()
        }
        (Step::All, Value::Array(list)) => list.iter().collect(),
        (Step::All, Value::Object(map)) => map.values().collect(),
        (Step::Descend, Value::Array(_) | Value::Object(_)) => {
            let inner = follow(&Step::All, value, budget)?.into_iter();
            let below = joined(inner.map(|inner| follow(step, inner, budget)))?;
            std::iter::once(value).chain(below).collect()
        }
        (Step::Union(steps), _) => joined(steps.iter().map(|step| follow(step, value, budget)))?,
        (Step::Where(path, comparison), Value::Array(_)) => {
            let holds = |found: &&Value| {
                comparison.as_ref().is_none_or(|(orders, literal)| {
                    order(found, literal).is_some_and(|order| orders.contains(&order))
                })
            };
            let mut kept = Vec::new();
            for item in follow(&Step::All, value, budget)? {
                if find(path, item, budget)?.first().is_some_and(holds) {
                    kept.push(item);
                }
            }
            kept
        }
        _ => Vec::new(),
    };
    *budget = budget.checked_sub(1 + found.len())?;
    Some(found)
}

fn order(one: &Value, other: &Value) -> Option<Ordering> {
    match (one, other) {
        (Value::String(one), Value::String(other)) => Some(one.cmp(other)),
        (Value::Bool(one), Value::Bool(other)) => Some(one.cmp(other)),
        _ => one.as_f64()?.partial_cmp(&other.as_f64()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn cell(kind: &str, path: &str, object: &Value) -> Value {
        let version =
            json!({"additionalPrinterColumns": [{"name": "X", "type": kind, "jsonPath": path}]});
        of_version(&version)[0].cell(object, Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn paths() {
        let object = json!({"metadata": {"labels": {"a.b/c": "l"}}, "spec": {"n": 3, "list": [{"x": 1}, {"x": 2}]},
            "status": {"conditions": [{"type": "A", "status": "False"}, {"type": "Ready", "status": "True"}]}});
        assert_eq!(cell("integer", ".spec.n", &object), 3);
        assert_eq!(cell("string", ".spec.n", &object), "3");
        assert_eq!(
            cell(
                "string",
                ".status.conditions[?(@.type==\"Ready\")].status",
                &object
            ),
            "True"
        );
        for (path, shown) in [
            (".spec.list[*].x", Some("1")),
            (".spec.list[1:].x", Some("2")),
            (".spec.list[-1:].x", Some("2")),
            (".spec.list[1,0].x", Some("2")),
            (".spec.list[0:3].x", None),
            (".spec.list[::0].x", None),
            (".spec.list[?(@.x > 1)].x", Some("2")),
            (".spec.list[?(@.x=='1')].x", None),
            (".spec.list[?(@.x)].x", Some("1")),
            (".status.conditions[?(@.type!='A')].type", Some("Ready")),
            (".spec..x", Some("1")),
            (".metadata.labels.*", Some("l")),
        ] {
            assert_eq!(cell("string", path, &object).as_str(), shown, "{path}");
        }
        assert_eq!(cell("integer", ".spec.list[-1].x", &object), 2);
        assert_eq!(cell("string", ".metadata.labels.a\\.b/c", &object), "l");
        assert_eq!(cell("string", ".metadata.labels['a.b/c']", &object), "l");
        assert_eq!(cell("string", ".spec.none", &object), Value::Null);
    }

    #[test]
    fn a_search_that_multiplies_is_given_up() {
        let object = json!({"spec": [[[[[1]]]]]});
        for (width, shown) in [(2, json!("[[1]]")), (50, Value::Null)] {
            let twice = format!("{:?}", vec![0; width]).repeat(2);
            assert_eq!(
                cell("string", &format!(".spec{twice}[?(@{twice})]"), &object),
                shown
            );
        }
    }
}
