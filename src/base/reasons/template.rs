//! A message with variable fields.

use std::fmt::{Display, Write as _};

/// A text with `N` fields, each written `{}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Template<const N: usize>(&'static str);

impl<const N: usize> Template<N> {
    /// In a constant, a wrong number of fields fails the build.
    pub(crate) const fn new(text: &'static str) -> Self {
        let (bytes, mut index, mut fields) = (text.as_bytes(), 0, 0);
        while index < bytes.len() {
            fields += (bytes[index] == b'{') as usize;
            index += 1;
        }
        assert!(fields == N);
        Self(text)
    }

    pub fn format(self, fields: [&dyn Display; N]) -> String {
        let (mut text, mut fields) = (String::new(), fields.into_iter());
        for literal in self.0.split("{}") {
            text.push_str(literal);
            if let Some(field) = fields.next() {
                // Writing to a string does not fail.
                let _ = write!(text, "{field}");
            }
        }
        text
    }

    /// Finds the message anywhere in `text`. Each field is as short as possible; one that ends the template takes the rest.
    pub fn find(self, text: &str) -> Option<[&str; N]> {
        let mut literals = self.0.split("{}");
        let mut rest = text.split_once(literals.next()?)?.1;
        let mut fields = [""; N];
        for (field, literal) in fields.iter_mut().zip(literals) {
            (*field, rest) = match literal {
                "" => (rest, ""),
                literal => rest.split_once(literal)?,
            };
        }
        Some(fields)
    }

    pub fn is_in(self, text: &str) -> bool {
        self.find(text).is_some()
    }

    /// Whether `text` starts with the words before the first field.
    pub(crate) fn begins(self, text: &str) -> bool {
        text.starts_with(self.0.split("{}").next().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_formatted_is_found_inside_other_text() {
        const COPY: Template<2> = Template::new("{} failed for \"{}\".");
        let text = COPY.format([&"copy", &7]);
        assert_eq!(text, "copy failed for \"7\".");
        assert_eq!(COPY.find(&format!("{text} More.")), Some(["copy", "7"]));
        assert_eq!(COPY.find("copy failed for \"7"), None);
        const REST: Template<1> = Template::new("down: {}");
        assert_eq!(REST.find("it is down: a: b"), Some(["a: b"]));
    }
}
