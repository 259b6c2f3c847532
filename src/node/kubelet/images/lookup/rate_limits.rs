//! Remembers the hosts that have responded with 429, so that they get no lookup until they allow it.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;

/// For a response without a usable `Retry-After`.
const DEFAULT_DELAY: Duration = Duration::from_secs(15 * 60);
const MAX_DELAY: Duration = Duration::from_secs(24 * 3600);

/// A longer wait is not spent inside a lookup.
const MAX_SHORT_WAIT: Duration = Duration::from_secs(3);
/// Before the repetition of a request that was refused without a `Retry-After`.
const DEFAULT_SHORT_WAIT: Duration = Duration::from_millis(500);
/// How often one request is repeated.
const MAX_REPEATS: u32 = 3;

/// How long to wait before repeating a refused request, or `None` if the host is to be left alone.
///
/// Some registries refuse single requests for under a millisecond, and say so only in the body, which a HEAD request lacks.
pub(super) fn short_wait(retry_after: &str, repeats: u32, now: SystemTime) -> Option<Duration> {
    let wait = requested_delay(retry_after, now).unwrap_or(DEFAULT_SHORT_WAIT * (repeats + 1));
    (repeats < MAX_REPEATS && wait <= MAX_SHORT_WAIT).then_some(wait)
}

/// `Retry-After` has seconds or a date.
fn requested_delay(retry_after: &str, now: SystemTime) -> Option<Duration> {
    let seconds = retry_after.trim().parse().ok().map(Duration::from_secs);
    let date = httpdate::parse_http_date(retry_after).ok();
    seconds.or(date.and_then(|date| date.duration_since(now).ok()))
}

/// When each host may be asked again.
#[derive(Default)]
pub(in crate::images) struct RateLimits(Mutex<HashMap<String, Instant>>);

impl RateLimits {
    pub(super) fn remaining(&self, host: &str) -> Option<Duration> {
        let now = Instant::now();
        let mut limits = self.0.lock();
        limits.retain(|_, end| *end > now);
        limits.get(host).map(|end| *end - now)
    }

    /// Returns the delay.
    pub(super) fn record(&self, host: &str, retry_after: &str, now: SystemTime) -> Duration {
        let delay = requested_delay(retry_after, now);
        let delay = delay.unwrap_or(DEFAULT_DELAY).min(MAX_DELAY);
        self.0
            .lock()
            .insert(host.to_owned(), Instant::now() + delay);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_or_unstated_wait_is_waited_out_three_times() {
        for (header, repeats, millis) in [
            ("", 0, Some(500)),
            ("0.7ms", 2, Some(1500)),
            ("2", 0, Some(2000)),
            ("", 3, None),
            ("30", 0, None),
        ] {
            let wait = short_wait(header, repeats, SystemTime::UNIX_EPOCH);
            assert_eq!(wait, millis.map(Duration::from_millis), "{header}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_host_rests_for_as_long_as_it_asks_within_limits() {
        for (header, seconds) in [
            ("30", 30),
            ("Thu, 01 Jan 1970 00:02:00 GMT", 120),
            ("18446744073709551615", 86_400),
            ("-1", 900),
            ("", 900),
        ] {
            let limits = RateLimits::default();
            let delay = limits.record("a.test", header, SystemTime::UNIX_EPOCH);
            assert_eq!(delay.as_secs(), seconds, "{header}");
            assert_eq!(limits.remaining("a.test"), Some(delay));
            assert_eq!(limits.remaining("b.test"), None);
            tokio::time::advance(delay).await;
            assert_eq!(limits.remaining("a.test"), None);
        }
    }
}
