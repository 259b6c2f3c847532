#![allow(clippy::unwrap_used)]

use http::{Method, StatusCode};

use super::*;
use crate::wire::{Framing, Headers, Request, Response};

/// In place of a status: the client leaves after ten seconds.
const LEAVES: u16 = 0;
/// In place of a status: 200 after half a minute.
const LATE: u16 = 1;

fn request(target: &str, accept: &str) -> Request {
    let mut headers = Headers::default();
    headers.append("Accept", accept);
    headers.append("X-Forwarded-Proto", "https");
    headers.append("X-Forwarded-Host", "a.test");
    Request {
        method: Method::GET,
        target: target.to_owned(),
        authority: "a.test".to_owned(),
        headers,
        framing: Framing::default(),
    }
}

/// Whether a route is failing at second `end`, after these requests: the second, `TARGET [ACCEPT]` and the status.
fn fails_after<'a>(requests: impl IntoIterator<Item = (u64, &'a str, u16)>, end: u64) -> bool {
    let start = Instant::now();
    let at = |second| start + Duration::from_secs(second);
    let outcomes = Outcomes::default();
    for (second, text, status) in requests {
        let (target, accept) = text.split_once(' ').unwrap_or((text, "*/*"));
        let request = request(target, accept);
        let visit = Visit::new(target);
        let respond = |status, seconds| {
            let response = Response::new(StatusCode::from_u16(status).unwrap());
            visit.outcome(&request, &response, None, Duration::from_secs(seconds))
        };
        let outcome = match status {
            LEAVES => Outcome::of_departure(&request, Duration::from_secs(10)),
            LATE => respond(200, 30),
            _ => respond(status, 0),
        };
        if let Some(outcome) = outcome {
            outcomes.count(&Source::default(), &visit, outcome, || at(second));
        }
    }
    !outcomes.failing(&"10.42.0.5:80", at(end)).is_empty()
}

/// The same for requests to the front page.
fn is_failing(responses: impl IntoIterator<Item = (u64, u16)>, end: u64) -> bool {
    let responses = responses.into_iter();
    fails_after(responses.map(|(second, status)| (second, "/", status)), end)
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

type Requests<'a> = &'a [(&'a str, u16)];

/// Whether a route is failing after `first`, and then ten rounds of `repeated`, with five seconds between requests.
fn ends_failing(first: Requests<'_>, repeated: Requests<'_>) -> bool {
    let all = [first.to_vec(), repeated.repeat(10)].concat();
    let timed = (0..).step_by(5).zip(&all);
    let requests = timed.map(|(second, (target, status))| (second, *target, *status));
    fails_after(requests, 5 * all.len() as u64)
}

#[test]
#[rustfmt::skip]
fn an_app_that_turns_to_errors_is_down_but_one_failing_page_is_not() {
    let worked = &[("/", 200), ("/report", 200)];
    let rows: [(Requests<'_>, Requests<'_>, bool); 15] = [
        (&[], &[("/api", 400)], true),
        (&[], &[("/api", 500)], true),
        (&[], &[("/", 401)], false),
        (worked, &[("/", 500)], true),
        (worked, &[("/", 400)], true),
        (worked, &[("/", 500), ("/favicon.ico", 200)], true),
        (worked, &[("/a", 500), ("/b", 500), ("/c", 500)], true),
        (worked, &[("/a", 502), ("/b", 502), ("/c", 502), ("/", 200)], true),
        (worked, &[("/a.jpg", 500), ("/b.jpg", 500), ("/c.jpg", 500), ("/", 200)], false),
        (&[("/", 200), ("/metrics", 404)], &[("/metrics", 500)], false),
        (worked, &[("/report", 400)], false),
        (worked, &[("/broken", 500)], false),
        (worked, &[("/broken", 502)], false),
        (worked, &[("/photo/1", 500), ("/photo/2", 500), ("/photo/3", 500)], false),
        (worked, &[("/", 200), ("/report", 500), ("/report", 500), ("/report", 500)], false),
    ];
    for (first, repeated, expected) in rows {
        assert_eq!(ends_failing(first, repeated), expected, "{first:?} {repeated:?}");
    }
}

#[test]
fn only_the_front_page_shows_at_once_that_it_has_recovered() {
    let mut outage = vec![("/", 200)];
    outage.extend([("/", 500); 9]);
    assert!(ends_failing(&outage, &[("/robots.txt", 200)]));
    assert!(!ends_failing(&outage, &[("/", 200)]));
    assert!(!ends_failing(&outage, &[("/api", 200); 20]));
}

#[test]
fn a_page_that_was_seen_to_fail_alone_counts_no_more() {
    let mut first = vec![("/report", 200)];
    first.extend([("/report", 500); 9]);
    first.push(("/", 200));
    assert!(!ends_failing(&first, &[("/report", 500)]));
    assert!(ends_failing(&first, &[("/report", 500), ("/", 500)]));
}

#[test]
#[rustfmt::skip]
fn visitors_who_give_up_count_but_streams_and_long_polls_do_not() {
    let worked = &[("/", 200), ("/api", 200)];
    let rows: [(Requests<'_>, Requests<'_>, bool); 10] = [
        (worked, &[("/", LEAVES)], true),
        (worked, &[("/api", LEAVES)], true),
        (&[], &[("/", LEAVES)], true),
        (&[], &[("/events text/html", LEAVES)], true),
        (worked, &[("/", 200), ("/", LEAVES), ("/", LEAVES), ("/", LEAVES)], false),
        (worked, &[("/next", LEAVES)], false),
        (&[], &[("/next", LEAVES)], false),
        (&[("/next", LATE)], &[("/next", LEAVES)], false),
        (worked, &[("/api?Timeout=60", LEAVES)], false),
        (worked, &[("/api text/event-stream", LEAVES)], false),
    ];
    for (first, repeated, expected) in rows {
        assert_eq!(ends_failing(first, repeated), expected, "{first:?} {repeated:?}");
    }
}

#[test]
fn a_redirect_fails_if_it_leads_to_itself_or_to_localhost() {
    for (target, location, cookie, expected) in [
        ("/", "https://a.test", None, Some(Fault::RedirectLoop)),
        ("/a?b", "/a?b", None, Some(Fault::RedirectLoop)),
        (
            "/",
            "http://localhost:3000/",
            None,
            Some(Fault::LocalRedirect),
        ),
        ("/", "https://a.test/", Some("seen=1"), None),
        ("/", "https://a.test/login", None, None),
        ("/", "https://b.test/", None, None),
        ("/a", "/a/", None, None),
        ("/authorize", "http://localhost:8000/", None, None),
    ] {
        let mut response = Response::new(StatusCode::FOUND);
        response.headers.append("Location", location);
        if let Some(cookie) = cookie {
            response.headers.append("Set-Cookie", cookie);
        }
        let request = request(target, "*/*");
        let fault = match Visit::new(target).outcome(&request, &response, None, Duration::ZERO) {
            Some(Outcome::Failure(_, fault)) => Some(fault),
            _ => None,
        };
        assert_eq!(fault, expected, "{target} {location}");
    }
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
            status: 502,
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
