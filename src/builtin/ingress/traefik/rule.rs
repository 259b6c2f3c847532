//! Traefik's rule language: matchers joined by `&&`, `||`, `!` and parentheses. What only version 2 accepts is read too.

use crate::compile::Compiler;
use crate::matcher::{Matcher, Text};
use crate::path::normalize;
use crate::problem::Problem;
use crate::ranges::Ranges;

const MAX_RULE_BYTES: usize = 16 << 10;
const MAX_DEPTH: usize = 32;
const EXPECTED: &str = "a rule of at most 16 KiB with Host, HostRegexp, Path, PathPrefix, PathRegexp, Header, HeaderRegexp, Method, Query, QueryRegexp or ClientIP";
const EXPECTED_OF_STREAMS: &str = "a rule of at most 16 KiB with HostSNI or ClientIP";

pub(crate) fn parse(
    text: &str,
    is_v2: bool,
    compiler: &mut Compiler<'_>,
) -> Result<Matcher, Problem> {
    parse_as(text, is_v2, false, compiler)
}

/// The rule of a TCP route.
pub(crate) fn parse_stream(text: &str, compiler: &mut Compiler<'_>) -> Result<Matcher, Problem> {
    parse_as(text, false, true, compiler)
}

fn parse_as(
    text: &str,
    is_v2: bool,
    is_stream: bool,
    compiler: &mut Compiler<'_>,
) -> Result<Matcher, Problem> {
    let mut parser = Parser {
        rest: text,
        is_v2,
        is_stream,
        compiler,
        problem: None,
    };
    let matcher = (text.len() <= MAX_RULE_BYTES)
        .then(|| parser.any(0))
        .flatten();
    let matcher = matcher.filter(|_| parser.rest.trim().is_empty());
    let expected = if is_stream {
        EXPECTED_OF_STREAMS
    } else {
        EXPECTED
    };
    matcher.ok_or_else(|| {
        parser
            .problem
            .unwrap_or_else(|| Problem::invalid("match", text, expected))
    })
}

/// The hosts that a rule seems to name although it does not parse.
pub(crate) fn named_hosts(text: &str) -> Vec<String> {
    let text = text.replace("HostSNI(", "Host(");
    let arguments = text
        .split("Host(")
        .skip(1)
        .filter_map(|rest| rest.split(')').next());
    let names = arguments
        .flat_map(|list| list.split(','))
        .map(|name| host(name.trim().trim_matches(['`', '"', '\''])));
    names.filter(|name| !name.is_empty()).collect()
}

