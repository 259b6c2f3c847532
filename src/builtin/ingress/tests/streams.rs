//! TCP and UDP routes.

use rustls::pki_types::ServerName;
use sampan_net::{ClientTls, Trust};
use tokio::net::{TcpSocket, UdpSocket};

use super::gateway::{class, gateway};
use super::*;
use crate::proxy::datagram;
use crate::wire::Io;

const FRIEND: &str = "127.0.0.2";
const STRANGER: &str = "127.0.0.3";

/// Each Service speaks first, as SSH does, and says its name.
async fn greeters(names: &[&'static str]) -> Cluster {
    let mut cluster = Cluster::default();
    for &name in names {
        let greet = move |mut stream: TcpStream| async move {
            drop(stream.write_all(name.as_bytes()).await)
        };
        cluster.raw(name, greet).await;
    }
    cluster
}

/// All that a client reads from the nodes' `port`, which is nothing if it is refused.
async fn greeting(
    proxy: &Arc<Proxy>,
    port: u16,
    client: &str,
    server_name: Option<&'static str>,
) -> String {
    let listener = proxy
        .table()
        .sockets()
        .into_iter()
        .find(|one| one.port == port)
        .unwrap();
    let tls = listener
        .is_tls
        .then(|| crate::tls::acceptor(Arc::clone(proxy), listener).unwrap());
    let (socket, own) = (
        TcpListener::bind("127.0.0.1:0").await.unwrap(),
        TcpSocket::new_v4().unwrap(),
    );
    own.bind(SocketAddr::new(client.parse().unwrap(), 0))
        .unwrap();
    let stream = own.connect(socket.local_addr().unwrap()).await.unwrap();
    tokio::spawn(listener::accept(
        socket,
        listener,
        tls,
        Arc::clone(proxy),
        Shutdown::new(),
    ));

    let (mut stream, mut text): (Box<dyn Io>, _) = (Box::new(stream), String::new());
    if let Some(name) = server_name {
        let client = ClientTls {
            trust: Trust::Anything,
            identity: None,
        };
        let connector = tokio_rustls::TlsConnector::from(client.config(&[]).unwrap());
        let Ok(secured) = connector
            .connect(ServerName::try_from(name).unwrap(), stream)
            .await
        else {
            return text;
        };
        stream = Box::new(secured);
    }
    drop(
        tokio::time::timeout(DEADLINE, stream.read_to_string(&mut text))
            .await
            .unwrap(),
    );
    text
}

fn tcp_route(name: &str, spec: &str, route: &str) -> Value {
    let routes = format!("routes: [{{{route}, services: [{{name: {name}, port: 80}}]}}]");
    custom("IngressRouteTCP", name, &format!("{{{spec}, {routes}}}"))
}

#[tokio::test]
async fn tcp_routes_choose_by_port_name_and_client_and_have_allow_lists() {
    let cluster = greeters(&["ssh", "any", "near", "sni", "mail", "gateway"]).await;
    let (all, guarded) = ("match: 'HostSNI(`*`)'", "middlewares: [{name: friends}]");
    let gateway_route =
        "{parentRefs: [{name: home}], rules: [{backendRefs: [{name: gateway, port: 80}]}]}";
    let (proxy, problems) = cluster.serve(&[
        settings(json!({"entryPoints": "{ssh: {tcp: '22:2222'}, public: {https: 8443}}"})),
        chart("ports: {mixed: {port: 5000, expose: true}}"),
        custom(
            "MiddlewareTCP",
            "friends",
            &format!("ipAllowList: {{sourceRange: [{FRIEND}]}}"),
        ),
        tcp_route("ssh", "entryPoints: [ssh]", &format!("{all}, {guarded}")),
        tcp_route("any", "entryPoints: [mixed]", all),
        tcp_route(
            "near",
            "entryPoints: [mixed]",
            &format!("match: 'ClientIP(`{FRIEND}`)'"),
        ),
        tcp_route(
            "mail",
            "entryPoints: [mixed], tls: {}",
            "match: 'HostSNI(`mail.test`)'",
        ),
        tcp_route(
            "sni",
            "tls: {}",
            &format!("match: 'HostSNI(`db.test`)', {guarded}"),
        ),
        class(),
        gateway(
            "home",
            "listeners: [{name: tcp, port: 6000, protocol: TCP}]",
        ),
        annotated(
            custom("TCPRoute", "gateway", gateway_route),
            "allowlist-source-range",
            FRIEND,
        ),
    ]);
    check_problems(&problems, &[]);
    for (port, client, server_name, expected) in [
        (2222, FRIEND, None, "ssh"),
        (2222, STRANGER, None, ""),
        (5000, FRIEND, None, "near"),
        (5000, STRANGER, None, "any"),
        (5000, STRANGER, Some("mail.test"), "mail"),
        (5000, STRANGER, Some("db.test"), ""),
        (443, FRIEND, Some("db.test"), "sni"),
        (443, STRANGER, Some("db.test"), ""),
        (6000, FRIEND, None, "gateway"),
        (6000, STRANGER, None, ""),
    ] {
        let text = greeting(&proxy, port, client, server_name).await;
        assert_eq!(text, expected, "{port} {client} {server_name:?}");
    }
    let public = proxy.table().stream(
        Listener::tcp(8443, true),
        "db.test",
        FRIEND.parse().unwrap(),
    );
    assert!(public.is_none());
}

#[tokio::test]
async fn what_a_tcp_route_cannot_carry_out_closes_it() {
    let cluster = greeters(&["ssh"]).await;
    let (all, service) = ("match: 'HostSNI(`*`)'", "name: ssh, port: 80");
    for (route, service, problem) in [
        (
            format!("{all}, middlewares: [{{name: gone}}]"),
            service,
            "MiddlewareTCP gone does not exist",
        ),
        (
            format!("{all}, middlewares: [{{name: few}}]"),
            service,
            "inFlightConn.amount",
        ),
        (
            format!("{all}, middlewares: few"),
            service,
            "routes.middlewares",
        ),
        (
            "match: 'HostSNI(`a.test`)'".to_owned(),
            service,
            "without tls",
        ),
        (
            "match: 'ALPN(`h2`)'".to_owned(),
            service,
            "HostSNI or ClientIP",
        ),
        (
            all.to_owned(),
            "name: ssh, port: 80, proxyProtocol: {version: 2}",
            "proxyProtocol",
        ),
        (
            all.to_owned(),
            "name: ssh, port: 80, namespace: other",
            "another namespace",
        ),
    ] {
        let spec =
            format!("{{entryPoints: [ssh], routes: [{{{route}, services: [{{{service}}}]}}]}}");
        let (proxy, problems) = cluster.serve(&[
            settings(json!({"entryPoints": "ssh: {tcp: 2222}"})),
            custom("MiddlewareTCP", "few", "inFlightConn: {amount: 1}"),
            custom("IngressRouteTCP", "ssh", &spec),
        ]);
        check_problems(&problems, &[&format!("{problem}|lets nothing pass")]);
        assert_eq!(greeting(&proxy, 2222, FRIEND, None).await, "", "{spec}");
    }
    let (_, problems) = cluster.serve(&[tcp_route("ssh", "entryPoints: [web]", all)]);
    check_problems(&problems, &["take only HTTP and TLS"]);
}

#[tokio::test]
async fn udp_routes_keep_clients_apart_and_have_allow_lists() {
    let backend = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut cluster = Cluster::default();
    cluster
        .services
        .insert("dns", vec![backend.local_addr().unwrap()]);
    let target = "[{name: dns, port: 53}]";
    let guarded = |kind, spec: String| {
        annotated(custom(kind, "dns", &spec), "allowlist-source-range", FRIEND)
    };
    let (proxy, problems) = cluster.serve(&[
        json!({"kind": "Service", "metadata": {"name": "dns"}, "spec": {"ports": [{"port": 53, "protocol": "UDP"}]}}),
        chart("ports: {dns: {port: 5353, exposedPort: 53, protocol: UDP, expose: {default: true}}}"),
        guarded("IngressRouteUDP", format!("{{entryPoints: [dns], routes: [{{services: {target}}}]}}")),
        class(),
        gateway("home", "listeners: [{name: udp, port: 54, protocol: UDP}, {name: tcp, port: 54, protocol: TCP}]"),
        guarded("UDPRoute", format!("{{parentRefs: [{{name: home}}], rules: [{{backendRefs: {target}}}]}}")),
    ]);
    check_problems(&problems, &[]);
    let listeners = Vec::from_iter(proxy.table().sockets().into_iter().filter(|one| one.is_udp));
    assert_eq!(
        Vec::from_iter(listeners.iter().map(|one| one.port)),
        [53, 54]
    );

    for listener in listeners {
        let socket = datagram::bind([127, 0, 0, 1].into(), 0).unwrap();
        let (address, mut clients) = (socket.local_addr().unwrap(), Vec::new());
        tokio::spawn(datagram::serve(
            socket,
            listener,
            Arc::clone(&proxy),
            Shutdown::new(),
        ));
        for (own, number) in [(STRANGER, 0_u8), (FRIEND, 1), (FRIEND, 2)] {
            let client = UdpSocket::bind((own, 0)).await.unwrap();
            client.connect(address).await.unwrap();
            client.send(&[number; 9000]).await.unwrap();
            clients.push(client);
        }
        let exchange = async {
            let mut buffer = vec![0; 10_000];
            for _ in 0..2 {
                let (length, from) = backend.recv_from(&mut buffer).await.unwrap();
                assert_ne!(buffer[0], 0, "the stranger's datagram came first");
                backend.send_to(&buffer[..length], from).await.unwrap();
            }
            for number in [1_u8, 2] {
                let length = clients[usize::from(number)]
                    .recv(&mut buffer)
                    .await
                    .unwrap();
                assert_eq!(buffer[..length], [number; 9000]);
            }
        };
        tokio::time::timeout(DEADLINE, exchange).await.unwrap();
    }
}
