//! Writes a tree as JSON text: the same bytes as `serde_json`, which checks strings for escapes one byte at a time.

use serde_json::Value;

/// Appends the compact JSON of `value`.
pub fn write_value(out: &mut Vec<u8>, value: &Value) {
    match value {
        Value::String(text) => write_string(out, text),
        Value::Object(members) if members.is_empty() => out.extend_from_slice(b"{}"),
        Value::Object(members) => {
            let mut separator = b'{';
            for (key, member) in members {
                out.push(std::mem::replace(&mut separator, b','));
                write_string(out, key);
                out.push(b':');
                write_value(out, member);
            }
            out.push(b'}');
        }
        Value::Array(items) if !items.is_empty() => {
            let mut separator = b'[';
            for item in items {
                out.push(std::mem::replace(&mut separator, b','));
                write_value(out, item);
            }
            out.push(b']');
        }
        other => serialize(out, other),
    }
}

/// Appends `text` as a JSON string.
pub fn write_string(out: &mut Vec<u8>, text: &str) {
    if needs_escapes(text) {
        return serialize(out, text);
    }
    out.reserve(text.len() + 2);
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

fn serialize(out: &mut Vec<u8>, value: impl serde::Serialize) {
    // Neither a JSON value nor a vector can cause an error.
    let _ = serde_json::to_writer(out, &value);
}

/// Whether `text` has a quote, a backslash or a control character. Checks eight bytes per step.
pub(crate) fn needs_escapes(text: &str) -> bool {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    // Not zero if any byte is less than `limit`.
    let below = |word: u64, limit: u64| word.wrapping_sub(ONES * limit) & !word & (ONES << 7);
    let equal = |word: u64, byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
    let has_special = |word: u64| below(word, 0x20) | equal(word, b'"') | equal(word, b'\\') != 0;

    // The last word overlaps the one before it.
    let bytes = text.as_bytes();
    if let Some(last) = bytes.last_chunk() {
        let in_chunk = |chunk: &[u8; 8]| has_special(u64::from_le_bytes(*chunk));
        bytes.as_chunks().0.iter().any(in_chunk) || in_chunk(last)
    } else if let (Some(first), Some(last)) = (bytes.first_chunk(), bytes.last_chunk()) {
        has_special(
            u64::from(u32::from_le_bytes(*first)) << 32 | u64::from(u32::from_le_bytes(*last)),
        )
    } else {
        bytes
            .iter()
            .any(|byte| matches!(byte, ..0x20 | b'"' | b'\\'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_text_equals_that_of_serde_json() {
        let check = |value: Value| {
            let mut out = Vec::new();
            write_value(&mut out, &value);
            assert_eq!(String::from_utf8_lossy(&out), value.to_string());
        };
        check(json!({"": [], "a\"": {}, "b": [null, true, -1, 1.5e300, u64::MAX, {"c": [""]}]}));
        for character in '\0'..='\u{100}' {
            for (before, after) in
                (0..18).flat_map(|before| (0..10).map(move |after| (before, after)))
            {
                check(format!("{}{character}{}", "x".repeat(before), " ".repeat(after)).into());
            }
        }
    }
}
