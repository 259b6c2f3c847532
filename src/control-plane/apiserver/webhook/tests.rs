#![allow(clippy::unwrap_used)]
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use sampan_net::{BoxedIo, Handler, Peer, Server, ServerIdentity, TcpDialer};
use sampan_pki::{Authority, LeafSpec};
use sampan_util::Shutdown;
use serde_json::json;
use tokio::net::TcpListener;

use super::*;

/// Dials the same port for every host, and counts the connections.
struct Counting(u16, AtomicUsize);

impl Dialer for Counting {
    fn dial(&self, _: &str, _: u16) -> BoxFuture<'static, std::io::Result<BoxedIo>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        TcpDialer.dial("127.0.0.1", self.0)
    }
}

/// Echoes the request; some paths misbehave, always or only once.
struct Echo(AtomicUsize);

impl Handler for Echo {
    fn handle(
        &self,
        request: Request<Incoming>,
        _: Arc<Peer>,
    ) -> BoxFuture<'static, Response<Body>> {
        let first = self.0.fetch_add(1, Ordering::Relaxed) == 0;
        Box::pin(async move {
            let path = request.uri().path().to_owned();
            let respond = Response::builder();
            match path.as_str() {
                "/busy" if first => respond.status(429).header("retry-after", "0"),
                "/broken" => respond.status(500),
                "/slow" => {
                    tokio::time::sleep(Duration::from_secs(60)).await;
                    respond
                }
                _ => respond,
            }
            .body(match path.as_str() {
                "/broken" => full("oops"),
                "/text" => full("no JSON"),
                _ => full(request.into_body().collect().await.unwrap().to_bytes()),
            })
            .unwrap()
        })
    }
}

struct World {
    webhooks: Webhooks,
    dialer: Arc<Counting>,
    authority: Authority,
    shutdown: Shutdown,
}

impl World {
    async fn start() -> Self {
        let now = SystemTime::now();
        let authority = Authority::create("ca", now).unwrap();
        let spec = LeafSpec::server("s", vec!["s.ns.svc".to_owned()], vec![]);
        let identity = ServerIdentity::new(&authority.issue(&spec, now).unwrap()).unwrap();
        let tls = sampan_net::tls::server_config(identity, &[b"http/1.1"]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let shutdown = Shutdown::new();
        let server = Server::new(Arc::new(Echo(AtomicUsize::new(0))), Some(tls));
        tokio::spawn(server.serve(listener, shutdown.clone()));
        let dialer = Arc::new(Counting(port, AtomicUsize::new(0)));
        Self {
            webhooks: Webhooks::new(dialer.clone()),
            dialer,
            authority,
            shutdown,
        }
    }

    fn place(&self, name: &str, path: &str) -> WebhookEndpoint {
        WebhookEndpoint::of(&json!({
            "service": {"namespace": "ns", "name": name, "path": path},
            "caBundle": STANDARD.encode(self.authority.certificate_pem()),
        }))
    }

    async fn ask(&self, place: &WebhookEndpoint, patience: Duration) -> Result<Value, String> {
        let answer = self.webhooks.call(place, &json!({"a": 1}), patience).await;
        answer.map_err(|failure| failure.message)
    }
}

#[tokio::test]
async fn webhooks_are_asked_on_kept_connections() {
    let world = World::start().await;
    let (second, soon) = (Duration::from_secs(5), Duration::from_millis(100));
    for path in ["/busy", "/a", "/b"] {
        let answer = world.ask(&world.place("s", path), second).await;
        assert_eq!(answer, Ok(json!({"a": 1})), "{path}");
    }
    assert_eq!(world.dialer.1.load(Ordering::Relaxed), 1);
    for (place, patience, why) in [
        (
            world.place("other", "/a"),
            second,
            "Post \"https://other.ns.svc:443/a?timeout=5s\": tls: failed to verify certificate: x509: certificate is valid for",
        ),
        (
            world.place("s", "/broken"),
            second,
            "an error on the server (\"oops\") has prevented the request from succeeding",
        ),
        (
            world.place("s", "/text"),
            second,
            "couldn't get version/kind; json parse error",
        ),
        (
            world.place("s", "/slow"),
            soon,
            "Post \"https://s.ns.svc:443/slow?timeout=1s\": context deadline exceeded",
        ),
    ] {
        let told = world.ask(&place, patience).await.unwrap_err();
        assert!(told.contains(why), "{told}");
    }
    world.shutdown.trigger();
}
