//! Work on JSON text without building a tree: members of an object, stripping, indenting.
//!
//! This replaces serde_json's `raw_value` feature, which must stay off in the whole workspace. With it, an object whose
//! first key is `$serde_json::private::RawValue` is parsed as the JSON in that key's string, with a fresh depth limit.
//! Nesting these overflows the stack, even from an unsigned token's claims, and an object that is stored with that key
//! can never be read again.

use std::ops::Range;

mod cursor;
mod projection;
mod write;

pub(crate) use cursor::Cursor;
pub use cursor::UnexpectedJson;
pub use projection::Projection;
pub(crate) use write::needs_escapes;
pub use write::{write_string, write_value};

/// One member of an object: the byte ranges of its key (with quotes) and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub key: Range<usize>,
    pub value: Range<usize>,
}

/// The members of the JSON object `text`; `None` if it is not a complete object. The text is otherwise trusted to be
/// valid JSON.
pub fn members(text: &[u8]) -> Option<Vec<Member>> {
    let mut at = skip_space(text, 0);
    if text.get(at) != Some(&b'{') {
        return None;
    }
    at = skip_space(text, at + 1);
    let mut all = Vec::with_capacity(8);
    if text.get(at) == Some(&b'}') {
        return Some(all);
    }
    loop {
        let key_end = skip_string(text, at)?;
        let key = at..key_end;
        at = skip_space(text, key_end);
        if text.get(at) != Some(&b':') {
            return None;
        }
        at = skip_space(text, at + 1);
        let end = skip_value(text, at)?;
        all.push(Member {
            key,
            value: at..end,
        });
        at = skip_space(text, end);
        match text.get(at)? {
            b',' => at = skip_space(text, at + 1),
            b'}' => return Some(all),
            _ => return None,
        }
    }
}

/// The value of one member of the JSON object `text`.
pub fn member<'a>(text: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let rest = from_member(text, name)?;
    rest.get(..skip_value(rest, 0)?)
}

/// The rest of the JSON object `text`, from the value of one member on. That value is not scanned, and [`member`] and
/// [`members`] ignore what follows an object, so this is the quick way to a nested member.
pub fn from_member<'a>(text: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut at = skip_past(text, 0, b'{')?;
    loop {
        let key = at..skip_string(text, at)?;
        at = skip_past(text, key.end, b':')?;
        if is_key(text, &key, name) {
            return text.get(at..);
        }
        at = skip_past(text, skip_value(text, at)?, b',')?;
    }
}

/// The position after `sign` and the space around it; `None` if something else comes first.
fn skip_past(text: &[u8], at: usize, sign: u8) -> Option<usize> {
    let at = skip_space(text, at);
    (*text.get(at)? == sign).then(|| skip_space(text, at + 1))
}

/// The elements of the JSON array `text`; `None` if it is not a complete array.
pub fn elements(text: &[u8]) -> Option<Vec<&[u8]>> {
    let mut rest = text
        .trim_ascii()
        .strip_prefix(b"[")?
        .strip_suffix(b"]")?
        .trim_ascii();
    let mut all = Vec::new();
    while !rest.is_empty() {
        let (element, after) = rest.split_at(skip_value(rest, 0)?);
        all.push(element);
        rest = match after.trim_ascii_start() {
            [] => &[],
            more => more.strip_prefix(b",")?.trim_ascii_start(),
        };
    }
    Some(all)
}

fn is_key(text: &[u8], key: &Range<usize>, name: &str) -> bool {
    text[key.start + 1..key.end - 1] == *name.as_bytes()
}

/// Writes objects without their `kind` and `apiVersion`, as items of typed lists are sent.
pub struct TypeMetaStripper {
    /// The usual prefix of stored objects; if it matches, no search is needed.
    prefix: Vec<u8>,
}

impl TypeMetaStripper {
    pub fn new(kind: &str, api_version: &str) -> Self {
        let prefix = format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}","#);
        Self {
            prefix: prefix.into_bytes(),
        }
    }

    pub fn append(&self, out: &mut Vec<u8>, object: &[u8]) {
        if let Some(rest) = object.strip_prefix(self.prefix.as_slice()) {
            out.push(b'{');
            out.extend_from_slice(rest);
            return;
        }
        let Some(members) = members(object) else {
            out.extend_from_slice(object);
            return;
        };
        out.push(b'{');
        let mut first = true;
        for member in members {
            if is_key(object, &member.key, "kind") || is_key(object, &member.key, "apiVersion") {
                continue;
            }
            if !std::mem::take(&mut first) {
                out.push(b',');
            }
            out.extend_from_slice(&object[member.key.start..member.value.end]);
        }
        out.push(b'}');
    }
}

fn skip_space(text: &[u8], mut at: usize) -> usize {
    while matches!(text.get(at), Some(b' ' | b'\n' | b'\r' | b'\t')) {
        at += 1;
    }
    at
}

fn skip_string(text: &[u8], at: usize) -> Option<usize> {
    if text.get(at) != Some(&b'"') {
        return None;
    }
    let mut at = at + 1;
    loop {
        at += plain_length(text.get(at..)?)?;
        if text[at] == b'"' {
            return Some(at + 1);
        }
        at += 2;
    }
}

