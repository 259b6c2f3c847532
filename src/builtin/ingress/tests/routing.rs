//! Which route, endpoint and certificate a request gets.

use k8s_openapi::api::core::v1::Node;
use sampan_client::nodes::HostPort;

use super::*;
use crate::class::Classes;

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
        ingress(
            "typed",
            &[("auth-secret", "release")],
            &["e.test Prefix / other"],
        ),
        json!({"kind": "Secret", "metadata": {"name": "release"}, "type": "helm.sh/release.v1"}),
    ]);
    let expected = [
        "Service missing",
        "older Ingress ns/good",
        "\"lots\" is invalid",
        "Middleware x does not exist",
        "Secret lost",
        "Secret release has the type helm.sh/release.v1",
    ];
    check_problems(&problems, &expected);
    let rows = [
        ("a.test/", "<good>"),
        ("a.test/gone", " 503 "),
        ("b.test/", " 503 "),
        ("c.test/", " 503 "),
        ("d.test/", " 503 "),
        ("e.test/", " 503 "),
        ("f.test/", " 404 "),
    ];
    expect(&proxy, &rows).await;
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
async fn an_https_backend_needs_no_trusted_certificate() {
    let mut cluster = Cluster::with(&["web"]).await;
    // A second proxy with its fallback certificate is the backend.
    let (inner, _) = cluster.serve(&[ingress("web", &[], &[" Prefix / web"])]);
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    cluster
        .services
        .insert("secure", vec![socket.local_addr().unwrap()]);
    let tls = crate::tls::acceptor(Arc::clone(&inner), Listener::HTTPS).unwrap();
    tokio::spawn(listener::accept(
        socket,
        Listener::HTTPS,
        Some(tls),
        inner,
        Shutdown::new(),
    ));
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
        (json!("nginx"), [true; 2]),
        (json!("haproxy"), [false; 2]),
    ] {
        let ingress: Arc<Ingress> = object!({"spec": {"ingressClassName": name}});
        assert_eq!(
            [&alone[..], &beside].map(|classes| Classes(classes.to_vec())
                .dialect(crate::class::name_of(&ingress))
                .is_some()),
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
        crate::ports::holder(Listener::HTTP, &node, &pod, &[]).unwrap(),
        "Pod ns/nginx"
    );
    assert_eq!(
        crate::ports::holder(Listener::HTTPS, &node, &pod, &[]),
        None
    );
    for (addresses, holds) in [
        (json!([{"ip": "10.0.0.1"}]), true),
        (json!([]), true),
        (json!([{"ip": "10.0.0.200"}]), false),
    ] {
        let service = object!({"spec": {"type": "LoadBalancer", "ports": [{"port": 80, "protocol": "TCP"}]}, "status": {"loadBalancer": {"ingress": addresses}}});
        assert_eq!(
            crate::ports::holder(Listener::HTTP, &node, &[], &[service]).is_some(),
            holds,
            "{addresses}"
        );
    }
}

/// A listener whose queue is full drops new handshakes, as a machine without power does.
async fn silent(ip: [u8; 4]) -> (SocketAddr, impl Sized) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind((ip, 0).into()).unwrap();
    let listener = socket.listen(0).unwrap();
    let address = listener.local_addr().unwrap();
    (
        address,
        (TcpStream::connect(address).await.unwrap(), listener),
    )
}

#[tokio::test]
async fn one_timeout_takes_a_silent_machine_out_of_every_service() {
    let mut cluster = Cluster::with(&["a", "b"]).await;
    let ((first, _first), (second, _second)) =
        (silent([127, 0, 0, 2]).await, silent([127, 0, 0, 2]).await);
    cluster.services.get_mut("a").unwrap().push(first);
    cluster.services.get_mut("b").unwrap().push(second);
    let (proxy, _) = cluster.serve(&[
        ingress(
            "a",
            &[("proxy-connect-timeout", "1")],
            &["a.test Prefix / a"],
        ),
        // Longer than `send` waits: a request that dialled the silent endpoint would fail the test.
        ingress(
            "b",
            &[("proxy-connect-timeout", "1h")],
            &["b.test Prefix / b"],
        ),
    ]);
    for host in ["a", "a", "b", "b", "b", "b"] {
        let response = send(
            &proxy,
            "POST",
            &format!("{host}.test/"),
            "Content-Length: 2\r\n\r\nhi",
        )
        .await;
        check(host, &response, "2 bytes");
    }
}

