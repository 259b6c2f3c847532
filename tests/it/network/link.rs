//! What an agent with `--link=metered` keeps off its link.

use serde_json::{Value, json};

use crate::support::cluster::wait_ready;
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{Scratch, attempt, eventually, netns, output, run};

/// Sends a request with the agent's kubelet certificate, in the name of `user`.
fn request_as(agent: &Sampan, user: &str, url: &str) -> String {
    let tls = agent.data_dir.join("agent/tls");
    run(&mut agent.shell(&format!(
        "cd {} && curl -sS --noproxy '*' --compressed --cacert server-ca.crt --cert client-kubelet.crt \
         --key client-kubelet.key -H 'Impersonate-User: {user}' '{url}'",
        tls.display()
    )))
}

/// The states of Node `other` in the output of a watch.
fn updates(watch: &str) -> Vec<Value> {
    let events = watch.lines().map(|line| line.parse::<Value>().unwrap());
    let objects = events.map(|mut event| event["object"].take());
    objects
        .filter(|object| object["metadata"]["name"] == "other")
        .collect()
}

#[test]
fn a_metered_agent_shares_one_connection_and_gets_only_what_it_uses() {
    let scratch = Scratch::new("link");
    let [home, shed] = netns::pair();
    let url = format!("https://{}:6443", home.address);
    let start = |role: &str, name: &str, machine: &netns::Namespace, more: &[String]| {
        let directory = scratch.path().join(name);
        std::fs::create_dir_all(&directory).unwrap();
        let mut options = vec![
            format!("--node-name={name}"),
            format!("--node-ip={}", machine.address),
            "--token=link".to_owned(),
            ANY_DISK.to_owned(),
        ];
        options.extend_from_slice(more);
        Sampan::start(role, &directory, Some(machine), &options)
    };
    let kubeconfig = scratch.path().join("a/kubeconfig");
    let written = format!("--write-kubeconfig={}", kubeconfig.display());
    let server = start("server", "a", &home, &[written]);
    let route = ["route", "replace", "default", "via", &home.address];
    run(shed.command("ip").args(route));
    // A count from an earlier run, of a month that cannot end during the test.
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let count = json!({
        "sampan.io/traffic-month": "9000-01",
        "sampan.io/traffic-bytes": "450000000",
        "sampan.io/traffic-interface": "ppp0",
        "sampan.io/traffic-boot-id": boot_id.trim(),
        "sampan.io/traffic-counter": "0",
    });
    let metadata = json!({"namespace": "kube-node-lease", "name": "b", "annotations": count});
    let lease =
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata});
    wait_ready(&server, "a");
    server.apply(&lease.to_string());
    let joining = [
        format!("--server={url}"),
        "--link=metered".to_owned(),
        "--link-allowance=500MB".to_owned(),
    ];
    let agent = start("agent", "b", &shed, &joining);
    wait_ready(&server, "b");

    eventually("the agent has its tunnel and one connection", || {
        let open = attempt(&mut agent.shell("ss -Htn state established dport = :6443"))?;
        (open.lines().count() == 2).then_some(()).ok_or(open)
    });
    eventually(
        "both will send a keepalive before a NAT forgets them",
        || {
            let open = attempt(&mut agent.shell("ss -Htno state established dport = :6443"))?;
            // `ss` prints a timer of a minute or more with `min`.
            let is_due = |line: &&str| line.contains("timer:(keepalive,") && !line.contains("min");
            (open.lines().filter(is_due).count() == 2)
                .then_some(())
                .ok_or(open)
        },
    );
    eventually("the Lease is renewed each minute", || {
        let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/b";
        let lease = server.get_json(path)?;
        let is_stretched = lease["spec"]["leaseDurationSeconds"] == 240;
        is_stretched.then_some(()).ok_or(lease.to_string())
    });
    eventually(
        "status shows the link, its allowance and the tunnel",
        || {
            let mut status = home.command(env!("CARGO_BIN_EXE_sampan"));
            status.args(["status", "--data-dir"]).arg(&server.data_dir);
            let shown = String::from_utf8(output(&mut status).stdout).unwrap();
            let expected = [
                "link of b: metered, 450.0 MB this month on eth0, of 500 MB allowed",
                " MB for heartbeats",
                "Node b: data allowance: 80 % of this month's 500 MB are used",
                "tunnel from b: connected",
            ];
            let is_shown = expected.iter().all(|line| shown.contains(line));
            is_shown.then_some(()).ok_or(shown)
        },
    );

    // Each fresh summary has other times.
    eventually("a repeated read of metrics does not reach the node", || {
        let read = || server.get_json("/api/v1/nodes/b/proxy/stats/summary");
        let first = read()?;
        std::thread::sleep(std::time::Duration::from_millis(1100));
        let is_cached = first["node"]["nodeName"] == "b" && first == read()?;
        is_cached.then_some(()).ok_or(first.to_string())
    });

    // A component has its own permissions on the shared connection, and none of the kubelet's.
    let own_node = format!("{url}/api/v1/nodes/b");
    let denied = request_as(&agent, "sampan:agent:volume-backup", &own_node);
    assert!(denied.contains("volume-backup\\\" cannot get"), "{denied}");
    let denied = request_as(&agent, "admin", &own_node);
    assert!(denied.contains("cannot impersonate"), "{denied}");

    let report = |condition: Value| {
        let patch = json!({"status": {"conditions": [condition]}}).to_string();
        let arguments = [
            "patch",
            "node",
            "other",
            "--subresource=status",
            "-p",
            &patch,
        ];
        run(&mut server.kubectl_args(&arguments));
    };
    server.apply("{apiVersion: v1, kind: Node, metadata: {name: other}}");
    report(json!({"type": "Own", "status": "True"}));
    let nodes = server.get_json("/api/v1/nodes").unwrap();
    let version = nodes["metadata"]["resourceVersion"].as_str().unwrap();
    report(json!({"type": "Own", "lastHeartbeatTime": "2030-01-01T00:00:00Z"}));
    report(json!({"type": "Own", "status": "False"}));

    let watch = format!("{url}/api/v1/nodes?watch=true&timeoutSeconds=1&resourceVersion={version}");
    let statuses = |parameter: &str| {
        let events = request_as(&agent, "system:kube-proxy", &format!("{watch}{parameter}"));
        let own = |node: &Value| {
            let conditions = node["status"]["conditions"].as_array().unwrap();
            let found = conditions.iter().find(|found| found["type"] == "Own");
            found.unwrap()["status"].as_str().unwrap().to_owned()
        };
        Vec::from_iter(updates(&events).iter().map(own))
    };
    // Controllers also update the new Node, and those updates reach both watches.
    let whole = statuses("");
    let reduced = statuses("&nodeView=gzip");
    let count_true = |statuses: &[String]| statuses.iter().filter(|text| *text == "True").count();
    assert_eq!(count_true(&whole), count_true(&reduced) + 1);
    assert_eq!(reduced.last().map(String::as_str), Some("False"));
}
