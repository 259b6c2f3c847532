//! The Pod network between two nodes on different subnets, behind a router that admits only 6443/tcp and the overlay's port.

use crate::support::cluster::{IMAGE, wait_ready};
use crate::support::process::{ANY_DISK, Sampan};
use crate::support::router::{RoutedMachine, Router, Uplink};
use crate::support::{Scratch, attempt, eventually, image, run};

const OPEN_PORTS: &[&str] = &["6443/tcp", "8472/udp"];
const NAMES: [&str; 2] = ["a", "b"];
/// Of the file `large` that each Pod serves.
const LARGE_BYTES: &str = "1288895";

/// `a` is the server. Each node `N` has a Pod `web-N` behind a Service of that name.
struct Pair {
    nodes: Vec<Sampan>,
    server_options: Vec<String>,
    machines: [RoutedMachine; 2],
    router: Router,
    scratch: Scratch,
}

impl Pair {
    fn start(name: &str, options: &[&str], node_ips: fn(&RoutedMachine) -> String) -> Self {
        let mut router = Router::new(OPEN_PORTS);
        let machines = [(); 2].map(|()| router.attach(Uplink::ROUTED));
        let scratch = Scratch::new(name);
        let folders = NAMES.map(|name| scratch.path().join(name));
        let archives = folders
            .each_ref()
            .map(|folder| folder.join("d/agent/images/web.tar"));
        image::write(&archives[0], &[IMAGE]);
        std::fs::create_dir_all(archives[1].parent().unwrap()).unwrap();
        std::fs::copy(&archives[0], &archives[1]).unwrap();
        let [mut server_options, mut agent_options] = [0, 1].map(|node| {
            let ips = format!("--node-ip={}", node_ips(&machines[node]));
            vec![
                format!("--node-name={}", NAMES[node]),
                ips,
                ANY_DISK.to_owned(),
            ]
        });
        server_options.push(format!(
            "--write-kubeconfig={}",
            folders[0].join("kubeconfig").display()
        ));
        server_options.extend(options.iter().map(|option| (*option).to_owned()));
        let server = Sampan::start(
            "server",
            &folders[0],
            Some(&machines[0].namespace),
            &server_options,
        );
        wait_ready(&server, "a");
        let address = node_ips(&machines[0])
            .split(',')
            .next()
            .unwrap()
            .parse()
            .unwrap();
        agent_options.push(format!(
            "--server=https://{}",
            std::net::SocketAddr::new(address, 6443)
        ));
        agent_options.push(format!(
            "--token-file={}",
            server.data_dir.join("server/node-token").display()
        ));
        let agent = Sampan::start(
            "agent",
            &folders[1],
            Some(&machines[1].namespace),
            &agent_options,
        );
        wait_ready(&server, "b");
        let pair = Self {
            nodes: vec![server, agent],
            server_options,
            machines,
            router,
            scratch,
        };
        for node in NAMES {
            pair.mtu_of(node, None);
        }
        NAMES
            .into_iter()
            .for_each(|node| pair.run_pod(&format!("web-{node}"), node));
        pair
    }

    fn run_pod(&self, name: &str, node: &str) {
        self.nodes[0].apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, labels: {{pod: {name}}}}}, spec: {{nodeName: {node}, \
             terminationGracePeriodSeconds: 1, containers: [{{name: main, image: '{IMAGE}', readinessProbe: {{httpGet: {{port: 8080}}, \
             periodSeconds: 1}}, command: [sh, -c, 'hostname >/www/index.html; seq 200000 >/www/large; exec httpd -f -h /www -p 8080']}}]}}}}
