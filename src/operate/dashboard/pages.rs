//! The routes of the page and its data, without any login.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use sampan_api::Target;
use sampan_client::{Client, ListParams};
use sampan_diagnose::kind::{SubjectError, check_name};
use sampan_diagnose::{Failure, Query, Source, Subject};
use sampan_net::routes::{text, typed};
use serde_json::{Value, json};

use crate::{apps, certificates, cronjobs, nodes, views};

pub(crate) const HTML: &str = "text/html; charset=utf-8";
pub(crate) const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Trusted Types make the browser refuse any string as HTML, should the script ever try.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// No time zone is further from UTC, in seconds.
const MAX_OFFSET: i64 = 18 * 3600;

pub(crate) struct Dashboard {
    pub(crate) source: Source,
    /// The namespace that the page shows until the user selects another. Empty for all.
    pub(crate) namespace: String,
    /// Only inside a server, where the page has no logs and no disks.
    pub(crate) client: Option<Client>,
}

impl Dashboard {
    /// Reads an object or a list of a named API group that the diagnosis has no [`Kind`](sampan_diagnose::Kind) for.
    pub(crate) async fn read(&self, target: &Target) -> Result<Value, Failure> {
        let Some(client) = &self.client else {
            return self.source.fetch(&Query::Discovery(path_of(target))).await;
        };
        let decode = |bytes: &[u8]| {
            serde_json::from_slice::<Value>(bytes)
                .map_err(|error| Failure::Unreachable(error.to_string()))
        };
        if target.name.is_some() {
            return decode(&client.get_raw(target).await?);
        }
        let list = client.list_raw(target, &ListParams::default()).await?;
        let items: Result<Value, Failure> = list.items.iter().map(|item| decode(item)).collect();
        Ok(json!({"items": items?}))
    }
}

fn path_of(target: &Target) -> String {
    let resource = &target.resource;
    let namespace = target
        .namespace
        .iter()
        .map(|namespace| format!("/namespaces/{namespace}"));
    let name = target.name.iter().map(|name| format!("/{name}"));
    format!(
        "/apis/{}/{}{}/{}{}",
        resource.group,
        resource.version,
        String::from_iter(namespace),
        resource.resource,
        String::from_iter(name)
    )
}

type Shared = State<Arc<Dashboard>>;

pub(crate) fn asset(kind: &'static str, content: &'static str) -> MethodRouter {
    get(move || async move { typed(StatusCode::OK, kind, content) })
}

/// The routes that the caller must put behind a login.
pub(crate) fn private(dashboard: Arc<Dashboard>) -> Router {
    Router::new()
        .route("/api/overview", get(overview))
        .route("/api/apps", get(apps))
        .route("/api/cronjobs", get(scheduled))
        .route("/api/history", get(history))
        .route("/api/nodes", get(nodes))
        .route("/api/pods", get(pods))
        .route("/api/certificates", get(hosts))
        .route("/api/why", get(why))
        .route("/api/events", get(events))
        .route("/api/log", get(log))
        .with_state(dashboard)
        .route("/", asset(HTML, include_str!("assets/index.html")))
        .route("/app.js", asset(SCRIPT, include_str!("assets/app.js")))
}

/// Adds what a page needs before the login.
pub(crate) fn with_style(router: Router) -> Router {
    let style = asset("text/css; charset=utf-8", include_str!("assets/app.css"));
    let icon = asset("image/svg+xml", include_str!("assets/icon.svg"));
    router.route("/app.css", style).route("/icon.svg", icon)
}

/// The values of the cookies with this name.
pub(crate) fn cookies(headers: &HeaderMap, name: &str) -> Vec<String> {
    let mut values = Vec::new();
    for line in headers.get_all(header::COOKIE) {
        let line = String::from_utf8_lossy(line.as_bytes());
        let pairs = line.split(';').filter_map(|one| one.trim().split_once('='));
        let named = pairs.filter(|(other, _)| *other == name);
        values.extend(named.map(|(_, value)| value.to_owned()));
    }
    values
}

#[derive(Debug)]
pub(crate) struct ErrorResponse(pub(crate) StatusCode, pub(crate) String);

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        text(self.0, self.1).into_response()
    }
}

impl From<SubjectError> for ErrorResponse {
    fn from(error: SubjectError) -> Self {
        Self(StatusCode::BAD_REQUEST, error.to_string())
    }
}

impl From<Failure> for ErrorResponse {
    fn from(failure: Failure) -> Self {
        Self(StatusCode::BAD_GATEWAY, failure.to_string())
    }
}

