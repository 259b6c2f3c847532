//! `docs/tour.yaml` on a fresh cluster without options, seen from another machine.

use std::process::Command;

use super::lan::Lan;
use super::{containing, is_gone, shows};
use crate::network::certificates::home;
use crate::support::cluster::IMAGE;
use crate::support::load::Load;
use crate::support::machine::Ended;
use crate::support::process::Sampan;
use crate::support::{attempt, eventually, long, output, run, tools};

const NODES: [&str; 2] = ["10.98.0.1", "10.98.0.2"];
/// A UDP load balancer on port 53, which leads to the first node's DNS server.
const DNS: &str = "{apiVersion: v1, kind: Service, metadata: {name: dns}, spec: {type: LoadBalancer, ports: [{port: 53, protocol: UDP}], \
    loadBalancerSourceRanges: [10.0.0.0/8]}}\n---\n\
    {apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: dns, labels: {kubernetes.io/service-name: dns}}, \
    addressType: IPv4, ports: [{port: 10053, protocol: UDP}], endpoints: [{addresses: [10.42.0.1]}]}";
/// The default class as a manifest for k3s has it.
const K3S_CLASS: &str = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: rancher.io/local-path, \
    metadata: {name: local-path, annotations: {defaultVolumeType: local}}, volumeBindingMode: WaitForFirstConsumer}";

#[test]
fn volumes_load_balancers_and_ingresses_work_without_options() {
    let lan = Lan::new("tour", 3).with_image();
    let mut server = lan.server(0, &[]);
    let mut agent = lan.agent(1, &server);
    assert!(
        lan.on_client("curl -sS http://10.98.0.1").is_err(),
        "port 80 is open without an Ingress"
    );

    home::save_ca(&lan, &server);
    server.apply(DNS);
    server.apply(K3S_CLASS);
    // The volume goes to the agent, whose components have the fewest permissions.
    run(&mut server.kubectl("cordon a"));
    server.apply(include_str!("../../../../docs/tour.yaml"));
    let page = is_served(&lan, 1);
    run(&mut server.kubectl("uncordon a"));
    shows(&server, "get ingress web", &NODES.join(","));
    shows(&server, "get service dns", &NODES.join(","));
    println!("{}", run(&mut server.kubectl("get pvc,service,ingress")));

    agent.kill();
    server.terminate();
    server = lan.server(0, &[]);
    agent = lan.agent(1, &server);
    run(&mut server.kubectl("delete pod web-0"));
    assert!(is_served(&lan, 2).starts_with(&page));
    shows(
        &server,
        "get --raw /api/v1/nodes/b/proxy/metrics",
        r#"sampan_ingress_requests_total{namespace="default",ingress="web",code="2xx"}"#,
    );

    only_named_secrets_are_readable(&server);
    home::check(&lan, &server);
    load_balancers_keep_the_client_address_and_name_conflicts(&lan, &server);
    a_rolling_update_loses_no_request(&lan, &server);
    agent.terminate();
    agent = lan.agent_with(1, &server, &["--node-external-ip=203.0.113.2"]);
    an_external_address_is_listed_and_a_taint_closes_the_ports(&lan, &server);
    deletion_frees_the_volume_and_the_ports(&lan, &server, &agent);
}

#[test]
fn the_ingress_leaves_a_port_to_the_hosts_web_server() {
    let lan = Lan::new("host", 2);
    std::fs::write(lan.scratch.path().join("index.html"), "the host's").unwrap();
    let mut httpd = lan.machines[0].command(&busybox());
    let _httpd = Ended(
        httpd
            .args(["httpd", "-f", "-p", "10.98.0.1:80", "-h"])
            .arg(lan.scratch.path())
            .spawn()
            .unwrap(),
    );
    let page = || lan.on_client("curl -fsS http://10.98.0.1/");
    eventually("the host's server listens", page);
    let server = lan.server(0, &[]);
    run(&mut server.kubectl("create ingress web --rule=/*=missing:80"));
    shows(
        &server,
        "get events",
        "node a does not serve port 80: it is or was just used by a process",
    );
    shows(&server, "get events", "Service missing does not exist");
    eventually("port 443 is ours", || {
        containing("503", lan.on_client("curl -sSk https://10.98.0.1/"))
    });
    assert_eq!(page().unwrap(), "the host's");
}

fn busybox() -> String {
    tools().join("busybox/bin/busybox").display().to_string()
}