/// The number of bytes before the first quote or backslash. Scans eight bytes per step: most strings are so short that
/// calling a vectorised search would take longer.
fn plain_length(text: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    // The high bit of the first byte that is `sign`; bits above it mean nothing.
    let first = |word: u64, sign: u8| {
        let zeroed = word ^ (ONES * u64::from(sign));
        zeroed.wrapping_sub(ONES) & !zeroed & (ONES << 7)
    };
    let (words, rest) = text.as_chunks();
    for (index, word) in words.iter().enumerate() {
        let word = u64::from_le_bytes(*word);
        let found = first(word, b'"') | first(word, b'\\');
        if found != 0 {
            return Some(index * 8 + found.trailing_zeros() as usize / 8);
        }
    }
    let found = rest.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
    Some(words.len() * 8 + found)
}

fn skip_value(text: &[u8], at: usize) -> Option<usize> {
    match text.get(at)? {
        b'"' => skip_string(text, at),
        b'{' | b'[' => skip_nested(text, at),
        _ => {
            let length = text[at..]
                .iter()
                .position(|byte| matches!(byte, b',' | b'}' | b']' | b' ' | b'\n' | b'\r' | b'\t'))
                .unwrap_or(text.len() - at);
            (length > 0).then_some(at + length)
        }
    }
}

fn skip_nested(text: &[u8], mut at: usize) -> Option<usize> {
    let mut depth = 0_usize;
    loop {
        match text.get(at)? {
            b'"' => {
                at = skip_string(text, at)?;
                continue;
            }
            b'{' | b'[' => depth += 1,
            b'}' | b']' => {
                depth -= 1;
                if depth == 0 {
                    return Some(at + 1);
                }
            }
            _ => {}
        }
        at += 1;
    }
}

/// Pretty-prints JSON with an indent of two spaces.
pub fn indent(text: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len() * 2);
    let mut depth = 0_usize;
    let mut at = 0;
    let line = |out: &mut Vec<u8>, depth: usize| {
        out.push(b'\n');
        out.resize(out.len() + depth * 2, b' ');
    };
    while at < text.len() {
        match text[at] {
            b'"' => {
                let end = skip_string(text, at).unwrap_or(text.len()).min(text.len());
                out.extend_from_slice(&text[at..end]);
                at = end;
                continue;
            }
            open @ (b'{' | b'[') => {
                let next = skip_space(text, at + 1);
                if matches!(text.get(next), Some(b'}' | b']')) {
                    out.push(open);
                    out.push(text[next]);
                    at = next;
                } else {
                    depth += 1;
                    out.push(open);
                    line(&mut out, depth);
                }
            }
            close @ (b'}' | b']') => {
                depth = depth.saturating_sub(1);
                line(&mut out, depth);
                out.push(close);
            }
            b',' => {
                out.push(b',');
                line(&mut out, depth);
            }
            b':' => out.extend_from_slice(b": "),
            b' ' | b'\n' | b'\r' | b'\t' => {}
            other => out.push(other),
        }
        at += 1;
    }
    out.push(b'\n');
    out
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn members_and_types() {
        let text = br#"{"a":{"kind":"x}"},"kind":"Pod","apiVersion":"v1","b":[1,2],"c":-1e3}"#;
        assert_eq!(member(text, "a").unwrap(), br#"{"kind":"x}"}"#);
        assert_eq!(member(text, "c").unwrap(), b"-1e3");
        assert_eq!(member(text, "d"), None);
        let stripped = |text: &[u8]| {
            let mut out = Vec::new();
            TypeMetaStripper::new("Pod", "v1").append(&mut out, text);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(stripped(text), r#"{"a":{"kind":"x}"},"b":[1,2],"c":-1e3}"#);
        let ordered = br#"{"kind":"Pod","apiVersion":"v1","metadata":{}}"#;
        assert_eq!(stripped(ordered), r#"{"metadata":{}}"#);
        assert_eq!(members(b"{}").unwrap(), []);
        for broken in [&b"[]"[..], b"{", b"{\"a\"", b"{\"a\":", b"{\"a\":\"\\"] {
            assert_eq!(members(broken), None);
        }
    }

    #[test]
    fn the_first_sign_is_found_at_every_place_among_all_other_bytes() {
        for other in (0..=u8::MAX).filter(|byte| !b"\"\\".contains(byte)) {
            assert_eq!(plain_length(&[other; 20]), None);
            for (at, sign) in (0..19).flat_map(|at| [(at, b'"'), (at, b'\\')]) {
                let mut text = [other; 20];
                (text[at], text[19]) = (sign, b'"');
                assert_eq!(plain_length(&text), Some(at));
            }
        }
    }

    #[test]
    fn indentation() {
        let text = br#"{"a":"x:,{","b":[],"c":[1,{"d":null}]}"#;
        let expected = "{\n  \"a\": \"x:,{\",\n  \"b\": [],\n  \"c\": [\n    1,\n    {\n      \"d\": null\n    }\n  ]\n}\n";
        assert_eq!(String::from_utf8(indent(text)).unwrap(), expected);
    }

    #[test]
    fn lists_are_split() {
        let found = elements(br#" [ {"a":"],"} , 1,[2] ] "#).unwrap();
        assert_eq!(found, [&br#"{"a":"],"}"#[..], b"1", b"[2]"]);
        assert_eq!(elements(b"[ ]"), Some(Vec::new()));
        for broken in [&b"null"[..], b"[", b"[1 2]", b"[{]", b"[,]"] {
            assert_eq!(elements(broken), None);
        }
    }

    /// Any dependency could switch on the features that give these keys a meaning.
    #[test]
    fn no_key_is_special_to_the_parser() {
        for name in ["RawValue", "Number"] {
            let text = format!(r#"{{"$serde_json::private::{name}":"1"}}"#);
            let tree: serde_json::Value = serde_json::from_str(&text).unwrap();
            assert_eq!(tree.to_string(), text);
        }
    }
}
