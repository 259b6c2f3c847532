//! YAML files as people save them, and error messages that quote no password from them. Pure.

pub mod redact;

use serde_json::Value;
use serde_saphyr::Error;
use serde_saphyr::budget::BudgetBreach;

/// The text without its byte order mark, and with LF for each CR that ends a line by itself. PowerShell redirects output
/// as UTF-16.
pub fn decode(bytes: Vec<u8>) -> Result<String, &'static str> {
    let mut text = sampan_encoding::decode(&bytes).ok_or("it is neither UTF-8 nor UTF-16 text")?;
    if text.matches('\r').count() > text.matches("\r\n").count() {
        text = text.replace("\r\n", "\n").replace('\r', "\n");
    }
    Ok(text)
}

/// Like [`decode`], for a file that is known to be YAML. Only keys and values must be UTF-8: an editor may have saved a comment in a
/// legacy encoding.
pub fn decode_yaml(bytes: Vec<u8>) -> Result<String, String> {
    const MARK: &str = "\u{fffd}line ";
    let problem = match decode(bytes.clone()) {
        Ok(text) => return Ok(text),
        Err(problem) => problem,
    };

    // Each invalid sequence becomes a mark with its line. The parser drops those in comments.
    let mut text = String::new();
    let mut line = 1;
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        line += chunk.valid().matches('\n').count();
        if !chunk.invalid().is_empty() {
            text.push_str(&format!("{MARK}{line}\u{fffd}"));
        }
    }
    let text = decode(text.into_bytes())?;
    let documents = serde_saphyr::from_multiple::<Value>(&text);
    let content = documents.map_or_else(|_| text.clone(), |all| Value::Array(all).to_string());
    match content.split_once(MARK) {
        None => Ok(text),
        Some((_, rest)) => {
            let line = rest.split('\u{fffd}').next().unwrap_or_default();
            Err(format!("{problem} at line {line}"))
        }
    }
}

/// The documents that have content, each with the number of its first line.
pub fn documents(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let (mut start, mut offset) = (None::<(usize, usize)>, 0);
    let lines = text.split_inclusive('\n').chain(["---"]);
    (1..).zip(lines).filter_map(move |(number, line)| {
        let rest = line
            .strip_prefix("---")
            .or_else(|| line.strip_prefix("..."))
            .filter(|rest| rest.chars().next().is_none_or(char::is_whitespace));
        let ended = start.take_if(|_| rest.is_some());
        let ended = ended.map(|(number, from)| (number, &text[from..offset]));
        let content = rest.unwrap_or(line).trim();
        if !content.is_empty() && !content.starts_with(['#', '%']) {
            start.get_or_insert((number, offset));
        }
        offset += line.len();
        ended
    })
}

/// The one document of a file, on its own lines. Templates leave empty documents around it.
pub fn only_document(text: &str) -> Result<String, String> {
    let mut all = documents(sampan_encoding::without_bom(text));
    let (line, first) = all.next().unwrap_or((1, ""));
    match all.next() {
        Some((line, _)) => Err(format!(
            "a second YAML document begins at line {line}; remove the `---` before it"
        )),
        None => Ok("\n".repeat(line - 1) + first),
    }
}

/// What is wrong with `text`, and where.
pub fn describe(error: &Error, text: &str) -> String {
    let cause = cause(error, text);
    match error.location() {
        Some(at) => format!("{cause} at line {}, column {}", at.line(), at.column()),
        None => cause,
    }
}

/// What is wrong with `text`, without its values or the library's hints for programmers.
pub fn cause(error: &Error, text: &str) -> String {
    match error {
        Error::WithSnippet { error, .. } | Error::AliasError { error, .. } => cause(error, text),
        Error::SerdeUnknownField {
            field, expected, ..
        } => format!(
            "unknown field `{}`, expected one of {}",
            redact::key(field, text),
            expected.join(", ")
        ),
        Error::DuplicateMappingKey { key: Some(key), .. } => {
            format!("duplicate mapping key: {}", redact::key(key, text))
        }
        Error::DuplicateMappingKey { .. } => "duplicate mapping key".to_owned(),
        Error::SerdeInvalidType { expected, .. } | Error::SerdeInvalidValue { expected, .. } => {
            format!("expected {expected}{}", invisible_hint(text))
        }
        Error::NullIntoString { .. } => "expected a value".to_owned(),
        Error::UnsupportedTag { .. }
        | Error::NonFiniteFloat { .. }
        | Error::QuotingRequired { .. } => "this value needs quotes".to_owned(),
        Error::Budget { breach, .. } => match breach {
            BudgetBreach::Depth { depth } => format!("nested deeper than {} levels", depth - 1),
            BudgetBreach::Nodes { nodes } => too_many_values(nodes - 1),
            _ => "the document is too large, or its aliases make it so".to_owned(),
        },
        other => {
            let message = other.to_string();
            redact::urls(message.split(" at line ").next().unwrap_or_default())
                + &invisible_hint(text)
        }
    }
}

