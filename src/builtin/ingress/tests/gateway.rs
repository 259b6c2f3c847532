//! Gateways and their routes: what they serve, what they refuse, and the status that says so.

use rustls::pki_types::ServerName;
use sampan_net::{ClientTls, Trust};
use tokio_rustls::TlsConnector;

use super::*;
use crate::controller::gateways::status::{self, Exposure, Stamp};
use crate::sources::gateway::service_key;

pub(super) fn class() -> Value {
    custom(
        "GatewayClass",
        "sampan",
        "controllerName: sampan.io/gateway",
    )
}

pub(super) fn gateway(name: &str, rest: &str) -> Value {
    custom(
        "Gateway",
        name,
        &format!("{{gatewayClassName: sampan, {rest}}}"),
    )
}

fn plain_gateway() -> Value {
    gateway(
        "home",
        "listeners: [{name: http, port: 80, protocol: HTTP}]",
    )
}

/// On the Gateway `home`, for `NAME.test`.
fn route(kind: &str, name: &str, rules: &str) -> Value {
    let spec =
        format!("{{parentRefs: [{{name: home}}], hostnames: [{name}.test], rules: [{rules}]}}");
    custom(
        kind,
        name,
        &spec.replace("WEB", "backendRefs: [{name: web, port: 80}]"),
    )
}

fn in_namespace(namespace: &str, mut object: Value) -> Value {
    object["metadata"]["namespace"] = namespace.into();
    object
}

/// One line for each condition, `OBJECT[/LISTENER] TYPE=STATUS REASON`, as if the nodes had ports 80 and 443 open.
fn conditions(cluster: &Cluster, objects: &[Value]) -> String {
    let cluster = Cluster {
        objects: objects.to_vec(),
        ..cluster.clone()
    };
    let report = compile(&cluster, &RetainedState::default(), &Default::default()).gateways;
    let (mut text, stamp) = (String::new(), Stamp::new(&CustomObject::default(), 0));
    let mut print = |name: &str, holder: &Value| {
        for one in holder["conditions"].as_array().unwrap() {
            text += &format!(
                "{name} {}={} {}\n",
                one["type"], one["status"], one["reason"]
            )
            .replace('"', "");
        }
    };
    let exposure = Exposure {
        addresses: Vec::new(),
        open_ports: [80, 443].into(),
        has_pool: false,
    };
    for gateway in &report.gateways {
        let (name, status) = (
            gateway.key().name,
            status::gateway(gateway, &exposure, stamp),
        );
        print(&name, &status);
        for listener in status["listeners"].as_array().unwrap() {
            print(&format!("{name}/{}", listener["name"]), listener);
        }
    }
    for (source, attachment) in &report.routes {
        let status = status::route(&CustomObject::default(), Some(attachment), stamp).unwrap();
        print(&source.key.name, &status["parents"][0]);
    }
    text
}

#[tokio::test]
async fn a_request_takes_the_most_specific_listener_and_then_its_most_specific_match() {
    let cluster = Cluster::with(&["web", "exact", "long", "header", "wild"]).await;
    let to = |name| format!("backendRefs: [{{name: {name}, port: 80}}]");
    let rules = format!(
        "{{WEB}}, {{matches: [{{headers: [{{name: X-Beta, value: 'on'}}]}}, {{queryParams: [{{name: v, type: RegularExpression, value: '2|3'}}]}}], {}}},
         {{matches: [{{path: {{value: /app/}}}}], {}}}, {{matches: [{{path: {{type: Exact, value: /app}}}}], {}}}",
        to("header"), to("long"), to("exact")
    );
    let (proxy, problems) = cluster.serve(&[
        class(),
        gateway("home", "listeners: [{name: any, port: 80, protocol: HTTP}, {name: private, port: 80, protocol: HTTP, hostname: '*.private.test'}]"),
        custom("HTTPRoute", "wild", &format!("{{parentRefs: [{{name: home, sectionName: any}}], hostnames: ['*.test'], rules: [{{{}}}]}}", to("wild"))),
        route("HTTPRoute", "a", &rules),
        route("GRPCRoute", "a", "{matches: [{method: {service: a.Echo}}], WEB}"),
    ]);
    check_problems(&problems, &[]);
    let rows = [
        ("a.test/", "<web> HTTP/1.1"),
        ("a.test/\nx-beta: on", "<header>"),
        ("a.test/?v=3", "<header>"),
        ("a.test/?v=23", "<web>"),
        ("a.test/app/x\nx-beta: on", "<long>"),
        ("a.test/app", "<exact>"),
        ("a.test/apple", "<web>"),
        (
            "a.test/a.Echo/Say\nContent-Type: application/grpc",
            "<web> HTTP/2",
        ),
        (
            "a.test/axEcho/Say\nContent-Type: application/grpc",
            "<web> HTTP/1.1",
        ),
        ("b.c.test/", "<wild>"),
        ("x.private.test/", "404"),
        ("test/", "404"),
    ];
    expect(&proxy, &rows).await;
}

