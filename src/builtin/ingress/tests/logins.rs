//! Logins as their makers document them, and never over plain HTTP.

use super::*;

const BASIC: [(&str, &str); 2] = [("auth-type", "basic"), ("auth-secret", "users")];

/// Like oauth2-proxy: `/auth` knows the cookie `good`, and any other page leads to the login and shows its URL.
async fn sso(request: Request<Incoming>) -> Result<Response<sampan_net::Body>, Infallible> {
    let response = match (request.uri().path(), request.headers().get("cookie")) {
        ("/auth", Some(cookie)) if cookie == "good" => Response::builder().status(202),
        ("/auth", _) => Response::builder().status(401),
        _ => Response::builder()
            .header("location", "https://login.test/")
            .header("set-cookie", "csrf=1"),
    };
    let asked = format!(
        "{} {} {:?}",
        request.method(),
        request.uri(),
        request.headers()["host"]
    );
    Ok(response.body(sampan_net::full(asked)).unwrap())
}

#[tokio::test]
async fn an_errors_middleware_replaces_refusals_and_the_errors_of_backends() {
    let mut cluster = Cluster::with(&["web"]).await;
    cluster.backend("sso", sso).await;
    cluster.services.insert("down", Vec::new());
    let errors = |name, service, rest| {
        let spec = format!("errors: {{service: {{name: {service}, port: 80}}, {rest}}}");
        custom("Middleware", name, &spec)
    };
    let route = |name: &str, middlewares: &[&str], service: &str| {
        let names = Vec::from_iter(
            middlewares
                .iter()
                .map(|one| format!("ns-{one}@kubernetescrd")),
        )
        .join(",");
        let annotation = ("traefik.ingress.kubernetes.io/router.middlewares", &*names);
        ingress(
            name,
            &[annotation],
            &[&format!("{name}.test Prefix / {service}")],
        )
    };
    let (proxy, problems) = cluster.serve(&[
        custom(
            "Middleware",
            "auth",
            "forwardAuth: {address: 'http://sso/auth'}",
        ),
        errors(
            "login",
            "sso",
            "status: ['401-403'], query: '/start?rd={url}', statusRewrites: {'401': 302}",
        ),
        errors(
            "pages",
            "sso",
            "status: [401, 500-599], query: '/{status}.html'",
        ),
        errors("silent", "down", "status: ['401']"),
        errors("lost", "gone", "status: ['401']"),
        route("login", &["login", "auth"], "web"),
        route("late", &["auth", "login"], "web"),
        route("backend", &["pages"], "sso"),
        route("down", &["pages"], "down"),
        route("silent", &["silent", "auth"], "web"),
        route("lost", &["lost", "auth"], "web"),
    ]);
    check_problems(
        &problems,
        &["has no effect: Service gone does not exist|!503"],
    );
    let rows = [
        (
            "login.test/a?b={status}",
            " 302 |https://login.test/|csrf=1|GET /start?rd=http%3A%2F%2Flogin.test%2Fa%3Fb%3D%7Bstatus%7D \"login.test\"",
        ),
        ("login.test/\nCookie: good", "<web>"),
        ("late.test/", " 401 |!csrf"),
        ("backend.test/auth", " 401 |GET /401.html"),
        ("down.test/", " 503 |GET /503.html"),
        ("silent.test/", " 401 "),
        ("lost.test/", " 401 "),
    ];
    expect(&proxy, &rows).await;
}

#[tokio::test]
async fn only_a_snippet_that_changes_nothing_is_accepted() {
    let mut cluster = Cluster::with(&["web"]).await;
    cluster.backend("sso", sso).await;
    for (snippet, expected) in [
        ("proxy_set_header X-Forwarded-Host $http_host;\n", " 302 "),
        (
            "# authentik\r\n proxy_set_header  x-forwarded-host $http_host; proxy_set_header X-Forwarded-Method $request_method;\r\n",
            " 302 ",
        ),
        ("proxy_set_header X-Forwarded-Host admin.test;", " 503 "),
        (
            "proxy_set_header X-Forwarded-Host $http_host; deny all;",
            " 503 ",
        ),
        ("proxy_set_header Required-Group admins;", " 503 "),
    ] {
        let annotations = [
            ("auth-url", "http://sso/auth"),
            ("auth-signin", "https://login.test/"),
            ("nginx.ingress.kubernetes.io/auth-snippet", snippet),
        ];
        let (proxy, _) = cluster.serve(&[ingress("a", &annotations, &["a.test Prefix / web"])]);
        check(
            snippet,
            &send(&proxy, "GET", "a.test/", "\r\n").await,
            expected,
        );
    }
}

#[tokio::test]
async fn a_host_with_tls_asks_for_no_password_over_plain_http() {
    let cluster = Cluster::with(&["web"]).await;
    let middleware = [(
        "traefik.ingress.kubernetes.io/router.middlewares",
        "ns-login@kubernetescrd",
    )];
    let only_web = [("traefik.ingress.kubernetes.io/router.entrypoints", "web")];
    for class in ["sampan", "traefik", "nginx"] {
        for (annotations, has_tls, expected) in [
            (BASIC.to_vec(), true, " 308 |Location: https://a.test/x"),
            (middleware.to_vec(), true, " 308 "),
            (BASIC.to_vec(), false, " 401 "),
            (
                [&BASIC[..], &[("ssl-redirect", "false")]].concat(),
                true,
                " 401 ",
            ),
            ([&BASIC[..], &only_web].concat(), class != "nginx", " 401 "),
        ] {
            let mut route = with_class(class, ingress("a", &annotations, &["a.test Prefix / web"]));
            if has_tls {
                route["spec"]["tls"] = json!([{"hosts": ["a.test"]}]);
            }
            let (proxy, _) = cluster.serve(&[
                route,
                custom("Middleware", "login", "basicAuth: {secret: users}"),
                settings(json!({"trustedProxies": "10.42.0.0/16"})),
            ]);
            let rows = [
                ("a.test/x", expected),
                ("a.test/x\nX-Forwarded-Proto: https", expected),
                ("10.42.0.5 a.test/x\nX-Forwarded-Proto: https", " 401 "),
            ];
            expect(&proxy, &rows).await;
        }
    }
}
