//! The kubelet API's routes, and the permission that a path needs.
//!
//! The router and [`subresources`] both see the raw path. Neither decodes escapes nor collapses `//` or `..`, so no
//! spelling of a path reaches one route with the permission of another.

use super::query::Query;
use super::stats::{self, Detail};
use super::{
    HandlerResult, HttpError, ServerContext, exposition, images, json, logs, metrics, node_logs,
};
use crate::images::inspect::PULL_PATH;
use crate::images::lookup::LOOKUP_PATH;
use crate::images::protocol::{
    BLOBS_PATH, INVENTORY_PATH, OFFER_PATH, STANDBY_PATH, TICKET_PATH, TICKETED_BLOBS_PATH,
    TICKETED_STATE_PATH,
};
use crate::retained::LOG_PATH;
use axum::extract::{Path, Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{MethodRouter, any, get, post};
use axum::{Extension, Router};
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH};
use http::{HeaderValue, StatusCode, Uri};
use k8s_openapi::api::core::v1::Pod;
use sampan_net::Peer;
use serde::Deserialize;
use std::sync::Arc;

/// A container, or a pod where the container is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct RequestTarget {
    pub namespace: String,
    pub pod: String,
    pub uid: Option<String>,
    #[serde(default)]
    pub container: String,
}

pub(super) type Shared = State<Arc<ServerContext>>;

// What may follow a route's prefix. Every route also takes a trailing slash.
const NOTHING: &[&str] = &[""];
const CHECK: &[&str] = &["/{check}"];
const POD: &[&str] = &["/{namespace}/{pod}", "/{namespace}/{pod}/{uid}"];
const CONTAINER: &[&str] = &[
    "/{namespace}/{pod}/{container}",
    "/{namespace}/{pod}/{uid}/{container}",
];
const ANYTHING: &[&str] = &["", "/{*rest}"];

/// A prefix, what may follow it, and the handlers.
type Route<S> = (&'static str, &'static [&'static str], MethodRouter<S>);

fn routes() -> Vec<Route<Arc<ServerContext>>> {
    let disabled = |name: &'static str| {
        any(move || async move {
            let message = format!("{name} endpoint is disabled.");
            HttpError::new(StatusCode::METHOD_NOT_ALLOWED, message)
        })
    };
    // Without a handler of its own, HEAD would start a session like GET.
    let stream = || axum::routing::head(method_not_allowed);
    let gzip = || middleware::from_fn(compress);
    vec![
        ("/healthz", NOTHING, get(healthz)),
        ("/healthz", CHECK, get(healthz)),
        ("/pods", NOTHING, get(pods)),
        ("/runningpods", NOTHING, get(running_pods)),
        ("/configz", NOTHING, get(configz)),
        ("/containerLogs", CONTAINER, get(container_logs)),
        (LOG_PATH, CONTAINER, get(retained_logs)),
        ("/exec", CONTAINER, stream().get(exec).post(exec)),
        ("/attach", CONTAINER, stream().get(attach).post(attach)),
        (
            "/portForward",
            POD,
            stream().get(port_forward).post(port_forward),
        ),
        ("/run", CONTAINER, post(run)),
        ("/stats/summary", NOTHING, get(summary).layer(gzip())),
        ("/metrics", NOTHING, get(own_metrics).layer(gzip())),
        (
            "/metrics/resource",
            NOTHING,
            get(resource_metrics).layer(gzip()),
        ),
        (
            "/metrics/cadvisor",
            NOTHING,
            get(cadvisor_metrics).layer(gzip()),
        ),
        ("/metrics/slis", NOTHING, get(sli_metrics)),
        (
            "/metrics/probes",
            NOTHING,
            get(|| async { exposition(String::new()) }),
        ),
        (INVENTORY_PATH, NOTHING, get(images::inventory)),
        (OFFER_PATH, NOTHING, post(images::offer)),
        (BLOBS_PATH, &["/{digest}"], get(images::blob)),
        (TICKET_PATH, NOTHING, post(images::ticket)),
        (STANDBY_PATH, NOTHING, post(images::standby)),
        (PULL_PATH, NOTHING, post(images::pull)),
        (LOOKUP_PATH, NOTHING, post(images::lookup)),
        ("/logs", ANYTHING, get(node_log)),
        ("/debug", ANYTHING, disabled("debug")),
        ("/checkpoint", ANYTHING, disabled("checkpoint")),
    ]
}

/// Every request is authorized first, including those that end in 404 or 405. A ticket authorizes its own request.
pub(super) fn router(context: Arc<ServerContext>) -> Router {
    mount(routes())
        .layer(middleware::from_fn_with_state(
            Arc::clone(&context),
            authorize,
        ))
        .route(
            &format!("{TICKETED_BLOBS_PATH}/{{ticket}}/{{digest}}"),
            get(images::ticketed_blob),
        )
        .route(
            &format!("{TICKETED_STATE_PATH}/{{ticket}}"),
            get(images::ticketed_state),
        )
        .with_state(context)
}

fn mount<S: Clone + Send + Sync + 'static>(routes: Vec<Route<S>>) -> Router<S> {
    let mut router = Router::new();
    for (prefix, suffixes, handlers) in routes {
        for suffix in suffixes {
            router = router.route(&format!("{prefix}{suffix}"), handlers.clone());
            if !suffix.contains('*') {
                router = router.route(&format!("{prefix}{suffix}/"), handlers.clone());
            }
        }
    }
    router
        .method_not_allowed_fallback(method_not_allowed)
        .fallback(|| async { not_found() })
}

