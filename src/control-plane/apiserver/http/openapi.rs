//! `/openapi/v2` and `/openapi/v3`: content negotiation and caching of the documents.

use std::sync::Arc;

use futures_util::stream;
use http::header::{
    CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, ETAG, EXPIRES, IF_NONE_MATCH, LOCATION, VARY,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use sampan_api::Status;
use sampan_api::registry::Snapshot;
use sampan_net::{Body, empty, full, stream_body};

use super::{Context, Front, negotiate, respond};
use crate::openapi::{
    DocumentFormat, DocumentId, Download, Downloads, Flavor, document_v2, document_v3, hash, index,
    tags, url,
};

/// The protobuf media types. The first of each pair is used in responses.
const BINARY: [[&str; 2]; 2] = [
    [
        "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
        "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    ],
    [
        "application/com.github.proto-openapi.spec.v3.v1.0+protobuf",
        "application/com.github.proto-openapi.spec.v3@v1.0+protobuf",
    ],
];
const JSON: &str = "application/json";

/// How long clients may cache a document requested by its hash.
const A_YEAR: jiff::SignedDuration = jiff::SignedDuration::from_hours(365 * 24);

/// The downloads by version, so that the small v3 documents do not wait while the large v2 document is generated.
#[derive(Default)]
pub(super) struct Documents {
    v2: Downloads,
    v3: Downloads,
}

/// Serves a path below `/openapi`.
pub(super) async fn answer(
    front: &Front,
    path: &[&str],
    headers: &HeaderMap,
    context: &Context,
) -> Result<Response<Body>, Status> {
    let rows = front.config.registry.snapshot();
    match path {
        ["v2"] => whole(front, rows, headers).await,
        ["v3"] => {
            let index = index(&rows, &front.others()).to_string();
            let tag = hash(&index);
            Ok(match is_known(headers, &tag) {
                true => not_modified(&tag),
                false => tagged(full(index), JSON, &tag),
            })
        }
        ["v3", key @ ..] => of_key(front, &rows, &key.join("/"), headers, context).await,
        _ => Ok(respond::page_not_found()),
    }
}

/// The first accepted format that is supported, with its media type.
fn form(headers: &HeaderMap, flavor: Flavor) -> Option<(DocumentFormat, &'static str)> {
    let header = negotiate::accept_header(headers);
    let header = match header.trim() {
        "" => "*/*",
        header => header,
    };
    let binary = BINARY[usize::from(flavor == Flavor::V3)];
    negotiate::parse_accept(header)
        .iter()
        .find_map(|clause| match clause {
            clause if clause.matches(JSON) => Some((DocumentFormat::Json, JSON)),
            clause if binary.iter().any(|media| clause.matches(media)) => {
                Some((DocumentFormat::Binary, binary[0]))
            }
            _ => None,
        })
}

fn not_acceptable() -> Response<Body> {
    let mut response = Response::new(empty());
    *response.status_mut() = StatusCode::NOT_ACCEPTABLE;
    response
}

async fn whole(
    front: &Front,
    rows: Arc<Snapshot>,
    headers: &HeaderMap,
) -> Result<Response<Body>, Status> {
    let Some((form, media)) = form(headers, Flavor::V2) else {
        return Ok(not_acceptable());
    };
    let view = front.others();
    let others = match &front.config.aggregation {
        Some(all) => all.swagger().await,
        None => Vec::new(),
    };
    let of_others: Vec<&str> = others.iter().map(|other| other.tag.as_str()).collect();
    let tag = hash(&format!("v2 {} {of_others:?}", index(&rows, &view)));
    if is_known(headers, &tag) {
        return Ok(not_modified(&tag));
    }

    let id = DocumentId {
        key: String::new(),
        tag: tag.clone(),
        format: form,
    };
    let generate = move || document_v2(&rows, form, &others);
    let download = front.openapi.v2.start(id, generate).await?;
    Ok(streamed(download, media, &tag))
}

async fn of_key(
    front: &Front,
    rows: &Arc<Snapshot>,
    key: &str,
    headers: &HeaderMap,
    context: &Context,
) -> Result<Response<Body>, Status> {
    let Some(tag) = tags(rows).remove(key) else {
        return Ok(respond::page_not_found());
    };
    let Some((form, media)) = form(headers, Flavor::V3) else {
        return Ok(not_acceptable());
    };
    let asked = context.query.first("hash").filter(|hash| !hash.is_empty());
    if asked.is_some_and(|asked| asked != tag) {
        return Ok(moved(&url(key, &tag)));
    }
    if is_known(headers, &tag) {
        return Ok(not_modified(&tag));
    }

    let id = DocumentId {
        key: key.to_owned(),
        tag: tag.clone(),
        format: form,
    };
    let (rows, key) = (Arc::clone(rows), key.to_owned());
    let generate = move || document_v3(&rows, &key, form).unwrap_or_default();
    let download = front.openapi.v3.start(id, generate).await?;
    let mut response = streamed(download, media, &tag);
    if asked.is_some() {
        respond::set(&mut response, CACHE_CONTROL, "public, immutable");
        let end = (jiff::Timestamp::now() + A_YEAR).strftime("%a, %d %b %Y %H:%M:%S GMT");
        if let Ok(value) = HeaderValue::from_str(&end.to_string()) {
            response.headers_mut().insert(EXPIRES, value);
        }
    }
    Ok(response)
}

fn is_known(headers: &HeaderMap, tag: &str) -> bool {
    headers
        .get(IF_NONE_MATCH)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.contains(tag))
}

fn set_tag(response: &mut Response<Body>, tag: &str) {
    if let Ok(value) = HeaderValue::from_str(&format!("\"{tag}\"")) {
        response.headers_mut().insert(ETAG, value);
    }
}

fn not_modified(tag: &str) -> Response<Body> {
    let mut response = Response::new(empty());
    *response.status_mut() = StatusCode::NOT_MODIFIED;
    set_tag(&mut response, tag);
    response
}

fn moved(to: &str) -> Response<Body> {
    let mut response = Response::new(empty());
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    if let Ok(value) = HeaderValue::from_str(to) {
        response.headers_mut().insert(LOCATION, value);
    }
    response
}

fn streamed(download: Download, media: &'static str, tag: &str) -> Response<Body> {
    let length = HeaderValue::from(download.remaining);
    let mut response = tagged(stream_body(stream::iter(download)), media, tag);
    response.headers_mut().insert(CONTENT_LENGTH, length);
    response
}

fn tagged(document: Body, media: &'static str, tag: &str) -> Response<Body> {
    let mut response = Response::new(document);
    respond::set(&mut response, CONTENT_TYPE, media);
    respond::set(&mut response, VARY, "Accept");
    set_tag(&mut response, tag);
    response
}
