//! The proxy's health and metrics endpoints.
//!
//! Ports 10256 and 10249 serve `/healthz`, `/livez`, `/metrics`, `/metrics/slis` and `/proxyMode`.
//! A LoadBalancer Service with policy `Local` has its own health check port, which reports whether
//! this node has endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::State as Shared;
use axum::routing::any;
use http::{Response, StatusCode};
use jiff::Timestamp;
use sampan_api::time;
use sampan_net::{Body, Server, routes};
use sampan_util::metrics::family::{Family, Histogram};
use sampan_util::metrics::process;
use sampan_util::{Backoff, HealthCheckMetrics, Shutdown};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::model::ServiceName;

/// The proxy is unhealthy once syncs have failed for this long.
const SYNC_FAILURE_TIMEOUT: Duration = Duration::from_secs(60);
/// Back-off for opening a port that is in use.
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

pub(crate) static SYNC_DURATIONS: Histogram<15> = Histogram::new(&[
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096,
    8.192, 16.384,
]);

/// The health of the proxy. Clones share their state.
#[derive(Debug, Clone)]
pub struct Health(Arc<watch::Sender<State>>, HealthCheckMetrics);

/// The health check port of a Service, and what it reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceHealthCheck {
    pub port: u16,
    /// Ready endpoints on this node.
    pub local_endpoints: usize,
}

pub type Checks = Arc<BTreeMap<ServiceName, ServiceHealthCheck>>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// The rules were in place at least once since start.
    pub synced: bool,
    pub last_sync: Option<Instant>,
    /// Since when the kernel has been refusing the rules.
    pub failing_since: Option<Instant>,
    /// Why the rules are not loaded, once a retry has failed too.
    pub error: Option<String>,
    pub syncs: u64,
    pub failures: u64,
    /// The node is being removed, so load balancers should avoid it.
    pub leaving: bool,
    pub checks: Checks,
}

impl State {
    fn is_healthy(&self) -> bool {
        let failing = self.failing_since;
        self.synced && failing.is_none_or(|since| since.elapsed() < SYNC_FAILURE_TIMEOUT)
    }
}

impl Default for Health {
    fn default() -> Self {
        Self(
            Arc::new(watch::channel(State::default()).0),
            HealthCheckMetrics::default(),
        )
    }
}

impl Health {
    pub fn state(&self) -> State {
        self.0.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<State> {
        self.0.subscribe()
    }

    /// Returns once the rules are in place.
    pub async fn synced(&self) {
        self.wait_until(|state| state.synced).await;
    }

    /// Returns once there were more than `syncs` commits.
    pub async fn synced_after(&self, syncs: u64) {
        self.wait_until(|state| state.syncs > syncs).await;
    }

    async fn wait_until(&self, condition: impl FnMut(&State) -> bool) {
        let mut state = self.0.subscribe();
        // The sender lives in `self`, so this cannot fail.
        let _seen = state.wait_for(condition).await;
    }

    pub(crate) fn succeeded(&self, checks: Checks) {
        self.0.send_modify(|state| {
            state.synced = true;
            state.syncs += 1;
            state.last_sync = Some(Instant::now());
            state.failing_since = None;
            state.error = None;
            state.checks = checks;
        });
    }

    pub(crate) fn failed(&self, error: String) {
        self.0.send_modify(|state| {
            state.failures += 1;
            // A single failure is usually a race with another program's change.
            state.error = state.failing_since.map(|_| error);
            state.failing_since.get_or_insert_with(Instant::now);
        });
    }

    pub(crate) fn set_leaving(&self, leaving: bool) {
        self.0.send_if_modified(|state| {
            let changed = state.leaving != leaving;
            state.leaving = leaving;
            changed
        });
    }
}

/// The proxy's own health checks and metrics.
pub fn router(health: &Health) -> Router {
    let all = async |Shared(health): Shared<Health>| routes::metrics(metrics(&health.state()));
    let slis = async |Shared(health): Shared<Health>| routes::metrics(health.1.render());
    let mode = async || routes::text(StatusCode::OK, "nftables");
    Router::new()
        .route("/healthz", any(healthz))
        .route("/livez", any(livez))
        .route("/metrics", any(all))
        .route("/metrics/slis", any(slis))
        .route("/proxyMode", any(mode))
        .fallback(async || routes::not_found())
        .with_state(health.clone())
}

/// Serves the Services' health check ports until shutdown, opening and closing them as Services
/// change.
pub(crate) async fn serve_checks(health: Health, shutdown: Shutdown) {
    let mut open: BTreeMap<(ServiceName, u16), Shutdown> = BTreeMap::new();
    let mut changes = health.0.subscribe();
    loop {
        let wanted = Arc::clone(&changes.borrow_and_update().checks);
        open.retain(|(name, port), running| {
            let keep = wanted.get(name).is_some_and(|check| check.port == *port);
            if !keep {
                running.trigger();
            }
            keep
        });
        for (name, check) in wanted.iter() {
            open.entry((name.clone(), check.port)).or_insert_with(|| {
                let running = shutdown.child();
                open_port(name.clone(), check.port, health.clone(), running.clone());
                running
            });
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = shutdown.wait() => return,
        }
    }
}

fn open_port(name: ServiceName, port: u16, health: Health, shutdown: Shutdown) {
    sampan_util::task::spawn("health-check-port", async move {
        let mut failures = 0;
        let listener = loop {
            match sampan_net::listen_dual_stack(port) {
                Ok(listener) => break listener,
                Err(error) if failures == 0 => {
                    tracing::warn!(service = %name, port, %error, "cannot open a health check port yet");
                }
                Err(_) => {}
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY.delay(failures)) => failures += 1,
                () = shutdown.wait() => return,
            }
        };
        let answer = move || async move { check_response(&name, &health.state()) };
        Server::new(Arc::new(Router::new().fallback(answer)), None)
            .serve(listener, shutdown)
            .await;
    });
}

