//! Nodes on different subnets, behind a router that admits only the API's port and the overlay's; two of them behind NAT.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::process::Stdio;
use std::time::Instant;

use serde_json::json;

use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::machine::{Ended, fails};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::router::{RoutedMachine, Router, Uplink};
use crate::support::webhook::{Webhook, admission};
use crate::support::{Scratch, attempt, eventually, image, run};

const OPEN_PORTS: &[&str] = &["6443/tcp", "8472/udp"];
/// `a` is the server. `c` and `d` have the same address.
const NODES: [(&str, Uplink); 4] = [
    ("a", Uplink::ROUTED),
    ("b", Uplink::ROUTED),
    ("c", Uplink::NAT),
    ("d", Uplink::NAT),
];
const AGENTS: [&str; 3] = ["b", "c", "d"];
const TO_SERVER: &str = "tunnel to https://10.98.1.2:6443";

struct Node {
    sampan: Sampan,
    machine: RoutedMachine,
    options: Vec<String>,
}

struct RoutedCluster {
    /// In the order of [`NODES`].
    nodes: Vec<Node>,
    router: Router,
    scratch: Scratch,
}

impl RoutedCluster {
    /// Each node `N` runs a Pod `web-N`, which has logged its name and serves it on port 8080.
    fn start() -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            router: Router::new(OPEN_PORTS),
            scratch: Scratch::new("routed"),
        };
        let archive = cluster.scratch.path().join("web.tar");
        image::write(&archive, &[IMAGE]);
        for (name, uplink) in NODES {
            let folder = cluster.scratch.path().join(name);
            std::fs::create_dir_all(folder.join("d/agent/images")).unwrap();
            std::fs::copy(&archive, folder.join("d/agent/images/web.tar")).unwrap();
            let machine = cluster.router.attach(uplink);
            let mut options = vec![format!("--node-name={name}"), ANY_DISK.to_owned()];
            let role = match cluster.nodes.first() {
                None => {
                    let kubeconfig = folder.join("kubeconfig");
                    options.push(format!("--write-kubeconfig={}", kubeconfig.display()));
                    "server"
                }
                Some(server) => {
                    wait_ready(&server.sampan, "a");
                    let token = server.sampan.data_dir.join("server/node-token");
                    let address = &server.machine.namespace.address;
                    options.push(format!("--server=https://{address}:6443"));
                    options.push(format!("--token-file={}", token.display()));
                    "agent"
                }
            };
            cluster.nodes.push(Node {
                sampan: Sampan::start(role, &folder, Some(&machine.namespace), &options),
                machine,
                options,
            });
        }
        for (name, _) in NODES {
            wait_ready(cluster.server(), name);
            cluster.server().apply(&format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: web-{name}, labels: {{app: web, node: {name}}}}}, \
                 spec: {{nodeName: {name}, terminationGracePeriodSeconds: 1, containers: [{{name: main, image: '{IMAGE}', \
                 command: [sh, -c, 'hostname | tee /www/index.html; seq 200000 >/www/large; exec httpd -f -h /www -p 8080']}}]}}}}"
            ));
        }
        cluster.kubectl("wait --for=condition=Ready pod -l app=web --timeout=180s");
        cluster
    }

    fn server(&self) -> &Sampan {
        &self.nodes[0].sampan
    }

    fn kubectl(&self, arguments: &str) -> String {
        run(&mut self.server().kubectl(arguments))
    }

    /// Waits until kubectl's output contains `text`.
    fn prints(&self, arguments: &str, text: &str) {
        eventually(&format!("kubectl {arguments} prints {text:?}"), || {
            let found = attempt(&mut self.server().kubectl(arguments))?;
            found.contains(text).then_some(()).ok_or(found)
        });
    }

    /// Waits until the output of `sampan status` on a node contains `text`.
    fn status_shows(&self, node: usize, text: &str) {
        let Node {
            sampan, machine, ..
        } = &self.nodes[node];
        eventually(&format!("sampan status shows {text:?}"), || {
            let mut status = machine.namespace.command(env!("CARGO_BIN_EXE_sampan"));
            status.args(["status", "--data-dir"]).arg(&sampan.data_dir);
            status.stderr(Stdio::null());
            let mut status = Ended(status.stdout(Stdio::piped()).spawn().unwrap());
            let mut seen = String::new();
            for line in BufReader::new(status.0.stdout.take().unwrap()).lines() {
                let line = line.unwrap();
                if line.contains(text) {
                    return Ok(());
                } else if line.starts_with(text.split(':').next().unwrap()) {
                    return Err(line);
                }
                seen += &line;
            }
            Err(seen)
        });
    }

    /// Starts a node again, after it was ended.
    fn start_again(&mut self, index: usize) {
        let role = if index == 0 { "server" } else { "agent" };
        let folder = self.scratch.path().join(NODES[index].0);
        let node = &mut self.nodes[index];
        node.sampan = Sampan::start(role, &folder, Some(&node.machine.namespace), &node.options);
    }
}

