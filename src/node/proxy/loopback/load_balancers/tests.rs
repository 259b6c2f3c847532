#![allow(clippy::unwrap_used)]

use sampan_netlink::{Namespace, route};
use serde_json::json;
use tokio::net::TcpStream;

use super::super::redirects::RESTART_GRACE;
use super::*;

#[test]
fn only_tcp_ports_at_this_nodes_address_that_admit_localhost_are_served() {
    let own = ["192.0.2.1", "2001:db8::1"].map(|ip| ip.parse().unwrap());
    for (addresses, ranges, expected) in [
        (
            &["2001:db8::1", "192.0.2.1"][..],
            &[][..],
            "{80: 192.0.2.1}",
        ),
        (&["2001:db8::1"], &[], "{80: 2001:db8::1}"),
        (&["192.0.2.2"], &[], "{}"),
        (&["192.0.2.1", "2001:db8::1"], &["192.0.2.0/24"], "{}"),
        (&["192.0.2.1", "2001:db8::1"], &["2001:db8::/32"], "{}"),
        (
            &["192.0.2.1"],
            &["192.0.2.0/24", "127.0.0.0/8"],
            "{80: 192.0.2.1}",
        ),
    ] {
        let ingress = Vec::from_iter(addresses.iter().map(|ip| json!({"ip": ip})));
        let service = json!({
            "spec": {
                "type": "LoadBalancer",
                "clusterIPs": ["10.43.0.2", "fd43::2"],
                "loadBalancerSourceRanges": ranges,
                "ports": [{"name": "web", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}],
            },
            "status": {"loadBalancer": {"ingress": ingress}},
        });
        let found = targets(&[Arc::new(serde_json::from_value(service).unwrap())], &own);
        assert_eq!(format!("{found:?}"), expected, "{addresses:?} {ranges:?}");
    }
}

/// Connects to port 80 of localhost. Waits until `server` has the connection, and returns whether it was relayed.
async fn is_relayed_to(server: &TcpListener) -> bool {
    let client = TcpStream::connect((LOCALHOST, 80)).await.unwrap();
    let accepted = tokio::time::timeout(Duration::from_secs(20), server.accept()).await;
    let (_, peer) = accepted.unwrap().unwrap();
    peer != client.local_addr().unwrap()
}

async fn is_refused() -> bool {
    TcpStream::connect((LOCALHOST, 80)).await.is_err()
}

fn end_grace(relays: &Relays) {
    for seen in relays.redirects.lock().last_used.values_mut() {
        *seen -= RESTART_GRACE;
    }
}

async fn share_a_port_with_the_host() {
    let mut links = route::Connection::open().unwrap();
    let loopback = links.link("lo").unwrap().index;
    links.set_up(loopback).unwrap();
    let service = TcpListener::bind("127.0.0.2:80").await.unwrap();
    let wanted = BTreeMap::from([(80, service.local_addr().unwrap().ip())]);
    let mut relays = Relays {
        open: BTreeMap::new(),
        tasks: JoinSet::new(),
        redirects: Arc::default(),
        changed: Arc::default(),
        permits: Arc::new(Semaphore::new(16)),
    };

    let earlier = TcpListener::bind((LOCALHOST, 80)).await.unwrap();
    assert!(!relays.sync(&wanted).await.unwrap());
    assert!(!is_relayed_to(&earlier).await);
    drop(earlier);
    // The program may only be restarting.
    assert!(!relays.sync(&wanted).await.unwrap());
    assert!(is_refused().await);
    end_grace(&relays);
    assert!(relays.sync(&wanted).await.unwrap());
    assert!(is_relayed_to(&service).await);

    let later = TcpListener::bind((LOCALHOST, 80)).await.unwrap();
    assert!(is_relayed_to(&later).await);
    assert!(!is_relayed_to(&later).await);
    drop(later);
    end_grace(&relays);
    assert!(relays.sync(&wanted).await.unwrap());
    assert!(is_relayed_to(&service).await);

    assert!(relays.sync(&BTreeMap::new()).await.unwrap());
    assert!(is_refused().await);

    // As when the process is killed: the socket closes, and nothing else removes the table.
    assert!(relays.sync(&wanted).await.unwrap());
    assert!(is_relayed_to(&service).await);
    *relays.redirects.lock() = Redirects::default();
    assert!(is_refused().await);
}

#[test]
#[ignore = "needs root"]
fn a_program_of_the_host_keeps_its_port_whenever_it_starts() {
    let namespace = Namespace::create().expect("this test needs root");
    let test = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().unwrap();
        runtime.block_on(share_a_port_with_the_host());
    };
    namespace.run(test).unwrap();
}
