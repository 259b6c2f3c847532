//! The HTTP layer: turns HTTP requests into pipeline requests, and replies into responses.
//!
//! [`Front::handle`] and [`Front::answer`] run the filters in this order: deadline, authentication, audit,
//! impersonation, fairness, authorization, dispatch. A non-resource path is discovery or one of the [`routes`];
//! [`resource`] looks up a resource path in the registry. Only the stream handlers name specific kinds.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use http_body::Body as _;
use hyper::body::Incoming;
use rustls::ServerConfig;
use sampan_api::{Reason, Registry, Status, UserInfo};
use sampan_client::https::COMPONENT_HEADER;
use sampan_net::{Body, Handler, Peer, Server, WriteDeadline, holding};
use sampan_util::Shutdown;
use tokio::net::TcpListener;

use crate::aggregation::{Aggregation, AggregationSnapshot};
use crate::audit::policy::{Level, Stage};
use crate::audit::{Auditor, Record};
use crate::auth::authenticator::AuthenticationError;
use crate::auth::metrics::METRICS;
use crate::auth::notes::AuthenticationNotes;
use crate::auth::{Authenticator, impersonation, node_component, union};
use crate::fairness::Class;
use crate::metrics::{Metrics, RequestOutcome};
use crate::request::wait_time::WaitTime;
use crate::request::{self, Attributes, Authorizer, Pipeline, ResourceAttributes, permit};
use crate::rotation::Rotation;
use crate::streams::Relay;
use crate::uid::new_uid;
use sampan_net::health::Health;

mod aggregated;
mod audited;
pub mod concurrency;
pub mod deadline;
pub mod decode;
mod discovery;
mod fixed;
pub mod labels;
mod list_cache;
pub(crate) mod messages;
pub mod negotiate;
mod node_view;
mod openapi;
pub mod path;
pub mod query;
mod redact;
pub mod resource;
pub mod respond;
pub mod routes;
mod streams;
pub mod table;
mod version_floor;
pub mod warning;
pub mod watch;
mod watch_gzip;
mod wire;

#[cfg(test)]
mod tests;

pub use concurrency::{InFlight, Limits};
use negotiate::{Negotiated, Offer};
use path::PathInfo;
use query::Query;
use routes::Routes;

/// The dependencies of the HTTP layer.
pub struct FrontConfig {
    pub registry: Arc<Registry>,
    pub pipeline: Arc<dyn Pipeline>,
    pub authenticator: Arc<Authenticator>,
    pub authorizer: Arc<dyn Authorizer>,
    /// `None` disables auditing.
    pub auditor: Option<Arc<Auditor>>,
    pub limits: Limits,
    pub health: Health,
    pub metrics: Arc<Metrics>,
    /// Streams to kubelets, pods and services.
    pub relay: Arc<Relay>,
    /// Proxies requests to extension API servers.
    pub aggregation: Option<Arc<Aggregation>>,
    /// Encryption key rotation.
    pub rotation: Option<Arc<Rotation>>,
    /// What the nodes' ingress gets of its settings.
    pub ingress_view: redact::IngressView,
    pub remote_ingress_view: redact::RemoteIngressView,
    /// For looking up which nodes are remote.
    pub objects: Arc<dyn crate::auth::source::ObjectSource>,
    /// Further fixed routes, served behind authentication and authorization.
    pub routes: axum::Router,
    /// The CA that signs serving certificates, which joining nodes may read without credentials.
    pub authorities_pem: tokio::sync::watch::Receiver<String>,
    /// Where clients reach this server (`host:port`), for legacy discovery.
    pub public_address: String,
    pub shutdown: Shutdown,
}

/// The API server's HTTP handler; cheap to clone.
#[derive(Clone)]
pub struct ApiFront(Arc<Front>);

pub(crate) struct Front {
    pub(crate) config: FrontConfig,
    pub(crate) documents: discovery::Documents,
    openapi: openapi::Documents,
    routes: Routes,
    recent: Arc<wire::RecentDocuments>,
    coalescer: Arc<watch::Coalescer>,
    listed: Arc<list_cache::ListMessageCache>,
}

/// The parsed request, before any filter has run.
struct ParsedRequest {
    received: jiff::Timestamp,
    audit_id: String,
    info: PathInfo,
    query: Query,
    long_running: bool,
    peer: Arc<Peer>,
}

