//! Discovery: the paths below `/api` and `/apis` that name no resource, and the index at `/`.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{ETAG, IF_NONE_MATCH};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use parking_lot::Mutex;
use sampan_api::Status;
use sampan_api::registry::Snapshot;
use sampan_net::{Body, empty};
use serde_json::{Value, json};

use super::negotiate::{self, MediaType, Negotiated, Offer};
use super::respond::{self, ResponseFormat};
use super::{Context, Front, path};
use crate::aggregation::AggregationSnapshot;
use crate::discovery;
use crate::registry::server::{method_not_allowed, no_such_resource};

/// The cached discovery documents for one registry snapshot.
#[derive(Default)]
pub(crate) struct Documents(Mutex<Option<Arc<CachedDiscovery>>>);

pub(crate) struct CachedDiscovery {
    rows: Arc<Snapshot>,
    /// The aggregator's change counter when the documents were built.
    others: u64,
    aggregated: [TaggedDocument; 2],
}

/// A document and its ETag.
struct TaggedDocument {
    text: Bytes,
    tag: String,
}

impl TaggedDocument {
    fn new(document: &Value) -> Self {
        let text = Bytes::from(document.to_string());
        let hash = ring::digest::digest(&ring::digest::SHA512, &text);
        Self {
            tag: sampan_pki::certificate::hex(hash.as_ref()).to_uppercase(),
            text,
        }
    }
}

impl Documents {
    fn of(&self, front: &Front) -> Arc<CachedDiscovery> {
        let others = front.config.aggregation.as_ref();
        let others = others.map_or(0, |all| all.changes());
        let rows = front.config.registry.snapshot();
        let mut made = self.0.lock();
        let is_current =
            |made: &&Arc<CachedDiscovery>| made.others == others && Arc::ptr_eq(&made.rows, &rows);
        if let Some(made) = made.as_ref().filter(is_current) {
            return Arc::clone(made);
        }
        let view = front.others();
        let aggregated = |core| TaggedDocument::new(&discovery::aggregated(&rows, &view, core));
        let new = Arc::new(CachedDiscovery {
            others,
            aggregated: [true, false].map(aggregated),
            rows,
        });
        *made = Some(Arc::clone(&new));
        new
    }
}

/// `None` if the path is no discovery path.
pub(super) fn answer(
    front: &Front,
    method: &Method,
    headers: &HeaderMap,
    context: &Context,
) -> Option<Result<Response<Body>, Status>> {
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    let rows = front.config.registry.snapshot();
    let is_served = |group: &str, version: &str| {
        let mut versions = rows.resources().iter().flat_map(|row| &row.versions);
        versions.any(|one| one.group == group && one.version == version)
    };
    Some(match path::split(&context.info.path)[..] {
        ["api"] | ["api", "v1"] if !is_read => Err(method_not_allowed()),
        ["api"] => group_lists(front, headers, context, true),
        ["api", version] => resource_list(headers, context, &rows, "", version),
        ["apis"] => group_lists(front, headers, context, false),
        ["apis", group] => {
            let document = discovery::group(&rows, &front.others(), group)?;
            json_answer(headers, context, &document)
        }
        ["apis", group, version] if super::resource::is_unserved(front, group, version) => {
            return None;
        }
        ["apis", group, version] if !is_read && is_served(group, version) => {
            Err(method_not_allowed())
        }
        ["apis", group, version] => resource_list(headers, context, &rows, group, version),
        _ => return None,
    })
}

fn form(headers: &HeaderMap, context: &Context) -> Result<ResponseFormat, Status> {
    let offer = Offer {
        protobuf: false,
        transforms: false,
        produces: &[],
    };
    Ok(ResponseFormat {
        negotiated: negotiate::negotiate(headers, &context.query, offer)?,
        ..ResponseFormat::JSON
    })
}

