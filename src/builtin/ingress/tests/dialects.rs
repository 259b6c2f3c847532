//! Files that were written for Traefik or ingress-nginx.

use std::io::Read as _;

use super::*;

const ENTRY_POINTS: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
const MIDDLEWARES: &str = "traefik.ingress.kubernetes.io/router.middlewares";

#[tokio::test]
async fn entry_points_separate_http_from_https() {
    let cluster = Cluster::with(&["web", "other"]).await;
    let (proxy, problems) = cluster.serve(&[
        custom("Middleware", "login", "basicAuth: {secret: users}"),
        ingress(
            "inside",
            &[(ENTRY_POINTS, "internal")],
            &["a.test Prefix / other"],
        ),
        ingress(
            "secure",
            &[
                (ENTRY_POINTS, "websecure"),
                (MIDDLEWARES, "ns-login@kubernetescrd"),
            ],
            &["a.test Prefix / web"],
        ),
        ingress("plain", &[(ENTRY_POINTS, "web")], &["a.test Prefix / web"]),
        ingress(
            "alone",
            &[("traefik.ingress.kubernetes.io/router.tls", "true")],
            &["b.test Prefix /private web"],
        ),
        ingress("root", &[], &["b.test Prefix / other"]),
        ingress(
            "admin",
            &[(MIDDLEWARES, "ns-login@kubernetescrd")],
            &["b.test Prefix /admin web"],
        ),
        custom(
            "IngressRoute",
            "tls",
            "{tls: {}, routes: [{match: 'Host(`c.test`)', services: [{name: web, port: 80}]}]}",
        ),
    ]);
    check_problems(&problems, &["entry point internal has no port"]);
    let rows = [
        ("a.test/", "<web>"),
        ("https://a.test/", " 401 |realm=\"traefik\""),
        ("b.test/private", " 308 |Location: https://b.test/private"),
        ("https://b.test/private", "<web>"),
        ("b.test/admin.php", " 401 "),
        ("c.test/", " 404 "),
        ("https://c.test/", "<web>"),
    ];
    expect(&proxy, &rows).await;
}

#[tokio::test]
async fn rules_match_by_priority() {
    let cluster = Cluster::with(&["root", "long", "urgent", "pattern", "ingress"]).await;
    let routes = [
        ("Host(`A.test`) || Host(`b.test`, \"c.test\")", 1, "root"),
        (
            "Host(`a.test`) && PathPrefix(`/api`) && !(Method(`POST`) || Header(`X-Old`, `1`))",
            0,
            "long",
        ),
        (
            "Query(`debug`, `a b`) && ClientIP(`192.0.2.0/24`)",
            500,
            "urgent",
        ),
        (
            "HostRegexp(`^.+\\.apps\\.test$`) && PathRegexp(`\\.png$`)",
            0,
            "pattern",
        ),
        (
            "HostRegexp(`{name:[a-z]{2}}.old.test`) && Path(`/{id}/x`)",
            0,
            "pattern",
        ),
        ("Host(`c.test`) && Country(`NL`)", 0, "long"),
    ];
    let routes = routes.map(|(rule, priority, name)| json!({"kind": "Rule", "match": rule, "priority": priority, "services": [{"name": name, "port": 80}]}));
    let mut objects = vec![
        json!({"kind": "IngressRoute", "metadata": {"name": "a"}, "spec": {"routes": routes}}),
        json!({"kind": "IngressRoute", "metadata": {"name": "private", "annotations": {"kubernetes.io/ingress.class": "traefik-internal"}},
            "spec": {"routes": [{"match": "Host(`private.test`)", "services": [{"name": "root", "port": 80}]}]}}),
        json!({"kind": "IngressRoute", "metadata": {"name": "deep"}, "spec": {"routes": [{"match": "(".repeat(10_000)}]}}),
        ingress("b", &[], &["b.test Prefix /docs ingress"]),
    ];
    let (proxy, problems) = cluster.serve(&objects);
    check_problems(
        &problems,
        &[
            "Country|requests get 503",
            "no controller has the class traefik-internal",
            "match: ",
        ],
    );
    let rows = [
        ("a.test/", "<root>"),
        ("a.test//%61pis", "<long>"),
        ("a.test/api\nx-old: 1", "<root>"),
        ("b.test/docs", "<ingress>"),
        ("b.test/docs?x&debug=a+b", "<urgent>"),
        ("10.0.0.1 b.test/?debug=a+b", "<root>"),
        ("x.y.apps.test/a.png", "<pattern>"),
        ("ab.old.test/7/x", "<pattern>"),
        ("abc.old.test/7/x", " 404 "),
        ("c.test/", " 503 "),
        ("private.test/", " 404 "),
    ];
    expect(&proxy, &rows).await;
    objects.push(custom(
        "IngressClass",
        "any-name",
        "controller: traefik.io/ingress-controller",
    ));
    expect(
        &cluster.serve(&objects).0,
        &[("a.test/", " 404 "), ("b.test/docs", "<ingress>")],
    )
    .await;
}