/// Waits until every node serves DNS, and a page that tells of this many starts.
fn is_served(lan: &Lan, starts: usize) -> String {
    let pages = NODES.map(|node| {
        let lookup = format!("{} nslookup -type=a kubernetes.default.svc.cluster.local {node}", busybox());
        eventually("DNS answers on port 53", || containing("10.43.0.1", lan.on_client(&lookup)));
        let curl = format!("curl -fsS -m 5 --cacert home-ca.crt --resolve web.local:443:{node} -w %{{http_version}} https://web.local/");
        eventually("the Ingress answers over HTTP/2", || {
            let text = lan.on_client(&curl)?;
            let page = text.strip_suffix('2').filter(|page| page.lines().count() == starts);
            page.map(str::to_owned).ok_or(text)
        })
    });
    assert_eq!(pages[0], pages[1]);
    pages[0].clone()
}

fn can_i(server: &Sampan, user: &str, request: &str) -> bool {
    output(&mut server.kubectl(&format!("auth can-i {request} --as=sampan:{user}")))
        .status
        .success()
}

fn only_named_secrets_are_readable(server: &Sampan) {
    for (user, request, allowed) in [
        ("agent:ingress", "watch secrets/web-tls", true),
        ("agent:ingress", "watch secrets/other", false),
        ("agent:ingress", "list secrets", false),
        (
            "agent:ingress",
            "watch secrets/web-tls -n kube-system",
            false,
        ),
        ("server:ingress-controller", "get secrets/web-tls", false),
        ("agent:local-storage", "create persistentvolumes", false),
        (
            "agent:servicelb",
            "patch services --subresource=status",
            false,
        ),
    ] {
        assert_eq!(can_i(server, user, request), allowed, "{user}: {request}");
    }
}

fn load_balancers_keep_the_client_address_and_name_conflicts(lan: &Lan, server: &Sampan) {
    let script = r"mkdir /www/cgi-bin; printf '#!/bin/sh\necho; echo $REMOTE_ADDR' >/www/cgi-bin/ip; chmod +x /www/cgi-bin/ip";
    run(&mut server.kubectl_args(&["exec", "web-0", "--", "sh", "-c", script]));
    let _sshd = Ended(
        lan.machines[0]
            .command(&busybox())
            .args(["httpd", "-f", "-p", "22", "-h", "/dev/shm"])
            .spawn()
            .unwrap(),
    );
    eventually("the host's process listens", || {
        lan.on_client("curl -sS http://10.98.0.1:22")
    });
    for (name, port, protocol) in [
        ("direct", 8000, "TCP"),
        ("git", 22, "TCP"),
        ("http", 80, "TCP"),
        ("second", 53, "UDP"),
    ] {
        let options =
            format!("--type=LoadBalancer --port={port} --protocol={protocol} --target-port=8080");
        run(&mut server.kubectl(&format!("expose service web --name={name} {options}")));
    }
    eventually("the endpoint sees the client", || {
        containing(
            &lan.client().address,
            lan.on_client("curl -fsS -m 5 http://10.98.0.2:8000/cgi-bin/ip"),
        )
    });
    eventually("the other node forwards", || {
        lan.on_client("curl -fsS -m 5 http://10.98.0.1:8000/")
    });
    eventually("the load balancer answers at localhost", || {
        attempt(
            lan.machines[0]
                .command("curl")
                .args(["-fsS", "-m5", "http://127.0.0.1:8000/"]),
        )
    });
    for event in [
        "TCP/22 of node a is used by the host's process busybox",
        "TCP/80 of node b is used by the ingress controller",
        "UDP/53 of node a is used by Service default/dns",
    ] {
        shows(server, "get events", event);
    }
    shows(
        server,
        "get service git -o jsonpath=[{.status.loadBalancer.ingress[*].ip}]",
        "[10.98.0.2]",
    );
    run(&mut server.kubectl("delete service direct git http second"));
}

/// Node b has the external address 203.0.113.2.
fn an_external_address_is_listed_and_a_taint_closes_the_ports(lan: &Lan, server: &Sampan) {
    let options = "--type=LoadBalancer --port=8001 --target-port=8080";
    run(&mut server.kubectl(&format!("expose service web --name=public {options}")));
    let lists = |object: &str, addresses: &str| {
        let query = format!("get {object} -o jsonpath=[{{.status.loadBalancer.ingress[*].ip}}]");
        shows(server, &query, addresses);
    };
    lists("service public", "[10.98.0.1 203.0.113.2]");
    lists("ingress web", "[10.98.0.1 203.0.113.2]");
    eventually("the internal address still answers", || {
        lan.on_client("curl -fsS -m 5 http://10.98.0.2:8001/")
    });

    run(&mut server.kubectl("taint node b edge=true:NoSchedule"));
    lists("service public", "[10.98.0.1]");
    eventually("the tainted node's port is closed", || {
        lan.on_client("! curl -sS -m 5 http://10.98.0.2:8001/")
    });
    run(&mut server.kubectl("taint node b edge-"));
    run(&mut server.kubectl("delete service public"));
}