pub(super) fn json_answer(
    headers: &HeaderMap,
    context: &Context,
    document: &Value,
) -> Result<Response<Body>, Status> {
    let form = form(headers, context)?;
    let text = Bytes::from(document.to_string());
    if context.info.path.starts_with("/api") {
        context.record.response_object(&text);
    }
    Ok(respond::json_response(text, &form))
}

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// `/api` and `/apis`: aggregated discovery if the client prefers it.
fn group_lists(
    front: &Front,
    headers: &HeaderMap,
    context: &Context,
    core: bool,
) -> Result<Response<Body>, Status> {
    let rows = front.config.registry.snapshot();
    if wants_aggregated(headers)? {
        let made = front.documents.of(front);
        let tagged = &made.aggregated[usize::from(!core)];
        context.record.response_object(&tagged.text);
        let mut response = tagged_response(tagged, headers);
        respond::set(&mut response, http::header::CONTENT_TYPE, AGGREGATED);
        respond::vary_on_accept(&mut response);
        return Ok(response);
    }
    let document = if core {
        discovery::legacy_versions(&front.config.public_address)
    } else {
        discovery::group_list(&rows, &front.others())
    };
    let form = format_or_json(headers, context);
    let text = Bytes::from(document.to_string());
    context.record.response_object(&text);
    let mut response = respond::json_response(text, &form);
    respond::vary_on_accept(&mut response);
    Ok(response)
}

/// Negotiates the format, falling back to JSON. Clauses for aggregated discovery have already been handled.
pub(super) fn format_or_json(headers: &HeaderMap, context: &Context) -> ResponseFormat {
    form(headers, context).unwrap_or(ResponseFormat {
        negotiated: Negotiated {
            media: MediaType::Json,
            ..Negotiated::JSON
        },
        ..ResponseFormat::JSON
    })
}

fn wants_aggregated(headers: &HeaderMap) -> Result<bool, Status> {
    let header = negotiate::accept_header(headers);
    if header.trim().is_empty() {
        return Ok(false);
    }
    for clause in negotiate::parse_accept(&header) {
        let json = clause.matches("application/json");
        match clause.param("as") {
            Some("APIGroupDiscoveryList")
                if json
                    && clause.param("g") == Some("apidiscovery.k8s.io")
                    && clause.param("v") == Some("v2") =>
            {
                return Ok(true);
            }
            Some(_) => {}
            None if json || clause.matches("application/yaml") => return Ok(false),
            None => {}
        }
    }
    Err(negotiate::not_acceptable())
}

fn tagged_response(tagged: &TaggedDocument, headers: &HeaderMap) -> Response<Body> {
    let quoted = format!("\"{}\"", tagged.tag);
    let known = headers
        .get(IF_NONE_MATCH)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.contains(&tagged.tag));
    let mut response = if known {
        let mut response = Response::new(empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        Response::new(sampan_net::full(tagged.text.clone()))
    };
    if let Ok(value) = HeaderValue::from_str(&quoted) {
        response.headers_mut().insert(ETAG, value);
    }
    response
}

fn resource_list(
    headers: &HeaderMap,
    context: &Context,
    rows: &Snapshot,
    group: &str,
    version: &str,
) -> Result<Response<Body>, Status> {
    let document = discovery::resource_list(rows, group, version).ok_or_else(no_such_resource)?;
    json_answer(headers, context, &document)
}

/// `/`: the list of top-level paths.
pub(super) fn index(rows: &Snapshot, others: &AggregationSnapshot) -> Value {
    let mut paths: Vec<String> = [
        "/.well-known/openid-configuration",
        "/api",
        "/api/v1",
        "/apis",
        "/apis/",
    ]
    .map(str::to_owned)
    .to_vec();
    for row in rows.resources() {
        for served in row.versions.iter().filter(|version| version.served) {
            if !served.group.is_empty() {
                paths.push(format!("/apis/{}", served.group));
                paths.push(format!("/apis/{}/{}", served.group, served.version));
            }
        }
    }
    for one in others.table.delegated() {
        paths.push(format!("/apis/{}", one.group));
        paths.push(one.path());
    }
    paths.extend(
        [
            "/healthz",
            "/livez",
            "/metrics",
            "/metrics/slis",
            "/openapi/v2",
            "/openapi/v3",
            "/openid/v1/jwks",
            "/readyz",
            "/version",
        ]
        .map(str::to_owned),
    );
    paths.sort();
    paths.dedup();
    json!({ "paths": paths })
}
