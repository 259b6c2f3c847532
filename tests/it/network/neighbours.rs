//! A node on a machine that is not all its own: a resolver that holds port 53, a containerd that does not start, programs
//! that change its network.

use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::node::kubelet::{IMAGE, Node};
use crate::support::load::enter;
use crate::support::{Scratch, attempt, eventually, image, netns, output, run};

/// As Pi-hole or dnsmasq do: port 53 of every address.
fn hold_dns_port(namespace: &str) -> (UdpSocket, TcpListener) {
    let namespace = namespace.to_owned();
    let hold = move || {
        enter(Path::new(&namespace));
        let datagrams = UdpSocket::bind("0.0.0.0:53").unwrap();
        (datagrams, TcpListener::bind("0.0.0.0:53").unwrap())
    };
    std::thread::spawn(hold).join().unwrap()
}

#[test]
fn a_node_comes_up_beside_what_is_there() {
    let scratch = Scratch::new("beside");
    let [itself, outside] = netns::pair();
    let _resolver = hold_dns_port(&itself.path());
    image::write(&scratch.path().join("d/agent/images/node.tar"), &[IMAGE]);
    // Found before the one of the machine.
    let broken = scratch.path().join("d/agent/bin/containerd");
    std::fs::create_dir_all(broken.parent().unwrap()).unwrap();
    std::fs::write(&broken, "#!/bin/sh\necho broken metadata >&2; exit 3\n").unwrap();
    std::fs::set_permissions(&broken, PermissionsExt::from_mode(0o755)).unwrap();

    let server = Node::launch(&scratch, &itself, &[]);
    let reason = eventually("the API says what is wrong", || {
        let parts = attempt(&mut server.kubectl("get --raw /readyz?verbose"))?;
        let line = parts
            .lines()
            .find(|line| line.contains("part/containerd failed"));
        line.map(str::to_owned).ok_or(parts)
    });
    assert!(reason.contains("exit status: 3"), "{reason}");
    run(&mut server.kubectl("create configmap meanwhile"));
    std::fs::remove_file(&broken).unwrap();
    let mut node = Node {
        server,
        itself,
        outside,
        scratch,
    };
    node.wait_ready();
    assert!(node.server.is_running(), "the server has ended");

    run(&mut node.server.kubectl(&format!(
        "run asker --image={IMAGE} --restart=Never --command -- sleep 100000"
    )));
    run(&mut node
        .server
        .kubectl("wait --for=condition=Ready pod/asker --timeout=180s"));
    let answer = eventually("names are known", || {
        attempt(
            &mut node
                .server
                .kubectl("exec asker -- nslookup kubernetes.default.svc.cluster.local"),
        )
    });
    assert!(answer.contains("10.43.0.1"), "{answer}");
    println!(
        "neighbours: the API went on while containerd did not start ({}), the node was Ready once it did; \
         names answered beside a resolver that holds port 53",
        reason.trim()
    );
}

/// What somebody takes from the node, and the Service is dead.
const TAKEN: &[(&str, &str)] = &[
    ("ip", "link del sampan0"),
    ("ip", "addr flush dev sampan0"),
    ("ip", "route flush proto 83"),
    ("nft", "delete table ip sampan-proxy"),
    ("nft", "flush table ip sampan-proxy"),
    ("nft", "flush chain ip sampan-proxy services"),
    ("nft", "flush map ip sampan-proxy service-ips"),
    ("nft", "flush table ip sampan-network"),
];

#[test]
fn what_others_take_from_the_network_comes_back() {
    let node = Node::start("taken", &[]);
    run(&mut node.server.kubectl(&format!("run web --image={IMAGE}")));
    run(&mut node
        .server
        .kubectl("wait --for=condition=Ready pod/web --timeout=180s"));
    run(&mut node
        .server
        .kubectl("expose pod web --port=80 --target-port=8080"));
    let address = run(&mut node
        .server
        .kubectl("get service web -o jsonpath={.spec.clusterIP}"));
    let whole = || {
        let mut curl = node.itself.command("curl");
        attempt(curl.args(["-sS", "-m", "1", &format!("http://{address}/")]))?;
        let mut nft = node.itself.command("nft");
        let rules = attempt(nft.args(["list", "table", "ip", "sampan-network"]))?;
        rules.contains("masquerade").then_some(()).ok_or(rules)
    };
    eventually("the Service answers", whole);
    let mut longest = Duration::ZERO;
    for (program, line) in TAKEN {
        run(node.itself.command(program).args(line.split(' ')));
        let started = Instant::now();
        eventually(&format!("the network is whole after {line}"), whole);
        longest = longest.max(started.elapsed());
    }
    let second = second_node(&node);
    whole().unwrap();
    println!(
        "neighbours: {} ways to take links, addresses, routes and rules away, the Service answered again within {:.1} s; \
         a second node on the machine ended before it changed anything ({second})",
        TAKEN.len(),
        longest.as_secs_f64()
    );
}

/// Started by mistake, with ranges of its own; returns what it says.
fn second_node(node: &Node) -> String {
    let links = || run(node.itself.command("ip").args(["-o", "address"]));
    let before = links();
    let folder = node.scratch.path().join("second");
    let mut second = node.itself.command("timeout");
    second.args(["60", env!("CARGO_BIN_EXE_sampan"), "server"]);
    second.args(["--https-listen-port=7443", "--cluster-cidr=10.50.0.0/16"]);
    second.args(["--service-cidr=10.51.0.0/16", "--node-name=second"]);
    second.arg(format!("--node-ip={}", node.itself.address));
    second.arg(format!("--data-dir={}", folder.display()));
    second.arg(format!(
        "--write-kubeconfig={}",
        folder.join("kubeconfig").display()
    ));
    let ended = output(&mut second);
    let told = String::from_utf8_lossy(&ended.stderr).into_owned();
    assert_eq!(ended.status.code(), Some(1), "{told}");
    assert_eq!(links(), before);
    let line = told.lines().find(|line| line.contains("another sampan"));
    line.unwrap_or_else(|| panic!("{told}")).trim().to_owned()
}
