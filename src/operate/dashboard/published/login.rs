//! The routes of the published dashboard: pairing, and the login of paired devices.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::{HeaderMap, StatusCode, header};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use sampan_client::{Client, Lister};
use sampan_net::routes::typed;

use super::state::{self, Publication};
use super::{Error, lan};
use crate::pages::{self, Dashboard, ErrorResponse, HTML, SCRIPT};

/// With this prefix, browsers accept it only from this very host, over HTTPS.
const COOKIE: &str = "__Host-sampan";
/// The longest that browsers allow. Each visit renews it.
const COOKIE_SECONDS: u32 = 400 * 86_400;
const TOKEN_HEADER: &str = "x-sampan-token";
const PAIR_PAGE: &str = include_str!("../assets/pair.html");

pub(super) struct Login {
    pub(super) client: Client,
    pub(super) state: Publication,
    pub(super) nodes: Lister<Node>,
}

type Shared = State<Arc<Login>>;

pub(super) fn router(dashboard: Arc<Dashboard>, login: Login) -> Router {
    let login = Arc::new(login);
    // Opening the link does not use it up: scanners and messengers fetch links for their previews.
    let pairing = get(|| async { typed(StatusCode::OK, HTML, PAIR_PAGE) }).post(pair);
    let router = pages::private(dashboard)
        .layer(middleware::from_fn_with_state(
            Arc::clone(&login),
            authenticate,
        ))
        .route("/pair", pairing.with_state(Arc::clone(&login)))
        .route(
            "/pair.js",
            pages::asset(SCRIPT, include_str!("../assets/pair.js")),
        );
    pages::with_style(router)
        .layer(middleware::from_fn_with_state(login, only_lan))
        .layer(middleware::map_response(pages::protect))
}

impl From<Error> for ErrorResponse {
    fn from(error: Error) -> Self {
        let status = match error {
            Error::InvalidToken => StatusCode::UNAUTHORIZED,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
    }
}

async fn only_lan(
    State(login): Shared,
    request: Request,
    next: Next,
) -> Result<Response, ErrorResponse> {
    let nodes = login.nodes.list(None);
    let cluster = Vec::from_iter(nodes.iter().flat_map(|node| lan::ranges_of(node)));
    let verdict = lan::admit(request.headers(), &login.state, &cluster);
    verdict.map_err(|refusal| ErrorResponse(StatusCode::FORBIDDEN, format!("{refusal}\n")))?;
    Ok(next.run(request).await)
}

fn set_cookie(secret: &str) -> [(header::HeaderName, String); 1] {
    let attributes = "Path=/; Secure; HttpOnly; SameSite=Lax";
    let cookie = format!("{COOKIE}={secret}; Max-Age={COOKIE_SECONDS}; {attributes}");
    [(header::SET_COOKIE, cookie)]
}

impl Login {
    /// The watched state suffices without a quorum. It may lack a device that another server has paired just now.
    async fn is_paired(&self, secret: &str) -> Result<bool, Error> {
        Ok(self.state.is_paired(secret) || state::read(&self.client).await?.is_paired(secret))
    }
}

async fn authenticate(
    State(login): Shared,
    request: Request,
    next: Next,
) -> Result<Response, ErrorResponse> {
    let secret = match pages::cookies(request.headers(), COOKIE).pop() {
        Some(secret) if login.is_paired(&secret).await? => secret,
        _ => return Ok(typed(StatusCode::UNAUTHORIZED, HTML, PAIR_PAGE).into_response()),
    };
    let renewal = (request.uri().path() == "/").then(|| set_cookie(&secret));
    Ok((renewal, next.run(request).await).into_response())
}

async fn pair(State(login): Shared, headers: HeaderMap) -> Result<Response, ErrorResponse> {
    let token = headers.get(TOKEN_HEADER).and_then(|one| one.to_str().ok());
    let (token, now) = (
        token.ok_or(Error::InvalidToken)?,
        Timestamp::now().as_second(),
    );
    let secret = state::update(&login.client, |state| state.redeem(token, now)).await?;
    Ok((StatusCode::NO_CONTENT, set_cookie(&secret)).into_response())
}
