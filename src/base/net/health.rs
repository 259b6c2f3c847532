//! `/healthz`, `/livez` and `/readyz`: named checks, served as a list and each at its own path.
//!
//! [`Health::add_reporter`] adds informational lines to `/readyz?verbose`, such as the state of other components. They
//! do not affect the result.

use std::sync::Arc;

use axum::Router;
use axum::routing::any;
use http::{Response, StatusCode, Uri};
use parking_lot::RwLock;
use sampan_util::HealthCheckMetrics;

use crate::Body;
use crate::routes::{not_found, text as text_response};

const ENDPOINTS: [&str; 3] = ["healthz", "livez", "readyz"];

/// `Err` holds the reason, which the list logs but withholds from the client.
pub type Check = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// The endpoints that a check affects: readiness always, liveness only if a restart could help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckScope {
    ReadyOnly,
    LiveAndReady,
}

/// Returns the names and states of informational entries. Unlike for a check, the list shows the reason.
pub type StateReporter = Arc<dyn Fn() -> Vec<(String, Result<(), String>)> + Send + Sync>;

/// All checks of the process; cheap to clone.
#[derive(Clone, Default)]
pub struct Health {
    checks: Arc<RwLock<Checks>>,
    checked: HealthCheckMetrics,
}

#[derive(Default)]
struct Checks {
    entries: Vec<Entry>,
    told: Vec<StateReporter>,
}

#[derive(Clone)]
struct Entry {
    name: String,
    scope: CheckScope,
    check: Check,
}

impl Health {
    /// Starts with the `ping` check, which always passes.
    pub fn new() -> Self {
        let health = Self::default();
        health.add("ping", CheckScope::LiveAndReady, Arc::new(|| Ok(())));
        health
    }

    pub fn add(&self, name: &str, scope: CheckScope, check: Check) {
        self.checks.write().entries.push(Entry {
            name: name.to_owned(),
            scope,
            check,
        });
    }

    /// Lists the reporter's entries in `/readyz?verbose`, and serves each at its own path below `/readyz`.
    pub fn add_reporter(&self, told: StateReporter) {
        let mut checks = self.checks.write();
        checks.told.push(told);
    }

    /// The metrics of the checks that requests have run.
    pub fn checked(&self) -> &HealthCheckMetrics {
        &self.checked
    }

    /// Whether all readiness checks pass.
    pub fn is_ready(&self) -> bool {
        self.entries("readyz")
            .iter()
            .all(|entry| (entry.check)().is_ok())
    }

    fn entries(&self, endpoint: &str) -> Vec<Entry> {
        self.checks
            .read()
            .entries
            .iter()
            .filter(|entry| endpoint == "readyz" || entry.scope == CheckScope::LiveAndReady)
            .cloned()
            .collect()
    }

    /// The current state of a check or an informational entry; `None` if the name is unknown.
    pub fn state(&self, name: &str) -> Option<Result<(), String>> {
        let entries = self.entries("readyz");
        let checked = entries.iter().find(|entry| entry.name == name);
        let told = || {
            self.reported_states("readyz")
                .into_iter()
                .find(|(told, _)| told == name)
        };
        let state = checked.map(|entry| (entry.check)());
        state.or_else(|| told().map(|(_, state)| state))
    }

    fn reported_states(&self, endpoint: &str) -> Vec<(String, Result<(), String>)> {
        if endpoint != "readyz" {
            return Vec::new();
        }
        let checks = self.checks.read();
        checks.told.iter().flat_map(|source| source()).collect()
    }

    /// Routes `/healthz`, `/livez`, `/readyz` and the single checks below them, for any method.
    pub fn router(&self) -> Router {
        let health = self.clone();
        let handler = any(move |uri: Uri| async move {
            let response = health.respond(uri.path(), uri.query().unwrap_or_default());
            response.unwrap_or_else(not_found)
        });
        ENDPOINTS.iter().fold(Router::new(), |router, endpoint| {
            router
                .route(&format!("/{endpoint}"), handler.clone())
                .route(&format!("/{endpoint}/{{*check}}"), handler.clone())
        })
    }

    /// Responds to `/ENDPOINT` and `/ENDPOINT/CHECK`; `None` if there is no such path.
    pub fn respond(&self, path: &str, query: &str) -> Option<Response<Body>> {
        let path = path.strip_prefix('/')?;
        let (endpoint, check) = match path.split_once('/') {
            Some((endpoint, check)) => (endpoint, Some(check)),
            None => (path, None),
        };
        if !ENDPOINTS.contains(&endpoint) {
            return None;
        }
        let entries = self.entries(endpoint);
        let told = self.reported_states(endpoint);
        let Some(name) = check else {
            return Some(list((endpoint, &self.checked), &entries, &told, query));
        };
        let known = entries.iter().any(|entry| entry.name == name)
            || told.iter().any(|(told, _)| told == name);
        known.then(|| self.state(name)).flatten().map(single)
    }
}

fn single(state: Result<(), String>) -> Response<Body> {
    match state {
        Ok(()) => text_response(StatusCode::OK, "ok"),
        Err(why) => text_response(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("internal server error: {why}\n"),
        ),
    }
}