async fn authorize(
    State(context): Shared,
    Extension(peer): Extension<Arc<Peer>>,
    request: Request,
    next: Next,
) -> Result<Response, HttpError> {
    let (parts, body) = request.into_parts();
    let access = &context.state.access;
    access
        .check(&peer, &parts.headers, &parts.method, parts.uri.path())
        .await?;
    Ok(next.run(Request::from_parts(parts, body)).await)
}

/// Compresses a whole response for a client that accepts gzip. Metrics shrink to a tenth.
async fn compress(request: Request, next: Next) -> Result<Response, HttpError> {
    let accepted = request.headers().get(ACCEPT_ENCODING);
    let accepted = accepted
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let accepts_gzip = accepted.split(',').any(|coding| coding.trim() == "gzip");
    let response = next.run(request).await;
    if !accepts_gzip || !response.status().is_success() {
        return Ok(response);
    }

    let failed = |error: String| HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error);
    let (mut head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await;
    let body = body.map_err(|error| failed(error.to_string()))?;
    let body = sampan_client::https::compress(&body).map_err(|error| failed(error.to_string()))?;
    head.headers.remove(CONTENT_LENGTH);
    head.headers
        .insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    Ok(Response::from_parts(head, body.into()))
}

async fn method_not_allowed() -> HttpError {
    HttpError::new(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed")
}

pub(super) fn not_found() -> HttpError {
    HttpError::new(StatusCode::NOT_FOUND, "404: Page Not Found")
}

async fn healthz(State(context): Shared, uri: Uri) -> HandlerResult {
    let (path, query) = (uri.path().trim_end_matches('/'), uri.query());
    let response = context
        .state
        .health
        .respond(path, query.unwrap_or_default());
    response.ok_or_else(not_found)
}

async fn pods(State(context): Shared) -> HandlerResult {
    Ok(json(&pod_list(&context, |_| true)))
}

async fn running_pods(State(context): Shared) -> HandlerResult {
    Ok(json(&pod_list(&context, |pod| {
        crate::pod::phase(pod) == "Running"
    })))
}

fn pod_list(context: &ServerContext, wanted: impl Fn(&Pod) -> bool) -> serde_json::Value {
    let pods = context.state.lookup.pods();
    let items: Vec<_> = pods
        .iter()
        .map(Arc::as_ref)
        .filter(|pod| wanted(pod))
        .collect();
    serde_json::json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})
}

