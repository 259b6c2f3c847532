//! Validation of string formats.

use std::net::Ipv6Addr;

use base64::Engine as _;

use super::pattern;
use crate::{names, time};

/// The supported string formats; others are ignored with a warning.
pub const STRING: &[&str] = &[
    "bsonobjectid",
    "uri",
    "email",
    "hostname",
    "ipv4",
    "ipv6",
    "cidr",
    "mac",
    "uuid",
    "uuid3",
    "uuid4",
    "uuid5",
    "isbn",
    "isbn10",
    "isbn13",
    "creditcard",
    "ssn",
    "hexcolor",
    "rgbcolor",
    "byte",
    "password",
    "date",
    "duration",
    "datetime",
    "date-time",
    "k8s-short-name",
    "k8s-long-name",
];

/// Whether `format` is validated for this type.
pub fn is_known(kind: &str, format: &str) -> bool {
    match kind {
        "integer" => matches!(format, "int32" | "int64"),
        "number" => matches!(format, "float" | "double"),
        "" | "string" => STRING.contains(&format),
        _ => false,
    }
}

/// Whether `text` matches the format; unsupported formats match everything.
pub fn fits(format: &str, text: &str) -> bool {
    match format {
        "byte" => base64::engine::general_purpose::STANDARD
            .decode(text)
            .is_ok(),
        "date" => text.parse::<jiff::civil::Date>().is_ok() && text.len() == 10,
        "date-time" | "datetime" => time::parse(text).is_some(),
        "duration" => is_duration(text),
        "ipv4" => names::parse_legacy_ip(text).is_some_and(|ip| ip.is_ipv4()),
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "cidr" => is_network(text),
        "mac" => is_mac(text),
        "uri" => is_request_uri(text),
        "email" => is_email(text),
        "hostname" => is_hostname(text),
        "isbn" => is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10(text),
        "isbn13" => is_isbn13(text),
        "creditcard" => is_card(text),
        "bsonobjectid" => text.len() == 24 && text.bytes().all(|byte| byte.is_ascii_hexdigit()),
        "k8s-short-name" => names::dns1123_label(text).is_empty(),
        "k8s-long-name" => names::dns1123_subdomain(text).is_empty(),
        _ => PATTERNS
            .iter()
            .find(|row| row.0 == format)
            .is_none_or(|row| is_like(row.1, text)),
    }
}

/// Formats that are defined by a regular expression alone.
const PATTERNS: &[(&str, &str)] = &[
    ("uuid", "(?i)^[0-9a-f]{8}-?([0-9a-f]{4}-?){3}[0-9a-f]{12}$"),
    (
        "uuid3",
        "(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?3[0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}$",
    ),
    (
        "uuid4",
        "(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?4[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$",
    ),
    (
        "uuid5",
        "(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?5[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$",
    ),
    ("hexcolor", "^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$"),
    ("ssn", "^([0-9]{3}[- ][0-9]{2}[- ][0-9]{4})$"),
    (
        "rgbcolor",
        "^rgb\\([ \\t]*BYTE[ \\t]*,[ \\t]*BYTE[ \\t]*,[ \\t]*BYTE[ \\t]*\\)$",
    ),
];
const BYTE: &str = "(0|[1-9][0-9]?|1[0-9][0-9]?|2[0-4][0-9]|25[0-5])";

fn is_like(pattern: &str, text: &str) -> bool {
    pattern::matches(&pattern.replace("BYTE", BYTE), text) == Some(true)
}

/// A valid request URI: an absolute URI or an absolute path.
fn is_request_uri(text: &str) -> bool {
    let scheme_end = text.find(|c: char| !c.is_ascii_alphanumeric() && !"+-.".contains(c));
    let has_scheme = text.starts_with(|c: char| c.is_ascii_alphabetic())
        && scheme_end.is_some_and(|end| text[end..].starts_with(':'));
    let printable = !text.contains(|c: char| c.is_ascii_control());
    printable && (has_scheme || text.starts_with('/') || text == "*")
}

/// `user@host`, optionally in angle brackets after a display name.
fn is_email(text: &str) -> bool {
    let text = text.trim();
    let address = match text
        .strip_suffix('>')
        .and_then(|text| text.rsplit_once('<'))
    {
        Some((_, address)) => address,
        None => text,
    };
    let dotted = |part: &str| {
        let special = |c: char| c.is_ascii_control() || " ()<>[]:;@\\,\"".contains(c);
        part.split('.')
            .all(|atom| !atom.is_empty() && !atom.contains(special))
    };
    address
        .rsplit_once('@')
        .is_some_and(|(user, host)| dotted(user) && dotted(host))
}