#[tokio::test]
async fn filters_change_requests_and_responses() {
    let cluster = Cluster::with(&["web"]).await;
    let set = |kind: &str, member: &str| {
        format!(
            "{{type: {kind}HeaderModifier, {member}HeaderModifier: {{set: [{{name: X-{kind}, value: new}}], remove: [x-old]}}}}"
        )
    };
    let (request, response) = (set("Request", "request"), set("Response", "response"));
    let (proxy, problems) = cluster.serve(&[
        class(),
        plain_gateway(),
        route("HTTPRoute", "headers", &format!("{{filters: [{response}], backendRefs: [{{name: web, port: 80, filters: [{request}]}}]}}")),
        route("HTTPRoute", "rewrite", "{matches: [{path: {value: /a/b}}], WEB, filters: [{type: URLRewrite, urlRewrite: {hostname: inner, path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}]}"),
        route("HTTPRoute", "redirect", "{filters: [{type: RequestRedirect, requestRedirect: {scheme: https, statusCode: 301}}]}"),
        route("HTTPRoute", "cors", "{WEB, filters: [{type: CORS, cors: {allowOrigins: ['https://*.a.test'], allowCredentials: true}}]}"),
        route("HTTPRoute", "slow", "{WEB, timeouts: {request: 10ms, backendRequest: 0s}}"),
        route("HTTPRoute", "lan", "{WEB, filters: [{type: ExtensionRef, extensionRef: {group: traefik.io, kind: Middleware, name: lan}}]}"),
        custom("Middleware", "lan", "ipAllowList: {sourceRange: [10.0.0.0/8]}"),
    ]);
    check_problems(&problems, &[]);
    let rows = [
        (
            "headers.test/\nX-Old: 1\nX-Request: old",
            r#"X-Response: new|"x-request": "new"|!old"#,
        ),
        ("rewrite.test/a/b", r#"HTTP/1.1 / 0|"host": "inner""#),
        ("rewrite.test//%61/b/c%20d?e", "HTTP/1.1 /c%20d?e 0"),
        (
            "redirect.test:80/x?y",
            "301|Location: https://redirect.test/x?y\r",
        ),
        (
            "cors.test/\nOrigin: https://b.c.a.test",
            "Allow-Origin: https://b.c.a.test|Allow-Credentials: true",
        ),
        (
            "cors.test/\nOrigin: https://evila.test",
            "200|!Access-Control",
        ),
        ("slow.test/hang", "504"),
        ("10.1.1.1 lan.test/", "<web>"),
        ("lan.test/", "403"),
    ];
    expect(&proxy, &rows).await;
}

#[tokio::test]
async fn what_is_not_carried_out_closes_its_rule_and_is_named() {
    let cluster = Cluster::with(&["web", "private"]).await;
    let guarded = |name, rule| {
        route(
            "HTTPRoute",
            name,
            &format!("{{WEB}}, {{matches: [{{path: {{value: /admin}}}}], {rule}}}"),
        )
    };
    let mut annotated = route("HTTPRoute", "annotated", "{WEB}");
    annotated["metadata"]["annotations"] =
        json!({"nginx.ingress.kubernetes.io/auth-url": "http://login"});
    let objects = [
        class(),
        plain_gateway(),
        guarded(
            "auth",
            "WEB, filters: [{type: ExternalAuth, externalAuth: {protocol: HTTP}}]",
        ),
        guarded(
            "middleware",
            "WEB, filters: [{type: ExtensionRef, extensionRef: {group: traefik.io, kind: Middleware, name: gone}}]",
        ),
        guarded("future", "WEB, requireLogin: true"),
        guarded("retry", "WEB, retry: {attempts: 2}"),
        guarded("policy", "backendRefs: [{name: private, port: 80}]"),
        custom(
            "BackendTLSPolicy",
            "verify",
            "targetRefs: [{kind: Service, name: private}]",
        ),
        route(
            "HTTPRoute",
            "pattern",
            "{WEB}, {matches: [{path: {type: RegularExpression, value: 'a)|(b'}}], WEB}",
        ),
        annotated,
        gateway(
            "mutual",
            "tls: {frontend: {default: {validation: {mode: AllowValidOnly}}}}, listeners: [{name: https, port: 443, protocol: HTTPS}]",
        ),
        custom(
            "HTTPRoute",
            "mutual",
            "{parentRefs: [{name: mutual}], rules: [{backendRefs: [{name: web, port: 80}]}]}",
        ),
    ];
    let (proxy, problems) = cluster.serve(&objects);
    let expected = [
        "listener https: tls.frontend|503",
        "no tls.certificateRefs",
        "filter ExternalAuth|503",
        "Middleware gone|503",
        "requireLogin|503",
        "retry.attempts|no effect",
        "BackendTLSPolicy ns/verify",
        "regular expression|503",
        "auth-url|503",
    ];
    check_problems(&problems, &expected);
    let rows = [
        ("auth.test/", "<web>"),
        ("auth.test/admin", "503"),
        ("middleware.test/admin", "503"),
        ("future.test/admin", "503"),
        ("retry.test/admin", "<web>"),
        ("policy.test/admin", "500"),
        ("pattern.test/b", "503"),
        ("annotated.test/", "503"),
        ("https://any.test/", "503"),
    ];
    expect(&proxy, &rows).await;
    let expected = "auth PartiallyInvalid=True|annotated Accepted=False UnsupportedValue|!retry Partially|policy ResolvedRefs=False|mutual Accepted=False ListenersNotValid";
    check("status", &conditions(&cluster, &objects), expected);
}

#[tokio::test]
async fn namespaces_are_crossed_only_with_consent() {
    let cluster = Cluster::with(&["web", "other"]).await;
    let elsewhere = |name, service| {
        route(
            "HTTPRoute",
            name,
            &format!("{{backendRefs: [{{namespace: db, name: {service}, port: 80}}]}}"),
        )
    };
    let guest = |namespace, name| {
        let mut route = in_namespace(namespace, route("HTTPRoute", name, "{WEB}"));
        route["spec"]["parentRefs"][0]["namespace"] = "ns".into();
        route
    };
    let grant = "{from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: ns}], to: [{group: '', kind: Service, name: web}, {group: '', kind: Secret}]}";
    let objects = [
        class(),
        gateway("home", "listeners: [{name: own, port: 80, protocol: HTTP},
            {name: guests, port: 80, protocol: HTTP, hostname: '*.guest.test', allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {guest: 'yes'}}}}},
            {name: tls, port: 443, protocol: HTTPS, tls: {certificateRefs: [{namespace: db, name: tls}]}}]"),
        in_namespace("db", custom("ReferenceGrant", "web", grant)),
        json!({"kind": "Namespace", "metadata": {"name": "friend", "labels": {"guest": "yes"}}}),
        json!({"kind": "Namespace", "metadata": {"name": "stranger"}}),
        json!({"kind": "Service", "metadata": {"name": "alias"}, "spec": {"type": "ExternalName", "externalName": "other.db.svc"}}),
        elsewhere("granted", "web"),
        elsewhere("refused", "other"),
        route("HTTPRoute", "alias", "{backendRefs: [{name: alias, port: 80}]}"),
        guest("friend", "friend.guest"),
        guest("friend", "intruder"),
        guest("stranger", "stranger.guest"),
    ];
    let rows = [
        ("granted.test/", "<web>"),
        ("refused.test/", "500"),
        ("alias.test/", "500"),
        ("friend.guest.test/", "<web>"),
        ("intruder.test/", "404"),
        ("stranger.guest.test/", "404"),
    ];
    expect(&cluster.serve(&objects).0, &rows).await;
    let expected = "home/tls ResolvedRefs=False RefNotPermitted|home/tls Programmed=False|home Programmed=True|granted ResolvedRefs=True|refused ResolvedRefs=False RefNotPermitted|\
        intruder Accepted=False NoMatchingListenerHostname|stranger.guest Accepted=False NotAllowedByListeners";
    check("status", &conditions(&cluster, &objects), expected);
    let cluster = Cluster {
        objects: objects.to_vec(),
        ..cluster
    };
    assert!(
        compile(&cluster, &RetainedState::default(), &Default::default())
            .secrets
            .is_empty()
    );
}

