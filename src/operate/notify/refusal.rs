//! Recognizes the refusals that some services send with a status of success. Pure.
//!
//! Each function reads such a response's body, and returns the status that the service means, if that is an error.

use http::StatusCode;
use serde_json::Value;

pub(crate) type Detector = fn(&[u8]) -> Option<StatusCode>;

/// For services whose status says it all.
pub(crate) fn never(_: &[u8]) -> Option<StatusCode> {
    None
}

/// Healthchecks.io, which takes a POST too. What else a webhook returns is its owner's business.
pub(crate) fn healthchecks(body: &[u8]) -> Option<StatusCode> {
    match body.trim_ascii() {
        b"OK (not found)" => Some(StatusCode::NOT_FOUND),
        b"OK (rate limited)" => Some(StatusCode::TOO_MANY_REQUESTS),
        _ => None,
    }
}

/// Healthchecks.io, and older versions of Uptime Kuma.
pub(crate) fn heartbeat(body: &[u8]) -> Option<StatusCode> {
    healthchecks(body).or_else(|| has_field(body, "ok", false))
}

/// Slack's Web API, and Rocket.Chat and Microsoft Teams, which take Slack's format.
pub(crate) fn slack(body: &[u8]) -> Option<StatusCode> {
    if body.starts_with(b"Webhook message delivery failed") {
        return Some(StatusCode::BAD_GATEWAY);
    }
    has_field(body, "ok", false).or_else(|| has_field(body, "success", false))
}

pub(crate) fn telegram(body: &[u8]) -> Option<StatusCode> {
    has_field(body, "ok", false)
}

pub(crate) fn pushover(body: &[u8]) -> Option<StatusCode> {
    has_field(body, "status", 0)
}

fn has_field(body: &[u8], name: &str, value: impl Into<Value>) -> Option<StatusCode> {
    let json: Value = serde_json::from_slice(body).ok()?;
    let value: Value = value.into();
    (*json.get(name)? == value).then_some(StatusCode::BAD_REQUEST)
}