async fn configz(State(context): Shared) -> HandlerResult {
    Ok(json(
        &serde_json::json!({"kubeletconfig": context.state.config}),
    ))
}

async fn container_logs(
    State(context): Shared,
    Path(target): Path<RequestTarget>,
    query: Query,
) -> HandlerResult {
    logs::serve(&context.state, &target, &query).await
}

async fn retained_logs(
    State(context): Shared,
    Path(target): Path<RequestTarget>,
    query: Query,
) -> HandlerResult {
    logs::retained::serve(&context.state, &target, &query).await
}

async fn exec(
    State(context): Shared,
    Path(target): Path<RequestTarget>,
    query: Query,
    request: Request,
) -> HandlerResult {
    context.exec(request, &target, &query).await
}

async fn attach(
    State(context): Shared,
    Path(target): Path<RequestTarget>,
    query: Query,
    request: Request,
) -> HandlerResult {
    context.attach(request, &target, &query).await
}

async fn port_forward(
    State(context): Shared,
    Path(target): Path<RequestTarget>,
    query: Query,
    request: Request,
) -> HandlerResult {
    context.port_forward(request, &target, &query).await
}

async fn run(
    State(context): Shared,
    Path(target): Path<RequestTarget>,
    query: Query,
) -> HandlerResult {
    context.run(&target, &query).await
}

/// `only_node` is not upstream's.
async fn summary(State(context): Shared, query: Query) -> HandlerResult {
    let detail = if query.is_true("only_node") {
        Detail::Names
    } else {
        Detail::All
    };
    Ok(json(&stats::summary::read(&context, detail).await?))
}

async fn own_metrics(State(context): Shared) -> HandlerResult {
    Ok(exposition(metrics::own(&context.state).await))
}

async fn resource_metrics(State(context): Shared) -> HandlerResult {
    let usage = context.stats.collect(&context.state, Detail::CpuAndMemory);
    Ok(exposition(metrics::resource(&usage.await?)))
}

async fn cadvisor_metrics(State(context): Shared) -> HandlerResult {
    let usage = context.stats.collect(&context.state, Detail::All).await?;
    let mut text = metrics::cadvisor(&usage, &context.state.machine);
    super::oom_events::render(&mut text, &usage, &context.state.lookup.pods());
    Ok(exposition(text))
}

async fn sli_metrics(State(context): Shared) -> HandlerResult {
    Ok(exposition(context.state.health.checked().render()))
}

async fn node_log(uri: Uri) -> HandlerResult {
    node_logs::refuse_log_query(uri.query().unwrap_or_default())?;
    node_logs::serve(node_logs::LOG_DIR, uri.path()).await
}

/// Subresources of the node of which one must be allowed: the finest first, `proxy` for everything without its own.
const FINE: [(&str, &str); 4] = [
    ("/pods", "pods"),
    ("/healthz", "healthz"),
    ("/configz", "configz"),
    ("/runningpods", "pods"),
];
const COARSE: [(&str, &str); 6] = [
    ("/stats", "stats"),
    ("/metrics", "metrics"),
    ("/logs", "log"),
    ("/checkpoint", "checkpoint"),
    ("/statusz", "statusz"),
    ("/flagz", "configz"),
];

