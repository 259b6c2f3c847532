//! The HTTPS client for admission, conversion and other webhooks.
//!
//! Connections are pooled, and shared among webhooks with the same CA bundle. Callers build the requests and interpret
//! the responses. Services are reached through their endpoints ([`crate::services`]). Upstream counterpart:
//! `apiserver/pkg/util/webhook`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Incoming;
use parking_lot::Mutex;
use sampan_net::{Body, ClientConfig, ClientTls, Dialer, HttpClient, Trust, full};
use sampan_util::lru::Lru;
use serde_json::Value;
use tokio::time::Instant;

mod endpoint;
mod failure;

pub use endpoint::WebhookEndpoint;
pub use failure::Failure;

/// Capacity of the client cache, which has one client per CA bundle.
const CLIENTS: usize = 200;
/// The maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// The maximum number of retries for a webhook that responds with `Retry-After`.
const TRIES: usize = 10;

const AGENT: &str = "kube-apiserver-admission";

/// Calls webhooks.
pub struct Webhooks {
    /// The number of live bootstrap guards.
    preparing: AtomicUsize,
    dialer: Arc<dyn Dialer>,
    /// By CA bundle; the empty one means the system's trust store.
    clients: Mutex<Lru<String, HttpClient>>,
}

impl Webhooks {
    /// `dialer` resolves and connects to Services.
    pub fn new(dialer: Arc<dyn Dialer>) -> Self {
        Self {
            preparing: AtomicUsize::new(0),
            dialer,
            clients: Mutex::new(Lru::new(CLIENTS)),
        }
    }

    /// Until the guard is dropped, the server's own writes skip admission webhooks: a webhook that needs a working
    /// server must not prevent it from starting.
    pub fn prepare(&self) -> BootstrapGuard<'_> {
        self.preparing.fetch_add(1, Ordering::AcqRel);
        BootstrapGuard(self)
    }

    pub(crate) fn is_preparing(&self) -> bool {
        self.preparing.load(Ordering::Acquire) > 0
    }

    /// Sends a review and waits for the response until the timeout, which is also passed to the webhook.
    pub async fn call(
        &self,
        place: &WebhookEndpoint,
        review: &Value,
        patience: Duration,
    ) -> Result<Value, Failure> {
        let url = place.url(patience)?;
        let wrong = |why: Failure| why.of_post(&url);
        let client = self.client(place.authorities())?;
        let question = Bytes::from(review.to_string());
        let deadline = Instant::now() + patience;
        let exchange = exchange(&client, &url, question, deadline);
        match tokio::time::timeout_at(deadline, exchange).await {
            Ok(answer) => answer,
            Err(_) => Err(wrong(Failure::unreachable("context deadline exceeded"))),
        }
    }

    fn client(&self, authorities: &str) -> Result<HttpClient, Failure> {
        let mut clients = self.clients.lock();
        if let Some(client) = clients.get(authorities) {
            return Ok(client.clone());
        }
        let trust = if authorities.is_empty() {
            Trust::Machine
        } else {
            Trust::Authorities(authorities.to_owned())
        };
        let client = HttpClient::new(&ClientConfig {
            tls: ClientTls {
                trust,
                identity: None,
            },
            dialer: Arc::clone(&self.dialer),
            // A single HTTP/2 connection would send all requests to the same endpoint.
            http2: false,
        })
        .map_err(|_| Failure::unsent())?;
        clients.insert(authorities.to_owned(), client.clone());
        Ok(client)
    }
}

/// Held while the server creates the bootstrap objects.
pub struct BootstrapGuard<'w>(&'w Webhooks);

impl Drop for BootstrapGuard<'_> {
    fn drop(&mut self) {
        self.0.preparing.fetch_sub(1, Ordering::AcqRel);
    }
}

async fn exchange(
    client: &HttpClient,
    url: &str,
    question: Bytes,
    deadline: Instant,
) -> Result<Value, Failure> {
    for attempt in 1.. {
        let request = render(url, question.clone())?;
        let response = client.send(request).await;
        let response = response.map_err(|error| Failure::of_transport(&error).of_post(url))?;
        match pause(&response) {
            Some(pause) if attempt <= TRIES && Instant::now() + pause < deadline => {
                tokio::time::sleep(pause).await;
            }
            _ => return read(response).await,
        }
    }
    Err(Failure::unreachable("no answer"))
}

fn render(url: &str, question: Bytes) -> Result<Request<Body>, Failure> {
    Request::builder()
        .method(Method::POST)
        .uri(url)
        .header(header::USER_AGENT, AGENT)
        .header(header::ACCEPT, "application/json, */*")
        .header(header::CONTENT_TYPE, "application/json")
        .body(full(question))
        .map_err(|error| Failure::unreachable(error.to_string()))
}

/// The `Retry-After` delay of a 429 or 5xx response.
fn pause(response: &Response<Incoming>) -> Option<Duration> {
    let status = response.status();
    if status != StatusCode::TOO_MANY_REQUESTS && !status.is_server_error() {
        return None;
    }
    let after = response.headers().get(header::RETRY_AFTER)?;
    let seconds = after.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds))
}

async fn read(response: Response<Incoming>) -> Result<Value, Failure> {
    let status = response.status();
    let kind = response.headers().get(header::CONTENT_TYPE);
    let kind = kind.and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let kind = kind.to_owned();
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
    let body = body.collect().await.map_err(|error| {
        Failure::unreachable(if error.is::<LengthLimitError>() {
            format!("the response is larger than {MAX_RESPONSE_BYTES} bytes")
        } else {
            format!(
                "unexpected error when reading response body. Please retry. Original error: {error}"
            )
        })
    })?;
    let body = body.to_bytes();
    if !(200..=206).contains(&status.as_u16()) {
        return Err(Failure::of_response(status, &kind, &body));
    }
    if body.is_empty() {
        return Err(Failure::unreachable(format!(
            "0-length response with status code: {} and content type: {kind}",
            status.as_u16()
        )));
    }
    let wrong = |why: String| {
        let why = format!("couldn't get version/kind; json parse error: {why}");
        Failure::unreachable(why)
    };
    match serde_json::from_slice(&body) {
        Ok(answer @ Value::Object(_)) => Ok(answer),
        Ok(_) => Err(wrong("json: not an object".to_owned())),
        Err(error) => Err(wrong(format!("json: {error}"))),
    }
}

#[cfg(test)]
mod tests;