#[tokio::test]
async fn middlewares_change_requests_and_responses() {
    let cluster = Cluster::with(&["web"]).await;
    let cors = "headers: {accessControlAllowOriginList: ['https://app.test'], accessControlAllowMethods: [GET, PUT], addVaryHeader: true}";
    let secure = "headers: {stsSeconds: 60, stsPreload: true, frameDeny: true, customResponseHeaders: {Date: '', X-New: v}, \
        customRequestHeaders: {X-Forwarded-Proto: wss, X-Drop: '', Host: inner.test}}";
    let chain = "chain: {middlewares: [{name: strip}, {name: add}]}";
    for (spec, request, expected) in [
        (
            "redirectScheme: {scheme: https, permanent: true}",
            "m.test:8080/a?b",
            " 301 |Location: https://m.test/a?b",
        ),
        (
            "redirectScheme: {scheme: https, port: '8443'}",
            "m.test/",
            " 302 |Location: https://m.test:8443/",
        ),
        (
            "redirectScheme: {scheme: https}",
            "https://m.test/",
            "<web>",
        ),
        (
            "redirectRegex: {regex: '^http://m.test/(.*)', replacement: 'https://new.test/${1}'}",
            "m.test/a?b",
            "Location: https://new.test/a?b",
        ),
        (
            "stripPrefix: {prefixes: [/app]}",
            "m.test//%61pp/a%2Fb?c",
            r#" /a%2Fb?c |"x-forwarded-prefix": "/app""#,
        ),
        (
            "stripPrefixRegex: {regex: ['/v[0-9]+']}",
            "m.test/v12",
            "HTTP/1.1 / 0",
        ),
        (
            "replacePath: {path: /new}",
            "m.test/old?a",
            r#" /new?a |"x-replaced-path": "/old""#,
        ),
        (
            "replacePathRegex: {regex: '^/a/(.*)', replacement: '/b/$1'}",
            "m.test/a/x%20y",
            " /b/x%20y ",
        ),
        (chain, "m.test/app/x", " /public/x "),
        (chain, "m.test/app../x", " 400 "),
        (
            secure,
            "https://m.test/\nX-Drop: 1",
            r#"max-age=60; preload|X-Frame-Options: DENY|X-New: v|"wss"|"host": "inner.test"|!x-drop"#,
        ),
        (secure, "m.test/", "!max-age"),
        (
            cors,
            "m.test/\nOrigin: https://app.test",
            "Access-Control-Allow-Origin: https://app.test|Vary: Origin",
        ),
        (
            cors,
            "m.test/\nOrigin: https://app.test.evil.test",
            "<web>|!Allow-Origin",
        ),
        (
            "buffering: {maxRequestBodyBytes: 1}",
            "m.test/\nContent-Length: 2",
            " 413 ",
        ),
        (
            "basicAuth: {secret: clear, headerField: X-User, removeHeader: true}",
            "m.test/\nX-User: forged\nAuthorization: Basic YW5uOnB3",
            r#""x-user": "ann"|!forged|!authorization"#,
        ),
    ] {
        let others = [
            custom("Middleware", "strip", "stripPrefix: {prefixes: [/app]}"),
            custom("Middleware", "add", "addPrefix: {prefix: /public}"),
            json!({"kind": "Secret", "metadata": {"name": "clear"}, "stringData": {"username": "ann", "password": "pw"}}),
        ];
        let (proxy, problems) = cluster.serve(&[&behind("m", spec)[..], &others].concat());
        check_problems(&problems, &[]);
        expect(&proxy, &[(request, expected)]).await;
    }
    let (proxy, _) = cluster.serve(&behind("m", cors));
    let preflight = send(
        &proxy,
        "OPTIONS",
        "m.test/",
        "Origin: https://app.test\r\nAccess-Control-Request-Method: PUT\r\n\r\n",
    )
    .await;
    check(
        "preflight",
        &preflight,
        " 200 |Access-Control-Allow-Methods: GET,PUT|!<web>",
    );
}

