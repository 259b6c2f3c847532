//! Parses only the named parts of a document. The rest is skipped, which is many times cheaper.

use serde_json::Value;

use super::{elements, members};

/// The parts of a value to parse.
#[derive(Debug, Clone, Copy)]
pub enum Projection {
    All,
    /// These members of an object, or of each object in an array.
    Members(&'static [(&'static str, Projection)]),
}

impl Projection {
    /// `None` unless `text` is JSON.
    pub fn parse(self, text: &[u8]) -> Option<Value> {
        match (self, text.first()) {
            (Self::Members(_), Some(b'[')) => {
                let all = elements(text)?.into_iter();
                all.map(|element| self.parse(element)).collect()
            }
            (Self::Members(wanted), Some(b'{')) => {
                let mut object = serde_json::Map::new();
                for member in members(text)? {
                    let is_named =
                        |(name, _): &&(&str, Self)| super::is_key(text, &member.key, name);
                    if let Some((name, inner)) = wanted.iter().find(is_named) {
                        object.insert((*name).to_owned(), inner.parse(&text[member.value])?);
                    }
                }
                Some(Value::Object(object))
            }
            _ => serde_json::from_slice(text).ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Projection::{All, Members};

    #[test]
    fn only_the_named_members_are_kept() {
        let projection = Members(&[("list", Members(&[("a", All)])), ("none", Members(&[]))]);
        let text = br#"{"x": "}", "list": [{"a": {"b": 1}, "b": 2}, {}], "none": null}"#;
        let expected = json!({"list": [{"a": {"b": 1}}, {}], "none": null});
        assert_eq!(projection.parse(text), Some(expected));
        assert_eq!(projection.parse(br#"{"list": [{"a": 1}"#), None);
    }
}