---
{{apiVersion: v1, kind: Service, metadata: {{name: {name}}}, spec: {{type: NodePort, ipFamilyPolicy: PreferDualStack, \
             selector: {{pod: {name}}}, ports: [{{port: 80, targetPort: 8080}}]}}}}"
        ));
        self.kubectl(&format!(
            "wait --for=condition=Ready pod/{name} --timeout=180s"
        ));
    }

    fn kubectl(&self, arguments: &str) -> String {
        run(&mut self.nodes[0].kubectl(arguments))
    }

    fn in_pod(&self, pod: &str, line: &str) -> Result<String, String> {
        attempt(&mut self.nodes[0].kubectl_args(&["exec", pod, "--", "sh", "-c", line]))
    }

    /// The addresses of a Pod or a Service, as in URLs.
    fn hosts(&self, object: &str) -> Vec<String> {
        let all = self.kubectl(&format!(
            "get {object} -o jsonpath={{.status.podIPs[*].ip}}{{.spec.clusterIPs[*]}}"
        ));
        let host = |ip: &str| {
            if ip.contains(':') {
                format!("[{ip}]")
            } else {
                ip.to_owned()
            }
        };
        all.split_whitespace().map(host).collect()
    }

    fn downloads(&self, pod: &str, host: &str) {
        eventually(&format!("{pod} downloads from {host}"), || {
            let bytes =
                self.in_pod(pod, &format!("curl -sSg -m 10 http://{host}/large | wc -c"))?;
            (bytes.trim() == LARGE_BYTES).then_some(()).ok_or(bytes)
        });
    }

    fn transfers_both_ways(&self, families: usize) {
        for (from, to) in [("web-a", "web-b"), ("web-b", "web-a")] {
            let hosts = self.hosts(&format!("pod/{to}"));
            assert_eq!(hosts.len(), families, "{hosts:?}");
            hosts
                .iter()
                .for_each(|host| self.downloads(from, &format!("{host}:8080")));
        }
    }

    fn services_work(&self) {
        for host in self
            .hosts("service/web-a")
            .iter()
            .chain([&"web-a".to_owned()])
        {
            self.downloads("web-b", host);
        }
        // A Pod of the agent reaches the API server, which is outside the overlay.
        let api = "curl -sSk -m 5 https://kubernetes.default/livez";
        eventually("a Pod reaches the API", || self.in_pod("web-b", api));
    }

    /// Waits for the MTU of a node's VXLAN link, or for the link.
    fn mtu_of(&self, node: &str, mtu: Option<u32>) {
        let expected = format!("mtu {}", mtu.map_or(String::new(), |mtu| format!("{mtu} ")));
        eventually(&format!("the overlay of {node} has {expected}"), || {
            let links = self.shell(usize::from(node == "b"), "ip -o link show type vxlan")?;
            links.contains(&expected).then_some(()).ok_or(links)
        });
    }

    fn shell(&self, node: usize, line: &str) -> Result<String, String> {
        attempt(&mut self.nodes[node].shell(line))
    }

    fn set_router_mtu(&self, node: usize, mtu: u32) {
        let line = format!("link set port{} mtu {mtu}", node + 1);
        run(self.router.namespace.command("ip").args(line.split(' ')));
    }

    fn check_says(&self, text: &str) {
        let check = format!(
            "{} check --data-dir {}",
            env!("CARGO_BIN_EXE_sampan"),
            self.nodes[0].data_dir.display()
        );
        eventually(&format!("sampan check says {text:?}"), || {
            let (Ok(said) | Err(said)) = self.shell(0, &check);
            said.contains(text).then_some(()).ok_or(said)
        });
    }

    fn restart_server_with(&mut self, option: &str) {
        self.nodes[0].terminate();
        self.server_options.push(option.to_owned());
        let (folder, machine) = (self.scratch.path().join("a"), &self.machines[0].namespace);
        self.nodes[0] = Sampan::start("server", &folder, Some(machine), &self.server_options);
        wait_ready(&self.nodes[0], "a");
    }
}

#[test]
fn dual_stack_pods_reach_each_other_over_vxlan() {
    let ranges = [
        "--cluster-cidr=10.42.0.0/16,fd42::/56",
        "--service-cidr=10.43.0.0/16,fd43::/112",
    ];
    let mut pair = Pair::start("overlay", &ranges, |m| {
        format!("{},{}", m.namespace.address, m.address6)
    });
    pair.transfers_both_ways(2);
    pair.services_work();
    let port = pair.kubectl("get service web-b -o jsonpath={.spec.ports[0].nodePort}");
    for host in [
        pair.machines[0].namespace.address.clone(),
        format!("[{}]", pair.machines[0].address6),
    ] {
        let mut curl = pair.router.namespace.command("curl");
        curl.args([
            "-sSg",
            "--noproxy",
            "*",
            "-m",
            "10",
            &format!("http://{host}:{port}/large"),
        ]);
        assert_eq!(
            eventually("the NodePort answers", || attempt(&mut curl))
                .len()
                .to_string(),
            LARGE_BYTES
        );
    }
    pods_never_pass_for_the_lan(&pair);
    the_mtu_follows_the_path(&pair);
    check_names_port_and_mtu(&pair);
    policies_hold_across_nodes(&mut pair);
    external_addresses_carry_the_overlay(&mut pair);
    the_flannel_interface_carries_pod_traffic(&mut pair);
}

