//! Delegates the authorization of requests to another service, such as Authelia or oauth2-proxy.

use std::sync::Arc;

use http::{Method, StatusCode};
use sampan_util::encoding;

use super::subrequest::{TIMEOUT, fetch};
use super::template::Template;
use super::{Chain, ChainResult, Filter, FilterDefinition, Reply, Step, one};
use crate::backends::Transport;
use crate::compile::Compiler;
use crate::fields::{Field, is_header_name};
use crate::pattern::Pattern;
use crate::problem::Problem;
use crate::proxy::call::{Call, split_authority};
use crate::proxy::dial::BackendTls;
use crate::proxy::upstream::{Backend, Protocol};
use crate::sources::annotations::Rule;
use crate::wire::{Framing, Headers, Request};

pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: true,
    middlewares: &[("forwardAuth", from_middleware)],
    annotations: from_annotations,
};

/// The lines of an `auth-snippet` that ask for what the service gets anyway, as authentik and Authelia document them.
const KNOWN_SNIPPET_HEADERS: &[(&str, &str)] = &[
    ("X-Forwarded-For", "$proxy_add_x_forwarded_for"),
    ("X-Forwarded-For", "$remote_addr"),
    ("X-Forwarded-Host", "$host"),
    ("X-Forwarded-Host", "$http_host"),
    ("X-Forwarded-Method", "$request_method"),
    ("X-Forwarded-Proto", "$scheme"),
    ("X-Forwarded-Uri", "$request_uri"),
    ("X-Original-Method", "$request_method"),
    ("X-Original-URL", "$scheme://$http_host$request_uri"),
];

struct Service {
    backend: Backend,
    /// Scheme and authority.
    origin: String,
    authority: String,
    target: Template,
}

/// What differs between the two dialects.
enum AuthDialect {
    /// Any refusal goes to the client as it is.
    Traefik {
        keeps_location: bool,
        cookies: Vec<String>,
    },
    /// Only 401 and 403 are refusals, and 401 may lead to a login page.
    Nginx {
        sign_in: Option<Template>,
        redirect: Option<Template>,
    },
}

struct ForwardAuth {
    service: Service,
    /// `None` is the method of the request.
    method: Option<Method>,
    /// Of the request's headers, those that the service gets; all if empty.
    sent: Vec<String>,
    /// Headers that only the service may set.
    copied: Vec<String>,
    copied_pattern: Option<Arc<Pattern>>,
    manner: AuthDialect,
}

impl Filter for ForwardAuth {
    fn is_login(&self) -> bool {
        true
    }

    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        Step::Wait(Box::pin(async move {
            let request = self.subrequest(call);
            match tokio::time::timeout(TIMEOUT, fetch(&self.service.backend, &request, call)).await
            {
                Ok(Ok(reply)) if reply.response.status.is_success() => {
                    self.adopt(&reply.response.headers, call);
                    None
                }
                Ok(Ok(reply)) => Some(self.refusal(reply, call)),
                failed => {
                    let error = failed.ok().and_then(Result::err);
                    tracing::debug!(
                        service = self.service.origin,
                        ?error,
                        "forward auth request failed"
                    );
                    Some(Reply::new(StatusCode::INTERNAL_SERVER_ERROR))
                }
            }
        }))
    }
}

fn is_among(names: &[String], name: &[u8]) -> bool {
    names
        .iter()
        .any(|one| name.eq_ignore_ascii_case(one.as_bytes()))
}

/// As Go spells a header's name, which is what `authResponseHeadersRegex` is written for.
fn canonical(name: &[u8]) -> Vec<u8> {
    let mut spelled = name.to_ascii_lowercase();
    for index in 0..spelled.len() {
        if spelled[index] == b'_' {
            spelled[index] = b'-';
        } else if index == 0 || spelled[index - 1] == b'-' {
            spelled[index].make_ascii_uppercase();
        }
    }
    spelled
}

