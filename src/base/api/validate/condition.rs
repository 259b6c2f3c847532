//! `metav1.Condition`, which most kinds use.

use std::collections::HashSet;

use serde_json::Value;

use super::{label_name, one_of};
use crate::field::{ErrorList, Path};
use crate::meta::{get, integer, text};
use crate::names;

const REASON: &str = "[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?";
const REASON_TEXT: &str = "a condition reason must start with alphabetic character, optionally followed by a string of alphanumeric characters or '_,:', and must end with an alphanumeric character or '_'";
const LONGEST_REASON: usize = 1024;
const LONGEST_MESSAGE: usize = 32 * 1024;

/// A list of conditions with unique types.
pub(crate) fn all(list: &[Value], path: &Path<'_>, errors: &mut ErrorList) {
    let mut known = HashSet::new();
    for (index, condition) in list.iter().enumerate() {
        let at = path.index(index);
        let kind = text(condition, &["type"]);
        if !known.insert(kind) {
            errors.duplicate(&at.child("type"), kind);
        }
        one(condition, &at, errors);
    }
}

fn one(condition: &Value, path: &Path<'_>, errors: &mut ErrorList) {
    label_name(text(condition, &["type"]), &path.child("type"), errors);
    one_of(
        text(condition, &["status"]),
        &["False", "True", "Unknown"],
        &path.child("status"),
        errors,
    );
    if let Some(generation) = integer(condition, &["observedGeneration"]).filter(|one| *one < 0) {
        let why = "must be greater than or equal to zero";
        errors.invalid(&path.child("observedGeneration"), generation, why);
    }
    if get(condition, "lastTransitionTime").is_null() {
        errors.required(&path.child("lastTransitionTime"), "");
    }
    reason(text(condition, &["reason"]), &path.child("reason"), errors);
    if text(condition, &["message"]).len() > LONGEST_MESSAGE {
        errors.too_long(&path.child("message"), LONGEST_MESSAGE);
    }
}

fn reason(reason: &str, path: &Path<'_>, errors: &mut ErrorList) {
    let word = |one: char| one.is_ascii_alphanumeric() || one == '_';
    let inside = |one: char| word(one) || one == ',' || one == ':';
    if reason.is_empty() {
        return errors.required(path, "");
    }
    if !reason.starts_with(|one: char| one.is_ascii_alphabetic())
        || !reason.ends_with(word)
        || !reason.chars().all(inside)
    {
        let examples = [
            "my_name",
            "MY_NAME",
            "MyName",
            "ReasonA,ReasonB",
            "ReasonA:ReasonB",
        ];
        let why = names::pattern_error(REASON_TEXT, REASON, &examples);
        errors.invalid(path, reason, why);
    }
    if reason.len() > LONGEST_REASON {
        errors.too_long(path, LONGEST_REASON);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn conditions_are_complete_and_of_one_type_each() {
        let faults = |list: Value| {
            let mut errors = ErrorList::new();
            let list = list.as_array().cloned().unwrap_or_default();
            all(&list, &Path::new("c"), &mut errors);
            let faults = errors.into_iter().map(|error| error.to_string());
            faults.collect::<Vec<_>>()
        };
        let good = json!({"type": "Ready", "status": "True", "reason": "A,B:c_1", "lastTransitionTime": "2026-01-01T00:00:00Z", "message": ""});
        assert!(faults(json!([good])).is_empty());
        assert_eq!(
            faults(json!([good, good])),
            ["c[1].type: Duplicate value: \"Ready\""]
        );
        let found = faults(
            json!([{"type": "Ready", "status": "Maybe", "reason": "1", "observedGeneration": -1}]),
        );
        assert_eq!(found.len(), 4, "{found:?}");
    }
}
