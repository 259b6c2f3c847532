//! Sets and removes headers of requests and responses.

use std::sync::Arc;

use http::StatusCode;

use super::redirect::Redirect;
use super::{Chain, ChainResult, Filter, FilterDefinition, Step, cors, one};
use crate::class::Dialect;
use crate::compile::Compiler;
use crate::fields::{Field, is_header_name};
use crate::problem::Problem;
use crate::proxy::call::{Call, split_authority};
use crate::sources::annotations::Rule;
use crate::wire::{Headers, Response};

pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: false,
    middlewares: &[("headers", from_middleware)],
    annotations: from_annotations,
};

const HSTS: &str = "Strict-Transport-Security";
const NGINX_HSTS: &str = "max-age=31536000; includeSubDomains";

/// The fields of a Middleware that are the value of a response header.
const VALUES: [(&str, &str); 8] = [
    ("customFrameOptionsValue", "X-Frame-Options"),
    ("customBrowserXSSValue", "X-Xss-Protection"),
    ("contentSecurityPolicy", "Content-Security-Policy"),
    (
        "contentSecurityPolicyReportOnly",
        "Content-Security-Policy-Report-Only",
    ),
    ("publicKey", "Public-Key-Pins"),
    ("referrerPolicy", "Referrer-Policy"),
    ("featurePolicy", "Feature-Policy"),
    ("permissionsPolicy", "Permissions-Policy"),
];
/// Those that switch a fixed value on.
const SWITCHES: [(&str, &str, &str); 3] = [
    ("frameDeny", "X-Frame-Options", "DENY"),
    ("contentTypeNosniff", "X-Content-Type-Options", "nosniff"),
    ("browserXssFilter", "X-Xss-Protection", "1; mode=block"),
];

/// Names and values; an empty value removes the header.
type Changes = Vec<(String, String)>;

#[derive(Default)]
struct SetHeaders {
    /// If not empty, the only hosts that are served.
    allowed_hosts: Vec<String>,
    host: Option<String>,
    request: Changes,
    response: Changes,
    /// Only over HTTPS.
    hsts: Option<String>,
}

fn apply(changes: &Changes, headers: &mut Headers) {
    for (name, value) in changes {
        headers.remove(name);
        if !value.is_empty() {
            headers.append(name, value);
        }
    }
}

impl Filter for SetHeaders {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        let is_allowed = |host: &String| host.eq_ignore_ascii_case(&call.request.authority);
        if !self.allowed_hosts.is_empty() && !self.allowed_hosts.iter().any(is_allowed) {
            return StatusCode::FORBIDDEN.into();
        }
        if let Some(host) = &self.host {
            call.request.authority.clone_from(host);
        }
        apply(&self.request, &mut call.request.headers);
        Step::Next
    }

    fn response(&self, call: &mut Call<'_>, response: &mut Response) {
        apply(&self.response, &mut response.headers);
        if let Some(value) = self.hsts.as_ref().filter(|_| call.is_https) {
            response.headers.set(HSTS, value);
        }
    }
}

/// Long values, such as a content security policy, are often written as a block of YAML.
pub(super) fn value(field: Field<'_>) -> Result<Option<String>, Problem> {
    // Like a withheld Secret, this closes the route, and the controller reports it.
    if crate::header_tokens::is_withheld(field.value) {
        return Err(Problem::Loading(field.name.to_owned()));
    }
    field.parse("a header value", |text| {
        let line = text.replace(['\r', '\n'], " ");
        (!line.contains(|c: char| c.is_control() && c != '\t')).then_some(line)
    })
}

pub(super) fn host(field: Field<'_>) -> Result<Option<String>, Problem> {
    let host = field.parse("a host name", |text| {
        split_authority(text).map(|_| text.to_owned())
    })?;
    Ok(host.filter(|host| !host.is_empty()))
}

/// Headers that only the proxy may set stay unread, which gets them a Warning.
fn changes(map: Field<'_>) -> Result<Changes, Problem> {
    let settable = map.members().filter(|field| is_header_name(field.name));
    settable
        .map(|field| Ok((field.name.to_owned(), value(field)?.unwrap_or_default())))
        .collect()
}

fn from_middleware(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let mut filter = SetHeaders {
        allowed_hosts: spec.get("allowedHosts").list()?,
        host: host(spec.at("customRequestHeaders.Host"))?,
        request: changes(spec.get("customRequestHeaders"))?,
        response: changes(spec.get("customResponseHeaders"))?,
        hsts: None,
    };
    // The proxy knows the host and the scheme itself.
    spec.get("hostsProxyHeaders").accept();
    spec.get("sslProxyHeaders").accept();
    for (field, name, value) in SWITCHES {
        if spec.get(field).is_on()? {
            filter.response.push((name.to_owned(), value.to_owned()));
        }
    }
    for (field, name) in VALUES {
        let given = value(spec.get(field))?.filter(|value| !value.is_empty());
        filter
            .response
            .extend(given.map(|value| (name.to_owned(), value)));
    }
    let subdomains = if spec.get("stsIncludeSubdomains").is_on()? {
        "; includeSubDomains"
    } else {
        ""
    };
    let preload = if spec.get("stsPreload").is_on()? {
        "; preload"
    } else {
        ""
    };
    let seconds = spec
        .get("stsSeconds")
        .number::<u64>()?
        .filter(|seconds| *seconds > 0);
    filter.hsts = seconds.map(|seconds| format!("max-age={seconds}{subdomains}{preload}"));
    if spec.get("forceSTSHeader").is_on()? {
        filter
            .response
            .extend(filter.hsts.take().map(|value| (HSTS.to_owned(), value)));
    }
    let mut chain = Chain::new();
    let is_temporary = spec.get("sslTemporaryRedirect").is_on()?;
    if spec.get("sslRedirect").is_on()? {
        chain.push(Arc::new(Redirect::to_https_as_traefik(!is_temporary)));
    }
    chain.extend(cors::from_middleware(spec, compiler)?);
    chain.push(Arc::new(filter));
    Ok(chain)
}

fn from_annotations(rule: &Rule<'_>, _: &mut Compiler<'_>) -> ChainResult {
    let prefix = rule.unless_traefik("x-forwarded-prefix").text()?;
    let filter = SetHeaders {
        host: host(rule.unless_traefik("upstream-vhost"))?,
        request: Vec::from_iter(prefix.map(|prefix| ("X-Forwarded-Prefix".to_owned(), prefix))),
        hsts: (rule.dialect == Dialect::Nginx && rule.has_tls).then(|| NGINX_HSTS.to_owned()),
        ..SetHeaders::default()
    };
    match filter.host.is_some() || filter.hsts.is_some() || !filter.request.is_empty() {
        true => one(filter),
        false => Ok(Chain::new()),
    }
}
