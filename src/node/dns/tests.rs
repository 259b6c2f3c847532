//! The whole server on the loopback address, over a Kubernetes API in memory.

#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use hickory_proto::op::{Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use k8s_openapi::api::core::v1::{Namespace, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use sampan_client::testing::FakeServer;
use sampan_types::keys::DOCKER_NAMES;
use serde_json::json;
use tokio::net::{TcpStream, UdpSocket};

use super::*;
use crate::forward::{read_framed, write_framed};

const DOCKER_CLIENT: std::net::Ipv4Addr = std::net::Ipv4Addr::new(127, 0, 0, 9);

/// A resolver that gives each answer another address.
async fn resolver() -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.2:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 4096];
        for number in 1..=u8::MAX {
            let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
            let query = Message::from_vec(&buffer[..length]).unwrap();
            let mut reply = Message::response(query.metadata.id, OpCode::Query);
            reply.queries.clone_from(&query.queries);
            let name = query.queries[0].name.clone();
            let address = RData::A(A::new(192, 0, 2, number));
            reply.add_answer(Record::from_rdata(name, 60, address));
            socket
                .send_to(&reply.to_vec().unwrap(), from)
                .await
                .unwrap();
        }
    });
    address
}

/// An address for UDP and TCP that no other test gets. A port that the kernel has chosen for one transport may be in use for the
/// other, so this one is below those that it chooses from.
fn own_address() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(15_000);
    let is_free = |address: &SocketAddr| {
        std::net::UdpSocket::bind(address).is_ok() && std::net::TcpListener::bind(address).is_ok()
    };
    std::iter::repeat_with(|| NEXT_PORT.fetch_add(1, Ordering::Relaxed))
        .map(|port| SocketAddr::from(([127, 0, 0, 1], port)))
        .find(is_free)
        .unwrap()
}

struct World {
    server: FakeServer,
    address: SocketAddr,
    shutdown: Shutdown,
    running: Option<tokio::task::JoinHandle<Result<(), Error>>>,
}

impl World {
    async fn start() -> Self {
        let (server, shutdown) = (FakeServer::new(), Shutdown::new());
        let client = server.client();
        let node = json!({"metadata": {"name": "a"}, "spec": {"podCIDRs": ["127.0.0.0/24"]}});
        let node: Node = serde_json::from_value(node).unwrap();
        client.create(&node).await.unwrap();
        let namespace: Namespace =
            serde_json::from_value(json!({"metadata": {"name": "shop"}})).unwrap();
        client.create(&namespace).await.unwrap();
        let address = own_address();
        let settings = Settings {
            listen: vec![address],
            clients: None,
            domain: "cluster.local".to_owned(),
            upstreams: Upstreams::List(vec![resolver().await]),
            own_addresses: vec![],
            node_name: "a".to_owned(),
            local_nodes: LocalNodes::new("a"),
            docker_clients: None,
        };
        let informers = Informers::new(client.clone(), shutdown.clone());
        tokio::spawn(endpoints::run(client.clone(), Shutdown::new()));
        let running = tokio::spawn(run(
            informers,
            client.clone(),
            client,
            settings,
            shutdown.clone(),
        ));
        let mut world = Self {
            server,
            address,
            shutdown,
            running: Some(running),
        };
        world
            .until("published", |world| world.slice().is_some())
            .await;
        world
    }

    fn slice(&self) -> Option<EndpointSlice> {
        self.server.all::<EndpointSlice>().into_iter().next()
    }

    async fn until(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        for _ in 0..3000 {
            if condition(self) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("never: {what}");
    }

    fn query(name: &str, kind: RecordType) -> Vec<u8> {
        let mut message = Message::query();
        message.metadata.id = 77;
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        message.to_vec().unwrap()
    }

    async fn ask(&self, name: &str, kind: RecordType) -> Message {
        self.ask_from([127, 0, 0, 1].into(), name, kind).await
    }

    async fn ask_from(&self, client: std::net::Ipv4Addr, name: &str, kind: RecordType) -> Message {
        let socket = UdpSocket::bind((client, 0)).await.unwrap();
        socket
            .send_to(&Self::query(name, kind), self.address)
            .await
            .unwrap();
        let mut buffer = [0; 4096];
        let (length, _) =
            tokio::time::timeout(Duration::from_secs(5), socket.recv_from(&mut buffer))
                .await
                .unwrap()
                .unwrap();
        Message::from_vec(&buffer[..length]).unwrap()
    }

    async fn ask_on_stream(&self, name: &str) -> Message {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        write_framed(&mut stream, &Self::query(name, RecordType::A))
            .await
            .unwrap();
        Message::from_vec(&read_framed(&mut stream).await.unwrap()).unwrap()
    }
}

fn service(spec: serde_json::Value, name: &str) -> Service {
    serde_json::from_value(json!({"metadata": {"name": name, "namespace": "shop"}, "spec": spec}))
        .unwrap()
}

#[tokio::test]
async fn names_appear_with_their_services_over_both_transports() {
    let world = World::start().await;
    let name = "web.shop.svc.cluster.local.";
    let missing = world.ask(name, RecordType::A).await;
    assert_eq!(
        (missing.metadata.id, missing.metadata.response_code),
        (77, ResponseCode::NXDomain)
    );
    let client = world.server.client();
    let spec = json!({"clusterIP": "10.43.0.7", "ports": [{"port": 80}]});
    client.create(&service(spec, "web")).await.unwrap();
    let mut reply = world.ask(name, RecordType::A).await;
    while reply.answers.is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
        reply = world.ask(name, RecordType::A).await;
    }
    assert_eq!(reply.answers[0].data, RData::A(A::new(10, 43, 0, 7)));
    assert!(reply.metadata.authoritative);
    assert_eq!(world.ask_on_stream(name).await.answers, reply.answers);
    world.shutdown.trigger();
}

