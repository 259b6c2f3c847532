//! A webhook's endpoint, from its `clientConfig`.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_api::meta::{get, integer, text};
use serde_json::Value;

use super::Failure;
use crate::url::service_host;

/// `clientConfig` of a webhook: a URL, or a Service and a path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WebhookEndpoint {
    /// Without a query.
    url: String,
    /// The CA bundle (PEM); empty for the system's trust store.
    authorities: String,
}

impl WebhookEndpoint {
    pub fn of(config: &Value) -> Self {
        let bundle = STANDARD.decode(text(config, &["caBundle"]));
        let bundle = String::from_utf8(bundle.unwrap_or_default()).unwrap_or_default();
        let service = get(config, "service");
        let url = if service.is_null() {
            clean(text(config, &["url"]))
        } else {
            let host = service_host(text(service, &["namespace"]), text(service, &["name"]));
            let port = integer(service, &["port"]).unwrap_or(443);
            clean(&format!(
                "https://{host}:{port}/{}",
                text(service, &["path"])
            ))
        };
        Self {
            url,
            authorities: bundle.trim().to_owned(),
        }
    }

    pub(super) fn authorities(&self) -> &str {
        &self.authorities
    }

    /// The request URL, including the `timeout` parameter.
    pub(super) fn url(&self, patience: Duration) -> Result<String, Failure> {
        if self.url.is_empty() {
            return Err(Failure::unreachable(
                "webhook configuration must have either service or URL",
            ));
        }
        let seconds = patience.as_secs() + u64::from(patience.subsec_nanos() > 0);
        Ok(format!("{}?timeout={seconds}s", self.url))
    }
}

/// Removes empty path segments and a trailing slash, unless the path is only `/`.
fn clean(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else {
        return url.to_owned();
    };
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let path: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    format!("{scheme}://{host}/{}", path.join("/"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn urls_say_where_and_how_long() {
        let url = |config: Value, patience| WebhookEndpoint::of(&config).url(patience).unwrap();
        let service =
            |path: &str| json!({"service": {"namespace": "ns", "name": "s", "path": path}});
        let second = Duration::from_secs(1);
        assert_eq!(
            url(service(""), 2 * second),
            "https://s.ns.svc:443/?timeout=2s"
        );
        let mut other = service("/a//b/");
        other["service"]["port"] = json!(8443);
        assert_eq!(
            url(other, 10 * second - Duration::from_millis(3)),
            "https://s.ns.svc:8443/a/b?timeout=10s"
        );
        assert_eq!(
            url(json!({"url": "https://127.0.0.1:1/x"}), second),
            "https://127.0.0.1:1/x?timeout=1s"
        );
        assert!(WebhookEndpoint::of(&json!({})).url(second).is_err());
        let blank =
            WebhookEndpoint::of(&json!({"url": "https://h", "caBundle": STANDARD.encode(" \n")}));
        assert_eq!(blank.authorities(), "");
    }
}
