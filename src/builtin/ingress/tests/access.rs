//! Who may pass, and that nothing a client sends changes it.

use super::*;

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
            &[("nginx.ingress.kubernetes.io/force-ssl-redirect", "True")],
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
async fn what_may_restrict_and_is_not_carried_out_closes_its_routes() {
    let cluster = Cluster::with(&["web"]).await;
    for (key, value, is_closed) in [
        (
            "ingress.sampan.io/whitelist-source-ranges",
            "10.0.0.0/8",
            true,
        ),
        ("ingress.sampan.io/colour", "blue", true),
        ("ingress.sampan.io/allowlist-source-range", "", true),
        (
            "ingress.sampan.io/allowlist-source-range",
            "192.0.2.0/33",
            true,
        ),
        ("ingress.sampan.io/auth-secret", "loading", true),
        ("ingress.sampan.io/auth-secret", "other/users", true),
        ("ingress.sampan.io/auth-type", "digest", true),
        ("ingress.sampan.io/auth-signin", "https://login.test", true),
        ("ingress.sampan.io/auth-url", "http://127.0.0.1/", true),
        (
            "nginx.ingress.kubernetes.io/configuration-snippet",
            "deny all;",
            true,
        ),
        ("nginx.ingress.kubernetes.io/auth-tls-secret", "ns/ca", true),
        (
            "nginx.ingress.kubernetes.io/enable-modsecurity",
            "true",
            true,
        ),
        ("nginx.ingress.kubernetes.io/ssl-passthrough", "true", true),
        (
            "ingress.kubernetes.io/whitelist-source-range",
            "10.0.0.0/8",
            true,
        ),
        ("haproxy.org/allow-list", "10.0.0.0/8", true),
        (
            "traefik.ingress.kubernetes.io/router.middleware",
            "ns-lan@kubernetescrd",
            true,
        ),
        (
            "traefik.ingress.kubernetes.io/router.middlewares",
            "login@file",
            true,
        ),
        (
            "traefik.ingress.kubernetes.io/router.entryPoints",
            "internal",
            true,
        ),
        (
            "traefik.ingress.kubernetes.io/router.tls.options",
            "ns-mutual@kubernetescrd",
            true,
        ),
        (
            "nginx.ingress.kubernetes.io/enable-modsecurity",
            "false",
            false,
        ),
        ("nginx.ingress.kubernetes.io/proxy-buffering", "off", false),
        (
            "nginx.ingress.kubernetes.io/server-snippets",
            "location / { proxy_set_header Upgrade $http_upgrade; }",
            false,
        ),
        (
            "nginx.ingress.kubernetes.io/server-snippets",
            "location / { proxy_set_header Upgrade $http_upgrade; deny all; }",
            true,
        ),
        (
            "nginx.ingress.kubernetes.io/server-snippet",
            "proxy_set_header Upgrade $http_upgrade;",
            true,
        ),
        (
            "traefik.ingress.kubernetes.io/router.tls.certresolver",
            "le",
            false,
        ),
    ] {
        let (proxy, problems) = cluster.serve(&[
            ingress("a", &[(key, value)], &["a.test Prefix / web"]),
            custom("TLSOption", "mutual", "clientAuth: {secretNames: [ca]}"),
        ]);
        let response = send(&proxy, "GET", "https://a.test/", "\r\n").await;
        check(key, &response, if is_closed { " 503 " } else { "<web>" });
        let expected = if is_closed {
            "; requests get 503|!remove"
        } else {
            "has no effect"
        };
        check_problems(&problems, &[expected][..usize::from(value != "loading")]);
    }
    for spec in [
        "plugin: {crowdsec: {}}",
        "digestAuth: {secret: users}",
        "ipAllowList: {sourceRanges: [10.0.0.0/8]}",
        "ipAllowList: {sourceRange: [192.0.2.0/24], onlyOnSundays: true}",
        "basicAuth: {secret: lost}",
        "forwardAuth: {address: 'http://lost.ns.svc/'}",
        "chain: {middlewares: [{name: a}, {name: a}]}",
        "chain: {middlewares: lan}",
        "{compress: {}, basicAuth: {secret: users}}",
        "{}",
    ] {
        let (proxy, problems) = cluster.serve(&behind("a", spec));
        check(spec, &send(&proxy, "GET", "a.test/", "\r\n").await, " 503 ");
        check_problems(&problems, &["Middleware ns/a|; requests get 503"]);
    }
}