impl ForwardAuth {
    /// The proxy itself sets every header that identifies the original request, for both dialects:
    /// a service that reads the other dialect's headers must not get the client's values.
    fn subrequest(&self, call: &Call<'_>) -> Request {
        let (mut headers, original) = (call.request.headers.clone(), &call.request);
        headers.strip(|name| {
            let name = canonical(name);
            let is_wanted = self.sent.is_empty()
                || is_among(&self.sent, &name)
                || name.starts_with(b"X-Forwarded-");
            !is_wanted
                || name == b"Expect"
                || name.starts_with(b"X-Original-")
                || name == b"X-Auth-Request-Redirect"
        });
        headers.set("X-Forwarded-Method", original.method.as_str());
        headers.set("X-Forwarded-Uri", &original.target);
        if let AuthDialect::Nginx { redirect, .. } = &self.manner {
            headers.append("X-Original-URL", call.url());
            headers.append("X-Original-URI", &original.target);
            headers.append("X-Original-Method", original.method.as_str());
            let target = redirect
                .as_ref()
                .map_or_else(|| original.target.clone(), |url| url.expand(call));
            headers.append("X-Auth-Request-Redirect", target);
        }
        call.mark(&mut headers);
        Request {
            method: self.method.as_ref().unwrap_or(&original.method).clone(),
            target: self.service.target.expand(call),
            authority: self.service.authority.clone(),
            headers,
            framing: Framing::default(),
        }
    }

    fn adopt(&self, granted: &Headers, call: &mut Call<'_>) {
        let headers = &mut call.request.headers;
        let fits_pattern = |name: &[u8]| {
            let is_settable = || str::from_utf8(name).is_ok_and(is_header_name);
            self.copied_pattern
                .as_ref()
                .is_some_and(|pattern| pattern.is_match(&canonical(name)) && is_settable())
        };
        self.copied.iter().for_each(|name| headers.remove(name));
        headers.remove_if(fits_pattern);
        for (name, value) in granted.iter() {
            if is_among(&self.copied, name) || fits_pattern(name) {
                headers.append(name, value);
            }
        }
        for cookie in granted.all("set-cookie") {
            let name = cookie
                .split(|byte| *byte == b'=')
                .next()
                .unwrap_or_default();
            if !matches!(&self.manner, AuthDialect::Traefik { cookies, .. } if !is_among(cookies, name))
            {
                call.response_headers.append("Set-Cookie", cookie);
            }
        }
    }

    fn refusal(&self, mut reply: Reply, call: &Call<'_>) -> Reply {
        let (status, headers) = (reply.response.status, &mut reply.response.headers);
        let (mut own, kept) = match (&self.manner, status.as_u16()) {
            (AuthDialect::Traefik { keeps_location, .. }, _) => {
                let path = headers
                    .text("location")
                    .filter(|url| url.starts_with('/') && !url.starts_with("//"));
                if let Some(url) = path
                    .filter(|_| !keeps_location)
                    .map(|path| format!("{}{path}", self.service.origin))
                {
                    headers.set("Location", url);
                }
                return reply;
            }
            (
                AuthDialect::Nginx {
                    sign_in: Some(url), ..
                },
                401,
            ) => (
                Reply::new(StatusCode::FOUND).with("Location", url.expand(call)),
                "Set-Cookie",
            ),
            (_, 401 | 403) => (Reply::new(status), "Www-Authenticate"),
            _ => return Reply::new(StatusCode::INTERNAL_SERVER_ERROR),
        };
        headers
            .all(kept)
            .for_each(|value| own.response.headers.append(kept, value));
        own
    }
}

