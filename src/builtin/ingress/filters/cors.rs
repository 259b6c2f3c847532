//! Cross-origin resource sharing: answers preflight requests and marks responses.

use std::sync::Arc;

use http::{Method, StatusCode};

use super::{Chain, ChainResult, Filter, FilterDefinition, Reply, Step, one};
use crate::compile::Compiler;
use crate::fields::Field;
use crate::pattern::Pattern;
use crate::proxy::call::Call;
use crate::sources::annotations::Rule;
use crate::wire::{Headers, Response};

/// In Traefik it is a part of the `headers` Middleware.
pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: false,
    middlewares: &[],
    annotations: from_annotations,
};

const NGINX_METHODS: &str = "GET, PUT, POST, DELETE, PATCH, OPTIONS";
const NGINX_HEADERS: &str = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
const NGINX_MAX_AGE: u64 = 1_728_000;

struct Cors {
    /// `*` is any; `https://*.example.com` has one label in place of the star.
    origins: Vec<String>,
    patterns: Vec<Arc<Pattern>>,
    /// Empty values are left out.
    always: [(&'static str, String); 2],
    preflight: [(&'static str, String); 3],
    preflight_status: StatusCode,
    varies: bool,
}

fn fits(allowed: &str, origin: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    match allowed.split_once('*') {
        Some((before, after)) => origin
            .strip_prefix(before)
            .and_then(|rest| rest.strip_suffix(after))
            .is_some_and(is_label),
        None => allowed.eq_ignore_ascii_case(origin),
    }
}

fn set_all(values: &[(&str, String)], headers: &mut Headers) {
    let given = values.iter().filter(|(_, value)| !value.is_empty());
    given.for_each(|(name, value)| headers.set(name, value));
}

impl Cors {
    fn mark(&self, request: &Headers, headers: &mut Headers) {
        let is_allowed = |origin: &&str| {
            self.origins.iter().any(|one| fits(one, origin))
                || self
                    .patterns
                    .iter()
                    .any(|one| one.is_match(origin.as_bytes()))
        };
        let any = self.origins.iter().any(|one| one == "*").then_some("*");
        if let Some(origin) = any.or_else(|| request.text("origin").filter(is_allowed)) {
            headers.set("Access-Control-Allow-Origin", origin);
        }
        set_all(&self.always, headers);
        if self.varies && !headers.has_element("vary", "origin") {
            headers.append("Vary", "Origin");
        }
    }
}

impl Filter for Cors {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        let has = |name| call.request.headers.get(name).is_some();
        if call.request.method != Method::OPTIONS
            || !has("origin")
            || !has("access-control-request-method")
        {
            return Step::Next;
        }
        let mut response = Response::new(self.preflight_status);
        self.mark(&call.request.headers, &mut response.headers);
        set_all(&self.preflight, &mut response.headers);
        Step::Reply(Reply {
            response,
            body: Vec::new(),
        })
    }

    fn response(&self, call: &mut Call<'_>, response: &mut Response) {
        self.mark(&call.request.headers, &mut response.headers);
    }
}

fn always(credentials: bool, exposed: String) -> [(&'static str, String); 2] {
    [
        (
            "Access-Control-Allow-Credentials",
            if credentials { "true" } else { "" }.to_owned(),
        ),
        ("Access-Control-Expose-Headers", exposed),
    ]
}

fn preflight(methods: String, headers: String, max_age: u64) -> [(&'static str, String); 3] {
    [
        ("Access-Control-Allow-Methods", methods),
        ("Access-Control-Allow-Headers", headers),
        ("Access-Control-Max-Age", max_age.to_string()),
    ]
}

pub(super) fn from_middleware(spec: Field<'_>, compiler: &mut Compiler<'_>) -> ChainResult {
    if !spec
        .members()
        .any(|field| field.name.starts_with("accessControl") || field.name == "addVaryHeader")
    {
        return Ok(Chain::new());
    }
    let joined = |name| spec.get(name).list().map(|list| list.join(","));
    let patterns = spec.get("accessControlAllowOriginListRegex").list()?;
    let patterns = patterns
        .iter()
        .map(|text| compiler.pattern("accessControlAllowOriginListRegex", text));
    let max_age = spec
        .get("accessControlMaxAge")
        .number()?
        .unwrap_or_default();
    one(Cors {
        origins: spec.get("accessControlAllowOriginList").list()?,
        patterns: patterns.collect::<Result<_, _>>()?,
        always: always(
            spec.get("accessControlAllowCredentials").is_on()?,
            joined("accessControlExposeHeaders")?,
        ),
        preflight: preflight(
            joined("accessControlAllowMethods")?,
            joined("accessControlAllowHeaders")?,
            max_age,
        ),
        preflight_status: StatusCode::OK,
        varies: spec.get("addVaryHeader").is_on()?,
    })
}

fn from_annotations(rule: &Rule<'_>, _: &mut Compiler<'_>) -> ChainResult {
    if !rule.unless_traefik("enable-cors").is_on()? {
        return Ok(Chain::new());
    }
    let text = |name, default: &str| {
        rule.get(name)
            .text()
            .map(|text| text.unwrap_or_else(|| default.to_owned()))
    };
    let origins = Some(rule.get("cors-allow-origin").list()?).filter(|list| !list.is_empty());
    let origins = origins.unwrap_or_else(|| vec!["*".to_owned()]);
    let credentials = rule.get("cors-allow-credentials").switch()?.unwrap_or(true);
    let max_age = rule.get("cors-max-age").number()?.unwrap_or(NGINX_MAX_AGE);
    one(Cors {
        varies: origins != ["*"],
        origins,
        patterns: Vec::new(),
        always: always(credentials, text("cors-expose-headers", "")?),
        preflight: preflight(
            text("cors-allow-methods", NGINX_METHODS)?,
            text("cors-allow-headers", NGINX_HEADERS)?,
            max_age,
        ),
        preflight_status: StatusCode::NO_CONTENT,
    })
}