#[test]
#[ignore = "runs with --long"]
fn nodes_behind_a_firewall_and_nat_need_no_inbound_port() {
    let mut cluster = RoutedCluster::start();
    kubelets_cannot_be_dialed(&cluster);
    streams_reach_each_node(&cluster);
    proxies_reach_only_pods(&cluster);
    webhooks_and_aggregated_apis_work(&cluster);
    reconnects(&mut cluster);
    dials_directly_without_a_tunnel(&mut cluster);
    // Much faster than leaving them to the uninstall.
    cluster.kubectl("delete pods --all --timeout=180s");
}

fn kubelets_cannot_be_dialed(cluster: &RoutedCluster) {
    let b = &cluster.nodes[1].machine;
    for host in [b.namespace.address.clone(), format!("[{}]", b.address6)] {
        let curl = format!("curl -sSk --noproxy '*' --connect-timeout 0.5 https://{host}:10250/");
        fails(&mut cluster.server().shell(&curl));
    }
}

fn streams_reach_each_node(cluster: &RoutedCluster) {
    for node in AGENTS {
        let pod = format!("web-{node}");
        cluster.prints(&format!("logs {pod}"), &pod);
        cluster.prints(&format!("exec {pod} -- hostname"), &pod);
        let at_once = "get --raw /apis/metrics.k8s.io/v1beta1/pods?no_wait=true";
        cluster.prints(at_once, &pod);
        cluster.prints(&format!("top pod {pod}"), &pod);
        cluster.prints(&format!("top node {node} --no-headers"), "Mi");
        let summary = format!("get --raw /api/v1/nodes/{node}/proxy/stats/summary");
        cluster.prints(&summary, &pod);
        cluster.status_shows(0, &format!("tunnel from {node}: connected"));
    }
    cluster.status_shows(2, &format!("{TO_SERVER}: connected"));
    let large = cluster.kubectl("exec web-c -- cat /www/large");
    assert_eq!(large.lines().count(), 200_000);

    let mut forward = cluster.server().kubectl("port-forward web-d 18080:8080");
    let mut forward = Ended(forward.stdout(Stdio::piped()).spawn().unwrap());
    let mut messages = BufReader::new(forward.0.stdout.take().unwrap()).lines();
    assert!(messages.next().unwrap().unwrap().starts_with("Forwarding"));
    let mut download = cluster
        .server()
        .shell("curl -sS http://127.0.0.1:18080/large");
    assert!(run(&mut download) == large, "the download differs");
}

fn proxies_reach_only_pods(cluster: &RoutedCluster) {
    let base = "get --raw /api/v1/namespaces/default";
    for node in AGENTS {
        let pod = format!("web-{node}");
        cluster.kubectl(&format!("expose pod {pod} --port=80 --target-port=8080"));
        cluster.prints(&format!("{base}/pods/{pod}:8080/proxy/"), &pod);
        cluster.prints(&format!("{base}/services/{pod}:80/proxy/"), &pod);
    }
    cluster.server().apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: host}}, spec: {{nodeName: c, hostNetwork: true, \
         terminationGracePeriodSeconds: 1, containers: [{{name: main, image: '{IMAGE}', ports: [{{containerPort: 9100}}], \
         command: [sh, -c, 'echo on-host >/www/index.html; httpd -h /www -p 9101; exec httpd -f -h /www -p 9100']}}]}}}}"
    ));
    cluster.prints(&format!("{base}/pods/host:9100/proxy/"), "on-host");
    let undeclared = format!("{base}/pods/host:9101/proxy/");
    let error = fails(&mut cluster.server().kubectl(&undeclared));
    assert!(error.contains("its tunnel leads only to"), "{error}");
}

