//! The objects in a manifest file, with their lines. Pure.

use std::fmt;
use std::time::SystemTime;

use serde_json::Value;

/// The YAML parser's default, which also applies to JSON.
const MAX_DOCUMENT_VALUES: usize = 250_000;

/// What all files together may still have. Everything is held in memory while it is applied, and the inventory of all
/// objects is one ConfigMap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Budget {
    objects: usize,
    values: usize,
    /// Of keys and strings, with aliases expanded.
    bytes: usize,
}

impl Budget {
    pub(super) const FULL: Self = Self {
        objects: 5000,
        values: 1_000_000,
        bytes: 64 << 20,
    };

    fn take_object(&mut self) -> Result<(), String> {
        take(&mut self.objects, 1).ok_or_else(|| too_large(Self::FULL.objects, "objects"))
    }

    fn take_value(&mut self, value: &Value) -> Result<(), String> {
        match value {
            Value::Array(items) => items.iter().try_for_each(|item| self.take_value(item))?,
            Value::Object(map) => {
                for (key, value) in map {
                    self.take_scalar(key)?;
                    self.take_value(value)?;
                }
            }
            _ => {}
        }
        self.take_scalar(value.as_str().unwrap_or_default())
    }

    fn take_scalar(&mut self, text: &str) -> Result<(), String> {
        take(&mut self.values, 1).ok_or_else(|| too_large(Self::FULL.values, "keys and values"))?;
        take(&mut self.bytes, text.len()).ok_or_else(|| too_large(Self::FULL.bytes >> 20, "MiB"))
    }
}

fn take(left: &mut usize, amount: usize) -> Option<()> {
    left.checked_sub(amount).map(|rest| *left = rest)
}

pub(super) fn too_large(max: impl fmt::Display, unit: &str) -> String {
    format!("the manifests directory may have at most {max} {unit}")
}

/// Something that keeps a file, or one object of it, from being applied.
#[derive(Debug, Clone, PartialEq, Eq)]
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

/// All objects of the file, or its first error. `None` if the file is no manifest.
pub(super) fn parse(
    file: &str,
    bytes: Vec<u8>,
    modified: Option<SystemTime>,
    budget: &mut Budget,
) -> Result<Option<Vec<Document>>, Problem> {
    let refuse = |message: String| Problem::of_file(file, message);
    let text = sampan_yaml::decode_yaml(bytes).map_err(refuse)?;
    // Counting is much faster than parsing.
    if sampan_yaml::documents(&text).nth(budget.objects).is_some() {
        return Err(refuse(too_large(Budget::FULL.objects, "objects")));
    }
    let mut documents = Vec::new();
    let is_single = sampan_yaml::documents(&text).nth(1).is_none();
    for (line, part) in sampan_yaml::documents(&text) {
        let mut object =
            value(part).map_err(|(offset, message)| refuse(message).at(line + offset))?;
        budget.take_value(&object).map_err(refuse)?;
        if is_single && is_of_another_tool(&object) {
            return Ok(None);
        }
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
            budget.take_object().map_err(refuse)?;
            documents.push(document);
        }
    }
    Ok(Some(documents))
}

/// Whether it is plainly no manifest, as `renovate.json` or a chart's values are. What has any field of an object may be a
/// mistyped one.
fn is_of_another_tool(document: &Value) -> bool {
    let Some(fields) = document.as_object() else {
        return false;
    };
    let has = |name: &str| fields.keys().any(|key| key.eq_ignore_ascii_case(name));
    let is_kustomization = document["apiVersion"]
        .as_str()
        .is_some_and(|version| version.starts_with("kustomize.config.k8s.io/"));
    is_kustomization
        || !["apiVersion", "kind", "metadata", "spec", "items"]
            .into_iter()
            .any(has)
}

/// Whether the text begins like JSON, and has more keys and values than a document may. Parsed, they would take 50 times
/// its size.
fn is_oversized_json(text: &str) -> bool {
    let (mut in_string, mut is_escaped) = (false, false);
    let is_separator = |byte: &u8| {
        in_string ^= *byte == b'"' && !is_escaped;
        is_escaped = in_string && *byte == b'\\' && !is_escaped;
        !in_string && matches!(byte, b',' | b':' | b'[' | b'{')
    };
    let mut separators = text.bytes().filter(is_separator);
    text.trim_start().starts_with(['[', '{']) && separators.nth(MAX_DOCUMENT_VALUES).is_some()
}

/// An error comes with the number of lines before it.
fn value(text: &str) -> Result<Value, (usize, String)> {
    if is_oversized_json(text) {
        return Err((0, sampan_yaml::too_many_values(MAX_DOCUMENT_VALUES)));
    }
    // YAML forbids the tabs that JSON is often indented with.
    if let Ok(value) = serde_json::from_str(text) {
        return Ok(value);
    }
    let mut options = serde_saphyr::Options::default();
    options.legacy_octal_numbers = true;
    options.duplicate_keys = serde_saphyr::DuplicateKeyPolicy::LastWins;
    options.with_snippet = false;
    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        let line = error.location().map_or(1, |location| location.line());
        (
            line.saturating_sub(1) as usize,
            sampan_yaml::cause(&error, text),
        )
    })
}
