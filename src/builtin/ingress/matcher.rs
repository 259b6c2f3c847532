//! The conditions under which a route takes a request.

use std::net::IpAddr;
use std::sync::Arc;

use percent_encoding::percent_decode_str;

use crate::pattern::Pattern;
use crate::proxy::call::Call;
use crate::ranges::Ranges;

pub(crate) enum Text {
    Equals(Vec<u8>),
    StartsWith(Vec<u8>),
    /// A prefix of whole path elements.
    Elements(Vec<u8>),
    Matches(Arc<Pattern>),
}

impl Text {
    fn matches(&self, text: &[u8]) -> bool {
        match self {
            Self::Equals(wanted) => text == wanted,
            Self::StartsWith(prefix) => text.starts_with(prefix),
            Self::Elements(prefix) => {
                text.starts_with(prefix) && text.get(prefix.len()).is_none_or(|byte| *byte == b'/')
            }
            Self::Matches(pattern) => pattern.is_match(text),
        }
    }
}

pub(crate) enum Matcher {
    /// A name in lower case, or `*.` and what follows the first label.
    Host(String),
    HostPattern(Arc<Pattern>),
    Path(Text),
    Method(String),
    Header(String, Text),
    Query(String, Text),
    Client(Ranges),
    All(Vec<Matcher>),
    Any(Vec<Matcher>),
    Not(Box<Matcher>),
}

fn is_host(name: &str, host: &str) -> bool {
    match name.strip_prefix('*') {
        Some(rest) => host.find('.').is_some_and(|dot| host[dot..] == *rest),
        None => host == name,
    }
}

impl Matcher {
    pub(crate) const EVERYTHING: Self = Self::All(Vec::new());

    /// `path` comes from [`crate::path::normalize`].
    pub(crate) fn matches(&self, call: &Call<'_>, path: &[u8]) -> bool {
        let request = &call.request;
        match self {
            Self::Host(name) => is_host(name, &call.host),
            Self::HostPattern(pattern) => pattern.is_match(call.host.as_bytes()),
            Self::Path(wanted) => wanted.matches(path),
            Self::Method(wanted) => request.method == wanted.as_str(),
            Self::Header(name, wanted) => {
                request.headers.all(name).any(|value| wanted.matches(value))
            }
            Self::Query(name, wanted) => request.query().split(['?', '&']).any(|pair| {
                let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                let decode =
                    |text: &str| Vec::from_iter(percent_decode_str(&text.replace('+', " ")));
                decode(key) == name.as_bytes() && wanted.matches(&decode(value))
            }),
            Self::Client(ranges) => call.is_from(ranges),
            Self::All(parts) => parts.iter().all(|part| part.matches(call, path)),
            Self::Any(parts) => parts.iter().any(|part| part.matches(call, path)),
            Self::Not(inner) => !inner.matches(call, path),
        }
    }

    /// For a TCP or UDP stream, which has only a client and maybe a server name.
    pub(crate) fn matches_stream(&self, server_name: &str, client: IpAddr) -> bool {
        let holds = |part: &Self| part.matches_stream(server_name, client);
        match self {
            Self::Host(name) => is_host(name, server_name),
            Self::Client(ranges) => ranges.contains(client),
            Self::All(parts) => parts.iter().all(holds),
            Self::Any(parts) => parts.iter().any(holds),
            Self::Not(inner) => !holds(inner),
            _ => false,
        }
    }

    /// Whether it matches the requests for a host; `None` if that depends on more than the host.
    pub(crate) fn matches_host(&self, host: &str) -> Option<bool> {
        let combine = |parts: &[Self], decisive: bool| {
            let results = Vec::from_iter(parts.iter().map(|part| part.matches_host(host)));
            if results.contains(&Some(decisive)) {
                return Some(decisive);
            }
            (!results.contains(&None)).then_some(!decisive)
        };
        match self {
            Self::Host(name) => Some(is_host(name, host)),
            Self::HostPattern(pattern) => Some(pattern.is_match(host.as_bytes())),
            Self::All(parts) => combine(parts, false),
            Self::Any(parts) => combine(parts, true),
            Self::Not(inner) => inner.matches_host(host).map(|matches| !matches),
            _ => None,
        }
    }

    /// Whether its conditions on the path allow `/`.
    pub(crate) fn allows_root(&self) -> bool {
        match self {
            Self::Path(wanted) => wanted.matches(b"/"),
            Self::All(parts) => parts.iter().all(Self::allows_root),
            Self::Any(parts) => parts.iter().any(Self::allows_root),
            _ => true,
        }
    }

    /// The ranges of `ClientIP` under a negation.
    pub(crate) fn negated_ranges(&self, is_negated: bool) -> Vec<Ranges> {
        match self {
            Self::Client(ranges) if is_negated => vec![ranges.clone()],
            Self::All(parts) | Self::Any(parts) => {
                let of_part = |part: &Self| part.negated_ranges(is_negated);
                parts.iter().flat_map(of_part).collect()
            }
            Self::Not(inner) => inner.negated_ranges(!is_negated),
            _ => Vec::new(),
        }
    }

    /// The only hosts that it can match, if there is such a list.
    pub(crate) fn hosts(&self) -> Option<Vec<String>> {
        match self {
            Self::Host(name) => Some(vec![name.clone()]),
            Self::All(parts) => parts.iter().find_map(Self::hosts),
            Self::Any(parts) => Some(
                parts
                    .iter()
                    .map(Self::hosts)
                    .collect::<Option<Vec<_>>>()?
                    .concat(),
            ),
            _ => None,
        }
    }
}