fn json_response(healthy: bool, body: &Value) -> Response<Body> {
    let status = match healthy {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    routes::typed(status, "application/json", body.to_string())
}

async fn healthz(Shared(proxy): Shared<Health>) -> Response<Body> {
    let state = proxy.state();
    let passed = state.is_healthy() && !state.leaving;
    proxy.1.observe("ping", "healthz", passed);
    let mut body = health(&state, passed);
    body["nodeEligible"] = json!(!state.leaving);
    json_response(passed, &body)
}

async fn livez(Shared(proxy): Shared<Health>) -> Response<Body> {
    let state = proxy.state();
    let passed = state.is_healthy();
    proxy.1.observe("ping", "livez", passed);
    json_response(passed, &health(&state, passed))
}

/// While healthy, `lastUpdated` is now: the rules are current however long ago they changed.
fn health(state: &State, well: bool) -> Value {
    let now = Timestamp::now();
    let synced = state.last_sync.filter(|_| !well);
    let updated = synced.and_then(|at| now.checked_sub(at.elapsed()).ok());
    json!({
        "lastUpdated": time::format(updated.unwrap_or(now)),
        "currentTime": time::format(now),
        "healthy": state.is_healthy()
    })
}

fn metrics(state: &State) -> String {
    let age = state.last_sync.map_or(0.0, |at| at.elapsed().as_secs_f64());
    let mut out = String::new();
    let help = "Changes of the service rules that the kernel took.";
    Family::new(&mut out, "sampan_proxy_syncs_total", "counter", help).series("", state.syncs);
    let help = "Changes of the service rules that failed.";
    Family::new(
        &mut out,
        "sampan_proxy_sync_failures_total",
        "counter",
        help,
    )
    .series("", state.failures);
    let help = "Time since the service rules last changed.";
    Family::new(
        &mut out,
        "sampan_proxy_last_sync_age_seconds",
        "gauge",
        help,
    )
    .series("", age);

    let name = "kubeproxy_sync_proxy_rules_duration_seconds";
    let help = "Time to compute and load the service rules.";
    Family::new(&mut out, name, "histogram", help).histogram("", &SYNC_DURATIONS);
    process::render(&mut out);
    out
}

fn check_response(name: &ServiceName, state: &State) -> Response<Body> {
    let count = state.checks.get(name).map_or(0, |c| c.local_endpoints);
    let healthy = state.is_healthy();
    let body = json!({
        "service": {"namespace": name.namespace, "name": name.name},
        "localEndpoints": count,
        "serviceProxyHealthy": healthy
    });
    let mut response = json_response(count != 0 && healthy, &body);
    let headers = response.headers_mut();
    headers.insert("x-load-balancing-endpoint-weight", count.into());
    response
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::net::SocketAddr;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    async fn ask(address: SocketAddr, path: &str) -> std::io::Result<String> {
        let mut stream = tokio::net::TcpStream::connect(address).await?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await?;
        Ok(text)
    }

    #[tokio::test]
    async fn the_proxy_answers_for_itself() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (health, shutdown) = (Health::default(), Shutdown::new());
        tokio::spawn(Server::new(Arc::new(router(&health)), None).serve(listener, shutdown));
        let status = async |path: &str| {
            let text = ask(address, path).await.unwrap();
            text[9..12].to_owned()
        };
        assert_eq!(status("/healthz").await, "503");
        health.succeeded(Checks::default());
        assert_eq!(status("/healthz").await, "200");
        health.failed(String::new());
        assert_eq!(status("/livez").await, "200", "one failure is no illness");
        health.set_leaving(true);
        assert_eq!(status("/healthz").await, "503");
        assert_eq!(status("/livez").await, "200");
        assert_eq!(status("/other").await, "404");
        let text = ask(address, "/healthz").await.unwrap();
        assert!(text.contains("\"lastUpdated\":\"2"), "{text}");
        assert!(
            ask(address, "/proxyMode")
                .await
                .unwrap()
                .ends_with("nftables")
        );
        let metrics = ask(address, "/metrics").await.unwrap();
        assert!(metrics.contains("\nsampan_proxy_syncs_total 1\n"));
        let checked = ask(address, "/metrics/slis").await.unwrap();
        let failed = r#"total{name="ping",status="error",type="healthz"} 3"#;
        assert!(checked.contains(failed), "{checked}");
    }

    #[tokio::test]
    async fn services_have_ports_that_count_their_endpoints() {
        // Another process holds the port and releases it later.
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = other.local_addr().unwrap();
        let (health, shutdown) = (Health::default(), Shutdown::new());
        tokio::spawn(serve_checks(health.clone(), shutdown.clone()));
        let name = ServiceName::new("default", "web");
        let set = |local_endpoints| {
            let port = address.port();
            let check = ServiceHealthCheck {
                port,
                local_endpoints,
            };
            health.succeeded(Arc::new([(name.clone(), check)].into()));
        };
        set(2);
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        drop(other);
        let answer = async || {
            for _ in 0..2000 {
                if let Ok(text) = ask(address, "/").await {
                    return text;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            panic!("the port did not open");
        };
        let text = answer().await;
        assert!(text.starts_with("HTTP/1.1 200") && text.contains("\"localEndpoints\":2"));
        assert!(text.contains("x-load-balancing-endpoint-weight: 2"));
        set(0);
        assert!(answer().await.starts_with("HTTP/1.1 503"));
        health.succeeded(Checks::default());
        for _ in 0..200 {
            if ask(address, "/").await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the port stays open");
    }
}