impl From<sampan_pki::Error> for ErrorResponse {
    fn from(error: sampan_pki::Error) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    }
}

pub(crate) struct Parameters(BTreeMap<String, String>);

impl Parameters {
    pub(crate) fn of(uri: &Uri) -> Self {
        let pairs = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
        Self(pairs.into_owned().collect())
    }

    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// The page's namespace filter; empty for all.
    fn scope<'a>(&'a self, dashboard: &'a Dashboard) -> Result<&'a str, SubjectError> {
        match self.0.get("scope").map(String::as_str) {
            None => Ok(&dashboard.namespace),
            Some("") => Ok(""),
            Some(namespace) => check_name(namespace),
        }
    }

    /// The viewer's time zone, in seconds ahead of UTC.
    fn offset(&self) -> Result<i64, ErrorResponse> {
        let offset = self.0.get("offset").map_or(Ok(0), |text| text.parse());
        let offset = offset
            .ok()
            .filter(|offset| (-MAX_OFFSET..=MAX_OFFSET).contains(offset));
        offset.ok_or_else(|| {
            let message =
                format!("offset must be a number of seconds from -{MAX_OFFSET} to {MAX_OFFSET}");
            ErrorResponse(StatusCode::BAD_REQUEST, message)
        })
    }

    fn subject(&self) -> Result<Subject, SubjectError> {
        Subject::parse(self.get("object"), self.get("namespace"))
    }
}

pub(crate) async fn protect(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::CACHE_CONTROL, "no-store"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

fn json(value: &Value) -> Response {
    typed(StatusCode::OK, "application/json", value.to_string()).into_response()
}

async fn overview(State(dashboard): Shared, uri: Uri) -> Result<Response, ErrorResponse> {
    let parameters = Parameters::of(&uri);
    let scope = parameters.scope(&dashboard)?;
    Ok(json(&views::overview(&dashboard, scope).await))
}

async fn apps(State(dashboard): Shared, uri: Uri) -> Result<Response, ErrorResponse> {
    let parameters = Parameters::of(&uri);
    let scope = parameters.scope(&dashboard)?;
    Ok(json(&apps::apps(&dashboard, scope).await?))
}

async fn scheduled(State(dashboard): Shared, uri: Uri) -> Result<Response, ErrorResponse> {
    let parameters = Parameters::of(&uri);
    let scope = parameters.scope(&dashboard)?;
    Ok(json(&cronjobs::cronjobs(&dashboard.source, scope).await?))
}

async fn history(State(dashboard): Shared, uri: Uri) -> Result<Response, ErrorResponse> {
    let parameters = Parameters::of(&uri);
    let scope = parameters.scope(&dashboard)?;
    let view = crate::history::view::history(&dashboard, scope, parameters.offset()?);
    Ok(json(&view.await?))
}

async fn nodes(State(dashboard): Shared) -> Response {
    json(&nodes::nodes(&dashboard.source).await)
}

async fn pods(State(dashboard): Shared, uri: Uri) -> Result<Response, ErrorResponse> {
    let parameters = Parameters::of(&uri);
    let (node, scope) = (
        check_name(parameters.get("node"))?,
        parameters.scope(&dashboard)?,
    );
    Ok(json(&nodes::pods(&dashboard.source, node, scope).await?))
}

async fn hosts(State(dashboard): Shared, uri: Uri) -> Result<Response, ErrorResponse> {
    let parameters = Parameters::of(&uri);
    let scope = parameters.scope(&dashboard)?;
    Ok(json(&certificates::hosts(&dashboard.source, scope).await))
}

async fn why(State(dashboard): Shared, uri: Uri) -> Result<Response, ErrorResponse> {
    let subject = Parameters::of(&uri).subject()?;
    Ok(json(&views::why(&dashboard, &subject).await))
}

async fn events(State(dashboard): Shared, uri: Uri) -> Result<Response, ErrorResponse> {
    let parameters = Parameters::of(&uri);
    let namespace = match parameters.get("namespace") {
        "" => parameters.scope(&dashboard)?,
        namespace => check_name(namespace)?,
    };
    let names: Vec<&str> = parameters.get("names").split_terminator(',').collect();
    Ok(json(
        &views::events(&dashboard.source, namespace, &names).await?,
    ))
}

async fn log(State(dashboard): Shared, uri: Uri) -> Result<Response, ErrorResponse> {
    let parameters = Parameters::of(&uri);
    let container = check_name(parameters.get("container"))?;
    let previous = parameters.get("previous") == "true";
    let log = views::log(
        &dashboard.source,
        parameters.subject()?,
        container,
        previous,
    );
    Ok(json(&log.await?))
}
