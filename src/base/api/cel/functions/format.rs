//! `'%s has %d'.format([…])`, with the output of Go's library for the locale `en_US`.

use super::basic::shown;
use crate::cel::eval::{Outcome, error};
use crate::cel::types::Type;
use crate::cel::value::{Key, Value};
use crate::field::go_quote;

/// The maximum precision.
const PRECISION: usize = 100;

enum Piece<'t> {
    Text(&'t str),
    /// The verb, if any, and the precision.
    Clause(Option<char>, usize),
}

/// Parses `%s %d %f %e %x %X %o %b %%`, with a precision for the floating-point verbs.
fn pieces(text: &str) -> Vec<Piece<'_>> {
    let mut all = Vec::new();
    let mut rest = text;
    while let Some(at) = rest.find('%') {
        all.push(Piece::Text(&rest[..at]));
        rest = &rest[at + 1..];
        if rest.starts_with('%') {
            all.push(Piece::Text("%"));
            rest = &rest[1..];
            continue;
        }
        let mut precision = None;
        if let Some(tail) = rest.strip_prefix('.') {
            let digits = tail.bytes().take_while(u8::is_ascii_digit).count();
            precision = tail[..digits].parse::<usize>().ok();
            rest = &tail[digits..];
        }
        let verb = rest.chars().next();
        rest = &rest[verb.map_or(0, char::len_utf8)..];
        all.push(Piece::Clause(verb, precision.unwrap_or(6).min(PRECISION)));
    }
    all.push(Piece::Text(rest));
    all
}

const END: &str = "unexpected end of string";

pub(super) fn format(text: &str, arguments: &[Value]) -> Outcome {
    let mut out = String::new();
    let mut next = 0;
    for piece in pieces(text) {
        let (verb, digits) = match piece {
            Piece::Text(text) => {
                out.push_str(text);
                continue;
            }
            Piece::Clause(verb, digits) => (verb, digits),
        };
        let Some(argument) = arguments.get(next) else {
            return error(format!("index {next} out of range"));
        };
        next += 1;
        let Some(verb) = verb else {
            return error(END);
        };
        match clause(verb, digits, argument) {
            Ok(text) => out.push_str(&text),
            Err(why) => return error(why),
        }
    }
    Ok(Value::from(out))
}

/// Checks a literal format string against the argument types. The error has the index of the offending argument.
pub(in crate::cel) fn check(text: &str, arguments: &[Type]) -> Result<(), (Option<usize>, String)> {
    let clauses = pieces(text).into_iter().filter_map(|piece| match piece {
        Piece::Text(_) => None,
        Piece::Clause(verb, _) => Some(verb),
    });
    let mut seen = 0;
    for (index, verb) in clauses.enumerate() {
        seen += 1;
        let Some(kind) = arguments.get(index) else {
            return Err((None, format!("index {index} out of range")));
        };
        let verb = verb.ok_or((None, END.to_owned()))?;
        // NaN and the infinities may be passed as strings.
        let named = matches!((verb, kind), ('f' | 'e', Type::Text));
        if let Some(example) = example(kind).filter(|_| !named) {
            clause(verb, 0, &example).map_err(|why| (Some(index), why))?;
        }
    }
    match arguments.len() {
        given if given > seen => Err((
            None,
            format!("too many arguments supplied to string.format (expected {seen}, got {given})"),
        )),
        _ => Ok(()),
    }
}

/// A sample value of a type, if the type is known.
fn example(kind: &Type) -> Option<Value> {
    Some(match kind {
        Type::Null => Value::Null,
        Type::Bool => Value::Bool(false),
        Type::Int => Value::Int(0),
        Type::Uint => Value::Uint(0),
        Type::Double => Value::Double(0.0),
        Type::Text => Value::from(""),
        Type::Bytes => Value::Bytes(Vec::new().into()),
        Type::Duration => Value::Duration(0),
        Type::List(_) => Value::list(Vec::new()),
        Type::Map(_) => Value::Map(Default::default()),
        Type::Type => Value::Type("type"),
        Type::Optional(_) => Value::Optional(None),
        _ => return None,
    })
}

