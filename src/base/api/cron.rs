//! Cron expressions: five fields, the usual shorthands, and `@every`.
//!
//! Validation and the CronJob controller share this parser, so an accepted schedule always runs.

use jiff::civil::Date;
use jiff::tz::{AmbiguousTimestamp, TimeZone};
use jiff::{SignedDuration, Timestamp, ToSpan};

mod parse;

/// A parse error, with upstream's message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(String);

/// The years to search before concluding that a schedule never fires (the 30th of February).
const HORIZON_YEARS: i16 = 8;
const EVERY_HOUR: u64 = (1 << 24) - 1;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Schedule {
    Fields(Fields),
    Every(SignedDuration),
}

/// Bit sets of the values that match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fields {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// With a star in one of the day fields the other decides alone.
    any_day: bool,
    any_weekday: bool,
    /// From a `TZ=` prefix; overrides the caller's zone.
    zone: Option<TimeZone>,
}

impl Schedule {
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        parse::schedule(text).map_err(ParseError)
    }

    /// The first time after `after`.
    pub fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        match self {
            Self::Every(interval) => {
                let next = after.checked_add(*interval).ok()?;
                Timestamp::from_second(next.as_second()).ok()
            }
            Self::Fields(fields) => fields.next(after, fields.zone.as_ref().unwrap_or(zone)),
        }
    }

    /// The last time at or before `now`, found by searching forward in ever larger windows. `known` is an earlier
    /// scheduled time, from which `@every` intervals are counted.
    pub fn last_before(
        &self,
        known: Timestamp,
        now: Timestamp,
        zone: &TimeZone,
    ) -> Option<Timestamp> {
        if let Self::Every(interval) = self {
            let passed = now.as_second().checked_sub(known.as_second())?;
            let rest = passed.checked_rem_euclid(interval.as_secs())?;
            return Timestamp::from_second(now.as_second() - rest).ok();
        }
        for hours in [
            1,
            24,
            24 * 7,
            24 * 31,
            24 * 366,
            24 * 366 * i64::from(HORIZON_YEARS),
        ] {
            let mut at = now.checked_sub(SignedDuration::from_hours(hours)).ok()?;
            let mut last = None;
            while let Some(next) = self.next(at, zone).filter(|next| *next <= now) {
                last = Some(next);
                at = next;
            }
            if last.is_some() {
                return last;
            }
        }
        None
    }
}

