//! Serves on 127.0.0.1 the TCP ports of the LoadBalancer Services that have this node's address.
//!
//! Listening on such a port would keep a program of the host from starting. So each relay listens on a port that the
//! kernel picks, and a rule redirects the Service's port there for as long as no program uses it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service};
use parking_lot::Mutex;
use sampan_client::Lister;
use sampan_netlink::nft::Family;
use sampan_netlink::nft::build::TCP;
use sampan_util::task;
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore};
use tokio::task::{AbortHandle, JoinSet};

use super::redirects::{LOCALHOST, Redirects, is_free};
use crate::{model, source_ranges};

/// How often a port that is not redirected is tried again. The kernel sends no event when a program stops listening.
const RECHECK: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("cannot listen on 127.0.0.1: {0}")]
    Listen(#[from] io::Error),
    #[error("{0}; this needs Linux 5.12")]
    Kernel(#[from] sampan_netlink::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

struct Relays {
    /// The port and the task of each listener, by its target.
    open: BTreeMap<SocketAddr, (u16, AbortHandle)>,
    tasks: JoinSet<()>,
    redirects: Arc<Mutex<Redirects>>,
    changed: Arc<Notify>,
    permits: Arc<Semaphore>,
}

/// Opens and closes the ports as Services change. Dropping the future closes them all.
pub(super) async fn serve(
    services: Lister<Service>,
    nodes: Lister<Node>,
    node_name: String,
    permits: Arc<Semaphore>,
) -> Infallible {
    let changed = Arc::new(Notify::new());
    let wake = Arc::clone(&changed);
    services.on_change(move |change| {
        if change.states().any(|service| is_load_balancer(service)) {
            wake.notify_one();
        }
    });
    let wake = Arc::clone(&changed);
    let name = node_name.clone();
    nodes.on_change(move |change| {
        let mut addresses = change.states().map(|node| model::node_addresses(node));
        if change.object().metadata.name.as_ref() == Some(&name)
            && addresses.next() != addresses.next()
        {
            wake.notify_one();
        }
    });

    let mut relays = Relays {
        open: BTreeMap::new(),
        tasks: JoinSet::new(),
        redirects: Arc::default(),
        changed: Arc::clone(&changed),
        permits,
    };
    let mut was_failing = false;
    loop {
        let node = nodes.get(None, &node_name);
        let own = node
            .map(|node| model::node_addresses(&node))
            .unwrap_or_default();
        let wanted = targets(&services.list(None), &own);
        loop {
            let result = relays.sync(&wanted).await;
            if !was_failing && let Err(error) = &result {
                tracing::warn!(%error, "cannot serve LoadBalancer Services on localhost");
            }
            was_failing = result.is_err();
            let is_complete = matches!(result, Ok(true));
            tokio::select! {
                () = changed.notified() => break,
                () = tokio::time::sleep(RECHECK), if !is_complete => {}
            }
        }
    }
}

impl Relays {
    /// Returns whether every port is redirected.
    async fn sync(&mut self, wanted: &BTreeMap<u16, IpAddr>) -> Result<bool, Error> {
        if wanted.is_empty() && self.open.is_empty() {
            return Ok(true);
        }
        let mut ports = BTreeMap::new();
        let mut opened = Ok(());
        for (&port, &address) in wanted {
            match self.listen(SocketAddr::new(address, port)).await {
                Ok(relay) => ports.extend([(port, relay)]),
                Err(error) => opened = Err(error),
            }
        }

        let redirects = Arc::clone(&self.redirects);
        let synced = task::spawn_blocking(move || {
            let mut redirects = redirects.lock();
            redirects.relays = ports;
            redirects.sync()
        });
        let synced = synced.await;

        // Only now, so that no redirect leads to a port that another program could take.
        let is_unwanted = |target: &SocketAddr| wanted.get(&target.port()) != Some(&target.ip());
        for (_, (_, listener)) in self.open.extract_if(.., |target, _| is_unwanted(target)) {
            listener.abort();
        }
        while self.tasks.try_join_next().is_some() {}
        opened?;
        Ok(synced??)
    }

    /// Returns the port of the target's relay, which it starts if there is none.
    async fn listen(&mut self, target: SocketAddr) -> io::Result<u16> {
        if let Some((port, _)) = self.open.get(&target) {
            return Ok(*port);
        }
        let listener = TcpListener::bind((LOCALHOST, 0)).await?;
        let port = listener.local_addr()?.port();

        let redirects = Arc::clone(&self.redirects);
        let changed = Arc::clone(&self.changed);
        let choose = move || choose_target(target, Arc::clone(&redirects), Arc::clone(&changed));
        let accept = super::accept(listener, target.port(), Arc::clone(&self.permits), choose);
        self.open
            .insert(target, (port, self.tasks.spawn(task::boxed(accept))));
        Ok(port)
    }
}

/// Where a redirected connection goes. If a program has begun to listen on the port, it gets this connection through
/// the relay, and later ones directly.
async fn choose_target(
    service: SocketAddr,
    redirects: Arc<Mutex<Redirects>>,
    changed: Arc<Notify>,
) -> SocketAddr {
    if is_free(service.port()) {
        return service;
    }
    // A failure removes the redirect too, and the next sync reports it.
    drop(task::spawn_blocking(move || redirects.lock().sync()).await);
    changed.notify_one();
    SocketAddr::new(LOCALHOST, service.port())
}

fn is_load_balancer(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("LoadBalancer")
}

/// For each port to serve, the address among `own` at which its Service answers. The rules see only the relay's
/// address, so the client's is checked against the source ranges here.
fn targets(services: &[Arc<Service>], own: &[IpAddr]) -> BTreeMap<u16, IpAddr> {
    let mut targets = BTreeMap::new();
    for service in services {
        if !is_load_balancer(service) || !source_ranges::admits(service, LOCALHOST) {
            continue;
        }
        let ports = [Family::Ip, Family::Ip6].map(|family| model::service_ports(service, family));
        for port in ports.iter().flatten().filter(|port| port.protocol == TCP) {
            if let Some(address) = own
                .iter()
                .find(|address| port.load_balancer_ips.contains(address))
            {
                targets.entry(port.port).or_insert(*address);
            }
        }
    }
    targets
}

#[cfg(test)]
mod tests;