/// A Pod that is masqueraded as its node would pass an allow-list of the nodes' networks.
fn pods_never_pass_for_the_lan(pair: &Pair) {
    pair.router.allow_only(&[OPEN_PORTS, &["80/tcp"]].concat());
    let (a, b) = (&pair.machines[0], &pair.machines[1]);
    let lan = format!("{}/24,{}/64", a.namespace.address, a.address6);
    let list = format!("--annotation=ingress.sampan.io/allowlist-source-range={lan}");
    pair.kubectl(&format!(
        "create ingress lan --rule=lan.test/*=web-b:80 {list}"
    ));
    for host in [b.namespace.address.clone(), format!("[{}]", b.address6)] {
        let curl = format!(
            "curl -sg --noproxy '*' -o /dev/null -m 5 -w '%{{http_code}}' -H 'Host: lan.test' http://{host}/"
        );
        let has = |expected: &str, code: String| (code == expected).then_some(()).ok_or(code);
        eventually("the node passes", || has("200", pair.shell(0, &curl)?));
        eventually("its Pod does not", || {
            has("403", pair.in_pod("web-a", &curl)?)
        });
    }
    pair.kubectl("delete ingress lan");
    pair.router.allow_only(OPEN_PORTS);
}

/// The Pods keep the MTU that they began with, so they depend on their node's ICMP errors.
fn the_mtu_follows_the_path(pair: &Pair) {
    for (mtus, expected) in [
        ([9000, 9000], 8950),
        ([9000, 1400], 1350),
        ([1500, 1500], 1450),
    ] {
        for (node, mtu) in mtus.into_iter().enumerate() {
            pair.set_router_mtu(node, mtu);
            pair.shell(node, &format!("ip link set eth0 mtu {mtu}"))
                .unwrap();
        }
        NAMES
            .into_iter()
            .for_each(|node| pair.mtu_of(node, Some(expected)));
        pair.check_says("ok: other nodes");
        pair.transfers_both_ways(2);
        if expected == 8950 {
            pair.run_pod("jumbo", "b");
            assert_eq!(
                pair.in_pod("jumbo", "cat /sys/class/net/eth0/mtu")
                    .unwrap()
                    .trim(),
                "8950"
            );
        }
    }
}

fn check_names_port_and_mtu(pair: &Pair) {
    pair.router.allow_only(&["6443/tcp"]);
    pair.check_says("port 8472/udp is blocked");
    pair.router.allow_only(OPEN_PORTS);
    // A hop that drops large packets without an ICMP error.
    let rule = "insert rule inet firewall forward udp dport 8472 meta length > 1400 drop";
    run(pair.router.namespace.command("nft").arg(rule));
    pair.check_says("packets of 1350 bytes pass, but the MTU is 1450");
    pair.router.allow_only(OPEN_PORTS);
}

fn policies_hold_across_nodes(pair: &mut Pair) {
    let policy = |spec: &str| {
        pair.nodes[0].apply(&format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: p}}, \
             spec: {{podSelector: {{}}, policyTypes: [Ingress, Egress], {spec}}}}}"
        ));
    };
    let system = |label: &str| {
        format!(
            "{{namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: kube-system}}}}, podSelector: {{matchLabels: {{{label}}}}}}}"
        )
    };
    pair.kubectl("create ingress web --rule=/*=web-b:80");
    let ingress_answers = |status: &[&str]| {
        for node in [0, 1] {
            eventually(
                &format!("the ingress of node {node} answers {status:?}"),
                || {
                    let curl = "curl -s --noproxy '*' -o /dev/null -m 2 -w '%{http_code}' http://127.0.0.1/ || true";
                    let code = pair.shell(node, curl)?;
                    status.contains(&&*code).then_some(()).ok_or(code)
                },
            );
        }
    };
    let web_b = format!("{}:8080", pair.hosts("pod/web-b")[0]);
    let is_denied = |pod: &str, line: &str| {
        eventually(&format!("{pod} is denied {line}"), || {
            pair.in_pod(pod, line).map_or(Ok(()), Err)
        });
    };
    policy("");
    is_denied("web-a", &format!("curl -sS -m 1 http://{web_b}/"));
    is_denied(
        "web-b",
        "timeout 2 nslookup web-a.default.svc.cluster.local",
    );
    ingress_answers(&["000"]);
    // The kubelet's probes still pass.
    pair.run_pod("isolated", "b");
    let metrics = pair.kubectl("get --raw /api/v1/nodes/b/proxy/metrics");
    let counter =
        r#"sampan_network_policy_drops_total{namespace="default",pod="web-b",direction="egress"} "#;
    let drops = metrics.lines().find_map(|line| line.strip_prefix(counter));
    assert!(drops.is_some_and(|count| count != "0"), "{metrics}");

    policy(&format!(
        "ingress: [{{from: [{{podSelector: {{matchLabels: {{pod: web-a}}}}}}, {}]}}], \
         egress: [{{to: [{{podSelector: {{}}}}]}}, {{to: [{}], ports: [{{port: 53, protocol: UDP}}]}}]",
        system("app.kubernetes.io/name: sampan-ingress"),
        system("k8s-app: kube-dns"),
    ));
    pair.downloads("web-a", "web-b");
    ingress_answers(&["200"]);
    is_denied("web-b", "curl -sS -m 1 http://web-a/");

    pair.restart_server_with("--disable-network-policy");
    pair.downloads("web-b", "web-a");
    for node in [0, 1] {
        eventually("the rules are gone", || {
            let tables = pair.shell(node, "nft list tables")?;
            (!tables.contains("sampan-policy"))
                .then_some(())
                .ok_or(tables)
        });
    }
}

