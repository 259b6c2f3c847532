//! The names of objects. Claims are found by them, so they must never change between releases.
//!
//! A name depends only on what it names: adding a service renames nothing.

use ring::digest;

/// A StatefulSet's name must leave 11 characters of a label for its revision.
const MAX_LENGTH: usize = 52;
const HASH_BYTES: usize = 3;

/// Returns the namespace of a project.
pub fn namespace(project: &str) -> String {
    label(project)
}

/// Returns `name` if every kind of object may have it, and else a likeness of it with a hash.
///
/// The result never has `--`, which is left for the names that derive from it.
pub fn label(name: &str) -> String {
    if name.len() <= MAX_LENGTH && simplified(name) == name {
        name.to_owned()
    } else {
        hashed(name, name)
    }
}

/// Returns a name that resembles `hint`, and differs for each `identity`.
pub(super) fn hashed(hint: &str, identity: &str) -> String {
    let mut stem = simplified(hint);
    stem.truncate(MAX_LENGTH - 1 - 2 * HASH_BYTES);
    format!("{}-{:06x}", stem.trim_end_matches('-'), hash(identity))
}

/// Returns the first bytes of the text's SHA-256.
pub(crate) fn hash(text: &str) -> u32 {
    let digest = digest::digest(&digest::SHA256, text.as_bytes());
    let bytes = digest.as_ref().iter().take(HASH_BYTES);
    bytes.fold(0, |number, byte| number << 8 | u32::from(*byte))
}

/// Whether this is a DNS name in lower case.
pub(crate) fn is_host_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

/// Returns the words of a text in lower case, joined by hyphens and beginning with a letter.
fn simplified(text: &str) -> String {
    let words = text.split(|character: char| !character.is_ascii_alphanumeric());
    let joined = Vec::from_iter(words.filter(|word| !word.is_empty()))
        .join("-")
        .to_ascii_lowercase();
    if joined.starts_with(|character: char| character.is_ascii_lowercase()) {
        joined
    } else {
        format!("x{joined}")
    }
}