#[tokio::test]
async fn other_names_and_the_targets_of_aliases_come_from_the_resolver() {
    let world = World::start().await;
    let reply = world.ask("example.com.", RecordType::A).await;
    assert_eq!((reply.metadata.id, reply.answers.len()), (77, 1));
    let again = world.ask("example.com.", RecordType::A).await;
    let data = |reply: &Message| reply.answers[0].data.clone();
    assert_eq!(data(&again), data(&reply), "the resolver was asked once");
    let other = world.ask("example.net.", RecordType::A).await;
    assert_ne!(data(&other), data(&reply));
    let spec = json!({"type": "ExternalName", "externalName": "example.org"});
    world
        .server
        .client()
        .create(&service(spec, "away"))
        .await
        .unwrap();
    let mut reply = world
        .ask("away.shop.svc.cluster.local.", RecordType::A)
        .await;
    while reply.answers.is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
        reply = world
            .ask("away.shop.svc.cluster.local.", RecordType::A)
            .await;
    }
    let kinds: Vec<RecordType> = reply.answers.iter().map(Record::record_type).collect();
    assert_eq!(kinds, [RecordType::CNAME, RecordType::A]);
    world.shutdown.trigger();
}

#[tokio::test]
async fn the_config_map_takes_effect_at_once_and_so_does_its_deletion() {
    let world = World::start().await;
    let becomes = async |name: &str, last: u8| {
        let wanted = RData::A(A::new(192, 0, 2, last));
        let reached = async {
            while world.ask(name, RecordType::A).await.answers[0].data != wanted {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        // Less than the cache keeps a response.
        let reached = tokio::time::timeout(Duration::from_secs(25), reached).await;
        assert!(reached.is_ok(), "{name} is not {wanted}");
    };
    becomes("nas.test.", 1).await;
    becomes("a.lab.test.", 2).await;
    let data = json!({"hosts": "192.0.2.99 nas.test", "stubDomains": format!("lab.test {}", resolver().await)});
    let metadata = json!({"name": config::NAME, "namespace": "kube-system"});
    let map: ConfigMap =
        serde_json::from_value(json!({"metadata": metadata, "data": data})).unwrap();
    let client = world.server.client();
    client.create(&map).await.unwrap();
    becomes("nas.test.", 99).await;
    becomes("a.lab.test.", 1).await;
    becomes("example.com.", 3).await;
    let options = sampan_client::DeleteOptions::default();
    let deleted = client.delete::<ConfigMap>(Some("kube-system"), config::NAME, &options);
    deleted.await.unwrap();
    becomes("nas.test.", 4).await;
    world.shutdown.trigger();
}

#[tokio::test]
async fn the_leader_publishes_repairs_and_withdraws_the_endpoint() {
    let mut world = World::start().await;
    let slice = world.slice().unwrap();
    assert_eq!(slice.metadata.name.as_deref(), Some("kube-dns-a"));
    assert_eq!(
        slice.metadata.owner_references.as_ref().unwrap()[0].kind,
        "Node"
    );
    let endpoint = &slice.endpoints.as_ref().unwrap()[0];
    assert_eq!(endpoint.addresses, ["127.0.0.1"]);
    let hints = endpoint.hints.as_ref().unwrap();
    assert_eq!(hints.for_nodes.as_ref().unwrap()[0].name, "a");
    let uid = slice.metadata.uid.clone();
    let client = world.server.client();
    let options = sampan_client::DeleteOptions::default();
    client
        .delete::<EndpointSlice>(Some("kube-system"), "kube-dns-a", &options)
        .await
        .unwrap();
    world
        .until("made again", |world| {
            world.slice().is_some_and(|slice| slice.metadata.uid != uid)
        })
        .await;
    world.shutdown.trigger();
    world.running.take().unwrap().await.unwrap().unwrap();
    let is_withdrawn = |world: &World| {
        let endpoints = world.slice().unwrap().endpoints.unwrap();
        endpoints[0].conditions.as_ref().unwrap().ready == Some(false)
    };
    world.until("withdrawn", is_withdrawn).await;
}

/// A server on loopback with records that the test fills.
async fn bare_server(upstream: SocketAddr) -> (Arc<Server>, Arc<RwLock<Records>>, World) {
    let records = Arc::new(RwLock::new(Records::new("cluster.local").unwrap()));
    let forwarder = Forwarder::new(Upstreams::List(vec![upstream]), vec![]);
    let lookup = docker::ClientLookup(Arc::new(|address| {
        (address == DOCKER_CLIENT).then(|| docker::DockerClient {
            address,
            namespace: "shop".to_owned(),
            service: String::new(),
            networks: vec!["back".to_owned()],
            outside_names: docker::OutsideNames::Node,
        })
    }));
    let server = Arc::new(Server::new(records.clone(), forwarder, None, Some(lookup)));
    let world = World {
        server: FakeServer::new(),
        address: own_address(),
        shutdown: Shutdown::new(),
        running: None,
    };
    tokio::spawn(server.clone().serve(world.address, world.shutdown.clone()));
    server.serving(1).await;
    (server, records, world)
}

#[tokio::test]
async fn outside_names_resolve_before_the_api_server_answers() {
    let (server, _, world) = bare_server(resolver().await).await;
    assert_eq!(
        world.ask("example.com.", RecordType::A).await.answers.len(),
        1
    );
    let code = async || {
        world
            .ask("web.shop.svc.cluster.local.", RecordType::A)
            .await
            .metadata
            .response_code
    };
    assert_eq!(code().await, ResponseCode::ServFail);
    server.set_synced();
    assert_eq!(code().await, ResponseCode::NXDomain);
}

#[tokio::test]
async fn a_docker_name_is_never_repeated_to_another_client() {
    let (server, records, world) = bare_server(resolver().await).await;
    let mut db = service(json!({"clusterIP": "10.43.0.7"}), "db--address");
    db.metadata.annotations = Some([(DOCKER_NAMES.into(), "back/db".into())].into());
    records.write().set_service(&db);
    server.set_synced();
    for _ in 0..3 {
        let inside = world.ask_from(DOCKER_CLIENT, "db.", RecordType::A).await;
        assert_eq!(inside.answers[0].data, RData::A(A::new(10, 43, 0, 7)));
        let outside = world.ask("db.", RecordType::A).await;
        assert_eq!(outside.answers[0].data, RData::A(A::new(192, 0, 2, 1)));
    }
}

/// A resolver with 60 addresses for every name, and none of them over UDP.
async fn resolver_of_large_answers() -> SocketAddr {
    let address = SocketAddr::from(([127, 0, 0, 3], own_address().port()));
    let listener = tokio::net::TcpListener::bind(address).await.unwrap();
    let socket = UdpSocket::bind(address).await.unwrap();
    let respond = |query: &[u8], count| {
        let query = Message::from_vec(query).unwrap();
        let mut reply = Message::response(query.metadata.id, OpCode::Query);
        reply.metadata.truncation = count == 0;
        let record = |number| {
            Record::from_rdata(
                query.queries[0].name.clone(),
                0,
                RData::A(A::new(192, 0, 2, number)),
            )
        };
        reply.answers = (0..count).map(record).collect();
        reply.queries = query.queries;
        reply.to_vec().unwrap()
    };
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        loop {
            tokio::select! {
                Ok((length, from)) = socket.recv_from(&mut buffer) => {
                    socket.send_to(&respond(&buffer[..length], 0), from).await.unwrap();
                }
                Ok((mut stream, _)) = listener.accept() => {
                    let query = read_framed(&mut stream).await.unwrap();
                    write_framed(&mut stream, &respond(&query, 60)).await.unwrap();
                }
            }
        }
    });
    address
}

#[tokio::test]
async fn a_large_answer_behind_an_alias_is_whole_or_marked_as_truncated() {
    let (server, records, world) = bare_server(resolver_of_large_answers().await).await;
    let alias = service(
        json!({"type": "ExternalName", "externalName": "many.test"}),
        "big",
    );
    records.write().set_namespace("shop");
    records.write().set_service(&alias);
    server.set_synced();
    let name = "big.shop.svc.cluster.local.";
    assert!(world.ask(name, RecordType::A).await.metadata.truncation);
    assert_eq!(world.ask_on_stream(name).await.answers.len(), 61);
}
