//! The compiler and the proxy, between an in-memory client connection and backends on loopback.
#![allow(clippy::unwrap_used)]

macro_rules! object {
    ($($json:tt)+) => { Arc::new(serde_json::from_value(json!($($json)+)).unwrap()) };
}

mod access;
mod dialects;
mod entry_points;
mod gateway;
mod grants;
mod grpc;
mod hosts;
mod limits;
mod logins;
mod node_view;
mod reservation;
mod routing;
mod streams;
mod traffic;
mod tunnels;
mod wire;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use sampan_client::ObjectKey;
use sampan_util::Shutdown;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::net::{TcpListener, TcpStream};

use crate::compile::{RetainedState, compile};
use crate::objects::{CustomObject, Kind, Objects};
use crate::proxy::Proxy;
use crate::proxy::budget::Budget;
use crate::proxy::listener::{self, Peer};
use crate::routes::Listener;

const HTPASSWD: &str = "\u{feff}# users\r\napr:$apr1$abcdefgh$5MT.bUwCwhCf2blpqTwiG/\r\nsha:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\r\n\
    bcrypt:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\r\n";

const CLIENT: &str = "::ffff:192.0.2.7";
const DEADLINE: Duration = Duration::from_secs(60);

#[derive(Default, Clone)]
struct Cluster {
    /// By name, each with its endpoints. They exist in every namespace.
    services: BTreeMap<&'static str, Vec<SocketAddr>>,
    /// Oldest first. Those without a namespace are in `ns`.
    objects: Vec<Value>,
    connections: Arc<AtomicUsize>,
    lacks_policies: bool,
}

impl Cluster {
    fn all<T: DeserializeOwned>(&self, kind: &str, name: Option<&str>) -> Vec<Arc<T>> {
        let is_meant = |one: &&Value| {
            one["kind"] == kind && name.is_none_or(|name| one["metadata"]["name"] == name)
        };
        let decode = |one: &Value| {
            let mut one = one.clone();
            one["metadata"]["namespace"] =
                one["metadata"]["namespace"].as_str().unwrap_or("ns").into();
            Arc::new(serde_json::from_value(one).unwrap())
        };
        self.objects.iter().filter(is_meant).map(decode).collect()
    }
}

impl Objects for Cluster {
    fn now(&self) -> i64 {
        0
    }

    fn ingresses(&self) -> Vec<Arc<Ingress>> {
        self.all("Ingress", None)
    }

    fn classes(&self) -> Vec<Arc<IngressClass>> {
        let annotations = json!({"ingressclass.kubernetes.io/is-default-class": "true"});
        let own = object!({"metadata": {"name": "sampan", "annotations": annotations}, "spec": {"controller": "sampan.io/ingress"}});
        [vec![own], self.all("IngressClass", None)].concat()
    }

    fn list(&self, kind: Kind) -> Vec<Arc<CustomObject>> {
        self.all(kind.name(), None)
    }

    fn has_policies(&self) -> bool {
        !self.lacks_policies
    }

    fn namespace(&self, name: &str) -> Option<Arc<Namespace>> {
        self.all("Namespace", Some(name)).pop()
    }

    fn settings(&self) -> Option<Arc<ConfigMap>> {
        self.all("ConfigMap", Some(crate::SETTINGS_NAME)).pop()
    }

    fn issued(&self) -> Option<Arc<ConfigMap>> {
        self.all("ConfigMap", Some(crate::issuing::NAME)).pop()
    }

    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>> {
        self.all("Service", Some(&key.name)).pop().or_else(|| {
            self.services.get(key.name.as_str())?;
            Some(object!({"metadata": {"namespace": key.namespace, "name": key.name}, "spec": {"ports": [{"port": 80}]}}))
        })
    }

    fn slices(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        let slice = |address: &SocketAddr| object!({"addressType": "IPv4", "ports": [{"port": address.port()}], "endpoints": [{"addresses": [address.ip()], "nodeName": address.ip()}]});
        self.services[service.name.as_str()]
            .iter()
            .map(slice)
            .collect()
    }

    fn secret(&self, key: &ObjectKey) -> Option<Option<Arc<Secret>>> {
        let mut secret = match key.name.as_str() {
            "users" => object!({"metadata": {"name": "users"}, "stringData": {"auth": HTPASSWD}}),
            "loading" => return None,
            name => match self.all::<Secret>("Secret", Some(name)).pop() {
                Some(secret) => secret,
                None => return Some(None),
            },
        };
        let written: &mut Secret = Arc::make_mut(&mut secret);
        let texts = written.string_data.take().unwrap_or_default();
        written.data = Some(
            texts
                .into_iter()
                .map(|(key, text)| (key, ByteString(text.into())))
                .collect(),
        );
        Some(Some(secret))
    }
}

