//! Prints a plan as YAML, with the fields in the order that people write them.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Map, Value};

use super::context::identity;
use crate::plan::Plan;

/// The fields that come first. The others follow by name.
#[rustfmt::skip]
const LEADING: &[&str] = &[
    "apiVersion", "kind", "name", "namespace", "labels", "metadata", "type", "replicas", "selector", "podSelector",
    "policyTypes", "ingress", "initContainers", "containers", "volumes", "image", "imagePullPolicy", "command", "args",
];
/// The words that YAML 1.1, and so kubectl, does not read as text.
const RESERVED: [&str; 12] = [
    "y", "n", "yes", "no", "on", "off", "true", "false", "null", "nan", "inf", "infinity",
];

/// Returns the manifests. A hidden object becomes a comment, so that applying them cannot blank the real one.
pub fn render(plan: &Plan, show_secrets: bool) -> String {
    let mut header = String::new();
    let mut documents = Vec::new();
    for object in plan.objects() {
        let identity = identity(object);
        let (kind, name) = &identity;
        if show_secrets || !(kind == "Secret" || plan.confidential.contains(&identity)) {
            documents.push(lines(&with_readable_data(object.clone())).join("\n") + "\n");
            continue;
        }

        if header.is_empty() {
            header.push_str("# These objects are needed too. --show-secrets prints them.\n");
        }
        header.push_str(&format!("#   {kind} {name}\n"));
        for key in object["data"].as_object().into_iter().flat_map(Map::keys) {
            header.push_str(&format!("#     {key}\n"));
        }
    }
    header + &documents.join("---\n")
}

/// Turns a Secret's `data` into `stringData` if all of it is text.
fn with_readable_data(mut object: Value) -> Value {
    let decode = |(key, value): (&String, &Value)| {
        let bytes = BASE64_STANDARD.decode(value.as_str()?).ok()?;
        Some((key.clone(), String::from_utf8(bytes).ok()?))
    };
    let texts: Option<Value> = object["data"]
        .as_object()
        .and_then(|data| data.iter().map(decode).collect());
    if let Some((texts, fields)) = texts.zip(object.as_object_mut()) {
        fields.remove("data");
        fields.insert("stringData".to_owned(), texts);
    }
    object
}

fn lines(value: &Value) -> Vec<String> {
    if let Some(text) = inline(value) {
        return vec![text];
    }

    let mut result = Vec::new();
    for item in value.as_array().into_iter().flatten() {
        let prefixes = std::iter::once("- ").chain(std::iter::repeat("  "));
        result.extend(
            prefixes
                .zip(lines(item))
                .map(|(prefix, line)| format!("{prefix}{line}")),
        );
    }
    let mut fields = Vec::from_iter(value.as_object().into_iter().flatten());
    fields.sort_by_key(|(key, _)| {
        (
            LEADING
                .iter()
                .position(|leading| leading == key)
                .unwrap_or(usize::MAX),
            *key,
        )
    });
    for (key, field) in fields {
        if let Some(text) = inline(field) {
            result.push(format!("{}: {text}", scalar(key)));
        } else {
            let indent = if field.is_array() { "" } else { "  " };
            result.push(format!("{}:", scalar(key)));
            result.extend(lines(field).iter().map(|line| format!("{indent}{line}")));
        }
    }
    result
}

/// Returns a value that needs no lines of its own.
fn inline(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(scalar(text)),
        Value::Array(items) if !items.is_empty() => None,
        Value::Object(fields) if !fields.is_empty() => None,
        other => Some(other.to_string()),
    }
}

/// Quotes a text unless every version of YAML reads it as that text.
fn scalar(text: &str) -> String {
    let is_plain = text
        .trim_start_matches('-')
        .starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_./:=@,".contains(&byte))
        && !text.ends_with(':')
        && !RESERVED
            .iter()
            .any(|word| word.eq_ignore_ascii_case(text.trim_start_matches('-')));
    if is_plain {
        return text.to_owned();
    }

    // JSON leaves characters unescaped that YAML forbids or reads as line breaks.
    let escape = |character: char| match character {
        '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
            format!("\\u{:04x}", u32::from(character))
        }
        _ => character.to_string(),
    };
    Value::from(text).to_string().chars().map(escape).collect()
}
