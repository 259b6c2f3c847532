//! Limits the size of request bodies.

use http::StatusCode;

use super::{Chain, ChainResult, Filter, FilterDefinition, Step, one};
use crate::class::Dialect;
use crate::compile::Compiler;
use crate::fields::Field;
use crate::proxy::call::Call;
use crate::sources::annotations::Rule;

pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: false,
    middlewares: &[("buffering", from_middleware)],
    annotations: from_annotations,
};

const NGINX_DEFAULT_BYTES: u64 = 1 << 20;

struct BodySize(u64);

impl Filter for BodySize {
    fn request<'a>(&'a self, call: &'a mut Call<'_>) -> Step<'a> {
        if call.request.framing.length > Some(self.0) {
            return StatusCode::PAYLOAD_TOO_LARGE.into();
        }
        call.max_body_bytes = Some(call.max_body_bytes.map_or(self.0, |max| max.min(self.0)));
        Step::Next
    }
}

fn build(max: Option<u64>) -> ChainResult {
    max.filter(|max| *max > 0)
        .map_or(Ok(Chain::new()), |max| one(BodySize(max)))
}

fn from_middleware(spec: Field<'_>, _: &mut Compiler<'_>) -> ChainResult {
    // Bodies stream, so nothing is held in memory or on disk.
    spec.get("memRequestBodyBytes").accept();
    spec.get("memResponseBodyBytes").accept();
    build(
        spec.get("maxRequestBodyBytes")
            .number::<i64>()?
            .and_then(|max| max.try_into().ok()),
    )
}

fn from_annotations(rule: &Rule<'_>, _: &mut Compiler<'_>) -> ChainResult {
    let given = rule
        .get("proxy-body-size")
        .parse("a size such as 50m, or 0 for no limit", size)?;
    build(given.or((rule.dialect == Dialect::Nginx).then_some(NGINX_DEFAULT_BYTES)))
}

fn size(value: &str) -> Option<u64> {
    let unit = value.trim_start_matches(|c: char| c.is_ascii_digit());
    let number: u64 = value.strip_suffix(unit)?.parse().ok()?;
    let shift = match unit.to_ascii_lowercase().trim_end_matches(['b', 'i']) {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        _ => return None,
    };
    number.checked_mul(1 << shift)
}