impl Cluster {
    /// Each of the Services has one endpoint, which runs [`echo`].
    async fn with(names: &[&'static str]) -> Self {
        let mut cluster = Self::default();
        for &name in names {
            cluster
                .backend(name, move |request| echo(name, request))
                .await;
        }
        cluster
    }

    /// Adds an endpoint that speaks HTTP/1.1 and HTTP/2.
    async fn backend<F>(
        &mut self,
        name: &'static str,
        handle: impl Fn(Request<Incoming>) -> F + Copy + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<Response<sampan_net::Body>, Infallible>> + Send + 'static,
    {
        self.raw(name, move |stream| async move {
            let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
            let service = hyper::service::service_fn(handle);
            drop(
                builder
                    .serve_connection_with_upgrades(TokioIo::new(stream), service)
                    .await,
            );
        })
        .await;
    }

    async fn raw<F>(&mut self, name: &'static str, handle: impl Fn(TcpStream) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.services
            .entry(name)
            .or_default()
            .push(socket.local_addr().unwrap());
        let connections = Arc::clone(&self.connections);
        tokio::spawn(async move {
            while let Ok((stream, _)) = socket.accept().await {
                connections.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(handle(stream));
            }
        });
    }

    /// The proxy for these objects, and what is wrong with them.
    fn serve(&self, objects: &[Value]) -> (Arc<Proxy>, Vec<String>) {
        self.serve_within(objects, Budget::new(256 << 20, 4000))
    }

    fn serve_within(&self, objects: &[Value], budget: Budget) -> (Arc<Proxy>, Vec<String>) {
        let cluster = Self {
            objects: objects.to_vec(),
            ..self.clone()
        };
        let proxy = Proxy::new(Arc::default(), Arc::new(|_| Ok(None)), budget);
        let compiled = compile(&cluster, &RetainedState::default(), &proxy.metrics);
        // The routes are those of an agent, which gets only the settings that it uses.
        let of_agent = Self {
            objects: objects.iter().map(node_view::reduced).collect(),
            ..cluster
        };
        proxy.replace(compile(&of_agent, &compiled.retained, &proxy.metrics).table);
        (
            proxy,
            compiled.findings.iter().map(ToString::to_string).collect(),
        )
    }
}

/// Answers with its name and what it received. It echoes an upgraded stream, and never answers `/hang`.
async fn echo(
    name: &str,
    mut request: Request<Incoming>,
) -> Result<Response<sampan_net::Body>, Infallible> {
    if request.uri().path() == "/hang" {
        std::future::pending::<()>().await;
    }
    if request.headers().contains_key("upgrade") {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async {
            let (mut from, mut to) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
            tokio::io::copy(&mut from, &mut to).await
        });
        let response = Response::builder()
            .status(101)
            .header("connection", "upgrade")
            .header("upgrade", "websocket");
        return Ok(response.body(sampan_net::empty()).unwrap());
    }
    let (head, body) = request.into_parts();
    let length = body.collect().await.map_or(0, |all| all.to_bytes().len());
    let text = format!(
        "<{name}> {:?} {} {length} bytes {:?}",
        head.version, head.uri, head.headers
    );
    if head.version != http::Version::HTTP_2 {
        return Ok(Response::new(sampan_net::full(text)));
    }
    let trailers = http::HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
    let body = sampan_net::full(text).with_trailers(async { Some(Ok(trailers)) });
    Ok(Response::new(body.boxed_unsync()))
}

/// Rules are `HOST TYPE PATH SERVICE`; annotations have no prefix unless they contain a slash.
fn ingress(name: &str, annotations: &[(&str, &str)], rules: &[&str]) -> Value {
    let key = |name: &str| {
        if name.contains('/') {
            name.to_owned()
        } else {
            format!("ingress.sampan.io/{name}")
        }
    };
    let annotations =
        BTreeMap::from_iter(annotations.iter().map(|(name, value)| (key(name), value)));
    let mut spec = json!({"rules": []});
    for rule in rules {
        let words: Vec<&str> = rule.split(' ').collect();
        let backend = json!({"service": {"name": words[3], "port": {"number": 80}}});
        let rule = json!({"host": words[0], "http": {"paths": [{"pathType": words[1], "path": words[2], "backend": backend}]}});
        match words[1] {
            "Default" => spec["defaultBackend"] = backend,
            _ => spec["rules"].as_array_mut().unwrap().push(rule),
        }
    }
    json!({"kind": "Ingress", "metadata": {"name": name, "annotations": annotations}, "spec": spec})
}

/// `spec` is YAML.
fn custom(kind: &str, name: &str, spec: &str) -> Value {
    json!({"kind": kind, "metadata": {"name": name}, "spec": serde_saphyr::from_str::<Value>(spec).unwrap()})
}

/// An IngressRoute for `NAME.test` to the Service `web`, behind a Middleware with this spec.
fn behind(name: &str, middleware: &str) -> [Value; 2] {
    let route = format!(
        "routes: [{{match: 'Host(`{name}.test`)', middlewares: [{{name: {name}}}], services: [{{name: web, port: 80}}]}}]"
    );
    [
        custom("IngressRoute", name, &route),
        custom("Middleware", name, middleware),
    ]
}

fn with_class(class: &str, mut ingress: Value) -> Value {
    ingress["spec"]["ingressClassName"] = class.into();
    ingress
}

fn settings(data: Value) -> Value {
    json!({"kind": "ConfigMap", "metadata": {"namespace": "kube-system", "name": "sampan-ingress"}, "data": data})
}

fn chart(values: &str) -> Value {
    json!({"kind": "HelmChartConfig", "metadata": {"namespace": "kube-system", "name": "traefik"}, "spec": {"valuesContent": values}})
}

fn annotated(mut object: Value, name: &str, value: &str) -> Value {
    object["metadata"]["annotations"][format!("ingress.sampan.io/{name}")] = value.into();
    object
}

fn connect_from(proxy: &Arc<Proxy>, listener: Listener, address: &str) -> DuplexStream {
    let (ours, theirs) = tokio::io::duplex(1 << 20);
    let peer = Peer::new(proxy, listener, address.parse().unwrap()).unwrap();
    tokio::spawn(listener::serve(Box::new(theirs), peer, Shutdown::new()));
    ours
}

fn connect(proxy: &Arc<Proxy>) -> DuplexStream {
    connect_from(proxy, Listener::HTTP, CLIENT)
}

async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

async fn read_all(mut stream: DuplexStream) -> String {
    let mut response = Vec::new();
    tokio::time::timeout(DEADLINE, stream.read_to_end(&mut response))
        .await
        .unwrap()
        .unwrap();
    String::from_utf8_lossy(&response).into_owned()
}

/// `url` is `[https://][CLIENT ]HOST/PATH`. `rest` follows the Host header and ends the request.
async fn send(proxy: &Arc<Proxy>, method: &str, url: &str, rest: &str) -> String {
    let (listener, url) = url
        .strip_prefix("https://")
        .map_or((Listener::HTTP, url), |url| (Listener::HTTPS, url));
    let (client, url) = url.split_once(' ').unwrap_or((CLIENT, url));
    let (host, path) = url.split_at(url.find('/').unwrap());
    let mut stream = connect_from(proxy, listener, client);
    let request =
        format!("{method} {path} HTTP/1.1\r\nConnection: close\r\nHost: {host}\r\n{rest}");
    stream.write_all(request.as_bytes()).await.unwrap();
    read_all(stream).await
}

/// `expected` has parts separated by `|`; one that begins with `!` must be absent.
#[track_caller]
fn check(what: &str, text: &str, expected: &str) {
    for part in expected.split('|') {
        let holds = part
            .strip_prefix('!')
            .map_or(text.contains(part), |part| !text.contains(part));
        assert!(holds, "{what}: expected {part}: {text}");
    }
}

/// Each row is a URL, with more header lines after a line break, and what [`check`] expects.
async fn expect(proxy: &Arc<Proxy>, rows: &[(&str, &str)]) {
    for (request, expected) in rows {
        let (url, headers) = request.split_once('\n').unwrap_or((request, ""));
        let lines: String = headers.lines().flat_map(|line| [line, "\r\n"]).collect();
        check(
            request,
            &send(proxy, "GET", url, &(lines + "\r\n")).await,
            expected,
        );
    }
}

#[track_caller]
fn check_problems(problems: &[String], expected: &[&str]) {
    assert_eq!(problems.len(), expected.len(), "{problems:#?}");
    problems
        .iter()
        .zip(expected)
        .for_each(|(problem, parts)| check("problem", problem, parts));
}