impl Fields {
    fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        let once = self.next_as(after, after, zone, |at| at.compatible());
        if self.hours != EVERY_HOUR {
            return once;
        }
        // An hourly schedule also fires in the hour that repeats when clocks are set back, so earlier wall-clock times
        // may still be ahead.
        let from = after.checked_sub(SignedDuration::from_hours(1)).ok()?;
        let again = self.next_as(from, after, zone, |at| at.later());
        once.into_iter().chain(again).min()
    }

    /// The first time after `after`, searching from `from`. `choose` resolves wall-clock times that are repeated or
    /// skipped.
    fn next_as(
        &self,
        from: Timestamp,
        after: Timestamp,
        zone: &TimeZone,
        choose: impl Fn(AmbiguousTimestamp) -> Result<Timestamp, jiff::Error>,
    ) -> Option<Timestamp> {
        let start = from.to_zoned(zone.clone()).datetime();
        let start = start.checked_add(1.minute()).ok()?;
        let start = start.with().second(0).subsec_nanosecond(0).build().ok()?;
        let last = start.year().checked_add(HORIZON_YEARS)?;
        let mut date = start.date();
        let mut from = (start.hour(), start.minute());
        while date.year() <= last {
            if self.has_date(date) {
                for (hour, minute) in self.times(from) {
                    let at = date.at(hour, minute, 0, 0);
                    let at = choose(zone.to_ambiguous_timestamp(at)).ok();
                    if let Some(at) = at.filter(|at| *at > after) {
                        return Some(at);
                    }
                }
            }
            date = date.tomorrow().ok()?;
            from = (0, 0);
        }
        None
    }

    fn has_date(&self, date: Date) -> bool {
        let weekday = date.weekday().to_sunday_zero_offset();
        let day = self.days & (1 << date.day()) != 0;
        let weekday = self.weekdays & (1 << weekday) != 0;
        let days = if self.any_day || self.any_weekday {
            day && weekday
        } else {
            day || weekday
        };
        days && self.months & (1 << date.month()) != 0
    }

    /// Times of a day from `(hour, minute)` on.
    fn times(&self, from: (i8, i8)) -> impl Iterator<Item = (i8, i8)> {
        let (minutes, hours) = (self.minutes, self.hours);
        (from.0..24)
            .filter(move |hour| hours & (1 << hour) != 0)
            .flat_map(move |hour| {
                let first = if hour == from.0 { from.1 } else { 0 };
                let minutes = (first..60).filter(move |minute| minutes & (1 << minute) != 0);
                minutes.map(move |minute| (hour, minute))
            })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn next(schedule: &str, after: &str, zone: &str) -> String {
        let zone = TimeZone::get(zone).unwrap();
        let after: Timestamp = after.parse().unwrap();
        let next = Schedule::parse(schedule).unwrap().next(after, &zone);
        next.map(|at| at.to_string()).unwrap_or_default()
    }

    #[test]
    fn the_next_time_is_found() {
        let after = "2026-03-31T23:59:30Z";
        assert_eq!(next("* * * * *", after, "UTC"), "2026-04-01T00:00:00Z");
        assert_eq!(next("*/15 3 * * *", after, "UTC"), "2026-04-01T03:00:00Z");
        assert_eq!(next("5/20 * * * *", after, "UTC"), "2026-04-01T00:05:00Z");
        assert_eq!(next("0 0 1 jan *", after, "UTC"), "2027-01-01T00:00:00Z");
        assert_eq!(next("0 12 * * sun", after, "UTC"), "2026-04-05T12:00:00Z");
        assert_eq!(next("0 0 29 2 *", after, "UTC"), "2028-02-29T00:00:00Z");
        assert_eq!(next("0 0 30 2 *", after, "UTC"), "");
        assert_eq!(
            next("@hourly", "2026-03-31T10:00:00Z", "UTC"),
            "2026-03-31T11:00:00Z"
        );
        assert_eq!(
            next("@every 90s", "2026-03-31T10:00:00Z", "UTC"),
            "2026-03-31T10:01:30Z"
        );
    }

    #[test]
    fn every_schedule_that_parses_has_a_next_time() {
        for (schedule, expected) in [
            // Like upstream, intervals are whole seconds and at least one.
            ("@every 500ms", "10:00:01"),
            ("@every 0", "10:00:01"),
            ("@every -1h", "10:00:01"),
            ("@every 2.9s", "10:00:02"),
            ("@every 1.5m30s", "10:02:00"),
            ("*-5 * * * *", "10:01:00"),
            ("TZ=Europe/Berlin 0 13 * * *", "11:00:00"),
        ] {
            let found = next(schedule, "2026-03-31T10:00:00Z", "UTC");
            assert_eq!(found, format!("2026-03-31T{expected}Z"), "{schedule}");
        }
    }

    #[test]
    fn two_restricted_day_fields_are_alternatives() {
        // The 13th or a Friday.
        assert_eq!(
            next("0 0 13 * fri", "2026-03-31T00:00:00Z", "UTC"),
            "2026-04-03T00:00:00Z"
        );
        assert_eq!(
            next("0 0 13 * *", "2026-03-31T00:00:00Z", "UTC"),
            "2026-04-13T00:00:00Z"
        );
    }

    #[test]
    fn zones_and_their_changes_count() {
        let after = "2026-03-28T12:00:00Z";
        assert_eq!(
            next("30 2 * * *", after, "Europe/Berlin"),
            "2026-03-29T01:30:00Z"
        );
        assert_eq!(
            next("30 4 * * *", after, "Europe/Berlin"),
            "2026-03-29T02:30:00Z"
        );
    }

    #[test]
    fn a_repeated_hour_has_hourly_runs_too() {
        // Three o'clock becomes two o'clock.
        let all = |schedule: &str| {
            let mut at = "2026-10-24T23:50:00Z".to_owned();
            let mut times = Vec::new();
            for _ in 0..4 {
                at = next(schedule, &at, "Europe/Berlin");
                times.push(at["2026-10-".len().."2026-10-25T00:00".len()].to_owned());
            }
            times
        };
        assert_eq!(
            all("0 * * * *"),
            ["25T00:00", "25T01:00", "25T02:00", "25T03:00"]
        );
        assert_eq!(
            all("*/30 * * * *"),
            ["25T00:00", "25T00:30", "25T01:00", "25T01:30"]
        );
        assert_eq!(
            all("30 2 * * *"),
            ["25T00:30", "26T01:30", "27T01:30", "28T01:30"]
        );
    }

    #[test]
    fn wrong_texts_are_refused() {
        for text in [
            "",
            "* * * *",
            "60 * * * *",
            "* * 0 * *",
            "a * * * *",
            "@often",
            "0 12 * * 7",
            "5-3 * * * *",
            "*/0 * * * *",
        ] {
            assert!(Schedule::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_last_time_is_found_too() {
        let schedule = Schedule::parse("0 0 1 * *").unwrap();
        let now: Timestamp = "2026-03-31T10:00:00Z".parse().unwrap();
        let last = |schedule: &Schedule| {
            let known = "2026-01-01T00:10:00Z".parse().unwrap();
            let last = schedule.last_before(known, now, &TimeZone::UTC);
            last.unwrap().to_string()
        };
        assert_eq!(last(&schedule), "2026-03-01T00:00:00Z");
        // An interval keeps its phase.
        let every = Schedule::parse("@every 1h").unwrap();
        assert_eq!(last(&every), "2026-03-31T09:10:00Z");
    }
}
