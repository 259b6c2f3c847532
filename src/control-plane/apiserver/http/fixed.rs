//! The handlers of the fixed routes that [`super::routes`] lists.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use http::{HeaderMap, Method, Response};
use sampan_api::registry::Snapshot;
use sampan_api::{Reason, ResourceDef, Status, Verb};
use sampan_net::{Body, routes};
use sampan_util::metrics::family::Family;
use serde::Serialize;
use serde_json::{Value, json};

use super::respond::{self, ResponseFormat};
use super::routes::{Authorized, Failure};
use super::{Front, discovery, negotiate, path};
use crate::registry::server::{method_not_allowed, no_such_resource};

type Reply = Result<Response<Body>, Failure>;

/// How long a request for a key rotation waits for its end before it reports the progress.
const ROTATION_WAIT: Duration = Duration::from_secs(2);

pub(super) async fn index(
    Extension(call): Extension<Arc<Authorized>>,
    headers: HeaderMap,
) -> Reply {
    let rows = call.front.config.registry.snapshot();
    let document = discovery::index(&rows, &call.front.others());
    Ok(discovery::json_answer(&headers, &call.context, &document)?)
}

pub(super) async fn version(
    Extension(call): Extension<Arc<Authorized>>,
    method: Method,
    headers: HeaderMap,
) -> Reply {
    if !matches!(method, Method::GET | Method::HEAD) {
        return Err(method_not_allowed().into());
    }
    negotiate::check_route(&headers, negotiate::DOCUMENT)?;
    let form = discovery::format_or_json(&HeaderMap::new(), &call.context);
    // Always indented: scripts search it line by line.
    let text = format!("{:#}", crate::version::document());
    Ok(respond::json_response(text, &form))
}

pub(super) async fn openapi(
    Extension(call): Extension<Arc<Authorized>>,
    headers: HeaderMap,
) -> Reply {
    let segments = path::split(&call.context.info.path);
    let below = segments.get(1..).unwrap_or_default();
    Ok(super::openapi::answer(&call.front, below, &headers, &call.context).await?)
}

pub(super) async fn metrics(Extension(call): Extension<Arc<Authorized>>) -> Response<Body> {
    let config = &call.front.config;
    let mut text = config.metrics.render();
    count_objects(&call.front, &config.registry.snapshot(), &mut text);
    if let Some(aggregation) = &config.aggregation {
        aggregation.measure(&mut text);
    }
    routes::metrics(text)
}

pub(super) async fn health_metrics(Extension(call): Extension<Arc<Authorized>>) -> Response<Body> {
    routes::metrics(call.front.config.health.checked().render())
}

pub(super) async fn issuer(Extension(call): Extension<Arc<Authorized>>) -> Reply {
    Ok(openid_configuration(&call.front).ok_or_else(no_such_resource)?)
}

pub(super) async fn jwks(Extension(call): Extension<Arc<Authorized>>) -> Reply {
    Ok(key_set(&call.front).ok_or_else(no_such_resource)?)
}

/// Reports how many objects each key encrypts.
pub(super) async fn encryption(
    Extension(call): Extension<Arc<Authorized>>,
    method: Method,
) -> Reply {
    let rotation = call.front.config.rotation.as_ref();
    let rotation = rotation.ok_or_else(no_such_resource)?;
    if method != Method::GET {
        return Err(method_not_allowed().into());
    }
    as_json(&rotation.state().await.map_err(Status::internal)?)
}

/// GET reports the progress of a key rotation; POST starts one.
pub(super) async fn rotation(Extension(call): Extension<Arc<Authorized>>, method: Method) -> Reply {
    let rotation = call.front.config.rotation.as_ref();
    let rotation = rotation.ok_or_else(no_such_resource)?;
    if !matches!(method, Method::GET | Method::POST) {
        return Err(method_not_allowed().into());
    }
    if method == Method::POST && !rotation.is_on_leader() {
        let message =
            "only the cluster's leader rotates keys; `sampan secrets-encrypt rotate-keys` finds it";
        return Err(Status::new(Reason::Conflict, message).into());
    }
    if method == Method::POST && !rotation.begin(true) {
        let message = "a key rotation is in progress; try again when it has finished";
        return Err(Status::new(Reason::Conflict, message).into());
    }
    as_json(&rotation.progress(ROTATION_WAIT).await)
}

fn as_json(document: &impl Serialize) -> Reply {
    let document = serde_json::to_value(document).map_err(Status::internal)?;
    Ok(respond::json_response(
        document.to_string(),
        &ResponseFormat::JSON,
    ))
}

/// Writes the number of stored objects per resource.
fn count_objects(front: &Front, rows: &Snapshot, out: &mut String) {
    let name = "apiserver_storage_objects";
    let help = "[STABLE] Stored objects by resource.";
    let mut family = Family::new(out, name, "gauge", help);
    let is_stored = |row: &&Arc<ResourceDef>| {
        !row.delegated && row.allows(Verb::Create) && row.allows(Verb::List)
    };
    for row in rows.resources().iter().filter(is_stored) {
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
