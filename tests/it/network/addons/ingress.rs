//! Files written for Traefik and ingress-nginx on a real cluster, seen from another machine.

use super::lan::Lan;
use super::{containing, is_gone, shows};
use crate::support::cluster::IMAGE;
use crate::support::{eventually, run};

const POOL: &str = "--lb-pool=10.98.0.100-10.98.0.100";

/// One Pod is the application, which says who it is told that the user is, and the login service, which knows one cookie.
const APPLICATION: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: b
  terminationGracePeriodSeconds: 0
  containers:
  - name: web
    image: IMAGE
    command:
    - sh
    - -c
    - |
      mkdir /www/cgi-bin; cd /www/cgi-bin
      printf '#!/bin/sh\necho; echo "user=$HTTP_REMOTE_USER client=$HTTP_X_FORWARDED_FOR."' >app
      printf '#!/bin/sh\nif [ "$HTTP_COOKIE" = good ]; then echo "Remote-User: ann"; else echo "Status: 401 No"; fi; echo; echo "asked=$HTTP_X_FORWARDED_URI."' >login
      chmod +x *; exec httpd -f -h /www -p 8080
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: login}
spec: {forwardAuth: {address: "http://web.default.svc.cluster.local/cgi-bin/login", authResponseHeaders: [Remote-User]}}
---
{apiVersion: traefik.io/v1alpha1, kind: Middleware, metadata: {name: lan}, spec: {ipAllowList: {sourceRange: [10.98.0.3]}}}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: app}
spec:
  entryPoints: [websecure]
  tls: {secretName: tls}
  routes: [{kind: Rule, match: "Host(`app.home.test`)", middlewares: [{name: lan}, {name: login}], services: [{name: web, port: 80}]}]
---
{apiVersion: traefik.io/v1alpha1, kind: IngressRouteTCP, metadata: {name: ssh}, spec: {routes: []}}
"#;

/// A wildcard with a key on P-521, which no Ingress names for the host.
const CERTIFICATE: &str = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -subj /CN=home \
    -addext 'subjectAltName=DNS:*.home.test' -keyout tls.key -out tls.crt && ip addr add 10.98.0.33/24 dev eth0";

fn is_guarded(lan: &Lan, address: &str) {
    let forged = "-H 'Remote-User: root' -H 'Remote_User: root' -H 'X-Forwarded-Uri: /public' -H 'X-Forwarded-For: 10.98.0.3, 10.0.0.1'";
    for (options, expected) in [
        ("-H 'Cookie: good'", "user=ann client=10.98.0.3.\n200"),
        ("", "asked=/cgi-bin/app.\n401"),
        (
            "-H 'Cookie: good' --interface 10.98.0.33 -H 'X-Real-IP: 10.98.0.3'",
            "403",
        ),
    ] {
        for version in ["--http1.1", "--http2"] {
            let curl = format!(
                "curl -sS -m 5 -w %{{http_code}} --cacert tls.crt --resolve app.home.test:443:{address} {version} {forged} {options} https://app.home.test/cgi-bin/app"
            );
            eventually(&format!("{address} answers {expected:?}"), || {
                containing(expected, lan.on_client(&curl))
            });
        }
    }
}

#[test]
fn guarded_routes_hold_on_a_pool_address_and_without_a_server_and_are_handed_over() {
    let lan = Lan::new("routes", 3).with_image();
    let mut server = lan.server(0, &[POOL]);
    let mut agent = lan.agent(1, &server);
    lan.on_client(CERTIFICATE).unwrap();
    run(server
        .kubectl("create secret tls tls --cert=tls.crt --key=tls.key")
        .current_dir(lan.scratch.path()));
    shows(&server, "get serviceaccounts", "default");
    server.apply(&APPLICATION.replace("IMAGE", IMAGE));
    for arguments in [
        "plain --rule=plain.test/*=web:80",
        "own --rule=own.test/*=web:80 --annotation=ingress.sampan.io/allowlist-source-range=10.0.0.1",
        "snippet --class=nginx --rule=snippet.test/*=web:80 --annotation=nginx.ingress.kubernetes.io/server-snippet=deny",
    ] {
        run(&mut server.kubectl(&format!("create ingress {arguments}")));
    }
    shows(&server, "get ingress plain", "10.98.0.100");
    shows(&server, "get events", "expected a list of routes");
    shows(
        &server,
        "get events",
        "server-snippet is not supported and may restrict access",
    );
    for address in ["10.98.0.1", "10.98.0.2", "10.98.0.100"] {
        is_guarded(&lan, address);
    }

    server.terminate();
    agent.terminate();
    let _agent = lan.agent_alone(1, &server);
    is_guarded(&lan, "10.98.0.2");

    // Traefik's own CRD replaces ours without a conflict, and stays when we go.
    server = lan.server(0, &[POOL]);
    let definition = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: tlsstores.traefik.io}, spec: {group: traefik.io, \
        scope: Namespaced, names: {kind: TLSStore, plural: tlsstores}, versions: [{name: v1alpha1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]}}";
    let file = lan.scratch.path().join("crd.yaml");
    std::fs::write(&file, definition).unwrap();
    run(server.kubectl("apply --server-side -f").arg(&file));
    server.terminate();
    server = lan.server(0, &[POOL, "--disable=traefik"]);
    let columns = "get ingress -o jsonpath={.items[*].metadata.name}={.items[*].spec.ingressClassName}=[{.items[*].status.loadBalancer.ingress[*].ip}]";
    shows(&server, columns, "own plain snippet=sampan nginx=[]");
    is_gone(&server, "-n kube-system service/sampan-ingress");
    is_gone(&server, "crd/tlsoptions.traefik.io");
    run(&mut server.kubectl("get crd/tlsstores.traefik.io ingressroute/app middleware/lan"));
}
