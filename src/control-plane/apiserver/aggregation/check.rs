//! Probes extension API servers for availability and resources, and maintains their APIServices' conditions.
//!
//! A server is probed on any related change, with backoff after a failure, and periodically, because an unreachable
//! server produces no event.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::header::ACCEPT;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use sampan_api::user::well_known;
use sampan_api::{Status, UserInfo, delegated, meta};
use sampan_net::empty;
use sampan_util::{Shutdown, task};
use serde_json::Value;

use super::table::{ApiServiceEntry, Backend};
use super::{Aggregation, GROUP, KIND, availability, identity};
use crate::conditions::{self, Condition};
use crate::registry::server::ApiServer;

/// The probe interval for an available server.
const INTERVAL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(5);
/// Extra probes after a failure: some of the Service's endpoints may be down, and one of these will reach another.
const EXTRA_PROBES: usize = 4;
/// The maximum size of a discovery document.
const MAX_DOCUMENT_BYTES: usize = 8 << 20;
const WORKERS: usize = 4;
/// The user that probes run as.
const USER: &str = "system:kube-aggregator";

/// Checks all APIServices until shutdown.
pub(crate) async fn run(server: ApiServer, aggregation: Arc<Aggregation>, shutdown: Shutdown) {
    for _ in 0..WORKERS {
        let work = work(server.clone(), Arc::clone(&aggregation));
        drop(task::spawn("aggregation", work));
    }
    shutdown.wait().await;
    aggregation.queue.close();
}

async fn work(server: ApiServer, aggregation: Arc<Aggregation>) {
    let queue = &aggregation.queue;
    while let Some(name) = queue.next().await {
        match check_api_service(&server, &aggregation, &name).await {
            Ok(again) => {
                queue.forget(&name);
                if again {
                    queue.add_after(name.clone(), INTERVAL);
                }
            }
            Err(error) => {
                tracing::debug!(name, %error, "APIService is unavailable");
                queue.add_rate_limited(name.clone());
            }
        }
        queue.done(&name);
    }
}

/// Checks one APIService. Returns whether to check it again after the interval; an error retries with backoff.
async fn check_api_service(
    server: &ApiServer,
    all: &Aggregation,
    name: &str,
) -> Result<bool, String> {
    let table = all.table();
    let delegated = table.get(name).filter(|one| one.backend.is_some());
    let Some((one, backend)) = delegated.and_then(|one| Some((one, one.backend.as_ref()?))) else {
        all.learn(name, None);
        return Ok(false);
    };
    let mut found = all.found(name);
    let (condition, error) = match examine(all, one, backend).await {
        Ok(resources) => {
            found.resources = Some(resources);
            found.current = true;
            if let Some(schemas) = super::openapi::index(all, one, backend).await {
                found.schemas = schemas;
            }
            (availability::passed(), None)
        }
        Err(condition) => {
            found.current = false;
            // Object changes trigger a new check, but network recovery does not, so that case needs a retry.
            let is_lost = condition.2 == "FailedDiscoveryCheck";
            let error = is_lost.then(|| condition.3.clone());
            (condition, error)
        }
    };
    let written = write(server, name, &condition).await;
    // Publish after writing the condition: a client that discovers the resources may request them at once.
    all.learn(name, Some(found));
    written.map_err(|status| status.to_string())?;
    match error {
        Some(error) => Err(error),
        None => Ok(true),
    }
}

async fn write(server: &ApiServer, name: &str, condition: &Condition) -> Result<(), Status> {
    let core = server.core();
    // Every server probes, for its own discovery; if all of them wrote, they would overwrite each other.
    let row = core.registry.snapshot().by_kind(GROUP, "v1", KIND);
    let Some(row) = row.filter(|_| core.is_leader()) else {
        return Ok(());
    };
    let Some(object) = core.cache.get(&row, None, name) else {
        return Ok(());
    };
    let object: Value = serde_json::from_slice(&object.bytes()).map_err(Status::internal)?;
    if meta::at(&object, &["spec", "service"]).is_null() {
        return Ok(());
    }
    conditions::write(server, &row, None, object, condition).await
}

/// The resources that the server has, or why it is not available.
async fn examine(
    all: &Aggregation,
    one: &ApiServiceEntry,
    backend: &Backend,
) -> Result<Value, Condition> {
    let service = all.service(backend);
    let slices = all.services.slices(&backend.namespace, &backend.name);
    availability::precheck(backend, service.as_ref(), &slices)?;
    let path = one.path();
    let url = availability::shown_url(backend, service.as_ref(), &path);
    let mut answer = ask(all, backend, &path, &url).await;
    if answer.is_err() {
        let others = (0..EXTRA_PROBES).map(|_| ask(all, backend, &path, &url));
        let mut others: FuturesUnordered<_> = others.collect();
        while let Some(other) = others.next().await {
            answer = other;
            if answer.is_ok() {
                break;
            }
        }
    }
    let answer = answer.map_err(|why| {
        availability::failed(format!("failing or missing response from {url}: {why}"))
    })?;
    let list = serde_json::from_slice::<Value>(&answer).unwrap_or_default();
    Ok(delegated::from_resource_list(&list))
}

async fn ask(
    all: &Aggregation,
    backend: &Backend,
    path: &str,
    shown: &str,
) -> Result<Bytes, String> {
    let (status, body) = fetch(all, backend, path)
        .await
        .map_err(|error| format!("Get {shown:?}: {error}"))?;
    if status.is_success() || status.is_redirection() {
        Ok(body)
    } else {
        Err(format!("bad status from {shown}: {}", status.as_u16()))
    }
}

/// Fetches a document from an extension API server as the aggregator's own user.
pub(super) async fn fetch(
    all: &Aggregation,
    backend: &Backend,
    path: &str,
) -> Result<(StatusCode, Bytes), String> {
    let client = all.client(backend).map_err(|error| error.to_string())?;
    let mut request = Request::new(empty());
    *request.method_mut() = Method::GET;
    *request.uri_mut() = format!("{}{path}", backend.url())
        .parse()
        .map_err(|error: http::uri::InvalidUri| error.to_string())?;
    let user = UserInfo::authenticated(USER, &[well_known::MASTERS]);
    *request.headers_mut() = identity::headers(&user);
    let json = HeaderValue::from_static("application/json");
    request.headers_mut().insert(ACCEPT, json);
    let exchange = async {
        let response = client
            .send(request)
            .await
            .map_err(|error| error.to_string())?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_DOCUMENT_BYTES)
            .collect()
            .await;
        let body = body.map_err(|error| error.to_string())?.to_bytes();
        Ok((status, body))
    };
    let late = |_| "context deadline exceeded".to_owned();
    tokio::time::timeout(TIMEOUT, exchange)
        .await
        .map_err(late)?
}

impl Aggregation {
    fn service(&self, backend: &Backend) -> Option<Value> {
        let namespace = Some(backend.namespace.as_str());
        let service = self.core.get("", "services", namespace, &backend.name)?;
        serde_json::from_slice(&service.bytes()).ok()
    }
}
