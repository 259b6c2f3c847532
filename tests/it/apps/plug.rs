//! A machine vanishes. The deadlines only tell our timing from upstream's; `tests/bench/cluster/plug` measures it.

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::network::addons::lan::Lan;
use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::process::Sampan;
use crate::support::{attempt, eventually, run};

/// A Lease takes at least 40 s to expire.
const BEFORE_THE_LEASE: Duration = Duration::from_secs(35);
/// Longer than any silence that counts as a dead machine.
const OUTAGE: Duration = Duration::from_secs(10);
const SERVICE: &str = "10.43.0.21";

fn deploy(server: &Sampan, name: &str, kind: &str, spec: &str) {
    server.apply(&format!(
        "{{apiVersion: apps/v1, kind: {kind}, metadata: {{name: {name}}}, spec: {{selector: {{matchLabels: {{app: {name}}}}},
        template: {{metadata: {{labels: {{app: {name}}}}}, spec: {{terminationGracePeriodSeconds: 0, containers: [{{name: web,
        image: '{IMAGE}', command: [httpd, -f, -h, /etc]}}], {spec}}}}}}}}}"
    ));
    run(&mut server.kubectl(&format!("rollout status {kind}/{name} --timeout=180s")));
}

/// A Service with an endpoint on every node.
fn deploy_everywhere(server: &Sampan) {
    deploy(server, "many", "DaemonSet", "");
    server.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: many}},
        spec: {{clusterIP: {SERVICE}, selector: {{app: many}}, ports: [{{port: 80}}]}}}}"
    ));
}

fn endpoints_are(server: &Sampan, expected: &str) {
    let query = "get endpointslices -l kubernetes.io/service-name=many \
        -o jsonpath={..endpoints[?(@.conditions.ready==true)].nodeName}";
    eventually(&format!("the ready endpoints are on {expected}"), || {
        let text = attempt(&mut server.kubectl(query))?;
        let mut nodes: Vec<&str> = text.split_whitespace().collect();
        nodes.sort_unstable();
        (nodes.concat() == expected).then_some(()).ok_or(text)
    });
}

fn no_request_fails(node: &Sampan) {
    let request = format!("curl -s -m 1 -o /dev/null http://{SERVICE}/hostname");
    let many = format!("for _ in $(seq 30); do {request} || exit 1; done");
    eventually("no request fails", || attempt(&mut node.shell(&many)));
}

fn cut(lan: &Lan, machine: usize, then: impl FnOnce()) {
    lan.connect(machine, false);
    let since = Instant::now();
    then();
    println!(
        "machine {machine} was left out after {:.1?}",
        since.elapsed()
    );
    assert!(since.elapsed() < BEFORE_THE_LEASE);
}

#[test]
fn a_dead_machine_loses_its_pods_and_a_stopped_agent_does_not() {
    let lan = Lan::new("plug", 3).with_image();
    let server = lan.server(0, &[]);
    let mut agent = lan.agent(1, &server);
    deploy_everywhere(&server);
    run(&mut server.kubectl("cordon a"));
    deploy(&server, "one", "Deployment", "");
    deploy(
        &server,
        "tied",
        "Deployment",
        "volumes: [{name: data, hostPath: {path: /tmp}}]",
    );
    run(&mut server.kubectl("uncordon a"));
    endpoints_are(&server, "ab");

    let signal = |name: &str| run(Command::new("kill").args([name, &agent.pid().to_string()]));
    signal("-STOP");
    sleep(OUTAGE);
    signal("-CONT");
    agent.kill();
    sleep(OUTAGE);
    let agent = lan.agent(1, &server);
    let events = run(&mut server.kubectl("get events --field-selector reason=NodeNotReady"));
    assert!(!events.contains("Node is not ready"), "{events}");
    eventually("the tunnel is back", || {
        let tunnels = attempt(&mut server.kubectl("get --raw /sampan/v1/tunnels"))?;
        tunnels.contains("\"b\"").then_some(()).ok_or(tunnels)
    });

    cut(&lan, 1, || {
        endpoints_are(&server, "a");
        // The agent has no API to tell it.
        no_request_fails(&agent);
    });
    no_request_fails(&server);
    let nodes_of = |app| {
        format!(
            "get pods -l app={app} --field-selector status.phase=Running -o jsonpath={{..nodeName}}"
        )
    };
    eventually("the Pod is replaced", || {
        let nodes = attempt(&mut server.kubectl(&nodes_of("one")))?;
        nodes.contains('a').then_some(()).ok_or(nodes)
    });
    let deleted = "get pods -l app=tied -o jsonpath={..deletionTimestamp}";
    assert_eq!(run(&mut server.kubectl(deleted)), "");

    lan.connect(1, true);
    wait_ready(&server, "b");
    endpoints_are(&server, "ab");
}

#[test]
fn the_leaders_machine_dies_and_its_agent_turns_to_another_server() {
    let lan = Lan::new("plugha", 5).with_image();
    let first = lan.server(0, &["--cluster-init"]);
    let token = format!(
        "--token-file={}",
        first.data_dir.join("server/token").display()
    );
    let others =
        [1, 2].map(|index| lan.server(index, &["--server=https://10.98.0.1:6443", &token]));
    let agent = lan.agent(3, &first);
    deploy_everywhere(&first);
    endpoints_are(&first, "abcd");
    for server in &others {
        eventually("the other nodes have tunnels", || {
            let tunnels = attempt(&mut server.kubectl("get --raw /sampan/v1/tunnels"))?;
            (tunnels.matches("10.98.0.").count() == 3)
                .then_some(())
                .ok_or(tunnels)
        });
    }
    cut(&lan, 0, || {
        endpoints_are(&others[0], "bcd");
        deploy(&others[0], "late", "Deployment", "nodeName: d");
        no_request_fails(&agent);
    });
}
