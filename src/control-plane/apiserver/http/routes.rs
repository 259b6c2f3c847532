//! The fixed routes, served by axum. `/api` and `/apis` are not among them: they follow the resource table.
//!
//! Authorization decides on the percent-decoded path, while axum matches a URI as it is written. So the router never
//! sees the client's spelling: [`Routes::authorized`] gives it a URI made from the exact path that was authorized.

use std::sync::Arc;

use axum::Router;
use axum::response::IntoResponse;
use axum::routing::{MethodRouter, any, get};
use http::{Method, Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use sampan_api::Status;
use sampan_net::{Body, routes};

use super::{Context, Front, FrontConfig, fixed};
use crate::url::{PATH, percent_encode};

/// Served before authentication: a joining node cannot send its token before it trusts the server.
const CA_CERTIFICATES: &str = "/cacerts";
/// Also served before authentication, as in k3s: scripts and load balancers poll it.
const PING: &str = "/ping";

/// Lists the servers of an HA cluster; its handler is among [`FrontConfig::routes`].
pub const MEMBERS: &str = "/sampan/v1/members";

/// The routes behind authentication and authorization, besides the health checks. Handlers check the method themselves,
/// because upstream answers most of these paths for any method.
fn table() -> [(&'static str, MethodRouter); 9] {
    [
        ("/", any(fixed::index)),
        ("/version", any(fixed::version)),
        ("/openapi/{*document}", any(fixed::openapi)),
        ("/metrics", any(fixed::metrics)),
        ("/metrics/slis", any(fixed::health_metrics)),
        ("/.well-known/openid-configuration", any(fixed::issuer)),
        ("/openid/v1/jwks", any(fixed::jwks)),
        ("/sampan/v1/encryption", any(fixed::encryption)),
        ("/sampan/v1/encryption/rotation", any(fixed::rotation)),
    ]
}

/// The patterns of the routes above, for tests of who may use them.
pub fn patterns() -> impl Iterator<Item = &'static str> {
    table().into_iter().map(|(pattern, _)| pattern)
}

/// A request that has passed the filters; handlers get it as an extension.
pub(super) struct Authorized {
    pub(super) front: Arc<Front>,
    pub(super) context: Context,
}

/// A handler's error. It travels back through axum as an extension, because the filters encode errors.
pub(super) struct Failure(Status);

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self(status)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> axum::response::Response {
        (StatusCode::INTERNAL_SERVER_ERROR, axum::Extension(self.0)).into_response()
    }
}

pub(super) struct Routes {
    public: Router,
    authorized: Router,
}

impl Routes {
    pub(super) fn new(config: &FrontConfig) -> Self {
        let pem = config.authorities_pem.clone();
        let certificates =
            get(move || std::future::ready(routes::text(StatusCode::OK, pem.borrow().clone())));
        let mut authorized = config.health.router().merge(config.routes.clone());
        for (pattern, handler) in table() {
            // As upstream does, accept one trailing slash.
            if !pattern.ends_with(['/', '}']) {
                authorized = authorized.route(&format!("{pattern}/"), handler.clone());
            }
            authorized = authorized.route(pattern, handler);
        }
        let ping = get(|| async { routes::text(StatusCode::OK, "pong") });
        Self {
            public: Router::new()
                .route(CA_CERTIFICATES, certificates)
                .route(PING, ping),
            authorized: authorized.fallback(|| async { routes::not_found() }),
        }
    }

    pub(super) fn is_public(method: &Method, path: &str) -> bool {
        [CA_CERTIFICATES, PING].contains(&path) && method == Method::GET
    }

    /// Whether the request is about this server itself, and so must be answered without a quorum too.
    pub(super) fn is_local(method: &Method, path: &str) -> bool {
        let first = path.split('/').nth(1).unwrap_or_default();
        matches!(
            first,
            "livez" | "readyz" | "healthz" | "metrics" | "version"
        ) || (path == MEMBERS && method == Method::GET)
    }

    /// Serves a request for which [`Routes::is_public`] holds.
    pub(super) async fn public(
        &self,
        request: Request<Incoming>,
        path: &str,
    ) -> Result<Response<Body>, Status> {
        dispatch(&self.public, request, path).await
    }

    pub(super) async fn authorized(
        front: &Arc<Front>,
        mut request: Request<Incoming>,
        context: Context,
    ) -> Result<Response<Body>, Status> {
        let call = Arc::new(Authorized {
            front: Arc::clone(front),
            context,
        });
        request.extensions_mut().insert(Arc::clone(&call));
        request
            .extensions_mut()
            .insert(Arc::clone(&call.context.user));
        dispatch(&front.routes.authorized, request, &call.context.info.path).await
    }
}

async fn dispatch(
    router: &Router,
    mut request: Request<Incoming>,
    path: &str,
) -> Result<Response<Body>, Status> {
    let Some(uri) = canonical(path, request.uri()) else {
        return Ok(routes::not_found());
    };
    *request.uri_mut() = uri;
    let mut response = routes::call(router.clone(), request).await;
    match response.extensions_mut().remove::<Status>() {
        Some(status) => Err(status),
        None => Ok(response),
    }
}

/// The canonical URI of a decoded path: it decodes to the same path, and escapes nothing that route patterns contain.
fn canonical(path: &str, received: &Uri) -> Option<Uri> {
    if !path.starts_with('/') {
        return None;
    }
    let mut text = percent_encode(path, PATH);
    if let Some(query) = received.query() {
        text.extend(["?", query]);
    }
    let mut parts = received.clone().into_parts();
    parts.path_and_query = Some(text.parse().ok()?);
    Uri::from_parts(parts).ok()
}