pub fn subresources(path: &str) -> Vec<&'static str> {
    let under = |root: &str| {
        path.strip_prefix(root)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let find = |table: &[(&str, &'static str)]| {
        let mut rows = table.iter();
        rows.find(|(root, _)| under(root)).map(|(_, name)| *name)
    };
    let mut names: Vec<&'static str> = find(&FINE).into_iter().collect();
    names.push(find(&COARSE).unwrap_or("proxy"));
    names
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use http_body_util::BodyExt as _;

    /// The body of the response to GET, or `None` for a 404.
    async fn fetch(router: &Router, path: &str) -> Option<String> {
        let request = http::Request::get(path).body(sampan_net::empty()).unwrap();
        let response = sampan_net::routes::call(router.clone(), request).await;
        if response.status() == StatusCode::NOT_FOUND {
            return None;
        }
        let body = response.into_body().collect().await.unwrap().to_bytes();
        Some(String::from_utf8(body.to_vec()).unwrap())
    }

    /// The real paths, with handlers that return their prefix.
    fn echo_router() -> Router {
        let echo = |(prefix, suffixes, _): Route<Arc<ServerContext>>| -> Route<()> {
            (prefix, suffixes, get(move || async move { prefix }))
        };
        mount(routes().into_iter().map(echo).collect())
    }

    #[tokio::test]
    async fn paths_are_matched_as_written() {
        let router = echo_router();
        for (path, expected) in [
            ("/runningpods/", Some("/runningpods")),
            ("/metrics/cadvisor/", Some("/metrics/cadvisor")),
            ("/exec/ns/p/c/", Some("/exec")),
            ("/debug/pprof/", Some("/debug")),
            ("/logs/", Some("/logs")),
            ("/logs/../exec/ns/p/c", Some("/logs")),
            ("/containerLogs/ns", None),
            ("//pods", None),
            ("/%70ods", None),
            ("/stats%2Fsummary", None),
            ("/metrics/../exec/ns/p/c", None),
            ("/metrics/%2e%2e/pods", None),
        ] {
            assert_eq!(fetch(&router, path).await.as_deref(), expected, "{path}");
        }
    }

    #[tokio::test]
    async fn no_spelling_reaches_a_route_with_the_permission_of_another() {
        let router = echo_router();
        let prefixes: Vec<&str> = routes().into_iter().map(|route| route.0).collect();
        let mut reached = std::collections::BTreeSet::new();
        for first in prefixes.iter().chain(&["", "/%6cogs", "/%6Detrics"]) {
            for joint in ["", "/", "/..", "/%2e%2e", "%2F..", "/."] {
                for second in prefixes.iter().chain(&[""]) {
                    for tail in ["/", "/ns/p/c"] {
                        let path = format!("{first}{joint}{second}{tail}");
                        if !path.starts_with('/') {
                            continue;
                        }
                        if let Some(prefix) = fetch(&router, &path).await {
                            assert_eq!(subresources(&path), subresources(&prefix), "{path}");
                            reached.insert(prefix);
                        }
                    }
                }
            }
        }
        assert!(
            prefixes.iter().all(|prefix| reached.contains(*prefix)),
            "{reached:?}"
        );
    }

    #[tokio::test]
    async fn targets_are_decoded_per_segment() {
        let echo = get(|Path(target): Path<RequestTarget>| async move {
            format!(
                "{} {} {:?} {}",
                target.namespace, target.pod, target.uid, target.container
            )
        });
        let router: Router = mount(vec![("/c", CONTAINER, echo.clone()), ("/p", POD, echo)]);
        for (path, expected) in [
            ("/c/ns/p/c", "ns p None c"),
            ("/c/ns/p/u/c/", "ns p Some(\"u\") c"),
            ("/c/n%73/a%2Fb/c+", "ns a/b None c+"),
            ("/p/ns/p", "ns p None "),
            ("/p/ns/p/u", "ns p Some(\"u\") "),
        ] {
            assert_eq!(fetch(&router, path).await.unwrap(), expected);
        }
    }

    #[test]
    fn finest_right_first() {
        assert_eq!(subresources("/pods"), ["pods", "proxy"]);
        assert_eq!(subresources(PULL_PATH), ["proxy"]);
        assert_eq!(subresources(LOOKUP_PATH), ["proxy"]);
        assert_eq!(subresources("/podsx"), ["proxy"]);
        assert_eq!(subresources("/metrics/resource"), ["metrics"]);
        assert_eq!(subresources("/exec/a/b/c"), ["proxy"]);
    }
}
