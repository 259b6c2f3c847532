//! Both ends on loopback, with echo servers as kubelets and Pods.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use k8s_openapi::api::core::v1::Pod;
use sampan_client::Informers;
use sampan_client::testing::FakeServer;
use sampan_net::{BoxedIo, CertificateChecker, Server, ServerIdentity};
use sampan_pki::{Authority, Identity, LeafSpec};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::*;

const HOST: &str = "127.0.0.1";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends `greeting`, then echoes.
async fn echo(greeting: u8) -> u16 {
    let listener = TcpListener::bind((HOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                stream.write_u8(greeting).await?;
                let (mut from, mut to) = stream.split();
                tokio::io::copy(&mut from, &mut to).await
            });
        }
    });
    port
}

struct Fixture {
    ca: Authority,
    tunnels: Tunnels,
    port: u16,
    api: FakeServer,
}

struct Node {
    links: watch::Receiver<BTreeMap<String, LinkState>>,
    task: JoinHandle<()>,
}

impl Node {
    async fn until(&mut self, holds: impl Fn(Vec<String>) -> bool) {
        let texts = |all: &BTreeMap<_, LinkState>| all.values().map(|l| l.to_string()).collect();
        let reached = self.links.wait_for(|all| holds(texts(all)));
        drop(timeout(TIMEOUT, reached).await.unwrap().unwrap());
    }
}

