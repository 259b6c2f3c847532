//! One HTTP request to a target, with limits of time and size.

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use sampan_net::{BoxError, ClientConfig, ClientTls, HttpClient, Trust};
use serde_json::Value;
use url::Url;

use crate::SendError;
use crate::refusal::Detector;
use crate::route::Route;
use crate::target::{bearer_token, login};

const TIMEOUT: Duration = Duration::from_secs(15);
/// A body that never ends must not turn a delivered message into a timeout.
const BODY_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RESPONSE_BYTES: usize = 16 << 10;
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);
const USER_AGENT: &str = concat!("sampan/", env!("CARGO_PKG_VERSION"));
/// Where Gotify, Telegram, Pushover, Discord, ntfy and Uptime Kuma put the text of an error. Gotify's `error` only repeats the status.
const ERROR_FIELDS: [&str; 6] = [
    "/errorDescription",
    "/description",
    "/errors/0",
    "/message",
    "/error",
    "/msg",
];

pub(crate) struct Post {
    pub(crate) headers: Vec<(&'static str, String)>,
    pub(crate) body: String,
}

impl Post {
    pub(crate) fn json(body: &Value) -> Self {
        Self {
            headers: vec![("content-type", "application/json".to_owned())],
            body: body.to_string(),
        }
    }

    pub(crate) fn with_header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }
}

/// Sends a GET without `post`. Redirects are not followed, since they would pass the secret on.
pub(crate) async fn send(
    url: Url,
    route: Route,
    post: Option<Post>,
    refusal: Detector,
) -> Result<(), SendError> {
    let trust = match &route.home_ca {
        // A machine that needs no TLS may have no CA bundle.
        _ if url.scheme() == "http" => Trust::Anything,
        Some(home_ca) => Trust::MachineAnd(home_ca.clone()),
        None => Trust::Machine,
    };
    let response = tokio::time::timeout(TIMEOUT, exchange(url, route, trust, post)).await;
    let response = response.map_err(|_| SendError::Timeout)?;
    let response = response.map_err(|error| SendError::unreachable(root_cause(&*error)))?;
    if response.status().is_success() {
        let Some(meant) = refusal(response.body()) else {
            return Ok(());
        };
        return Err(SendError::Refused {
            is_temporary: meant == StatusCode::TOO_MANY_REQUESTS || meant.is_server_error(),
            text: error_text(response.body()),
        });
    }
    Err(SendError::Http {
        status: response.status(),
        retry_after: retry_after(response.headers(), response.body(), SystemTime::now()),
        text: error_text(response.body()),
    })
}

/// The body is empty if it is too long or too slow.
pub(crate) async fn exchange(
    mut url: Url,
    route: Route,
    trust: Trust,
    post: Option<Post>,
) -> Result<Response<Bytes>, BoxError> {
    let mut request = Request::builder();
    if let Some((user, password)) = login(&url) {
        let basic = BASE64_STANDARD.encode(format!("{user}:{password}"));
        request = request.header(header::AUTHORIZATION, format!("Basic {basic}"));
        let removed = url.set_username("").and(url.set_password(None));
        removed.map_err(|()| "the URL has no host")?;
    }
    if let Some(token) = bearer_token(&url) {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        url.set_fragment(None);
    }
    let mut body = sampan_net::empty();
    if let Some(post) = post {
        request = request.method(Method::POST);
        for (name, value) in post.headers {
            request = request.header(name, value);
        }
        body = sampan_net::full(post.body);
    }
    let mut request = request.uri(url.as_str()).body(body)?;
    let user_agent = request.headers_mut().entry(header::USER_AGENT);
    user_agent.or_insert(HeaderValue::from_static(USER_AGENT));

    // Messages are rare, so neither the connection nor the CAs stay in memory.
    let identity = None;
    let client = HttpClient::new(&ClientConfig {
        tls: ClientTls { trust, identity },
        dialer: Arc::new(route),
        http2: false,
    })?;
    let (head, body) = client.send(request).await?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect();
    let body = tokio::time::timeout(BODY_TIMEOUT, body).await;
    let body = body.ok().and_then(Result::ok);
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    Ok(Response::from_parts(head, body))
}

/// The outer errors name the address.
fn root_cause<'a>(error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    error.source().map_or(error, root_cause)
}

/// Empty for a page of HTML, which comes from a proxy and says no more than the status.
fn error_text(body: &[u8]) -> String {
    if let Ok(json @ Value::Object(_)) = serde_json::from_slice(body) {
        let mut texts = ERROR_FIELDS
            .iter()
            .filter_map(|field| json.pointer(field)?.as_str());
        return texts.next().unwrap_or_default().to_owned();
    }
    let text = str::from_utf8(body).unwrap_or_default().trim();
    if text.starts_with('<') {
        return String::new();
    }
    text.to_owned()
}

/// Discord and Telegram state the delay in the body.
fn retry_after(headers: &HeaderMap, body: &[u8], now: SystemTime) -> Option<Duration> {
    let text = headers
        .get(header::RETRY_AFTER)
        .and_then(|value| value.to_str().ok());
    let until = text.and_then(|text| httpdate::parse_http_date(text).ok());
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let seconds = [
        text.and_then(|text| text.trim().parse().ok()),
        until.map(|until| until.duration_since(now).unwrap_or_default().as_secs_f64()),
        body["retry_after"].as_f64(),
        body["parameters"]["retry_after"].as_f64(),
    ];
    let seconds = seconds
        .into_iter()
        .flatten()
        .find(|seconds| *seconds >= 0.0)?;
    Some(Duration::from_secs_f64(
        seconds.min(MAX_RETRY_AFTER.as_secs_f64()),
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_has_a_limit() {
        for (header, expected) in [
            ("30", Some(30)),
            ("Thu, 01 Jan 1970 00:02:00 GMT", Some(120)),
            ("1e300", Some(3600)),
            ("-1", None),
            ("NaN", None),
            ("soon", None),
        ] {
            let headers = HeaderMap::from_iter([(header::RETRY_AFTER, header.parse().unwrap())]);
            let delay = retry_after(&headers, b"[]", SystemTime::UNIX_EPOCH);
            assert_eq!(delay, expected.map(Duration::from_secs), "{header}");
        }
    }
}
