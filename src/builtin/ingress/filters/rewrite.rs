//! Changes the path that the backend gets.

use std::sync::Arc;

use http::StatusCode;

use super::{Chain, ChainResult, Filter, FilterDefinition, Step, one};
use crate::compile::Compiler;
use crate::fields::Field;
use crate::path::{decode, encode, normalize};
use crate::pattern::Pattern;
use crate::proxy::call::Call;
use crate::sources::annotations::Rule;
use crate::wire::MAX_HEAD_BYTES;

pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: false,
    middlewares: &[
        ("addPrefix", |spec, _| {
            one(Rewrite::AddPrefix(spec.get("prefix").required()?))
        }),
        ("replacePath", |spec, _| {
            one(Rewrite::Replace(spec.get("path").required()?))
        }),
        ("replacePathRegex", from_replacement),
        ("stripPrefix", from_prefixes),
        ("stripPrefixRegex", from_prefix_patterns),
    ],
    annotations: from_annotations,
};

enum Rewrite {
    AddPrefix(String),
    StripPrefix(Vec<String>),
    StripPattern(Vec<Arc<Pattern>>),
    Replace(String),
    /// Replaces each match.
    Substitute(Arc<Pattern>, String),
    /// Replaces the whole path, as nginx's `rewrite`. A query in the target comes before the client's.
    Target(Arc<Pattern>, String),
}

impl Filter for Rewrite {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        let request = &mut call.request;
        let (old, query) = request.target.split_at(request.path().len());
        let path = decode(old);
        let strip = |length: usize| {
            (
                path[length..].to_vec(),
                Some(("X-Forwarded-Prefix", encode(&path[..length]))),
            )
        };
        let replaced = |new: Vec<u8>| (new, Some(("X-Replaced-Path", old.to_owned())));
        let rewritten = match self {
            Self::AddPrefix(prefix) => Some(([prefix.as_bytes(), &path].concat(), None)),
            Self::StripPrefix(all) => all
                .iter()
                .find(|one| path.starts_with(one.as_bytes()))
                .map(|one| strip(one.len())),
            Self::StripPattern(all) => all
                .iter()
                .find_map(|one| one.prefix_length(&path))
                .map(strip),
            Self::Replace(new) => Some(replaced(new.clone().into_bytes())),
            Self::Substitute(pattern, template) => {
                pattern.replace_all(&path, template).map(replaced)
            }
            Self::Target(pattern, template) => match pattern.expand(&path, template) {
                Some(new) => Some((new, None)),
                // The target may be all that keeps the client out of the backend's other paths.
                None => return StatusCode::NOT_FOUND.into(),
            },
        };
        let Some((new, header)) = rewritten else {
            return Step::Next;
        };
        let new = encode(&new);
        let query = if new.contains('?') {
            query.replacen('?', "&", 1)
        } else {
            query.to_owned()
        };
        request.target = format!("/{}{query}", new.strip_prefix('/').unwrap_or(&new));
        if let Some((name, value)) = header {
            request.headers.append(name, value);
        }
        // `/app../x` without its prefix would climb out of wherever the next filter puts it.
        match normalize(request.path()) {
            Some(_) if request.target.len() <= MAX_HEAD_BYTES => Step::Next,
            _ => StatusCode::BAD_REQUEST.into(),
        }
    }
}

fn from_replacement(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let pattern = compiler.pattern("regex", &spec.get("regex").required()?)?;
    one(Rewrite::Substitute(
        pattern,
        spec.get("replacement").text()?.unwrap_or_default(),
    ))
}

fn from_prefixes(spec: Field<'_>, _: &mut Compiler<'_>) -> ChainResult {
    // A request line needs its slash either way.
    spec.get("forceSlash").accept();
    one(Rewrite::StripPrefix(spec.get("prefixes").list()?))
}

fn from_prefix_patterns(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let texts = spec.get("regex").list()?;
    let patterns = texts.iter().map(|text| compiler.pattern("regex", text));
    one(Rewrite::StripPattern(patterns.collect::<Result<_, _>>()?))
}

/// In nginx `$1a` is a group and a letter.
fn template(target: &str) -> Option<String> {
    let mut parts = target.split('$');
    let mut template = parts.next()?.to_owned();
    for part in parts {
        let digit = part.get(..1).filter(|first| first.parse::<u8>().is_ok())?;
        template += &format!("${{{digit}}}{}", &part[1..]);
    }
    (!target.contains("://") && !target.contains(char::is_control)).then_some(template)
}

fn from_annotations(rule: &Rule<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let target = rule
        .unless_traefik("rewrite-target")
        .parse("a path with $1 to $9", template)?;
    // ingress-nginx leaves a path alone that is its own target.
    match target
        .zip(rule.path)
        .filter(|(target, path)| target != path && !target.is_empty())
    {
        Some((target, path)) => one(Rewrite::Target(
            compiler.pattern("path", &format!("(?i){path}"))?,
            target,
        )),
        None => Ok(Chain::new()),
    }
}
