//! Removes known secrets from text. Pure.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::Secret;
use serde_json::Value;

const PLACEHOLDER: &[u8] = b"[redacted]";
/// Shorter values, such as `true` or `80`, would match everywhere.
const MIN_BYTES: usize = 6;
/// A line of a longer value is a secret of its own from this length on.
const MIN_LINE_BYTES: usize = 16;
/// Larger values, such as Helm's releases, are known by their lines only.
const MAX_BYTES: usize = 16 << 10;
/// Keys of Kubernetes' own Secrets whose values are public, and appear all over a bundle.
const PUBLIC_KEYS: &[&str] = &["namespace", "expiration", "auth-extra-groups"];

/// The secrets by their first bytes, so that a text is searched once however many there are.
#[derive(Default)]
pub struct Redactor(HashMap<[u8; MIN_BYTES], Vec<Vec<u8>>>);

impl Redactor {
    /// A join token is also known by its password alone.
    pub fn add_token(&mut self, token: &str) {
        self.add(token);
        if let Ok(token) = sampan_pki::JoinToken::parse(token) {
            self.add(&token.password);
        }
    }

    pub(super) fn add_secret(&mut self, object: Value) -> Result<(), serde_json::Error> {
        let encoded = object["data"].clone();
        let secret: Secret = serde_json::from_value(object)?;
        for (key, value) in secret.data.unwrap_or_default() {
            if !PUBLIC_KEYS.contains(&key.as_str()) {
                self.add(encoded[&key].as_str().unwrap_or_default());
                self.add(&String::from_utf8_lossy(&value.0));
            }
        }
        Ok(())
    }

    fn add(&mut self, secret: &str) {
        let lines = secret.lines().filter(|line| line.len() >= MIN_LINE_BYTES);
        for text in lines.chain([secret]).map(str::trim) {
            let quoted = Value::from(text).to_string();
            for form in [text, &quoted[1..quoted.len() - 1]].map(str::as_bytes) {
                if let Some(start) = form.first_chunk().filter(|_| form.len() <= MAX_BYTES) {
                    let known = self.0.entry(*start).or_default();
                    if known.last().is_none_or(|last| last != form) {
                        known.push(form.to_vec());
                    }
                }
            }
        }
    }

    pub fn redact(&self, text: &[u8]) -> Vec<u8> {
        let mut output = Vec::with_capacity(text.len());
        // Secrets may overlap, so the search goes on inside one.
        let mut hidden_until = 0;
        for (at, byte) in text.iter().enumerate() {
            let rest = &text[at..];
            let candidates = rest.first_chunk().and_then(|start| self.0.get(start));
            let found = candidates.into_iter().flatten();
            let found = found.filter(|secret| rest.starts_with(secret));
            let length = found.map(Vec::len).max();
            match length {
                _ if at < hidden_until => {}
                Some(_) => output.extend(PLACEHOLDER),
                None => output.push(*byte),
            }
            hidden_until = hidden_until.max(at + length.unwrap_or(0));
        }
        output
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_found_quoted_by_line_and_overlapping() {
        let mut redactor = Redactor::default();
        for secret in [
            "pa\"ssword\n",
            "abcdef",
            "defghi",
            "80",
            "a\n0123456789abcdeX\nb",
        ] {
            redactor.add(secret);
        }
        let text = br#"pa"ssword "pa\"ssword" abcdefghi port 80 0123456789abcdeX."#;
        assert_eq!(
            String::from_utf8_lossy(&redactor.redact(text)),
            r#"[redacted] "[redacted]" [redacted] port 80 [redacted]."#
        );
    }
}