fn clause(verb: char, digits: usize, value: &Value) -> Result<String, String> {
    let found = match (verb, value) {
        ('s', value) => string(value),
        ('d', Value::Int(_) | Value::Uint(_)) => shown(value),
        ('f', Value::Double(value)) => Some(fixed(*value, digits)),
        ('e', Value::Double(value)) => Some(scientific(*value, digits)),
        ('x', Value::Int(value)) => Some(signed(*value, |value| format!("{value:x}"))),
        ('X', Value::Int(value)) => Some(signed(*value, |value| format!("{value:X}"))),
        ('o', Value::Int(value)) => Some(signed(*value, |value| format!("{value:o}"))),
        ('b', Value::Int(value)) => Some(signed(*value, |value| format!("{value:b}"))),
        ('x', Value::Uint(value)) => Some(format!("{value:x}")),
        ('X', Value::Uint(value)) => Some(format!("{value:X}")),
        ('o', Value::Uint(value)) => Some(format!("{value:o}")),
        ('b', Value::Uint(value)) => Some(format!("{value:b}")),
        ('b', Value::Bool(value)) => Some(u8::from(*value).to_string()),
        ('x' | 'X', Value::Text(text)) => Some(hex(text.as_bytes(), verb)),
        ('x' | 'X', Value::Bytes(bytes)) => Some(hex(bytes, verb)),
        _ => None,
    };
    found.ok_or_else(|| {
        let wants = match verb {
            's' => "string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, types, durations, and timestamps",
            'd' => "decimal clause can only be used on integers",
            'f' => "fixed-point clause can only be used on doubles",
            'e' => "scientific clause can only be used on doubles",
            'b' => "only integers and bools can be formatted as binary",
            'x' | 'X' => "only integers, byte buffers, and strings can be formatted as hex",
            'o' => "octal clause can only be used on integers",
            _ => {
                return format!(
                    "could not parse formatting clause: unrecognized formatting clause \"{verb}\""
                );
            }
        };
        format!("error during formatting: {wants}, was given {}", value.type_name())
    })
}

fn signed(value: i64, digits: impl Fn(u64) -> String) -> String {
    let sign = if value < 0 { "-" } else { "" };
    format!("{sign}{}", digits(value.unsigned_abs()))
}

fn hex(bytes: &[u8], verb: char) -> String {
    let all: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    if verb == 'X' { all.to_uppercase() } else { all }
}

/// Fixed-point notation with thousands separators.
fn fixed(value: f64, digits: usize) -> String {
    if !value.is_finite() {
        return special(value);
    }
    let text = format!("{:.digits$}", value.abs());
    let (whole, part) = match text.split_once('.') {
        Some((whole, part)) => (whole, format!(".{part}")),
        None => (text.as_str(), String::new()),
    };
    let mut grouped = String::new();
    for (index, digit) in whole.chars().enumerate() {
        if index > 0 && (whole.len() - index) % 3 == 0 {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    let sign = if value.is_sign_negative() { "-" } else { "" };
    format!("{sign}{grouped}{part}")
}

fn special(value: f64) -> String {
    match value {
        value if value.is_nan() => "NaN",
        value if value > 0.0 => "∞",
        _ => "-∞",
    }
    .to_owned()
}

/// `3.140000×10⁰⁰`
fn scientific(value: f64, digits: usize) -> String {
    if !value.is_finite() {
        return special(value);
    }
    let text = format!("{value:.digits$e}");
    let (number, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, exponent) = match exponent.strip_prefix('-') {
        Some(exponent) => ("⁻", exponent),
        None => ("", exponent),
    };
    let raised: String = format!("{exponent:0>2}")
        .bytes()
        .map(|digit| {
            ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'][usize::from(digit - b'0') % 10]
        })
        .collect();
    format!("{number}×10{sign}{raised}")
}

/// Formats a top-level value.
fn string(value: &Value) -> Option<String> {
    Some(match value {
        Value::Null => "null".to_owned(),
        Value::List(_) | Value::Map(_) => inner(value)?,
        Value::Type(name) => (*name).to_owned(),
        Value::Bool(_)
        | Value::Int(_)
        | Value::Uint(_)
        | Value::Double(_)
        | Value::Text(_)
        | Value::Bytes(_)
        | Value::Time(_)
        | Value::Duration(_) => shown(value)?,
        _ => return None,
    })
}

/// Formats a value inside a list or map, in CEL syntax.
fn inner(value: &Value) -> Option<String> {
    Some(match value {
        Value::Text(text) => go_quote(text),
        Value::Bytes(_) => format!("b{}", go_quote(&shown(value)?)),
        Value::Double(value) => format!("{value:.6}"),
        Value::Time(_) => format!("timestamp({})", go_quote(&shown(value)?)),
        Value::Duration(_) => format!("duration({})", go_quote(&shown(value)?)),
        Value::List(items) => {
            let all: Option<Vec<String>> = items.iter().map(inner).collect();
            format!("[{}]", all?.join(", "))
        }
        Value::Map(map) => {
            let pairs = map.iter().map(|(key, value)| {
                let key = match key {
                    Key::Text(text) => go_quote(text),
                    other => other.to_string(),
                };
                Some((key, inner(value)?))
            });
            let mut pairs: Vec<(String, String)> = pairs.collect::<Option<_>>()?;
            pairs.sort();
            let all = pairs.iter().map(|(key, value)| format!("{key}:{value}"));
            format!("{{{}}}", all.collect::<Vec<_>>().join(", "))
        }
        other => string(other)?,
    })
}
