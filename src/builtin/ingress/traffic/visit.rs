//! What one request and its end say about the health of an app.

use std::time::Duration;

use http::{Method, StatusCode};

use super::{Fault, PROBE_USER_AGENT};
use crate::wire::{Request, Response};

/// A client that leaves sooner has changed its mind.
const MIN_WAIT: Duration = Duration::from_secs(1);
/// A page that takes this long may be a long poll.
const SLOW: Duration = Duration::from_secs(5);
/// A path segment of this length with a digit in it is an ID.
const ID_BYTES: usize = 16;
/// Parts of a path or query that announce a stream or a long poll.
const WAITING_WORDS: [&str; 9] = [
    "poll",
    "wait",
    "timeout",
    "watch",
    "event",
    "stream",
    "subscribe",
    "since",
    "sync",
];

/// A hash of a path without its IDs, so that `/photos/1` and `/photos/2` are one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Page(pub(super) u8);

/// How a request has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The app has responded. A client error is no success.
    Response {
        is_success: bool,
        is_slow: bool,
    },
    /// A 400, which is the client's fault unless the app sends nothing else.
    BadRequest,
    /// The login in front of the app has turned the client away, as it should.
    LoginRequired,
    /// The client has left before the response began. A browser that loads a page runs no long poll.
    Abandoned {
        is_page_load: bool,
    },
    Failure(StatusCode, Fault),
}

/// What a client has requested, before a filter rewrites it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Visit {
    pub(super) page: Page,
    pub(super) is_front_page: bool,
    /// Browsers request it beside an error page too.
    is_icon: bool,
    /// A hash of the path and the query.
    target: u32,
}

/// FNV-1a.
fn hash(bytes: impl Iterator<Item = u8>) -> u32 {
    bytes.fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

fn is_id(segment: &str) -> bool {
    let digits = segment.bytes().filter(u8::is_ascii_digit).count();
    digits == segment.len() || (digits > 0 && segment.len() >= ID_BYTES)
}

fn header_contains(request: &Request, name: &str, part: &str) -> bool {
    let value = request.headers.text(name);
    value.is_some_and(|value| value.contains(part))
}

fn is_page_load(request: &Request) -> bool {
    header_contains(request, "accept", "text/html")
}

/// Whether a request says that it expects to wait.
fn is_stream(request: &Request) -> bool {
    let target = request.target.to_ascii_lowercase();
    let has_word = WAITING_WORDS.iter().any(|word| target.contains(word));
    (has_word && !is_page_load(request))
        || request.headers.get("upgrade").is_some()
        || header_contains(request, "accept", "text/event-stream")
        || header_contains(request, "content-type", "application/grpc")
}

/// Our own probes are no visitors: they may end a streak, but add no failure to one.
fn unless_probe(request: &Request, failure: Outcome) -> Option<Outcome> {
    (request.headers.text("user-agent") != Some(PROBE_USER_AGENT)).then_some(failure)
}

impl Outcome {
    /// For a client that has left after `waited`. `None` if that says nothing about the app.
    pub(crate) fn of_departure(request: &Request, waited: Duration) -> Option<Self> {
        if waited < MIN_WAIT || is_stream(request) {
            return None;
        }
        let is_page_load = is_page_load(request);
        unless_probe(request, Self::Abandoned { is_page_load })
    }

    /// For the response of an authentication filter.
    pub(crate) fn of_login(request: &Request, status: StatusCode) -> Option<Self> {
        match status.as_u16() {
            500.. => unless_probe(request, Self::Failure(status, Fault::ForwardAuth)),
            400 => unless_probe(request, Self::BadRequest),
            _ => Some(Self::LoginRequired),
        }
    }
}

impl Visit {
    pub(crate) fn new(target: &str) -> Self {
        let path = target.split('?').next().unwrap_or(target);
        let names = path.split('/').filter(|segment| !is_id(segment));
        let bytes = hash(names.flat_map(str::bytes)).to_le_bytes();
        Self {
            page: Page(bytes.into_iter().fold(0, |page, byte| page ^ byte)),
            is_front_page: path == "/",
            is_icon: path == "/favicon.ico",
            target: hash(target.bytes()),
        }
    }

    /// Judges a response. `fault` is `None` if the proxy has met no error of its own.
    pub(crate) fn outcome(
        &self,
        request: &Request,
        response: &Response,
        fault: Option<Fault>,
        took: Duration,
    ) -> Option<Outcome> {
        let status = response.status;
        let fault = match status.as_u16() {
            _ if self.is_icon => return None,
            504 if fault == Some(Fault::Timeout) && is_stream(request) => return None,
            500 | 502..=504 => fault.or(Some(Fault::Status)),
            400 if self.is_front_page => Some(Fault::Status),
            400 => return unless_probe(request, Outcome::BadRequest),
            300..400 => self.redirect_fault(request, response),
            _ => None,
        };
        match fault {
            Some(fault) => unless_probe(request, Outcome::Failure(status, fault)),
            None => Some(Outcome::Response {
                is_success: status.as_u16() < 400,
                is_slow: took >= SLOW,
            }),
        }
    }

    /// Finds a redirect that no browser can follow to a page. One that sets a cookie may end at the second attempt.
    fn redirect_fault(&self, request: &Request, response: &Response) -> Option<Fault> {
        let location = response.headers.text("location")?;
        if request.method != Method::GET || response.headers.get("set-cookie").is_some() {
            return None;
        }
        let own_scheme = request.headers.text("x-forwarded-proto")?;
        let own_authority = request.headers.text("x-forwarded-host")?;
        let Some((scheme, rest)) = location.split_once("://") else {
            return (hash(location.bytes()) == self.target).then_some(Fault::RedirectLoop);
        };

        let (authority, target) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
        if scheme == own_scheme && authority == own_authority {
            return (hash(target.bytes()) == self.target).then_some(Fault::RedirectLoop);
        }
        let is_local = |authority: &str| {
            matches!(authority.split(':').next(), Some("localhost" | "127.0.0.1"))
        };
        let is_dead_end = self.is_front_page && is_local(authority) && !is_local(own_authority);
        is_dead_end.then_some(Fault::LocalRedirect)
    }
}
