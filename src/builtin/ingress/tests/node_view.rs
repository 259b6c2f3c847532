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
