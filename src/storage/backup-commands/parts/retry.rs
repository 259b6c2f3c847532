//! Repeats a command's requests while the API is unavailable, so that an election or a slow disk does not leave Pods stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use sampan_api::{Options, Reason, Verb};
use sampan_client::{Body, Client, Error, List, Request, Transport, WatchStream};
use serde_json::Value;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_mins(2);
const INTERVAL: Duration = Duration::from_millis(500);

/// Only for patches that may be applied twice, and for objects that the caller names.
#[derive(Clone)]
pub(crate) struct RetryingTransport {
    inner: Arc<dyn Transport>,
    on_wait: Arc<dyn Fn(&Error) + Send + Sync>,
    /// A server that is down from the start is reported at once.
    has_responded: Arc<AtomicBool>,
}

impl RetryingTransport {
    pub(crate) fn wrap(
        client: &Client,
        on_wait: impl Fn(&Error) + Send + Sync + 'static,
    ) -> Client {
        Client::new(Arc::new(Self {
            inner: Arc::clone(client.transport()),
            on_wait: Arc::new(on_wait),
            has_responded: Arc::default(),
        }))
    }

    /// Also returns whether an earlier attempt may have taken effect.
    async fn repeat<T>(
        &self,
        attempt: impl Fn() -> BoxFuture<'static, Result<T, Error>>,
    ) -> (Result<T, Error>, bool) {
        let (began, mut is_uncertain) = (Instant::now(), false);
        loop {
            let error = match attempt().await {
                Err(error) if is_transient(&error) => error,
                response => {
                    self.has_responded.store(true, Ordering::Relaxed);
                    return (response, is_uncertain);
                }
            };
            if !self.has_responded.load(Ordering::Relaxed) || began.elapsed() > TIMEOUT {
                return (Err(error), is_uncertain);
            }

            is_uncertain |= error.is_uncertain();
            (self.on_wait)(&error);
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// A repeated write is refused if its first attempt was stored. Returns the response in that case.
    async fn earlier_success(&self, request: Request, refusal: &Error) -> Option<Bytes> {
        let mut sent = match (request.verb, request.body) {
            (Verb::Delete, _) if refusal.is_not_found() => return Some(Bytes::from_static(b"{}")),
            (Verb::Create | Verb::Update, Body::Object(sent)) => sent,
            _ => return None,
        };
        let metadata = sent.get_mut("metadata")?.as_object_mut()?;
        metadata.retain(|key, _| {
            !["resourceVersion", "generation", "managedFields"].contains(&key.as_str())
        });

        let mut get = Request {
            verb: Verb::Get,
            target: request.target,
            options: Options::default(),
            body: Body::None,
        };
        get.target.name = Some(metadata.get("name")?.as_str()?.to_owned());
        let stored = self.repeat(|| self.inner.send(get.clone())).await.0.ok()?;
        contains(&serde_json::from_slice(&stored).ok()?, &sent).then_some(stored)
    }
}

fn is_transient(error: &Error) -> bool {
    error.is_uncertain()
        || error.status().is_some_and(|status| {
            status.is(Reason::ServiceUnavailable) || status.is(Reason::TooManyRequests)
        })
}

/// The server adds defaults to what it is sent.
fn contains(stored: &Value, sent: &Value) -> bool {
    match sent {
        Value::Object(fields) => fields
            .iter()
            .all(|(key, field)| contains(&stored[key], field)),
        _ => stored == sent,
    }
}

impl Transport for RetryingTransport {
    fn send(&self, request: Request) -> BoxFuture<'static, Result<Bytes, Error>> {
        let this = self.clone();
        Box::pin(async move {
            let outcome = this.repeat(|| this.inner.send(request.clone())).await;
            match outcome {
                (Err(refusal), true) if !is_transient(&refusal) => {
                    this.earlier_success(request, &refusal).await.ok_or(refusal)
                }
                (response, _) => response,
            }
        })
    }

    fn list(&self, request: Request) -> BoxFuture<'static, Result<List, Error>> {
        let this = self.clone();
        Box::pin(async move { this.repeat(|| this.inner.list(request.clone())).await.0 })
    }

    fn watch(&self, request: Request) -> BoxFuture<'static, Result<WatchStream, Error>> {
        self.inner.watch(request)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use k8s_openapi::api::core::v1::ConfigMap;
    use sampan_api::Status;
    use sampan_client::testing::FakeServer;
    use sampan_client::{DeleteOptions, ListParams};
    use serde_json::json;

    use super::*;

    fn config(value: &str) -> ConfigMap {
        serde_json::from_value(
            json!({"metadata": {"namespace": "home", "name": "a"}, "data": {"key": value}}),
        )
        .unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_waited_out_once_the_server_has_responded() {
        let (server, all) = (FakeServer::new(), ListParams::default());
        let client = RetryingTransport::wrap(&server.client(), |_| {});
        let fail = |verb, reason| server.fail_next(verb, "configmaps", Status::new(reason, ""));
        let list = || client.list::<ConfigMap>(None, &all);

        fail(Verb::List, Reason::ServiceUnavailable);
        assert!(list().await.is_err());
        list().await.unwrap();

        for reason in [
            Reason::ServiceUnavailable,
            Reason::TooManyRequests,
            Reason::Timeout,
        ] {
            fail(Verb::Create, reason);
            fail(Verb::List, reason);
        }
        client.create(&config("1")).await.unwrap();
        assert_eq!(list().await.unwrap().len(), 1);

        fail(Verb::List, Reason::Forbidden);
        assert!(list().await.is_err());
        (0..1000).for_each(|_| fail(Verb::List, Reason::ServiceUnavailable));
        assert!(list().await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_whose_response_was_lost_is_told_from_that_of_another_command() {
        let server = FakeServer::new();
        let client = RetryingTransport::wrap(&server.client(), |_| {});
        let lose = |verb| server.fail_next(verb, "configmaps", Status::new(Reason::Timeout, ""));

        let mut next = client.create(&config("1")).await.unwrap();
        assert!(client.create(&config("1")).await.is_err());
        lose(Verb::Create);
        assert_eq!(client.create(&config("1")).await.unwrap(), next);

        next.data = config("2").data;
        let stored = client.update(&next).await.unwrap();
        lose(Verb::Update);
        assert_eq!(client.update(&next).await.unwrap(), stored);
        next.data = config("3").data;
        lose(Verb::Update);
        assert!(client.update(&next).await.unwrap_err().is_conflict());

        lose(Verb::Delete);
        client
            .delete::<ConfigMap>(Some("home"), "gone", &DeleteOptions::default())
            .await
            .unwrap();
    }
}
