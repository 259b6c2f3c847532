//! The API's timestamp formats.

use jiff::Timestamp;

/// The first moment that RFC 3339 can write in UTC.
const FIRST: Timestamp = Timestamp::constant(-62_167_219_200, 0);

/// Parses RFC 3339, with or without a fraction and in any offset.
///
/// Times before the year 0 or after 9999-12-30T22:00:00Z are clamped: jiff's range ends there, and certificates use
/// `9999-12-31T23:59:59Z` for "never".
pub fn parse(text: &str) -> Option<Timestamp> {
    let bytes = text.as_bytes();
    // Stricter than the library: upper-case `T`, seconds, and an offset with a colon.
    let shaped = bytes.len() >= 20
        && bytes[4] == b'-'
        && bytes[10] == b'T'
        && bytes[13] == b':'
        && bytes[16] == b':'
        && (text.ends_with('Z') || bytes[bytes.len() - 3] == b':');
    if !shaped {
        return None;
    }
    let at = text.parse().ok().or_else(|| {
        let same_day = format!("9998{}", text.strip_prefix("9999")?);
        same_day.parse::<Timestamp>().ok().map(|_| Timestamp::MAX)
    })?;
    Some(at.max(FIRST))
}

/// Parses `metav1.MicroTime`, which has exactly six fractional digits.
pub fn parse_micro(text: &str) -> Option<Timestamp> {
    let bytes = text.as_bytes();
    let fraction = bytes.get(20..26)?;
    let shaped = bytes[19] == b'.'
        && fraction.iter().all(u8::is_ascii_digit)
        && matches!(bytes.get(26), Some(b'Z' | b'+' | b'-'));
    if shaped { parse(text) } else { None }
}

/// `metav1.Time`: whole seconds, UTC.
pub fn format(at: Timestamp) -> String {
    format!("{at:.0}")
}

/// `metav1.MicroTime`: microseconds, UTC.
pub fn format_micro(at: Timestamp) -> String {
    format!("{at:.6}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn round_trips() {
        let at = parse("2024-02-29T10:00:00.123456+02:00").unwrap();
        assert_eq!(format(at), "2024-02-29T08:00:00Z");
        assert_eq!(format_micro(at), "2024-02-29T08:00:00.123456Z");
        assert_eq!(parse_micro("2024-02-29T10:00:00.123456+02:00"), Some(at));
        assert!(parse_micro("2024-02-29T10:00:00.1234567Z").is_none());
        assert!(parse_micro("2024-02-29T10:00:00Z").is_none());
        assert!(parse("2024-02-29").is_none());
        assert!(parse("2024-02-29 10:00:00Z").is_none());
    }

    #[test]
    fn the_ends_of_time_can_be_read_again() {
        for (text, kept) in [
            ("9999-12-31T23:59:59Z", "9999-12-30T22:00:00Z"),
            ("9999-06-01T00:00:00Z", "9999-06-01T00:00:00Z"),
            ("0000-01-01T00:00:00+01:00", "0000-01-01T00:00:00Z"),
        ] {
            assert_eq!(format(parse(text).unwrap()), kept);
            assert_eq!(format(parse(kept).unwrap()), kept);
        }
        assert!(parse("9999-12-32T00:00:00Z").is_none());
    }
}
