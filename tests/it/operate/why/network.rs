//! Ready Pods that clients cannot reach.

use serde_json::{Value, json};

use super::{Scene, script};
use crate::support::run;

pub fn route(scene: &Scene<'_>, name: &str, service: &str, port: u16, mut spec: Value) {
    let backend = json!({"service": {"name": service, "port": {"number": port}}});
    let path = json!({"path": "/", "pathType": "Prefix", "backend": backend});
    spec["rules"] =
        json!([{"host": format!("{name}.{}.test", scene.namespace), "http": {"paths": [path]}}]);
    scene.create("networking.k8s.io/v1 Ingress", name, spec);
}

pub fn selector(scene: &Scene<'_>) {
    scene.pod("web", json!({}), json!({}));
    scene.service("web", "wbe", 8080.into());
    route(scene, "web", "web", 80, json!({}));
    for object in ["service/web", "ingress/web"] {
        scene.why_with(
            object,
            "service",
            &["selector app=wbe", "matches no Pod"],
            "app=web",
        );
    }
}

pub fn target_port(scene: &Scene<'_>) {
    // What it declares is wrong too, so only a connection tells the right port from the wrong one.
    scene.pod(
        "web",
        json!({"nodeName": "b"}),
        json!({"ports": [{"containerPort": 80}]}),
    );
    scene.service("right", "web", 8080.into());
    scene.service("number", "web", 80.into());
    scene.service("name", "web", "http".into());
    scene.healthy("service/right");
    scene.why("service/number", "service", &["targetPort 80", "refuses"]);
    scene.why("service/name", "service", &["targetPort http"]);
}

pub fn policy(scene: &Scene<'_>) {
    let policy = |name: &str, mut spec: Value| {
        spec["podSelector"] = json!({});
        scene.create("networking.k8s.io/v1 NetworkPolicy", name, spec);
    };
    // The API server's probe of the port then comes from the Pod's own node, which may always connect.
    scene.pod("web", json!({"nodeName": "a"}), json!({}));
    scene.service("web", "web", 8080.into());
    route(scene, "web", "web", 80, json!({}));
    policy("closed", json!({"policyTypes": ["Ingress"]}));
    scene.why("service/web", "policy", &["NetworkPolicy closed", "8080"]);
    scene.why(
        "ingress/web",
        "policy",
        &["NetworkPolicy closed", "sampan-ingress"],
    );
    scene.healthy("pod/web");
    policy("open", json!({"ingress": [{"ports": [{"port": 8080}]}]}));
    scene.healthy("service/web");
    policy("mute", json!({"policyTypes": ["Egress"]}));
    scene.why("pod/web", "policy remark", &["NetworkPolicy mute", "DNS"]);
    let lookup = "timeout 2 nslookup web || true";
    let exec = [
        "-n",
        &scene.namespace,
        "exec",
        "web",
        "--",
        "sh",
        "-c",
        lookup,
    ];
    run(&mut scene.cluster.server.kubectl_args(&exec));
    scene.why("pod/web", "policy", &["NetworkPolicy mute", "DNS"]);
}

/// The server keeps running, and its front page has the status that is in the file `/tmp/status`.
pub fn web_port(scene: &Scene<'_>) {
    let mut container = script(
        r#"mkdir /www/cgi-bin; echo 200 >/tmp/status; echo 502 >/tmp/broken
        printf '#!/bin/sh\necho HTTP/1.0 $(cat /tmp/status) X; echo\n' >/www/cgi-bin/index.cgi
        chmod +x /www/cgi-bin/*; exec httpd -f -h /www -p 8080"#,
    );
    container["ports"] = json!([{"containerPort": 8080}]);
    scene.workload("Deployment", "wiki", json!({"nodeName": "b"}), container);
    scene.workload("Deployment", "worker", json!({}), json!({}));
    // The request leaves from the Pod's own node, which may always connect.
    let closed = json!({"podSelector": {}, "policyTypes": ["Ingress"]});
    scene.create("networking.k8s.io/v1 NetworkPolicy", "closed", closed);
    scene.why_with("wiki", "none", &["wiki is healthy."], "with 200");
    scene.why("worker", "none", &["worker is running."]);

    scene.kubectl("exec deployment/wiki -- cp /tmp/broken /tmp/status");
    for name in ["wiki", "deployment/wiki"] {
        scene.why(name, "service", &["Port 8080", "answers GET / with 502"]);
    }
}

pub fn ingress(scene: &Scene<'_>) {
    scene.pod("web", json!({}), json!({}));
    scene.service("web", "web", 8080.into());
    route(scene, "missing", "shop", 80, json!({}));
    route(scene, "port", "web", 81, json!({}));
    route(
        scene,
        "class",
        "web",
        80,
        json!({"ingressClassName": "haproxy"}),
    );
    route(
        scene,
        "tls",
        "web",
        80,
        json!({"tls": [{"hosts": ["shop.example.com"], "secretName": "certificate"}]}),
    );
    scene.why(
        "ingress/missing",
        "ingress",
        &["Service shop", "does not exist"],
    );
    scene.why("ingress/port", "ingress", &["port 81"]);
    scene.why("ingress/class", "ingress", &["IngressClass haproxy"]);
    scene.why(
        "ingress/tls",
        "config",
        &["Secret certificate", "does not exist"],
    );
    scene.service("shop", "web", 8080.into());
    scene.healthy("ingress/missing");
}

pub fn requests(scene: &Scene<'_>) {
    scene.pod("web", json!({}), json!({}));
    scene.service("web", "web", 8080.into());
    let port = json!({"port": 80, "targetPort": 8080, "appProtocol": "https"});
    scene.create(
        "v1 Service",
        "tls",
        json!({"selector": {"app": "web"}, "ports": [port]}),
    );
    route(scene, "web", "web", 80, json!({}));
    route(scene, "tls", "tls", 80, json!({}));
    scene.why_with("ingress/web", "none", &["healthy"], ": 200");
    scene.why("ingress/tls", "ingress", &["502", "speaks plain HTTP"]);
    let domain = format!("{}.test", scene.namespace);
    scene.why(&format!("http://web.{domain}/gone"), "ingress", &["404"]);
    scene.why(
        &format!("wbe.{domain}"),
        "ingress",
        &["No Ingress or route"],
    );
}
