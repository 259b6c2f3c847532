//! Numbers, booleans, sizes and durations, as Compose reads and prints them.

use std::time::Duration;

use super::node::Value;

/// The value of an unquoted scalar: `0755` is 493, `1.10` is 1.1, and `yes` is a string.
pub fn resolve(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => Value::Bool(true),
        "false" | "False" | "FALSE" => Value::Bool(false),
        _ => number(text)
            .or_else(|| timestamp(text))
            .unwrap_or_else(|| text.into()),
    }
}

fn number(text: &str) -> Option<Value> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }
    let text = text.replace('_', "").to_ascii_lowercase();
    let (sign, unsigned) = text.split_at(usize::from(text.starts_with(['+', '-'])));
    let radixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
    let (digits, radix) = radixes
        .into_iter()
        .find_map(|(prefix, radix)| Some((unsigned.strip_prefix(prefix)?, radix)))?;

    if let Ok(integer) = i64::from_str_radix(&format!("{sign}0{digits}"), radix)
        && (!digits.is_empty() || unsigned == "0")
    {
        return Some(Value::Int(integer));
    }
    match u64::from_str_radix(&format!("0{sign}{digits}"), radix) {
        Ok(large) if large > 0 => Some(large.to_string().into()),
        _ => float(&text).map(Value::Float),
    }
}

/// An unquoted date or UTC time, in the format in which it reaches a container under Compose.
fn timestamp(text: &str) -> Option<Value> {
    let layout = text.replace(|character: char| character.is_ascii_digit(), "0");
    let time = match layout.strip_prefix("0000-00-00")? {
        "" => "00:00:00",
        "T00:00:00Z" | " 00:00:00" => &text[11..19],
        _ => return None,
    };
    let is_date = ("01"..="12").contains(&&text[5..7]) && ("01"..="31").contains(&&text[8..10]);
    is_date.then(|| format!("{} {time} +0000 UTC", &text[..10]).into())
}

/// A scalar as a string.
pub fn to_text(value: &Value) -> Option<String> {
    match value {
        Value::Text(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Int(integer) => Some(integer.to_string()),
        Value::Float(number) => {
            let scientific = format!("{number:e}");
            let (mantissa, exponent) = scientific.split_once('e')?;
            Some(match exponent.parse::<i32>().ok()? {
                -4..6 => number.to_string(),
                exponent => format!("{mantissa}e{exponent:+03}"),
            })
        }
        _ => None,
    }
}

pub fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "y" | "yes" | "on" => Some(true),
        "false" | "n" | "no" | "off" => Some(false),
        _ => None,
    }
}

pub fn float(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Parses a size such as `1.5g`, `64 MB` or `-1`. Every unit is a power of 1024.
pub fn bytes(text: &str) -> Option<i64> {
    if let Ok(bytes) = text.parse() {
        return Some(bytes);
    }
    let text = text.to_ascii_lowercase();
    let number = text.trim_end_matches(char::is_alphabetic);
    let power = match text[number.len()..].split_at_checked(1) {
        _ if number.len() == text.len() => 0,
        Some(("b", "")) => 0,
        Some((prefix, "" | "b" | "ib")) => "kmgtp".find(prefix)? + 1,
        _ => return None,
    };
    let bytes = float(number.trim_end())? * (1u64 << (10 * power)) as f64;
    (0.0..i64::MAX as f64)
        .contains(&bytes)
        .then_some(bytes as i64)
}

/// Parses a duration into nanoseconds.
pub fn duration(text: &str) -> Option<i64> {
    let nanos = sampan_duration::parse_nanos(text, sampan_duration::Syntax::Extended).ok()?;
    (nanos >= 0).then_some(nanos)
}

/// Prints nanoseconds as Go does: `500ms`, `1m30s`.
pub fn format_duration(nanos: u64) -> String {
    const MINUTE: u64 = 60_000_000_000;
    let minutes = nanos / MINUTE;
    let seconds = (nanos % MINUTE) as f64 / 1e9;
    match minutes {
        0 if nanos == 0 => "0s".to_owned(),
        0 => format!("{:?}", Duration::from_nanos(nanos)),
        1..60 => format!("{minutes}m{seconds}s"),
        _ => format!("{}h{}m{seconds}s", minutes / 60, minutes % 60),
    }
}
