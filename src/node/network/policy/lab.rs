//! A dual-stack node that enforces the policies of a fake API server, and connections between real namespaces.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto};
use sampan_client::testing::FakeServer;
use sampan_client::{Client, Informers, ObjectKey, Patch, Resource};
use sampan_netlink::Namespace;
use sampan_netlink::route::{Address, Connection, Route};
use sampan_util::Shutdown;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::{Enforcer, Settings};
use crate::cni::protocol::Reply;
use crate::tests::lab::{Lab, Pod, over_socket};
use crate::{Health, Network};

/// Both are in the lab's outside namespace.
pub(super) const OUTSIDE: [&str; 2] = ["192.0.2.9", "fd00:2::9"];
pub(super) const REMOTE_POD: [&str; 2] = ["10.42.1.5", "fd42:0:0:1::5"];
pub(super) const CLUSTER_DNS: &str = "10.43.0.10";

pub(super) struct Cluster<'a> {
    pub(super) lab: &'a Lab,
    pub(super) server: FakeServer,
    pub(super) client: Client,
    pub(super) enforcer: Enforcer,
    enforcing: Option<(Shutdown, JoinHandle<()>)>,
}

/// Runs a test in the node's namespace.
pub(super) fn on_node(name: &str, test: impl AsyncFnOnce(Cluster<'_>) + Send) {
    let mut lab = Lab::bare(name);
    lab.settings.node_ips.push("fd00:2::1".parse().unwrap());
    lab.settings
        .cluster_cidrs
        .push("fd42::/48".parse().unwrap());
    let addresses = |namespace: &Namespace, networks: &[&str]| {
        let mut kernel = Connection::open_in(namespace).unwrap();
        let link = kernel.link("uplink").unwrap().index;
        for network in networks {
            let network = network.parse().unwrap();
            kernel.add_address(&Address { link, network }).unwrap();
        }
        kernel
    };
    addresses(&lab.node, &["fd00:2::1/64"]);
    let mut outside = addresses(
        &lab.outside,
        &["fd00:2::9/64", "10.42.1.5/32", "fd42:0:0:1::5/128"],
    );
    for (cidr, via) in [("10.42.0.0/24", "192.0.2.1"), ("fd42::/64", "fd00:2::1")] {
        let route = Route::to(cidr.parse().unwrap()).via(via.parse().unwrap());
        outside.replace_route(&route).unwrap();
    }
    let work = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().unwrap();
        runtime.block_on(async { test(Cluster::start(&lab).await).await });
    };
    lab.node.run(work).unwrap();
}

impl<'a> Cluster<'a> {
    async fn start(lab: &'a Lab) -> Self {
        let server = FakeServer::new();
        let mut cluster = Self {
            lab,
            client: server.client(),
            server,
            enforcer: Enforcer::default(),
            enforcing: None,
        };
        for (name, number, addresses) in [
            ("here", 0, ["192.0.2.1", "fd00:2::1"]),
            ("there", 1, OUTSIDE),
        ] {
            let cidrs = [
                format!("10.42.{number}.0/24"),
                format!("fd42:0:0:{number}::/64"),
            ];
            let addresses =
                addresses.map(|address| json!({"type": "InternalIP", "address": address}));
            let node = json!({"metadata": {"name": name}, "spec": {"podCIDRs": cidrs}, "status": {"addresses": addresses}});
            cluster.create::<core::Node>(node).await;
        }
        let policy = Some(cluster.enforcer.clone());
        let network = Network::open(lab.settings.clone(), &lab.journal, policy).unwrap();
        let (informers, health) = (
            Informers::new(cluster.client.clone(), Shutdown::new()),
            Health::default(),
        );
        let running = health.clone();
        tokio::spawn(async move {
            network
                .run(&informers, running, Shutdown::new())
                .await
                .unwrap()
        });
        health.ready().await;
        cluster.start_enforcing();
        cluster
    }

