//! A webhook of the test: HTTPS on loopback, an answer for each review. Others who are asked by HTTPS are made of it, too.

use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use sampan_net::{Body, Handler, Peer, Server, ServerIdentity, full};
use sampan_pki::{Authority, LeafSpec};
use sampan_util::Shutdown;
use serde_json::{Value, json};

/// What the webhook answers to a review at a path (null, if nothing was sent); `None` is a 404. May take its time.
type Answer = Arc<dyn Fn(&str, &Value) -> Option<Value> + Send + Sync>;

/// Every review that came, with its path.
type Seen = Arc<Mutex<Vec<(String, Value)>>>;

/// Ends with its value.
pub struct Webhook {
    pub port: u16,
    authority: Authority,
    seen: Seen,
    shutdown: Shutdown,
    thread: Option<std::thread::JoinHandle<()>>,
}

struct Answering {
    answer: Answer,
    seen: Seen,
}

impl Handler for Answering {
    fn handle(
        &self,
        request: Request<Incoming>,
        _: Arc<Peer>,
    ) -> BoxFuture<'static, Response<Body>> {
        let (answer, seen) = (self.answer.clone(), self.seen.clone());
        Box::pin(async move {
            let path = request.uri().path().to_owned();
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let review: Value = match body.is_empty() {
                true => Value::Null,
                false => serde_json::from_slice(&body).unwrap(),
            };
            seen.lock().unwrap().push((path.clone(), review.clone()));
            let answered = tokio::task::spawn_blocking(move || answer(&path, &review));
            match answered.await.unwrap() {
                Some(answer) => Response::new(full(answer.to_string())),
                None => {
                    let mut response = Response::new(full("404 page not found"));
                    *response.status_mut() = StatusCode::NOT_FOUND;
                    response
                }
            }
        })
    }
}

impl Webhook {
    /// `names` are those that its certificate has, beside 127.0.0.1.
    pub fn start(
        names: &[&str],
        answer: impl Fn(&str, &Value) -> Option<Value> + Send + Sync + 'static,
    ) -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        Self::start_on(listener, names, answer)
    }

    /// With a listener that may be in another network namespace.
    pub fn start_on(
        listener: std::net::TcpListener,
        names: &[&str],
        answer: impl Fn(&str, &Value) -> Option<Value> + Send + Sync + 'static,
    ) -> Self {
        let now = SystemTime::now();
        let authority = Authority::create("webhooks", now).unwrap();
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        let spec = LeafSpec::server("webhook", names, vec!["127.0.0.1".parse().unwrap()]);
        let identity = ServerIdentity::new(&authority.issue(&spec, now).unwrap()).unwrap();
        let tls = sampan_net::tls::server_config(identity, &[b"http/1.1"]).unwrap();
        let seen = Seen::default();
        let handler = Arc::new(Answering {
            answer: Arc::new(answer),
            seen: seen.clone(),
        });
        listener.set_nonblocking(true).unwrap();
        let port = listener.local_addr().unwrap().port();
        let shutdown = Shutdown::new();
        let stop = shutdown.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async move {
                let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                Server::new(handler, Some(tls)).serve(listener, stop).await;
            });
        });
        Self {
            port,
            authority,
            seen,
            shutdown,
            thread: Some(thread),
        }
    }

    /// `caBundle` of those who trust it.
    pub fn bundle(&self) -> String {
        STANDARD.encode(self.authority_pem())
    }

    pub fn authority_pem(&self) -> &str {
        self.authority.certificate_pem()
    }

    /// How many reviews came to a path.
    pub fn count(&self, path: &str) -> usize {
        let seen = self.seen.lock().unwrap();
        seen.iter().filter(|(one, _)| one == path).count()
    }

    /// The last review that came to a path.
    pub fn last(&self, path: &str) -> Value {
        let seen = self.seen.lock().unwrap();
        let found = seen.iter().rfind(|(one, _)| one == path);
        found
            .unwrap_or_else(|| panic!("nobody asked {path}"))
            .1
            .clone()
    }

    pub fn total(&self) -> usize {
        self.seen.lock().unwrap().len()
    }
}

impl Drop for Webhook {
    fn drop(&mut self) {
        self.shutdown.trigger();
        if let Some(thread) = self.thread.take() {
            let _ended = thread.join();
        }
    }
}

/// The answer to an `AdmissionReview`.
pub fn admission(review: &Value, mut response: Value) -> Value {
    response["uid"] = review["request"]["uid"].clone();
    json!({"kind": "AdmissionReview", "apiVersion": review["apiVersion"], "response": response})
}

/// One that changes the object.
pub fn patched(review: &Value, operations: &Value) -> Value {
    let patch = STANDARD.encode(operations.to_string());
    let response = json!({"allowed": true, "patch": patch, "patchType": "JSONPatch"});
    admission(review, response)
}
