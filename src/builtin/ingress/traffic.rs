//! Counts what visitors get from each endpoint, and reports the routes whose requests keep failing.
//!
//! The counts live in the endpoint, so they end when its Pod, port or protocol changes. The reports are events on the
//! route, which `sampan why` and the notifications read.

#[cfg(test)]
mod tests;
mod visit;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use self::visit::Page;
pub(crate) use self::visit::{Outcome, Visit};
use crate::problem::Source;

/// The `reportingComponent` of the events.
pub const COMPONENT: &str = "ingress";
/// The `User-Agent` of the requests that `sampan why` and `sampan status` send.
pub const PROBE_USER_AGENT: &str = "sampan-why";
/// The reasons of the events.
pub const FAILING: &str = "RequestsFailing";
pub const RECOVERED: &str = "RequestsRecovered";
/// How often the event of a failing route is repeated. It equals the refill interval of the recorder's rate limit.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(300);

/// Precedes the endpoint's address in both messages.
const REQUESTS_TO: &str = "Requests to ";

/// A route is failing once it has this many more failures than successes, over at least [`MIN_DURATION`].
const MIN_SCORE: u8 = 5;
const MIN_DURATION: Duration = Duration::from_secs(20);
/// So that a busy route recovers quickly from a long outage.
const MAX_SCORE: u8 = 20;
/// A single success ends a streak once the last failure is this old.
const QUIET: Duration = Duration::from_secs(30);
/// Failures that are further apart are stray requests.
const MAX_GAP: Duration = Duration::from_secs(900);
/// A failing route that nobody requests is forgotten after this. It may have been deleted.
const MAX_SILENCE: Duration = Duration::from_secs(86_400);
/// Once this many pages fail, the fault is the app's and no longer a page's.
const MANY_PAGES: usize = 3;
/// The status that stands for a request whose client has left, as in the logs of nginx.
const ABANDONED_STATUS: u16 = 499;

/// Why a request has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    Refused,
    Unreachable,
    Handshake,
    NotHttp,
    Timeout,
    Overloaded,
    ForwardAuth,
    /// The endpoint itself has sent the status.
    Status,
    Abandoned,
    RedirectLoop,
    LocalRedirect,
}

impl Fault {
    /// Ends the message of the event. Nodes of earlier releases write it too, so it must not change.
    pub fn explanation(self) -> &'static str {
        match self {
            Self::Refused => "it refuses connections",
            Self::Unreachable => "the ingress cannot connect to it",
            Self::Handshake => {
                "the TLS handshake with it fails, so it speaks plain HTTP or its certificate is not trusted"
            }
            Self::NotHttp => {
                "it closes the connection without an HTTP response; if it expects TLS, set appProtocol: https on the Service's port"
            }
            Self::Timeout => "it does not respond in time",
            Self::Overloaded => "the ingress is out of memory or connections",
            Self::ForwardAuth => "the route's forward auth service fails",
            Self::Status => "the application itself sends that status",
            Self::Abandoned => "it hangs until they give up",
            Self::RedirectLoop => {
                "it is in a redirect loop; if it insists on HTTPS, make it trust X-Forwarded-Proto"
            }
            Self::LocalRedirect => "it redirects to localhost; set its external URL",
        }
    }

    /// Whether the app has got the request, so that the fault may lie in one of its pages.
    fn is_of_page(self) -> bool {
        !matches!(
            self,
            Self::Refused
                | Self::Unreachable
                | Self::Handshake
                | Self::Overloaded
                | Self::ForwardAuth
        )
    }
}

/// The address of the endpoint that the message of an event is about.
pub fn address_in(message: &str) -> Option<&str> {
    message.split_once(REQUESTS_TO)?.1.split(' ').next()
}

/// A set of pages that needs no lock.
#[derive(Default)]
struct PageSet([AtomicU64; 4]);

impl PageSet {
    fn word_and_bit(&self, page: Page) -> (&AtomicU64, u64) {
        (&self.0[usize::from(page.0 / 64)], 1 << (page.0 % 64))
    }

    fn contains(&self, page: Page) -> bool {
        let (word, bit) = self.word_and_bit(page);
        word.load(Relaxed) & bit != 0
    }

