//! Strings.

use crate::cel::eval::{Outcome, error};
use crate::cel::value::{Key, Value};
use crate::custom::pattern;

pub(super) fn call(name: &str, values: &[Value]) -> Option<Outcome> {
    match values {
        [Value::Text(text), rest @ ..] => on_text(name, text, rest),
        [Value::List(items)] if name == "join" => join(items, "").map(Ok),
        [Value::List(items), Value::Text(between)] if name == "join" => {
            join(items, between).map(Ok)
        }
        _ => None,
    }
}

fn join(items: &[Value], between: &str) -> Option<Value> {
    let texts: Option<Vec<&str>> = items
        .iter()
        .map(|item| match item {
            Value::Text(text) => Some(&**text),
            _ => None,
        })
        .collect();
    Some(Value::from(texts?.join(between)))
}

fn on_text(name: &str, text: &str, rest: &[Value]) -> Option<Outcome> {
    let truth = |value: bool| Ok(Value::Bool(value));
    Some(match (name, rest) {
        ("startsWith", [Value::Text(other)]) => truth(text.starts_with(&**other)),
        ("endsWith", [Value::Text(other)]) => truth(text.ends_with(&**other)),
        ("contains", [Value::Text(other)]) => truth(text.contains(&**other)),
        ("matches", [Value::Text(other)]) => match pattern::matches_called(other, text) {
            Some(found) => truth(found),
            None => error(format!("error parsing regexp: {other}")),
        },
        ("find", [Value::Text(other)]) => match pattern::find(other, text, 1) {
            Some(found) => Ok(Value::from(found.first().copied().unwrap_or_default())),
            None => error(format!("Illegal regex: error parsing regexp: {other}")),
        },
        ("findAll", [Value::Text(other), limit @ ..]) => {
            match pattern::find(other, text, limit_of(limit)?) {
                Some(found) => Ok(Value::list(found.into_iter().map(Value::from).collect())),
                None => error(format!("Illegal regex: error parsing regexp: {other}")),
            }
        }
        ("lowerAscii", []) => Ok(Value::from(text.to_ascii_lowercase())),
        ("upperAscii", []) => Ok(Value::from(text.to_ascii_uppercase())),
        ("trim", []) => Ok(Value::from(text.trim())),
        ("replace", [Value::Text(from), Value::Text(to), limit @ ..]) => {
            Ok(Value::from(text.replacen(&**from, to, limit_of(limit)?)))
        }
        ("split", [Value::Text(at), limit @ ..]) => Ok(split(text, at, limit_of(limit)?)),
        ("strings.quote", []) => Ok(Value::from(crate::field::go_quote(text))),
        ("jsonpatch.escapeKey", []) => Ok(Value::from(text.replace('~', "~0").replace('/', "~1"))),
        ("format", [Value::List(arguments)]) => super::format::format(text, arguments),
        _ => return by_position(name, text, rest),
    })
}

/// The optional limit argument; negative or absent means unlimited.
fn limit_of(rest: &[Value]) -> Option<usize> {
    match rest {
        [] => Some(usize::MAX),
        [Value::Int(limit)] => Some(usize::try_from(*limit).unwrap_or(usize::MAX)),
        _ => None,
    }
}

/// An upper bound on the result's weight.
pub(super) fn max_result_weight(name: &str, values: &[Value]) -> usize {
    let limit = |rest: &[Value]| limit_of(rest).unwrap_or(usize::MAX);
    match (name, values) {
        ("join", [Value::List(items), rest @ ..]) => {
            let between = match rest {
                [Value::Text(between)] => between.len(),
                _ => 0,
            };
            let texts = items.iter().map(|item| match item {
                Value::Text(text) => text.len(),
                _ => 0,
            });
            let texts: usize = texts.sum();
            texts.saturating_add(between.saturating_mul(items.len())) / 10
        }
        (
            "replace",
            [
                Value::Text(text),
                Value::Text(from),
                Value::Text(to),
                rest @ ..,
            ],
        ) => {
            let count = text.matches(&**from).take(limit(rest)).count();
            text.len().saturating_add(count.saturating_mul(to.len())) / 10
        }
        ("split", [Value::Text(text), Value::Text(at), rest @ ..]) => {
            // The estimate ignores the limit for an empty separator.
            let limit = if at.is_empty() {
                usize::MAX
            } else {
                limit(rest)
            };
            let count = text.matches(&**at).take(limit).count();
            count.saturating_mul(2).saturating_add(text.len() / 10)
        }
        ("findAll", [Value::Text(text), Value::Text(_), rest @ ..]) => {
            let count = limit(rest).min(text.len().saturating_add(1));
            count.saturating_add(text.len() / 10)
        }
        ("format", [Value::Text(text), Value::List(arguments)]) => {
            let arguments = arguments.iter().map(longest);
            arguments.fold(text.len(), usize::saturating_add) / 10
        }
        _ => 0,
    }
}

