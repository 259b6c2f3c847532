//! `pods/log`: a container's log, streamed from the kubelet.

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use sampan_api::field::{ErrorList, Path};
use sampan_api::status::{Cause, Details};
use sampan_api::{Reason, Status, meta};
use sampan_net::{Body, empty};
use serde_json::Value;

use crate::http::Context;
use crate::http::messages::{MessageEncoding, Upgrade};
use crate::http::query::Query;
use crate::streams::location::{self, encode};
use crate::streams::{Backend, Relay, upgrade};

/// The maximum size of a kubelet error message that is passed on.
const MAX_COMPLAINT: usize = 4096;

/// The WebSocket subprotocols for logs.
const PROTOCOLS: &[(&str, MessageEncoding)] = &[
    ("binary.k8s.io", MessageEncoding::Binary),
    ("base64.binary.k8s.io", MessageEncoding::Base64),
];

pub(super) async fn answer(
    relay: &Relay,
    request: &mut Request<Incoming>,
    context: &Context,
) -> Result<Response<Body>, Status> {
    let Some(upgrade) = Upgrade::of(request) else {
        return fetch(relay, context).await;
    };
    let offered = upgrade.offered();
    let chosen = offered
        .iter()
        .find_map(|offer| PROTOCOLS.iter().find(|(name, _)| name == offer));
    let (protocol, form) = match chosen {
        Some((name, form)) => (Some(*name), *form),
        None if offered.is_empty() => (None, MessageEncoding::Binary),
        None => {
            let known: Vec<&str> = PROTOCOLS.iter().map(|(name, _)| *name).collect();
            return Err(Status::bad_request(format!(
                "requested protocol(s) are not supported: {offered:?}; supports {known:?}"
            )));
        }
    };
    upgrade.publish(protocol, form, fetch(relay, context).await?)
}

