//! Paths that are no resources: discovery, version, health, metrics, schemas, keys.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::header::{ETAG, IF_NONE_MATCH};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use sampan_api::registry::Snapshot;
use sampan_api::{Reason, ResourceDef, Status, Verb};
use sampan_net::{Body, empty};
use sampan_util::metrics::family::Family;
use serde_json::{Value, json};

use super::negotiate::{self, MediaType, Negotiated, Offer};
use super::respond::{self, Form};
use super::routes::{self, Page};
use super::{Context, Front, openapi};
use crate::aggregation::View;
use crate::registry::server::{method_not_allowed, no_such_resource};
use crate::rotation::Rotation;
use crate::{discovery, version};

/// Documents made for one state of the rows.
#[derive(Default)]
pub(crate) struct Documents(Mutex<Option<Arc<Made>>>);

pub(crate) struct Made {
    rows: Arc<Snapshot>,
    /// Counts what is learnt of other API servers.
    others: u64,
    aggregated: [Tagged; 2],
}

/// A document and the hash that says whether it has changed.
struct Tagged {
    text: Bytes,
    tag: String,
}

impl Tagged {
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
    fn of(&self, front: &Front) -> Arc<Made> {
        let others = front.config.aggregation.as_ref();
        let others = others.map_or(0, |all| all.changes());
        let rows = front.config.registry.snapshot();
        let mut made = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_current =
            |made: &&Arc<Made>| made.others == others && Arc::ptr_eq(&made.rows, &rows);
        if let Some(made) = made.as_ref().filter(is_current) {
            return Arc::clone(made);
        }
        let view = front.others();
        let aggregated = |core| Tagged::new(&discovery::aggregated(&rows, &view, core));
        let new = Arc::new(Made {
            others,
            aggregated: [true, false].map(aggregated),
            rows,
        });
        *made = Some(Arc::clone(&new));
        new
    }
}

pub(super) async fn answer(
    front: &Front,
    request: &Parts,
    context: &Context,
) -> Result<Response<Body>, Status> {
    let path = context.info.path.as_str();
    let is_read = matches!(request.method, Method::GET | Method::HEAD);
    let Some((page, parts)) = routes::authorized(path) else {
        return Ok(respond::page_not_found());
    };
    let rows = front.config.registry.snapshot();
    match (page, parts.as_slice()) {
        (Page::Health, _) => {
            let answer = front
                .config
                .health
                .answer(path, request.uri.query().unwrap_or_default());
            Ok(answer.unwrap_or_else(respond::page_not_found))
        }
        (Page::CoreVersions | Page::Version, _) | (Page::CoreResources, ["v1"]) if !is_read => {
            Err(method_not_allowed())
        }
        (Page::CoreVersions | Page::Groups, _) => {
            group_lists(front, &request.headers, context, page == Page::CoreVersions)
        }
        (Page::Group, [group]) => match discovery::group(&rows, &front.others(), group) {
            Some(document) => json_answer(&request.headers, context, &document),
            None => Ok(respond::page_not_found()),
        },
        (Page::CoreResources, [version]) => {
            resource_list(&request.headers, context, &rows, "", version)
        }
        (Page::Resources, [group, version]) => {
            if super::resource::is_unserved(front, group, version) {
                return Ok(respond::page_not_found());
            }
            let served = |row: &Arc<ResourceDef>| {
                let mut versions = row.versions.iter();
                versions.any(|one| one.group == *group && one.version == *version)
            };
            if !is_read && rows.rows().iter().any(served) {
                return Err(method_not_allowed());
            }
            resource_list(&request.headers, context, &rows, group, version)
        }
        (Page::Version, _) => {
            negotiate::check_route(&request.headers, negotiate::DOCUMENT)?;
            let form = form_or_json(&HeaderMap::new(), context);
            // On lines, whoever asks: scripts look for one of them.
            Ok(respond::json_response(
                format!("{:#}", version::document()),
                &form,
            ))
        }
        (Page::Metrics, _) => {
            let mut text = front.config.metrics.render();
            count_objects(front, &rows, &mut text);
            if let Some(others) = &front.config.aggregation {
                others.measure(&mut text);
            }
            Ok(exposition(text))
        }
        (Page::HealthMetrics, _) => Ok(exposition(front.config.health.checked().render())),
        (Page::Issuer, _) => openid_configuration(front).ok_or_else(no_such_resource),
        (Page::KeySet, _) => key_set(front).ok_or_else(no_such_resource),
        (Page::Encryption | Page::Rotation, _) => {
            let rotation = front.config.rotation.as_ref();
            let rotation = rotation.ok_or_else(no_such_resource)?;
            encryption(rotation, page, &request.method).await
        }
        (Page::OpenApi, rest) => openapi::answer(front, rest, &request.headers, context).await,
        (Page::Index, _) => json_answer(&request.headers, context, &index(&rows, &front.others())),
        _ => Ok(respond::page_not_found()),
    }
}