#[tokio::test]
async fn a_gateway_shares_the_ports_with_ingresses_unless_it_has_an_address_or_another_controller()
{
    let cluster = Cluster::with(&["web", "old"]).await;
    let on = |parent: &str| {
        custom(
            "HTTPRoute",
            parent,
            &format!(
                "{{parentRefs: [{{name: {parent}}}], hostnames: [{parent}.test], rules: [{{backendRefs: [{{name: web, port: 80}}]}}]}}"
            ),
        )
    };
    let http = "listeners: [{name: http, port: 80, protocol: HTTP}]";
    let name = service_key(&ObjectKey::new("ns", "inner")).name;
    let objects = [
        class(),
        custom("GatewayClass", "envoy", "controllerName: example.org/envoy"),
        custom(
            "Gateway",
            "foreign",
            &format!("{{gatewayClassName: envoy, {http}}}"),
        ),
        plain_gateway(),
        gateway(
            "inner",
            &format!("addresses: [{{type: IPAddress}}], {http}"),
        ),
        gateway(
            "waiting",
            &format!("addresses: [{{value: 192.0.2.9}}], {http}"),
        ),
        gateway(
            "odd",
            "listeners: [{name: tls, port: 80, protocol: TLS, tls: {mode: Passthrough}}, {name: sctp, port: 53, protocol: SCTP}]",
        ),
        json!({"kind": "Service", "metadata": {"name": name}, "spec": {"ports": [{"name": "http-80", "port": 80, "targetPort": 29001}]}}),
        on("foreign"),
        on("inner"),
        on("waiting"),
        on("home"),
        route(
            "HTTPRoute",
            "guarded",
            "{matches: [{path: {type: Exact, value: /admin}}], WEB}",
        ),
        ingress("old", &[], &["guarded.test Prefix / old", " Prefix / old"]),
    ];
    let (proxy, problems) = cluster.serve(&objects);
    check_problems(
        &problems,
        &[
            "port 80 for HTTP",
            "protocol SCTP",
            "guarded.test|gets no requests: Ingress ns/old",
        ],
    );
    let status = conditions(&cluster, &objects);
    assert!(
        status.contains("guarded PartiallyInvalid=True") && !status.contains("home Partially"),
        "{status}"
    );
    let rows = [
        ("home.test/", "<web>"),
        ("guarded.test/admin", "<old>"),
        ("inner.test/", "<old>"),
        ("waiting.test/", "<old>"),
        ("foreign.test/", "<old>"),
    ];
    expect(&proxy, &rows).await;
    for (host, expected) in [("inner.test", "<web>"), ("home.test", "404")] {
        let mut stream = connect_from(&proxy, Listener::tcp(29001, false), CLIENT);
        let request = format!("GET / HTTP/1.1\r\nConnection: close\r\nHost: {host}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        check(host, &read_all(stream).await, expected);
    }
    let expected = "!foreign|waiting Programmed=False AddressNotUsable|odd/tls Accepted=False PortUnavailable|odd/sctp Accepted=False UnsupportedProtocol";
    check("status", &conditions(&cluster, &objects), expected);
}

async fn listen_tls(proxy: Arc<Proxy>) -> SocketAddr {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, port) = (socket.local_addr().unwrap(), Listener::HTTPS);
    let tls = crate::tls::acceptor(Arc::clone(&proxy), port).unwrap();
    tokio::spawn(listener::accept(
        socket,
        port,
        Some(tls),
        proxy,
        Shutdown::new(),
    ));
    address
}

