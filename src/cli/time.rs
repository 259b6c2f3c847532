//! Times as people type them. Pure, apart from [`parser`].

use std::time::Duration;

use jiff::civil::{Date, DateTime, Time, time};
use jiff::tz::{Offset, TimeZone};
use jiff::{Span, Timestamp, ToSpan as _, Zoned};
use sampan_config::units;

/// What a day without a time means to `--at`.
pub(crate) const END_OF_DAY: Time = time(23, 59, 59, 0);
const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];

#[derive(Debug, thiserror::Error)]
#[error(
    "expected a time such as 9:00, 4am, yesterday, monday, '2026-07-01 14:00' or 2026-07-01T12:00:00Z, or an age such as 3h"
)]
pub(crate) struct InvalidTime;

/// Reads a moment by this machine's clock and time zone. A day without a time gets `default`.
pub(crate) fn parser(default: Time) -> impl Fn(&str) -> Result<Timestamp, InvalidTime> + Clone {
    move |text| moment(text, &Zoned::now(), default).ok_or(InvalidTime)
}

/// `9:00`, `14:30:15`, `4am`, `4:30 PM`, `noon` or `midnight`.
fn time_of_day(text: &str) -> Option<Time> {
    let text = text
        .trim()
        .to_ascii_uppercase()
        .replace(".M.", "M")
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

/// A time that follows a day. There it may also be `9` or `0400`, which alone could be an age or a year.
pub(crate) fn time_after_day(text: &str) -> Option<Time> {
    let text = text.trim();
    let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
    match text.len() {
        1 | 2 if is_number => time_of_day(&format!("{text}:00")),
        4 if is_number => time_of_day(&format!("{}:{}", &text[..2], &text[2..])),
        _ => time_of_day(text),
    }
}

/// The number of a day from 0 for Monday, by its name or at least three letters of it: `tue`, `tues`, `Tuesdays`.
pub(crate) fn weekday(text: &str) -> Option<usize> {
    let text = text.to_ascii_lowercase();
    let start = text.strip_suffix('s').unwrap_or(&text);
    let mut days = WEEKDAYS.iter();
    days.position(|day| start.len() >= 3 && day.starts_with(start))
}

/// A length of time that may begin with years and months, as in `1y`, `6 months` or `1 month 2 days`.
#[derive(Debug, Default)]
pub(crate) struct Period {
    pub months: u32,
    pub rest: Duration,
}

impl Period {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut period = Self::default();
        let mut text = text.trim();
        loop {
            let after_count = text.trim_start_matches(|letter: char| letter.is_ascii_digit());
            let count = &text[..text.len() - after_count.len()];
            let unit = after_count.trim_start();
            let after_unit = unit.trim_start_matches(char::is_alphabetic);
            let unit = &unit[..unit.len() - after_unit.len()];
            let months = match unit.to_ascii_lowercase().as_str() {
                "y" | "yr" | "yrs" | "year" | "years" => 12,
                "mo" | "month" | "months" => 1,
                _ => break,
            };
            let months = count.parse::<u32>().ok()?.checked_mul(months)?;
            period.months = period.months.checked_add(months)?;
            text = after_unit.trim_start();
            if text.is_empty() {
                return Some(period);
            }
        }
        period.rest = units::duration(text)?;
        Some(period)
    }

    /// In days, with months rounded up. `None` if hours would be dropped.
    pub(crate) fn days(&self) -> Option<u32> {
        let day = Duration::from_hours(24).as_nanos();
        let rest = self.rest.as_nanos();
        let days = (u128::from(self.months) * 365).div_ceil(12) + rest / day;
        days.try_into().ok().filter(|_| rest.is_multiple_of(day))
    }
}