fn host(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Version 2 wrote `{name:pattern}` or `{name}` inside literal text. `None` if there is no such part.
fn from_template(text: &str, default: &str) -> Option<String> {
    let literal = |text: &str| {
        let escape = |c: char| {
            if r"\.+*?()|[]{}^$".contains(c) {
                format!("\\{c}")
            } else {
                c.to_string()
            }
        };
        text.chars().map(escape).collect::<String>()
    };
    let (mut pattern, mut rest) = (String::from("^"), text);
    text.find('{')?;
    while let Some((before, inside)) = rest.split_once('{') {
        let mut depth = 1;
        let end = inside.find(|c| {
            depth += i32::from(c == '{') - i32::from(c == '}');
            depth == 0
        })?;
        let (name, own) = inside[..end]
            .split_once(':')
            .unwrap_or((&inside[..end], default));
        name.starts_with(|c: char| c.is_ascii_alphabetic())
            .then_some(())?;
        pattern += &format!("{}(?:{own})", literal(before));
        rest = &inside[end + 1..];
    }
    Some(pattern + &literal(rest))
}

struct Parser<'a, 'b> {
    rest: &'a str,
    is_v2: bool,
    is_stream: bool,
    compiler: &'a mut Compiler<'b>,
    /// A better reason for a failure than that the rule does not parse.
    problem: Option<Problem>,
}

impl Parser<'_, '_> {
    fn eat(&mut self, token: &str) -> bool {
        let rest = self.rest.trim_start().strip_prefix(token);
        rest.inspect(|rest| self.rest = rest).is_some()
    }

    fn any(&mut self, depth: usize) -> Option<Matcher> {
        let mut alternatives = Vec::new();
        while alternatives.is_empty() || self.eat("||") {
            let mut parts = vec![self.unary(depth)?];
            while self.eat("&&") {
                parts.push(self.unary(depth)?);
            }
            alternatives.push(if parts.len() == 1 {
                parts.pop()?
            } else {
                Matcher::All(parts)
            });
        }
        if alternatives.len() == 1 {
            alternatives.pop()
        } else {
            Some(Matcher::Any(alternatives))
        }
    }

    fn unary(&mut self, depth: usize) -> Option<Matcher> {
        (depth < MAX_DEPTH).then_some(())?;
        if self.eat("!") {
            return Some(Matcher::Not(Box::new(self.unary(depth + 1)?)));
        }
        if self.eat("(") {
            return self.any(depth + 1).filter(|_| self.eat(")"));
        }
        let (name, rest) = self.rest.split_once('(')?;
        self.rest = rest;
        let mut arguments = Vec::new();
        while !self.eat(")") {
            (arguments.is_empty() || self.eat(",")).then_some(())?;
            arguments.push(self.string()?);
        }
        self.call(&name.trim().to_ascii_lowercase(), &arguments)
    }

    fn string(&mut self) -> Option<String> {
        if self.eat("`") {
            let (text, rest) = self.rest.split_once('`')?;
            self.rest = rest;
            return Some(text.to_owned());
        }
        let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter::<String>();
        let text = strings.next()?.ok()?;
        self.rest = &self.rest[strings.byte_offset()..];
        Some(text)
    }

    fn pattern(&mut self, text: &str) -> Option<std::sync::Arc<crate::pattern::Pattern>> {
        let compiled = self.compiler.pattern("match", text);
        compiled
            .map_err(|problem| self.problem = Some(problem))
            .ok()
    }

    fn call(&mut self, name: &str, arguments: &[String]) -> Option<Matcher> {
        let equals = |text: &str| Text::Equals(text.into());
        Some(match (name, arguments) {
            (_, []) => return None,
            _ if name != "clientip" && (name == "hostsni") != self.is_stream => return None,
            ("header" | "headers", [key, value]) => Matcher::Header(key.clone(), equals(value)),
            ("headerregexp" | "headersregexp", [key, value]) => {
                Matcher::Header(key.clone(), Text::Matches(self.pattern(value)?))
            }
            ("queryregexp", [key, value]) => {
                Matcher::Query(key.clone(), Text::Matches(self.pattern(value)?))
            }
            ("query", [key, value]) if !key.contains('=') => {
                Matcher::Query(key.clone(), equals(value))
            }
            ("query", pairs) => {
                let pairs = pairs
                    .iter()
                    .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
                Matcher::All(
                    pairs
                        .map(|(key, value)| Matcher::Query(key.to_owned(), equals(value)))
                        .collect(),
                )
            }
            (_, [only]) => self.single(name, only)?,
            (_, several) => Matcher::Any(
                several
                    .iter()
                    .map(|one| self.single(name, one))
                    .collect::<Option<_>>()?,
            ),
        })
    }

    fn single(&mut self, name: &str, text: &str) -> Option<Matcher> {
        let path = || {
            normalize(text)
                .filter(|path| path.starts_with(b"/"))
                .map(Vec::from)
        };
        Some(match name {
            "hostsni" if text == "*" => Matcher::EVERYTHING,
            "host" | "hostheader" | "hostsni" if !text.is_empty() => Matcher::Host(host(text)),
            "hostregexp" => {
                let template =
                    from_template(text, "[^.]+").map(|pattern| format!("(?i){pattern}$"));
                let literal = (self.is_v2 && template.is_none()).then(|| Matcher::Host(host(text)));
                literal.or_else(|| {
                    self.pattern(template.as_deref().unwrap_or(text))
                        .map(Matcher::HostPattern)
                })?
            }
            "path" | "pathprefix" => Matcher::Path(match (from_template(text, "[^/]+"), name) {
                (Some(pattern), "path") => Text::Matches(self.pattern(&format!("{pattern}$"))?),
                (Some(pattern), _) => Text::Matches(self.pattern(&pattern)?),
                (None, "path") => Text::Equals(path()?),
                (None, _) => Text::StartsWith(path()?),
            }),
            "pathregexp" => Matcher::Path(Text::Matches(self.pattern(text)?)),
            "method" => Matcher::Method(text.to_ascii_uppercase()),
            "clientip" => Matcher::Client(Ranges(vec![Ranges::parse_one(text)?])),
            _ => return None,
        })
    }
}