/// A listener in the network namespace of a Pod, which a process of the node's containerd has.
fn listen_in_pod(cluster: &RoutedCluster, pod: &str, port: u16) -> TcpListener {
    let wanted = cluster.kubectl(&format!("exec {pod} -- readlink /proc/self/ns/net"));
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let mut paths = processes.map(|process| process.path().join("ns/net"));
    let path = paths.find(|path| std::fs::read_link(path).is_ok_and(|link| link == *wanted.trim()));
    let namespace = sampan_netlink::Namespace::open(path.unwrap()).unwrap();
    let listener = namespace.run(|| TcpListener::bind(("0.0.0.0", port)));
    listener.unwrap().unwrap()
}

fn webhooks_and_aggregated_apis_work(cluster: &RoutedCluster) {
    let listener = listen_in_pod(cluster, "web-d", 8443);
    let backend = Webhook::start_on(listener, &["hook.default.svc"], |path, review| match path {
        "/validate" => {
            let denied = json!({"allowed": false, "status": {"message": "denied behind NAT"}});
            Some(admission(review, denied))
        }
        "/apis/nat.test/v1" => Some(json!({"kind": "APIResourceList", "apiVersion": "v1",
            "groupVersion": "nat.test/v1", "resources": []})),
        "/apis/nat.test/v1/things" => Some(json!({"served": "behind NAT"})),
        _ => None,
    });
    cluster.kubectl("expose pod web-d --name=hook --port=443 --target-port=8443");
    let bundle = backend.bundle();
    cluster.server().apply(&format!(
        "apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {{name: hook}}
webhooks:
- name: hook.nat.test
  admissionReviewVersions: [v1]
  sideEffects: None
  rules: [{{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [resourcequotas]}}]
  clientConfig: {{caBundle: {bundle}, service: {{namespace: default, name: hook, path: /validate}}}}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {{name: v1.nat.test}}
spec: {{group: nat.test, version: v1, groupPriorityMinimum: 1, versionPriority: 1, caBundle: {bundle},
  service: {{namespace: default, name: hook}}}}"
    ));
    eventually("the webhook denies", || {
        let mut create = cluster.server().kubectl("create quota q --dry-run=server");
        let (Ok(found) | Err(found)) = attempt(&mut create);
        found
            .contains("denied behind NAT")
            .then_some(())
            .ok_or(found)
    });
    cluster.prints("get --raw /apis/nat.test/v1/things", "behind NAT");
    cluster.kubectl("delete apiservice/v1.nat.test validatingwebhookconfiguration/hook");
}

fn reconnects(cluster: &mut RoutedCluster) {
    // Packets vanish without a reset, as when a link fails.
    cluster.router.allow_only(&[]);
    cluster.status_shows(2, &format!("{TO_SERVER}: not connected: "));
    cluster.router.allow_only(OPEN_PORTS);
    let restored = Instant::now();
    cluster.status_shows(2, &format!("{TO_SERVER}: connected"));
    println!("reconnected after {:?}", restored.elapsed());
    cluster.prints("exec web-c -- hostname", "web-c");

    cluster.nodes[0].sampan.kill();
    cluster.start_again(0);
    for node in AGENTS {
        cluster.status_shows(0, &format!("tunnel from {node}: connected"));
        cluster.prints(&format!("logs web-{node}"), &format!("web-{node}"));
    }
}

/// As for agents that are too old to have a tunnel.
fn dials_directly_without_a_tunnel(cluster: &mut RoutedCluster) {
    let b = &mut cluster.nodes[1];
    b.sampan.terminate();
    b.options.push("--disable=tunnel".to_owned());
    cluster.start_again(1);
    cluster.router.allow_only(&["6443/tcp", "10250/tcp"]);
    cluster.status_shows(0, "tunnel from b: none");
    cluster.prints("exec web-b -- hostname", "web-b");
}
