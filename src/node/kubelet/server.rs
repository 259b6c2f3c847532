//! The kubelet's HTTPS server on port 10250.
//!
//! [`route`] has the routes and the permission each path needs, [`access`] authenticates and
//! authorizes, [`logs`] reads container logs, [`stream`] relays exec, attach and port-forward to
//! the runtime ([`channels`] translates WebSocket channels), [`stats`] and [`metrics`] report
//! usage. Pods are found through [`Lookup`]: the server knows nothing of the workers behind it.

pub mod access;
mod channels;
mod images;
pub mod logs;
pub mod metrics;
mod node_logs;
mod oom_events;
mod piped_exec;
mod port_forward;
mod query;
mod route;
mod spdy_server;
pub mod stats;
mod stream;
mod volume_stats;

pub use access::KubeletAuth;

use crate::cgroup::Cgroups;
use crate::lookup::{Lookup, LookupError};
use crate::machine::MachineInfo;
use axum::response::IntoResponse;
use http::{HeaderValue, Method, Response, StatusCode, header};
use sampan_cri::{Images, Runtime};
use sampan_net::server::HTTP_PROTOCOLS;
use sampan_net::{Body, Server, ServerIdentity, full};
use sampan_util::Shutdown;
use sampan_util::inotify::FileWatcher;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::TcpListener;

/// The server's data sources and dependencies.
pub struct ServerState {
    pub node_name: String,
    pub lookup: Arc<dyn Lookup>,
    pub runtime: Runtime,
    pub images: Images,
    /// `None` leaves out the routes of image sharing.
    pub puller: Option<crate::images::Puller>,
    pub watcher: FileWatcher,
    pub access: KubeletAuth,
    pub cgroups: Option<Cgroups>,
    pub machine: MachineInfo,
    /// Its file system is reported as the node's in statistics.
    pub data_dir: PathBuf,
    /// What `/configz` shows under `kubeletconfig`.
    pub config: serde_json::Value,
    /// Appended to `/metrics`, in the Prometheus text format.
    pub metrics: Vec<MetricSource>,
    /// The same checks as on the loopback health port.
    pub health: sampan_net::health::Health,
}

/// Adds families to `/metrics`.
pub type MetricSource = Arc<dyn Fn(&mut String) + Send + Sync>;

/// Serves until shutdown. New TLS handshakes pick up changes to `identity`.
pub async fn serve(
    listener: TcpListener,
    identity: Arc<ServerIdentity>,
    state: ServerState,
    shutdown: Shutdown,
) -> Result<(), sampan_net::tls::TlsError> {
    let tls = sampan_net::tls::server_config(identity, HTTP_PROTOCOLS)?;
    let router = route::router(Arc::new(ServerContext {
        stats: stats::StatsCollector::default(),
        backend: stream::Backend::new(),
        state,
    }));
    Server::new(Arc::new(router), Some(tls))
        .serve(listener, shutdown)
        .await;
    Ok(())
}

/// [`ServerState`] plus what the server caches between requests.
pub(crate) struct ServerContext {
    pub state: ServerState,
    pub stats: stats::StatsCollector,
    pub backend: stream::Backend,
}

/// An error response; the message is sent to the client.
#[derive(Debug)]
pub(crate) struct HttpError {
    pub code: StatusCode,
    pub message: String,
}

impl HttpError {
    pub fn new(code: StatusCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
        }
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> axum::response::Response {
        text(self.code, self.message).into_response()
    }
}

impl From<LookupError> for HttpError {
    fn from(error: LookupError) -> Self {
        let code = match error {
            LookupError::NotAvailable(_) => StatusCode::BAD_REQUEST,
            _ => StatusCode::NOT_FOUND,
        };
        Self::new(code, error.to_string())
    }
}

impl From<sampan_cri::Error> for HttpError {
    fn from(error: sampan_cri::Error) -> Self {
        let code = match error.code() {
            Some(tonic::Code::NotFound) => StatusCode::NOT_FOUND,
            Some(tonic::Code::ResourceExhausted) => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(code, error.to_string())
    }
}

pub(crate) type HandlerResult = Result<Response<Body>, HttpError>;

pub(crate) fn text(code: StatusCode, message: String) -> Response<Body> {
    respond(code, "text/plain; charset=utf-8", message)
}

fn json(document: &serde_json::Value) -> Response<Body> {
    respond(StatusCode::OK, "application/json", document.to_string())
}

fn exposition(metrics: String) -> Response<Body> {
    respond(
        StatusCode::OK,
        "text/plain; version=0.0.4; charset=utf-8",
        metrics,
    )
}

fn respond(code: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(full(body));
    *response.status_mut() = code;
    let value = HeaderValue::from_static(content_type);
    response.headers_mut().insert(header::CONTENT_TYPE, value);
    response
}

/// The authorization verb for an HTTP method.
fn verb(method: &Method) -> &'static str {
    match *method {
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE => "delete",
        _ => "get",
    }
}
