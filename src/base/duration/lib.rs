//! Parses durations in Go's syntax (`1h30m`, `1.5m`, `-2s`, `0`).
//!
//! This is a crate of its own because `api` may not use `util` and `config` may not use `api`.

use std::time::Duration;

/// The messages are Go's, because the API server passes them on to clients.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("time: invalid duration {}", quoted(.0))]
    Invalid(String),
    /// Well-formed, but longer than about 292 years, or negative where that is not allowed.
    #[error("time: invalid duration {}", quoted(.0))]
    OutOfRange(String),
    #[error("time: missing unit in duration {}", quoted(.0))]
    MissingUnit(String),
    #[error("time: unknown unit {} in duration {}", quoted(.unit), quoted(.text))]
    UnknownUnit { unit: String, text: String },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syntax {
    /// Exactly what Go's `time.ParseDuration` accepts.
    Go,
    /// Also days, weeks, spelled-out units and spaces (`365d`, `2 weeks`), as in OpenAPI's `duration` format.
    Extended,
}

const SECOND: u128 = 1_000_000_000;

/// Nanoseconds per unit, its names in Go, and its further names in the extended syntax.
const UNITS: [(u128, &[&str], &[&str]); 8] = [
    (1, &["ns"], &["nano", "nanos"]),
    (1_000, &["us", "\u{b5}s", "\u{3bc}s"], &["micro", "micros"]),
    (1_000_000, &["ms"], &["milli", "millis"]),
    (SECOND, &["s"], &["sec", "secs", "second", "seconds"]),
    (60 * SECOND, &["m"], &["min", "mins", "minute", "minutes"]),
    (3_600 * SECOND, &["h"], &["hr", "hrs", "hour", "hours"]),
    (86_400 * SECOND, &[], &["d", "day", "days"]),
    (604_800 * SECOND, &[], &["w", "wk", "week", "weeks"]),
];

/// Parses a duration that must not be negative.
pub fn parse(text: &str, syntax: Syntax) -> Result<Duration, Error> {
    u64::try_from(parse_nanos(text, syntax)?)
        .map(Duration::from_nanos)
        .map_err(|_| Error::OutOfRange(text.to_owned()))
}

/// Parses a signed duration into nanoseconds.
pub fn parse_nanos(text: &str, syntax: Syntax) -> Result<i64, Error> {
    let invalid = || Error::Invalid(text.to_owned());
    let extended = syntax == Syntax::Extended;
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Ok(0);
    }
    if extended {
        rest = rest.trim_start();
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut total = 0_u128;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c)).unwrap_or(rest.len()));
        let (name, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if (whole.is_empty() && fraction.is_empty()) || fraction.contains('.') {
            return Err(invalid());
        }
        let name = if extended { name.trim() } else { name };
        if name.is_empty() {
            return Err(Error::MissingUnit(text.to_owned()));
        }
        let (unit, ..) = UNITS
            .iter()
            .find(|(_, go, more)| go.contains(&name) || (extended && more.contains(&name)))
            .ok_or_else(|| Error::UnknownUnit {
                unit: name.to_owned(),
                text: text.to_owned(),
            })?;
        total = total.saturating_add(scale(whole, fraction, *unit));
        rest = tail;
    }
    let total = i128::try_from(total).unwrap_or(i128::MAX);
    i64::try_from(if text.starts_with('-') { -total } else { total })
        .map_err(|_| Error::OutOfRange(text.to_owned()))
}

/// `whole.fraction` times `unit`, rounded down. Integers keep it exact, where floats would not be.
fn scale(whole: &str, fraction: &str, unit: u128) -> u128 {
    let digit = |byte: u8| u128::from(byte - b'0');
    let whole = whole.bytes().fold(0_u128, |sum, byte| {
        sum.saturating_mul(10).saturating_add(digit(byte))
    });
    let fraction = fraction
        .bytes()
        .rfold(0, |sum, byte| (sum + digit(byte) * unit) / 10);
    whole.saturating_mul(unit).saturating_add(fraction)
}

/// Quotes as Go's parser does: bytes outside printable ASCII in hexadecimal.
fn quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for byte in text.bytes() {
        match byte {
            b'"' | b'\\' => out.extend(['\\', char::from(byte)]),
            b' '..=b'~' => out.push(char::from(byte)),
            _ => out.push_str(&format!("\\x{byte:02x}")),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_durations_are_exact() {
        for (text, nanos) in [
            ("0", 0),
            ("-0", 0),
            ("1.5m", 90_000_000_000),
            ("1h1ms", 3_600_001_000_000),
            ("+.5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("-2s", -2_000_000_000),
            ("3\u{b5}s", 3_000),
            ("1.001s", 1_001_000_000),
            ("2562047h47m16.854775807s", i64::MAX),
            ("-9223372036854775808ns", i64::MIN),
        ] {
            assert_eq!(parse_nanos(text, Syntax::Go), Ok(nanos), "{text}");
            assert_eq!(parse_nanos(text, Syntax::Extended), Ok(nanos), "{text}");
        }
    }

    #[test]
    fn errors_use_gos_messages() {
        for (text, message) in [
            ("", r#"invalid duration """#),
            ("-", r#"invalid duration "-""#),
            (".s", r#"invalid duration ".s""#),
            (" 1s", r#"invalid duration " 1s""#),
            ("1.2.3s", r#"invalid duration "1.2.3s""#),
            ("3000000h", r#"invalid duration "3000000h""#),
            ("\"é", r#"invalid duration "\"\xc3\xa9""#),
            ("1s1", r#"missing unit in duration "1s1""#),
            ("10d", r#"unknown unit "d" in duration "10d""#),
        ] {
            let found = parse_nanos(text, Syntax::Go).map_err(|error| error.to_string());
            assert_eq!(found, Err(format!("time: {message}")));
        }
    }

    #[test]
    fn the_extended_syntax_has_days_words_and_spaces() {
        let seconds = |text| parse(text, Syntax::Extended).map(|found| found.as_secs());
        assert_eq!(seconds("365d"), Ok(365 * 86_400));
        assert_eq!(seconds("1 week 2 hours"), Ok(604_800 + 7_200));
        assert!(seconds("1dd").is_err() && seconds(" ").is_err());
    }

    #[test]
    fn negative_and_huge_values_are_out_of_range() {
        for text in ["-1s".to_owned(), format!("{0}.{0}h1h", "9".repeat(10_000))] {
            assert_eq!(parse(&text, Syntax::Go), Err(Error::OutOfRange(text)));
        }
    }
}