#[tokio::test]
async fn external_names_lead_to_services_but_never_to_this_node() {
    let cluster = Cluster::with(&["web"]).await;
    let port = cluster.services["web"][0].port();
    let mut objects = Vec::new();
    for (name, target, port) in [
        ("alias", "web.other.svc.cluster.local", 80),
        ("name", "localhost", port),
        ("literal", "127.0.0.1", port),
        ("short", "127.1", port),
        ("link", "fe80::1", 80),
        ("circle", "circle.ns.svc", 80),
    ] {
        objects.push(custom(
            "Service",
            name,
            &format!("{{type: ExternalName, externalName: '{target}'}}"),
        ));
        let mut route = ingress(name, &[], &[&format!("{name}.test Prefix / {name}")]);
        route["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"]["number"] =
            port.into();
        objects.push(route);
    }
    let (proxy, problems) = cluster.serve(&objects);
    check_problems(
        &problems,
        &[
            "localhost cannot",
            "127.0.0.1 cannot",
            "fe80::1 cannot",
            "for another Service",
        ],
    );
    expect(
        &proxy,
        &[
            ("alias.test/", "<web>"),
            ("name.test/", " 503 "),
            ("short.test/", " 502 "),
        ],
    )
    .await;
    assert_eq!(cluster.connections.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_cookie_keeps_a_client_on_its_endpoint_and_weights_share_the_rest() {
    let mut cluster = Cluster::with(&["web", "small", "large"]).await;
    cluster
        .backend("web", |request| echo("second", request))
        .await;
    let weighted = "routes: [{match: 'Host(`w.test`)', services: [{name: small, port: 80}, {name: large, port: 80, weight: 3}]}]";
    let (proxy, _) = cluster.serve(&[
        ingress(
            "web",
            &[("affinity", "cookie"), ("session-cookie-max-age", "60")],
            &["a.test Prefix / web"],
        ),
        custom("IngressRoute", "weighted", weighted),
    ]);
    let first = send(&proxy, "GET", "a.test/", "\r\n").await;
    check("first", &first, "; Path=/; Max-Age=60; HttpOnly");
    let cookie = first
        .split("Set-Cookie: ")
        .nth(1)
        .unwrap()
        .split(';')
        .next()
        .unwrap();
    let same = if first.contains("<web>") {
        "<web>|!Set-Cookie"
    } else {
        "<second>|!Set-Cookie"
    };
    expect(
        &proxy,
        &[(&*format!("a.test/\nCookie: a=1; {cookie}"), same); 4],
    )
    .await;
    expect(
        &proxy,
        &[("a.test/\nCookie: INGRESSCOOKIE=0", "Set-Cookie")],
    )
    .await;
    let mut small = 0;
    for _ in 0..8 {
        small += send(&proxy, "GET", "w.test/", "\r\n")
            .await
            .matches("<small>")
            .count();
    }
    assert_eq!(small, 2);
}

#[test]
fn a_host_gets_the_certificate_that_covers_it() {
    let now = sampan_util::clock::plausible_now();
    let authority = sampan_pki::Authority::create("test", now).unwrap();
    let secret = |name: &str, host: &str| {
        let spec = sampan_pki::LeafSpec::server(name, vec![host.to_owned()], Vec::new());
        let leaf = authority.issue(&spec, now).unwrap();
        json!({"kind": "Secret", "metadata": {"name": name}, "stringData": {"tls.crt": leaf.certificate_pem, "tls.key": leaf.key_pem}})
    };
    let tls = |name: &str, host: &str| {
        custom(
            "Ingress",
            name,
            &format!("tls: [{{hosts: [{host}], secretName: {name}}}]"),
        )
    };
    let mut mismatched = secret("mismatched", "c.test");
    mismatched["stringData"]["tls.key"] =
        secret("other", "c.test")["stringData"]["tls.key"].clone();
    let (proxy, problems) = Cluster::default().serve(&[
        secret("wildcard", "*.home.test"),
        secret("exact", "own.home.test"),
        secret("misnamed", "elsewhere.test"),
        secret("stored", "stored.test"),
        mismatched,
        tls("wildcard", "a.home.test"),
        tls("exact", "own.home.test"),
        tls("misnamed", "c.home.test"),
        tls("mismatched", "c.test"),
        custom(
            "TLSStore",
            "default",
            "defaultCertificate: {secretName: stored}",
        ),
    ]);
    check_problems(
        &problems,
        &[
            "not valid for c.home.test",
            "tls.key is not the key of tls.crt",
        ],
    );
    for (host, name) in [
        ("b.home.test", "wildcard"),
        ("own.home.test", "exact"),
        ("c.home.test", "wildcard"),
        ("x.b.home.test", "stored"),
        ("", "stored"),
    ] {
        let key = proxy.table().certificates.select(host).unwrap();
        assert!(
            String::from_utf8_lossy(&key.cert[0]).contains(name),
            "{host}"
        );
    }
}
