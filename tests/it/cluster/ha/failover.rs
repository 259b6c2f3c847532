//! Three servers and an agent run a Deployment while servers die and return.

use super::servers::Servers;
use crate::support::cluster::IMAGE;
use crate::support::load::Load;
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::{attempt, eventually, image};

const AGENT: usize = 3;

fn start_agent(servers: &Servers) -> Sampan {
    let options = [
        format!("--server={}", servers.url(0)),
        format!("--token={}", servers.token(0, "node-token")),
        "--node-name=agent".to_owned(),
        format!("--node-ip={}", servers.machines[AGENT].address),
        ANY_DISK.to_owned(),
    ];
    Sampan::start(
        "agent",
        &servers.directory(AGENT),
        Some(&servers.machines[AGENT]),
        &options,
    )
}

fn wait_for_endpoints(servers: &Servers, live: &[usize]) {
    let addresses: Vec<&str> = live
        .iter()
        .map(|server| servers.machines[*server].address.as_str())
        .collect();
    let get = "get endpointslice kubernetes -o jsonpath={.endpoints[*].addresses[0]}";
    servers.wait_for(live[0], get, &addresses.join(" "));
}

/// The agent and the nodes of the other servers connect to a server, and its own node does not.
fn wait_for_tunnels(servers: &Servers, server: usize) {
    let mut expected = vec!["agent", "s0", "s1", "s2"];
    expected.remove(server + 1);
    eventually("the other nodes have tunnels", || {
        let text = servers.try_kubectl(server, "get --raw /sampan/v1/tunnels")?;
        let list: serde_json::Value = serde_json::from_str(&text).unwrap();
        let nodes = list["nodes"].as_object().unwrap().keys();
        nodes.eq(&expected).then_some(()).ok_or(text)
    });
    for node in expected {
        let health = format!("get --raw /api/v1/nodes/{node}/proxy/healthz");
        servers.wait_for(server, &health, "ok");
    }
}

#[test]
fn a_deployment_keeps_answering_while_each_server_dies() {
    let mut servers = Servers::with_default_timers("haover", &[]);
    image::write(
        &servers.directory(AGENT).join("d/agent/images/web.tar"),
        &[IMAGE],
    );
    servers.form();
    let mut agent = start_agent(&servers);
    let roles =
        "get nodes -l node-role.kubernetes.io/control-plane -o jsonpath={.items[*].metadata.name}";
    servers.wait_for(0, roles, "s0 s1 s2");
    // On the agent, so that every new replica shows that it still follows the cluster.
    servers.process(1).apply(&format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: web}}, spec: {{replicas: 1, selector: {{matchLabels: {{app: web}}}}, \
         template: {{metadata: {{labels: {{app: web}}}}, spec: {{nodeSelector: {{kubernetes.io/hostname: agent}}, \
         containers: [{{name: web, image: '{IMAGE}', readinessProbe: {{tcpSocket: {{port: 8080}}, periodSeconds: 1, timeoutSeconds: 30}}}}]}}}}}}}}"
    ));
    servers.kubectl(2, "expose deployment web --port=80 --target-port=8080");
    let address = servers.kubectl(0, "get service web -o jsonpath={.spec.clusterIP}");
    // From a server's machine, whose rules must outlive its process.
    for machine in [0, AGENT] {
        eventually("the Service answers", || {
            attempt(
                servers.machines[machine]
                    .command("curl")
                    .args(["-fsS", "-m2", &address]),
            )
        });
    }
    let target = format!("{address}:80").parse().unwrap();
    let loads =
        [0, AGENT].map(|machine| Load::start(&servers.machines[machine].path(), target, 10, 1));
    wait_for_endpoints(&servers, &[0, 1, 2]);

    for victim in 0..3 {
        let live: Vec<usize> = (0..3).filter(|server| *server != victim).collect();
        servers.process_mut(victim).kill();
        if victim == 0 {
            // The only server that it was ever given is dead.
            agent.terminate();
            agent = start_agent(&servers);
        }
        let replicas = (victim + 2).to_string();
        servers.kubectl(
            live[0],
            &format!("scale deployment web --replicas={replicas}"),
        );
        servers.wait_for(
            live[1],
            "get deployment web -o jsonpath={.status.readyReplicas}",
            &replicas,
        );
        wait_for_endpoints(&servers, &live);
        eventually("the Leases name the leader", || {
            let get = "-n kube-system get lease kube-scheduler kube-controller-manager -o jsonpath={.items[*].spec.holderIdentity}";
            let (holders, leader) = (
                servers.try_kubectl(live[0], get)?,
                format!("s{}_", servers.leader(live[0])),
            );
            holders
                .split(' ')
                .all(|holder| holder.starts_with(&leader))
                .then_some(())
                .ok_or(holders)
        });
        servers.start(victim, &[]);
        servers.wait_healthy();
        wait_for_endpoints(&servers, &[0, 1, 2]);
        wait_for_tunnels(&servers, victim);
    }

    servers.process_mut(1).kill();
    servers.process_mut(2).kill();
    eventually("requests get a clear 503", || {
        let error = servers
            .try_kubectl(0, "get --raw /api/v1/pods")
            .err()
            .unwrap_or_default();
        (error.contains("ServiceUnavailable") && error.contains("no quorum"))
            .then_some(())
            .ok_or(error)
    });
    eventually("the server is not ready", || {
        servers
            .try_kubectl(0, "get --raw /readyz")
            .err()
            .ok_or(String::new())
    });
    servers.try_kubectl(0, "get --raw /livez").unwrap();
    let status = attempt(&mut servers.sampan(0, "status")).unwrap_err();
    assert!(
        status.contains("no leader: 2 of the 3 voters must be up"),
        "{status}"
    );
    servers.start(2, &[]);
    servers.kubectl(0, "scale deployment web --replicas=5");
    servers.wait_for(
        2,
        "get deployment web -o jsonpath={.status.readyReplicas}",
        "5",
    );

    for load in loads {
        let (tally, _) = load.stop();
        println!(
            "{} requests to the Service, {} failed",
            tally.requests, tally.failed
        );
        assert!(tally.requests > 0 && tally.failed == 0, "{tally:?}");
    }
}