#[tokio::test]
async fn a_misplaced_restriction_closes_its_routes() {
    let cluster = Cluster::with(&["web"]).await;
    let with = |mut object: Value, field: &str, key: &str, value: &str| {
        object["metadata"][field] = json!({key: value});
        vec![object]
    };
    let plain = || ingress("a", &[], &["a.test Prefix / web"]);
    let route = "routes: [{match: 'Host(`a.test`)', services: [{name: web, port: 80}]}]";
    let (traefik, lan) = (
        "traefik.ingress.kubernetes.io/router",
        "ns-lan@kubernetescrd",
    );
    for objects in [
        with(
            plain(),
            "annotations",
            &format!("{traefik}.midlewares"),
            lan,
        ),
        with(
            plain(),
            "annotations",
            "whitelist-source-range",
            "10.0.0.0/8",
        ),
        with(
            plain(),
            "labels",
            "nginx.ingress.kubernetes.io/whitelist-source-range",
            "10.0.0.1",
        ),
        with(
            custom("IngressRoute", "a", route),
            "annotations",
            &format!("{traefik}.middlewares"),
            lan,
        ),
        vec![
            plain(),
            settings(json!({"whitelist-source-range": "10.0.0.0/8"})),
        ],
    ] {
        let (proxy, problems) = cluster.serve(&objects);
        let response = send(&proxy, "GET", "a.test/", "\r\n").await;
        check(&format!("{objects:?}"), &response, " 503 ");
        check("problem", &problems[0], "may restrict access");
    }
}

#[tokio::test]
async fn a_guard_that_no_request_reaches_is_named() {
    let cluster = Cluster::with(&["web"]).await;
    let mut objects = behind("a", "ipAllowList: {sourceRange: [10.0.0.0/8]}").to_vec();
    let rules = [
        "a.test Prefix / web",
        "b.test ImplementationSpecific /admin/* web",
    ];
    objects.push(ingress("open", &[], &rules));
    let expected = ["/admin/*|literal", "gets no requests: Ingress ns/open"];
    check_problems(&cluster.serve(&objects).1, &expected);
}

#[tokio::test]
async fn source_lists_believe_only_trusted_proxies() {
    let cluster = Cluster::with(&["web"]).await;
    let mut objects = vec![
        settings(json!({"trustedProxies": "10.42.0.0/16\r\n"})),
        ingress(
            "lan",
            &[
                ("whitelist-source-range", "10.0.0.0/8, fd00::/8"),
                ("denylist-source-range", "10.0.0.66"),
            ],
            &["lan.test Prefix / web"],
        ),
        ingress(
            "secure",
            &[("force-ssl-redirect", "true")],
            &["secure.test Prefix / web"],
        ),
    ];
    objects.extend(behind(
        "deep",
        "ipAllowList: {sourceRange: [10.0.0.1], ipStrategy: {depth: 1}, rejectStatusCode: 404}",
    ));
    let (proxy, problems) = cluster.serve(&objects);
    check_problems(&problems, &[]);
    let rows = [
        ("10.0.0.1 lan.test/", "<web>"),
        ("fd00::1 lan.test/", "<web>"),
        ("10.0.0.66 lan.test/", " 403 "),
        (
            "lan.test/\nX-Forwarded-For: 10.0.0.1\nX-Real-Ip: 10.0.0.1",
            " 403 ",
        ),
        (
            "10.42.0.5 lan.test/\nX-Forwarded-For: 10.0.0.1, 198.51.100.1",
            " 403 ",
        ),
        (
            "10.42.0.5 lan.test/\nX-Forwarded-For: 198.51.100.1, 10.0.0.1\nX-Forwarded-Host: forged",
            r#""x-forwarded-for": "10.0.0.1, 10.42.0.5"|"x-real-ip": "10.0.0.1"|!forged"#,
        ),
        (
            "10.42.0.5 secure.test/\nX-Forwarded-Proto: https",
            r#""x-forwarded-proto": "https""#,
        ),
        ("secure.test/\nX-Forwarded-Proto: https", " 308 "),
        ("10.42.0.5 deep.test/\nX-Forwarded-For: 10.0.0.1", "<web>"),
        ("10.0.0.1 deep.test/\nX-Forwarded-For: 10.0.0.1", " 404 "),
    ];
    expect(&proxy, &rows).await;
    objects[0] = settings(json!({"trustedProxies": "cloudflared"}));
    expect(
        &cluster.serve(&objects).0,
        &[("10.42.0.5 lan.test/", " 503 ")],
    )
    .await;
}

/// Lets the cookie `good` in as `ann`. Refusals say what was asked.
async fn login(request: Request<Incoming>) -> Result<Response<sampan_net::Body>, Infallible> {
    let response = match request
        .headers()
        .get("cookie")
        .map(|cookie| cookie.to_str().unwrap())
    {
        Some("good") => Response::builder()
            .header("remote-user", "ann")
            .header("x-sso-id", "7")
            .header("x-other", "secret"),
        Some("banned") => Response::builder().status(403),
        Some(_) => Response::builder()
            .status(302)
            .header("location", "/portal"),
        None => Response::builder()
            .status(401)
            .header("www-authenticate", "Bearer"),
    };
    let asked = format!(
        "{} {} {:?}",
        request.method(),
        request.uri(),
        request.headers()
    );
    Ok(response
        .header("set-cookie", "session=new")
        .body(sampan_net::full(asked))
        .unwrap())
}

