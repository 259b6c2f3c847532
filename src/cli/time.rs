//! Times as people type them. Pure, apart from [`parser`].

use jiff::civil::{Date, DateTime, Time, time};
use jiff::{Timestamp, Zoned};
use sampan_config::units;

/// What a day without a time means to `--at`.
pub(crate) const END_OF_DAY: Time = time(23, 59, 59, 0);

#[derive(Debug, thiserror::Error)]
#[error(
    "expected a time such as 9:00, 4am, yesterday, '2026-07-01 14:00' or 2026-07-01T12:00:00Z, or an age such as 3h"
)]
pub(crate) struct InvalidTime;

/// Reads a moment by this machine's clock and time zone. A day without a time gets `default`.
pub(crate) fn parser(default: Time) -> impl Fn(&str) -> Result<Timestamp, InvalidTime> + Clone {
    move |text| moment(text, &Zoned::now(), default).ok_or(InvalidTime)
}

/// `9:00`, `14:30:15`, `4am`, `4:30 PM`, `noon` or `midnight`.
pub(crate) fn time_of_day(text: &str) -> Option<Time> {
    let text = text
        .trim()
        .to_ascii_uppercase()
        .replace(" AM", "AM")
        .replace(" PM", "PM");
    let formats = ["%H:%M", "%H:%M:%S", "%I%p", "%I:%M%p", "%I:%M:%S%p"];
    match text.as_str() {
        "NOON" => Some(time(12, 0, 0, 0)),
        "MIDNIGHT" => Some(Time::midnight()),
        _ => formats
            .iter()
            .find_map(|format| Time::strptime(format, &text).ok()),
    }
}

fn moment(text: &str, now: &Zoned, default: Time) -> Option<Timestamp> {
    let text = text.trim();
    if let Ok(exact) = text.parse() {
        return Some(exact);
    }
    if text.contains('[') {
        // With a time zone, a day alone would silently become its start.
        return text
            .parse::<Zoned>()
            .ok()
            .filter(|_| text.contains(':'))
            .map(|zoned| zoned.timestamp());
    }
    if let Some(age) = units::duration(text.strip_suffix(" ago").unwrap_or(text)) {
        return now.timestamp().checked_sub(age).ok();
    }
    if text.eq_ignore_ascii_case("now") {
        return Some(now.timestamp());
    }
    now.time_zone()
        .to_timestamp(local(&text.to_ascii_lowercase(), now.datetime(), default)?)
        .ok()
}

fn local(text: &str, now: DateTime, default: Time) -> Option<DateTime> {
    let today = now.date();
    // A time without a day is the last one that has passed.
    if let Some(time) = time_of_day(text) {
        let date = if time <= now.time() {
            today
        } else {
            today.yesterday().ok()?
        };
        return Some(date.to_datetime(time));
    }

    let day = |word: &str| match word {
        "today" => Some(today),
        "yesterday" => today.yesterday().ok(),
        // The library would accept a time after the date, and drop it.
        _ => word
            .parse::<Date>()
            .ok()
            .filter(|_| !word.contains(['t', ' '])),
    };
    let with_time = || {
        let (word, rest) = text.split_once(' ')?;
        Some(day(word)?.to_datetime(time_of_day(rest.trim_start_matches("at "))?))
    };
    day(text)
        .map(|date| date.to_datetime(default))
        .or_else(with_time)
        .or_else(|| text.parse().ok())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn times_are_read_whole_or_refused() {
        let now = "2026-07-02T13:00+02:00[+02:00]".parse().unwrap();
        for (texts, expected) in [
            (
                "2026-07-01T12:00:00Z|2026-07-01 14:00|2026-07-01 14|20260701T1400|2026-07-01 2pm",
                "07-01T12:00:00",
            ),
            (
                "14:00|2 PM|Yesterday 14:00|yesterday at 2pm|23h ago|2026-07-01 12:00[UTC]",
                "07-01T12:00:00",
            ),
            ("2026-07-01|yesterday", "07-01T21:59:59"),
            (
                "9:00|09:00:00|9am|today 9:00|2026-07-02 9:00|240m",
                "07-02T07:00:00",
            ),
            ("12am|midnight", "07-01T22:00:00"),
            (
                "|9|25:00|14pm|9:00 UTC|yesterday evening|2026-07-01 14:00 CET|2026-02-30|3M",
                "",
            ),
        ] {
            for text in texts.split('|') {
                assert_eq!(
                    moment(text, &now, END_OF_DAY),
                    format!("2026-{expected}Z").parse().ok(),
                    "{text}"
                );
            }
        }
        assert_eq!(
            moment("today", &now, Time::midnight()),
            "2026-07-01T22:00:00Z".parse().ok()
        );
    }
}
