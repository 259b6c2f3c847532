//! The `CORS` filter. Unlike in the other dialects, its wildcards work with credentials, and so
//! echo the request.

use http::{Method, StatusCode};

use crate::fields::Field;
use crate::filters::{ChainResult, Filter, Reply, Step, one};
use crate::proxy::call::Call;
use crate::wire::{Headers, Response};

const DEFAULT_MAX_AGE: u32 = 5;
const REQUEST_METHOD: &str = "access-control-request-method";

struct Cors {
    /// In lower case.
    origins: Vec<String>,
    credentials: bool,
    methods: String,
    headers: String,
    exposed: String,
    max_age: u32,
}

fn fits(allowed: &str, origin: &str) -> bool {
    let is_of_host = |c: char| c.is_ascii_alphanumeric() || "-.".contains(c);
    match allowed.split_once('*') {
        Some(("", "")) => true,
        Some((before, after)) => origin
            .strip_prefix(before)
            .and_then(|rest| rest.strip_suffix(after))
            .is_some_and(|labels| !labels.is_empty() && labels.chars().all(is_of_host)),
        None => allowed == origin,
    }
}

/// Browsers leave it out.
fn without_usual_port(origin: &str) -> String {
    let origin = origin.to_ascii_lowercase();
    let usual = if origin.starts_with("https:") {
        ":443"
    } else {
        ":80"
    };
    origin.strip_suffix(usual).unwrap_or(&origin).to_owned()
}

impl Cors {
    /// Returns whether the origin is allowed. The backend's own CORS headers do not count.
    fn mark(&self, request: &Headers, response: &mut Headers) -> bool {
        response.remove_if(|name| name.to_ascii_lowercase().starts_with(b"access-control-"));
        if !response.has_element("vary", "origin") {
            response.append("Vary", "Origin");
        }
        let is_allowed = |origin: &&str| {
            let origin = without_usual_port(origin);
            self.origins.iter().any(|one| fits(one, &origin))
        };
        let Some(origin) = request.text("origin").filter(is_allowed) else {
            return false;
        };
        response.append("Access-Control-Allow-Origin", origin);
        if self.credentials {
            response.append("Access-Control-Allow-Credentials", "true");
        }
        if !self.exposed.is_empty() {
            response.append("Access-Control-Expose-Headers", &self.exposed);
        }
        true
    }
}

impl Filter for Cors {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        let request = &call.request.headers;
        let has = |name| request.get(name).is_some();
        if call.request.method != Method::OPTIONS || !has("origin") || !has(REQUEST_METHOD) {
            return Step::Next;
        }
        let mut response = Response::new(StatusCode::NO_CONTENT);
        if self.mark(request, &mut response.headers) {
            for (name, allowed, wanted) in [
                (
                    "Access-Control-Allow-Methods",
                    &self.methods,
                    REQUEST_METHOD,
                ),
                (
                    "Access-Control-Allow-Headers",
                    &self.headers,
                    "access-control-request-headers",
                ),
            ] {
                let value = if allowed == "*" {
                    request.text(wanted)
                } else {
                    Some(&**allowed)
                };
                if let Some(value) = value.filter(|value| !value.is_empty()) {
                    response.headers.append(name, value);
                }
            }
            response
                .headers
                .append("Access-Control-Max-Age", self.max_age.to_string());
        }
        let body = Vec::new();
        Step::Reply(Reply { response, body })
    }

    fn response(&self, call: &mut Call<'_>, response: &mut Response) {
        self.mark(&call.request.headers, &mut response.headers);
    }
}

pub(super) fn build(spec: Field<'_>) -> ChainResult {
    let joined = |name| spec.get(name).list().map(|list| list.join(", "));
    let origins = spec.get("allowOrigins").list()?;
    one(Cors {
        origins: origins.iter().map(|one| without_usual_port(one)).collect(),
        credentials: spec.get("allowCredentials").is_on()?,
        methods: joined("allowMethods")?,
        headers: joined("allowHeaders")?,
        exposed: joined("exposeHeaders")?,
        max_age: spec.get("maxAge").number()?.unwrap_or(DEFAULT_MAX_AGE),
    })
}