#[tokio::test]
async fn one_port_passes_tls_through_ends_it_and_serves_https() {
    let mut cluster = Cluster::with(&["web", "inner"]).await;
    // A second proxy is the backend that speaks TLS.
    let (inner, _) = cluster.serve(&[ingress("inner", &[], &[" Prefix / inner"])]);
    cluster
        .services
        .insert("secure", vec![listen_tls(inner).await]);
    let (proxy, _) = cluster.serve(&[
        class(),
        gateway("home", "listeners: [{name: pass, port: 443, protocol: TLS, tls: {mode: Passthrough}},
            {name: end, port: 443, protocol: TLS, hostname: end.test}, {name: https, port: 443, protocol: HTTPS, hostname: https.test}]"),
        route("TLSRoute", "pass", "{backendRefs: [{name: secure, port: 80}]}"),
        route("TLSRoute", "end", "{WEB}"),
        route("TLSRoute", "broken", "{backendRefs: [{name: gone, port: 80}]}"),
        route("TLSRoute", "closed", "{backendRefs: [{name: secure, port: 80}], requireLogin: true}"),
        route("TLSRoute", "ingress", "{backendRefs: [{name: secure, port: 80}]}"),
        route("HTTPRoute", "https", "{WEB}"),
        ingress("ingress", &[], &["ingress.test Prefix / web"]),
    ]);
    let address = listen_tls(proxy).await;
    let client = ClientTls {
        trust: Trust::Anything,
        identity: None,
    };
    let connector = TlsConnector::from(client.config(&[b"http/1.1"]).unwrap());
    for (name, host, expected) in [
        ("pass.test", "pass.test", "<inner>"),
        ("end.test", "end.test", "<web>|!x-forwarded"),
        ("https.test", "https.test", "<web>|x-forwarded"),
        ("https.test", "pass.test", "421"),
        ("ingress.test", "ingress.test", "<web>|x-forwarded"),
        ("broken.test", "broken.test", "no handshake"),
        ("closed.test", "closed.test", "no handshake"),
    ] {
        let socket = TcpStream::connect(address).await.unwrap();
        let mut response = b"no handshake".to_vec();
        if let Ok(mut stream) = connector
            .connect(ServerName::try_from(name).unwrap(), socket)
            .await
        {
            response.clear();
            let request = format!("GET / HTTP/1.1\r\nConnection: close\r\nHost: {host}\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            drop(
                tokio::time::timeout(DEADLINE, stream.read_to_end(&mut response))
                    .await
                    .unwrap(),
            );
        }
        check(name, &String::from_utf8_lossy(&response), expected);
    }
}

