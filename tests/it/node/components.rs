//! What follows from the component table: identities, their permissions, and `--disable` across nodes.

use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::process::Sampan;
use crate::support::{attempt, eventually, output, run};

/// The components that the node's kubelet reports as running.
fn running(server: &Sampan, node: &str) -> Result<Vec<String>, String> {
    let metrics =
        attempt(&mut server.kubectl(&format!("get --raw /api/v1/nodes/{node}/proxy/metrics")))?;
    let up = metrics.lines().filter_map(|line| {
        let name = line.strip_prefix("sampan_part_up{part=\"")?;
        name.strip_suffix("\"} 1").map(str::to_owned)
    });
    Ok(up.collect())
}

fn wait_for_components(cluster: &Cluster, expected: &[&str]) {
    eventually(&format!("node b runs {expected:?}"), || {
        let found = running(&cluster.server, "b")?;
        (found == expected)
            .then_some(())
            .ok_or(format!("{found:?}"))
    });
}

#[test]
fn components_have_their_own_identities_and_follow_the_servers_disable() {
    let mut cluster = Cluster::start("comp");
    let all = [
        "checks",
        "containerd",
        "dns",
        "images",
        "ingress",
        "kube-proxy",
        "kubelet",
        "local-storage",
        "network",
        "network-policy",
        "replicated-storage",
        "servicelb",
        "tunnel",
        "volume-backup",
    ];
    wait_for_components(&cluster, &all);
    let health = cluster.kubectl("get --raw /api/v1/nodes/b/proxy/healthz?verbose");
    assert!(health.contains("[+]syncloop ok"), "{health}");
    for name in ["dns", "network", "network-policy"] {
        let certificate = cluster
            .agent
            .data_dir
            .join(format!("agent/tls/client-{name}.crt"));
        let subject = eventually("the certificate is issued", || {
            attempt(
                Command::new("openssl")
                    .args(["x509", "-noout", "-subject", "-in"])
                    .arg(&certificate),
            )
        });
        assert!(
            subject.trim().ends_with(&format!("sampan:agent:{name}")),
            "{subject}"
        );
    }
    for (user, request, allowed) in [
        ("network", "watch nodes", "yes"),
        ("network", "list services", "no"),
        ("network-policy", "watch networkpolicies -A", "yes"),
        ("network-policy", "create networkpolicies", "no"),
        ("dns", "watch services -A", "yes"),
        ("dns", "create endpointslices -n kube-system", "no"),
        ("dns", "create endpointslices -n default", "no"),
        ("dns", "list pods -A", "no"),
        ("dns", "watch configmaps/sampan-dns -n kube-system", "yes"),
        ("dns", "list configmaps -n kube-system", "no"),
    ] {
        let command = format!("auth can-i {request} --as=sampan:agent:{user}");
        let answer = output(&mut cluster.server.kubectl(&command)).stdout;
        assert_eq!(
            String::from_utf8_lossy(&answer).trim(),
            allowed,
            "{command}"
        );
    }

    // The agent is not restarted, and DNS outlives the pod network.
    cluster.server.terminate();
    cluster.start_server_with(&["--disable=network,traefik,servicelb,local-storage,runtimes"]);
    wait_for_components(
        &cluster,
        &[
            "checks",
            "containerd",
            "dns",
            "images",
            "kube-proxy",
            "kubelet",
            "replicated-storage",
            "tunnel",
            "volume-backup",
        ],
    );
    assert_eq!(
        cluster.kubectl("get storageclasses,ingressclasses -o name"),
        ""
    );
    let address = &cluster.nodes[1].address;
    eventually("DNS listens on the node's address", || {
        let slice = "get endpointslice -n kube-system kube-dns-b -o jsonpath={.endpoints[0].addresses[0]}:{.ports[0].port}";
        let found = attempt(&mut cluster.server.kubectl(slice))?;
        (found == format!("{address}:10053"))
            .then_some(())
            .ok_or(found)
    });
    let busybox = crate::support::tools().join("busybox/bin/busybox");
    let mut lookup = cluster.nodes[0].command(busybox.to_str().unwrap());
    lookup.args([
        "nslookup",
        "-type=a",
        "kubernetes.default.svc.cluster.local",
    ]);
    let answer = run(lookup.arg(format!("{address}:10053")));
    assert!(answer.contains("10.43.0.1"), "{answer}");
    let log = std::fs::read_to_string(&cluster.server.log).unwrap();
    assert!(log.contains("--disable=runtimes has no effect"), "{log}");

    // Nothing of a disabled component stays in force.
    cluster.kubectl("wait --for=condition=Ready=false node/b --timeout=120s");
    let tables = |cluster: &Cluster| run(cluster.nodes[1].command("nft").args(["list", "tables"]));
    assert!(tables(&cluster).contains("sampan-proxy"));
    cluster.agent.kill();
    cluster.server.terminate();
    cluster.start_server_with(&["--disable=coredns,kube-proxy"]);
    eventually("the DNS endpoints are gone", || {
        let slices = attempt(
            &mut cluster
                .server
                .kubectl("get endpointslices -n kube-system -o name"),
        )?;
        slices.trim().is_empty().then_some(()).ok_or(slices)
    });
    cluster.start_agent();
    wait_for_components(
        &cluster,
        &[
            "checks",
            "containerd",
            "images",
            "kubelet",
            "replicated-storage",
            "tunnel",
            "volume-backup",
        ],
    );
    assert!(!tables(&cluster).contains("sampan-proxy"));
}
