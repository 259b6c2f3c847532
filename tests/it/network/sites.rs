//! A server at home, a shed with two nodes and a van with one. Both sites are behind NAT and use the same subnet.
//! Their uplinks drop large packets without ICMP.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::machine::fails;
use crate::support::netns::{self, Namespace};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::site::Site;
use crate::support::{Scratch, attempt, eventually, image, run, tools};

/// Keeps the kubelets from undoing what an outage has written, as if the link were back only for reading.
const FREEZE_POD_STATUS: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: freeze}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods/status]}]
  validations: [{expression: "!request.userInfo.username.startsWith('system:node:')"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: freeze}
spec: {policyName: freeze, validationActions: [Deny]}
"#;

struct Node {
    sampan: Sampan,
    machine: Namespace,
}

impl Node {
    fn start(role: &str, name: &str, machine: Namespace, root: &Path, options: &[&str]) -> Self {
        let directory = root.join(name);
        let images = directory.join("d/agent/images");
        std::fs::create_dir_all(&images).unwrap();
        std::fs::copy(root.join("web.tar"), images.join("web.tar")).unwrap();

        let mut all = vec![
            format!("--node-name={name}"),
            format!("--node-ip={}", machine.address),
            "--token=sites".to_owned(),
            ANY_DISK.to_owned(),
        ];
        all.extend(options.iter().map(ToString::to_string));
        let sampan = Sampan::start(role, &directory, Some(&machine), &all);
        Self { sampan, machine }
    }

    fn shell(&self, line: &str) -> Result<String, String> {
        attempt(&mut self.sampan.shell(line))
    }

    fn fetch(&self, arguments: &str) -> Result<String, String> {
        self.shell(&format!("curl -fsS --noproxy '*' -m 3 {arguments}"))
    }

    /// What the node's own DNS server says of a Service's name.
    fn resolve(&self, service: &str) -> Result<String, String> {
        let busybox = tools().join("busybox/bin/busybox");
        let name = format!("{service}.default.svc.cluster.local");
        self.shell(&format!(
            "{} nslookup -type=a {name} 10.43.0.10 || true",
            busybox.display()
        ))
    }
}

fn holds(is_true: bool, otherwise: impl ToString) -> Result<(), String> {
    is_true.then_some(()).ok_or_else(|| otherwise.to_string())
}

fn text(server: &Sampan, path: &str, pointer: &str) -> String {
    eventually(&format!("{path} has {pointer}"), || {
        let object = server.get_json(&format!("/api/v1/{path}"))?;
        let found = object.pointer(pointer).and_then(Value::as_str);
        found.map(str::to_owned).ok_or_else(|| object.to_string())
    })
}

fn pod_range(server: &Sampan, node: &str) -> String {
    text(server, &format!("nodes/{node}"), "/spec/podCIDR")
}

fn the_pod(server: &Sampan, app: &str) -> Result<Value, String> {
    let path = format!("/api/v1/namespaces/default/pods?labelSelector=app%3D{app}");
    let first = server.get_json(&path)?["items"].get(0).cloned();
    first.ok_or_else(|| format!("{app} has no Pod"))
}

fn wait_for_readiness(server: &Sampan, app: &str, status: &str) -> Value {
    eventually(&format!("Ready of {app} is {status}"), || {
        let pod = the_pod(server, app)?;
        let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        let is_so = conditions.any(|found| found["type"] == "Ready" && found["status"] == status);
        holds(is_so, &pod).map(|()| pod)
    })
}

/// The spec of the Pods gets `placement`.
fn deployment(app: &str, mut placement: Value) -> String {
    placement["containers"] = json!([{"name": "web", "image": IMAGE}]);
    placement["terminationGracePeriodSeconds"] = json!(1);
    let labels = json!({"app": app});
    let template = json!({"metadata": {"labels": labels}, "spec": placement});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": app}, "spec": spec})
        .to_string()
}

/// A Service, a headless one and an Ingress.
fn expose(server: &Sampan, app: &str, serve_on: &str) {
    let ports = "ports: [{port: 80, targetPort: 8080}]";
    let backend = format!("{{service: {{name: {app}, port: {{number: 80}}}}}}");
    server.apply(&format!(
        "---
{{apiVersion: v1, kind: Service, metadata: {{name: {app}}}, spec: {{selector: {{app: {app}}}, {ports}}}}}
---
{{apiVersion: v1, kind: Service, metadata: {{name: {app}-pods}}, spec: {{clusterIP: None, selector: {{app: {app}}}, {ports}}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{name: {app}, annotations: {{sampan.io/serve-on: '{serve_on}'}}}}
spec:
  tls: [{{hosts: [{app}.home.test], secretName: {app}-tls}}]
  rules: [{{host: {app}.home.test, http: {{paths: [{{path: /, pathType: Prefix, backend: {backend}}}]}}}}]"
    ));
}

#[test]
fn a_site_serves_itself_and_is_not_confused_with_another() {
    let scratch = Scratch::new("sites");
    let root = scratch.path();
    image::write(&root.join("web.tar"), &[IMAGE]);
    let (internet, mut machines) = netns::lan(1);
    let [shed, van] = [1, 2].map(|number| Site::new(&internet, number));
    shed.uplink.set_mtu(1280);
    // Too small for the packets with which a node starts.
    van.uplink.set_mtu(576);

    let kubeconfig = format!("--write-kubeconfig={}/home/kubeconfig", root.display());
    let toleration = "--kube-apiserver-arg=default-unreachable-toleration-seconds=1";
    // RBAC allows the ingress of every node the keys of all routes.
    let modes = "--kube-apiserver-arg=authorization-mode=RBAC,Node";
    let options = [kubeconfig.as_str(), toleration, modes];
    let home = Node::start("server", "home", machines.remove(0), root, &options);
    let server = &home.sampan;
    wait_ready(server, "home");

    let url = format!("--server=https://{}:6443", home.machine.address);
    let remote = [url.as_str(), "--node-label=sampan.io/link=wan"];
    let first = Node::start("agent", "shed-1", shed.machine(10), root, &remote);
    let second = Node::start("agent", "shed-2", shed.machine(11), root, &remote);
    let third = Node::start("agent", "van", van.machine(12), root, &[&url]);
    for node in ["shed-1", "shed-2", "van"] {
        wait_ready(server, node);
    }
    only_neighbours_get_routes(server, &first, &third);
    for node in ["shed-1", "van"] {
        eventually("large packets pass the tunnel", || scrape(server, node));
    }
    // It is not remote, and so would attract Pods.
    run(&mut server.kubectl("cordon van"));

    let selector = json!({"nodeSelector": {"kubernetes.io/hostname": "shed-1"}});
    server.apply(&deployment("camera", selector));
    server.apply(&deployment("pump", json!({"nodeName": "shed-2"})));
    server.apply(&deployment("news", json!({})));
    let pods = ["camera", "pump", "news"].map(|app| wait_for_readiness(server, app, "True"));
    assert_eq!(pods[2]["spec"]["nodeName"], "home");
    home_apps_stay_at_home(&home);

    server.apply(FREEZE_POD_STATUS);
    shed.uplink.set_connected(false);
    for app in ["camera", "pump"] {
        wait_for_readiness(server, app, "False");
    }
    // The shed learns of these only with endpoints that are not ready.
    expose(server, "camera", "shed-*");
    expose(server, "pump", "shed-1");
    expose(server, "news", "");
    outlast_the_toleration(server);
    shed.uplink.set_connected(true);

    for (app, pod) in ["camera", "pump"].into_iter().zip(&pods) {
        let now = the_pod(server, app).unwrap();
        assert_eq!(now["metadata"]["uid"], pod["metadata"]["uid"], "{app}");
        assert!(now["metadata"]["deletionTimestamp"].is_null(), "{app}");
        is_served_by(&first, server, app, pod);
    }
    // Or the checks above would have shown nothing.
    for app in ["camera", "pump"] {
        wait_for_readiness(server, app, "False");
    }
    keys_stay_at_home(server, &first);
    header_tokens_stay_at_home(server, &first);
    credentials_stay_at_home(server, &first);

    // A neighbour that has really failed does not count.
    run(second
        .machine
        .command("ip")
        .args(["link", "set", "eth0", "down"]));
    eventually("the name of the failed node's Pod is gone", || {
        let answer = first.resolve("pump-pods")?;
        holds(answer.contains("NXDOMAIN"), answer)
    });
    is_served_by(&first, server, "camera", &pods[0]);
}

/// Gets a response through the node's tunnel. With the kubelet's TLS handshake, it fills several packets.
fn scrape(server: &Sampan, node: &str) -> Result<(), String> {
    let get = format!("get --request-timeout=30s --raw /api/v1/nodes/{node}/proxy/metrics");
    let metrics = attempt(&mut server.kubectl(&get))?;
    holds(metrics.contains("# TYPE"), metrics)
}

#[test]
#[ignore = "runs with --long"]
fn a_metered_tunnel_outlasts_a_nat_that_forgets_after_a_minute() {
    let scratch = Scratch::new("forgetful");
    let root = scratch.path();
    image::write(&root.join("web.tar"), &[IMAGE]);
    let (internet, mut machines) = netns::lan(1);
    let van = Site::new(&internet, 1);
    // By default Linux takes up a forgotten connection again.
    let forget = "cd /proc/sys/net/netfilter
        echo 60 >nf_conntrack_tcp_timeout_established
        echo 60 >nf_conntrack_tcp_timeout_unacknowledged
        echo 60 >nf_conntrack_tcp_timeout_max_retrans
        echo 0 >nf_conntrack_tcp_loose";
    run(van.router.command("sh").args(["-ec", forget]));

    let kubeconfig = format!("--write-kubeconfig={}/home/kubeconfig", root.display());
    let home = Node::start("server", "home", machines.remove(0), root, &[&kubeconfig]);
    let server = &home.sampan;
    let url = format!("--server=https://{}:6443", home.machine.address);
    let options = [url.as_str(), "--link=metered"];
    let _agent = Node::start("agent", "van", van.machine(10), root, &options);
    wait_ready(server, "van");

    let tunnel_address = || {
        let address = server.get_json("/sampan/v1/tunnels")?["nodes"]["van"].take();
        holds(address.is_string(), "no tunnel").map(|()| address)
    };
    let before = eventually("the node has a tunnel", tunnel_address);
    // Long enough for the NAT to forget, and for both ends to notice.
    std::thread::sleep(Duration::from_secs(200));
    assert_eq!(tunnel_address(), Ok(before));
    scrape(server, "van").unwrap();
}

fn only_neighbours_get_routes(server: &Sampan, shed: &Node, van: &Node) {
    let site = |node: &str| {
        let annotation = "/metadata/annotations/sampan.io~1site";
        text(server, &format!("nodes/{node}"), annotation)
    };
    eventually("the nodes know their sites", || {
        let sites = ["home", "shed-1", "shed-2", "van"].map(site);
        let [home, first, second, van] = &sites;
        let is_right = first == second && first != van && home != first && home != van;
        holds(is_right, format!("{sites:?}"))
    });

    let [first, second, third] = ["shed-1", "shed-2", "van"].map(|node| pod_range(server, node));
    eventually("each site routes only to its own nodes", || {
        let at_shed = shed.shell("ip route")?;
        let at_van = van.shell("ip route")?;
        let is_right = at_shed.contains(&format!("{second} via 192.168.1.11"))
            && !at_shed.contains(&third)
            && !at_van.contains(&first)
            && !at_van.contains(&second);
        holds(is_right, at_shed + &at_van)
    });
}

/// While home is cordoned, its app waits for it. A new app starts in the shed, and is named once it could come home.
fn home_apps_stay_at_home(home: &Node) {
    let server = &home.sampan;
    eventually("the app is recorded for the next scheduler", || {
        let records = server.get("/apis/scheduling.sampan.io/v1/homeworkloads")?;
        holds(records.contains(r#""name":"news""#), records)
    });
    run(&mut server.kubectl("cordon home"));
    run(&mut server.kubectl("delete pod -l app=news"));
    server.apply(&deployment("stray", json!({})));
    eventually("the app says why it waits", || {
        let status = the_pod(server, "news")?["status"].to_string();
        holds(status.contains("2 node(s) were at a remote site"), status)
    });
    let stray = wait_for_readiness(server, "stray", "True");

    run(&mut server.kubectl("uncordon home"));
    let news = wait_for_readiness(server, "news", "True");
    assert_eq!(news["spec"]["nodeName"], "home");

    let name = stray["metadata"]["name"].as_str().unwrap();
    let remedy = format!("delete pod/{name} -n default");
    let why = format!(
        "KUBECONFIG={} {} why deployment/stray || true",
        server.kubeconfig().display(),
        env!("CARGO_BIN_EXE_sampan")
    );
    eventually("the stray is named", || {
        let shown = home.shell(&why)?;
        let is_named = shown.contains("by accident") && shown.contains(&remedy);
        holds(is_named, shown)
    });
    for app in ["camera", "pump"] {
        let pod = the_pod(server, app).unwrap().to_string();
        assert!(!pod.contains("MisplacedAtSite"), "{pod}");
    }
    run(&mut server.kubectl(&remedy));
    let stray = wait_for_readiness(server, "stray", "True");
    assert_eq!(stray["spec"]["nodeName"], "home");
}

/// Waits until a Pod that could run at home has been evicted from the shed, where it arrived later than the others.
fn outlast_the_toleration(server: &Sampan) {
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "home", "controller": true,
        "uid": text(server, "nodes/home", "/metadata/uid")});
    let spec = json!({"nodeName": "shed-1", "containers": [{"name": "web", "image": IMAGE}]});
    let metadata = json!({"name": "movable", "ownerReferences": [owner]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    server.apply(&pod.to_string());
    let path = "namespaces/default/pods/movable";
    text(server, path, "/metadata/deletionTimestamp");
}

fn is_served_by(node: &Node, server: &Sampan, app: &str, pod: &Value) {
    let path = format!("namespaces/default/services/{app}");
    let service = text(server, &path, "/spec/clusterIP");
    eventually(&format!("the Service {app} answers"), || {
        node.fetch(&service)
    });

    let address = pod["status"]["podIP"].as_str().unwrap();
    eventually(&format!("the name of {app} resolves"), || {
        let answer = node.resolve(&format!("{app}-pods"))?;
        holds(answer.contains(address), answer)
    });

    let route = format!(
        "-k --connect-to ::{}: https://{app}.home.test",
        node.machine.address
    );
    eventually(&format!("the Ingress {app} answers"), || node.fetch(&route));
}

fn credentials_stay_at_home(server: &Sampan, shed: &Node) {
    server.apply(
        "{apiVersion: helm.cattle.io/v1, kind: HelmChartConfig, metadata: {name: traefik, namespace: kube-system}, spec: {
          valuesContent: '{env: [{name: TOKEN, value: hunter2}], ports: {web: {forwardedHeaders: {trustedIPs: [192.0.2.9]}}}}'}}",
    );
    let sent = run(&mut server.kubectl(
        "--as=sampan:agent:ingress -n kube-system get helmchartconfigs --field-selector=metadata.name=traefik -o json",
    ));
    let cache = shed.sampan.data_dir.join("agent/offline-cache");
    let is_reduced = |text: &str| text.contains("192.0.2.9") && !text.contains("hunter2");
    assert!(is_reduced(&sent), "{sent}");
    eventually("the node holds the settings that it uses", || {
        let stored = shed.shell(&format!("cat {}/helmchartconfigs_*/*", cache.display()))?;
        holds(is_reduced(&stored), &stored)
    });
}

fn header_tokens_stay_at_home(server: &Sampan, shed: &Node) {
    server.apply(
        "---
{apiVersion: traefik.io/v1alpha1, kind: Middleware, metadata: {name: token}, spec: {headers: {customRequestHeaders: {X-Api-Key: hunter2}}}}",
    );
    let uses_it = "traefik.ingress.kubernetes.io/router.middlewares=default-token@kubernetescrd";
    run(&mut server.kubectl(&format!("annotate ingress door {uses_it}")));

    let cache = shed.sampan.data_dir.join("agent/offline-cache");
    let request = "curl -sk -m 5 --noproxy '*' -o /dev/null -w '%{http_code}' --resolve door.home.test:443:127.0.0.1 https://door.home.test";
    let wait_for = |code: &str, has_token: bool| {
        eventually(&format!("the route answers {code}"), || {
            let seen = shed.shell(&format!(
                "{request} && cat {}/middlewares_*/*",
                cache.display()
            ))?;
            holds(
                seen.starts_with(code) && seen.contains("hunter2") == has_token,
                &seen,
            )
        });
    };
    wait_for("503", false);
    run(&mut server.kubectl("annotate middleware token sampan.io/serve-on=shed-*"));
    wait_for("200", true);
}

fn keys_stay_at_home(server: &Sampan, shed: &Node) {
    let cached = format!("ls {}/agent/offline-cache", shed.sampan.data_dir.display());
    let wait_for_keys = |expected: [bool; 3]| {
        eventually("the node holds the keys of its routes", || {
            let files = shed.shell(&cached)?;
            let is_held = |app| files.contains(&format!("granted_default_{app}-tls"));
            holds(["camera", "pump", "news"].map(is_held) == expected, &files)
        });
    };
    wait_for_keys([true, true, false]);
    run(&mut server.kubectl("annotate ingress pump sampan.io/serve-on-"));
    wait_for_keys([true, false, false]);
    eventually("a Warning names the nodes without the key", || {
        let events = run(&mut server.kubectl("get events --field-selector=reason=SecretWithheld"));
        holds(events.contains("nodes shed-1, shed-2;"), &events)
    });

    // The issuer chooses the Secret of a route that names none.
    server.apply(
        "---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: door, annotations: {sampan.io/serve-on: shed-1}}, spec: {
          tls: [{hosts: [door.home.test]}],
          rules: [{host: door.home.test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: camera, port: {number: 80}}}}]}}]}}",
    );
    eventually("the node holds the issuer's key for its route", || {
        let files = shed.shell(&cached)?;
        holds(files.contains("_sampan-tls-door.home.test"), &files)
    });

    for (node, secret, is_allowed) in [
        ("shed-2", "camera-tls", true),
        ("shed-2", "news-tls", false),
        ("shed-1", "pump-tls", false),
        ("van", "news-tls", true),
        ("deleted", "news-tls", false),
    ] {
        let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": {
            "user": "sampan:agent:ingress",
            "extra": {"sampan.io/node-name": [node]},
            "resourceAttributes": {"verb": "list", "resource": "secrets", "namespace": "default", "name": secret},
        }});
        let file = server.data_dir.with_file_name("review.json");
        std::fs::write(&file, review.to_string()).unwrap();
        let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        let create = format!("create --raw {path} -f {}", file.display());
        let answer: Value = serde_json::from_str(&run(&mut server.kubectl(&create))).unwrap();
        assert_eq!(answer["status"]["allowed"], is_allowed, "{node} {secret}");
    }

    let label = "--as=system:node:shed-2 --as-group=system:nodes label --overwrite node shed-2";
    for change in ["sampan.io/link-", "sampan.io/link=lan"] {
        let refusal = fails(&mut server.kubectl(&format!("{label} {change}")));
        assert!(refusal.contains("an administrator can"), "{refusal}");
    }
}
