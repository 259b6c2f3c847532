//! The login of plain `sampan dashboard`: a one-time link in the terminal, and sessions that end with the command.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::{StatusCode, Uri, header};
use parking_lot::{Mutex, MutexGuard};
use sampan_diagnose::Source;

use crate::pages::{self, Dashboard, ErrorResponse, Parameters};
use crate::session::Sessions;

struct Login {
    /// Cookies are not scoped by port, so the name has it.
    cookie: String,
    sessions: Mutex<Sessions>,
    announce: Box<dyn Fn(&str) + Send + Sync>,
}

/// `announce` gets the path of the first link at once, and that of a new one whenever the last has been used.
pub fn router(
    source: Source,
    namespace: &str,
    port: u16,
    announce: impl Fn(&str) + Send + Sync + 'static,
) -> Result<Router, sampan_pki::Error> {
    let login = Arc::new(Login {
        cookie: format!("sampan-{port}"),
        sessions: Mutex::default(),
        announce: Box::new(announce),
    });
    login.renew_link()?;

    let dashboard = Dashboard {
        source,
        namespace: namespace.to_owned(),
        client: None,
    };
    let redeem = get(redeem).head(|| async { StatusCode::METHOD_NOT_ALLOWED });
    let router = pages::private(Arc::new(dashboard))
        .layer(middleware::from_fn_with_state(
            Arc::clone(&login),
            authenticate,
        ))
        .route("/login", redeem.with_state(login));
    Ok(pages::with_style(router).layer(middleware::map_response(pages::protect)))
}

impl Login {
    fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.sessions.lock()
    }

    fn renew_link(&self) -> Result<(), sampan_pki::Error> {
        let token = self.sessions().new_link()?;
        (self.announce)(&format!("/login?token={token}"));
        Ok(())
    }
}

fn unauthorized() -> ErrorResponse {
    let message = "Each link works once. Open the last one that `sampan dashboard` has printed.\n";
    ErrorResponse(StatusCode::UNAUTHORIZED, message.to_owned())
}

async fn authenticate(
    State(login): State<Arc<Login>>,
    request: Request,
    next: Next,
) -> Result<Response, ErrorResponse> {
    let secrets = pages::cookies(request.headers(), &login.cookie);
    let is_known = secrets.iter().any(|one| login.sessions().is_open(one));
    match is_known {
        true => Ok(next.run(request).await),
        false => Err(unauthorized()),
    }
}

async fn redeem(State(login): State<Arc<Login>>, uri: Uri) -> Result<Response, ErrorResponse> {
    let secret = login.sessions().redeem(Parameters::of(&uri).get("token"))?;
    let secret = secret.ok_or_else(unauthorized)?;
    login.renew_link()?;
    // Lax, as Strict would not survive the redirect of a link that was clicked on another site. No route changes anything.
    let cookie = format!("{}={secret}; Path=/; HttpOnly; SameSite=Lax", login.cookie);
    let headers = [
        (header::SET_COOKIE, cookie),
        (header::LOCATION, "/".to_owned()),
    ];
    Ok((StatusCode::SEE_OTHER, headers).into_response())
}
