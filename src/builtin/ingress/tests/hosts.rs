//! What the compiler asks of the issuer, and what it does with the answer.

use super::*;
use crate::compile::Compiled;

fn compiled(objects: &[Value]) -> Compiled {
    let cluster = Cluster {
        services: [("web", Vec::new())].into(),
        objects: objects.to_vec(),
        ..Cluster::default()
    };
    compile(&cluster, &RetainedState::default(), &Default::default())
}

fn with_tls(name: &str, host: &str, tls: Value) -> Value {
    let mut object = ingress(name, &[], &[&format!("{host} Prefix / web")]);
    object["spec"]["tls"] = tls;
    object
}

fn gateway(listeners: &str) -> [Value; 2] {
    let spec = format!("{{gatewayClassName: sampan, listeners: [{listeners}]}}");
    let class = "controllerName: sampan.io/gateway";
    [
        custom("GatewayClass", "sampan", class),
        custom("Gateway", "home", &spec),
    ]
}

fn issued(data: Value) -> Value {
    json!({"kind": "ConfigMap", "metadata": {"namespace": "kube-system", "name": "sampan-certificates"}, "data": data})
}

#[test]
fn every_source_lists_its_tls_hosts_and_its_local_names() {
    let [class, gateway] = gateway(
        "{name: a, port: 443, protocol: HTTPS, hostname: '*.g.test', tls: {certificateRefs: [{name: g}]}}, {name: b, port: 80, protocol: HTTP}",
    );
    let route = "{parentRefs: [{name: home}], hostnames: [x.g.test, route.local], rules: [{backendRefs: [{name: web, port: 80}]}]}";
    let traefiks = "{tls: {domains: [{main: t.test, sans: ['*.t.test']}]}, routes: [{match: 'Host(`T.local`) || Host(`192.0.2.1`)', services: [{name: web, port: 80}]}]}";
    let only_https = [("traefik.ingress.kubernetes.io/router.tls", "true")];
    let mut objects = vec![
        with_tls("named", "a.local", json!([{"secretName": "a"}])),
        with_tls("unnamed", "b.test", json!([{"hosts": ["b.test"]}])),
        ingress(
            "plain",
            &[],
            &["plain.local Prefix / web", "*.w.local Prefix / web"],
        ),
        ingress("router", &only_https, &["c.test Prefix / web"]),
        custom("IngressRoute", "traefiks", traefiks),
        class,
        gateway,
        custom("HTTPRoute", "route", route),
    ];
    let hosts = compiled(&objects).hosts;
    let mut requests = Vec::new();
    for request in &hosts.requests {
        let secret = request.secret.as_ref().map_or("-", |(_, name)| name);
        requests.extend(request.hosts.iter().map(|host| format!("{host} {secret}")));
    }
    requests.sort();
    let expected =
        "*.g.test g, *.t.test -, a.local a, b.test -, c.test -, t.local -, t.test -, x.g.test -";
    assert_eq!(requests.join(", "), expected);
    let local = Vec::from_iter(hosts.local.into_keys()).join(" ");
    assert_eq!(local, "a.local plain.local route.local t.local");
    objects.push(settings(json!({"mdns": "False"})));
    assert!(compiled(&objects).hosts.local.is_empty());
}

#[test]
fn a_mistake_in_the_acme_settings_switches_it_off() {
    let email = "\u{feff}Me@Example.com\r\n";
    let good = compiled(&[settings(
        json!({"ACMEEmail": email, "acmeDirectory": "Staging", "acmeDomains": ".Lab, *.k8s.home", "acmeWeeklyBudget": "200"}),
    )]);
    let acme = good.hosts.settings.acme.unwrap();
    assert!(acme.email == "Me@Example.com" && acme.directory.contains("staging"));
    assert_eq!(acme.domains, ["lab", "k8s.home"]);
    assert_eq!(acme.weekly_budget, Some(200));
    assert_eq!(good.findings, []);
    for (key, value) in [
        ("acmeDomains", "https://lab"),
        ("acmeWeeklyBudget", "0"),
        ("acmeEmail", "a@example.com, b@example.com"),
        ("acmeDirectory", "http://ca.example/directory"),
        ("acmeCABundle", "/etc/ssl/ca.crt"),
    ] {
        let mut data = json!({"acmeEmail": email});
        data[key] = value.into();
        let bad = compiled(&[settings(data)]);
        assert_eq!(bad.hosts.settings.acme, None);
        check_problems(
            &Vec::from_iter(bad.findings.iter().map(ToString::to_string)),
            &[key],
        );
    }
}

