//! Sizes and durations as people type them, for all of Sampan's own options. Upstream's arguments keep upstream's syntax.

use std::time::Duration;

use sampan_util::duration::{self, Syntax};

const PREFIXES: [char; 5] = ['k', 'm', 'g', 't', 'p'];
const MAX_BYTES: f64 = 1e18;

/// The bytes of a positive size. `20G` and `20 GB` are decimal, `20Gi` and `20GiB` binary, and a bare number is bytes.
pub fn size(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let text = text.strip_suffix('b').unwrap_or(&text);
    let (prefixed, base) = text
        .strip_suffix('i')
        .map_or((text, 1000_f64), |rest| (rest, 1024.0));
    let mut prefixes = PREFIXES.into_iter().zip(1..);
    let (number, power) = prefixes
        .find_map(|(prefix, power)| Some((prefixed.strip_suffix(prefix)?, power)))
        .unwrap_or((text, 0));

    let bytes = number.trim_end().parse::<f64>().ok()? * base.powi(power);
    (1.0..MAX_BYTES)
        .contains(&bytes)
        .then(|| bytes.round() as u64)
}

/// A duration such as `90s`, `1h30m`, `7d` or `2 Weeks`.
pub fn duration(text: &str) -> Option<Duration> {
    // Some programs write months as `M`, and others minutes.
    if text
        .split(|letter: char| !letter.is_alphabetic())
        .any(|unit| unit == "M")
    {
        return None;
    }
    duration::parse(&text.trim().to_ascii_lowercase(), Syntax::Extended).ok()
}

/// A number of `unit`s, typed as that number or as a duration. `None` if a remainder would be dropped.
pub fn count_of(unit: Duration, text: &str) -> Option<u32> {
    if let Ok(count) = text.trim().parse() {
        return Some(count);
    }
    let count = u32::try_from(duration(text)?.as_nanos().checked_div(unit.as_nanos())?).ok()?;
    (unit.checked_mul(count) == duration(text)).then_some(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_whole_or_refused() {
        for (texts, bytes) in [
            (
                "20G|20GB|20 gb|2e10|20000000000|20000m",
                Some(20_000_000_000),
            ),
            ("20Gi|20GiB| 20gib |20480Mi", Some(20 << 30)),
            ("1TB|0.001P", Some(1_000_000_000_000)),
            ("|0|GB|20i|20GBit|1,5GB|1GB 500MB|-1G|infG|nan|9999PB", None),
        ] {
            for text in texts.split('|') {
                assert_eq!(size(text), bytes, "{text}");
            }
        }
    }

    #[test]
    fn durations_are_read_whole_or_refused() {
        for (texts, days) in [
            ("14|14d|2 Weeks|336H| 1w 7 days|20160m", Some(14)),
            ("36h|20160M|14d5|-14d|", None),
        ] {
            for text in texts.split('|') {
                assert_eq!(count_of(Duration::from_hours(24), text), days, "{text}");
            }
        }
    }
}
