//! Proxies client requests to extension API servers, with the user's identity in headers.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use sampan_api::Status;
use sampan_net::{Body, reverse_proxy};

use super::{Context, respond};
use crate::aggregation::table::{ApiServiceEntry, Backend};
use crate::aggregation::{Aggregation, identity};
use crate::streams::forward::{self, Destination};
use crate::streams::links::Origin;
use crate::streams::upgrade;

/// Short, because slow discovery delays every client.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);
const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// A plain-text error, as upstream's aggregator sends.
fn refuse(code: StatusCode, message: &str) -> Response<Body> {
    respond::text_response(code, format!("{message}\n"))
}

fn unavailable() -> Response<Body> {
    refuse(StatusCode::SERVICE_UNAVAILABLE, "service unavailable")
}

pub(super) async fn answer(
    all: &Aggregation,
    one: Arc<ApiServiceEntry>,
    request: Request<Incoming>,
    context: &Context,
) -> Response<Body> {
    let Some(backend) = one.backend.as_ref().filter(|_| one.available) else {
        return unavailable();
    };
    let port = backend.port;
    let found = all
        .services
        .resolve(&backend.namespace, &backend.name, port);
    if let Err(status) = found {
        tracing::info!(service = one.name, %status, "failed to reach the backend of an APIService");
        return unavailable();
    }
    let work = pass_on(all, backend, request, context);
    let is_discovery = context.info.path.trim_matches('/').split('/').count() == 3;
    let answer = if is_discovery && !context.info.is_resource {
        let late = |_| Status::internal("context deadline exceeded");
        let answer = tokio::time::timeout(DISCOVERY_TIMEOUT, work).await;
        answer.map_err(late).flatten()
    } else {
        work.await
    };
    answer.map(without_redirect).unwrap_or_else(|status| {
        all.recheck(&one.name);
        refuse(StatusCode::SERVICE_UNAVAILABLE, &status.message)
    })
}

/// Rejects redirects, which clients would follow with their credentials.
fn without_redirect(answer: Response<Body>) -> Response<Body> {
    if answer.status().is_redirection() && answer.headers().contains_key(http::header::LOCATION) {
        let why = "the backend attempted to redirect this request, which is not permitted";
        return refuse(StatusCode::BAD_GATEWAY, why);
    }
    answer
}

async fn pass_on(
    all: &Aggregation,
    backend: &Backend,
    request: Request<Incoming>,
    context: &Context,
) -> Result<Response<Body>, Status> {
    let client = all.client(backend).map_err(Status::internal)?;
    let path = request
        .uri()
        .path_and_query()
        .map_or("/", |path| path.as_str());
    let url = upgrade::url(&format!("{}{path}", backend.url()))?;
    let mut extra = identity::headers(&context.user);
    if let Ok(id) = HeaderValue::from_str(&context.audit_id) {
        extra.insert(AUDIT_ID, id);
    }
    let to = Destination {
        origin: Origin {
            backend: url.authority().map(ToString::to_string).unwrap_or_default(),
            ..Origin::default()
        },
        url,
        extra,
    };
    let from = context.peer.address.ip();
    if reverse_proxy::wants_upgrade(request.headers()) {
        return upgrade::relay_upgrade(&client, request, from, to).await;
    }
    forward::forward(&client, request, from, to).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_sent_elsewhere() {
        for (code, shown) in [(StatusCode::FOUND, 502), (StatusCode::CREATED, 201)] {
            let mut answer = refuse(code, "");
            respond::set(&mut answer, http::header::LOCATION, "https://elsewhere");
            assert_eq!(without_redirect(answer).status(), shown);
        }
    }
}