#[test]
fn no_route_gets_nodes_the_issuers_secrets() {
    for name in ["sampan-home-ca", "sampan-acme-account", "sampan-acme-dns"] {
        let mut objects = [
            with_tls("tls", "a.test", json!([{"secretName": name}])),
            ingress(
                "auth",
                &[("auth-type", "basic"), ("auth-secret", name)],
                &["b.test Prefix / web"],
            ),
            settings(json!({"defaultCertificate": name})),
            issued(json!({"shared": name})),
        ];
        (objects.iter_mut()).for_each(|one| one["metadata"]["namespace"] = "kube-system".into());
        let compiled = compiled(&objects);
        assert!(compiled.secrets.is_empty() && compiled.hosts.requests.is_empty());
        assert_eq!(compiled.findings.len(), 4, "{:#?}", compiled.findings);
    }
}

#[tokio::test]
async fn a_shared_certificate_replaces_missing_secrets_and_challenges_pass_no_filter() {
    let now = sampan_util::clock::plausible_now();
    let spec = sampan_pki::LeafSpec::server("shared", vec!["*.a.test".to_owned()], Vec::new());
    let leaf = sampan_pki::Authority::create("test", now).unwrap();
    let leaf = leaf.issue(&spec, now).unwrap();
    let data = json!({"tls.crt": leaf.certificate_pem, "tls.key": leaf.key_pem});
    let mut guarded = with_tls("web", "web.a.test", json!([{"secretName": "web"}]));
    guarded["metadata"]["annotations"] =
        json!({"ingress.sampan.io/allowlist-source-range": "10.0.0.1"});
    let [class, gateway] = gateway(
        "{name: a, port: 443, protocol: HTTPS, hostname: '*.a.test', tls: {certificateRefs: [{name: all}]}}, {name: b, port: 8080, protocol: HTTP}",
    );
    let objects = [
        issued(
            json!({"shared": "wildcard ns/all ns/web\n", "challenges": "web.a.test token.key\n"}),
        ),
        json!({"kind": "Secret", "metadata": {"name": "wildcard"}, "stringData": data}),
        guarded,
        class,
        gateway,
    ];
    let wildcard = ObjectKey::new("kube-system", "wildcard");
    assert!(compiled(&objects).gateways.secrets.contains(&wildcard));
    let (proxy, problems) = Cluster::with(&["web"]).await.serve(&objects);
    check_problems(&problems, &[]);
    assert!(proxy.table().certificates.select("web.a.test").is_some());
    let rows = [
        (
            "web.a.test/.well-known/acme-challenge/token",
            "200|token.key",
        ),
        ("web.a.test/.well-known/acme-challenge/other", "403"),
        ("other.a.test/.well-known/acme-challenge/token", "404"),
    ];
    expect(&proxy, &rows).await;
    let listener = Listener {
        port: 8080,
        is_tls: false,
        is_udp: false,
    };
    let mut stream = connect_from(&proxy, listener, CLIENT);
    let request = "GET /.well-known/acme-challenge/token HTTP/1.1\r\nHost: web.a.test\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    check("a Gateway's port", &read_all(stream).await, "token.key");
}

#[test]
fn a_typo_in_the_tls_hosts_is_named() {
    let findings = |names: &[&str]| {
        let object = with_tls("web", "web.local", json!([{"hosts": names}]));
        let found = compiled(&[object]).findings;
        Vec::from_iter(found.iter().map(ToString::to_string))
    };
    assert_eq!(
        findings(&["wbe.local"]),
        ["tls names the host wbe.local, which no rule has, and leaves out web.local"]
    );
    assert_eq!(findings(&["web.local", "spare.local"]), [""; 0]);
}
