//! Redacts credentials before a message reaches an event or a log: Helm and the API server quote
//! what they reject.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_yaml::redact::{HIDDEN, is_sensitive, urls};
use serde_json::Value;

/// Shorter values would match all over a message.
const MIN_BYTES: usize = 4;

#[derive(Debug, Default, Clone)]
pub(crate) struct Redactor(Vec<String>);

impl Redactor {
    pub(crate) fn of_object(object: &Value) -> Self {
        let mut redactor = Self::default();
        redactor.collect(object, false);
        if object["kind"] == "Secret" {
            redactor.collect(&object["data"], true);
            redactor.collect(&object["stringData"], true);
        }
        redactor
    }

    pub(crate) fn add(&mut self, secret: &str) {
        if secret.len() >= MIN_BYTES {
            let escaped = secret.escape_debug().to_string();
            self.0
                .extend([secret.to_owned(), escaped, STANDARD.encode(secret)]);
        }
    }

    /// Adds all values if `is_secret`, or else those whose keys name a credential.
    pub(crate) fn collect(&mut self, value: &Value, is_secret: bool) {
        match value {
            Value::String(text) if is_secret => self.add(text),
            Value::Number(number) if is_secret => self.add(&number.to_string()),
            Value::Array(items) => items.iter().for_each(|item| self.collect(item, is_secret)),
            Value::Object(map) => {
                let is_variable = value["name"].as_str().is_some_and(is_sensitive);
                for (key, value) in map {
                    let is_reference = ["Name", "Ref", "PullSecrets", "existingSecret"]
                        .iter()
                        .any(|end| key.ends_with(end));
                    let is_secret = is_secret
                        || (is_sensitive(key) && !is_reference && key != "secret")
                        || (key == "secret" && value.is_string())
                        || (key == "value" && is_variable);
                    // `{password:hunter2}`
                    if let Some((_, rest)) = key.split_once([':', '=', ' ']).filter(|_| is_secret) {
                        self.add(rest);
                    }
                    self.collect(value, is_secret);
                }
            }
            _ => {}
        }
    }

    pub(crate) fn apply(mut self, message: &str) -> String {
        // One may be part of another.
        self.0.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        let hide = |text: String, secret: &String| match text.contains(secret) {
            true => text.replace(secret, HIDDEN),
            false => text,
        };
        self.0.iter().fold(urls(message), hide)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn credentials_are_hidden_and_names_are_not() {
        for object in [
            json!({"kind": "Secret", "stringData": {"db": 271_828}}),
            json!({"kind": "Secret", "data": {"db:271828": null}}),
            json!({"env": [{"name": "DB_PASSWORD", "value": "271828"}], "secretName": "web-tls"}),
            json!({"auth": {"admin": "271828"}, "secret": {"secretName": "web-tls"}}),
        ] {
            let message = Redactor::of_object(&object).apply("web-tls: 271828 MjcxODI4 is invalid");
            assert_eq!(message, "web-tls: (hidden) (hidden) is invalid");
        }
    }
}
