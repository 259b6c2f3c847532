//! The format of `.env`, `env_file` and `label_file`.

use std::path::Path;

use super::Result;
use super::context::Context;
use super::interpolate::{self, Lookup};
use super::node::{Map, NODE_BYTES, Node, Value};
use crate::diagnostic::{Diagnostic, Location};

/// The escapes between double quotes. A `$` is doubled because interpolation follows.
const ESCAPES: [(char, &str); 10] = [
    ('a', "\x07"),
    ('b', "\x08"),
    ('f', "\x0c"),
    ('n', "\n"),
    ('r', "\r"),
    ('t', "\t"),
    ('v', "\x0b"),
    ('\\', "\\"),
    ('"', "\""),
    ('$', "$$"),
];

/// A file of variables.
pub struct VariableFile<'a> {
    pub path: &'a Path,
    pub named_at: Option<&'a Location>,
    /// `format: raw`, in which quotes, `#` and `$` mean nothing in a value.
    pub is_raw: bool,
}

/// What follows a name.
enum Assignment {
    /// Nothing, so the value comes from the environment.
    Inherited,
    Literal(String),
    Template(String),
}

#[derive(Debug, thiserror::Error)]
enum SyntaxError {
    #[error("expected NAME=VALUE, with letters, digits, `_`, `.` and `-` in the name")]
    Name,
    #[error("the closing quote is missing")]
    Quote,
}

impl VariableFile<'_> {
    /// Adds the file's entries. A variable in a value is looked up in `outer` first, then in earlier entries.
    pub fn read_into(&self, context: &mut Context, entries: &mut Map, outer: Lookup) -> Result<()> {
        let (text, mut location) = context.read(self.path, self.named_at)?;
        let mut rest = text.as_str();
        let mut counted = 0;
        while skip_comments(&mut rest) {
            let offset = text.len() - rest.len();
            location.line += text[counted..offset].matches('\n').count();
            counted = offset;

            let parsed = if self.is_raw {
                raw_statement(&mut rest)
            } else {
                statement(&mut rest)
            };
            let (name, assignment) = parsed.map_err(|error| Diagnostic::at(&location, error))?;
            let mut node = Node::new(Value::Null, location.clone());
            match assignment {
                Assignment::Inherited => {
                    node.value = outer(name).map_or(Value::Null, Value::Text);
                    node.has_variable = true;
                    context.variables.insert(name.to_owned());
                }
                Assignment::Literal(value) => node.value = value.into(),
                Assignment::Template(value) => {
                    node.value = value.into();
                    let earlier = |name: &str| Some(entries.get(name)?.as_text()?.to_owned());
                    interpolate::string(context, &mut node, &|name| {
                        outer(name).or_else(|| earlier(name))
                    })?;
                }
            }

            context.charge(NODE_BYTES + node.size(), &location)?;
            if !node.is_null() && !name.is_empty() {
                entries.insert(name.to_owned(), node);
            }
        }
        Ok(())
    }
}

/// Moves to the next statement, and returns whether there is one.
fn skip_comments(rest: &mut &str) -> bool {
    loop {
        *rest = rest.trim_start();
        if !rest.starts_with('#') {
            return !rest.is_empty();
        }
        take_line(rest);
    }
}

fn take_line<'a>(rest: &mut &'a str) -> &'a str {
    let (line, after) = rest.split_once('\n').unwrap_or((rest, ""));
    *rest = after;
    line
}

fn raw_statement<'a>(rest: &mut &'a str) -> Result<(&'a str, Assignment), SyntaxError> {
    let line = take_line(rest);
    let (name, assignment) = match line.split_once('=') {
        Some((name, value)) => (name, Assignment::Literal(value.to_owned())),
        None => (line, Assignment::Inherited),
    };
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err(SyntaxError::Name);
    }
    Ok((name, assignment))
}

fn statement<'a>(rest: &mut &'a str) -> Result<(&'a str, Assignment), SyntaxError> {
    let exported = rest
        .strip_prefix("export")
        .filter(|after| after.starts_with([' ', '\t']));
    let text = exported.unwrap_or(rest);
    let (name, after_name) = text.split_at(text.find(['=', ':', '\n']).unwrap_or(text.len()));
    let name = name.trim();
    if !name
        .chars()
        .all(|character| character.is_alphanumeric() || "_.-[]".contains(character))
    {
        return Err(SyntaxError::Name);
    }
    let Some(value) = after_name.strip_prefix(['=', ':']) else {
        *rest = after_name;
        return Ok((name, Assignment::Inherited));
    };

    *rest =
        value.trim_start_matches(|character: char| character.is_whitespace() && character != '\n');
    let assignment = match rest.chars().next() {
        Some('\'') => Assignment::Literal(take_quoted(rest, '\'')?.replace("\\'", "'")),
        Some('"') => Assignment::Template(unescape(take_quoted(rest, '"')?)),
        _ => {
            let line = take_line(rest);
            let value = line.split_once(" #").map_or(line, |(value, _)| value);
            Assignment::Template(value.trim_end().to_owned())
        }
    };
    Ok((name, assignment))
}

/// Takes a quoted value, which may span lines, and returns what is between the quotes.
fn take_quoted<'a>(rest: &mut &'a str, quote: char) -> Result<&'a str, SyntaxError> {
    let mut is_escaped = false;
    let closes = |character: char| {
        let is_end = character == quote && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_end
    };
    let (value, after) = rest[1..].split_once(closes).ok_or(SyntaxError::Quote)?;
    *rest = after;
    Ok(value)
}

fn unescape(mut text: &str) -> String {
    let mut output = String::new();
    while let Some((literal, rest)) = text.split_once('\\') {
        output.push_str(literal);
        let octal = rest.get(..4).filter(|digits| digits.starts_with('0'));
        if let Some((_, replacement)) = ESCAPES.iter().find(|(letter, _)| rest.starts_with(*letter))
        {
            output.push_str(replacement);
            text = &rest[1..];
        } else if let Some(code) = octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            output.push(code.into());
            text = &rest[4..];
        } else {
            output.push('\\');
            text = rest;
        }
    }
    output + text
}
