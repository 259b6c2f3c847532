//! Query strings.

use axum::extract::FromRequestParts;
use http::request::Parts;
use std::convert::Infallible;

/// Decoded pairs in their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(text: &str) -> Self {
        Self(
            form_urlencoded::parse(text.as_bytes())
                .into_owned()
                .collect(),
        )
    }

    pub fn first(&self, name: &str) -> Option<&str> {
        let mut pairs = self.0.iter();
        let (_, value) = pairs.find(|(key, _)| key == name)?;
        Some(value)
    }

    pub fn all(&self, name: &str) -> Vec<String> {
        let pairs = self.0.iter().filter(|(key, _)| key == name);
        pairs.map(|(_, value)| value.clone()).collect()
    }

    /// As the streaming options are read: only `1` is true.
    pub fn is_set(&self, name: &str) -> bool {
        self.first(name) == Some("1")
    }

    /// As API options are read: absent, `0`, `false` and `False` are false; any other value, even
    /// an empty one, is true.
    pub fn is_true(&self, name: &str) -> bool {
        !matches!(self.first(name), None | Some("0" | "false" | "False"))
    }
}

impl<S: Sync> FromRequestParts<S> for Query {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::parse(parts.uri.query().unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_are_decoded_in_order() {
        let query = Query::parse("command=sh&command=-c&command=echo+a%26b&tty=1&x&broken=%zz");
        assert_eq!(query.all("command"), ["sh", "-c", "echo a&b"]);
        assert!(query.is_set("tty") && !query.is_set("stdin"));
        assert!(query.is_true("x") && !query.is_true("y"));
        assert_eq!(query.first("broken"), Some("%zz"));
    }
}
