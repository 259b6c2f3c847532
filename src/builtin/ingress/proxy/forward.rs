//! Serves one request: route, filter, hand to an endpoint or answer it here.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use http::{Method, StatusCode};
use tokio::time::timeout;

use super::call::Call;
use super::listener::Peer;
use super::transfer::{self, CLIENT_WRITE_TIMEOUT, Progress};
use super::upstream::{Backend, Endpoint};
use super::windows::STREAM_WINDOW_BYTES;
use crate::filters::{Chain, ErrorPage, Reply, Step};
use crate::path::normalize;
use crate::routes::Route;
use crate::traffic::{Outcome, Visit};
use crate::wire::{Channel, Error, Framing, Request, Response, Sender, http2};

/// The state of a request, beside its head.
const REQUEST_BYTES: usize = 8 << 10;

/// HTTP/2 peers may send a whole window before anything is read.
fn cost(request: &Request, client: &Channel) -> usize {
    let head = request.headers.bytes() + request.target.len();
    let Framing { has_body, length } = request.framing;
    let window = u64::from(STREAM_WINDOW_BYTES).min(length.unwrap_or(u64::MAX)) as usize;
    let buffers = match client.sender {
        Sender::Http1(_) => 0,
        Sender::Http2(_) => http2::SEND_BUFFER_BYTES + if has_body { window } else { 0 },
    };
    REQUEST_BYTES + 2 * head + buffers
}

fn route(request: Request, peer: &Peer) -> Result<(Call<'_>, Arc<Route>), StatusCode> {
    let table = peer.proxy.table();
    let mut call = Call::new(request, peer, &table.trusted)?;
    let path = normalize(call.request.path()).ok_or(StatusCode::BAD_REQUEST)?;
    let (route, port) = table.route(&call, &path)?;
    call.port = port;
    Ok((call, Arc::clone(route)))
}

pub(super) async fn serve(request: Request, client: &mut Channel, peer: &Peer) {
    let (method, has_body) = (request.method.clone(), request.framing.has_body);
    let charge = peer
        .proxy
        .budget
        .request_memory
        .take(cost(&request, client));
    let routed = match charge {
        Some(_) => route(request, peer),
        None => Err(StatusCode::SERVICE_UNAVAILABLE),
    };
    let (mut call, route) = match routed {
        Ok(routed) => routed,
        Err(status) => {
            return send(Reply::new(status), &method, &mut client.sender, has_body).await;
        }
    };
    let mut responder = Responder {
        // The query is left out: it often holds tokens.
        logged_path: route
            .origin
            .access_log
            .then(|| call.request.path().to_owned()),
        visit: Visit::new(&call.request.target),
        route: &route,
        backend: None,
        passed: 0,
        started: Instant::now(),
    };
    let progress = Progress::new(has_body);
    let outcome = match responder.filter(&mut call).await {
        Some(reply) => Err(reply),
        None => transfer::run(&mut call, &responder, client, &progress)
            .await
            .map_err(Reply::new),
    };
    if let Err(mut reply) = outcome {
        let status = reply.response.status;
        if let Some(page) = responder.error_page(status) {
            reply = Box::pin(page.fetch(status, &call)).await.unwrap_or(reply);
        }
        responder.finish(&mut call, &mut reply.response);
        send(reply, &method, &mut client.sender, !progress.is_received()).await;
    }
}

/// Takes a request through its route's filters, and the response back through them.
pub(super) struct Responder<'a> {
    pub(super) route: &'a Route,
    /// Chosen once the route's filters have let the request pass.
    pub(super) backend: Option<&'a Backend>,
    /// How many filters let the request pass.
    passed: usize,
    started: Instant,
    visit: Visit,
    logged_path: Option<String>,
}