#[test]
fn a_status_is_stable_and_leaves_other_controllers_entries_alone() {
    let objects = vec![class(), plain_gateway(), route("HTTPRoute", "a", "{}")];
    let cluster = Cluster {
        objects,
        ..Cluster::default()
    };
    let report = compile(&cluster, &RetainedState::default(), &Default::default()).gateways;
    let foreign = json!({"parents": [{"controllerName": "example.org/envoy", "parentRef": {"name": "home"}}]});
    let next = |status: &Value, attachment, seconds| {
        let route = CustomObject {
            status: status.clone(),
            ..CustomObject::default()
        };
        status::route(&route, attachment, Stamp::new(&route, seconds))
    };
    let attachment = report.routes.values().next();
    let both = next(&foreign, attachment, 1).unwrap();
    assert_eq!(both["parents"][1]["conditions"][0]["status"], "True");
    assert_eq!(next(&both, attachment, 2), Some(both.clone()));
    assert_eq!(next(&both, None, 2), Some(foreign.clone()));
    assert_eq!(next(&foreign, None, 2), None);
}

#[tokio::test]
async fn the_policies_of_other_implementations_close_what_they_guard() {
    let cluster = Cluster::with(&["web"]).await;
    let (to_route, to_gateway) = (
        "targetRefs: [{kind: HTTPRoute, name: a}]",
        "targetRef: {kind: Gateway, name: home}",
    );
    let (open, closed) = ("<web>", " 503 ");
    #[rustfmt::skip]
    let rows = [
        ("SecurityPolicy", format!("{to_route}, basicAuth: {{}}"), closed, open, "SecurityPolicy ns/p|sampan.io/ignore=true|503"),
        ("SecurityPolicy", format!("{to_gateway}, oidc: {{}}"), closed, closed, "listener http: SecurityPolicy"),
        ("SecurityPolicy", "targetSelectors: [{kind: HTTPRoute, matchLabels: {login: 'yes'}}], extAuth: {}".into(), closed, open, "503"),
        ("SecurityPolicy", "targetRefs: [{kind: Gateway, name: home, sectionName: other}], jwt: {}".into(), open, open, ""),
        ("SecurityPolicy", "targetRefs: [{kind: HTTPRoute, name: a, namespace: other}], jwt: {}".into(), open, open, ""),
        ("SecurityPolicy", format!("{to_route}, cors: {{}}"), open, open, "SecurityPolicy ns/p|no effect"),
        ("BackendTrafficPolicy", format!("{to_gateway}, retry: {{}}"), open, open, "no effect"),
        ("ClientTrafficPolicy", format!("{to_gateway}, tls: {{clientValidation: {{}}}}"), closed, closed, "503"),
        ("ClientTrafficPolicy", format!("{to_gateway}, http3: {{}}"), open, open, "no effect"),
        ("AuthorizationPolicy", "selector: {matchLabels: {istio.io/gateway-name: home}}".into(), closed, closed, "503"),
        ("AuthorizationPolicy", "selector: {matchLabels: {app: web}}".into(), open, open, ""),
        ("EnvoyFilter", format!("{to_gateway}, configPatches: [{{name: envoy.filters.http.ext_authz}}]"), closed, closed, "503"),
        ("EnvoyFilter", format!("{to_gateway}, configPatches: [{{name: envoy.filters.http.lua}}]"), closed, closed, "503"),
        ("EnvoyFilter", "workloadSelector: {labels: {app: web}}, configPatches: [{name: envoy.filters.http.rbac}]".into(), open, open, ""),
        ("WasmPlugin", format!("{to_gateway}, phase: AUTHN"), closed, closed, "503"),
        ("RouteOption", format!("{to_route}, options: {{extauth: {{}}}}"), closed, open, "503"),
        ("AccessControlPolicy", to_route.into(), closed, open, "503"),
        ("OIDCPolicy", to_route.into(), closed, open, "503"),
        ("AuthPolicy", to_route.into(), closed, open, "503"),
        ("TrafficPolicy", format!("{to_route}, extAuth: {{}}"), closed, open, "503"),
    ];
    for (kind, spec, of_a, of_b, problem) in rows {
        let mut objects = [
            custom(kind, "p", &format!("{{{spec}}}")),
            route("HTTPRoute", "a", "{WEB}"),
            route("HTTPRoute", "b", "{WEB}"),
            class(),
            plain_gateway(),
        ];
        objects[1]["metadata"]["labels"] = json!({"login": "yes"});
        let (proxy, problems) = cluster.serve(&objects);
        check_problems(&problems, &[problem][..usize::from(!problem.is_empty())]);
        expect(&proxy, &[("a.test/", of_a), ("b.test/", of_b)]).await;

        objects[0]["metadata"]["annotations"] = json!({"sampan.io/ignore": "True"});
        let (proxy, problems) = cluster.serve(&objects);
        check_problems(&problems, &[]);
        expect(&proxy, &[("a.test/", open)]).await;
    }
}