/// The router maps 203.0.113.2 to the agent, and no longer lets VXLAN reach the agent's own address.
fn external_addresses_carry_the_overlay(pair: &mut Pair) {
    let agent = pair.machines[1].namespace.address.clone();
    run(pair.router.namespace.command("nft").arg(format!(
        "table ip outside {{
            chain raw {{ type filter hook prerouting priority raw; ip daddr {agent} udp dport 8472 drop; }}
            chain in {{ type nat hook prerouting priority dstnat; ip daddr 203.0.113.2 dnat to {agent}; }}
            chain out {{ type nat hook postrouting priority srcnat; ip saddr {agent} udp dport 8472 snat to 203.0.113.2; }}
        }}"
    )));
    pair.check_says("port 8472/udp is blocked");
    pair.nodes[1].terminate();
    let options = [
        "--node-name=b".to_owned(),
        ANY_DISK.to_owned(),
        "--node-external-ip=203.0.113.2".to_owned(),
        "--flannel-iface=eth0".to_owned(),
        format!(
            "--server=https://{}:6443",
            pair.machines[0].namespace.address
        ),
    ];
    let (folder, machine) = (pair.scratch.path().join("b"), &pair.machines[1].namespace);
    pair.nodes[1] = Sampan::start("agent", &folder, Some(machine), &options);
    pair.restart_server_with("--flannel-external-ip");
    pair.transfers_both_ways(2);
}

/// The machines get a cable between them, and keep their node IPs.
fn the_flannel_interface_carries_pod_traffic(pair: &mut Pair) {
    let on = |node: usize, line: &str| {
        run(pair.machines[node]
            .namespace
            .command("sh")
            .args(["-ec", line]));
    };
    let peer = pair.machines[1].namespace.path();
    on(
        0,
        &format!("ip link add eth1 type veth peer name eth1 netns {peer}"),
    );
    for (node, host) in [(0, 1), (1, 2)] {
        on(
            node,
            &format!(
                "ip addr add 172.30.0.{host}/24 dev eth1; ip addr add fd30::{host}/64 dev eth1 nodad; ip link set eth1 up"
            ),
        );
    }

    pair.nodes[1].terminate();
    let machine = &pair.machines[1];
    let options = [
        "--node-name=b".to_owned(),
        ANY_DISK.to_owned(),
        format!(
            "--node-ip={},{}",
            machine.namespace.address, machine.address6
        ),
        "--flannel-iface=eth1".to_owned(),
        format!(
            "--server=https://{}:6443",
            pair.machines[0].namespace.address
        ),
    ];
    let folder = pair.scratch.path().join("b");
    pair.nodes[1] = Sampan::start("agent", &folder, Some(&machine.namespace), &options);
    pair.restart_server_with("--flannel-iface=eth1");
    let route_from_b = |pair: &Pair, link: &str| {
        eventually(&format!("b reaches the Pods of a through {link}"), || {
            let route = pair.shell(1, "ip route show 10.42.0.0/24")?;
            route.contains(link).then_some(()).ok_or(route)
        });
    };
    route_from_b(pair, "via 172.30.0.1 dev eth1");
    pair.transfers_both_ways(2);
    pair.services_work();

    // As in a cluster that an earlier release has created.
    pair.restart_server_with("--flannel-iface-routing=false");
    route_from_b(pair, "sampan-vx4");
    eventually("a Warning names the way to switch", || {
        let events = pair.nodes[0]
            .get("/api/v1/events?fieldSelector=reason=OptionIgnored,involvedObject.name=b")?;
        events
            .contains("--flannel-iface-routing")
            .then_some(())
            .ok_or(events)
    });
}

#[test]
fn ipv6_only_pods_reach_each_other_over_vxlan() {
    let ranges = ["--cluster-cidr=fd42::/56", "--service-cidr=fd43::/112"];
    let pair = Pair::start("overlay6", &ranges, |machine| machine.address6.clone());
    pair.mtu_of("a", Some(1430));
    pair.transfers_both_ways(1);
    pair.services_work();
    pair.check_says("ok: other nodes");
}
