//! Answers repeated reads of a metered node's metrics and logs from memory, so that a dashboard or a scraper costs the
//! node the same whatever its interval. See `docs/decisions/0375-agent-traffic.md`.

use std::collections::HashMap;
use std::fmt::Display;
use std::io::Read as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use flate2::read::GzDecoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderValue, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use sampan_api::link::{self, Link};
use sampan_api::meta::{at, items, text};
use sampan_api::{Reason, Status};
use sampan_net::{Body, BoxError, HttpClient};
use sampan_util::task;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::MAX_RESPONSE_BYTES;

/// All responses expire at multiples of this, so that their successors share one TLS handshake.
const PERIOD: Duration = Duration::from_secs(600);
const FAILURE_TTL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(60);
/// For each node.
const MAX_CACHED_BYTES: usize = 2 << 20;
const MAX_CACHED_RESPONSES: usize = 64;

/// What a metered node's metrics depend on, besides time. `None` for any other node, and for one that is not ready.
///
/// A failing component or a full disk changes a condition, so `sampan why` reads those afresh.
pub(super) fn node_state(node: &Value) -> Option<Value> {
    let label = at(node, &["metadata", "labels", link::LABEL]).as_str();
    let conditions = items(node, &["status", "conditions"]);
    let is_ready =
        |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
    if Link::from_label(label) != Link::Metered || !conditions.iter().any(is_ready) {
        return None;
    }
    let states = conditions.iter();
    let states = states.map(|condition| json!([condition["status"], condition["message"]]));
    Some(states.collect())
}

/// What a cached response of the kubelet at `url` (a path and a query) rests on; `None` if it must not be cached.
///
/// Of logs, only the end of a finished run is cached, and only with `limitBytes`, which plain `kubectl logs` does not set.
pub(super) fn version(
    url: &str,
    node_state: Value,
    get_pod: impl FnOnce(&str, &str) -> Value,
) -> Option<Value> {
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    let has = |prefix: &str| query.split('&').any(|pair| pair.starts_with(prefix));
    match Vec::from_iter(path.split('/').skip(1))[..] {
        ["metrics", ..] | ["stats", "summary"] => Some(node_state),
        ["containerLogs", namespace, pod, container] if has("limitBytes=") && !has("follow=") => {
            let pod = get_pod(namespace, pod);
            let lists = ["containerStatuses", "initContainerStatuses"];
            let mut statuses = lists.iter().flat_map(|list| items(&pod, &["status", list]));
            let status = statuses.find(|status| text(status, &["name"]) == container)?;
            let is_finished = has("previous=true") || at(status, &["state", "running"]).is_null();
            is_finished.then(|| json!([pod["metadata"]["uid"], status]))
        }
        _ => None,
    }
}

#[derive(Clone)]
pub(super) struct KubeletResponse {
    pub(super) status: StatusCode,
    content_type: Option<HeaderValue>,
    pub(super) body: Bytes,
}

impl From<KubeletResponse> for Response<Body> {
    fn from(stored: KubeletResponse) -> Self {
        let mut response = Response::new(sampan_net::full(stored.body));
        *response.status_mut() = stored.status;
        if let Some(content_type) = stored.content_type {
            response.headers_mut().insert(CONTENT_TYPE, content_type);
        }
        response
    }
}

/// A request to a kubelet that has not begun.
type Fetch = task::BoxFuture<Result<KubeletResponse, Status>>;

struct Entry {
    version: Value,
    expiry: Instant,
    response: KubeletResponse,
}

/// By URL. The lock is held during a request, so that requests to one node reuse one connection.
type NodeEntries = Mutex<HashMap<Uri, Entry>>;

pub(super) struct ResponseCache {
    started: Instant,
    /// The tasks that remove the entries at their expiry own them.
    nodes: parking_lot::Mutex<HashMap<String, Weak<NodeEntries>>>,
}

impl ResponseCache {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            nodes: parking_lot::Mutex::default(),
        }
    }

    /// When a response that arrives now expires.
    pub(super) fn period_end(&self) -> Instant {
        let periods = self.started.elapsed().as_secs() / PERIOD.as_secs() + 1;
        self.started + Duration::from_secs(periods * PERIOD.as_secs())
    }

    fn entries_of(&self, node: &str) -> Arc<NodeEntries> {
        let mut nodes = self.nodes.lock();
        nodes.retain(|_, entries| entries.strong_count() > 0);
        let entries = nodes.get(node).and_then(Weak::upgrade).unwrap_or_default();
        nodes.insert(node.to_owned(), Arc::downgrade(&entries));
        entries
    }

    /// The cached response if it has this `version`, and else that of `fetch`. Without a version nothing is cached.
    ///
    /// A request goes on when its caller gives up: a poller with a short timeout would else repeat it for ever.
    pub(super) async fn get(
        &self,
        node: &str,
        url: Uri,
        version: Option<Value>,
        fetch: Fetch,
    ) -> Result<KubeletResponse, Status> {
        let shared = self.entries_of(node);
        let mut entries = Arc::clone(&shared).lock_owned().await;
        if let Some(entry) = entries.get(&url)
            && Some(&entry.version) == version.as_ref()
            && Instant::now() < entry.expiry
        {
            return Ok(entry.response.clone());
        }

        let period_end = self.period_end();
        let request = async move {
            let response = tokio::time::timeout(TIMEOUT, fetch).await;
            let response = response.map_err(|error| unreachable(&error))??;
            let Some(version) = version else {
                return Ok(response);
            };
            entries.remove(&url);
            let cached: usize = entries
                .values()
                .map(|entry| entry.response.body.len())
                .sum();
            if entries.len() < MAX_CACHED_RESPONSES
                && cached + response.body.len() <= MAX_CACHED_BYTES
            {
                let expiry = if response.status.is_success() {
                    period_end
                } else {
                    Instant::now() + FAILURE_TTL
                };
                let entry = Entry {
                    version,
                    expiry,
                    response: response.clone(),
                };
                entries.insert(url, entry);
                task::spawn_plain(expire(shared, expiry));
            }
            Ok::<_, Status>(response)
        };
        task::spawn_plain(request).await.map_err(Status::internal)?
    }
}

