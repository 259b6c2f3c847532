//! Remembers the hosts that have responded with 429, so that they get no lookup until they allow it.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::time::Instant;

/// For a response without a usable `Retry-After`.
const DEFAULT_DELAY: Duration = Duration::from_secs(15 * 60);
const MAX_DELAY: Duration = Duration::from_secs(24 * 3600);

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

    /// Returns the delay. `Retry-After` has seconds or a date.
    pub(super) fn record(&self, host: &str, retry_after: &str, now: SystemTime) -> Duration {
        let seconds = retry_after.trim().parse().ok().map(Duration::from_secs);
        let date = httpdate::parse_http_date(retry_after).ok();
        let delay = seconds.or(date.and_then(|date| date.duration_since(now).ok()));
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
