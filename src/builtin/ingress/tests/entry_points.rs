//! Each entry point serves its own routes and no others.

use super::gateway::{class, gateway};
use super::*;
use crate::entry_points::derived_port;

const PUBLIC: &str = "\u{feff}public:\r\n  http: 8080\r\n  HTTPS: 8443\r\n  classes: [external, traefik-external]\r\nvpn: {sourceRanges: [10.0.0.0/8]}";

fn entry_points(text: &str) -> Value {
    settings(json!({"entryPoints": text}))
}

/// `target` may be a whole URL.
async fn get(proxy: &Arc<Proxy>, listener: Listener, host: &str, target: &str) -> String {
    let mut stream = connect_from(proxy, listener, CLIENT);
    let request = format!("GET {target} HTTP/1.1\r\nConnection: close\r\nHost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    read_all(stream).await
}

fn ingress_route(name: &str, rest: &str) -> Value {
    let routes =
        format!("routes: [{{match: 'Host(`{name}.test`)', services: [{{name: web, port: 80}}]}}]");
    custom("IngressRoute", name, &format!("{{{routes}, {rest}}}"))
}

fn http_route(name: &str) -> Value {
    let spec = format!(
        "{{parentRefs: [{{name: {name}}}], hostnames: [{name}.test], rules: [{{backendRefs: [{{name: web, port: 80}}]}}]}}"
    );
    custom("HTTPRoute", name, &spec)
}

#[tokio::test]
async fn a_private_route_cannot_be_reached_through_the_public_entry_point() {
    let cluster = Cluster::with(&["web", "private"]).await;
    let http = |port| format!("listeners: [{{name: http, port: {port}, protocol: HTTP}}]");
    let secure = [(
        "traefik.ingress.kubernetes.io/router.entrypoints",
        "websecure",
    )];
    let private = [
        "private.test Prefix / private",
        "private.test Prefix /.well-known/acme-challenge/a private",
        "*.test Prefix / private",
        " Prefix / private",
        " Default / private",
    ];
    let (proxy, problems) = cluster.serve(&[
        entry_points(PUBLIC),
        ingress("private", &[], &private),
        ingress(
            "named",
            &[("entry-points", "public")],
            &["named.test Prefix / web"],
        ),
        ingress(
            "both",
            &[("entry-points", "public, web")],
            &["both.test Prefix / web"],
        ),
        ingress(
            "vpn",
            &[("entry-points", "vpn")],
            &["vpn.test Prefix / web"],
        ),
        with_class(
            "external",
            ingress("class", &[], &["class.test Prefix / web"]),
        ),
        with_class(
            "external",
            ingress("secure", &secure, &["secure.test Prefix / web"]),
        ),
        ingress(
            "cm-acme-http-solver-x",
            &[],
            &["named.test Exact /.well-known/acme-challenge/b web"],
        ),
        ingress_route("route", "entryPoints: [public]"),
        ingress_route(
            "twin",
            "entryPoints: [web], ingressClassName: traefik-external",
        ),
        class(),
        annotated(gateway("gateway", &http(80)), "entry-points", "public"),
        gateway("stray", &http(8080)),
        http_route("gateway"),
        http_route("stray"),
    ]);
    check_problems(&problems, &["port 8080 belongs to the entry point public"]);

    let (public, public_tls) = (Listener::tcp(8080, false), Listener::tcp(8443, true));
    for name in ["named", "class", "route", "twin", "gateway"] {
        let host = format!("{name}.test");
        check(name, &get(&proxy, public, &host, "/").await, "<web>");
        check(
            name,
            &get(&proxy, Listener::HTTP, &host, "/").await,
            "!<web>",
        );
    }
    for host in [
        "private.test",
        "PRIVATE.test.:80",
        "other.test",
        "stray.test",
        "192.0.2.1",
        "",
    ] {
        for target in ["/", "http://private.test/", "/.well-known/acme-challenge/a"] {
            for listener in [public, public_tls] {
                check(host, &get(&proxy, listener, host, target).await, " 404 ");
            }
        }
    }
    for (listener, host, expected) in [
        (Listener::HTTP, "private.test", "<private>"),
        (Listener::HTTP, "both.test", "<web>"),
        (public_tls, "both.test", "<web>"),
        (public_tls, "secure.test", "<web>"),
        (public, "secure.test", " 308 "),
        (
            Listener::tcp(derived_port("vpn http"), false),
            "vpn.test",
            " 403 ",
        ),
    ] {
        check(host, &get(&proxy, listener, host, "/").await, expected);
    }
}

#[tokio::test]
async fn a_mistake_in_the_entry_points_closes_every_route() {
    let cluster = Cluster::with(&["web"]).await;
    for (text, problem) in [
        ("[public]", "a YAML mapping"),
        ("public: 8080", "entry point public: key"),
        ("public: {htp: 8080}", "\"htp\" is invalid"),
        ("public: {http: 0}", "a port"),
        ("public: {http: 70000}", "a port"),
        ("public: {http: 80}", "taken by the entry point web"),
        ("public: {tcp: 29001}", "taken by Gateways"),
        (
            "{a: {classes: [x]}, b: {classes: [x]}}",
            "no other entry point",
        ),
        ("web: {http: 8080}", "another than"),
        ("a_b: {}", "letters, digits and hyphens"),
        ("public: {address: router}", "an IP address"),
    ] {
        let (proxy, problems) = cluster.serve(&[
            entry_points(text),
            ingress("a", &[], &["a.test Prefix / web"]),
        ]);
        check(text, &problems.join("\n"), problem);
        expect(&proxy, &[("a.test/", " 503 ")]).await;
    }
    let empty = ingress("a", &[("entry-points", " ")], &["a.test Prefix / web"]);
    expect(&cluster.serve(&[empty]).0, &[("a.test/", " 503 ")]).await;
}

#[tokio::test]
async fn the_ports_of_traefiks_chart_are_entry_points_if_they_were_exposed() {
    let cluster = Cluster::with(&["web"]).await;
    let values = "
        ports:
          extra: {port: 9001, exposedPort: 81, expose: {default: true}}
          guarded: {port: 9002, expose: true, tls: {enabled: true}, middlewares: [ns-login@kubernetescrd]}
          bound: {port: 9003, expose: true, hostIP: 10.0.0.1}
          hidden: {port: 9004}
          inner: {port: 9005, exposedPort: 80, expose: {default: false, internal: true}}
        service: {additionalServices: {internal: {spec: {loadBalancerIP: 192.0.2.9}}}}";
    let names = ["extra", "guarded", "bound", "hidden", "inner"];
    let mut objects =
        Vec::from(names.map(|name| ingress_route(name, &format!("entryPoints: [{name}]"))));
    objects.extend([
        chart(values),
        custom("Middleware", "login", "basicAuth: {secret: users}"),
    ]);
    let (proxy, problems) = cluster.serve(&objects);
    check(
        "problems",
        &problems.join("\n"),
        "ports.bound.hostIP|entry point hidden has no port",
    );

    let inner = derived_port("inner");
    let sockets = Vec::from_iter(proxy.table().sockets().iter().map(|one| one.port));
    assert_eq!(sockets, [80, 81, 443, 9002, 9003, inner]);
    for (listener, host, expected) in [
        (Listener::tcp(81, false), "extra.test", "<web>"),
        (Listener::tcp(9002, true), "guarded.test", " 401 "),
        (Listener::tcp(9003, false), "bound.test", " 503 "),
        (Listener::tcp(inner, false), "inner.test", "<web>"),
        (Listener::HTTP, "inner.test", " 404 "),
        (Listener::HTTP, "hidden.test", " 503 "),
    ] {
        check(host, &get(&proxy, listener, host, "/").await, expected);
    }
    let compiled = compile(
        &Cluster { objects, ..cluster },
        &RetainedState::default(),
        &Default::default(),
    );
    let address = &compiled.entry_points.services["sampan-ingress-internal"].address;
    assert_eq!(address.as_deref(), Some("192.0.2.9"));
}

#[tokio::test]
async fn a_port_that_the_settings_move_keeps_the_charts_source_ranges() {
    let (proxy, _) = Cluster::with(&["web"]).await.serve(&[
        entry_points("extra: {http: 8081}"),
        chart("{ports: {extra: {port: 81, expose: true}}, service: {loadBalancerSourceRanges: [10.0.0.0/8]}}"),
        ingress_route("extra", "entryPoints: [extra]"),
    ]);
    let response = get(&proxy, Listener::tcp(8081, false), "extra.test", "/").await;
    check("moved", &response, " 403 ");
}

#[tokio::test]
async fn the_annotation_makes_a_route_of_a_public_class_private() {
    let route = ingress("a", &[("entry-points", "web")], &["a.test Prefix / web"]);
    let (proxy, problems) = Cluster::with(&["web"])
        .await
        .serve(&[entry_points(PUBLIC), with_class("external", route)]);
    check_problems(&problems, &[]);
    for (port, expected) in [(80, "<web>"), (8080, " 404 ")] {
        check(
            "a.test",
            &get(&proxy, Listener::tcp(port, false), "a.test", "/").await,
            expected,
        );
    }
}
