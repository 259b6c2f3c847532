//! The one way in which a value gets into a tag of a restic snapshot, and out again.
//!
//! restic splits its argument at commas and trims the parts, so a value could otherwise add tags of its own.

use std::collections::BTreeMap;
use std::fmt::Display;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// No valid name, quantity or image reference has one of these, so released versions read such values unchanged.
const ENCODED: &AsciiSet = &CONTROLS.add(b',').add(b'%').add(b' ').add(b'"');
/// The key of the tags that name an image for people who use restic itself. They come last, and are never read.
pub const IMAGE: &str = "image";

/// The tag `KEY=VALUE`.
pub fn encode(key: &'static str, value: impl Display) -> String {
    format!("{key}={}", utf8_percent_encode(&value.to_string(), ENCODED))
}

/// The tags of one snapshot.
pub struct Tags<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> Tags<'a> {
    /// Versions 0.5 and 0.6 did not encode images, so whatever follows the first one may be a part of its name.
    pub fn read(tags: &'a [String]) -> Self {
        let pairs = tags
            .iter()
            .map(|tag| tag.split_once('=').unwrap_or((tag, "")));
        let mut values = BTreeMap::new();
        for (key, value) in pairs.take_while(|(key, _)| *key != IMAGE) {
            values.entry(key).or_insert(value);
        }
        Self(values)
    }

    pub fn has(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    /// Empty if there is no such tag.
    pub fn text(&self, key: &str) -> String {
        let value = self.0.get(key).copied().unwrap_or_default();
        percent_decode_str(value).decode_utf8_lossy().into_owned()
    }
}
