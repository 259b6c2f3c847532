//! Serves one request: route, check, send to an endpoint, stream the response back.

use std::borrow::Cow;
use std::pin::pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use http::header::{AUTHORIZATION, CONTENT_TYPE, LOCATION, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;

use crate::body::{RequestBody, ResponseBody, Upload};
use crate::headers;
use crate::listener::Peer;
use crate::metrics::Metrics;
use crate::node::SourceAddress;
use crate::routes::{Access, Route, Table, normalize};
use crate::upstream::Lease;

const MAX_ATTEMPTS: usize = 3;
/// For HTTP/1 backends. A gRPC stream may be silent for as long as it likes.
const DEFAULT_SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// A response of the proxy's own.
struct Refusal(StatusCode, Option<(HeaderName, String)>);

impl From<StatusCode> for Refusal {
    fn from(status: StatusCode) -> Self {
        Self(status, None)
    }
}

impl Refusal {
    fn into_response(self) -> Response<ResponseBody> {
        let Self(status, header) = self;
        let mut response = Response::new(ResponseBody::Text(Some(format!("{status}\n").into())));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        headers.extend(header.and_then(|(name, value)| Some((name, value.try_into().ok()?))));
        response
    }
}

pub(crate) struct Proxy {
    table: RwLock<Arc<Table>>,
    pub(crate) metrics: Arc<Metrics>,
    source: SourceAddress,
}

impl Proxy {
    pub(crate) fn new(metrics: Arc<Metrics>, source: SourceAddress) -> Arc<Self> {
        let table = RwLock::default();
        Arc::new(Self {
            table,
            metrics,
            source,
        })
    }

    pub(crate) fn table(&self) -> Arc<Table> {
        Arc::clone(&self.table.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Requests in flight finish with the table that they began with.
    pub(crate) fn replace(&self, table: Table) {
        *self.table.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(table);
    }
}

pub(crate) async fn serve(request: Request<Incoming>, peer: Arc<Peer>) -> Response<ResponseBody> {
    let table = peer.proxy.table();
    let (head, body) = request.into_parts();
    let (route, authority) = match route(&table, &head) {
        Ok(found) => found,
        Err(status) => return Refusal::from(status).into_response(),
    };
    let policy = &route.policy;
    // The query is left out: it often holds tokens.
    let logged = policy.options.access_log;
    let logged = logged.then(|| {
        (
            head.method.clone(),
            authority.clone(),
            head.uri.path().to_owned(),
        )
    });
    let started = Instant::now();
    let response = forward(route, head, body, authority, &peer).await;
    let response = response.unwrap_or_else(Refusal::into_response);
    let (status, took) = (response.status(), started.elapsed());
    policy.metrics.observe(status, took);
    if let Some((method, host, path)) = logged {
        tracing::info!(target: "sampan_ingress::access", ingress = %policy.ingress, client = ?peer.address,
            %method, ?host, ?path, status = status.as_u16(), ?took, "request");
    }
    response
}

fn route<'t>(table: &'t Table, head: &Parts) -> Result<(&'t Route, HeaderValue), StatusCode> {
    if head.method == Method::CONNECT {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    let authority = headers::authority(head).ok_or(StatusCode::BAD_REQUEST)?;
    let mut host = Cow::from(headers::host_name(&authority).ok_or(StatusCode::BAD_REQUEST)?);
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_mut().make_ascii_lowercase();
    }
    let path = normalize(head.uri.path()).ok_or(StatusCode::BAD_REQUEST)?;
    let route = table.find(&host, &path).ok_or(StatusCode::NOT_FOUND)?;
    Ok((route, authority))
}

/// Redirects to HTTPS and asks for credentials, as the Ingress wants.
async fn admit(
    route: &Route,
    head: &Parts,
    authority: &HeaderValue,
    peer: &Peer,
) -> Result<(), Refusal> {
    let options = &route.policy.options;
    if route.is_acme_challenge() {
        return Ok(());
    }
    if options.ssl_redirect && !peer.is_tls {
        let host = headers::host_name(authority).unwrap_or_default();
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let location = (LOCATION, format!("https://{host}{path}"));
        return Err(Refusal(StatusCode::PERMANENT_REDIRECT, Some(location)));
    }
    match (&route.policy.access, head.headers.get(AUTHORIZATION)) {
        (Access::Open, _) => Ok(()),
        (Access::Closed, _) => Err(StatusCode::SERVICE_UNAVAILABLE.into()),
        (Access::Basic(users), Some(header)) if users.admit(header).await => Ok(()),
        (Access::Basic(_), _) => {
            let challenge = (
                WWW_AUTHENTICATE,
                format!("Basic realm=\"{}\"", options.auth_realm),
            );
            Err(Refusal(StatusCode::UNAUTHORIZED, Some(challenge)))
        }
    }
}

async fn forward(
    route: &Route,
    mut head: Parts,
    body: Incoming,
    authority: HeaderValue,
    peer: &Arc<Peer>,
) -> Result<Response<ResponseBody>, Refusal> {
    let (options, protocol) = (&route.policy.options, route.backend.protocol);
    admit(route, &head, &authority, peer).await?;
    if options
        .max_body_bytes
        .is_some_and(|max| body.size_hint().lower() > max)
    {
        return Err(StatusCode::PAYLOAD_TOO_LARGE.into());
    }
    let upgrade = headers::upgrade(&head.headers).filter(|_| !protocol.http2);
    let client_side = head
        .extensions
        .remove::<OnUpgrade>()
        .filter(|_| upgrade.is_some());
    headers::for_backend(&mut head, authority, upgrade, peer, protocol)
        .ok_or(StatusCode::BAD_REQUEST)?;
    let max_pause = options
        .send_timeout
        .or((!protocol.http2).then_some(DEFAULT_SEND_TIMEOUT));
    let body = RequestBody::new(body, options.max_body_bytes, max_pause);
    let upload = body.upload();
    let exchange = exchange(route, &peer.proxy.source, Request::from_parts(head, body));
    let exchanged = within(options.read_timeout, upload.as_deref(), exchange).await;
    let refusal = upload.and_then(|upload| upload.refusal.get().copied());
    let (mut response, lease) = exchanged.map_err(|status| refusal.unwrap_or(status))?;
    *response.version_mut() = Version::HTTP_11;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let (client_side, lease) = client_side.zip(lease).ok_or(StatusCode::BAD_GATEWAY)?;
        let backend_side = hyper::upgrade::on(&mut response);
        lease.finish_upgrade();
        sampan_net::reverse_proxy::join(client_side, backend_side, Arc::clone(peer), |io| io);
        return Ok(response.map(|_| ResponseBody::Text(None)));
    }
    headers::for_client(response.headers_mut());
    let _peer = Arc::clone(peer);
    Ok(response.map(|body| ResponseBody::Upstream { body, lease, _peer }))
}

type Exchanged = Result<(Response<Incoming>, Option<Lease>), StatusCode>;

/// The timeout starts again as long as the request body is arriving.
async fn within(
    timeout: Duration,
    upload: Option<&Upload>,
    exchange: impl Future<Output = Exchanged>,
) -> Exchanged {
    let mut exchange = pin!(exchange);
    loop {
        match tokio::time::timeout(timeout, &mut exchange).await {
            Ok(exchanged) => return exchanged,
            Err(_) if upload.is_some_and(Upload::has_progressed) => {}
            Err(_) => return Err(StatusCode::GATEWAY_TIMEOUT),
        }
    }
}

/// Tries another endpoint if the request was not sent, or if it is idempotent and has no body. That hides the moment
/// between a Pod's exit and the update of its EndpointSlice.
async fn exchange(
    route: &Route,
    source: &SourceAddress,
    mut request: Request<RequestBody>,
) -> Exchanged {
    let mut tried = None;
    for _ in 0..MAX_ATTEMPTS {
        let endpoint = route
            .backend
            .pick(tried)
            .ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
        let failed = |error: &dyn std::fmt::Display| {
            tracing::debug!(ingress = %route.policy.ingress, endpoint = %endpoint.address, %error, "backend request failed");
        };
        // The pool of an endpoint that has just failed may hold more dead connections.
        let is_repeated = tried
            .replace(endpoint)
            .is_some_and(|last| Arc::ptr_eq(last, endpoint));
        let connection = match (!is_repeated).then(|| endpoint.pooled()).flatten() {
            Some(connection) => connection,
            // Boxed, because the state of a TLS handshake would make every request's future kilobytes larger.
            None => match Box::pin(endpoint.connect(source, route.policy.options.connect_timeout))
                .await
            {
                Ok(connection) => connection,
                Err(error) => {
                    failed(&error);
                    continue;
                }
            },
        };
        let copy = replayable(&request);
        match connection.send(request).await {
            Ok(exchanged) => return Ok(exchanged),
            Err(mut error) => {
                let unsent = error.take_message();
                failed(&error.into_error());
                request = unsent.or(copy).ok_or(StatusCode::BAD_GATEWAY)?;
            }
        }
    }
    Err(StatusCode::BAD_GATEWAY)
}

fn replayable(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    (request.method().is_idempotent() && request.body().is_end_stream()).then(|| {
        let mut copy = Request::new(RequestBody::default());
        *copy.method_mut() = request.method().clone();
        *copy.uri_mut() = request.uri().clone();
        *copy.version_mut() = request.version();
        *copy.headers_mut() = request.headers().clone();
        copy
    })
}
