//! What a node gets of the settings. The other tests show that it serves the same routes with that.

use super::*;
use crate::node_view::reducer;

pub(super) fn reduced(object: &Value) -> Value {
    let plural = format!("{}s", object["kind"].as_str().unwrap().to_lowercase());
    reducer(&plural).map_or_else(|| object.clone(), |reduce| reduce(object.clone()))
}

/// What decides how routes are served, as text.
fn effects(object: &Value) -> String {
    let cluster = Cluster {
        services: [("web", Vec::new())].into(),
        objects: vec![object.clone(), ingress("a", &[], &["a.test Prefix / web"])],
        ..Cluster::default()
    };
    let compiled = compile(&cluster, &RetainedState::default(), &Default::default());
    let closing = compiled.findings.iter().filter(|finding| finding.closes);
    let entry_points = compiled.entry_points.all.iter().map(|entry| {
        let place = (&entry.name, entry.protocol, entry.node_port, &entry.service);
        (
            place,
            &entry.closed,
            &entry.middlewares,
            &entry.source_ranges.0,
        )
    });
    let trusted = &compiled.table.trusted;
    format!(
        "{:?} {:?} {:?} {:?} {:?} {:?}",
        Vec::from_iter(closing),
        Vec::from_iter(entry_points),
        Vec::from_iter(compiled.table.listeners()),
        [&trusted.own.0, &trusted.traefik.0],
        compiled.secrets,
        compiled.address,
    )
}

#[test]
fn a_node_gets_no_credential_and_every_setting_that_it_uses() {
    let charts = [
        "env: [{name: CF_DNS_API_TOKEN, value: hunter2}] # hunter2",
        "{hub: {token: hunter2}, token:hunter2, service: {annotations: {key: hunter2, metallb.io/loadBalancerIPs: 192.0.2.1}}}",
        "additionalArguments: [--certificatesResolvers.le.acme.eab.hmacEncoded=hunter2, --providers.redis.password, hunter2]",
        "globalArguments: [--entryPoints.web.forwardedHeaders.trustedIPs, 10.0.0.0/8, '--api.token hunter2']",
        "extraObjects: [{kind: Secret, stringData: {token: hunter2}}]",
        "extraObjects: [{spec: {clientAuth: {secretNames: [hunter2]}}}]",
        "providers: {file: {content: 'users: [me:hunter2] clientAuth'}}",
        "providers: {kubernetesCRD: {token: hunter2, labelSelector: hunter2}}",
        "providers: {kubernetesIngress: {token: hunter2, namespaces: [], enabled: false}}",
        "tlsStore: {default: {defaultCertificate: {secretName: own, key: hunter2}, certificates: [{secretName: more}]}}",
        "Ports: {vpn: {port: 9443, expose: true, TLS: {enabled: true, certResolver: hunter2}, hostIP: hunter2}}",
        "{ports: {vpn: {port: 9443, expose: true}}, additionalArguments: [--entrypoints.vpn.http.tls.certresolver=hunter2]}",
        "{ports: {vpn: {port: 9443, expose: true}}, additionalArguments: ['--entrypoints.vpn.address=hunter2:9443']}",
        "{ports: {lan: {port: 81, expose: {lan: true}}}, service: {additionalServices: {lan: {labels: {a: hunter2}}}}}",
        "{service: {spec: {type: ClusterIP}}, hostNetwork: true, podAnnotations: {a: hunter2}}",
        "token: [hunter2",
    ];
    let mut with_secrets = chart("token: hunter2");
    with_secrets["spec"]["valuesSecrets"] = json!([{"name": "hunter2"}]);
    let mut structured = chart("");
    structured["spec"]["values"] = json!({"token": "hunter2", "ports": {"web": null}});
    let others = [
        with_secrets,
        structured,
        settings(
            json!({"acmeEmail": "hunter2@a.test", "TrustedProxies": "10.0.0.1", "dns": "hunter2"}),
        ),
        settings(json!({"global-auth-url": "https://me:hunter2@a.test"})),
        custom(
            "Middleware",
            "bouncer",
            "plugin: {crowdsec: {key: hunter2}}",
        ),
        json!({"kind": "ConfigMap", "metadata": {"namespace": "kube-system", "name": "sampan-certificates"},
            "data": {"shared": "sampan-tls-a.test", "requests": "hunter2"}}),
    ];
    for mut whole in charts.map(chart).into_iter().chain(others) {
        let copy = whole.to_string();
        whole["metadata"]["annotations"] = json!({"last-applied-configuration": copy});
        let sent = reduced(&whole);
        assert!(!sent.to_string().contains("hunter2"), "{sent}");
        assert_eq!(effects(&sent), effects(&whole), "{copy}");
        assert_eq!(reduced(&sent), sent);
    }
}

#[test]
fn a_remote_node_gets_a_header_token_only_if_it_is_named() {
    let filters =
        "filters: [{requestHeaderModifier: {add: [{name: HEADER, value: hunter2}], remove: [a]}}]";
    for (kind, spec) in [
        (
            "Middleware",
            "Headers: {CustomRequestHeaders: {HEADER: hunter2}}".to_owned(),
        ),
        ("HTTPRoute", format!("rules: [{{{filters}}}]")),
        (
            "GRPCRoute",
            format!("rules: [{{backendRefs: [{{{filters}}}]}}]"),
        ),
    ] {
        let withhold =
            crate::header_tokens::withholder(&format!("{}s", kind.to_lowercase())).unwrap();
        for (header, is_token) in [
            ("Authorization", true),
            ("x-api-KEY", true),
            ("X-Keycloak-Realm", false),
        ] {
            let mut whole = custom(kind, "api", &spec.replace("HEADER", header));
            whole["metadata"]["annotations"] = json!({
                "sampan.io/serve-on": "shed-*", "last-applied": whole.to_string(), "konghq.com/plugins": "login",
            });
            assert_eq!(withhold(whole.clone(), "shed-1"), whole);
            let sent = withhold(whole, "van").to_string();
            assert_eq!(sent.contains("hunter2"), !is_token, "{sent}");
            assert!(sent.contains("login"), "{sent}");
        }
    }
}
