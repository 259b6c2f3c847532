//! A rule's matches, and their precedence as the Gateway API defines it.

use crate::compile::Compiler;
use crate::fields::Field;
use crate::matcher::{Matcher, Text};
use crate::objects::Kind;
use crate::path::normalize;
use crate::problem::Problem;
use crate::virtual_hosts::Rank;

/// The first element of a [`Rank`].
const PREFIX: usize = 0;
const PATTERN: usize = 1;
const EXACT: usize = 2;
const GRPC: usize = 3;

pub(super) struct Match {
    pub(super) matcher: Matcher,
    pub(super) rank: Rank,
    pub(super) claim: String,
    /// Of a `PathPrefix` match.
    pub(super) prefix: Option<String>,
    /// An invalid condition is left out, so the closed rule covers all that it may have been meant to guard.
    pub(super) verdict: Result<(), Problem>,
}

pub(super) fn read(kind: Kind, list: Field<'_>, compiler: &mut Compiler<'_>) -> Vec<Match> {
    // An absent member reads as a match without conditions.
    let everything = list.items().next().is_none().then(|| list.get("none"));
    let all = list.items().chain(everything);
    all.map(|field| read_one(kind, field, compiler)).collect()
}

fn read_one(kind: Kind, field: Field<'_>, compiler: &mut Compiler<'_>) -> Match {
    let mut found = Match {
        matcher: Matcher::EVERYTHING,
        rank: Rank::default(),
        claim: field
            .value
            .as_object()
            .map(|_| field.value.to_string())
            .unwrap_or_default(),
        prefix: None,
        verdict: Ok(()),
    };
    let mut parts = Vec::new();
    if kind == Kind::GrpcRoute {
        let grpc = Text::StartsWith(b"application/grpc".to_vec());
        parts.push(Ok(Matcher::Header("content-type".to_owned(), grpc)));
        parts.push(grpc_method(field.get("method"), &mut found.rank, compiler));
    } else {
        parts.push(path(field.get("path"), &mut found, compiler));
        let method = field.get("method").text().transpose();
        found.rank[2] = method.iter().len();
        parts.extend(method.map(|name| name.map(Matcher::Method)));
    }
    type NamedMatcher = fn(String, Text) -> Matcher;
    let lists: [(_, _, NamedMatcher); 2] = [
        (3, "headers", Matcher::Header),
        (4, "queryParams", Matcher::Query),
    ];
    for (index, name, matcher) in lists {
        for item in field.get(name).items() {
            let wanted = text(item, compiler);
            parts.push(
                item.get("name")
                    .required()
                    .and_then(|name| Ok(matcher(name, wanted?))),
            );
            found.rank[index] += 1;
        }
    }
    let valid = parts
        .into_iter()
        .filter_map(|part| part.map_err(|problem| found.verdict = Err(problem)).ok());
    found.matcher = Matcher::All(valid.collect());
    found
}

fn is_pattern(field: Field<'_>) -> Result<bool, Problem> {
    let parsed = field
        .get("type")
        .parse("Exact or RegularExpression", |name| {
            ["Exact", "RegularExpression"]
                .iter()
                .position(|one| *one == name)
        });
    Ok(parsed? == Some(1))
}

/// A regular expression must match all of the text.
fn whole(pattern: &str, compiler: &mut Compiler<'_>) -> Result<Text, Problem> {
    // Alone first: `a)|(b` is valid only inside the group.
    compiler.pattern("value", pattern)?;
    compiler
        .pattern("value", &format!("^(?:{pattern})$"))
        .map(Text::Matches)
}

fn text(field: Field<'_>, compiler: &mut Compiler<'_>) -> Result<Text, Problem> {
    let (value, is_pattern) = (field.get("value").required(), is_pattern(field));
    match is_pattern? {
        true => whole(&value?, compiler),
        false => Ok(Text::Equals(value?.into_bytes())),
    }
}

fn path(
    field: Field<'_>,
    found: &mut Match,
    compiler: &mut Compiler<'_>,
) -> Result<Matcher, Problem> {
    found.rank[0] = PATTERN;
    let kind = field.get("type").text();
    let value = field.get("value").text()?.unwrap_or_else(|| "/".to_owned());
    let plain = normalize(&value).filter(|_| value.starts_with('/'));
    let plain = plain
        .map(Vec::from)
        .ok_or_else(|| Problem::Path(value.clone()));
    let (order, text) = match kind?.as_deref() {
        Some("RegularExpression") => (PATTERN, whole(&value, compiler)?),
        Some("Exact") => (EXACT, Text::Equals(plain?)),
        Some("PathPrefix") | None => {
            let mut prefix = plain?;
            prefix.pop_if(|last| *last == b'/');
            found.prefix = Some(String::from_utf8_lossy(&prefix).into_owned());
            (PREFIX, Text::Elements(prefix))
        }
        Some(_) => {
            return Err(field
                .get("type")
                .invalid("PathPrefix, Exact or RegularExpression"));
        }
    };
    (found.rank[0], found.rank[1]) = (order, value.trim_end_matches('/').len());
    Ok(Matcher::Path(text))
}

fn grpc_method(
    field: Field<'_>,
    rank: &mut Rank,
    compiler: &mut Compiler<'_>,
) -> Result<Matcher, Problem> {
    rank[0] = GRPC;
    let is_pattern = is_pattern(field)?;
    let mut pattern = String::new();
    for (index, name) in [(1, "service"), (2, "method")] {
        let given = field.get(name).text()?;
        rank[index] = given.as_ref().map_or(0, String::len);
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._".contains(c);
        let element = match given {
            None => "[^/]+".to_owned(),
            Some(given) if is_pattern => compiler.pattern(name, &given).map(|_| given)?,
            Some(given) if given.chars().all(is_plain) => {
                given.trim_start_matches('.').replace('.', r"\.")
            }
            Some(_) => return Err(field.get(name).invalid("a gRPC name")),
        };
        pattern += &format!("/(?:{element})");
    }
    whole(&pattern, compiler).map(Matcher::Path)
}