#[tokio::test]
async fn forward_auth_takes_identity_from_the_service_alone() {
    let mut cluster = Cluster::with(&["web"]).await;
    cluster.backend("sso", login).await;
    cluster.services.insert("down", Vec::new());
    let middleware = "forwardAuth: {address: 'http://sso.auth.svc.cluster.local/verify?a=1', trustForwardHeader: true, \
        authResponseHeaders: [Remote-User, Remote-Groups], authResponseHeadersRegex: '^X-Sso-'}";
    let annotations = [
        ("auth-url", "http://sso.auth/check?host=$host"),
        ("auth-signin", "https://login.test/start"),
        ("auth-response-headers", "Remote-User,Remote-Groups"),
    ];
    let nginx = [
        ingress("n", &annotations, &["n.test Prefix / web"]),
        ingress("plain", &annotations[..1], &["plain.test Prefix / web"]),
    ];
    let (proxy, problems) = cluster.serve(
        &[
            behind("t", middleware),
            behind("down", "forwardAuth: {address: 'http://down'}"),
            nginx,
        ]
        .concat(),
    );
    check_problems(&problems, &[]);
    let forged = "Remote-User: forged\nremote_user: forged\nRemote-Groups: forged\nConnection: Remote-User\nX-Forwarded-Uri: forged\n\
        X-Forwarded-Host: forged\nX-Forwarded-Method: forged\nX-Forwarded-User: forged";
    let rows = [
        (
            &*format!("t.test/\nCookie: good\nX-Sso-Role: forged\nX_Sso_Id: forged\n{forged}"),
            r#"<web>|"remote-user": "ann"|"x-sso-id": "7"|!forged|!secret|!Set-Cookie"#,
        ),
        (
            &*format!("n.test/\nCookie: good\n{forged}"),
            r#"<web>|"remote-user": "ann"|!forged|Set-Cookie: session=new"#,
        ),
        (
            "t.test/a?b\nX-Forwarded-Uri: forged\nX-Original-URL: forged\nX-Forwarded-For: forged",
            r#" 401 |GET /verify?a=1|"x-forwarded-uri": "/a?b"|"x-forwarded-host": "t.test"|"x-forwarded-for": "192.0.2.7"|!forged|!<web>"#,
        ),
        (
            "t.test/\nCookie: stale",
            " 302 |Location: http://sso.auth.svc.cluster.local/portal",
        ),
        (
            "n.test/a?b=c",
            " 302 |Location: https://login.test/start?rd=http://n.test%2Fa%3Fb%3Dc",
        ),
        ("n.test/\nCookie: banned", " 403 "),
        ("n.test/\nCookie: stale", " 500 "),
        ("plain.test/", " 401 |Www-Authenticate: Bearer"),
        ("down.test/\nCookie: good", " 500 "),
    ];
    expect(&proxy, &rows).await;
    let upload = "Cookie: good\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\nRemote-User: forged\r\n\r\n";
    check(
        "upload",
        &send(&proxy, "POST", "t.test/", upload).await,
        "2 bytes|!forged",
    );
}

#[tokio::test]
async fn rate_and_concurrency_limits_count_each_client() {
    let cluster = Cluster::with(&["web"]).await;
    let nginx = [ingress(
        "n",
        &[("limit-rpm", "1"), ("limit-burst-multiplier", "0")],
        &["n.test Prefix / web"],
    )];
    let objects = [
        &behind("r", "rateLimit: {average: 1, period: 1h, burst: 2}")[..],
        &behind("f", "inFlightReq: {amount: 1}"),
        &nginx,
    ];
    let (proxy, _) = cluster.serve(&objects.concat());
    let mut hanging = connect(&proxy);
    hanging
        .write_all(b"GET /hang HTTP/1.1\r\nHost: f.test\r\n\r\n")
        .await
        .unwrap();
    let rows = [
        ("r.test/", "<web>"),
        ("r.test/", "<web>"),
        ("r.test/\nX-Forwarded-For: 10.0.0.2", " 429 |Retry-After: 3"),
        ("10.0.0.1 r.test/", "<web>"),
        ("n.test/", "<web>"),
        ("n.test/", " 503 "),
        ("f.test/", " 429 "),
    ];
    expect(&proxy, &rows).await;
    hanging.shutdown().await.unwrap();
    read_all(hanging).await;
    expect(&proxy, &[("f.test/", "<web>")]).await;
}
