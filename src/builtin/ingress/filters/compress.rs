//! Compresses responses with gzip. This decides; the transfer encodes as the body streams.

use super::{Chain, ChainResult, Filter, FilterDefinition, one};
use crate::compile::Compiler;
use crate::fields::Field;
use crate::proxy::call::Call;
use crate::sources::annotations::Rule;
use crate::wire::{Headers, Response};

pub(super) const SPELLING: FilterDefinition = FilterDefinition {
    restricts: false,
    middlewares: &[("compress", from_middleware)],
    annotations: from_annotations,
};

const DEFAULT_MIN_BYTES: u64 = 1024;
/// Starts of the media types that are compressed already or must not be held back.
const UNSUITABLE: [&str; 12] = [
    "application/grpc",
    "application/gzip",
    "application/zip",
    "application/zstd",
    "audio/",
    "font/woff",
    "image/avif",
    "image/jpeg",
    "image/png",
    "image/webp",
    "text/event-stream",
    "video/",
];

struct Compress {
    min_bytes: u64,
    /// All if empty.
    included: Vec<String>,
    excluded: Vec<String>,
}

fn accepts_gzip(request: &Headers) -> bool {
    request
        .elements("accept-encoding")
        .filter_map(|one| str::from_utf8(one).ok())
        .any(|one| {
            let (coding, parameter) = one.split_once(';').unwrap_or((one, ""));
            let is_refused = parameter
                .trim()
                .strip_prefix("q=")
                .is_some_and(|weight| weight.parse() == Ok(0.0));
            coding.trim().eq_ignore_ascii_case("gzip") && !is_refused
        })
}

impl Filter for Compress {
    fn response(&self, call: &mut Call<'_>, response: &mut Response) {
        let headers = &mut response.headers;
        let media_type = headers.text("content-type").unwrap_or_default();
        let is = |start: &str| {
            media_type
                .get(..start.len())
                .is_some_and(|one| one.eq_ignore_ascii_case(start))
        };
        let is_among = |list: &[String]| list.iter().any(|one| is(one));
        let is_suitable = response.framing.has_body
            && response
                .framing
                .length
                .is_none_or(|length| length >= self.min_bytes)
            && (self.included.is_empty() || is_among(&self.included))
            && !is_among(&self.excluded)
            && !UNSUITABLE.into_iter().any(is)
            && headers
                .get("content-encoding")
                .or(headers.get("content-range"))
                .is_none()
            && !headers.has_element("cache-control", "no-transform");
        if is_suitable && !headers.has_element("vary", "accept-encoding") {
            headers.append("Vary", "Accept-Encoding");
        }
        call.compress |= is_suitable && accepts_gzip(&call.request.headers);
    }
}

/// Makes the headers those of the compressed body.
pub(crate) fn describe(headers: &mut Headers) {
    headers.append("Content-Encoding", "gzip");
    headers.remove("accept-ranges");
    if let Some(weak) = headers
        .text("etag")
        .filter(|tag| tag.starts_with('"'))
        .map(|tag| format!("W/{tag}"))
    {
        headers.set("ETag", weak);
    }
}

fn from_middleware(spec: Field<'_>, _: &mut Compiler<'_>) -> ChainResult {
    let encodings = spec.get("encodings");
    if encodings.items().any(|one| one.value == "gzip") {
        encodings.accept();
    }
    one(Compress {
        min_bytes: spec
            .get("minResponseBodyBytes")
            .number()?
            .unwrap_or(DEFAULT_MIN_BYTES),
        included: spec.get("includedContentTypes").list()?,
        excluded: spec.get("excludedContentTypes").list()?,
    })
}

fn from_annotations(rule: &Rule<'_>, _: &mut Compiler<'_>) -> ChainResult {
    match rule.get("use-gzip").is_on()? {
        true => one(Compress {
            min_bytes: DEFAULT_MIN_BYTES,
            included: Vec::new(),
            excluded: Vec::new(),
        }),
        false => Ok(Chain::new()),
    }
}
