//! Serves TCP node ports and load balancer ports on 127.0.0.1, by relaying each connection to the same port at the node's address.
//!
//! Rules cannot do this without `route_localnet`, which would open the host's loopback services to its neighbours.

mod load_balancers;
mod redirects;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use sampan_client::Lister;
use sampan_netlink::nft::Family;
use sampan_netlink::nft::build::TCP;
use sampan_util::{Backoff, task};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio::task::{AbortHandle, JoinSet};

use crate::{Settings, model};

/// Of all ports together. Each connection takes two of the process's file descriptors.
const MAX_CONNECTIONS: usize = 1024;
/// A Service whose policy leaves it no endpoint drops packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Back-off for a port that is in use, and after a failed accept.
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

/// Opens and closes the ports as Services change. Dropping the future closes them all.
pub(crate) async fn serve(
    services: Lister<Service>,
    nodes: Lister<Node>,
    settings: Settings,
) -> Infallible {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    tokio::select! {
        never = serve_node_ports(services.clone(), settings.node_ips, Arc::clone(&permits)) => never,
        never = load_balancers::serve(services, nodes, settings.node_name, permits) => never,
    }
}

async fn serve_node_ports(
    services: Lister<Service>,
    node_ips: Vec<IpAddr>,
    permits: Arc<Semaphore>,
) -> Infallible {
    let changed = Arc::new(Notify::new());
    let wake = Arc::clone(&changed);
    let own_ips = node_ips.clone();
    services.on_change(move |change| {
        let mut states = change.states();
        if states.any(|service| !targets(service, &own_ips).is_empty()) {
            wake.notify_one();
        }
    });

    let mut listeners = JoinSet::new();
    let mut open = BTreeMap::<SocketAddr, AbortHandle>::new();
    loop {
        let mut wanted = BTreeSet::new();
        for service in services.list(None) {
            wanted.extend(targets(&service, &node_ips));
        }
        for (_, listener) in open.extract_if(.., |target, _| !wanted.contains(target)) {
            listener.abort();
        }
        for target in wanted {
            open.entry(target).or_insert_with(|| {
                listeners.spawn(task::boxed(listen(target, Arc::clone(&permits))))
            });
        }
        changed.notified().await;
        while listeners.try_join_next().is_some() {}
    }
}

/// The Service's TCP node ports, at the first of the node's addresses whose family it has.
fn targets(service: &Service, node_ips: &[IpAddr]) -> Vec<SocketAddr> {
    for &ip in node_ips {
        let family = if ip.is_ipv6() {
            Family::Ip6
        } else {
            Family::Ip
        };
        let ports = model::service_ports(service, family);
        if !ports.is_empty() {
            let tcp = ports.iter().filter(|port| port.protocol == TCP);
            return tcp
                .filter_map(|port| Some(SocketAddr::new(ip, port.node_port?)))
                .collect();
        }
    }
    Vec::new()
}

async fn listen(target: SocketAddr, permits: Arc<Semaphore>) {
    let listener = bind(target.port()).await;
    accept(listener, target.port(), permits, move || {
        std::future::ready(target)
    })
    .await;
}

/// Relays each connection for `port` to the address that `choose_target` returns.
async fn accept<F>(
    listener: TcpListener,
    port: u16,
    permits: Arc<Semaphore>,
    choose_target: impl Fn() -> F,
) where
    F: Future<Output = SocketAddr> + Send + 'static,
{
    let mut failures = 0;
    loop {
        match listener.accept().await {
            Ok((client, _)) => {
                failures = 0;
                let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
                    tracing::warn!(port, "too many connections to Services on localhost");
                    continue;
                };
                let target = choose_target();
                task::spawn_plain(async move {
                    let target = target.await;
                    if let Err(error) = relay(client, target).await {
                        tracing::debug!(%target, %error, "cannot reach a Service for localhost");
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::debug!(port, %error, "cannot accept a connection on localhost");
                tokio::time::sleep(RETRY.delay(failures)).await;
                failures += 1;
            }
        }
    }
}

/// Waits for as long as another program has the port.
async fn bind(port: u16) -> TcpListener {
    let mut failures = 0;
    loop {
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
            Ok(listener) => return listener,
            Err(error) if failures == 0 => {
                tracing::warn!(port, %error, "cannot open a node port on localhost yet");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY.delay(failures)).await;
        failures += 1;
    }
}

async fn relay(client: TcpStream, target: SocketAddr) -> std::io::Result<()> {
    let service = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await??;
    client.set_nodelay(true)?;
    service.set_nodelay(true)?;
    sampan_net::relay::relay(client, service).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn tcp_node_ports_lead_to_an_address_of_the_services_family() {
        let node_ips = ["192.0.2.1", "2001:db8::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let ports = json!([
            {"name": "web", "port": 80, "nodePort": 30080},
            {"name": "dns", "port": 53, "nodePort": 30053, "protocol": "UDP"},
            {"name": "inner", "port": 81},
        ]);
        for (cluster_ips, expected) in [
            (json!(["10.43.0.2"]), "[192.0.2.1:30080]"),
            (json!(["fd43::2", "10.43.0.2"]), "[192.0.2.1:30080]"),
            (json!(["fd43::2"]), "[[2001:db8::1]:30080]"),
            (json!(["None"]), "[]"),
        ] {
            let service = json!({"spec": {"clusterIPs": cluster_ips, "ports": ports}});
            let found = targets(&serde_json::from_value(service).unwrap(), &node_ips);
            assert_eq!(format!("{found:?}"), expected);
        }
    }
}