impl ParsedRequest {
    fn new(request: &Request<Incoming>, peer: Arc<Peer>) -> Self {
        let query = Query::parse(request.uri().query().unwrap_or_default());
        let info = PathInfo::parse(request.method(), request.uri().path(), &query);
        Self {
            received: jiff::Timestamp::now(),
            audit_id: audit_id(request.headers()),
            long_running: is_long_running(&info),
            info,
            query,
            peer,
        }
    }

    fn attributes<'a>(&'a self, user: &'a UserInfo) -> Attributes<'a> {
        let info = &self.info;
        let selector = |name| request::enforced(&info.verb, self.query.first(name));
        Attributes {
            user,
            verb: &info.verb,
            path: &info.path,
            resource: info.is_resource.then(|| ResourceAttributes {
                group: &info.group,
                version: &info.version,
                resource: &info.resource,
                subresource: &info.subresource,
                namespace: &info.namespace,
                name: &info.name,
                field_selector: selector("fieldSelector"),
                label_selector: selector("labelSelector"),
            }),
        }
    }
}

/// Filter results that every response needs, including one produced by a timeout or a panic.
#[derive(Default)]
struct FilterResults {
    record: OnceLock<Record>,
    class: OnceLock<Arc<Class>>,
    notes: OnceLock<AuthenticationNotes>,
    elsewhere: WaitTime,
    /// Set if the server rejected the request to protect itself, or timed it out.
    terminated: OnceLock<()>,
    /// Set if the request was a component's, on its kubelet's connection.
    is_of_component: OnceLock<()>,
}

/// The request context that the filters pass to handlers.
pub(crate) struct Context {
    pub(crate) user: Arc<UserInfo>,
    pub(crate) info: PathInfo,
    pub(crate) query: Query,
    pub(crate) peer: Arc<Peer>,
    pub(crate) audit_id: String,
    pub(crate) record: Record,
}

impl ApiFront {
    pub fn new(config: FrontConfig) -> Self {
        config.metrics.follow(Arc::clone(&config.registry));
        Self(Arc::new(Front {
            documents: discovery::Documents::default(),
            openapi: openapi::Documents::default(),
            routes: Routes::new(&config),
            recent: Arc::default(),
            coalescer: Arc::default(),
            listed: Arc::default(),
            config,
        }))
    }

    /// Serves until shutdown, then drains the requests in flight.
    pub async fn serve(self, listener: TcpListener, tls: Arc<ServerConfig>, shutdown: Shutdown) {
        self.server(tls).serve(listener, shutdown).await;
    }

    /// The server, to which protocols beside HTTP can be added.
    pub fn server(self, tls: Arc<ServerConfig>) -> Server {
        Server::new(Arc::new(self), Some(tls))
    }
}

impl Handler for ApiFront {
    fn handle(
        &self,
        request: Request<Incoming>,
        peer: Arc<Peer>,
    ) -> BoxFuture<'static, Response<Body>> {
        Box::pin(Arc::clone(&self.0).handle(request, peer))
    }
}

impl Front {
    /// Wraps every request with metrics, auditing and the common response headers.
    async fn handle(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        peer: Arc<Peer>,
    ) -> Response<Body> {
        let started = Instant::now();
        let arrival = ParsedRequest::new(&request, peer);
        let (info, query) = (&arrival.info, &arrival.query);
        let labels = labels::request_labels(info, query, request.headers(), &self.config.registry);
        let (long_running, audit_id) = (arrival.long_running, arrival.audit_id.clone());
        let client = labels::client(request.headers());
        let metrics = Arc::clone(&self.config.metrics);
        let lasts = long_running.then_some(&labels);
        let running = Arc::new(metrics.start(is_read_only(request.method()), lasts));
        if long_running {
            request.extensions_mut().insert(Arc::clone(&running));
        }
        let findings = FilterResults::default();
        let mut response = self.contained(request, arrival, &findings).await;
        let answered = RequestOutcome {
            code: response.status().as_u16(),
            took: started.elapsed(),
            waited: findings.elsewhere.time(),
            bytes: response.body().size_hint().exact(),
            client,
            terminated: findings.terminated.get().is_some(),
        };
        metrics.observe(labels, &answered, long_running);
        match long_running {
            true => response = response.map(|body| holding(body, running)),
            false => drop(running),
        }
        if let Some(class) = findings.class.get() {
            respond::add_class(&mut response, class);
        }
        if findings.is_of_component.get().is_some() {
            let confirmed = HeaderValue::from_static("true");
            response.headers_mut().insert(COMPONENT_HEADER, confirmed);
        }
        if let Some(notes) = findings.notes.get() {
            warning::add(response.headers_mut(), &notes.warnings);
        }
        if let Some(record) = findings.record.into_inner() {
            response = audited::answered(record, response, long_running).await;
        }
        respond::add_common_headers(&mut response, &audit_id);
        response
    }