    fn set(&self, page: Page, is_member: bool) {
        if self.contains(page) == is_member {
            return;
        }
        let (word, bit) = self.word_and_bit(page);
        if is_member {
            word.fetch_or(bit, Relaxed);
        } else {
            word.fetch_and(!bit, Relaxed);
        }
    }
}

/// The recent failures of one route's requests to one endpoint.
struct Streak {
    source: Source,
    /// Failures minus successes.
    score: u8,
    first_failure: Instant,
    last_failure: Instant,
    ends_with_success: bool,
    is_failing: bool,
    /// The first [`MANY_PAGES`] that have failed.
    pages: Vec<Page>,
    /// The front page is among the failures, and has not responded since.
    lacks_front_page: bool,
    /// Another page has succeeded since the last failure.
    has_other_success: bool,
    status: u16,
    fault: Fault,
}

impl Streak {
    fn is_over(&self, now: Instant) -> bool {
        let limit = if self.ends_with_success {
            QUIET
        } else if self.is_failing && !self.has_other_success {
            MAX_SILENCE
        } else {
            MAX_GAP
        };
        self.score == 0 || now.duration_since(self.last_failure) >= limit
    }
}

/// The outcomes of the requests to one endpoint. While none fails, a request takes no lock.
#[derive(Default)]
pub(crate) struct Outcomes {
    has_succeeded: AtomicBool,
    /// The pages that have worked, and have not been seen to fail while others work.
    working: PageSet,
    /// The pages whose last response took long.
    slow: PageSet,
    has_streaks: AtomicBool,
    streaks: Mutex<Vec<Streak>>,
}