pub fn too_many_values(max: usize) -> String {
    format!("a document may have at most {max} keys and values")
}

/// An addition to an error if `text` has a no-break space where YAML needs a space, as text copied from a web page does.
pub fn invisible_hint(text: &str) -> String {
    let has_one = |line: &str| {
        line.contains(":\u{a0}") || line.trim_start_matches([' ', '-']).starts_with('\u{a0}')
    };
    let hint = |index| {
        format!(
            " (line {} has a no-break space, U+00A0: type a plain space there)",
            index + 1
        )
    };
    text.lines().position(has_one).map(hint).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_a_comment_may_be_in_a_legacy_encoding() {
        let text = decode_yaml(b"# K\xfcche\r\nnode-name: a # gr\xf6\xdfer\r\n".to_vec()).unwrap();
        let document: Value = serde_saphyr::from_str(&text).unwrap();
        assert_eq!(document, serde_json::json!({"node-name": "a"}));
        for bytes in [
            &b"# \xfc\ntoken: \xfc\n"[..],
            b"# \xfc\ntoken: 'a # \xfc'\n",
            b"token: |\n  # \xfc\n",
        ] {
            let error = decode_yaml(bytes.to_vec()).unwrap_err();
            assert!(error.ends_with(" at line 2"), "{error}");
        }
    }

    #[test]
    fn empty_documents_do_not_count_and_lines_stay() {
        for tail in ["", "---", "---\r\n# end\r\n", "...\n", "--- # none\n---\n"] {
            let text = format!("\u{feff}---\n# none\n---\na: 1\n{tail}");
            assert_eq!(only_document(&text).unwrap(), "\n\n\na: 1\n", "{tail:?}");
        }
        assert_eq!(only_document("---\n---\n").unwrap(), "");
        let error = only_document("a: 1\n---\nb: hunter2\n").unwrap_err();
        assert!(error.contains("line 3") && !error.contains("hunter2"));
    }

    #[test]
    fn text_is_utf_8_or_utf_16() {
        let text = "\u{feff}a: é";
        let units = || text.encode_utf16();
        for bytes in [
            text.as_bytes().to_vec(),
            units().flat_map(u16::to_le_bytes).collect(),
            units().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(decode(bytes).unwrap(), "a: é");
        }
        assert!(decode(vec![0xc3, 0x28]).is_err());
    }

    #[test]
    fn a_comment_ends_at_a_carriage_return() {
        let text = decode(b"# pi\r---\ra: 1\r\nb: 2\r".to_vec()).unwrap();
        assert_eq!(only_document(&text).unwrap(), "\n\na: 1\nb: 2\n");
    }

    #[test]
    fn errors_quote_no_value() {
        for text in [
            "a: *hunter2",
            "a: hunter2: b",
            "a: \"hunter2",
            "a: !!int hunter2",
            "{a:hunter2, a:hunter2}",
            "{a: x,hunter2,hunter2}",
        ] {
            let error = serde_saphyr::from_str::<serde_json::Value>(text).unwrap_err();
            let message = describe(&error, text);
            assert!(message.contains("line 1"), "{message}");
            assert!(!message.contains("hunter2"), "{message}");
        }
    }

    #[test]
    fn a_no_break_space_is_named() {
        let text = "a: 1\nb:\u{a0}2\nc: 3\n";
        let error = serde_saphyr::from_str::<serde_json::Value>(text).unwrap_err();
        assert!(
            describe(&error, text).contains("line 2 has a no-break space"),
            "{error}"
        );
    }
}