impl Responder<'_> {
    async fn filter(&mut self, call: &mut Call<'_>) -> Option<Reply> {
        let route = self.route;
        if let Some(reply) = self.run(&route.filters, call).await {
            return Some(reply);
        }
        self.backend = route.backends.pick(call.endpoint);
        self.run(&self.backend?.filters, call).await
    }

    async fn run(&mut self, filters: &Chain, call: &mut Call<'_>) -> Option<Reply> {
        for filter in filters {
            let (reply, has_waited) = match filter.request(call) {
                Step::Next => (None, false),
                Step::Reply(reply) => (Some(reply), false),
                Step::Wait(future) => (future.await, true),
            };
            if let Some(reply) = reply {
                if has_waited {
                    self.count_refusal(call, reply.response.status);
                }
                return Some(reply);
            }
            self.passed += 1;
        }
        None
    }

    /// Counts the response of an authentication filter. It has no endpoint, so the route's first one stands in.
    fn count_refusal(&self, call: &Call<'_>, status: StatusCode) {
        let backends = self.route.backends.weighted.iter();
        let mut endpoints = backends.flat_map(|(_, backend)| &backend.endpoints);
        self.count(endpoints.next(), Outcome::of_login(&call.request, status));
    }

    /// Counts a request whose client has left, unless its response has been counted.
    pub(super) fn count_departure(&self, call: &Call<'_>) {
        let outcome = Outcome::of_departure(&call.request, self.started.elapsed());
        self.count(call.counted.as_ref(), outcome);
    }

    fn count(&self, endpoint: Option<&Arc<Endpoint>>, outcome: Option<Outcome>) {
        if let Some((endpoint, outcome)) = endpoint.zip(outcome) {
            let source = &self.route.origin.source;
            endpoint
                .outcomes
                .count(source, &self.visit, outcome, Instant::now);
        }
    }

    /// Of the last filter that let the request pass and has one.
    pub(super) fn error_page(&self, status: StatusCode) -> Option<&ErrorPage> {
        let passed = self.route.filters.iter().take(self.passed);
        passed.rev().find_map(|filter| filter.error_page(status))
    }

    pub(super) fn finish(&self, call: &mut Call<'_>, response: &mut Response) {
        for (name, value) in call.response_headers.iter() {
            response.headers.append(name, value);
        }
        let (of_route, of_backend) = (
            &self.route.filters,
            self.backend.map_or(&[][..], |one| &one.filters),
        );
        let unreached = of_route.len() + of_backend.len() - self.passed;
        for filter in of_route.iter().chain(of_backend).rev().skip(unreached) {
            filter.response(call, response);
        }
        add_date(response);
        let (origin, took) = (&self.route.origin, self.started.elapsed());
        origin.metrics.observe(response.status, took);
        let outcome = self
            .visit
            .outcome(&call.request, response, call.fault, took);
        self.count(call.counted.take().as_ref(), outcome);
        if let Some(path) = &self.logged_path {
            tracing::info!(target: "sampan_ingress::access", ingress = %origin.source.key, client = %call.client,
                method = %call.request.method, host = ?call.host, ?path, status = response.status.as_u16(), ?took, "request");
        }
    }
}

fn add_date(response: &mut Response) {
    if response.headers.get("date").is_none() {
        let now = SystemTime::now().max(SystemTime::UNIX_EPOCH);
        response
            .headers
            .append("Date", httpdate::fmt_http_date(now));
    }
}

/// Sends a response of the proxy's own.
pub(super) async fn send(reply: Reply, method: &Method, client: &mut Sender, is_last: bool) {
    let Reply { mut response, body } = reply;
    add_date(&mut response);
    response.framing = Framing::of_length(body.len() as u64);
    response.framing.has_body &= response.may_have_body(method);
    let sent = async {
        client.respond(&response, is_last)?;
        let mut rest = if response.framing.has_body {
            &body[..]
        } else {
            &[]
        };
        while !rest.is_empty() {
            rest = client.data(rest).await?;
        }
        client.end(None).await
    };
    let _gone: Result<Result<(), Error>, _> = timeout(CLIENT_WRITE_TIMEOUT, sent).await;
}
