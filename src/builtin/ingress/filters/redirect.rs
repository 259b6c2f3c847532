//! Redirects: to another scheme, by a regular expression, or to a fixed URL.

use std::sync::Arc;

use http::{Method, StatusCode};

use super::template::Template;
use super::{Chain, ChainResult, Filter, FilterDefinition, Reply, Step, one};
use crate::class::Dialect;
use crate::compile::Compiler;
use crate::fields::Field;
use crate::pattern::Pattern;
use crate::proxy::call::Call;
use crate::sources::annotations::Rule;

pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: false,
    middlewares: &[
        ("redirectScheme", from_scheme),
        ("redirectRegex", from_regex),
    ],
    annotations: from_annotations,
};

enum Target {
    Scheme {
        is_https: bool,
        port: Option<u16>,
    },
    Replaced(Arc<Pattern>, String),
    Url(Template),
    /// Only for `/`.
    Root(String),
}

pub(crate) struct Redirect {
    target: Target,
    /// For GET, and for the methods that must be repeated as they are.
    statuses: [StatusCode; 2],
}

fn statuses(is_permanent: bool) -> [StatusCode; 2] {
    match is_permanent {
        true => [
            StatusCode::MOVED_PERMANENTLY,
            StatusCode::PERMANENT_REDIRECT,
        ],
        false => [StatusCode::FOUND, StatusCode::TEMPORARY_REDIRECT],
    }
}

impl Redirect {
    const HTTPS: Target = Target::Scheme {
        is_https: true,
        port: None,
    };

    pub(crate) fn to_https() -> Self {
        Self {
            target: Self::HTTPS,
            statuses: [StatusCode::PERMANENT_REDIRECT; 2],
        }
    }

    pub(crate) fn to_https_on(port: u16) -> Self {
        let (is_https, port) = (true, Some(port).filter(|port| *port != 443));
        Self {
            target: Target::Scheme { is_https, port },
            ..Self::to_https()
        }
    }

    pub(crate) fn to_https_as_traefik(is_permanent: bool) -> Self {
        Self {
            target: Self::HTTPS,
            statuses: statuses(is_permanent),
        }
    }

    fn location(&self, call: &Call<'_>) -> Option<String> {
        let location = match &self.target {
            Target::Scheme {
                is_https,
                port: None,
            } if *is_https == call.is_https => return None,
            Target::Scheme { is_https, port } => {
                let port = port.map(|port| format!(":{port}")).unwrap_or_default();
                let scheme = if *is_https { "https" } else { "http" };
                format!("{scheme}://{}{port}{}", call.host, call.request.target)
            }
            Target::Replaced(pattern, template) => {
                crate::path::encode(&pattern.replace_all(call.url().as_bytes(), template)?)
            }
            Target::Url(template) => return Some(template.expand(call)),
            Target::Root(path) if call.request.path() == "/" => {
                format!("{}://{}{path}", call.scheme(), call.request.authority)
            }
            Target::Root(_) => return None,
        };
        (location != call.url()).then_some(location)
    }
}

impl Filter for Redirect {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        let status = self.statuses[usize::from(call.request.method != Method::GET)];
        match self.location(call) {
            Some(location) => Step::Reply(Reply::new(status).with("Location", location)),
            None => Step::Next,
        }
    }
}

fn from_scheme(spec: Field<'_>, _: &mut Compiler<'_>) -> ChainResult {
    let (field, expected) = (spec.get("scheme"), "http or https");
    let is_https = field.parse(expected, |name| {
        ["http", "https"]
            .iter()
            .position(|one| one.eq_ignore_ascii_case(name))
    })?;
    let is_https = is_https.ok_or_else(|| field.invalid(expected))? == 1;
    let port = spec
        .get("port")
        .text()?
        .map(|_| spec.get("port").number())
        .transpose()?
        .flatten();
    let port = port.filter(|port| *port != if is_https { 443 } else { 80 });
    let statuses = statuses(spec.get("permanent").is_on()?);
    one(Redirect {
        target: Target::Scheme { is_https, port },
        statuses,
    })
}

fn from_regex(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let pattern = compiler.pattern("regex", &spec.get("regex").required()?)?;
    let target = Target::Replaced(pattern, spec.get("replacement").required()?);
    let statuses = statuses(spec.get("permanent").is_on()?);
    one(Redirect { target, statuses })
}

fn from_annotations(rule: &Rule<'_>, _: &mut Compiler<'_>) -> ChainResult {
    let mut chain = Chain::new();
    let wish = rule.get("ssl-redirect");
    // Without a certificate, TLS usually ends in front of the cluster, and a redirect would go round for ever.
    let redirects = wish.switch()?.unwrap_or(rule.dialect == Dialect::Nginx)
        && (rule.has_tls || Rule::is_own(wish));
    if rule.get("force-ssl-redirect").is_on()? || redirects {
        chain.push(Arc::new(Redirect::to_https()));
    }
    let mut push = |target, status| {
        chain.push(Arc::new(Redirect {
            target,
            statuses: [status; 2],
        }))
    };
    let is_path = |text: &str| {
        text.starts_with('/')
            .then(|| crate::path::encode(text.as_bytes()))
    };
    if let Some(path) = rule.unless_traefik("app-root").parse("a path", is_path)? {
        push(Target::Root(path), StatusCode::FOUND);
    }
    for (name, code, default) in [
        (
            "temporal-redirect",
            "temporal-redirect-code",
            StatusCode::FOUND,
        ),
        (
            "permanent-redirect",
            "permanent-redirect-code",
            StatusCode::MOVED_PERMANENTLY,
        ),
    ] {
        let status = |text: &str| text.parse().ok().filter(StatusCode::is_redirection);
        let status = rule
            .unless_traefik(code)
            .parse("a status from 300 to 399", status)?;
        if let Some(url) = Template::read(rule.unless_traefik(name))? {
            push(Target::Url(url), status.unwrap_or(default));
        }
    }
    Ok(chain)
}
