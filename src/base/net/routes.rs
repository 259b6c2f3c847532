//! Serves an axum [`Router`] on our [`Server`](crate::Server), and builds the responses that fixed routes share.
//!
//! axum matches the raw path: it decodes no percent escape and collapses neither `//` nor `..`. Authorization in front of a
//! router must therefore decide on that same raw path, or be attached to the matched route.

use std::sync::Arc;

use axum::Router;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tower::ServiceExt as _;

use crate::io::{Body, BoxError, full};
use crate::server::{Handler, Peer};

/// Handlers get the connection's peer as `Extension<Arc<Peer>>`.
impl Handler for Router {
    fn handle(
        &self,
        mut request: Request<Incoming>,
        peer: Arc<Peer>,
    ) -> BoxFuture<'static, Response<Body>> {
        request.extensions_mut().insert(peer);
        Box::pin(call(self.clone(), request))
    }
}

/// Routes one request.
pub async fn call<B>(router: Router, request: Request<B>) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let Ok(response) = router.oneshot(request).await;
    response.map(|body| body.map_err(BoxError::from).boxed_unsync())
}

/// A response that browsers must not reinterpret.
pub fn typed(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Body> {
    let mut response = Response::new(full(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

pub fn text(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    typed(status, "text/plain; charset=utf-8", body)
}

/// Metrics in the Prometheus text format.
pub fn metrics(body: String) -> Response<Body> {
    let content_type = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";
    typed(StatusCode::OK, content_type, body)
}

/// The 404 of Go's HTTP server, which clients of Kubernetes components expect.
pub fn not_found() -> Response<Body> {
    text(StatusCode::NOT_FOUND, "404 page not found\n")
}
