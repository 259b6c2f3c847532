//! YAML to JSON, as upstream reads request bodies and configuration files.

use bytes::Bytes;
use sampan_api::schema::parse_strictly;
use serde_json::Value;

use crate::limits::MAX_BODY_BYTES;

mod repetition;

/// The first document of a YAML text as JSON text.
pub fn yaml_to_json(text: &[u8]) -> Result<Bytes, String> {
    let text = std::str::from_utf8(text).map_err(|error| error.to_string())?;
    let mut options = serde_saphyr::Options::default();
    options.legacy_octal_numbers = true;
    options.duplicate_keys = serde_saphyr::DuplicateKeyPolicy::LastWins;
    // Aliases must not expand a document beyond the maximum body size.
    if let Some(budget) = &mut options.budget {
        budget.max_total_scalar_bytes = MAX_BODY_BYTES;
    }
    let value: Value =
        serde_saphyr::from_str_with_options(first_document(text), options).map_err(|error| {
            error
                .to_string()
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned()
        })?;
    Ok(Bytes::from(value.to_string()))
}

/// The tree of a document that is one line of JSON, as kubectl and client-go send for an apply. `None` if it has a
/// duplicate key, or anything that the YAML parser, which is many times slower, might read differently or refuse.
pub fn parse_plain_json(text: &[u8]) -> Option<Value> {
    // Both are well within the YAML parser's limits.
    const MAX_BYTES: usize = 256 << 10;
    const MAX_DEPTH: usize = 32;

    let line = text.strip_suffix(b"\n").unwrap_or(text);
    // Without an early exit, the loop is vectorised.
    let is_printable = || {
        line.iter()
            .fold(true, |all, byte| all & matches!(byte, b' '..=b'~'))
    };
    if !line.starts_with(b"{") || line.len() > MAX_BYTES || !is_printable() {
        return None;
    }
    let (tree, duplicates) = parse_strictly(line, None).ok()?;
    (duplicates.is_empty() && is_plain(&tree, MAX_DEPTH)).then_some(tree)
}

/// False for floats, merge keys, long keys, escapes beyond ASCII, and more than `depth` levels.
fn is_plain(value: &Value, depth: usize) -> bool {
    // YAML allows a key 1,024 characters, and an escape takes six.
    const MAX_KEY_BYTES: usize = 160;

    let is_plain_key = |key: &str| key != "<<" && key.len() <= MAX_KEY_BYTES && key.is_ascii();
    match value {
        _ if depth == 0 => false,
        Value::Object(members) => members
            .iter()
            .all(|(key, member)| is_plain_key(key) && is_plain(member, depth - 1)),
        Value::Array(items) => items.iter().all(|item| is_plain(item, depth - 1)),
        Value::String(text) => text.is_ascii(),
        scalar => !scalar.is_f64(),
    }
}

/// The messages for duplicate keys in the document's maps.
pub fn repeated_keys(text: &[u8]) -> Vec<String> {
    std::str::from_utf8(text).map_or_else(
        |_| Vec::new(),
        |text| repetition::repeated_keys(first_document(text)),
    )
}

/// Everything before the second document; a leading marker is no document.
fn first_document(text: &str) -> &str {
    let mut seen_content = false;
    let mut start = 0;
    for line in text.split_inclusive('\n') {
        let marker = line.trim_end() == "---";
        if marker && seen_content {
            return &text[..start];
        }
        let trimmed = line.trim();
        seen_content |= !(marker || trimmed.is_empty() || trimmed.starts_with('#'));
        start += line.len();
    }
    text
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn plain_json_is_read_as_the_yaml_parser_reads_it() {
        let words = [
            "",
            "null",
            "~",
            "yes",
            "010",
            "1e3",
            ".inf",
            "a: b #c",
            "*a",
            "---",
            "  a  ",
            &"\0".repeat(160),
        ]
        .map(str::to_owned);
        let strings = ('\0'..='~').map(String::from).chain(words);
        let mut documents: Vec<String> = strings
            .map(|text| json!({&text: [&text]}).to_string())
            .collect();
        documents.push(format!(
            "{}\n",
            json!({"a": [0, i64::MIN, u64::MAX, true, null, {}, []]})
        ));
        documents.push(r#"{ "a" : "\u003c\/" , "b":-1 } "#.to_owned());
        documents.push(format!("{}1{}", r#"{"a":"#.repeat(31), "}".repeat(31)));
        for document in documents {
            let text = document.as_bytes();
            assert_eq!(
                parse_plain_json(text).unwrap().to_string(),
                yaml_to_json(text).unwrap()
            );
            assert!(repeated_keys(text).is_empty());
        }
    }

    #[test]
    fn other_documents_are_left_to_the_yaml_parser() {
        for text in [
            "{a: 1}",
            json!({"k".repeat(2_000): 1}).to_string().as_str(),
            r#"{"a":1,"a":2}"#,
            r#"{"a":1.0}"#,
            r#"{"a":-0}"#,
            r#"{"<<":{}}"#,
            r#"{"a":"\ud83d\ude00"}"#,
            "{\"a\":\"\u{85}\"}",
            "{}\n---\n{}",
        ] {
            assert_eq!(parse_plain_json(text.as_bytes()), None, "{text}");
        }
    }
}