    /// Always produces a response: enforces the timeout, and confines a panic to its request.
    async fn contained(
        self: Arc<Self>,
        request: Request<Incoming>,
        arrival: ParsedRequest,
        findings: &FilterResults,
    ) -> Response<Body> {
        let begun = tokio::time::Instant::now();
        let errors_as = error_form(request.headers(), &arrival.query);
        let limit = match arrival.long_running {
            true => Ok(None),
            false => deadline::of_request(arrival.query.first("timeout")).map(Some),
        };
        let limit = match limit {
            Ok(limit) => limit,
            Err(status) => {
                self.record_unauthenticated(&request, &arrival, &status, &[])
                    .await;
                return respond::status_response(&status, errors_as);
            }
        };
        // Pinned here: this future is large, and each async function that takes one by value stores it twice.
        let work = pin!(async {
            let answer = Arc::clone(&self).answer(request, arrival, findings).await;
            answer.unwrap_or_else(|status| respond::status_response(&status, errors_as))
        });
        let work = findings.elsewhere.within(work);
        let work = limit_time(work, limit, errors_as, &findings.terminated);
        if let Ok(mut response) = AssertUnwindSafe(work).catch_unwind().await {
            if let Some(limit) = limit {
                // A handler may allow more time, as that of downloads does.
                response
                    .extensions_mut()
                    .get_or_insert(WriteDeadline(begun + limit));
            }
            return response;
        }
        self.config.metrics.count_panic();
        tracing::error!("request handler panicked");
        let status = Status::internal("the request handler panicked");
        if let Some(record) = findings.record.get() {
            record.refused(&status);
            record.end(Stage::Panic).await;
        }
        respond::status_response(&status, errors_as)
    }

    async fn answer(
        self: Arc<Self>,
        mut request: Request<Incoming>,
        arrival: ParsedRequest,
        findings: &FilterResults,
    ) -> Result<Response<Body>, Status> {
        if Routes::is_public(request.method(), &arrival.info.path) {
            return Box::pin(self.routes.public(request, &arrival.info.path)).await;
        }
        version_floor::check(request.headers(), &arrival.info.path)?;
        // Before authentication: tokens, RBAC and admission read the cache too.
        if !Routes::is_local(request.method(), &arrival.info.path)
            && let Some(barrier) = self.config.pipeline.barrier()
        {
            barrier.await?;
        }
        let mut user = self.authenticate(&request, &arrival, findings).await?;
        let authorizer = &*self.config.authorizer;
        if let Some(component) = node_component::take(request.headers_mut(), &user, authorizer) {
            findings.is_of_component.get_or_init(|| ());
            user = Arc::new(component);
        }
        let record = self.record(&user, &request, &arrival);
        if let Some(notes) = findings.notes.get() {
            record.annotate_all(&notes.annotations);
        }
        let record = findings.record.get_or_init(|| record).clone();
        record.received().await?;
        if record.level() > Level::None {
            request.extensions_mut().insert(record.clone());
        }
        let asked = arrival.attributes(&user);
        let acting = match impersonation::impersonate(request.headers(), &asked, authorizer)? {
            Some(acting) => {
                record.impersonates(&acting.user, acting.constraint);
                acting.user
            }
            None => Arc::clone(&user),
        };
        let attributes = arrival.attributes(&acting);
        // Only authenticated requests, including anonymous ones, take a concurrency slot.
        let turn = self.acquire_slot(&attributes, &arrival, findings).await;
        if turn.is_err() {
            findings.terminated.get_or_init(|| ());
        }
        let turn = turn?;
        let begun = Instant::now();
        let decision = request::decide(authorizer, &attributes).await;
        METRICS.authorized(&decision, begun.elapsed());
        record.decided(&decision);
        union::result(&attributes, decision)?;
        let context = Context {
            user: acting,
            info: arrival.info,
            query: arrival.query,
            peer: arrival.peer,
            audit_id: arrival.audit_id,
            record,
        };
        if let Some(all) = &self.config.aggregation
            && let Some(one) = all.of_path(&context.info.path)
        {
            // The extension API server applies its own concurrency limits.
            drop(turn);
            return Ok(Box::pin(aggregated::answer(all, one, request, &context)).await);
        }
        if context.info.is_resource {
            let (turn, lasts) = (Arc::new(turn), arrival.long_running);
            let answer = permit::hold(&turn, resource::answer(&self, request, context)).await?;
            Ok(match lasts {
                true => answer,
                false => concurrency::hold_until_sent(turn, answer),
            })
        } else {
            match discovery::answer(&self, request.method(), request.headers(), &context) {
                Some(answer) => answer,
                None => Box::pin(Routes::authorized(&self, request, context)).await,
            }
        }
    }

