//! `--lb-pool` and `--api-vip`: the addresses move when their node is cut off.

use std::time::Instant;

use super::lan::Lan;
use super::shows;
use crate::support::cluster::IMAGE;
use crate::support::{eventually, run};

const OPTIONS: [&str; 2] = ["--lb-pool=10.98.0.100-10.98.0.101", "--api-vip=10.98.0.50"];

/// Cuts off the machine that `holder` names, waits until it names another, and connects it again.
fn moves(lan: &Lan, what: &str, holder: impl Fn() -> Result<usize, String>) {
    let first = eventually(&format!("{what} answers"), &holder);
    lan.connect(first, false);
    let cut = Instant::now();
    let second = eventually(&format!("{what} moves"), &holder);
    println!(
        "{what} moved from machine {first} to {second} in {:.1?}",
        cut.elapsed()
    );
    assert_ne!(first, second);
    lan.connect(first, true);
    eventually(&format!("{what} answers again"), &holder);
}

#[test]
fn a_pool_address_moves_to_a_live_node() {
    let lan = Lan::new("pool", 3).with_image();
    let server = lan.server(0, &OPTIONS);
    let _agent = lan.agent(1, &server);
    let api = "curl -fsS -m 1 --cacert a/d/server/tls/server-ca.crt https://10.98.0.50:6443/livez";
    eventually("the API answers at its address", || lan.on_client(api));
    server.apply(&format!(
        "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: web}}, spec: {{selector: {{matchLabels: {{app: web}}}}, template: {{
        metadata: {{labels: {{app: web}}}}, spec: {{terminationGracePeriodSeconds: 0, containers: [{{name: web, image: '{IMAGE}',
        env: [{{name: NODE, valueFrom: {{fieldRef: {{fieldPath: spec.nodeName}}}}}}], readinessProbe: {{tcpSocket: {{port: 80}}, periodSeconds: 1}},
        command: [sh, -c, 'echo $NODE >/www/index.html; trap exit TERM; httpd -f -h /www & wait']}}]}}}}}}}}"
    ));
    for (name, policy, expected) in [
        ("one", "Local", "10.98.0.100"),
        ("two", "Cluster", "10.98.0.101"),
        ("three", "Cluster", "<pending>"),
    ] {
        server.apply(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}}},
            spec: {{type: LoadBalancer, externalTrafficPolicy: {policy}, selector: {{app: web}}, ports: [{{port: 80}}]}}}}"
        ));
        shows(&server, &format!("get service {name}"), expected);
    }
    shows(&server, "get events", "--lb-pool has no free IPv4 address");
    run(&mut server.kubectl("rollout status daemonset/web --timeout=180s"));
    // Node b must know of its own endpoint before it can lose the server.
    let port = run(&mut server.kubectl("get service one -o jsonpath={.spec.ports[0].nodePort}"));
    eventually("b serves its endpoint", || {
        lan.on_client(&format!("curl -fsS -m 1 http://10.98.0.2:{port}"))
    });
    eventually("the second address answers", || {
        lan.on_client("curl -fsS -m 1 http://10.98.0.101")
    });
    moves(&lan, "the pool address", || {
        let node = lan.on_client("curl -fsS --connect-timeout 0.2 -m 2 http://10.98.0.100")?;
        Ok(usize::from(node.trim() == "b"))
    });
}

/// The election needs no shared datastore, so two separate servers show it; each one's CA tells which has answered.
#[test]
fn the_api_address_moves_to_a_live_server_by_ndp() {
    let lan = Lan::new("vip", 3);
    let _servers = [0, 1].map(|index| {
        let addresses = format!("--node-ip=10.98.0.{0},fd98::{0}", index + 1);
        lan.server(
            index,
            &["--api-vip=fd98::50", "--bind-address=::", &addresses],
        )
    });
    moves(&lan, "the API address", || {
        let curl = "curl -fsS --connect-timeout 0.2 -m 2 https://[fd98::50]:6443/livez --cacert";
        let asks = |name: &str| lan.on_client(&format!("{curl} {name}/d/server/tls/server-ca.crt"));
        asks("a").map(|_| 0).or_else(|_| asks("b").map(|_| 1))
    });
}
