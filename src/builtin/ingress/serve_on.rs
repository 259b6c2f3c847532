//! The annotation that releases an object's credentials to remote nodes. Pure.

use std::collections::BTreeSet;

use sampan_client::site;
use sampan_types::keys::SERVE_ON;

use crate::fields::is_name;
use crate::problem::Problem;

/// In one annotation.
const MAX_PATTERNS: usize = 256;

/// The valid patterns of an annotation, and what is wrong with it. One with too many has none.
pub(crate) fn patterns(annotation: &str) -> (BTreeSet<&str>, Option<Problem>) {
    let invalid = |value, expected| {
        let field = format!("annotation {SERVE_ON}");
        Problem::invalid(field, value, expected)
    };
    let entries = annotation.split(',').flat_map(str::split_whitespace);
    let entries = Vec::from_iter(entries.take(MAX_PATTERNS + 1));
    if entries.len() > MAX_PATTERNS {
        let expected = "at most 256 node names; a final * matches any rest";
        return (BTreeSet::new(), Some(invalid(annotation, expected)));
    }

    let is_valid =
        |entry: &&str| *entry == "*" || is_name(entry.strip_suffix('*').unwrap_or(entry));
    let (valid, others): (BTreeSet<_>, BTreeSet<_>) = entries.into_iter().partition(is_valid);
    let expected = "a node's name, or its start followed by *";
    (valid, others.first().map(|entry| invalid(entry, expected)))
}

/// Whether the annotation names this node.
pub(crate) fn names(annotation: &str, node: &str) -> bool {
    let (valid, _) = patterns(annotation);
    valid
        .iter()
        .any(|pattern| site::secrets::matches(pattern, node))
}