    pub(super) fn start_enforcing(&mut self) {
        let settings = Settings {
            node_name: "here".to_owned(),
            families: self.lab.settings.families(),
            cluster_dns: vec![CLUSTER_DNS.parse().unwrap()],
            is_metered: true,
        };
        let (enforcer, client, journal) = (
            self.enforcer.clone(),
            self.client.clone(),
            self.lab.journal.clone(),
        );
        let shutdown = Shutdown::new();
        let stop = shutdown.clone();
        let task = tokio::spawn(async move {
            let informers = Informers::new(client.clone(), stop.clone());
            enforcer
                .run(&settings, &client, &informers, &journal, &stop)
                .await
                .unwrap();
        });
        self.enforcing = Some((shutdown, task));
    }

    pub(super) async fn stop_enforcing(&mut self) {
        let (shutdown, task) = self.enforcing.take().unwrap();
        shutdown.trigger();
        task.await.unwrap();
    }

    pub(super) async fn create<K: Resource>(&self, object: Value) {
        let object: K = serde_json::from_value(object).unwrap();
        self.client.create(&object).await.unwrap();
    }

    pub(super) async fn create_namespace(&self, name: &str, labels: Value) {
        let namespace = json!({"metadata": {"name": name, "labels": labels}});
        self.create::<core::Namespace>(namespace).await;
    }

    /// Creates or replaces a policy; it need not be in force yet.
    pub(super) async fn put_policy(&self, namespace: &str, name: &str, spec: &Value) {
        let clear = json!({"spec": {"podSelector": null, "ingress": null, "egress": null}});
        for patch in [clear, json!({"spec": spec})].map(Patch::Merge) {
            let patched = self
                .client
                .patch::<NetworkPolicy>(Some(namespace), name, &patch);
            if patched.await.is_err() {
                let policy =
                    json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
                return self.create::<NetworkPolicy>(policy).await;
            }
        }
    }

    /// Returns once the policies of the Pod's namespace are in force.
    pub(super) async fn settle(&self, namespace: &str, pod: &str) {
        let admitted = self
            .enforcer
            .admit(ObjectKey::new(namespace, pod), String::new());
        admitted.await.unwrap();
    }

    /// Attaches a sandbox through the CNI socket, and returns its addresses.
    pub(super) async fn attach(&self, sandbox: &Pod, namespace: &str, name: &str) -> [IpAddr; 2] {
        let mut request = self.lab.request("ADD", sandbox, json!({}));
        request.args = format!("K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}");
        let reply = over_socket(self.lab.settings.paths.socket(), &request).await;
        let Reply::Result(result) = reply else {
            panic!("{reply:?}")
        };
        [0, 1].map(|family| {
            let network: ipnet::IpNet = result["ips"][family]["address"]
                .as_str()
                .unwrap()
                .parse()
                .unwrap();
            network.addr()
        })
    }
}

/// The sockets on which a namespace receives.
pub(super) struct Receiver {
    _tcp: Vec<TcpListener>,
    datagrams: Vec<UdpSocket>,
}

fn sctp_socket(is_ipv6: bool) -> UdpSocket {
    let family = if is_ipv6 {
        AddressFamily::INET6
    } else {
        AddressFamily::INET
    };
    let socket = rustix::net::socket_with(
        family,
        SocketType::RAW,
        SocketFlags::NONBLOCK,
        Some(ipproto::SCTP),
    );
    socket.unwrap().into()
}

impl Receiver {
    pub(super) fn open(namespace: &Namespace, ports: &[u16]) -> Self {
        let open = || {
            let any = |port: &u16| (Ipv6Addr::UNSPECIFIED, *port);
            let udp = ports.iter().map(|port| UdpSocket::bind(any(port)).unwrap());
            let datagrams: Vec<_> = udp.chain([false, true].map(sctp_socket)).collect();
            datagrams
                .iter()
                .for_each(|socket| socket.set_nonblocking(true).unwrap());
            let tcp: Vec<_> = ports
                .iter()
                .map(|port| TcpListener::bind(any(port)).unwrap())
                .collect();
            for listener in tcp.iter().map(|listener| listener.try_clone().unwrap()) {
                std::thread::spawn(move || listener.incoming().for_each(drop));
            }
            Self {
                _tcp: tcp,
                datagrams,
            }
        };
        namespace.run(open).unwrap()
    }

