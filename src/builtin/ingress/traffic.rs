//! Counts what visitors get from each endpoint, and reports the routes whose requests keep failing.
//!
//! The counts live in the endpoint, so they end when its Pod, port or protocol changes. The reports are events on the
//! route, which `sampan why` and the notifications read.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use http::StatusCode;
use parking_lot::Mutex;

use crate::problem::Source;
use crate::wire::Headers;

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
        }
    }
}

/// The address of the endpoint that the message of an event is about.
pub fn address_in(message: &str) -> Option<&str> {
    message.split_once(REQUESTS_TO)?.1.split(' ').next()
}

/// Whether a response is counted. Our own probes are no visitors: they may end a streak, but add no failure to one.
pub(crate) fn is_counted(status: StatusCode, request_headers: &Headers) -> bool {
    let may_be_failure = status.is_server_error() || status == StatusCode::BAD_REQUEST;
    !may_be_failure || request_headers.get("user-agent") != Some(PROBE_USER_AGENT.as_bytes())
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
    status: StatusCode,
    fault: Fault,
}

impl Streak {
    fn is_over(&self, now: Instant) -> bool {
        let limit = if self.ends_with_success {
            QUIET
        } else if self.is_failing {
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
    has_streaks: AtomicBool,
    streaks: Mutex<Vec<Streak>>,
}

impl Outcomes {
    /// Counts a response. `fault` is `None` if the proxy has met no error of its own.
    pub(crate) fn count(
        &self,
        source: &Source,
        status: StatusCode,
        fault: Option<Fault>,
        now: impl FnOnce() -> Instant,
    ) {
        // A working application sends 400 and 500 too. One that expects TLS or another host name sends nothing else.
        let is_failure = match status.as_u16() {
            502..=504 => true,
            400 | 500 => fault.is_some() || !self.has_succeeded.load(Relaxed),
            _ => false,
        };
        if is_failure {
            self.fail(source, status, fault.unwrap_or(Fault::Status), now());
            return;
        }

        if !self.has_succeeded.load(Relaxed) {
            self.has_succeeded.store(true, Relaxed);
        }
        if self.has_streaks.load(Relaxed) {
            let mut streaks = self.streaks.lock();
            for streak in streaks.iter_mut().filter(|streak| streak.source == *source) {
                streak.score = streak.score.saturating_sub(1);
                streak.ends_with_success = true;
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn score(&self) -> u8 {
        self.streaks.lock().iter().map(|streak| streak.score).sum()
    }

    fn fail(&self, source: &Source, status: StatusCode, fault: Fault, now: Instant) {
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
                status,
                fault,
            });
            return;
        };
        streak.score = MAX_SCORE.min(streak.score + 1);
        streak.last_failure = now;
        streak.ends_with_success = false;
        streak.status = status;
        streak.fault = fault;
        streak.is_failing |=
            streak.score >= MIN_SCORE && now.duration_since(streak.first_failure) >= MIN_DURATION;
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
    status: StatusCode,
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
                        route.status.as_u16(),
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Whether a route is failing at second `end`, after these responses, each with its second.
    fn is_failing(responses: impl IntoIterator<Item = (u64, u16)>, end: u64) -> bool {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let outcomes = Outcomes::default();
        for (second, status) in responses {
            let status = StatusCode::from_u16(status).unwrap();
            outcomes.count(&Source::default(), status, None, || at(second));
        }
        !outcomes.failing(&"10.42.0.5:80", at(end)).is_empty()
    }

    fn every(seconds: u64, count: u64, status: u16) -> impl Iterator<Item = (u64, u16)> {
        (0..count).map(move |index| (index * seconds, status))
    }

    #[test]
    fn only_failures_that_last_and_outnumber_the_successes_count() {
        assert!(is_failing(every(5, 5, 502), 20));
        assert!(is_failing(every(300, 5, 504), 1200));
        assert!(!is_failing(every(10, 4, 502), 30));
        assert!(!is_failing(every(0, 1000, 503), 60));
        assert!(!is_failing(every(1000, 50, 502), 49_000));

        let one_in = |period: u64, rare, usual| {
            (0..600).map(move |second| (second, if second % period == 0 { rare } else { usual }))
        };
        assert!(!is_failing(one_in(3, 502, 200), 600));
        assert!(is_failing(one_in(3, 200, 502), 600));
    }

    #[test]
    fn an_error_of_the_application_counts_only_if_it_has_sent_nothing_else() {
        for status in [400, 500] {
            assert!(is_failing(every(5, 9, status), 40));
            let after_success = [(0, 404)].into_iter().chain(every(5, 9, status));
            assert!(!is_failing(after_success, 40));
        }
        assert!(!is_failing(every(5, 9, 401), 40));
    }

    #[test]
    fn a_route_is_failing_until_a_request_succeeds() {
        let outage = || every(1, 100, 502);
        assert!(is_failing(outage(), 36_000));
        assert!(!is_failing(outage().chain([(36_000, 200)]), 36_000));
        assert!(is_failing(outage().chain([(100, 200)]), 110));
        assert!(!is_failing(outage().chain([(100, 200); 20]), 100));
    }

    #[test]
    fn a_failing_route_is_reported_at_intervals_and_its_end_once() {
        let start = Instant::now();
        let mut reporter = Reporter::default();
        for (second, is_failing, expected) in [
            (0, false, None),
            (10, true, Some(FAILING)),
            (300, true, None),
            (310, true, Some(FAILING)),
            (320, false, Some(RECOVERED)),
            (330, false, None),
        ] {
            let route = is_failing.then(|| FailingRoute {
                source: Source::default(),
                address: "[fd00::5]:80".to_owned(),
                status: StatusCode::BAD_GATEWAY,
                fault: Fault::Refused,
            });
            let now = start + Duration::from_secs(second);
            let reports = reporter.update(Vec::from_iter(route), now);
            let reasons = Vec::from_iter(reports.iter().map(|report| report.reason));
            assert_eq!(reasons, Vec::from_iter(expected), "second {second}");
            for report in reports {
                assert_eq!(address_in(&report.message), Some("[fd00::5]:80"));
            }
        }
    }
}