/// The maximum length of a formatted number, at any precision.
const NUMBER: usize = 450;

/// The maximum length of a formatted value.
fn longest(value: &Value) -> usize {
    let sum = |parts: &mut dyn Iterator<Item = usize>| {
        parts.fold(2, |sum: usize, part| sum.saturating_add(part + 4))
    };
    match value {
        Value::Text(text) => text.len().saturating_mul(2),
        Value::Bytes(bytes) => bytes.len(),
        Value::List(items) => sum(&mut items.iter().map(longest)),
        Value::Map(map) => sum(&mut map.iter().map(|(key, value)| {
            let key = match key {
                Key::Text(text) => text.len(),
                _ => 40,
            };
            key.saturating_add(longest(value))
        })),
        Value::Double(_) => NUMBER,
        _ => 64,
    }
}

fn split(text: &str, at: &str, limit: usize) -> Value {
    let parts: Vec<Value> = if limit == 0 {
        Vec::new()
    } else if at.is_empty() {
        // The last element is the remainder.
        let starts = text.char_indices().map(|(at, _)| at).take(limit);
        let starts: Vec<usize> = starts.collect();
        let ends = starts.iter().skip(1).copied().chain([text.len()]);
        let parts = starts.iter().zip(ends);
        parts
            .map(|(from, to)| Value::from(&text[*from..to]))
            .collect()
    } else {
        text.splitn(limit, at).map(Value::from).collect()
    };
    Value::list(parts)
}

/// The byte offset of the n-th character; one past the last character is the end of the string.
fn place(text: &str, nth: i64) -> Option<usize> {
    let nth = usize::try_from(nth).ok()?;
    let starts = text.char_indices().map(|(at, _)| at);
    starts.chain([text.len()]).nth(nth)
}

/// Functions that take positions, which count characters.
fn by_position(name: &str, text: &str, rest: &[Value]) -> Option<Outcome> {
    let out_of_range = |at: i64| error(format!("index out of range: {at}"));
    let count = |at: Option<usize>| found(at.map(|at| text[..at].chars().count()));
    Some(match (name, rest) {
        ("charAt", [Value::Int(at)]) => match place(text, *at) {
            Some(at) => Ok(Value::from(
                text[at..]
                    .chars()
                    .next()
                    .map_or(String::new(), String::from),
            )),
            None => out_of_range(*at),
        },
        ("substring", [Value::Int(from)]) => match place(text, *from) {
            Some(from) => Ok(Value::from(&text[from..])),
            None => out_of_range(*from),
        },
        ("substring", [Value::Int(from), Value::Int(to)]) => {
            match (place(text, *from), place(text, *to)) {
                (Some(from), Some(to)) if from <= to => Ok(Value::from(&text[from..to])),
                (None, _) => out_of_range(*from),
                (_, None) => out_of_range(*to),
                _ => error(format!("invalid substring range. start: {from}, end: {to}")),
            }
        }
        ("indexOf", [Value::Text(other), from @ ..]) => {
            let from = match from {
                [] => 0,
                [Value::Int(from)] => *from,
                _ => return None,
            };
            match place(text, from) {
                _ if other.is_empty() => Ok(Value::Int(from)),
                None if from < 0 => out_of_range(from),
                None => Ok(Value::Int(-1)),
                Some(from) => Ok(count(text[from..].find(&**other).map(|at| from + at))),
            }
        }
        ("lastIndexOf", [Value::Text(other)]) => Ok(count(text.rfind(&**other))),
        ("lastIndexOf", [Value::Text(other), Value::Int(to)]) => match place(text, *to) {
            _ if other.is_empty() => Ok(Value::Int(*to)),
            None if *to < 0 => out_of_range(*to),
            Some(to) if to < text.len() => {
                // A match that starts there may extend past it.
                let end = to.saturating_add(other.len()).min(text.len());
                let end = text.floor_char_boundary(end);
                Ok(count(text[..end].rfind(&**other)))
            }
            _ => Ok(Value::Int(-1)),
        },
        _ => return None,
    })
}

fn found(at: Option<usize>) -> Value {
    Value::Int(at.and_then(|at| i64::try_from(at).ok()).unwrap_or(-1))
}