/// One label, or several of which the last has only letters. A single label may have one dash, after its first letter.
fn is_hostname(text: &str) -> bool {
    let plain: String = text
        .chars()
        .map(|c| {
            if c.is_ascii() || !c.is_alphabetic() {
                c
            } else {
                'a'
            }
        })
        .collect();
    let single = "^[a-zA-Z0-9](-?[a-zA-Z0-9]{0,62})?$";
    let several = "^([a-zA-Z0-9]([a-zA-Z0-9-]{0,61}[a-zA-Z0-9])?\\.)+[a-zA-Z]{2,63}$";
    let fits = is_like(single, &plain) || is_like(several, &plain);
    fits && text.len() <= 255 && text.split('.').all(|label| label.len() <= 63)
}

fn digits(text: &str, ignored: impl Fn(char) -> bool) -> Option<Vec<u32>> {
    let kept = text.chars().filter(|c| !ignored(*c));
    kept.map(|c| c.to_digit(10)).collect()
}

fn is_spacing(c: char) -> bool {
    c == '-' || c.is_ascii_whitespace()
}

fn is_isbn10(text: &str) -> bool {
    let (text, last) = match text.trim_end_matches(is_spacing).strip_suffix('X') {
        Some(rest) => (rest, Some(10)),
        None => (text, None),
    };
    let Some(mut all) = digits(text, is_spacing) else {
        return false;
    };
    all.extend(last);
    let sum: u32 = (1..).zip(&all).map(|(weight, digit)| weight * digit).sum();
    all.len() == 10 && sum.is_multiple_of(11)
}

fn is_isbn13(text: &str) -> bool {
    digits(text, is_spacing).is_some_and(|all| {
        let weights = [1, 3].into_iter().cycle();
        let sum: u32 = all.iter().zip(weights).map(|(digit, by)| digit * by).sum();
        all.len() == 13 && sum.is_multiple_of(10)
    })
}

fn is_card(text: &str) -> bool {
    const ISSUERS: &str = "^(4[0-9]{12}([0-9]{3})?|5[1-5][0-9]{14}|6(011|5[0-9][0-9])[0-9]{12}|3[47][0-9]{13}|3(0[0-5]|[68][0-9])[0-9]{11}|(2131|1800|35[0-9]{3})[0-9]{11})$";
    let number: String = text.chars().filter(char::is_ascii_digit).collect();
    let Some(all) = digits(&number, |_| false) else {
        return false;
    };
    let weights = [1, 2].into_iter().cycle();
    let sum: u32 = all
        .iter()
        .rev()
        .zip(weights)
        .map(|(digit, by)| (digit * by) / 10 + (digit * by) % 10)
        .sum();
    is_like(ISSUERS, &number) && sum.is_multiple_of(10)
}

fn is_network(text: &str) -> bool {
    let Some((address, bits)) = text.split_once('/') else {
        return false;
    };
    let most = match address.parse() {
        Ok(std::net::IpAddr::V4(_)) => 32,
        Ok(std::net::IpAddr::V6(_)) => 128,
        Err(_) => return false,
    };
    bits.parse::<u8>().is_ok_and(|bits| bits <= most)
}

fn is_mac(text: &str) -> bool {
    let parts: Vec<&str> = text.split([':', '-']).collect();
    matches!(parts.len(), 6 | 8)
        && parts
            .iter()
            .all(|part| part.len() == 2 && u8::from_str_radix(part, 16).is_ok())
}

/// Go's durations (`1h30m`, `-1.5s`), and the longer unit names that the format allows.
fn is_duration(text: &str) -> bool {
    use sampan_duration::{Error, Syntax, parse_nanos};
    // The format checks syntax only.
    matches!(
        parse_nanos(text, Syntax::Extended),
        Ok(_) | Err(Error::OutOfRange(_))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats() {
        for (format, good, bad) in [
            ("byte", "YQ==", "!!!"),
            ("date", "2024-02-29", "2024-02-30"),
            ("date-time", "2024-02-29T00:00:00Z", "2024-02-29"),
            ("duration", "1h30m", "1x"),
            ("ipv4", "1.2.3.4", "1.2.3"),
            ("cidr", "10.0.0.0/8", "10.0.0.0/33"),
            ("mac", "00:11:22:33:44:55", "00:11"),
            ("hostname", "a.example", "a.b"),
            ("hostname", "a-b", "a-b-c"),
            ("email", "x@y", "x"),
            ("uri", "/a", "a"),
            ("isbn", "978-0-321-75104-1", "978-0-321-75104-2"),
            ("isbn10", "0-8044-2957-X", "0-8044-2957-1"),
            ("creditcard", "4111 1111 1111 1111", "4111 1111 1111 1112"),
            ("ssn", "111-22-3333", "111223333"),
            ("rgbcolor", "rgb(1, 2,255)", "rgb(1,2,256)"),
            ("hexcolor", "#fff", "#ffff"),
            (
                "uuid4",
                "123e4567-e89b-42d3-a456-426614174000",
                "123e4567-e89b-12d3-a456-426614174000",
            ),
        ] {
            assert!(fits(format, good) && !fits(format, bad), "{format}");
        }
    }
}