impl Outcomes {
    pub(crate) fn count(
        &self,
        source: &Source,
        visit: &Visit,
        outcome: Outcome,
        now: impl FnOnce() -> Instant,
    ) {
        let page = visit.page;
        match outcome {
            Outcome::Response {
                is_success,
                is_slow,
            } => {
                self.slow.set(page, is_slow);
                self.respond(source, visit, is_success);
            }
            // An app that expects TLS or another host name sends nothing else.
            Outcome::BadRequest if !self.has_succeeded.load(Relaxed) => {
                self.fail(source, visit, 400, Fault::Status, now());
            }
            Outcome::BadRequest => self.respond(source, visit, false),
            Outcome::LoginRequired => self.update_streak(source, |streak| {
                if streak.fault == Fault::ForwardAuth {
                    streak.score = streak.score.saturating_sub(1);
                    streak.ends_with_success = true;
                }
            }),
            Outcome::Abandoned { is_page_load } => {
                // Any other request may be a long poll.
                let is_known = visit.is_front_page || self.working.contains(page);
                if is_page_load || (is_known && !self.slow.contains(page)) {
                    self.fail(source, visit, ABANDONED_STATUS, Fault::Abandoned, now());
                }
            }
            Outcome::Failure(status, fault) => {
                self.fail(source, visit, status.as_u16(), fault, now());
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn score(&self) -> u8 {
        self.streaks.lock().iter().map(|streak| streak.score).sum()
    }

    fn update_streak(&self, source: &Source, update: impl FnOnce(&mut Streak)) {
        if !self.has_streaks.load(Relaxed) {
            return;
        }
        let mut streaks = self.streaks.lock();
        if let Some(streak) = streaks.iter_mut().find(|streak| streak.source == *source) {
            update(streak);
        }
    }

    fn respond(&self, source: &Source, visit: &Visit, is_success: bool) {
        let page = visit.page;
        if is_success && !self.has_succeeded.load(Relaxed) {
            self.has_succeeded.store(true, Relaxed);
        }
        self.update_streak(source, |streak| {
            let has_failed =
                streak.pages.contains(&page) || (visit.is_front_page && streak.lacks_front_page);
            let is_other_page = streak.fault.is_of_page() && !has_failed;
            let is_hang = streak.fault == Fault::Abandoned;
            streak.lacks_front_page &= !visit.is_front_page;
            // A style sheet or robots.txt does not show that an app without a front page has recovered.
            if is_other_page && streak.lacks_front_page && streak.is_failing && !is_hang {
                streak.has_other_success |= is_success;
                return;
            }
            streak.score = streak.score.saturating_sub(1);
            streak.ends_with_success |= is_success || !is_other_page;

            // With 502 to 504 for many pages, a proxy in the Pod has lost the app behind it.
            let is_local = streak.status == 500 || streak.pages.len() < MANY_PAGES;
            let fails_alone = is_other_page && is_local && !streak.lacks_front_page;
            if is_success && (fails_alone || is_hang) {
                streak.score = 0;
            }
            if is_success && fails_alone && streak.is_failing {
                for failing in &streak.pages {
                    self.working.set(*failing, false);
                }
            }
        });
        if is_success {
            self.working.set(page, true);
        }
    }

    fn fail(&self, source: &Source, visit: &Visit, status: u16, fault: Fault, now: Instant) {
        let page = visit.page;
        let mut streaks = self.streaks.lock();
        self.has_streaks.store(true, Relaxed);
        streaks.retain(|streak| !streak.is_over(now));

        let Some(streak) = streaks.iter_mut().find(|streak| streak.source == *source) else {
            streaks.push(Streak {
                source: source.clone(),
                score: 1,
                first_failure: now,
                last_failure: now,
                ends_with_success: false,
                is_failing: false,
                pages: vec![page],
                lacks_front_page: visit.is_front_page,
                has_other_success: false,
                status,
                fault,
            });
            return;
        };
        streak.score = MAX_SCORE.min(streak.score + 1);
        streak.last_failure = now;
        streak.ends_with_success = false;
        streak.has_other_success = false;
        streak.lacks_front_page |= visit.is_front_page;
        streak.status = status;
        streak.fault = fault;
        if streak.pages.len() < MANY_PAGES && !streak.pages.contains(&page) {
            streak.pages.push(page);
        }

        // A page that has never worked says nothing about an app whose other pages have.
        let is_of_app = !fault.is_of_page()
            || !self.has_succeeded.load(Relaxed)
            || streak.pages.len() >= MANY_PAGES
            || streak.pages.iter().any(|page| self.working.contains(*page));
        let has_lasted = now.duration_since(streak.first_failure) >= MIN_DURATION;
        streak.is_failing |= is_of_app && has_lasted && streak.score >= MIN_SCORE;
    }

    /// The routes whose requests to the endpoint at `address` keep failing.
    pub(crate) fn failing(&self, address: &impl ToString, now: Instant) -> Vec<FailingRoute> {
        let mut streaks = self.streaks.lock();
        streaks.retain(|streak| !streak.is_over(now));
        self.has_streaks.store(!streaks.is_empty(), Relaxed);

        let failing = streaks.iter().filter(|streak| streak.is_failing);
        let route = |streak: &Streak| FailingRoute {
            source: streak.source.clone(),
            address: address.to_string(),
            status: streak.status,
            fault: streak.fault,
        };
        failing.map(route).collect()
    }
}

pub(crate) struct FailingRoute {
    source: Source,
    address: String,
    status: u16,
    fault: Fault,
}

/// An event to record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) source: Source,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

/// Decides which events the failing routes need.
#[derive(Default)]
pub(crate) struct Reporter {
    /// By route and address, when it was last reported as failing.
    reported: BTreeMap<(Source, String), Instant>,
}

impl Reporter {
    /// Takes all routes that are failing now.
    pub(crate) fn update(&mut self, failing: Vec<FailingRoute>, now: Instant) -> Vec<Report> {
        let mut before = std::mem::take(&mut self.reported);
        let mut reports = Vec::new();
        for route in failing {
            let key = (route.source.clone(), route.address.clone());
            let last = before.remove(&key);
            let recent = last.filter(|last| now.duration_since(*last) < REPEAT_INTERVAL);
            self.reported.insert(key, recent.unwrap_or(now));
            if recent.is_none() {
                reports.push(Report {
                    source: route.source,
                    reason: FAILING,
                    message: format!(
                        "{REQUESTS_TO}{} keep failing with {}: {}",
                        route.address,
                        route.status,
                        route.fault.explanation()
                    ),
                });
            }
        }

        reports.extend(before.into_keys().map(|(source, address)| Report {
            source,
            reason: RECOVERED,
            message: format!("{REQUESTS_TO}{address} no longer fail"),
        }));
        reports
    }
}