#[tokio::test]
async fn responses_are_compressed_for_clients_that_ask() {
    let (proxy, _) = Cluster::with(&["web"])
        .await
        .serve(&behind("m", "compress: {minResponseBodyBytes: 10}"));
    expect(
        &proxy,
        &[(
            "m.test/\nAccept-Encoding: br, gzip;q=0",
            "<web>|Vary: Accept-Encoding",
        )],
    )
    .await;
    let mut stream = connect(&proxy);
    stream
        .write_all(b"GET / HTTP/1.0\r\nHost: m.test\r\nAccept-Encoding: br, gzip\r\n\r\n")
        .await
        .unwrap();
    check(
        "head",
        &read_head(&mut stream).await,
        "Content-Encoding: gzip|!Content-Length",
    );
    let (mut body, mut text) = (Vec::new(), String::new());
    stream.read_to_end(&mut body).await.unwrap();
    flate2::read::GzDecoder::new(&body[..])
        .read_to_string(&mut text)
        .unwrap();
    check("body", &text, "<web>");
}

#[tokio::test]
async fn the_class_nginx_has_ingress_nginxs_defaults() {
    let cluster = Cluster::with(&["web", "other"]).await;
    let nginx = |name: &str, annotations: &[(&str, &str)], rule: &str| {
        let keys = Vec::from_iter(
            annotations
                .iter()
                .map(|(key, _)| format!("nginx.ingress.kubernetes.io/{key}")),
        );
        let annotations = Vec::from_iter(
            keys.iter()
                .zip(annotations)
                .map(|(key, (_, value))| (key.as_str(), *value)),
        );
        with_class("nginx", ingress(name, &annotations, &[rule]))
    };
    let mut secure = nginx("secure", &[], "secure.test Prefix / web");
    secure["spec"]["tls"] = json!([{"hosts": ["secure.test"]}]);
    let mut objects = vec![
        secure,
        nginx(
            "canary",
            &[("canary", "true")],
            "tunnel.test Prefix / other",
        ),
        nginx(
            "tunnel",
            &[
                ("ssl-redirect", "true"),
                ("app-root", "/home"),
                ("enable-cors", "true"),
            ],
            "tunnel.test Prefix / web",
        ),
        nginx(
            "rewrite",
            &[("rewrite-target", "/$2?from=x")],
            "r.test ImplementationSpecific /app(/|$)(.*) web",
        ),
        nginx(
            "admin",
            &[("whitelist-source-range", "10.0.0.0/8")],
            "r.test Prefix /app/admin/settings web",
        ),
        nginx(
            "ahead",
            &[("use-regex", "true")],
            "r.test ImplementationSpecific /app/private/(?!x) web",
        ),
        nginx(
            "moved",
            &[("permanent-redirect", "https://new.test$request_uri")],
            "moved.test Prefix / web",
        ),
        with_class(
            "traefik",
            nginx(
                "stale",
                &[("rewrite-target", "/")],
                "stale.test Prefix / web",
            ),
        ),
    ];
    let (proxy, problems) = cluster.serve(&objects);
    check_problems(
        &problems,
        &[
            "canary",
            "look-around",
            "rewrite-target is not supported and has no effect",
        ],
    );
    let rows = [
        ("secure.test/a", " 308 "),
        ("https://secure.test/a", "<web>|Strict-Transport-Security"),
        ("tunnel.test/a", "<web>|Access-Control-Allow-Origin: *"),
        ("tunnel.test/", " 302 |Location: http://tunnel.test/home"),
        ("tunnel.test/a\nContent-Length: 1048577", " 413 "),
        ("r.test/APP/a/b?c", " /a/b?from=x&c "),
        ("r.test/apple", " 404 "),
        ("r.test/app/ADMIN/settings", " 403 "),
        ("r.test/app/private/y", " 503 "),
        ("moved.test/a?b", " 301 |Location: https://new.test/a?b"),
        ("stale.test/a", "HTTP/1.1 /a "),
    ];
    expect(&proxy, &rows).await;
    objects.push(custom(
        "IngressClass",
        "public",
        "controller: k8s.io/ingress-nginx",
    ));
    expect(&cluster.serve(&objects).0, &[("tunnel.test/a", " 404 ")]).await;
}

