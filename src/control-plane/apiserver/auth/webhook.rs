//! Authentication ([`TokenWebhook`]) and authorization ([`AccessWebhook`]) webhooks.
//!
//! A [`kubeconfig`] gives each webhook's endpoint. Responses are cached with a TTL. Upstream counterpart:
//! `staging/src/k8s.io/apiserver/plugin/pkg/{authenticator/token,authorizer}/webhook`.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, header};
use http_body_util::{BodyExt as _, Limited};
use sampan_net::{ClientConfig, ClientTls, Dialer, HttpClient, full};
use serde_json::Value;

pub mod access;
mod cache;
pub mod kubeconfig;
pub mod token;

pub use access::AccessWebhook;
pub use kubeconfig::WebhookKubeconfig;
pub use token::TokenWebhook;

const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// The number of attempts for an unreachable or overloaded webhook.
const TRIES: u32 = 5;
const FIRST_PAUSE: Duration = Duration::from_millis(500);

/// An HTTP client that posts reviews to a webhook.
pub struct ReviewClient {
    client: HttpClient,
    url: String,
    authorization: Option<HeaderValue>,
}

impl ReviewClient {
    pub fn new(remote: WebhookKubeconfig, dialer: Arc<dyn Dialer>) -> Result<Self, String> {
        let authorization = remote.authorization.map(|text| {
            let mut value = HeaderValue::from_str(&text).map_err(|error| error.to_string())?;
            value.set_sensitive(true);
            Ok::<_, String>(value)
        });
        let client = HttpClient::new(&ClientConfig {
            tls: ClientTls {
                trust: remote.trust,
                identity: remote.identity,
            },
            dialer,
            http2: true,
        });
        Ok(Self {
            client: client.map_err(|error| error.to_string())?,
            url: remote.url,
            authorization: authorization.transpose()?,
        })
    }

    /// Posts a review, retrying transient errors, and returns it with the webhook's status.
    async fn review(&self, review: &Value, patience: Duration) -> Result<Value, String> {
        let tries = async {
            let mut pause = FIRST_PAUSE;
            for attempt in 1.. {
                match self.review_once(review).await {
                    Err(PostError::Transient(_)) if attempt < TRIES => {
                        tokio::time::sleep(pause).await;
                        pause = pause.mul_f64(1.5);
                    }
                    Err(PostError::Transient(why) | PostError::Permanent(why)) => return Err(why),
                    Ok(answer) => return Ok(answer),
                }
            }
            Err("no answer".to_owned())
        };
        let answer = tokio::time::timeout(patience, tries).await;
        answer.unwrap_or_else(|_| Err(self.error_message(&"context deadline exceeded")))
    }

    async fn review_once(&self, review: &Value) -> Result<Value, PostError> {
        let answer = self.post(review.to_string().into()).await?;
        serde_json::from_slice(&answer)
            .map_err(|error| PostError::Permanent(self.error_message(&error)))
    }

    /// Posts `body` once and discards the response.
    pub(crate) async fn notify(&self, body: Bytes, patience: Duration) -> Result<(), String> {
        match tokio::time::timeout(patience, self.post(body)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(PostError::Transient(why) | PostError::Permanent(why))) => Err(why),
            Err(_) => Err(self.error_message(&"context deadline exceeded")),
        }
    }

    fn error_message(&self, why: &dyn Display) -> String {
        format!("Post {:?}: {why}", self.url)
    }

    async fn post(&self, body: Bytes) -> Result<Bytes, PostError> {
        let mut request = Request::post(&self.url)
            .header(header::ACCEPT, "application/json, */*")
            .header(header::CONTENT_TYPE, "application/json")
            .body(full(body))
            .map_err(|error| PostError::Permanent(self.error_message(&error)))?;
        if let Some(authorization) = &self.authorization {
            let headers = request.headers_mut();
            headers.insert(header::AUTHORIZATION, authorization.clone());
        }
        let response = self.client.send(request).await;
        let response =
            response.map_err(|error| PostError::Transient(self.error_message(&error)))?;
        let status = response.status();
        if status.is_server_error() || status.as_u16() == 429 {
            return Err(PostError::Transient(self.error_message(&status)));
        }
        if !status.is_success() {
            return Err(PostError::Permanent(self.error_message(&status)));
        }
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
        let body = body.collect().await;
        body.map(|body| body.to_bytes())
            .map_err(|error| PostError::Transient(self.error_message(&error)))
    }
}

enum PostError {
    /// A retry may succeed.
    Transient(String),
    Permanent(String),
}
