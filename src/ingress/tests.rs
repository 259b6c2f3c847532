//! The proxy between an in-memory client connection and backends on loopback.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use sampan_client::ObjectKey;
use sampan_client::nodes::HostPort;
use sampan_util::Shutdown;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::net::TcpListener;

use crate::compile::{Objects, Retained, compile};
use crate::forward::Proxy;
use crate::listener::{self, Peer};

macro_rules! object {
    ($($json:tt)+) => { Arc::new(serde_json::from_value(json!($($json)+)).unwrap()) };
}

const HTPASSWD: &str = "\u{feff}# users\r\napr:$apr1$abcdefgh$5MT.bUwCwhCf2blpqTwiG/\r\nsha:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\r\n\
    bcrypt:$2y$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW\r\n";

/// Services by name, each with its endpoints.
#[derive(Default)]
struct Cluster {
    services: BTreeMap<&'static str, Vec<SocketAddr>>,
    connections: Arc<AtomicUsize>,
}

impl Objects for Cluster {
    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>> {
        self.services.get(key.name.as_str())?;
        Some(object!({"spec": {"ports": [{"port": 80}]}}))
    }

    fn slices(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>> {
        let slice = |address: &SocketAddr| object!({"addressType": "IPv4", "ports": [{"port": address.port()}], "endpoints": [{"addresses": [address.ip()]}]});
        self.services[service.name.as_str()]
            .iter()
            .map(slice)
            .collect()
    }

    fn secret(&self, key: &ObjectKey) -> Option<Option<Arc<Secret>>> {
        let data = Some([("auth".to_owned(), ByteString(HTPASSWD.into()))].into());
        Some((key.name == "users").then(|| {
            Arc::new(Secret {
                data,
                ..Secret::default()
            })
        }))
    }
}

impl Cluster {
    async fn with(names: &[&'static str]) -> Self {
        let mut cluster = Self::default();
        for &name in names {
            let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
            cluster
                .services
                .insert(name, vec![socket.local_addr().unwrap()]);
            let connections = Arc::clone(&cluster.connections);
            tokio::spawn(async move {
                while let Ok((stream, _)) = socket.accept().await {
                    connections.fetch_add(1, Ordering::Relaxed);
                    tokio::spawn(async move {
                        let builder =
                            hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
                        let service = hyper::service::service_fn(|request| echo(name, request));
                        builder
                            .serve_connection_with_upgrades(TokioIo::new(stream), service)
                            .await
                    });
                }
            });
        }
        cluster
    }

    /// The proxy for these Ingresses, and their problems.
    fn serve(&self, ingresses: &[Arc<Ingress>]) -> (Arc<Proxy>, Vec<String>) {
        let proxy = Proxy::new(Arc::default(), Arc::new(|_| Ok(None)));
        let compiled = compile(ingresses, self, &Retained::default(), &proxy.metrics);
        proxy.replace(compiled.table);
        (
            proxy,
            compiled
                .problems
                .iter()
                .map(|(_, problem)| problem.to_string())
                .collect(),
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
fn ingress(name: &str, annotations: &[(&str, &str)], rules: &[&str]) -> Arc<Ingress> {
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
    object!({"metadata": {"namespace": "ns", "name": name, "annotations": annotations}, "spec": spec})
}

fn connect(proxy: &Arc<Proxy>) -> DuplexStream {
    let (ours, theirs) = tokio::io::duplex(1 << 20);
    let peer = Peer::new(proxy, "::ffff:192.0.2.7".parse().unwrap(), false);
    tokio::spawn(listener::serve(theirs, peer, Shutdown::new()));
    ours
}

/// `rest` follows the Host header and ends the request.
async fn send(proxy: &Arc<Proxy>, method: &str, url: &str, rest: &str) -> String {
    let (host, path) = url.split_at(url.find('/').unwrap());
    let mut stream = connect(proxy);
    let request =
        format!("{method} {path} HTTP/1.1\r\nConnection: close\r\nHost: {host}\r\n{rest}");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn expect(proxy: &Arc<Proxy>, rows: &[(&str, &str)]) {
    for (url, expected) in rows {
        let response = send(proxy, "GET", url, "\r\n").await;
        assert!(
            response.contains(expected),
            "{url}: expected {expected}: {response}"
        );
    }
}

#[tokio::test]
async fn requests_take_the_most_specific_route_over_pooled_connections() {
    let cluster = Cluster::with(&["exact", "prefix", "string", "root", "wild", "default"]).await;
    let rules = [
        "a.test Prefix / root",
        "a.test Prefix /app/ prefix",
        "a.test Exact /app exact",
        "a.test ImplementationSpecific /str string",
        "*.a.test Prefix / wild",
        " Default / default",
    ];
    let (proxy, problems) = cluster.serve(&[ingress("web", &[], &rules)]);
    assert!(problems.is_empty(), "{problems:?}");
    let rows = [
        ("a.test/app?x=1", "<exact> HTTP/1.1 /app?x=1"),
        ("A.Test.:8080/app/", "<prefix>"),
        ("a.test//%61pp/x", "<prefix> HTTP/1.1 //%61pp/x"),
        ("a.test/apple", "<root>"),
        ("a.test/string", "<string>"),
        ("b.a.test/", "<wild>"),
        ("c.b.a.test/", "<default>"),
        ("[fd00::1]:80/", "<default>"),
        ("a.test/x/%2e%2e/app", "400 Bad Request"),
        ("a.test@b/", "400 Bad Request"),
    ];
    expect(&proxy, &rows).await;
    assert_eq!(cluster.connections.load(Ordering::Relaxed), 6);
    let counted = proxy.metrics.ingresses()[&ObjectKey::new("ns", "web")]
        .responses()
        .collect::<BTreeMap<_, _>>();
    assert_eq!(counted["2xx"], 8);
}

#[tokio::test]
async fn a_broken_ingress_is_reported_and_harms_no_other() {
    let cluster = Cluster::with(&["good", "other"]).await;
    let (proxy, problems) = cluster.serve(&[
        ingress("good", &[], &["a.test Prefix / good"]),
        ingress(
            "late",
            &[],
            &["a.test Prefix / other", "a.test Prefix /gone missing"],
        ),
        ingress(
            "typo",
            &[("proxy-body-size", "lots")],
            &["b.test Prefix / other"],
        ),
        ingress(
            "guarded",
            &[("traefik.ingress.kubernetes.io/router.middlewares", "x")],
            &["c.test Prefix / other"],
        ),
        ingress(
            "locked",
            &[("auth-secret", "lost")],
            &["d.test Prefix / other"],
        ),
    ]);
    let expected = [
        "older Ingress ns/good",
        "Service missing",
        "\"lots\" is invalid",
        "may restrict access",
        "Secret lost",
    ];
    assert_eq!(problems.len(), expected.len(), "{problems:?}");
    problems
        .iter()
        .zip(expected)
        .for_each(|(problem, part)| assert!(problem.contains(part), "{problem}"));
    let rows = [
        ("a.test/", "<good>"),
        ("a.test/gone", " 503 "),
        ("b.test/", " 503 "),
        ("c.test/", " 503 "),
        ("d.test/", " 503 "),
        ("e.test/", " 404 "),
    ];
    expect(&proxy, &rows).await;
}

#[tokio::test]
async fn forwarded_headers_are_the_proxys_own() {
    let (proxy, _) =
        Cluster::with(&["web"])
            .await
            .serve(&[ingress("web", &[], &["a.test Prefix / web"])]);
    let sent = "X-Forwarded-For: forged\r\nX_Forwarded_Proto: forged\r\nForwarded: forged\r\nX-Real-IP: forged\r\n\
        Connection: x-forwarded-for, x-hop\r\nX-Hop: forged\r\n\r\n";
    let response = send(&proxy, "GET", "a.test/", sent).await;
    assert!(!response.contains("forged"), "{response}");
    for header in [
        r#""x-forwarded-for": "192.0.2.7""#,
        r#""x-forwarded-proto": "http""#,
        r#""host": "a.test""#,
    ] {
        assert!(response.contains(header), "{response}");
    }
}

#[tokio::test]
async fn redirects_and_passwords_spare_the_acme_solver() {
    let cluster = Cluster::with(&["web", "solver"]).await;
    let challenge = "a.test ImplementationSpecific /.well-known/acme-challenge/token solver";
    let (proxy, _) = cluster.serve(&[
        ingress(
            "secure",
            &[("nginx.ingress.kubernetes.io/ssl-redirect", "True")],
            &["a.test Prefix / web", challenge],
        ),
        ingress(
            "locked",
            &[("auth-type", "basic"), ("auth-secret", "users")],
            &["b.test Prefix / web"],
        ),
    ]);
    let rows = [
        ("a.test:80/x?y", "Location: https://a.test/x?y"),
        ("a.test/.well-known/acme-challenge/token", "<solver>"),
        ("b.test/", "Www-Authenticate: Basic realm="),
    ];
    expect(&proxy, &rows).await;
    for (login, status) in [
        ("apr:correct horse battery staple", 200),
        ("sha:secret", 200),
        ("bcrypt:secret", 200),
        ("bcrypt:secret", 200),
        ("bcrypt:wrong", 401),
        ("apr:", 401),
        ("unknown:secret", 401),
    ] {
        let encoded = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, login);
        let response = send(
            &proxy,
            "GET",
            "b.test/",
            &format!("Authorization: Basic {encoded}\r\n\r\n"),
        )
        .await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{login}: {response}"
        );
    }
}

#[tokio::test]
async fn large_and_slow_requests_are_bounded() {
    let cluster = Cluster::with(&["web"]).await;
    let (proxy, _) = cluster.serve(&[
        ingress(
            "a",
            &[("proxy-body-size", "1k"), ("proxy-send-timeout", "1")],
            &["a.test Prefix / web"],
        ),
        ingress(
            "b",
            &[("proxy-read-timeout", "1s")],
            &["b.test Prefix / web"],
        ),
    ]);
    let chunked = |size: usize| {
        format!(
            "Transfer-Encoding: chunked\r\n\r\n{size:x}\r\n{}\r\n0\r\n\r\n",
            "x".repeat(size)
        )
    };
    for (url, rest, expected) in [
        ("a.test/", chunked(1024), "1024 bytes"),
        ("a.test/", chunked(1025), " 413 "),
        (
            "a.test/",
            "Content-Length: 1025\r\n\r\n".to_owned(),
            " 413 ",
        ),
        (
            "a.test/",
            "Content-Length: 9\r\n\r\nhalf".to_owned(),
            " 408 ",
        ),
        (
            "a.test/",
            format!("X-Large: {}\r\n\r\n", "x".repeat(200_000)),
            " 431 ",
        ),
        ("b.test/hang", "\r\n".to_owned(), " 504 "),
    ] {
        let response = send(&proxy, "POST", url, &rest).await;
        assert!(
            response.contains(expected),
            "expected {expected}: {response}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_never_completes_a_request_is_closed() {
    let proxy = Proxy::new(Arc::default(), Arc::new(|_| Ok(None)));
    let mut stream = connect(&proxy);
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: a.test\r\nX-Slow")
        .await
        .unwrap();
    let closed = tokio::time::timeout(std::time::Duration::from_secs(60), stream.read_u8()).await;
    assert!(closed.unwrap().is_err());
    assert_eq!(proxy.metrics.open_connections(), 0);
}

#[tokio::test]
async fn a_dead_endpoint_fails_no_request() {
    let mut cluster = Cluster::with(&["web"]).await;
    // Bound but not listening: it refuses connections, and no other test can get the port.
    let dead = tokio::net::TcpSocket::new_v4().unwrap();
    dead.bind(([127, 0, 0, 1], 0).into()).unwrap();
    cluster
        .services
        .get_mut("web")
        .unwrap()
        .push(dead.local_addr().unwrap());
    let (proxy, _) = cluster.serve(&[ingress("web", &[], &["a.test Prefix / web"])]);
    for _ in 0..4 {
        let response = send(&proxy, "POST", "a.test/", "Content-Length: 2\r\n\r\nhi").await;
        assert!(response.contains("2 bytes"), "{response}");
    }
}

#[tokio::test]
async fn a_websocket_outlives_a_change_of_the_table() {
    let (proxy, _) =
        Cluster::with(&["web"])
            .await
            .serve(&[ingress("web", &[], &["a.test Prefix / web"])]);
    let mut stream = connect(&proxy);
    stream
        .write_all(
            b"GET / HTTP/1.1\r\nHost: a.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
        )
        .await
        .unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 101"));
    proxy.replace(Default::default());
    stream.write_u32(7).await.unwrap();
    assert_eq!(stream.read_u32().await.unwrap(), 7);
}

#[tokio::test]
async fn http2_clients_reach_grpc_and_http1_backends() {
    let (proxy, _) = Cluster::with(&["web"]).await.serve(&[
        ingress(
            "grpc",
            &[("backend-protocol", "GRPC")],
            &["grpc.test Prefix / web"],
        ),
        ingress("web", &[], &["web.test Prefix / web"]),
    ]);
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(connect(&proxy)))
            .await
            .unwrap();
    tokio::spawn(connection);
    for (host, parts, has_trailers) in [
        (
            "grpc.test",
            [
                "HTTP/2.0 http://grpc.test/call 3000000 bytes",
                r#""te": "trailers""#,
            ],
            true,
        ),
        (
            "web.test",
            ["HTTP/1.1 /call 3000000 bytes", r#""cookie": "a=1; b=2""#],
            false,
        ),
    ] {
        let request = Request::post(format!("http://{host}/call"))
            .header("te", "trailers")
            .header("cookie", "a=1")
            .header("cookie", "b=2");
        let request = request
            .body(Full::new(Bytes::from(vec![0; 3_000_000])))
            .unwrap();
        let body = sender
            .send_request(request)
            .await
            .unwrap()
            .collect()
            .await
            .unwrap();
        assert_eq!(body.trailers().is_some(), has_trailers);
        let text = String::from_utf8(body.to_bytes().into()).unwrap();
        assert!(parts.iter().all(|part| text.contains(part)), "{text}");
    }
}

#[tokio::test]
async fn an_https_backend_needs_no_trusted_certificate() {
    let mut cluster = Cluster::with(&["web"]).await;
    // A second proxy with its fallback certificate is the backend.
    let (inner, _) = cluster.serve(&[ingress("web", &[], &[" Prefix / web"])]);
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    cluster
        .services
        .insert("secure", vec![socket.local_addr().unwrap()]);
    let tls = crate::tls::acceptor(Arc::clone(&inner)).unwrap();
    tokio::spawn(listener::accept(socket, Some(tls), inner, Shutdown::new()));
    for protocol in ["HTTPS", "GRPCS"] {
        let (proxy, _) = cluster.serve(&[ingress(
            "a",
            &[("backend-protocol", protocol)],
            &["a.test Prefix / secure"],
        )]);
        expect(&proxy, &[("a.test/", r#""x-forwarded-proto": "https""#); 2]).await;
    }
}

#[test]
fn other_controllers_keep_their_ingresses() {
    let class = |name: &str, controller: &str, default: &str| -> Arc<IngressClass> {
        object!({"metadata": {"name": name, "annotations": {"ingressclass.kubernetes.io/is-default-class": default}}, "spec": {"controller": controller}})
    };
    let alone = [class("sampan", "sampan.io/ingress", "true")];
    let beside = [
        class("sampan", "sampan.io/ingress", "false"),
        class("traefik", "traefik.io/ingress-controller", "true"),
    ];
    for (name, expected) in [
        (Value::Null, [true, false]),
        (json!("traefik"), [true, false]),
        (json!("sampan"), [true; 2]),
        (json!("nginx"), [false; 2]),
    ] {
        let ingress: Arc<Ingress> = object!({"spec": {"ingressClassName": name}});
        assert_eq!(
            [&alone[..], &beside].map(|classes| crate::class::is_served(&ingress, classes)),
            expected,
            "{name}"
        );
    }
}

#[test]
fn ports_of_pods_and_services_are_not_taken() {
    let node: Arc<Node> =
        object!({"status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}]}});
    let pod = [HostPort {
        protocol: "TCP".to_owned(),
        port: 80,
        pod: ObjectKey::new("ns", "nginx"),
    }];
    assert_eq!(
        crate::node::holder(80, &node, &pod, &[]).unwrap(),
        "Pod ns/nginx"
    );
    assert_eq!(crate::node::holder(443, &node, &pod, &[]), None);
    for (addresses, holds) in [
        (json!([{"ip": "10.0.0.1"}]), true),
        (json!([]), true),
        (json!([{"ip": "10.0.0.200"}]), false),
    ] {
        let service = object!({"spec": {"type": "LoadBalancer", "ports": [{"port": 80, "protocol": "TCP"}]}, "status": {"loadBalancer": {"ingress": addresses}}});
        assert_eq!(
            crate::node::holder(80, &node, &[], &[service]).is_some(),
            holds,
            "{addresses}"
        );
    }
}
