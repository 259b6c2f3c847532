//! A forward-only reader of JSON text.

use std::borrow::Cow;

use super::{skip_space, skip_string, skip_value};

/// The same limit as `serde_json`'s.
const DEPTH_MAX: usize = 128;

/// The text is truncated, too deep, or has a value of an unexpected type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unexpected JSON at byte {at}")]
pub struct UnexpectedJson {
    pub at: usize,
}

/// A position in text that is trusted to be valid JSON: skipped values are not validated.
pub(crate) struct Cursor<'a> {
    text: &'a [u8],
    at: usize,
    depth: usize,
}

impl<'a> Cursor<'a> {
    pub(crate) fn new(text: &'a [u8]) -> Self {
        Self {
            text,
            at: skip_space(text, 0),
            depth: 0,
        }
    }

    /// The next byte, which determines the type of the next value.
    pub(crate) fn first_byte(&self) -> Option<u8> {
        self.text.get(self.at).copied()
    }

    /// Consumes the next value if it is `null`.
    pub(crate) fn null(&mut self) -> bool {
        self.pass(b"null")
    }

    /// The next value as it is written.
    pub(crate) fn raw(&mut self) -> Result<&'a [u8], UnexpectedJson> {
        self.take(skip_value(self.text, self.at))
    }

    /// The next value as a tree.
    pub(crate) fn tree(&mut self) -> Result<serde_json::Value, UnexpectedJson> {
        serde_json::from_slice(self.raw()?).map_err(|_| self.unexpected())
    }

    /// The UTF-8 of the next value, a string; copied only if it has escapes.
    pub(crate) fn string(&mut self) -> Result<Cow<'a, [u8]>, UnexpectedJson> {
        let quoted = self.take(skip_string(self.text, self.at))?;
        if !quoted.contains(&b'\\') {
            return Ok(Cow::Borrowed(&quoted[1..quoted.len() - 1]));
        }
        let text: String = serde_json::from_slice(quoted).map_err(|_| self.unexpected())?;
        Ok(Cow::Owned(text.into_bytes()))
    }

    /// Calls `read` with each member's key; it must consume the value. `null` has no members.
    pub(crate) fn members(
        &mut self,
        mut read: impl FnMut(&mut Self, &[u8]) -> Result<(), UnexpectedJson>,
    ) -> Result<(), UnexpectedJson> {
        self.between(b"{", b"}", |cursor| {
            let key = cursor.string()?;
            cursor.expect(b":")?;
            read(cursor, &key)
        })
    }

    /// Calls `read` for each element, which it must consume. `null` has no elements.
    pub(crate) fn elements(
        &mut self,
        read: impl FnMut(&mut Self) -> Result<(), UnexpectedJson>,
    ) -> Result<(), UnexpectedJson> {
        self.between(b"[", b"]", read)
    }

    fn between(
        &mut self,
        open: &[u8; 1],
        close: &[u8; 1],
        mut read: impl FnMut(&mut Self) -> Result<(), UnexpectedJson>,
    ) -> Result<(), UnexpectedJson> {
        if self.null() {
            return Ok(());
        }
        if self.depth == DEPTH_MAX {
            return Err(self.unexpected());
        }
        self.expect(open)?;
        if self.pass(close) {
            return Ok(());
        }
        self.depth += 1;
        read(self)?;
        while self.pass(b",") {
            read(self)?;
        }
        self.depth -= 1;
        self.expect(close)
    }

    fn take(&mut self, end: Option<usize>) -> Result<&'a [u8], UnexpectedJson> {
        let end = end.ok_or(self.unexpected())?;
        let taken = &self.text[self.at..end];
        self.at = skip_space(self.text, end);
        Ok(taken)
    }

    fn pass<const N: usize>(&mut self, word: &[u8; N]) -> bool {
        let found = self.text[self.at..].first_chunk() == Some(word);
        if found {
            self.at = skip_space(self.text, self.at + N);
        }
        found
    }

    fn expect(&mut self, sign: &[u8; 1]) -> Result<(), UnexpectedJson> {
        self.pass(sign).then_some(()).ok_or(self.unexpected())
    }

    fn unexpected(&self) -> UnexpectedJson {
        UnexpectedJson { at: self.at }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keys of an object of lists of strings, and those strings.
    fn words(text: &[u8]) -> Result<String, UnexpectedJson> {
        let mut found = Vec::new();
        Cursor::new(text).members(|cursor, key| {
            found.push(key.to_vec());
            cursor.elements(|cursor| {
                found.push(cursor.string()?.into_owned());
                Ok(())
            })
        })?;
        Ok(String::from_utf8_lossy(&found.join(&b'|')).into_owned())
    }

    #[test]
    fn keys_and_strings_lose_their_escapes() {
        let text = r#" { "a\"" : [ "x\\" , "\u00e9\n", "三" ] , "b":null,"c":[] } "#;
        assert_eq!(words(text.as_bytes()).as_deref(), Ok("a\"|x\\|é\n|三|b|c"));
    }

    #[test]
    fn text_that_is_cut_off_or_of_another_type_is_refused() {
        let text = br#"{"a":["x\"y","z"],"b":null}"#;
        for length in 0..text.len() {
            assert!(words(&text[..length]).is_err(), "{length}");
        }
        assert_eq!(words(br#"{"a":[1]}"#), Err(UnexpectedJson { at: 6 }));
    }

    #[test]
    fn depth_is_bounded() {
        fn descend(cursor: &mut Cursor<'_>) -> Result<(), UnexpectedJson> {
            cursor.elements(descend)
        }
        for (depth, fits) in [(DEPTH_MAX, true), (DEPTH_MAX + 1, false)] {
            let text = ["[".repeat(depth), "]".repeat(depth)].concat();
            assert_eq!(descend(&mut Cursor::new(text.as_bytes())).is_ok(), fits);
        }
    }
}