#[tokio::test]
async fn the_helmchartconfig_of_k3s_is_carried_out_or_closes_the_routes() {
    let cluster = Cluster::with(&["web"]).await;
    for (values, http, https, problem) in [
        ("", "<web>", "<web>", ""),
        (
            "\u{feff}logs:\r\n  access: {enabled: true}\r\n",
            "<web>",
            "<web>",
            "logs is not supported",
        ),
        (
            "additionalArguments: [--entryPoints.websecure.http.middlewares=ns-login@kubernetescrd]",
            "<web>",
            " 401 ",
            "",
        ),
        (
            "ports: {web: {middlewares: [login@file]}}",
            " 503 ",
            "<web>",
            "HelmChartConfig kube-system/traefik: Middleware login@file",
        ),
        (
            "ports: {web: {redirectTo: {port: websecure}}}",
            " 301 ",
            "<web>",
            "",
        ),
        (
            "ports: {web: {expose: {default: false}}}",
            " 503 ",
            "<web>",
            "not exposed on port 80",
        ),
        (
            "ports: {vpn: {port: 9443, asDefault: true}}",
            " 503 ",
            " 503 ",
            "entry point vpn",
        ),
        (
            "service: {loadBalancerSourceRanges: [10.0.0.0/8]}",
            " 403 ",
            " 403 ",
            "",
        ),
        (
            "service: {annotations: {service.beta.kubernetes.io/load-balancer-source-ranges: '10.0.0.0/8, fd00::/8'}}",
            " 403 ",
            " 403 ",
            "",
        ),
        ("ports: {web: null}", " 503 ", "<web>", "ports.web: null"),
        (
            "service: {type: ClusterIP}",
            " 503 ",
            " 503 ",
            "no LoadBalancer",
        ),
        (
            "tlsOptions: {default: {clientAuth: {secretNames: [ca]}}}",
            " 503 ",
            " 503 ",
            "clientAuth",
        ),
        (
            "providers: {kubernetesIngress: {namespaces: [public]}}",
            " 503 ",
            " 503 ",
            "namespaces",
        ),
        (
            "token: [hunter2",
            " 503 ",
            " 503 ",
            "a YAML mapping|!hunter2",
        ),
    ] {
        let metadata = json!({"namespace": "kube-system", "name": "traefik"});
        let (proxy, problems) = cluster.serve(&[
            json!({"kind": "HelmChartConfig", "metadata": metadata, "spec": {"valuesContent": values}}),
            custom("Middleware", "login", "basicAuth: {secret: users}"),
            ingress("a", &[], &["a.test Prefix / web"]),
            with_class("nginx", ingress("n", &[], &["n.test Prefix / web"])),
        ]);
        check(values, &problems.join("\n"), problem);
        assert_eq!(
            problems.is_empty(),
            problem.is_empty(),
            "{values}: {problems:?}"
        );
        expect(
            &proxy,
            &[
                ("a.test/", http),
                ("https://a.test/", https),
                ("https://n.test/", "<web>"),
            ],
        )
        .await;
    }
}

#[tokio::test]
async fn a_default_backend_reaches_no_further_than_under_its_own_controller() {
    let cluster = Cluster::with(&["web"]).await;
    for (class, own_host, other_host) in [
        ("sampan", "<web>", "<web>"),
        ("nginx", "<web>", " 404 "),
        ("traefik", " 404 ", " 404 "),
    ] {
        let rules = ["a.test Prefix /app web", " Default / web"];
        let (proxy, _) = cluster.serve(&[with_class(class, ingress("a", &[], &rules))]);
        expect(&proxy, &[("a.test/", own_host), ("b.test/", other_host)]).await;
    }
}
