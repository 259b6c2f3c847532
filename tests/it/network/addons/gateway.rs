//! The Gateway API on a real node, seen from another machine.

use super::lan::Lan;
use super::{containing, is_gone, shows};
use crate::network::certificates::peers::Avahi;
use crate::support::cluster::IMAGE;
use crate::support::{eventually, run};

const POOL: &str = "--lb-pool=10.98.0.100-10.98.0.110";

/// Just enough of the CRDs. Some have only the versions of older releases, and GRPCRoute is missing.
pub(crate) fn definitions() -> String {
    let definition = |(kind, plural, version): (&str, &str, &str)| {
        let scope = if kind == "GatewayClass" {
            "Cluster"
        } else {
            "Namespaced"
        };
        format!(
            "---\n{{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, \
            metadata: {{name: {plural}.gateway.networking.k8s.io, annotations: {{api-approved.kubernetes.io: unapproved}}}}, \
            spec: {{group: gateway.networking.k8s.io, scope: {scope}, names: {{kind: {kind}, plural: {plural}}}, \
            versions: [{{name: {version}, served: true, storage: true, subresources: {{status: {{}}}}, \
            schema: {{openAPIV3Schema: {{type: object, x-kubernetes-preserve-unknown-fields: true}}}}}}]}}}}\n"
        )
    };
    let kinds = [
        ("GatewayClass", "gatewayclasses", "v1"),
        ("Gateway", "gateways", "v1"),
        ("HTTPRoute", "httproutes", "v1"),
        ("TLSRoute", "tlsroutes", "v1alpha2"),
        ("TCPRoute", "tcproutes", "v1alpha2"),
        ("ReferenceGrant", "referencegrants", "v1beta1"),
    ];
    kinds.map(definition).concat()
}

const OBJECTS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec: {terminationGracePeriodSeconds: 0, containers: [{name: web, image: IMAGE}]}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
---
{apiVersion: traefik.io/v1alpha1, kind: Middleware, metadata: {name: lan}, spec: {ipAllowList: {sourceRange: [10.98.0.2]}}}
---
{apiVersion: API, kind: GatewayClass, metadata: {name: nodes}, spec: {controllerName: sampan.io/gateway}}
---
apiVersion: API
kind: Gateway
metadata: {name: shared}
spec:
  gatewayClassName: nodes
  listeners: [{name: http, port: 8080, protocol: HTTP}, {name: api, port: 8443, protocol: TLS, tls: {mode: Passthrough}}]
---
apiVersion: API
kind: Gateway
metadata: {name: private}
spec:
  gatewayClassName: sampan
  addresses: [{value: 10.98.0.110}]
  listeners:
  - {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{namespace: kube-public, name: tls}]}}
  - {name: local, port: 443, protocol: HTTPS, hostname: inner.local, tls: {certificateRefs: [{name: issued}]}}
  - {name: wildcard, port: 443, protocol: HTTPS, hostname: '*.home.test', tls: {certificateRefs: [{name: wildcard}]}}
---
{apiVersion: API, kind: HTTPRoute, metadata: {name: shared}, spec: {parentRefs: [{name: shared}], rules: [{backendRefs: [{name: web, port: 80}]}]}}
---
apiVersion: API
kind: HTTPRoute
metadata: {name: private}
spec:
  parentRefs: [{name: private}]
  rules:
  - filters: [{type: ExtensionRef, extensionRef: {group: traefik.io, kind: Middleware, name: lan}}]
    backendRefs: [{name: web, port: 80}]
---
apiVersion: APIalpha2
kind: TLSRoute
metadata: {name: api}
spec: {parentRefs: [{name: shared}], hostnames: [kubernetes], rules: [{backendRefs: [{name: kubernetes, port: 443}]}]}
";

const GRANT: &str = "{apiVersion: gateway.networking.k8s.io/v1beta1, kind: ReferenceGrant, metadata: {name: tls, namespace: kube-public}, \
    spec: {from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: default}], to: [{group: '', kind: Secret}]}}";
const CERTIFICATE: &str = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=app \
    -addext subjectAltName=DNS:app.example.org -keyout tls.key -out tls.crt";

fn answers(lan: &Lan, arguments: &str, expected: &str) {
    let curl = format!("curl -sS -m 5 -w %{{http_code}} {arguments}");
    eventually(&format!("`{curl}` gives {expected:?}"), || {
        containing(expected, lan.on_client(&curl))
    });
}

#[test]
fn gateways_are_served_once_their_crds_are_installed() {
    let lan = Lan::new("gateway", 2).with_image();
    let mut server = lan.server(0, &[POOL]);
    server.apply(&definitions());
    let kinds = "gatewayclasses,gateways,httproutes,tlsroutes,referencegrants,middlewares";
    shows(&server, &format!("get {kinds}"), "sampan");
    shows(
        &server,
        "get gatewayclass sampan -o jsonpath={.status.conditions[*].status}",
        "True",
    );
    shows(&server, "get serviceaccounts", "default");
    server.apply(
        &OBJECTS
            .replace("IMAGE", IMAGE)
            .replace("API", "gateway.networking.k8s.io/v1"),
    );
    answers(&lan, "http://10.98.0.1:8080", "web\n200");
    let authority = server.data_dir.join("server/tls/server-ca.crt");
    let passed = format!(
        "--cacert {} --resolve kubernetes:8443:10.98.0.1 https://kubernetes:8443/api",
        authority.display()
    );
    answers(&lan, &passed, "system:anonymous");

    let reasons = "get gateway private -o jsonpath={.status.listeners[*].conditions[*].reason}";
    shows(&server, reasons, "RefNotPermitted");
    server.apply(GRANT);
    shows(&server, reasons, "InvalidCertificateRef");
    lan.on_client(CERTIFICATE).unwrap();
    run(server
        .kubectl("-n kube-public create secret tls tls --cert=tls.crt --key=tls.key")
        .current_dir(lan.scratch.path()));
    let status = "get gateway private -o jsonpath={.status.conditions[*].status}@{.status.addresses[*].value}";
    shows(&server, status, "True True@10.98.0.110");
    let private = |address| {
        format!("--cacert tls.crt --resolve app.example.org:443:{address} https://app.example.org")
    };
    answers(&lan, &private("10.98.0.110"), "web\n200");
    answers(&lan, &format!("-k {}", private("10.98.0.1")), "404");

    // The home CA fills in the missing Secrets, and mDNS knows the Gateway's own address.
    let programmed = r#"get gateway private -o jsonpath={.status.listeners[*].conditions[?(@.type=="Programmed")].status}"#;
    shows(&server, programmed, "True True True");
    let laptop = Avahi::start(&lan, lan.client(), "laptop");
    assert_eq!(laptop.resolve("inner.local"), "10.98.0.110");
    drop(laptop);

    let parents = "get httproute private -o jsonpath=[{.status.parents[*].conditions[*].reason}]";
    shows(&server, parents, "[Accepted ResolvedRefs]");
    run(&mut server.kubectl("delete gateway private"));
    shows(&server, parents, "[]");
    is_gone(&server, "-n kube-system services -l sampan.io/gateway");
    server.terminate();
    server = lan.server(0, &[POOL, "--disable=ingress"]);
    is_gone(&server, "gatewayclass/sampan");
}
