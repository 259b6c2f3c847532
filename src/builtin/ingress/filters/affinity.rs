//! Keeps a client on one endpoint, by a cookie that every node understands.

use super::{Chain, ChainResult, Filter, FilterDefinition, Step, one};
use crate::compile::Compiler;
use crate::fields::Field;
use crate::problem::Problem;
use crate::proxy::call::Call;
use crate::sources::annotations::Rule;
use crate::wire::Response;

/// In Traefik it is a setting of the backend.
pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: false,
    middlewares: &[],
    annotations: from_annotations,
};

struct Affinity {
    name: String,
    /// Each begins with `; `.
    attributes: String,
    is_secure: bool,
}

impl Affinity {
    fn endpoint(&self, call: &Call<'_>) -> Option<u64> {
        let fields = call
            .request
            .headers
            .all("cookie")
            .filter_map(|value| str::from_utf8(value).ok());
        let cookies = fields
            .flat_map(|field| field.split(';'))
            .filter_map(|cookie| cookie.trim().split_once('='));
        let mut ours = cookies.filter(|(name, _)| *name == self.name);
        ours.find_map(|(_, value)| u64::from_str_radix(value, 16).ok())
    }
}

impl Filter for Affinity {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        call.endpoint = self.endpoint(call).or(call.endpoint);
        Step::Next
    }

    fn response(&self, call: &mut Call<'_>, response: &mut Response) {
        if let Some(id) = call.endpoint.filter(|id| Some(*id) != self.endpoint(call)) {
            let secure = if self.is_secure || call.is_https {
                "; Secure"
            } else {
                ""
            };
            response.headers.append(
                "Set-Cookie",
                format!("{}={id:016x}{}{secure}", self.name, self.attributes),
            );
        }
    }
}

/// `get` finds a setting by Traefik's name for it.
fn read<'a>(
    get: impl Fn(&'static str) -> Field<'a>,
    name: &str,
    is_http_only: bool,
) -> Result<Affinity, Problem> {
    let word = |key| {
        let is_legal = |c: char| c.is_ascii_graphic() && !";=,\"".contains(c);
        let parsed = get(key).parse("text that fits into a cookie", |text| {
            text.chars().all(is_legal).then(|| text.to_owned())
        });
        parsed.map(|text| text.filter(|text| !text.is_empty()))
    };
    let mut attributes = format!("; Path={}", word("path")?.as_deref().unwrap_or("/"));
    for (key, attribute) in [("domain", "Domain"), ("sameSite", "SameSite")] {
        attributes.extend(word(key)?.map(|value| format!("; {attribute}={value}")));
    }
    let max_age = get("maxAge")
        .number::<i64>()?
        .filter(|seconds| *seconds != 0);
    attributes.extend(max_age.map(|seconds| format!("; Max-Age={seconds}")));
    if get("httpOnly").switch()?.unwrap_or(is_http_only) {
        attributes += "; HttpOnly";
    }
    Ok(Affinity {
        name: word("name")?.unwrap_or_else(|| name.to_owned()),
        attributes,
        is_secure: get("secure").is_on()?,
    })
}

/// Without a name, each Service has a cookie of its own.
pub(crate) fn from_sticky<'a>(
    get: impl Fn(&'static str) -> Field<'a>,
    service: &str,
) -> ChainResult {
    one(read(get, &format!("_{service}"), false)?)
}

fn from_annotations(rule: &Rule<'_>, _: &mut Compiler<'_>) -> ChainResult {
    if rule
        .unless_traefik("affinity")
        .parse("cookie", |kind| (kind == "cookie").then_some(()))?
        .is_none()
    {
        return Ok(Chain::new());
    }
    // A client stays for as long as its endpoint answers, and `Max-Age` says what `Expires` would.
    rule.get("affinity-mode").accept();
    rule.get("session-cookie-change-on-failure").accept();
    let expires = rule.get("session-cookie-expires").accept();
    let get = |key: &'static str| match key {
        "maxAge" => Some(rule.get("session-cookie-max-age"))
            .filter(|field| field.exists())
            .unwrap_or(expires),
        _ => rule.get(&format!("session-cookie-{key}")),
    };
    one(read(get, "INGRESSCOOKIE", true)?)
}
