//! Reads user-written configuration and tracks which fields were read, so that none is silently
//! ignored.

use std::cell::RefCell;
use std::collections::HashSet;
use std::time::Duration;

use sampan_util::duration::{self, Syntax};
use sampan_util::encoding;
use serde_json::Value;

use crate::problem::Problem;
use crate::ranges::Ranges;

const MAX_DURATION: Duration = Duration::from_secs(7 * 24 * 3600);

pub(crate) struct Document<'a> {
    root: &'a Value,
    /// The addresses of the values that have been read.
    read: RefCell<HashSet<usize>>,
}

fn address(value: &Value) -> usize {
    std::ptr::from_ref(value).addr()
}

impl<'a> Document<'a> {
    pub(crate) fn new(root: &'a Value) -> Self {
        let read = RefCell::default();
        Self { root, read }
    }

    pub(crate) fn root(&self) -> Field<'_> {
        Field {
            value: self.root,
            name: "",
            read: &self.read,
        }
    }
}

/// A value that may be absent. Scalars may be written as strings, and lists as strings with commas.
#[derive(Clone, Copy)]
pub(crate) struct Field<'a> {
    pub(crate) value: &'a Value,
    pub(crate) name: &'a str,
    read: &'a RefCell<HashSet<usize>>,
}

impl<'a> Field<'a> {
    /// A member, in any letter case.
    pub(crate) fn get(self, name: &'a str) -> Self {
        let absent = Self {
            value: &Value::Null,
            name,
            ..self
        };
        let found = self
            .members()
            .find(|one| one.name.eq_ignore_ascii_case(name));
        found.unwrap_or(absent)
    }

    /// A member's member, and so on: `a.b.c`.
    pub(crate) fn at(self, path: &'a str) -> Self {
        path.split('.').fold(self, Self::get)
    }

    pub(crate) fn members(self) -> impl Iterator<Item = Self> {
        let members = self.value.as_object().into_iter().flatten();
        members.map(move |(name, value)| Self {
            value,
            name,
            ..self
        })
    }

    pub(crate) fn items(self) -> impl Iterator<Item = Self> {
        let items = self.value.as_array().into_iter().flatten();
        items.map(move |value| Self { value, ..self })
    }

    pub(crate) fn exists(self) -> bool {
        !self.value.is_null()
    }

    /// Counts this and all that is in it as read.
    pub(crate) fn accept(self) -> Self {
        self.read.borrow_mut().insert(address(self.value));
        self
    }

    /// The paths and values below this one that are not empty and have not been read.
    pub(crate) fn unread(self) -> Vec<(String, &'a Value)> {
        let is_empty = matches!(self.value, Value::Null) || self.value == "";
        if is_empty || self.read.borrow().contains(&address(self.value)) {
            return Vec::new();
        }
        let below = |member: Self| {
            member.unread().into_iter().map(move |(path, value)| {
                let dot = if path.is_empty() { "" } else { "." };
                (format!("{}{dot}{path}", member.name), value)
            })
        };
        match self.value {
            Value::Object(_) => self.members().flat_map(below).collect(),
            Value::Array(_) => self.items().flat_map(Self::unread).collect(),
            leaf => vec![(String::new(), leaf)],
        }
    }

    pub(crate) fn invalid(self, expected: &'static str) -> Problem {
        let field = match self.name.contains('/') {
            true => format!("annotation {}", self.name),
            false => self.name.to_owned(),
        };
        let text = self
            .value
            .as_str()
            .map_or_else(|| self.value.to_string(), str::to_owned);
        Problem::invalid(field, if self.exists() { &text } else { "" }, expected)
    }

    /// `None` if it is absent.
    pub(crate) fn parse<T>(
        self,
        expected: &'static str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, Problem> {
        let parsed = match self.accept().value {
            Value::Null => return Ok(None),
            Value::String(text) => parse(encoding::without_bom(text).trim()),
            Value::Bool(_) | Value::Number(_) => parse(&self.value.to_string()),
            Value::Array(_) | Value::Object(_) => None,
        };
        parsed.map(Some).ok_or_else(|| self.invalid(expected))
    }

    /// `None` if it is absent or empty.
    pub(crate) fn text(self) -> Result<Option<String>, Problem> {
        let one_line = |text: &str| (!text.contains(char::is_control)).then(|| text.to_owned());
        Ok(self
            .parse("one line of text", one_line)?
            .filter(|text| !text.is_empty()))
    }

    pub(crate) fn required(self) -> Result<String, Problem> {
        self.text()?.ok_or_else(|| self.invalid("a value"))
    }

    pub(crate) fn switch(self) -> Result<Option<bool>, Problem> {
        self.parse("true or false", |text| {
            text.to_ascii_lowercase().parse().ok()
        })
    }

    pub(crate) fn is_on(self) -> Result<bool, Problem> {
        Ok(self.switch()?.unwrap_or(false))
    }

    pub(crate) fn number<T: std::str::FromStr>(self) -> Result<Option<T>, Problem> {
        self.parse("a whole number in range", |text| text.parse().ok())
    }

    pub(crate) fn duration(self) -> Result<Option<Duration>, Problem> {
        self.parse(
            "seconds, or a duration such as 10m, of at most 7 days",
            |text| {
                let seconds = text.parse().ok().map(Duration::from_secs);
                let time = seconds.or_else(|| duration::parse(text, Syntax::Go).ok());
                time.filter(|time| *time <= MAX_DURATION)
            },
        )
    }

    pub(crate) fn list(self) -> Result<Vec<String>, Problem> {
        if self.accept().value.is_array() {
            return self
                .items()
                .filter_map(|item| item.text().transpose())
                .collect();
        }
        let split = |text: &str| {
            let items = text
                .split([',', '\n'])
                .map(str::trim)
                .filter(|item| !item.is_empty());
            items
                .map(|item| (!item.contains(char::is_control)).then(|| item.to_owned()))
                .collect()
        };
        Ok(self.parse("a list", split)?.unwrap_or_default())
    }

    pub(crate) fn each<T>(
        self,
        expected: &'static str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, Problem> {
        let list = self.list()?;
        let invalid = |item: &String| {
            Field {
                value: &item.as_str().into(),
                ..self
            }
            .invalid(expected)
        };
        list.iter()
            .map(|item| parse(item).ok_or_else(|| invalid(item)))
            .collect()
    }

    pub(crate) fn ranges(self) -> Result<Ranges, Problem> {
        self.each("IP addresses or CIDRs", Ranges::parse_one)
            .map(Ranges)
    }

    pub(crate) fn header_name(self) -> Result<Option<String>, Problem> {
        Ok(self.header_names()?.pop())
    }

    pub(crate) fn header_names(self) -> Result<Vec<String>, Problem> {
        self.each("names of end-to-end headers", |name| {
            is_header_name(name).then(|| name.to_owned())
        })
    }
}

/// Whether a filter may set this header. Those of the connection and the framing are the proxy's alone.
pub(crate) fn is_header_name(name: &str) -> bool {
    let parsed = name.parse::<http::HeaderName>();
    parsed.is_ok_and(|parsed| parsed != "content-length" && parsed != "host")
        && !crate::wire::is_hop_by_hop(name.as_bytes())
}

/// Whether an object can have this name. It goes into RBAC rules, where an empty one would match every list request.
pub(crate) fn is_name(value: &str) -> bool {
    let legal = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '.';
    (1..=253).contains(&value.len()) && value.chars().all(legal)
}
