//! Webhook call errors, worded like upstream's so that users can search for them.

use std::error::Error;
use std::io;

use http::StatusCode;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, Error as TlsError};
use sampan_net::client::ClientError;
use serde_json::Value;

/// How much of a response body that is not a `Status` is included in the message.
const MAX_TEXT_BYTES: usize = 2_048;

/// A failed webhook call or an invalid response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub message: String,
    /// The webhook's status code; 503 if there was no response.
    pub code: u16,
    /// Whether no request was sent because the CA bundle is invalid.
    pub is_unsent: bool,
}

impl Failure {
    pub(super) fn unreachable(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            code: 503,
            is_unsent: false,
        }
    }

    /// The error for an unparsable CA bundle.
    pub(super) fn unsent() -> Self {
        let why = "could not get REST client: unable to load root certificates: unable to parse bytes as PEM block";
        Self {
            is_unsent: true,
            ..Self::unreachable(why)
        }
    }

    /// Names the request that failed.
    pub(super) fn of_post(self, url: &str) -> Self {
        let message = format!("Post {url:?}: {}", self.message);
        Self { message, ..self }
    }

    /// The error for a transport failure.
    pub(super) fn of_transport(error: &(dyn Error + 'static)) -> Self {
        let mut last = error;
        let mut next = Some(error);
        while let Some(one) = next {
            if let Some(told) = root_cause(one) {
                return Self::unreachable(told);
            }
            last = one;
            next = one.source();
        }
        Self::unreachable(last.to_string())
    }

    /// The error for an unsuccessful status code. A body that is not text is omitted.
    pub(super) fn of_response(status: StatusCode, kind: &str, body: &[u8]) -> Self {
        let code = status.as_u16();
        let document: Value = serde_json::from_slice(body).unwrap_or_default();
        if document.get("kind") == Some(&"Status".into())
            && let Some(message) = document.get("message").and_then(Value::as_str)
        {
            return Self {
                code,
                ..Self::unreachable(message)
            };
        }
        let text = String::from_utf8_lossy(&body[..body.len().min(MAX_TEXT_BYTES)]);
        let is_text = kind.is_empty() || kind.starts_with("text/");
        let text = if is_text { text.trim() } else { "unknown" };
        Self {
            code,
            ..Self::unreachable(meaning(code, text))
        }
    }
}

/// The message for a status code without a `Status` body.
fn meaning(code: u16, text: &str) -> String {
    let known = match code {
        400 => "the server rejected our request for an unknown reason",
        401 => "the server has asked for the client to provide credentials",
        403 | 415 => text,
        404 => "the server could not find the requested resource",
        405 => "the server does not allow this method on the requested resource",
        406 if text == "unknown" => {
            "the server was unable to respond with a content type that the client supports"
        }
        406 => text,
        409 => "the server reported a conflict",
        422 => "the server rejected our request due to an error in our request",
        429 => "the server has received too many requests and has asked us to try again later",
        503 => "the server is currently unable to handle the request",
        504 => {
            "the server was unable to return a response in the time allotted, but may still be processing the request"
        }
        500.. => {
            return format!(
                "an error on the server ({text:?}) has prevented the request from succeeding"
            );
        }
        _ => {
            return format!(
                "the server responded with the status code {code} but did not return more information"
            );
        }
    };
    known.to_owned()
}

/// The message for `error`, if it is a recognized root cause.
fn root_cause(error: &(dyn Error + 'static)) -> Option<String> {
    if let Some(error) = error.downcast_ref::<TlsError>() {
        return Some(of_tls(error));
    }
    if let Some(ClientError::Connect { host, port, source }) = error.downcast_ref() {
        // A wrapped error is descriptive enough without the dial prefix.
        return Some(match source.get_ref() {
            Some(inner) => root_cause(inner).unwrap_or_else(|| inner.to_string()),
            None => format!("dial tcp {host}:{port}: {}", of_io(source)),
        });
    }
    if error
        .downcast_ref::<hyper::Error>()
        .is_some_and(hyper::Error::is_incomplete_message)
    {
        return Some("EOF".to_owned());
    }
    error.downcast_ref().map(of_io)
}

fn of_io(error: &io::Error) -> String {
    match (error.kind(), error.get_ref()) {
        (_, Some(inner)) => root_cause(inner).unwrap_or_else(|| inner.to_string()),
        (io::ErrorKind::ConnectionRefused, _) => "connect: connection refused".to_owned(),
        (io::ErrorKind::ConnectionReset, _) => "read: connection reset by peer".to_owned(),
        (io::ErrorKind::TimedOut, _) => "i/o timeout".to_owned(),
        (io::ErrorKind::UnexpectedEof, _) => "EOF".to_owned(),
        _ => error.to_string(),
    }
}

fn of_tls(error: &TlsError) -> String {
    let TlsError::InvalidCertificate(why) = error else {
        return format!("tls: {error}");
    };
    let why = match why {
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".to_owned(),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "certificate has expired or is not yet valid".to_owned()
        }
        CertificateError::NotValidForNameContext {
            expected,
            presented,
        } => format!(
            "certificate is valid for {}, not {}",
            names(presented, matches!(expected, ServerName::IpAddress(_))),
            expected.to_str()
        ),
        other => other.to_string(),
    };
    format!("tls: failed to verify certificate: x509: {why}")
}

/// The certificate's names of the expected type, which arrive as `DnsName("a.b")` and `IpAddress(10.0.0.1)`.
fn names(presented: &[String], is_address: bool) -> String {
    let kind = if is_address { "IpAddress(" } else { "DnsName(" };
    let own = presented.iter().filter_map(|name| name.strip_prefix(kind));
    let own: Vec<&str> = own
        .map(|name| name.trim_end_matches(')').trim_matches('"'))
        .collect();
    own.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_that_are_none_are_told() {
        let of = |code, body: &str| {
            let code = StatusCode::from_u16(code).unwrap_or_default();
            Failure::of_response(code, "text/plain", body.as_bytes()).message
        };
        let status = r#"{"kind": "Status", "message": "no such path"}"#;
        assert_eq!(of(404, status), "no such path");
        assert_eq!(
            of(404, "404 page not found"),
            "the server could not find the requested resource"
        );
        assert_eq!(
            of(500, "oops\n"),
            "an error on the server (\"oops\") has prevented the request from succeeding"
        );
        assert_eq!(of(403, "who are you"), "who are you");
        assert!(of(302, "").contains("status code 302"));
        let other = Failure::of_response(StatusCode::BAD_GATEWAY, "application/json", b"{}");
        assert!(other.message.contains("(\"unknown\")"));
    }

    #[test]
    fn causes_are_found_behind_others() {
        let of = |source: io::Error| {
            let error = ClientError::Connect {
                host: "h".to_owned(),
                port: 1,
                source,
            };
            Failure::of_transport(&io::Error::other(error)).message
        };
        assert_eq!(
            of(io::ErrorKind::ConnectionRefused.into()),
            "dial tcp h:1: connect: connection refused"
        );
        let unknown = TlsError::from(CertificateError::UnknownIssuer);
        assert_eq!(
            of(io::Error::other(unknown)),
            "tls: failed to verify certificate: x509: certificate signed by unknown authority"
        );
        let missing = io::Error::other("service \"none\" not found");
        assert_eq!(of(missing), "service \"none\" not found");
        let failure = Failure::unreachable("EOF").of_post("https://h/");
        assert_eq!(failure.message, "Post \"https://h/\": EOF");
    }
}