/// The Pods exit at once on SIGTERM, without the pause that a Service alone needs.
fn a_rolling_update_loses_no_request(lan: &Lan, server: &Sampan) {
    server.apply(&format!(
        r#"{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: app}}, spec: {{replicas: 2, selector: {{matchLabels: {{app: app}}}},
        template: {{metadata: {{labels: {{app: app}}}}, spec: {{containers: [{{name: app, image: '{IMAGE}', resources: {{requests: {{cpu: 100m}}}},
        command: [sh, -c, "hostname >/www/index.html; trap 'kill $!; while pidof httpd; do usleep 1000; done; exit' TERM; httpd -f -h /www -p 8080 & wait"],
        readinessProbe: {{httpGet: {{port: 8080}}, periodSeconds: 1, timeoutSeconds: 5}}}}]}}}}}}}}"#
    ));
    run(&mut server.kubectl("expose deployment app --port=8080"));
    run(&mut server.kubectl("create ingress app --default-backend=app:8080"));
    run(&mut server.kubectl("rollout status deployment/app --timeout=180s"));
    eventually("the default backend answers", || {
        lan.on_client("curl -fsS -m 5 http://10.98.0.2/")
    });
    let load = Load::start(&lan.client().path(), "10.98.0.2:80".parse().unwrap(), 50, 4);
    // wrk keeps its connections open, which also shows that changes drop none.
    let mut wrk = lan.client().command("wrk");
    wrk.args(["-t1", "-c8", "-d1h", "--timeout=10s", "http://10.98.0.2/"])
        .stdout(std::process::Stdio::piped());
    let wrk = long().then(|| Ended(wrk.spawn().unwrap()));
    for _ in 0..if long() { 5 } else { 1 } {
        run(server
            .kubectl("set env deployment/app --overwrite")
            .arg(format!("ROUND={}", rand::random::<u32>())));
        run(&mut server.kubectl("rollout status deployment/app --timeout=180s"));
    }
    let (tally, _) = load.stop();
    println!(
        "rolling update: {} requests to {} Pods, {} failed",
        tally.requests,
        tally.answers.len(),
        tally.failed
    );
    assert!(tally.failed == 0 && tally.answers.len() > 2, "{tally:?}");
    if let Some(mut wrk) = wrk {
        run(Command::new("kill").args(["-INT", &wrk.0.id().to_string()]));
        let report = std::io::read_to_string(wrk.0.stdout.take().unwrap()).unwrap();
        println!("{report}");
        assert!(
            report.contains("requests in")
                && !report.contains("Socket errors")
                && !report.contains("Non-2xx")
        );
    }
}

fn deletion_frees_the_volume_and_the_ports(lan: &Lan, server: &Sampan, agent: &Sampan) {
    let storage = agent.data_dir.join("storage");
    let mut purge = Command::new(env!("CARGO_BIN_EXE_sampan"));
    let steps = run(purge
        .args(["uninstall", "--purge", "--dry-run", "--data-dir"])
        .arg(&agent.data_dir));
    assert!(
        steps
            .lines()
            .any(|line| line.contains("destroys the volume")
                && line.ends_with("_default_data-web-0")),
        "{steps}"
    );

    run(&mut server.kubectl("delete statefulset/web ingress/web ingress/app pvc/data-web-0"));
    is_gone(server, "persistentvolumes");
    let entries = |below: &str| std::fs::read_dir(storage.join(below)).unwrap().count();
    assert_eq!((entries(""), entries(".sampan-trash")), (1, 1));
    is_gone(server, "role/sampan:agent:ingress");
    eventually("port 80 is closed", || {
        lan.on_client("! curl -sS http://10.98.0.2")
    });

    server.apply("{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: retain}, provisioner: rancher.io/local-path, reclaimPolicy: Retain, volumeBindingMode: WaitForFirstConsumer}");
    server.apply(
        "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: kept, annotations: {volume.kubernetes.io/selected-node: b}},
        spec: {storageClassName: retain, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}",
    );
    shows(server, "get pvc kept", "Bound");
    run(&mut server.kubectl("delete pvc kept"));
    shows(server, "get pv", "Released");
    run(&mut server.kubectl("delete node b"));
    shows(server, "get events", "is on node b, which is gone");
    assert_eq!((entries(""), entries(".sampan-trash")), (2, 1));
}