impl Service {
    /// `tls` gets the host, and matters if the URL is HTTPS.
    fn new(
        field: Field<'_>,
        url: &str,
        target: fn(&str) -> Option<Template>,
        tls: impl FnOnce(&str, &mut Compiler<'_>) -> Result<Option<Arc<BackendTls>>, Problem>,
        compiler: &mut Compiler<'_>,
    ) -> Result<Self, Problem> {
        let invalid = || field.invalid("an http or https URL with a fixed host");
        let (scheme, rest) = url.split_once("://").ok_or_else(invalid)?;
        let protocol = Protocol::parse(scheme)
            .filter(|one| !one.http2)
            .ok_or_else(invalid)?;
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (host, port) = split_authority(authority)
            .filter(|(host, _)| !host.is_empty())
            .ok_or_else(invalid)?;
        let port = match port {
            "" if protocol.tls => 443,
            "" => 80,
            digits => digits.parse().map_err(|_| invalid())?,
        };
        let path = crate::path::encode(path.strip_prefix('/').unwrap_or(path).as_bytes());
        let transport = Transport {
            protocol: Some(protocol),
            tls: tls(host, compiler)?,
            may_be_ingress: true,
            ..Transport::default()
        };
        Ok(Self {
            target: target(&format!("/{path}")).ok_or_else(|| field.invalid(Template::EXPECTED))?,
            backend: compiler.host_backend(host, port, &transport)?,
            origin: format!("{scheme}://{authority}"),
            authority: authority.to_owned(),
        })
    }
}

fn from_middleware(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    // Whatever this says, only trusted proxies are believed. The size of the response has a limit of our own.
    spec.get("trustForwardHeader").is_on()?;
    spec.get("maxResponseBodySize").accept();
    spec.get("maxBodySize").accept();
    spec.get("headerField").accept();
    if spec.get("forwardBody").is_on()? {
        return Err(Problem::Restriction("forwardBody".to_owned()));
    }
    let tls = |host: &str, compiler: &mut Compiler<'_>| {
        let tls = spec.get("tls");
        tls.get("caOptional").accept();
        let (roots, identity) = (tls.get("caSecret").list()?, tls.get("certSecret").text()?);
        compiler
            .backend_tls(
                tls.get("insecureSkipVerify").is_on()?,
                &roots,
                identity.as_deref(),
                Some(host),
            )
            .map(Some)
    };
    let (address, literal) = (spec.get("address"), |text: &str| {
        Some(Template::literal(text))
    });
    let pattern = spec.get("authResponseHeadersRegex").text()?;
    one(ForwardAuth {
        method: (!spec.get("preserveRequestMethod").is_on()?).then_some(Method::GET),
        sent: spec.get("authRequestHeaders").list()?,
        copied: spec.get("authResponseHeaders").header_names()?,
        copied_pattern: pattern
            .map(|text| compiler.pattern("authResponseHeadersRegex", &text))
            .transpose()?,
        manner: AuthDialect::Traefik {
            keeps_location: spec.get("preserveLocationHeader").is_on()?,
            cookies: spec.get("addAuthCookiesToResponse").list()?,
        },
        service: Service::new(address, &address.required()?, literal, tls, compiler)?,
    })
}

/// The login page, with the way back unless the URL has it.
fn sign_in(rule: &Rule<'_>) -> Result<Option<Template>, Problem> {
    let name = rule
        .get("auth-signin-redirect-param")
        .text()?
        .unwrap_or_else(|| "rd".to_owned());
    let field = rule.get("auth-signin");
    let Some(mut url) = field.text()? else {
        return Ok(None);
    };
    if !url
        .split(['?', '&'])
        .skip(1)
        .any(|pair| pair.split('=').next() == Some(&name))
    {
        let separator = if url.contains('?') { '&' } else { '?' };
        url = format!("{url}{separator}{name}=$scheme://$http_host$escaped_request_uri");
    }
    Template::parse(&url)
        .map(Some)
        .ok_or_else(|| field.invalid(Template::EXPECTED))
}

fn is_known_snippet(text: &str) -> bool {
    let is_known = |statement: &str| match Vec::from_iter(statement.split_whitespace())[..] {
        [] => true,
        ["proxy_set_header", name, value] => KNOWN_SNIPPET_HEADERS
            .iter()
            .any(|known| known.0.eq_ignore_ascii_case(name) && known.1 == value.trim_matches('"')),
        _ => false,
    };
    let lines = encoding::without_bom(text).lines();
    let code = lines.filter_map(|line| line.split('#').next());
    code.flat_map(|line| line.split(';')).all(is_known)
}

fn from_annotations(rule: &Rule<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    let field = rule.get("auth-url");
    if !field.exists() {
        return Ok(Chain::new());
    }
    let mut url = field.required()?;
    // Only a host that the rule names: with a wildcard the client would choose who is asked.
    if !rule.host.is_empty() && !rule.host.starts_with('*') {
        for variable in ["://$host", "://$http_host", "://$best_http_host"] {
            url = url.replacen(variable, &format!("://{}", rule.host), 1);
        }
    }
    // Like ingress-nginx, this does not verify the service's certificate.
    let tls = |host: &str, compiler: &mut Compiler<'_>| {
        compiler.backend_tls(true, &[], None, Some(host)).map(Some)
    };
    rule.get("auth-always-set-cookie").accept();
    // Any other snippet stays unread, and so closes the route.
    let snippet = rule.get("auth-snippet");
    if snippet.value.as_str().is_some_and(is_known_snippet) {
        snippet.accept();
    }
    one(ForwardAuth {
        method: rule
            .get("auth-method")
            .parse("an HTTP method", |name| name.parse().ok())?
            .or(Some(Method::GET)),
        sent: Vec::new(),
        copied: rule.get("auth-response-headers").header_names()?,
        copied_pattern: None,
        manner: AuthDialect::Nginx {
            sign_in: sign_in(rule)?,
            redirect: Template::read(rule.get("auth-request-redirect"))?,
        },
        service: Service::new(field, &url, Template::parse, tls, compiler)?,
    })
}
