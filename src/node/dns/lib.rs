//! The cluster's DNS server, one on every node, in-process.
//!
//! [`answer`](answer::answer) is a pure function from a query and the [`Records`]
//! to a reply. [`records`] are updated from the informers, [`server`] serves UDP and TCP,
//! [`forward`] relays other names to the host's resolvers, and [`cache`] caches their responses.
//! [`config`] holds the user's host overrides and stub domains, whose errors [`controller`]
//! reports, and [`publish`] makes this server an endpoint of the `kube-dns` Service. Names follow
//! the Kubernetes DNS specification 1.1.0, and replies match CoreDNS's.

mod aliases;
pub mod answer;
pub mod cache;
pub mod config;
pub mod controller;
pub mod docker;
mod endpoints;
pub mod forward;
pub mod message;
pub mod metrics;
pub mod name;
mod node_names;
pub mod publish;
mod recent;
pub mod records;
pub mod server;

pub use aliases::is_valid_alias;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use parking_lot::RwLock;
use sampan_client::site::LocalNodes;
use sampan_client::{Change, Client, Informers, ListParams, Lister};
use sampan_util::{Shutdown, task};

use crate::config::{ClusterDns, Config};
use crate::forward::{Forwarder, Upstreams};
use crate::records::Records;
use crate::server::Server;

/// How long listening waits for the ConfigMap, without which an overridden name gets its public address.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub struct Settings {
    /// The listen addresses, which need not exist yet.
    pub listen: Vec<SocketAddr>,
    /// The ranges whose queries are answered; `None` answers all.
    pub clients: Option<Vec<ipnet::IpNet>>,
    /// The cluster's domain, `cluster.local`.
    pub domain: String,
    /// The resolvers for all other names.
    pub upstreams: Upstreams,
    /// Addresses that lead back to this server (the Service's); never used as upstreams.
    pub own_addresses: Vec<std::net::IpAddr>,
    pub node_name: String,
    pub local_nodes: LocalNodes,
    /// `None` if no client gets [Docker's names](docker).
    pub docker_clients: Option<docker::ClientLookup>,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("`{domain}` is not a valid domain name: {reason}")]
    Domain { domain: String, reason: String },
}

fn invalid_domain(domain: &str) -> impl FnOnce(hickory_proto::ProtoError) -> Error {
    move |reason| Error::Domain {
        domain: domain.to_owned(),
        reason: reason.to_string(),
    }
}

impl ClusterDns {
    pub fn new(domain: &str, addresses: &[std::net::IpAddr]) -> Result<Self, Error> {
        Ok(Self {
            domain: records::parse_domain(domain).map_err(invalid_domain(domain))?,
            addresses: addresses.to_vec(),
        })
    }
}

/// By name, so that the permission can be for this ConfigMap alone.
fn config_map(informers: &Informers, name: &str) -> Lister<ConfigMap> {
    let by_name = ListParams::fields(format!("metadata.name={name}"));
    informers.lister_with(Some(publish::NAMESPACE), by_name)
}

/// The ConfigMap has informers of its own, as the cluster's names must not wait for it: an older
/// server forbids reading it.
async fn follow_config(
    client: &Client,
    server: &Arc<Server>,
    cluster: ClusterDns,
    shutdown: &Shutdown,
) {
    let informers = Informers::new(client.clone(), shutdown.clone());
    let follow = |name, set: fn(&Server, Config)| {
        let map = config_map(&informers, name);
        let (server, cluster) = (Arc::clone(server), cluster.clone());
        map.on_change(move |change| match change {
            Change::Applied { new, .. } => set(&server, Config::parse(new, &cluster).0),
            Change::Deleted(_) => set(&server, Config::default()),
        });
        map
    };
    follow(node_names::NAME, Server::set_node_names);
    let map = follow(config::NAME, Server::set_config);
    let _in_time = tokio::time::timeout(CONFIG_TIMEOUT, map.synced()).await;
}

/// Answers queries until shutdown. `node_client` acts as the node.
pub async fn run(
    informers: Informers,
    client: Client,
    node_client: Client,
    settings: Settings,
    shutdown: Shutdown,
) -> Result<(), Error> {
    let records = Records::new(&settings.domain).map_err(invalid_domain(&settings.domain))?;
    let records = Arc::new(RwLock::new(records));
    records::follow(&informers, &records, &settings.local_nodes);
    let local_nodes = records::follow_local_nodes(
        informers.lister(),
        Arc::clone(&records),
        settings.local_nodes.clone(),
        shutdown.clone(),
    );
    drop(task::spawn("dns-local-nodes", local_nodes));
    let mut own = settings.own_addresses.clone();
    own.extend(settings.listen.iter().map(SocketAddr::ip));
    let forwarder = Forwarder::new(settings.upstreams.clone(), own);
    let server = Arc::new(Server::new(
        records.clone(),
        forwarder,
        settings.clients.clone(),
        settings.docker_clients.clone(),
    ));
    let cluster = ClusterDns::new(&settings.domain, &settings.own_addresses)?;
    follow_config(&client, &server, cluster, &shutdown).await;
    // Outside names need no API server, so listening does not wait for it.
    let tasks: Vec<_> = settings
        .listen
        .iter()
        .map(|address| {
            let (server, address, shutdown) = (server.clone(), *address, shutdown.clone());
            task::spawn("dns-server", async move {
                server.serve(address, shutdown).await
            })
        })
        .collect();
    let ready = async {
        informers.synced().await;
        if shutdown.is_triggered() {
            return std::future::pending().await;
        }
        server.set_synced();
        server.serving(settings.listen.len()).await;
    };
    tokio::select! {
        () = ready => {
            publish::run(&node_client, &settings, &shutdown).await;
        }
        () = shutdown.wait() => {}
    }
    for task in tasks {
        if let Err(error) = task.await {
            tracing::debug!(%error, "a DNS listener did not end by itself");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