async fn fetch(relay: &Relay, context: &Context) -> Result<Response<Body>, Status> {
    let info = &context.info;
    let options = Options::read(&context.query, &info.name)?;
    let pod = relay.object("pods", &info.namespace, &info.name)?;
    let pod: Value = serde_json::from_slice(&pod).map_err(Status::internal)?;
    let wanted = context.query.first("container").unwrap_or_default();
    let container = location::container(&pod, wanted)?;
    let node = meta::text(&pod, &["spec", "nodeName"]);
    if node.is_empty() {
        let mut response = Response::new(empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        return Ok(response);
    }
    let path = format!(
        "/containerLogs/{}/{}/{}?{}",
        encode(&info.namespace),
        encode(&info.name),
        encode(&container),
        options.query
    );
    let answer = if options.unchecked {
        request(relay, node, &path, Backend::UnverifiedKubelet).await?
    } else if let Some(cached) = relay.cached_get(node, &path).await {
        cached?
    } else {
        request(relay, node, &path, Backend::Kubelet).await?
    };
    if !answer.status().is_success() {
        return Err(complaint(answer, &info.name).await);
    }
    let mut response = Response::new(answer.into_body());
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    Ok(response)
}

async fn request(
    relay: &Relay,
    node: &str,
    path: &str,
    backend: Backend,
) -> Result<Response<Body>, Status> {
    let url = format!("{}{path}", relay.kubelet_url(node)?);
    let mut request = Request::new(empty());
    *request.uri_mut() = upgrade::url(&url)?;
    let client = relay.client(node, backend)?;
    let answer = client.send_with_retry(request).await.map_err(|error| {
        tracing::info!(node, %error, "failed to fetch a container log");
        Status::internal(format!("Get {url:?}: {error}"))
    })?;
    Ok(answer.map(|body| body.map_err(Into::into).boxed_unsync()))
}

/// Converts a kubelet's error response to a status.
async fn complaint(answer: Response<Body>, pod: &str) -> Status {
    let code = answer.status();
    let body = axum::body::Body::new(answer.into_body());
    let text = match axum::body::to_bytes(body, MAX_COMPLAINT).await {
        Ok(body) => String::from_utf8_lossy(&body).trim_end().to_owned(),
        Err(_) => String::new(),
    };
    match code {
        StatusCode::BAD_REQUEST => Status::bad_request(text),
        StatusCode::INTERNAL_SERVER_ERROR => Status::internal(text),
        StatusCode::NOT_FOUND => unspecific(
            Reason::NotFound,
            "the server could not find the requested resource",
            pod,
            text,
        ),
        _ => unspecific(
            Reason::InternalError,
            &format!("an error on the server ({text:?}) has prevented the request from succeeding"),
            pod,
            text.clone(),
        ),
    }
}

fn unspecific(reason: Reason, message: &str, pod: &str, text: String) -> Status {
    let message = format!("{message} ( pods/log {pod})");
    Status::new(reason, message).with_details(Details {
        name: pod.to_owned(),
        kind: "pods/log".to_owned(),
        causes: vec![Cause {
            reason: "UnexpectedServerResponse".to_owned(),
            message: text,
            ..Cause::default()
        }],
        ..Details::default()
    })
}

struct Options {
    /// The query string for the kubelet.
    query: String,
    unchecked: bool,
}

impl Options {
    fn read(query: &Query, pod: &str) -> Result<Self, Status> {
        let tail_lines = query.integer("tailLines")?;
        let limit_bytes = query.integer("limitBytes")?;
        let since_seconds = query.integer("sinceSeconds")?;
        let since_time = query.text("sinceTime");
        let stream = query.text("stream").unwrap_or_else(|| "All".to_owned());
        let mut errors = ErrorList::new();
        if let Some(lines) = tail_lines.filter(|lines| *lines < 0) {
            errors.invalid(
                &Path::new("tailLines"),
                lines,
                "must be greater than or equal to 0",
            );
        }
        if let Some(bytes) = limit_bytes.filter(|bytes| *bytes < 1) {
            errors.invalid(&Path::new("limitBytes"), bytes, "must be greater than 0");
        }
        match (since_seconds, &since_time) {
            (Some(_), Some(_)) => errors.forbidden(
                &Path::new("[]"),
                "at most one of `sinceTime` or `sinceSeconds` may be specified",
            ),
            (Some(seconds), None) if seconds < 1 => {
                errors.invalid(
                    &Path::new("sinceSeconds"),
                    seconds,
                    "must be greater than 0",
                );
            }
            _ => {}
        }
        if !matches!(stream.as_str(), "All" | "Stdout" | "Stderr") {
            errors.not_supported(
                &Path::new("stream"),
                stream.as_str(),
                &["All", "Stderr", "Stdout"],
            );
        }
        if stream != "All" && tail_lines.is_some() {
            errors.forbidden(
                &Path::new("[]"),
                "`tailLines` and specific `stream` are mutually exclusive for now",
            );
        }
        errors.into_result("", "PodLogOptions", pod)?;
        let mut pairs: Vec<(&str, String)> = Vec::new();
        for flag in ["follow", "previous", "timestamps"] {
            if query.flag(flag) {
                pairs.push((flag, "true".to_owned()));
            }
        }
        for (name, number) in [
            ("sinceSeconds", since_seconds),
            ("tailLines", tail_lines),
            ("limitBytes", limit_bytes),
        ] {
            if let Some(number) = number {
                pairs.push((name, number.to_string()));
            }
        }
        if let Some(time) = since_time {
            pairs.push(("sinceTime", time));
        }
        pairs.push(("stream", stream));
        let pairs: Vec<String> = pairs
            .iter()
            .map(|(key, value)| format!("{key}={}", encode(value)))
            .collect();
        Ok(Self {
            query: pairs.join("&"),
            unchecked: query.flag("insecureSkipTLSVerifyBackend"),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn options_are_checked_and_passed_on() {
        let read = |text: &str| Options::read(&Query::parse(text), "p");
        assert_eq!(
            read("follow=true&tailLines=5&previous=false")
                .unwrap()
                .query,
            "follow=true&tailLines=5&stream=All"
        );
        assert_eq!(
            read("tailLines=-1").err().unwrap().message,
            "PodLogOptions \"p\" is invalid: tailLines: Invalid value: -1: must be greater than or equal to 0"
        );
        assert_eq!(
            read("sinceSeconds=1&sinceTime=2020-01-01T00:00:00Z")
                .err()
                .unwrap()
                .message,
            "PodLogOptions \"p\" is invalid: []: Forbidden: at most one of `sinceTime` or `sinceSeconds` may be specified"
        );
        assert_eq!(read("limitBytes=x").err().unwrap().code, 400);
    }
}