fn form(headers: &HeaderMap, context: &Context) -> Result<Form, Status> {
    let offer = Offer {
        protobuf: false,
        transforms: false,
        produces: &[],
    };
    Ok(Form {
        negotiated: negotiate::negotiate(headers, &context.query, offer)?,
        ..Form::JSON
    })
}

fn json_answer(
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

/// `/api` and `/apis`: the aggregated form if the client prefers it.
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
    let form = form_or_json(headers, context);
    let text = Bytes::from(document.to_string());
    context.record.response_object(&text);
    let mut response = respond::json_response(text, &form);
    respond::vary_on_accept(&mut response);
    Ok(response)
}

/// Clauses that ask for aggregated discovery have been looked at already.
fn form_or_json(headers: &HeaderMap, context: &Context) -> Form {
    form(headers, context).unwrap_or(Form {
        negotiated: Negotiated {
            media: MediaType::Json,
            ..Negotiated::JSON
        },
        ..Form::JSON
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

fn tagged_response(tagged: &Tagged, headers: &HeaderMap) -> Response<Body> {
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

/// How long who asks for the end of a rotation waits before it is told how far it is.
const PATIENCE: Duration = Duration::from_secs(2);

/// Reading tells what is encrypted by which key, and how far a rotation is; posting begins one.
async fn encryption(
    rotation: &Arc<Rotation>,
    page: Page,
    method: &Method,
) -> Result<Response<Body>, Status> {
    let document = match (page, method.as_str()) {
        (Page::Encryption, "GET") => {
            let state = rotation.state().await.map_err(Status::internal)?;
            serde_json::to_value(state)
        }
        (Page::Rotation, "GET") => serde_json::to_value(rotation.progress(PATIENCE).await),
        (Page::Rotation, "POST") => {
            if !rotation.begin(true) {
                let message = "a rotation is under way; ask again for a new key when it has ended";
                return Err(Status::new(Reason::Conflict, message));
            }
            serde_json::to_value(rotation.progress(PATIENCE).await)
        }
        _ => return Err(method_not_allowed()),
    };
    let document = document.map_err(Status::internal)?;
    Ok(respond::json_response(document.to_string(), &Form::JSON))
}

/// How many objects of each kind are stored here.
fn count_objects(front: &Front, rows: &Snapshot, out: &mut String) {
    let name = "apiserver_storage_objects";
    let help = "[STABLE] Stored objects by resource.";
    let mut family = Family::new(out, name, "gauge", help);
    let is_stored = |row: &&Arc<ResourceDef>| {
        !row.delegated && row.allows(Verb::Create) && row.allows(Verb::List)
    };
    for row in rows.rows().iter().filter(is_stored) {
        let (version, plural) = (row.storage_version(), &row.plural);
        let objects = front
            .config
            .pipeline
            .size(&version.group, &version.version, plural);
        let dot = if version.group.is_empty() { "" } else { "." };
        let labels = format!("resource=\"{plural}{dot}{}\"", version.group);
        family.series(&labels, objects);
    }
}

/// Figures in the text form of Prometheus.
pub fn exposition(figures: String) -> Response<Body> {
    let mut response = respond::text_response(StatusCode::OK, figures);
    respond::set(
        &mut response,
        http::header::CONTENT_TYPE,
        "text/plain; version=0.0.4; charset=utf-8; escaping=underscores",
    );
    response
}

fn openid_configuration(front: &Front) -> Option<Response<Body>> {
    let tokens = front.config.authenticator.service_accounts()?;
    let algorithms: Vec<Value> = tokens.key_set()["keys"]
        .as_array()?
        .iter()
        .map(|key| key["alg"].clone())
        .collect();
    let document = json!({
        "issuer": tokens.issuer(),
        "jwks_uri": format!("https://{}/openid/v1/jwks", front.config.public_address),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": algorithms,
    });
    Some(typed(&document, "application/json"))
}

fn key_set(front: &Front) -> Option<Response<Body>> {
    let tokens = front.config.authenticator.service_accounts()?;
    Some(typed(&tokens.key_set(), "application/jwk-set+json"))
}

fn typed(document: &Value, media: &'static str) -> Response<Body> {
    let mut response = Response::new(sampan_net::full(document.to_string()));
    respond::set(&mut response, http::header::CONTENT_TYPE, media);
    respond::set(
        &mut response,
        http::header::CACHE_CONTROL,
        "public, max-age=3600",
    );
    response
}

/// `/`: what else there is.
fn index(rows: &Snapshot, others: &View) -> Value {
    let mut paths: Vec<String> = [
        "/.well-known/openid-configuration",
        "/api",
        "/api/v1",
        "/apis",
        "/apis/",
    ]
    .map(str::to_owned)
    .to_vec();
    for row in rows.rows() {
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