impl Fixture {
    async fn start() -> Self {
        let now = SystemTime::now();
        let ca = Authority::create("ca", now).unwrap();
        let spec = LeafSpec::server("s", vec!["localhost".into()], vec![HOST.parse().unwrap()]);
        let identity = ServerIdentity::new(&ca.issue(&spec, now).unwrap()).unwrap();
        let tls = sampan_net::tls::server_config(identity, &[b"h2"]).unwrap();
        let checker = CertificateChecker::new(ca.certificate_pem()).unwrap();
        let tunnels = Tunnels::new(checker, Shutdown::new());
        let mut server = Server::new(Arc::new(axum::Router::new()), Some(tls));
        tunnels.serve(&mut server);
        let listener = TcpListener::bind((HOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(server.serve(listener, Shutdown::new()));
        Self {
            ca,
            tunnels,
            port,
            api: FakeServer::new(),
        }
    }

    /// A node whose kubelet greets with the node's name.
    async fn node(&self, name: char, hosts: &[&str]) -> Node {
        let identity = issue(&self.ca, &format!("system:node:{name}"), "system:nodes");
        let node = self.agent(name, identity, hosts).await;
        self.until(|list| list.nodes.contains_key(&name.to_string()))
            .await;
        node
    }

    async fn agent(&self, name: char, identity: Identity, hosts: &[&str]) -> Node {
        let informers = Informers::new(self.api.client(), Shutdown::new());
        let (ips, kubelet) = ([HOST.parse().unwrap()], echo(name as u8).await);
        let targets = LocalTargets::new(&name.to_string(), &ips, kubelet, informers);
        let agent = Agent {
            server_ca: sampan_net::Trust::Authorities(self.ca.certificate_pem().to_owned()),
            identity: Box::new(move || Ok(identity.clone())),
            own_server: None,
            targets: Arc::new(targets),
            link: sampan_api::link::Link::Lan,
            links: watch::Sender::default(),
        };
        let urls = hosts.iter().map(|h| format!("https://{h}:{}", self.port));
        let (_, servers) = watch::channel(urls.collect::<BTreeSet<_>>());
        Node {
            links: agent.links.subscribe(),
            task: tokio::spawn(async move { match agent.run(servers).await {} }),
        }
    }

    async fn until(&self, holds: impl Fn(TunnelList) -> bool) {
        let reached = async {
            while !holds(self.tunnels.list()) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TIMEOUT, reached).await.unwrap();
    }

    /// Who greets, and the stream.
    async fn kubelet(&self, node: &str, direct_port: u16) -> (char, BoxedIo) {
        let dialer = self.tunnels.kubelet_dialer(node);
        let mut stream = dialer.dial(HOST, direct_port).await.unwrap();
        (stream.read_u8().await.unwrap().into(), stream)
    }
}

fn issue(ca: &Authority, user: &str, group: &str) -> Identity {
    let spec = LeafSpec::client(user, &[group]);
    ca.issue(&spec, SystemTime::now()).unwrap()
}

fn pod(spec: Value, status: Value) -> Pod {
    let metadata = json!({"name": "p", "namespace": "n"});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
}

#[tokio::test]
async fn nodes_with_one_address_are_told_apart_and_others_are_dialed_directly() {
    let fixture = Fixture::start().await;
    let direct = echo(b'-').await;
    let a = fixture.node('a', &[HOST]).await;
    let _b = fixture.node('b', &[HOST]).await;
    for (node, reached) in [("a", 'a'), ("b", 'b'), ("c", '-'), ("", '-')] {
        assert_eq!(fixture.kubelet(node, direct).await.0, reached);
    }
    a.task.abort();
    fixture.until(|list| list.nodes.keys().eq(["b"])).await;
    assert_eq!(fixture.kubelet("a", direct).await.0, '-');
}

#[tokio::test]
async fn a_node_whose_process_has_ended_is_not_lost() {
    let fixture = Fixture::start().await;
    let node = fixture.node('a', &[HOST]).await;
    let mut silences = fixture.tunnels.silences();
    drop(silences.wait_for(|all| all.contains_key("a")).await);
    node.task.abort();
    let lost = silences.wait_for(|all| all.values().any(|silence| silence.is_lost));
    assert!(timeout(Duration::from_secs(9), lost).await.is_err());
}

#[tokio::test]
async fn a_kubelet_is_verified_by_its_nodes_name() {
    let tunnels = Fixture::start().await.tunnels;
    assert_eq!(tunnels.kubelet_dialer("pi-1").server_name(), Some("pi-1"));
    for node in ["1", "192.0.2.1"] {
        assert_eq!(tunnels.kubelet_dialer(node).server_name(), None);
    }
    assert_eq!(tunnels.pod_dialer("pi-1").server_name(), None);
}

#[tokio::test]
async fn only_a_nodes_certificate_opens_a_tunnel() {
    let fixture = Fixture::start().await;
    let other = Authority::create("ca", SystemTime::now()).unwrap();
    for identity in [
        issue(&other, "system:node:a", "system:nodes"),
        issue(&fixture.ca, "system:node:a", "dev"),
        issue(&fixture.ca, "system:node:", "system:nodes"),
        issue(&fixture.ca, "admin", "system:masters"),
    ] {
        let mut node = fixture.agent('a', identity, &[HOST]).await;
        let refused = "not connected: the server does not accept this node's certificate; if the node was revoked, install it again with a new token";
        node.until(|links| links == [refused]).await;
    }
    assert!(fixture.tunnels.list().nodes.is_empty());
}

#[tokio::test]
async fn two_urls_of_one_server_share_a_tunnel() {
    let fixture = Fixture::start().await;
    let mut node = fixture.node('a', &[HOST, "localhost"]).await;
    node.until(|links| links == ["connected"; 2]).await;
    let links = node.links.borrow();
    let shared = links
        .values()
        .filter(|link| matches!(link, LinkState::Shared(_)));
    assert_eq!(shared.count(), 1);
}

#[tokio::test]
async fn a_new_tunnel_ends_the_streams_of_the_old_one() {
    let fixture = Fixture::start().await;
    let direct = echo(b'-').await;
    let _old = fixture.node('a', &[HOST]).await;
    let (_, mut stream) = fixture.kubelet("a", direct).await;
    let _new = fixture.node('a', &[HOST]).await;
    assert!(timeout(TIMEOUT, stream.read_u8()).await.unwrap().is_err());
}

#[tokio::test]
async fn a_stream_that_is_not_read_is_bounded_and_stalls_no_other() {
    let fixture = Fixture::start().await;
    let direct = echo(b'-').await;
    let _node = fixture.node('a', &[HOST]).await;
    let (_, mut stalled) = fixture.kubelet("a", direct).await;
    let (chunk, mut written) = (vec![7; 64 << 10], 0);
    while let Ok(result) = timeout(Duration::from_millis(500), stalled.write_all(&chunk)).await {
        result.unwrap();
        written += chunk.len();
        // The kernel's socket buffers count too.
        assert!(written < 128 << 20, "no backpressure");
    }
    let (_, stream) = fixture.kubelet("a", direct).await;
    let (mut from, mut to) = tokio::io::split(stream);
    let (sent, mut received) = ((0..=250).cycle().take(2 << 20).collect::<Vec<u8>>(), vec![]);
    let send = async {
        to.write_all(&sent).await?;
        to.shutdown().await
    };
    tokio::try_join!(send, from.read_to_end(&mut received)).unwrap();
    assert!(sent == received);
}

#[tokio::test]
async fn a_node_connects_only_to_its_own_pods() {
    let fixture = Fixture::start().await;
    let _node = fixture.node('a', &[HOST]).await;
    // Bound but not listening, so that both ways fail and the error shows which were tried.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = socket.local_addr().unwrap().port();
    let dialer = fixture.tunnels.pod_dialer("a");
    let error = || async { dialer.dial(HOST, port).await.err().unwrap().to_string() };
    assert!(error().await.contains("its tunnel leads only to"));
    let containers = json!([{"name": "c", "ports": [{"containerPort": port}]}]);
    let spec = json!({"nodeName": "a", "hostNetwork": true, "containers": containers});
    let client = fixture.api.client();
    let pod = pod(spec, json!({"phase": "Running"}));
    client.create(&pod).await.unwrap();
    let allowed = async {
        while !error()
            .await
            .starts_with("node a: the connection was refused")
        {}
    };
    timeout(TIMEOUT, allowed).await.unwrap();
}

#[test]
fn the_addresses_of_a_pod() {
    let node: [IpAddr; 1] = ["192.0.2.1".parse().unwrap()];
    let ports = json!([{"containerPort": 443}, {"containerPort": 53, "protocol": "UDP"}]);
    for (is_host, phase, ip, target, is_served) in [
        (false, "Running", "10.42.0.5", "10.42.0.5:1", true),
        (false, "Pending", "fd00::5", "[fd00::5]:1", true),
        (false, "Running", "10.42.0.5", "10.42.0.6:443", false),
        (false, "Succeeded", "10.42.0.5", "10.42.0.5:443", false),
        (false, "Running", "192.0.2.1", "192.0.2.1:443", false),
        (false, "Running", "127.0.0.1", "[::ffff:127.0.0.1]:1", false),
        (false, "Running", "169.254.0.1", "169.254.0.1:443", false),
        (true, "Running", "192.0.2.1", "192.0.2.1:443", true),
        (true, "Running", "192.0.2.1", "192.0.2.1:22", false),
        (true, "Running", "192.0.2.1", "192.0.2.1:53", false),
        (true, "Running", "192.0.2.9", "192.0.2.9:443", false),
        (true, "Failed", "192.0.2.1", "192.0.2.1:443", false),
    ] {
        let spec = json!({"hostNetwork": is_host, "containers": [{"name": "c", "ports": ports}]});
        let pod = pod(spec, json!({"phase": phase, "podIPs": [{"ip": ip}]}));
        let served = targets::serves(&pod, target.parse().unwrap(), &node);
        assert_eq!(served, is_served, "{is_host} {phase} {ip} {target}");
    }
}
