//! Durations as Go writes them.

/// Nanoseconds of a unit.
fn unit_of(name: &str) -> Option<f64> {
    Some(match name {
        "ns" => 1.0,
        "us" | "\u{b5}s" | "\u{3bc}s" => 1e3,
        "ms" => 1e6,
        "s" => 1e9,
        "m" => 60e9,
        "h" => 3600e9,
        _ => return None,
    })
}

/// Nanoseconds of a duration as Go writes it: `1h2m3.5s`, `-2s`, `0`.
pub fn parse(text: &str) -> Result<i64, String> {
    let invalid = || format!("time: invalid duration {}", quoted(text));
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    if unsigned == "0" {
        return Ok(0);
    }
    if unsigned.is_empty() {
        return Err(invalid());
    }
    let (mut rest, mut sum) = (unsigned, 0.0);
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.');
        let (number, tail) = rest.split_at(end.unwrap_or(rest.len()));
        let is_number = number.bytes().any(|byte| byte.is_ascii_digit());
        if !is_number || number.matches('.').count() > 1 {
            return Err(invalid());
        }
        let end = tail.find(|c: char| c.is_ascii_digit() || c == '.');
        let (name, tail) = tail.split_at(end.unwrap_or(tail.len()));
        if name.is_empty() {
            return Err(format!("time: missing unit in duration {}", quoted(text)));
        }
        let unit = unit_of(name).ok_or_else(|| {
            let (name, text) = (quoted(name), quoted(text));
            format!("time: unknown unit {name} in duration {text}")
        })?;
        sum += number.parse::<f64>().map_err(|_| invalid())? * unit;
        rest = tail;
    }
    // More than 292 years are more than Go can say.
    if sum >= i64::MAX as f64 {
        return Err(invalid());
    }
    Ok(if text.starts_with('-') {
        -(sum as i64)
    } else {
        sum as i64
    })
}

/// As Go's parser quotes what it was given: bytes that are no printable ASCII in hexadecimal.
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