async fn expire(entries: Arc<NodeEntries>, at: Instant) {
    tokio::time::sleep_until(at).await;
    entries.lock().await.retain(|_, entry| entry.expiry > at);
}

/// GETs a whole response, compressed on its way if the kubelet can do that.
pub(super) fn fetch(client: HttpClient, url: Uri) -> Fetch {
    Box::pin(async move {
        let response = read(client, url).await;
        response.map_err(|error| unreachable(&error))
    })
}

fn unreachable(error: &impl Display) -> Status {
    let message = format!("error trying to reach service: {error}");
    Status::new(Reason::ServiceUnavailable, message)
}

async fn read(client: HttpClient, url: Uri) -> Result<KubeletResponse, BoxError> {
    let request = Request::get(url).header(ACCEPT_ENCODING, "gzip");
    let request = request.body(sampan_net::empty())?;
    let (head, body) = client.send(request).await?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?;
    let mut body = body.to_bytes();

    if head.headers.contains_key(CONTENT_ENCODING) {
        let mut plain = Vec::new();
        let mut decoder = GzDecoder::new(&body[..]).take(MAX_RESPONSE_BYTES as u64 + 1);
        if decoder.read_to_end(&mut plain)? > MAX_RESPONSE_BYTES {
            return Err("the response is too large".into());
        }
        body = plain.into();
    }
    Ok(KubeletResponse {
        status: head.status,
        content_type: head.headers.get(CONTENT_TYPE).cloned(),
        body,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_a_ready_metered_node_has_a_state_and_a_heartbeat_leaves_it() {
        let state = |link: &str, status: &str, message: &str, time: &str| {
            let ready = json!({"type": "Ready", "status": status, "message": message, "lastHeartbeatTime": time});
            let node = json!({"metadata": {"labels": {link::LABEL: link}}, "status": {"conditions": [ready]}});
            node_state(&node)
        };
        let usual = state("metered", "True", "m", "1");
        assert!(usual.is_some());
        assert_eq!(usual, state("metered", "True", "m", "2"));
        assert_ne!(usual, state("metered", "True", "other", "1"));
        assert_eq!(state("metered", "Unknown", "m", "1"), None);
        assert_eq!(state("wan", "True", "m", "1"), None);
    }

    #[test]
    fn a_live_log_is_never_cached() {
        let statuses = json!([{"name": "up", "state": {"running": {}}}, {"name": "down", "state": {"waiting": {}}}]);
        let pod = json!({"status": {"containerStatuses": statuses}});
        for (url, is_cached) in [
            ("/metrics", true),
            ("/metrics/cadvisor", true),
            ("/stats/summary?only_cpu_and_memory=true", true),
            ("/healthz", false),
            ("/containerLogs/n/p/down?limitBytes=9", true),
            ("/containerLogs/n/p/up?previous=true&limitBytes=9", true),
            ("/containerLogs/n/p/up?previous=false&limitBytes=9", false),
            ("/containerLogs/n/p/down?follow=true&limitBytes=9", false),
            ("/containerLogs/n/p/down?tailLines=9", false),
            ("/containerLogs/n/p/unknown?limitBytes=9", false),
        ] {
            let found = version(url, json!([]), |_, _| pod.clone());
            assert_eq!(found.is_some(), is_cached, "{url}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_lasts_until_its_period_ends_or_its_version_changes() {
        let cache = ResponseCache::new();
        let get = async |node: &str, version: u8, code: u16, fresh: &'static str| {
            let fetch = async move {
                tokio::time::sleep(Duration::from_secs(2)).await;
                Ok(KubeletResponse {
                    status: StatusCode::from_u16(code).unwrap(),
                    content_type: None,
                    body: fresh.into(),
                })
            };
            let url = Uri::from_static("/metrics");
            let response = cache
                .get(node, url, Some(version.into()), Box::pin(fetch))
                .await;
            response.unwrap().body
        };
        let impatient = tokio::time::timeout(Duration::from_secs(1), get("a", 1, 200, "first"));
        assert!(impatient.await.is_err());
        assert_eq!(get("a", 1, 200, "second").await, "first");
        assert_eq!(get("b", 1, 200, "of b").await, "of b");
        assert_eq!(get("a", 2, 200, "third").await, "third");

        tokio::time::sleep(PERIOD).await;
        let nodes = Vec::from_iter(cache.nodes.lock().values().map(Weak::strong_count));
        assert_eq!(nodes, [0, 0]);
        assert_eq!(get("a", 2, 500, "failure").await, "failure");
        tokio::time::sleep(FAILURE_TTL).await;
        assert_eq!(get("a", 2, 200, "fourth").await, "fourth");
    }
}