#[tokio::test]
async fn a_login_leaves_http_unless_the_route_names_that_listener() {
    let rule = "{WEB, filters: [{type: ExtensionRef, extensionRef: {group: traefik.io, kind: Middleware, name: login}}]}";
    let mut plain = route("HTTPRoute", "plain", rule);
    plain["spec"]["parentRefs"][0]["sectionName"] = "http".into();
    let (proxy, _) = Cluster::with(&["web"]).await.serve(&[
        class(),
        gateway("home", "listeners: [{name: http, port: 80, protocol: HTTP}, {name: https, port: 443, protocol: HTTPS}]"),
        custom("Middleware", "login", "basicAuth: {secret: users}"),
        route("HTTPRoute", "both", rule),
        plain,
    ]);
    let rows = [
        ("both.test/", " 308 |Location: https://both.test/"),
        ("https://both.test/", " 401 "),
        ("plain.test/", " 401 "),
    ];
    expect(&proxy, &rows).await;
}

#[tokio::test]
async fn only_gateways_are_closed_while_the_policies_are_unknown() {
    let mut cluster = Cluster::with(&["web"]).await;
    cluster.lacks_policies = true;
    let (proxy, problems) = cluster.serve(&[
        class(),
        plain_gateway(),
        route("HTTPRoute", "a", "{WEB}"),
        ingress("b", &[], &["b.test Prefix / web"]),
    ]);
    check_problems(&problems, &[]);
    expect(&proxy, &[("a.test/", " 503 "), ("b.test/", "<web>")]).await;
}