    /// The current snapshot of the extension API servers.
    pub(crate) fn others(&self) -> AggregationSnapshot {
        let aggregation = self.config.aggregation.as_ref();
        aggregation.map_or_else(AggregationSnapshot::default, |all| all.view())
    }

    async fn authenticate(
        &self,
        request: &Request<Incoming>,
        arrival: &ParsedRequest,
        findings: &FilterResults,
    ) -> Result<Arc<UserInfo>, Status> {
        let authenticator = &self.config.authenticator;
        let peer = &arrival.peer;
        let path = &arrival.info.path;
        let begun = Instant::now();
        let (now, mut notes) = (SystemTime::now(), AuthenticationNotes::default());
        let found = authenticator.identify(request.headers(), peer, path, now, &mut notes);
        let found = found.await;
        METRICS.authenticated(found.as_deref(), begun.elapsed());
        if notes != AuthenticationNotes::default() {
            findings.notes.get_or_init(|| notes);
        }
        match found {
            Ok(user) => Ok(user),
            Err(refused) => {
                tracing::debug!(%refused, address = %peer.address, "unauthenticated");
                let status = match refused {
                    AuthenticationError::Expired(why) => {
                        Status::new(Reason::Unauthorized, format!("Unauthorized: {why}"))
                    }
                    _ => unauthorized(),
                };
                let notes = findings.notes.get();
                let said = notes.map_or(&[][..], |notes| &notes.annotations);
                self.record_unauthenticated(request, arrival, &status, said)
                    .await;
                Err(status)
            }
        }
    }
}

fn unauthorized() -> Status {
    Status::new(Reason::Unauthorized, "Unauthorized")
}

fn is_read_only(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS)
}

/// Watches and streams last as long as their client wants.
fn is_long_running(info: &PathInfo) -> bool {
    info.is_resource
        && (info.verb == "watch"
            || info.verb == "proxy"
            || matches!(
                info.subresource.as_str(),
                "attach" | "exec" | "proxy" | "log" | "portforward"
            ))
}

async fn limit_time(
    work: impl Future<Output = Response<Body>>,
    limit: Option<Duration>,
    errors_as: Negotiated,
    terminated: &OnceLock<()>,
) -> Response<Body> {
    let Some(limit) = limit else {
        return work.await;
    };
    match tokio::time::timeout(limit, work).await {
        Ok(response) => response,
        Err(_) => {
            terminated.get_or_init(|| ());
            let status = Status::new(
                Reason::Timeout,
                "Timeout: request did not complete within the allotted timeout",
            );
            respond::status_response(&status, errors_as)
        }
    }
}

/// Errors use the client's media type if it is supported, and JSON otherwise.
fn error_form(headers: &HeaderMap, query: &Query) -> Negotiated {
    let offer = Offer {
        protobuf: true,
        transforms: true,
        produces: &[],
    };
    let negotiated = negotiate::negotiate(headers, query, offer).unwrap_or(Negotiated::JSON);
    Negotiated {
        transform: None,
        ..negotiated
    }
}

/// The client's audit id if it sent a sensible one, else a new random one.
fn audit_id(headers: &HeaderMap) -> String {
    headers
        .get("audit-id")
        .and_then(|value| value.to_str().ok())
        .filter(|value| !value.is_empty() && value.len() <= 64)
        .map_or_else(new_uid, str::to_owned)
}
