//! Parses cron expressions. The error messages are upstream's.

use jiff::SignedDuration;
use jiff::tz::TimeZone;
use sampan_duration::Syntax;

use super::{Fields, Schedule};

/// Bounds and names of a field.
struct Field {
    low: u32,
    high: u32,
    names: &'static [&'static str],
}

const MONTHS: &[&str] = &[
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const DAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

const FIELDS: [Field; 5] = [
    Field {
        low: 0,
        high: 59,
        names: &[],
    },
    Field {
        low: 0,
        high: 23,
        names: &[],
    },
    Field {
        low: 1,
        high: 31,
        names: &[],
    },
    Field {
        low: 1,
        high: 12,
        names: MONTHS,
    },
    Field {
        low: 0,
        high: 6,
        names: DAYS,
    },
];

pub(super) fn schedule(mut text: &str) -> Result<Schedule, String> {
    let mut zone = None;
    if text.starts_with("TZ=") || text.starts_with("CRON_TZ=") {
        let (prefix, rest) = text
            .split_once(' ')
            .ok_or_else(|| format!("provided bad location {text}: unknown time zone"))?;
        let name = prefix.split_once('=').map_or("", |(_, name)| name);
        let unknown = |_| format!("provided bad location {name}: unknown time zone {name}");
        zone = Some(TimeZone::get(name).map_err(unknown)?);
        text = rest.trim();
    }
    if let Some(interval) = text.strip_prefix("@every ") {
        let nanos = sampan_duration::parse_nanos(interval, Syntax::Go)
            .map_err(|error| format!("failed to parse duration {text}: {error}"))?;
        let seconds = SignedDuration::from_nanos(nanos).as_secs().max(1);
        return Ok(Schedule::Every(SignedDuration::from_secs(seconds)));
    }
    let text = match text {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        _ if text.starts_with('@') => return Err(format!("unrecognized descriptor: {text}")),
        _ => text,
    };
    let words: Vec<&str> = text.split_whitespace().collect();
    if words.len() != FIELDS.len() {
        return Err(format!(
            "expected exactly 5 fields, found {}: [{}]",
            words.len(),
            words.join(" ")
        ));
    }
    let mut sets = [Values::default(); 5];
    for ((word, field), set) in words.iter().zip(&FIELDS).zip(&mut sets) {
        for range in word.split(',') {
            let values = parse_range(range, field)?;
            set.bits |= values.bits;
            set.is_star |= values.is_star;
        }
    }
    let [minutes, hours, days, months, weekdays] = sets;
    Ok(Schedule::Fields(Fields {
        minutes: minutes.bits,
        hours: hours.bits,
        days: days.bits,
        months: months.bits,
        weekdays: weekdays.bits,
        any_day: days.is_star,
        any_weekday: weekdays.is_star,
        zone,
    }))
}

/// The values that a field matches.
#[derive(Clone, Copy, Default)]
struct Values {
    bits: u64,
    is_star: bool,
}

fn number(text: &str, field: &Field) -> Result<u32, String> {
    let lower = text.to_ascii_lowercase();
    if let Some(index) = field.names.iter().position(|name| *name == lower) {
        return Ok(index as u32 + field.low);
    }
    plain(text)
}

fn plain(text: &str) -> Result<u32, String> {
    match text.parse::<i64>() {
        Ok(number) if number < 0 => Err(format!("negative number ({number}) not allowed: {text}")),
        Ok(number) => u32::try_from(number)
            .map_err(|_| format!("failed to parse int from {text}: value out of range")),
        Err(_) => Err(format!(
            "failed to parse int from {text}: strconv.Atoi: parsing {text:?}: invalid syntax"
        )),
    }
}

fn parse_range(range: &str, field: &Field) -> Result<Values, String> {
    let parts: Vec<&str> = range.split('/').collect();
    let bounds: Vec<&str> = parts[0].split('-').collect();
    let single = bounds.len() == 1;
    let is_star = matches!(bounds[0], "*" | "?");
    let (low, mut high) = if is_star {
        (field.low, field.high)
    } else {
        let low = number(bounds[0], field)?;
        match bounds.len() {
            1 => (low, low),
            2 => (low, number(bounds[1], field)?),
            _ => return Err(format!("too many hyphens: {range}")),
        }
    };
    let step = match parts.len() {
        1 => 1,
        2 => {
            let step = plain(parts[1])?;
            if single {
                high = field.high;
            }
            step
        }
        _ => return Err(format!("too many slashes: {range}")),
    };
    if low < field.low {
        return Err(format!(
            "beginning of range ({low}) below minimum ({}): {range}",
            field.low
        ));
    }
    if high > field.high {
        return Err(format!(
            "end of range ({high}) above maximum ({}): {range}",
            field.high
        ));
    }
    if low > high {
        return Err(format!(
            "beginning of range ({low}) beyond end of range ({high}): {range}"
        ));
    }
    if step == 0 {
        return Err(format!(
            "step of range should be a positive number: {range}"
        ));
    }
    let values = (low..=high).step_by(step as usize);
    Ok(Values {
        bits: values.fold(0, |bits, value| bits | (1 << value)),
        is_star: is_star && step == 1,
    })
}

#[cfg(test)]
mod tests {
    fn check(text: &str) -> Result<(), String> {
        super::schedule(text).map(drop)
    }

    #[test]
    fn schedules() {
        for good in [
            "*/5 * * * *",
            "@every 1h30m",
            "0 0 1-5/2 jan,feb mon-fri",
            "@daily",
        ] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        assert_eq!(
            check("61 * * * *"),
            Err("end of range (61) above maximum (59): 61".to_owned())
        );
        assert_eq!(
            check("* * *"),
            Err("expected exactly 5 fields, found 3: [* * *]".to_owned())
        );
        assert!(check("@fortnightly").is_err());
        assert!(check("@every soon").is_err());
    }
}