    fn drain(&self, arrived: &mut BTreeSet<u32>) {
        let mut packet = [0; 64];
        for socket in &self.datagrams {
            while let Ok(length) = socket.recv(&mut packet) {
                arrived.insert(u32::from_be_bytes(*packet[..length].last_chunk().unwrap()));
            }
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    pub(super) source: IpAddr,
    pub(super) destination: SocketAddr,
    /// `TCP`, `UDP` or `SCTP`.
    pub(super) protocol: &'static str,
    pub(super) is_allowed: bool,
}

/// Makes all attempts from a namespace at once, and returns those that did not end as expected. TCP must complete its
/// handshake; UDP and SCTP must arrive.
pub(super) fn surprises(
    from: &Namespace,
    attempts: &[Attempt],
    receivers: &[&Receiver],
) -> Vec<Attempt> {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    let send = |attempt: &Attempt| {
        let (id, is_ipv6) = (
            NEXT.fetch_add(1, Ordering::Relaxed),
            attempt.source.is_ipv6(),
        );
        // A port of its own, so that no attempt continues an earlier, allowed connection.
        let port = 11_000 + (id % 50_000) as u16;
        let source = SocketAddr::new(attempt.source, port);
        match attempt.protocol {
            "TCP" => {
                let family = if is_ipv6 {
                    AddressFamily::INET6
                } else {
                    AddressFamily::INET
                };
                let socket = rustix::net::socket_with(
                    family,
                    SocketType::STREAM,
                    SocketFlags::NONBLOCK,
                    None,
                )
                .unwrap();
                rustix::net::bind(&socket, &source).unwrap();
                let _in_progress = rustix::net::connect(&socket, &attempt.destination);
                return (id, Some(TcpStream::from(socket)));
            }
            // A drop in the output hook shows as an error.
            "UDP" => drop(
                UdpSocket::bind(source)
                    .unwrap()
                    .send_to(&id.to_be_bytes(), attempt.destination),
            ),
            _ => {
                let socket = sctp_socket(is_ipv6);
                rustix::net::bind(&socket, &SocketAddr::new(attempt.source, 0)).unwrap();
                let ports = [port, attempt.destination.port()]
                    .map(u16::to_be_bytes)
                    .concat();
                let packet = [&ports[..], &[0; 8], &id.to_be_bytes()].concat();
                socket
                    .send_to(&packet, (attempt.destination.ip(), 0))
                    .unwrap();
            }
        }
        (id, None)
    };
    let sent: Vec<_> = from.run(|| attempts.iter().map(send).collect()).unwrap();
    let (mut arrived, deadline) = (BTreeSet::new(), Instant::now() + Duration::from_secs(10));
    loop {
        // Packets cross veth pairs within the call that sends them; only neighbour discovery takes time.
        std::thread::sleep(Duration::from_millis(10));
        receivers
            .iter()
            .for_each(|receiver| receiver.drain(&mut arrived));
        let connected = sent
            .iter()
            .filter(|(_, stream)| stream.as_ref().is_some_and(|s| s.peer_addr().is_ok()));
        arrived.extend(connected.map(|(id, _)| *id));
        let unexpected = attempts
            .iter()
            .zip(&sent)
            .filter(|(one, (id, _))| one.is_allowed != arrived.contains(id));
        let unexpected: Vec<Attempt> = unexpected.map(|(attempt, _)| *attempt).collect();
        if unexpected.iter().all(|attempt| !attempt.is_allowed) || Instant::now() > deadline {
            return unexpected;
        }
    }
}
