//! The objects in a manifest file, with their lines. Pure.

use std::fmt;
use std::time::SystemTime;

use serde_json::Value;

/// Something that keeps a file, or one object of it, from being applied.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Problem {
    file: String,
    line: Option<usize>,
    message: String,
}

impl Problem {
    pub(super) fn of_file(file: &str, message: impl ToString) -> Self {
        Self {
            file: file.to_owned(),
            line: None,
            message: message.to_string(),
        }
    }

    fn at(self, line: usize) -> Self {
        Self {
            line: Some(line),
            ..self
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            Some(line) => write!(f, "{}:{line}: {}", self.file, self.message),
            None => write!(f, "{}: {}", self.file, self.message),
        }
    }
}

#[derive(Debug)]
pub(super) struct Document {
    pub(super) file: String,
    pub(super) line: usize,
    /// Of the file: touching it applies its objects again.
    pub(super) modified: Option<SystemTime>,
    pub(super) object: Value,
}

impl Document {
    pub(super) fn api_version(&self) -> &str {
        self.object["apiVersion"].as_str().unwrap_or_default()
    }

    pub(super) fn group(&self) -> &str {
        self.api_version()
            .split_once('/')
            .map_or("", |(group, _)| group)
    }

    pub(super) fn version(&self) -> &str {
        self.api_version().rsplit('/').next().unwrap_or_default()
    }

    pub(super) fn kind(&self) -> &str {
        self.object["kind"].as_str().unwrap_or_default()
    }

    pub(super) fn name(&self) -> &str {
        self.object["metadata"]["name"].as_str().unwrap_or_default()
    }

    pub(super) fn problem(&self, message: String) -> Problem {
        Problem::of_file(&self.file, message).at(self.line)
    }
}

/// All objects of the file, or its first error.
pub(super) fn parse(
    file: &str,
    bytes: &[u8],
    modified: Option<SystemTime>,
) -> Result<Vec<Document>, Problem> {
    let text = decode(bytes)
        .ok_or_else(|| Problem::of_file(file, "it is neither UTF-8 nor UTF-16 text"))?;
    let mut documents = Vec::new();
    for (line, part) in split(text.trim_start_matches('\u{feff}')) {
        let mut object = value(part)
            .map_err(|(offset, message)| Problem::of_file(file, message).at(line + offset))?;
        let is_list = object["kind"]
            .as_str()
            .is_some_and(|kind| kind.ends_with("List"));
        let items = object
            .get_mut("items")
            .filter(|_| is_list)
            .and_then(Value::as_array_mut)
            .map(std::mem::take);
        for object in items
            .unwrap_or_else(|| vec![object])
            .into_iter()
            .filter(|one| !one.is_null())
        {
            let document = Document {
                file: file.to_owned(),
                line,
                modified,
                object,
            };
            if [document.api_version(), document.kind(), document.name()].contains(&"") {
                return Err(document
                    .problem("an object needs apiVersion, kind and metadata.name".to_owned()));
            }
            documents.push(document);
        }
    }
    Ok(documents)
}

/// PowerShell redirects output as UTF-16.
fn decode(bytes: &[u8]) -> Option<String> {
    let unit = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8(bytes.to_vec()).ok(),
    };
    String::from_utf16(&Vec::from_iter(
        bytes.as_chunks().0.iter().copied().map(unit),
    ))
    .ok()
}

/// The documents that have content, each with the number of its first line.
fn split(text: &str) -> Vec<(usize, &str)> {
    let (mut parts, mut start, mut offset) = (Vec::new(), None, 0);
    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        let rest = line
            .strip_prefix("---")
            .or_else(|| line.strip_prefix("..."));
        let rest = rest.filter(|rest| rest.chars().next().is_none_or(char::is_whitespace));
        if rest.is_some() {
            parts.extend(
                start
                    .take()
                    .map(|(number, from)| (number, &text[from..offset])),
            );
        }
        let content = rest.unwrap_or(line).trim();
        if !content.is_empty() && !content.starts_with(['#', '%']) {
            start.get_or_insert((number, offset));
        }
        offset += line.len();
    }
    parts.extend(start.map(|(number, from)| (number, &text[from..])));
    parts
}

/// An error comes with the number of lines before it.
fn value(text: &str) -> Result<Value, (usize, String)> {
    // YAML forbids the tabs that JSON is often indented with.
    if let Ok(value) = serde_json::from_str(text) {
        return Ok(value);
    }
    let mut options = serde_saphyr::Options::default();
    options.legacy_octal_numbers = true;
    options.duplicate_keys = serde_saphyr::DuplicateKeyPolicy::LastWins;
    // The message goes into an event, and the file may hold a Secret.
    options.with_snippet = false;
    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        let line = error.location().map_or(1, |location| location.line());
        let message = error.to_string();
        // Its own line number counts from the document, not from the file.
        let message = message.split(" at line ").next().unwrap_or_default();
        (line.saturating_sub(1) as usize, message.to_owned())
    })
}
