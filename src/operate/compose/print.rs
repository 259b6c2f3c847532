//! Prints block YAML. A serializer would not know which texts Compose or kubectl take for numbers, dates or booleans.

use serde_json::Value;

/// The words that YAML 1.1, and so kubectl, does not read as text.
const RESERVED: [&str; 12] = [
    "y", "n", "yes", "no", "on", "off", "true", "false", "null", "nan", "inf", "infinity",
];

/// Returns a document. In each mapping the `leading` keys come first, and the others follow by name.
pub(crate) fn yaml(value: &Value, leading: &[&str]) -> String {
    lines(value, leading).join("\n") + "\n"
}

fn lines(value: &Value, leading: &[&str]) -> Vec<String> {
    if let Some(text) = inline(value) {
        return vec![text];
    }

    let mut result = Vec::new();
    for item in value.as_array().into_iter().flatten() {
        let prefixes = std::iter::once("- ").chain(std::iter::repeat("  "));
        result.extend(
            prefixes
                .zip(lines(item, leading))
                .map(|(prefix, line)| format!("{prefix}{line}")),
        );
    }
    let mut fields = Vec::from_iter(value.as_object().into_iter().flatten());
    fields.sort_by_key(|(key, _)| {
        (
            leading
                .iter()
                .position(|name| name == key)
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
            result.extend(
                lines(field, leading)
                    .iter()
                    .map(|line| format!("{indent}{line}")),
            );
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
