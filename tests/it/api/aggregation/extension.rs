//! An API server of the test's own: one namespaced kind, kept in memory, served with all verbs to whoever the front proxy
//! brings. In a network namespace, for endpoints on loopback are refused.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use sampan_net::{Body, CertificateChecker, Handler, Peer, ServerIdentity, full, stream_body, tls};
use sampan_pki::{Authority, LeafSpec};
use sampan_util::Shutdown;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::broadcast;

use crate::support::netns::Namespace;

pub const ROOT: &str = "/apis/sea.test/v1";

struct State {
    revision: u64,
    /// By namespace and name.
    boats: BTreeMap<(String, String), Value>,
    changes: broadcast::Sender<Value>,
}

/// Ends with its value; the boats stay.
pub struct Running {
    shutdown: Shutdown,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.shutdown.trigger();
        if let Some(thread) = self.thread.take() {
            let _ended = thread.join();
        }
    }
}

#[derive(Clone)]
pub struct Extension {
    state: Arc<Mutex<State>>,
    authority: Arc<Authority>,
    front_proxy: Arc<CertificateChecker>,
}

impl Extension {
    /// Believes front proxies of this authority (PEM).
    pub fn new(front_proxy: &str) -> Self {
        let state = State {
            revision: 1,
            boats: BTreeMap::new(),
            changes: broadcast::Sender::new(100),
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            authority: Arc::new(Authority::create("sea", SystemTime::now()).unwrap()),
            front_proxy: Arc::new(CertificateChecker::new(front_proxy).unwrap()),
        }
    }

    pub fn authority(&self) -> &str {
        self.authority.certificate_pem()
    }

    /// Serves on `address` of the namespace, as the Service `sea` in `harbour`.
    pub fn serve(&self, namespace: &Namespace, address: &str) -> Running {
        let names = vec!["sea.harbour.svc".to_owned()];
        let leaf = LeafSpec::server("sea", names, vec![]);
        let identity = self.authority.issue(&leaf, SystemTime::now()).unwrap();
        let identity = ServerIdentity::new(&identity).unwrap();
        let tls = tls::server_config(identity, sampan_net::server::HTTP_PROTOCOLS).unwrap();
        let server = sampan_net::Server::new(Arc::new(self.clone()), Some(tls));
        let shutdown = Shutdown::new();
        let (path, address) = (namespace.path(), address.parse::<SocketAddr>().unwrap());
        let (ready, is_ready) = std::sync::mpsc::channel();
        let stop = shutdown.clone();
        let thread = std::thread::spawn(move || {
            // Only this thread moves.
            let file = File::open(path).unwrap();
            move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = { runtime }.enable_all().build().unwrap();
            runtime.block_on(async move {
                let listener = tokio::net::TcpListener::bind(address).await.unwrap();
                ready.send(()).unwrap();
                // It does not wait for those who watch.
                let is_over = stop.clone();
                tokio::select! {
                    () = server.serve(listener, stop) => {}
                    () = is_over.wait() => {}
                }
            });
        });
        is_ready.recv().unwrap();
        Running {
            shutdown,
            thread: Some(thread),
        }
    }

    /// The user whom the front proxy names.
    fn user(&self, request: &Request<Incoming>, peer: &Peer) -> Option<String> {
        let is_proxy = self
            .front_proxy
            .check(&peer.certificates, SystemTime::now());
        let user = request.headers().get("x-remote-user")?.to_str().ok()?;
        is_proxy.is_ok().then(|| user.to_owned())
    }

    async fn answer(self, request: Request<Incoming>, peer: Arc<Peer>) -> Response<Body> {
        let Some(user) = self.user(&request, &peer) else {
            return status(StatusCode::UNAUTHORIZED, "who are you?");
        };
        let path = request.uri().path().to_owned();
        let query = request.uri().query().unwrap_or_default().to_owned();
        let method = request.method().clone();
        match path.as_str() {
            ROOT => return object(&resources()),
            "/openapi/v3" => {
                return object(&json!({"paths": {"apis/sea.test/v1": {
                    "serverRelativeURL": "/openapi/v3/apis/sea.test/v1?hash=1"}}}));
            }
            "/openapi/v3/apis/sea.test/v1" => return object(&schemas()),
            _ => {}
        }
        let rest = path.strip_prefix(ROOT).unwrap_or_default();
        let parts: Vec<&str> = rest.trim_matches('/').split('/').collect();
        match (&method, parts.as_slice()) {
            (&Method::GET, ["namespaces", _, "boats", _, "echo"]) => echo(request),
            (&Method::GET, ["boats"]) => self.list(None, &query),
            (&Method::GET, ["namespaces", namespace, "boats"]) => {
                self.list(Some(namespace), &query)
            }
            (&Method::POST, ["namespaces", namespace, "boats"]) => {
                let body = request.into_body().collect().await.unwrap().to_bytes();
                let boat = serde_json::from_slice(&body).unwrap();
                self.create(namespace, boat, &user)
            }
            (&Method::DELETE, ["namespaces", namespace, "boats"]) => {
                let state = self.state.lock().unwrap();
                let keys: Vec<_> = state.boats.keys().cloned().collect();
                drop(state);
                for (of, name) in keys.iter().filter(|(of, _)| of == namespace) {
                    self.delete(of, name);
                }
                object(&json!({"kind": "Status", "apiVersion": "v1", "status": "Success"}))
            }
            (&Method::GET, ["namespaces", namespace, "boats", name]) => {
                let key = ((*namespace).to_owned(), (*name).to_owned());
                let boat = self.state.lock().unwrap().boats.get(&key).cloned();
                boat.map_or_else(not_found, |boat| object(&boat))
            }
            (&Method::DELETE, ["namespaces", namespace, "boats", name]) => {
                self.delete(namespace, name)
            }
            _ => not_found(),
        }
    }

