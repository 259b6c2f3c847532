//! Server-generated names and timestamps.

use rand::RngExt;

/// The characters of generated names: no vowels and no look-alikes.
const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const SUFFIX: usize = 5;
/// The maximum prefix length, which keeps the name within 63 characters.
const PREFIX_MAX: usize = 63 - SUFFIX;

/// `metav1.Time`: whole seconds, UTC.
pub fn timestamp(at: jiff::Timestamp) -> String {
    sampan_api::time::format(at)
}

/// The prefix, truncated if necessary, plus a random suffix.
pub(super) fn generate_name(prefix: &str) -> String {
    let mut random = rand::rng();
    let end = prefix
        .char_indices()
        .map(|(at, character)| at + character.len_utf8())
        .take_while(|end| *end <= PREFIX_MAX)
        .last()
        .unwrap_or(0);
    let mut name = prefix[..end].to_owned();
    for _ in 0..SUFFIX {
        name.push(char::from(ALPHABET[random.random_range(0..ALPHABET.len())]));
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_fit_a_label() {
        let name = generate_name(&"x".repeat(100));
        assert_eq!(name.len(), 63);
        assert!(generate_name("web-").starts_with("web-"));
        assert_ne!(generate_name("a"), generate_name("a"));
    }
}
