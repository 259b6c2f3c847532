//! The request timeout: the client's `?timeout=`, capped at the server's maximum.

use std::time::Duration;

use sampan_api::Status;
use sampan_duration::{Syntax, parse_nanos};

use crate::limits::MAX_TIMEOUT;

/// Parses the `timeout` parameter. A missing, non-positive or too large value means the maximum.
pub fn of_request(asked: Option<&str>) -> Result<Duration, Status> {
    let asked = asked.unwrap_or_default();
    if asked.is_empty() {
        return Ok(MAX_TIMEOUT);
    }
    let nanos = parse_nanos(asked, Syntax::Go).map_err(|why| {
        Status::bad_request(format!(
            "invalid timeout specified in the request URL - {why}"
        ))
    })?;
    let asked = u64::try_from(nanos).map_or(Duration::ZERO, Duration::from_nanos);
    Ok(if asked.is_zero() {
        MAX_TIMEOUT
    } else {
        asked.min(MAX_TIMEOUT)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn what_clients_ask_for_is_kept_within_bounds() {
        for (asked, expected) in [
            (None, MAX_TIMEOUT),
            (Some(""), MAX_TIMEOUT),
            (Some("0"), MAX_TIMEOUT),
            (Some("0s"), MAX_TIMEOUT),
            (Some("-1s"), MAX_TIMEOUT),
            (Some("2h"), MAX_TIMEOUT),
            (Some("1000000h"), MAX_TIMEOUT),
            (Some("1s"), Duration::from_secs(1)),
            (Some("+1.5s"), Duration::from_millis(1500)),
            (Some("1s20ms"), Duration::from_millis(1020)),
            (Some(".5s"), Duration::from_millis(500)),
            (Some("3\u{b5}s"), Duration::from_micros(3)),
        ] {
            assert_eq!(of_request(asked).unwrap(), expected, "{asked:?}");
        }
    }

    #[test]
    fn what_is_no_duration_is_refused_in_upstreams_words() {
        for (asked, why) in [
            ("abc", "time: invalid duration \"abc\""),
            ("-", "time: invalid duration \"-\""),
            (".s", "time: invalid duration \".s\""),
            ("1.2.3s", "time: invalid duration \"1.2.3s\""),
            ("3000000h", "time: invalid duration \"3000000h\""),
            ("1e9s", "time: unknown unit \"e\" in duration \"1e9s\""),
            ("10", "time: missing unit in duration \"10\""),
            ("1s1", "time: missing unit in duration \"1s1\""),
            ("10d", "time: unknown unit \"d\" in duration \"10d\""),
            ("\"", "time: invalid duration \"\\\"\""),
        ] {
            let refused = of_request(Some(asked)).unwrap_err();
            let expected = format!("invalid timeout specified in the request URL - {why}");
            assert_eq!((refused.code, refused.message), (400, expected));
        }
        let digits = format!("{}s", "9".repeat(10_000));
        assert!(of_request(Some(&digits)).is_err());
    }
}