fn moment(text: &str, now: &Zoned, default: Time) -> Option<Timestamp> {
    let text = Vec::from_iter(text.split_whitespace()).join(" ");
    if let Ok(exact) = text.parse()
        && !has_dash_after_hour(&text)
    {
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
    if let Some(age) = age(&text) {
        let months = Span::new().try_months(age.months).ok()?;
        let start = now.checked_sub(months).ok()?;
        return start.timestamp().checked_sub(age.rest).ok();
    }
    if text.eq_ignore_ascii_case("now") {
        return Some(now.timestamp());
    }

    let text = text.to_ascii_lowercase();
    let with_zone = text
        .rsplit_once(' ')
        .and_then(|(rest, last)| Some((rest, TimeZone::fixed(offset(last)?))));
    let (text, zone) = with_zone.unwrap_or((text.as_str(), now.time_zone().clone()));
    let now = zone.to_datetime(now.timestamp());
    zone.to_timestamp(local(text, now, default)?).ok()
}

/// Whether the time is like `09-15`. That is meant as a quarter past, but the standard makes it an hour and an offset.
fn has_dash_after_hour(text: &str) -> bool {
    let time = text.rsplit([' ', 'T', 't']).next().unwrap_or_default();
    time.split_once('-')
        .is_some_and(|(hour, _)| hour.len() == 2)
}

/// `3h`, `2 Days Ago` or `a month ago`.
fn age(text: &str) -> Option<Period> {
    let mut words = Vec::from_iter(text.split(' '));
    words.pop_if(|last| last.eq_ignore_ascii_case("ago"));
    let first = words.first_mut()?;
    if first.eq_ignore_ascii_case("a") || first.eq_ignore_ascii_case("an") {
        *first = "1";
    }
    Period::parse(&words.join(" "))
}

/// `utc`, `+0100` or `-05:00`. An abbreviation such as `cst` has several meanings.
fn offset(word: &str) -> Option<Offset> {
    if ["utc", "gmt", "z"].contains(&word) {
        return Some(Offset::UTC);
    }
    let size = time_after_day(word.strip_prefix(['+', '-'])?)?;
    let seconds = i32::try_from(size.duration_since(Time::midnight()).as_secs()).ok()?;
    let sign = if word.starts_with('-') { -1 } else { 1 };
    let is_number = word.ends_with(|letter: char| letter.is_ascii_digit());
    Offset::from_seconds(sign * seconds)
        .ok()
        .filter(|_| is_number)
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
    // The library reads more, and would drop an offset.
    if text.parse::<Timestamp>().is_ok() {
        return None;
    }

    let after_last = text.strip_prefix("last ");
    let words = after_last.unwrap_or(text);
    let (day, rest) = words.split_once(' ').unwrap_or((words, ""));
    let time = time_after_day(rest.strip_prefix("at ").unwrap_or(rest));
    let on = |date: Date| Some(date.to_datetime(time.or(rest.is_empty().then_some(default))?));

    // So is a day of the week.
    if let Some(number) = weekday(day) {
        let is_today_excluded = after_last.is_some() || time.is_some_and(|time| time > now.time());
        let mut days = today.series(-1.day()).skip(is_today_excluded.into());
        let is_meant =
            |date: &Date| usize::try_from(date.weekday().to_monday_zero_offset()) == Ok(number);
        return on(days.find(is_meant)?);
    }
    let typed = date(day, today).filter(|_| after_last.is_none());
    typed.and_then(on).or_else(|| text.parse().ok())
}

/// `today`, `yesterday`, or a date that begins with its year.
fn date(word: &str, today: Date) -> Option<Date> {
    let has_year = word.bytes().take_while(u8::is_ascii_digit).count() == 4;
    let formats = ["%Y-%m-%d", "%Y/%m/%d", "%Y.%m.%d"];
    match word {
        "today" => Some(today),
        "yesterday" => today.yesterday().ok(),
        _ if has_year => formats
            .iter()
            .find_map(|format| Date::strptime(format, word).ok()),
        // The library would accept a time after the date, and drop it.
        _ => word.parse().ok().filter(|_| !word.contains('t')),
    }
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
            ("2026-07-02T04:00-03|2026-07-02 09+02", "07-02T07:00:00"),
            (
                "2026-07-01 09-15|2026-07-01T09-05|20260701t09-15|2026-07-01 09-15-30|today 9-15",
                "",
            ),
            ("12am|midnight", "07-01T22:00:00"),
            (
                "2026/07/01|2026-7-1|20260701|Wed|last wednesday",
                "07-01T21:59:59",
            ),
            ("monday|MON", "06-29T21:59:59"),
            ("thursday|thurs", "07-02T21:59:59"),
            ("last thursday", "06-25T21:59:59"),
            ("thursday 14:00|last thu at 2 pm", "06-25T12:00:00"),
            (
                "2026-07-02 9|2026/07/02 0900|thu 9|today  9 a.m.",
                "07-02T07:00:00",
            ),
            (
                "9:00 UTC|2026-07-02 09:00 UTC|2026-07-02 10:00:00 +0100|2026-07-02T09:00 utc|today 3:30 -05:30",
                "07-02T09:00:00",
            ),
            // It is Friday there already.
            ("yesterday 23:00 +14", "07-02T09:00:00"),
            ("2 Days Ago|1 day 24 hours ago", "06-30T11:00:00"),
            ("1 month ago|A Month ago|1mo", "06-02T11:00:00"),
            ("1 month 1 day 2h ago", "06-01T09:00:00"),
            (
                "|9|2026|25:00|14pm|yesterday evening|2026-07-01 14:00 CET|2026-02-30|3M|01/02/03|1/2/2026|ago|last|last today",
                "",
            ),
            (
                "monday evening|monday 9 x|2026/07/01 25|2026-07-01T14:00+01:00 UTC|2 days ago 9:00|1.5 months ago|3h UTC|9:00 +noon|99999999999y|month",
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

    #[test]
    fn a_period_in_days_is_never_shorter() {
        for (text, days) in [
            ("6 months", Some(183)),
            ("1y", Some(365)),
            ("1 Year 2w", Some(379)),
            ("1y 3h", None),
            ("6m", None),
            ("6M", None),
        ] {
            let found = Period::parse(text).and_then(|period| period.days());
            assert_eq!(found, days, "{text}");
        }
    }
}
