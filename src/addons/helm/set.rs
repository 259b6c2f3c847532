//! Turns `spec.set` into a values file, so that no value shows in helm's command line. Pure.

use std::collections::BTreeMap;

use serde_json::{Value, json};

const MAX_INDEX: usize = 1000;
const MAX_DEPTH: usize = 64;

/// Keys are paths as for `helm --set`: `a.b[0].c`, with `\.` for a dot in a name. Fails with the key that is invalid.
pub(super) fn values(set: &BTreeMap<String, Value>) -> Result<Value, String> {
    let mut root = json!({});
    for (key, value) in set {
        *slot(&mut root, key).ok_or_else(|| key.clone())? = typed(value);
    }
    Ok(root)
}

fn slot<'a>(mut value: &'a mut Value, key: &str) -> Option<&'a mut Value> {
    if key.matches(['.', '[']).count() > MAX_DEPTH {
        return None;
    }
    for element in split(key, '.') {
        let mut parts = element.split('[');
        let name = parts.next().filter(|name| !name.is_empty())?;
        value = or(value, json!({}))
            .as_object_mut()?
            .entry(name)
            .or_insert(Value::Null);
        for index in parts {
            let index = index
                .strip_suffix(']')?
                .parse::<usize>()
                .ok()
                .filter(|index| *index < MAX_INDEX)?;
            let list = or(value, json!([])).as_array_mut()?;
            list.resize(list.len().max(index + 1), Value::Null);
            value = &mut list[index];
        }
    }
    Some(value)
}

fn or(value: &mut Value, empty: Value) -> &mut Value {
    if value.is_null() {
        *value = empty;
    }
    value
}

/// Splits at the separators that have no backslash before them, and removes the backslash of the others.
fn split(text: &str, separator: char) -> Vec<String> {
    let mut parts: Vec<String> = Vec::new();
    for part in text.split(separator) {
        match parts.last_mut().filter(|last| last.ends_with('\\')) {
            Some(last) => last.replace_range(last.len() - 1.., &format!("{separator}{part}")),
            None => parts.push(part.to_owned()),
        }
    }
    parts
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
        (_, Some(list)) => split(list, ',').into(),
        _ => split(text, ',').join(",").into(),
    }
}
