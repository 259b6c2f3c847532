//! Filters: the processing of a request before it reaches the backend, and of the response.
//!
//! A filter's file also defines its syntax in each dialect: as a Traefik Middleware, and as
//! annotations.

pub(crate) mod affinity;
mod basic_auth;
mod body_size;
pub(crate) mod compress;
mod cors;
mod error_page;
mod forward_auth;
pub(crate) mod gateway;
mod headers;
mod in_flight;
mod rate_limit;
pub(crate) mod redirect;
pub(crate) mod respond;
mod rewrite;
pub(crate) mod secure_login;
pub(crate) mod source_range;
mod subrequest;
mod template;

use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use http::StatusCode;

pub(crate) use self::error_page::ErrorPage;
use crate::compile::Compiler;
use crate::fields::Field;
use crate::problem::Problem;
use crate::proxy::call::Call;
use crate::sources::annotations::Rule;
use crate::wire::Response;

/// In the order in which those of annotations run. Middlewares run in the order in which a route lists them.
pub(crate) const FILTERS: &[FilterDefinition] = &[
    redirect::SPELLING,
    cors::SPELLING,
    source_range::SPELLING,
    rate_limit::SPELLING,
    in_flight::SPELLING,
    body_size::SPELLING,
    basic_auth::SPELLING,
    forward_auth::SPELLING,
    rewrite::SPELLING,
    headers::SPELLING,
    affinity::SPELLING,
    compress::SPELLING,
    error_page::SPELLING,
];

pub(crate) type Chain = Vec<Arc<dyn Filter>>;
pub(crate) type ChainResult = Result<Chain, Problem>;
type FromMiddleware = fn(Field<'_>, &mut Compiler<'_>) -> ChainResult;

pub(crate) struct FilterDefinition {
    /// Whether a field of its Middleware that nothing has read closes the route. Otherwise it gets a Warning.
    pub(crate) restricts: bool,
    /// By the key in a Middleware's spec.
    pub(crate) middlewares: &'static [(&'static str, FromMiddleware)],
    pub(crate) annotations: fn(&Rule<'_>, &mut Compiler<'_>) -> ChainResult,
}

pub(crate) fn one(filter: impl Filter + 'static) -> ChainResult {
    Ok(vec![Arc::new(filter)])
}

/// All parts are built before the first problem counts, so that the Secrets of all are asked for.
pub(crate) fn join(parts: impl IntoIterator<Item = ChainResult>) -> ChainResult {
    let mut parts = Vec::from_iter(parts);
    let is_reported = |part: &ChainResult| {
        part.as_ref()
            .is_err_and(|problem| !matches!(problem.cause(), Problem::Loading(_)))
    };
    match parts.iter().position(is_reported) {
        Some(index) => parts.swap_remove(index),
        None => Ok(parts.into_iter().collect::<Result<Vec<_>, _>>()?.concat()),
    }
}

pub(crate) trait Filter: Send + Sync {
    fn request<'a>(&'a self, _call: &'a mut Call<'_>) -> Step<'a> {
        Step::Next
    }

    /// Runs in reverse order, for the filters that let the request pass.
    fn response(&self, _call: &mut Call<'_>, _response: &mut Response) {}

    /// Whether it lets a client's TCP or UDP stream pass. A filter that needs a request cannot.
    fn admits(&self, _client: IpAddr) -> bool {
        false
    }

    /// Whether it asks visitors for a password, or leads them to a page that does.
    fn is_login(&self) -> bool {
        false
    }

    /// The page that takes the place of a response with this status, from a later filter or the backend.
    fn error_page(&self, _status: StatusCode) -> Option<&ErrorPage> {
        None
    }
}

pub(crate) enum Step<'a> {
    Next,
    Reply(Reply),
    /// `None` lets the request pass.
    Wait(BoxFuture<'a, Option<Reply>>),
}

impl From<StatusCode> for Step<'_> {
    fn from(status: StatusCode) -> Self {
        Self::Reply(Reply::new(status))
    }
}

/// A response that no backend of the route has made.
pub(crate) struct Reply {
    pub(crate) response: Response,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    pub(crate) fn new(status: StatusCode) -> Self {
        let (response, body) = (Response::new(status), format!("{status}\n").into_bytes());
        Self { response, body }.with("Content-Type", "text/plain")
    }

    pub(crate) fn with(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.response.headers.append(name, value);
        self
    }
}
