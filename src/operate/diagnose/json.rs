//! Writes the values of API objects into sentences.

pub(crate) use sampan_api::json::{Json, event_time, has_labels, selects};
use serde_json::Value;

/// A string without its quotes, anything else as JSON: for int-or-string fields.
pub(crate) fn plain(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// A label map as `a=b,c=d`.
pub(crate) fn pairs(labels: &Value) -> String {
    let all = labels.as_object().into_iter().flatten();
    let all: Vec<String> = all
        .map(|(key, value)| format!("{key}={}", plain(value)))
        .collect();
    all.join(",")
}

/// At most five names, for a sentence.
pub(crate) fn join<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    crate::text::list(items.into_iter().map(|item| item.to_string())).words()
}