    fn create(&self, namespace: &str, mut boat: Value, user: &str) -> Response<Body> {
        let mut state = self.state.lock().unwrap();
        state.revision += 1;
        let meta = &mut boat["metadata"];
        meta["namespace"] = namespace.into();
        meta["uid"] = format!("boat-{}", state.revision).into();
        meta["resourceVersion"] = state.revision.to_string().into();
        meta["creationTimestamp"] = "2026-01-01T00:00:00Z".into();
        meta["annotations"]["sea.test/by"] = user.into();
        let name = meta["name"].as_str().unwrap().to_owned();
        let key = (namespace.to_owned(), name);
        state.boats.insert(key, boat.clone());
        let _nobody_may_listen = state.changes.send(json!({"type": "ADDED", "object": boat}));
        let mut response = object(&boat);
        *response.status_mut() = StatusCode::CREATED;
        response
    }

    fn delete(&self, namespace: &str, name: &str) -> Response<Body> {
        let mut state = self.state.lock().unwrap();
        let key = (namespace.to_owned(), name.to_owned());
        let Some(mut boat) = state.boats.remove(&key) else {
            return not_found();
        };
        state.revision += 1;
        boat["metadata"]["resourceVersion"] = state.revision.to_string().into();
        let event = json!({"type": "DELETED", "object": boat});
        let _nobody_may_listen = state.changes.send(event);
        object(&boat)
    }

    fn list(&self, namespace: Option<&str>, query: &str) -> Response<Body> {
        let state = self.state.lock().unwrap();
        if !query.contains("watch=") {
            let is_there = |((of, _), _): &(&(String, String), &Value)| {
                namespace.is_none_or(|namespace| namespace == of)
            };
            let boats: Vec<&Value> = state
                .boats
                .iter()
                .filter(is_there)
                .map(|(_, b)| b)
                .collect();
            return object(&json!({"kind": "BoatList", "apiVersion": "sea.test/v1",
                "metadata": {"resourceVersion": state.revision.to_string()}, "items": boats}));
        }
        let changes = state.changes.subscribe();
        let namespace = namespace.map(str::to_owned);
        let events = futures_util::stream::unfold(changes, |mut changes| async {
            let event = changes.recv().await.ok()?;
            Some((event, changes))
        });
        let events = events.filter(move |event| {
            let of = &event["object"]["metadata"]["namespace"];
            let is_there = namespace
                .as_ref()
                .is_none_or(|namespace| of == namespace.as_str());
            std::future::ready(is_there)
        });
        let lines = events.map(|event| Ok::<_, Infallible>(format!("{event}\n").into()));
        typed(stream_body(lines))
    }
}

impl Handler for Extension {
    fn handle(
        &self,
        request: Request<Incoming>,
        peer: Arc<Peer>,
    ) -> BoxFuture<'static, Response<Body>> {
        Box::pin(self.clone().answer(request, peer))
    }
}

/// Gives four bytes back and ends the connection.
fn echo(request: Request<Incoming>) -> Response<Body> {
    let upgrade = hyper::upgrade::on(request);
    tokio::spawn(async move {
        let mut stream = TokioIo::new(upgrade.await.unwrap());
        let mut word = [0; 4];
        stream.read_exact(&mut word).await.unwrap();
        stream.write_all(&word).await.unwrap();
        stream.shutdown().await.unwrap();
    });
    Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header("connection", "Upgrade")
        .header("upgrade", "echo")
        .body(sampan_net::empty())
        .unwrap()
}

fn typed(body: Body) -> Response<Body> {
    let response = Response::builder().header("content-type", "application/json");
    response.body(body).unwrap()
}

fn object(value: &Value) -> Response<Body> {
    typed(full(value.to_string()))
}

fn status(code: StatusCode, message: &str) -> Response<Body> {
    let reason = match code {
        StatusCode::NOT_FOUND => "NotFound",
        _ => "Unauthorized",
    };
    let status = json!({"kind": "Status", "apiVersion": "v1", "status": "Failure",
        "code": code.as_u16(), "reason": reason, "message": message});
    let mut response = object(&status);
    *response.status_mut() = code;
    response
}

fn not_found() -> Response<Body> {
    status(StatusCode::NOT_FOUND, "no such boat")
}

fn resources() -> Value {
    json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": "sea.test/v1", "resources": [{
        "name": "boats", "singularName": "boat", "namespaced": true, "kind": "Boat", "shortNames": ["bt"],
        "verbs": ["create", "delete", "deletecollection", "get", "list", "watch"]}]})
}

fn schemas() -> Value {
    json!({"openapi": "3.0.0", "info": {"title": "sea", "version": "1"},
        "paths": {"/apis/sea.test/v1/namespaces/{namespace}/boats": {"get": {"responses": {},
            "x-kubernetes-action": "list",
            "x-kubernetes-group-version-kind": {"group": "sea.test", "version": "v1", "kind": "Boat"}}}},
        "components": {"schemas": {"test.sea.v1.Boat": {
            "type": "object", "description": "A boat from elsewhere.",
            "properties": {"oars": {"type": "integer", "description": "Two at a time."}},
            "x-kubernetes-group-version-kind": [{"group": "sea.test", "version": "v1", "kind": "Boat"}]}}}})
}
