//! `spec.set` with the meaning of helm's `--set`, but with no string on helm's command line. Pure.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::command::Invocation;

const MAX_INDEX: usize = 1000;
const MAX_DEPTH: usize = 64;

enum Segment {
    Name(String),
    Index(usize),
}

/// Returns a values file, and adds flags for what a file cannot say: helm reads its numbers as floats, and its lists replace
/// earlier ones. Fails with the key that is invalid.
pub(super) fn values(
    set: &BTreeMap<String, Value>,
    run: &mut Invocation,
    flags: &mut Vec<String>,
) -> Result<Value, String> {
    let (mut all, mut file) = (json!({}), json!({}));
    for (key, value) in set {
        let invalid = || key.clone();
        let (path, value) = (path(key).ok_or_else(invalid)?, typed(value));
        *slot(&mut all, &path).ok_or_else(invalid)? = value.clone();
        if value.is_i64() || path.iter().any(|one| matches!(one, Segment::Index(_))) {
            add_flags(&path.iter().fold(String::new(), join), &value, run, flags);
        } else {
            *slot(&mut file, &path).ok_or_else(invalid)? = value;
        }
    }
    Ok(file)
}

fn add_flags(key: &str, value: &Value, run: &mut Invocation, flags: &mut Vec<String>) {
    let below = |segment| join(key.to_owned(), &segment);
    match value {
        Value::String(text) => {
            let file = run.file(&format!("set-{}", flags.len()), text.as_bytes());
            flags.push(format!("--set-file={key}={file}"));
        }
        Value::Array(items) => {
            flags.push(format!("--set-json={key}=[]"));
            for (index, item) in items.iter().enumerate() {
                add_flags(&below(Segment::Index(index)), item, run, flags);
            }
        }
        Value::Object(map) => {
            for (name, item) in map {
                add_flags(&below(Segment::Name(name.clone())), item, run, flags);
            }
        }
        _ if value.is_f64() => flags.push(format!("--set-json={key}={value}")),
        _ => flags.push(format!("--set={key}={value}")),
    }
}

/// Escapes all punctuation: to `--set-file`, a key such as `a=/etc/shadow,b` would name a file of the host.
fn join(mut key: String, segment: &Segment) -> String {
    match segment {
        Segment::Index(index) => key.push_str(&format!("[{index}]")),
        Segment::Name(name) => {
            key.extend((!key.is_empty()).then_some('.'));
            for character in name.chars() {
                key.extend(character.is_ascii_punctuation().then_some('\\'));
                key.push(character);
            }
        }
    }
    key
}

/// `a.b[0].c`, with `\.` for a dot in a name.
fn path(key: &str) -> Option<Vec<Segment>> {
    let mut path = Vec::new();
    for element in split(key, '.') {
        let mut parts = split(element, '[').into_iter();
        let name = parts.next().filter(|name| !name.is_empty())?;
        path.push(Segment::Name(unescape(name)));
        for index in parts {
            let index = index.strip_suffix(']')?.parse().ok();
            path.push(Segment::Index(index.filter(|index| *index < MAX_INDEX)?));
        }
    }
    (path.len() <= MAX_DEPTH).then_some(path)
}

fn slot<'a>(mut value: &'a mut Value, path: &[Segment]) -> Option<&'a mut Value> {
    for segment in path {
        value = match segment {
            Segment::Name(name) => {
                let map = or(value, json!({})).as_object_mut()?;
                map.entry(name).or_insert(Value::Null)
            }
            Segment::Index(index) => {
                let list = or(value, json!([])).as_array_mut()?;
                list.resize(list.len().max(index + 1), Value::Null);
                &mut list[*index]
            }
        };
    }
    Some(value)
}

fn or(value: &mut Value, empty: Value) -> &mut Value {
    if value.is_null() {
        *value = empty;
    }
    value
}

/// Splits at the separators that no backslash escapes.
fn split(text: &str, separator: char) -> Vec<&str> {
    let mut is_escaped = false;
    let is_separator = |character: char| {
        let found = character == separator && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        found
    };
    text.split(is_separator).collect()
}

fn unescape(text: &str) -> String {
    let mut is_escaped = false;
    let is_kept = |character: &char| {
        is_escaped = *character == '\\' && !is_escaped;
        !is_escaped
    };
    text.chars().filter(is_kept).collect()
}

/// As in k3s, a string stays one unless it is a Boolean, `null` or a list in braces.
fn typed(value: &Value) -> Value {
    let Some(text) = value.as_str() else {
        return value.clone();
    };
    match (
        text.to_ascii_lowercase().as_str(),
        text.strip_prefix('{')
            .and_then(|rest| rest.strip_suffix('}')),
    ) {
        ("true", _) => true.into(),
        ("false", _) => false.into(),
        ("null", _) => Value::Null,
        (_, Some("")) => json!([]),
        (_, Some(list)) => split(list, ',').into_iter().map(unescape).collect(),
        _ => unescape(text).into(),
    }
}