fn list(
    (endpoint, checked): (&str, &HealthCheckMetrics),
    entries: &[Entry],
    told: &[(String, Result<(), String>)],
    query: &str,
) -> Response<Body> {
    let pairs: Vec<_> = form_urlencoded::parse(query.as_bytes()).collect();
    let excluded = pairs.iter().filter(|(key, _)| key == "exclude");
    let excluded: Vec<&str> = excluded.map(|(_, value)| value.as_ref()).collect();
    let mut text = String::new();
    let mut failed = false;
    for entry in entries {
        let name = &entry.name;
        if excluded.contains(&name.as_str()) {
            text.push_str(&format!("[+]{name} excluded: ok\n"));
            continue;
        }
        let state = (entry.check)();
        checked.observe(name, endpoint, state.is_ok());
        match state {
            Ok(()) => text.push_str(&format!("[+]{name} ok\n")),
            Err(why) => {
                tracing::info!(check = name, why, "{endpoint} check failed");
                failed = true;
                text.push_str(&format!("[-]{name} failed: reason withheld\n"));
            }
        }
    }
    let unknown = |name: &&&str| !entries.iter().any(|entry| entry.name == **name);
    let unknown: Vec<String> = excluded
        .iter()
        .filter(unknown)
        .map(|name| format!("{name:?}"))
        .collect();
    if !unknown.is_empty() {
        text.push_str(&format!(
            "warn: some health checks cannot be excluded: no matches for {}\n",
            unknown.join(",")
        ));
    }
    for (name, state) in told {
        match state {
            Ok(()) => text.push_str(&format!("[+]{name} ok\n")),
            Err(why) => text.push_str(&format!("[-]{name} failed: {why}\n")),
        }
    }
    if failed {
        text.push_str(&format!("{endpoint} check failed\n"));
        return text_response(StatusCode::INTERNAL_SERVER_ERROR, text);
    }
    if !pairs.iter().any(|(key, _)| key == "verbose") {
        return text_response(StatusCode::OK, "ok");
    }
    text.push_str(&format!("{endpoint} check passed\n"));
    text_response(StatusCode::OK, text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicBool, Ordering};

    use http_body_util::BodyExt as _;

    use super::*;

    async fn ask(health: &Health, path: &str, query: &str) -> Option<(u16, String)> {
        let request = http::Request::get(format!("{path}?{query}"));
        let request = request.body(crate::empty()).unwrap();
        let answer = crate::routes::call(health.router(), request).await;
        let code = Some(answer.status().as_u16()).filter(|code| *code != 404)?;
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        Some((code, String::from_utf8(body.to_vec()).unwrap()))
    }

    #[tokio::test]
    async fn checks() {
        let health = Health::new();
        let good = Arc::new(AtomicBool::new(true));
        let state = Arc::clone(&good);
        let check: Check = Arc::new(move || match state.load(Ordering::Relaxed) {
            true => Ok(()),
            false => Err("broken".to_owned()),
        });
        health.add("etcd", CheckScope::ReadyOnly, check);
        let text = |code: u16, text: &str| Some((code, text.to_owned()));
        assert_eq!(ask(&health, "/readyz", "").await, text(200, "ok"));
        assert_eq!(
            ask(&health, "/readyz", "verbose").await,
            text(200, "[+]ping ok\n[+]etcd ok\nreadyz check passed\n")
        );
        assert_eq!(ask(&health, "/livez/etcd", "").await, None);
        assert_eq!(ask(&health, "/readyz/", "").await, None);
        good.store(false, Ordering::Relaxed);
        assert_eq!(
            ask(&health, "/readyz", "").await,
            text(
                500,
                "[+]ping ok\n[-]etcd failed: reason withheld\nreadyz check failed\n"
            )
        );
        assert_eq!(ask(&health, "/livez", "").await, text(200, "ok"));
        assert_eq!(
            ask(&health, "/readyz", "verbose&exclude=etcd").await,
            text(
                200,
                "[+]ping ok\n[+]etcd excluded: ok\nreadyz check passed\n"
            )
        );
        assert!(!health.is_ready());
        let (_, answer) = ask(&health, "/livez", "verbose&exclude=x").await.unwrap();
        assert!(answer.contains("cannot be excluded: no matches for \"x\"\n"));
    }

    #[tokio::test]
    async fn checks_are_counted_when_somebody_asks_for_all() {
        let health = Health::new();
        let down: Check = Arc::new(|| Err("broken".to_owned()));
        health.add("etcd", CheckScope::ReadyOnly, down);
        for (path, query) in [
            ("/readyz", ""),
            ("/readyz", "exclude=ping"),
            ("/readyz/ping", ""),
            ("/livez", ""),
        ] {
            ask(&health, path, query).await;
        }
        let text = health.checked().render();
        for line in [
            r#"kubernetes_healthcheck{name="etcd",type="readyz"} 0"#,
            r#"kubernetes_healthchecks_total{name="etcd",status="error",type="readyz"} 2"#,
            r#"kubernetes_healthchecks_total{name="ping",status="success",type="readyz"} 1"#,
            r#"kubernetes_healthchecks_total{name="ping",status="success",type="livez"} 1"#,
        ] {
            assert!(text.contains(line), "{text}");
        }
    }

    #[tokio::test]
    async fn what_is_told_does_not_count() {
        let health = Health::new();
        let parts = || {
            let down = Err("it panicked".to_owned());
            vec![("part/a".to_owned(), Ok(())), ("part/b".to_owned(), down)]
        };
        health.add_reporter(Arc::new(parts));
        let text = |code: u16, text: &str| Some((code, text.to_owned()));
        assert_eq!(ask(&health, "/readyz", "").await, text(200, "ok"));
        assert_eq!(
            ask(&health, "/readyz", "verbose").await,
            text(
                200,
                "[+]ping ok\n[+]part/a ok\n[-]part/b failed: it panicked\nreadyz check passed\n"
            )
        );
        assert_eq!(ask(&health, "/readyz/part/a", "").await, text(200, "ok"));
        let down = ask(&health, "/readyz/part/b", "").await;
        assert_eq!(down, text(500, "internal server error: it panicked\n"));
        assert_eq!(ask(&health, "/livez/part/b", "").await, None);
        assert!(health.is_ready());
    }
}
