//! Cluster DNS.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use ipnet::IpNet;
use sampan_client::{Client, Informers};
use sampan_config::Settings;
use sampan_dns::config::ClusterDns;
use sampan_dns::docker::{ClientLookup, DockerClient, OutsideNames, OwnServers, SocketOpener};
use sampan_dns::forward::Upstreams;
use sampan_types::keys;

use super::{
    Cleanup, Component, Context, Disable, Grant, Identity, Instance, Role, addon, network, proxy,
};
use crate::agent::NodeHost;
use crate::server::ServerHost;

/// Where a third-party CNI plugin may put its Pods.
const PRIVATE_RANGES: [&str; 5] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "fc00::/7",
];

pub(super) const COMPONENT: Component = Component {
    name: "dns",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &[
                "list,watch - namespaces,services",
                "list,watch discovery.k8s.io endpointslices",
                "get - nodes",
            ],
        },
        Grant {
            namespace: Some(sampan_dns::publish::NAMESPACE),
            rules: &["list,watch - configmaps sampan-dns,sampan-dns-nodes"],
        },
    ]),
    disable: Disable::ByName {
        aliases: &["coredns"],
        cleanup: Cleanup::OnEveryNode(|node| addon::remove_report(node, keys::DNS_ADDRESSES)),
    },
    bootstrap: Some(|client, settings| Box::pin(create_service(client, settings))),
    health: None,
};

pub(super) const CONTROLLER: Component = Component {
    name: "dns-controller",
    role: Role::Leader(|context| Box::pin(start_controller(context))),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &["list,watch - nodes"],
        },
        Grant {
            namespace: Some(sampan_dns::publish::NAMESPACE),
            rules: &[
                "list,watch - configmaps coredns-custom,sampan-dns",
                "list,watch,create,patch - configmaps sampan-dns-nodes",
                "list,watch,create,update discovery.k8s.io endpointslices",
                "create,patch,update - events",
            ],
        },
    ]),
    disable: Disable::With {
        component: COMPONENT.name,
        cleanup: Cleanup::InCluster(|client, _| Box::pin(remove_endpoints(client))),
    },
    bootstrap: None,
    health: None,
};

async fn start_controller(context: Context<ServerHost>) -> anyhow::Result<Option<Instance>> {
    let (client, settings) = (context.client().await?, &context.host.settings);
    let addresses: Vec<IpAddr> = settings.cluster_dns_address().into_iter().collect();
    let cluster = ClusterDns::new(&settings.cluster_domain, &addresses)?;
    Ok(Some(Instance::new(move |stop| {
        sampan_dns::controller::run(client.clone(), cluster.clone(), stop).map(Ok)
    })))
}

async fn create_service(client: &Client, settings: &Settings) -> anyhow::Result<()> {
    let addresses: Vec<IpAddr> = settings.cluster_dns_address().into_iter().collect();
    sampan_dns::publish::ensure_service(client, &addresses)
        .await
        .context("cannot create the kube-dns Service")
}

/// The Service stays, for a DNS server of the user's own.
async fn remove_endpoints(client: &Client) -> anyhow::Result<()> {
    Ok(sampan_dns::publish::remove_slices(client).await?)
}

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let client = context.client().await?;
    let informers = Informers::new(client.clone(), context.shutdown.clone());
    Ok(Some(Instance::new(move |stop| {
        let (node, client) = (context.host.clone(), client.clone());
        let informers = informers.clone();
        async move {
            while !stop.is_triggered() {
                let settings = tokio::select! {
                    settings = settings(&node) => settings?,
                    () = stop.wait() => break,
                };
                let round = stop.child();
                let listen: Vec<IpAddr> = settings.listen.iter().map(SocketAddr::ip).collect();
                let run = sampan_dns::run(
                    informers.scoped(round.clone()),
                    client.clone(),
                    node.membership.kubelet.clone(),
                    settings,
                    round.clone(),
                );
                let mut run = std::pin::pin!(run);
                tokio::select! {
                    ended = &mut run => return ended.context("DNS"),
                    () = gateways_changed(&node, &listen) => round.trigger(),
                }
                run.await.context("DNS")?;
            }
            Ok(())
        }
    })))
}

/// A Node that is registered again may get another Pod CIDR.
async fn gateways_changed(node: &NodeHost, known: &[IpAddr]) {
    // Without our pod network this state is never ready.
    let health = &node.network_health;
    health
        .wait_until(|state| state.ready && state.gateways != known)
        .await;
}

/// DNS listens on the pod network's gateway addresses, or, without our pod network, on the node's own. Those may be public,
/// so it then answers only clients that can be part of the cluster: it must not become an open resolver.
async fn settings(node: &NodeHost) -> anyhow::Result<sampan_dns::Settings> {
    let (addresses, clients) = if network::is_enabled(node) {
        (node.network_health.ready().await.gateways, None)
    } else {
        let mut clients = node.cluster_cidrs()?;
        clients.extend(node.identity.ips.iter().copied().map(IpNet::from));
        for range in PRIVATE_RANGES {
            clients.push(range.parse()?);
        }
        (node.identity.ips.clone(), Some(clients))
    };
    let port = sampan_dns::server::free_port(&addresses).await;
    let listen = addresses.into_iter().map(|ip| SocketAddr::new(ip, port));
    Ok(sampan_dns::Settings {
        listen: listen.collect(),
        clients,
        domain: node.cluster.cluster_domain.clone(),
        upstreams: Upstreams::File(node.resolv_conf()),
        own_addresses: node.cluster_dns(),
        node_name: node.identity.name.clone(),
        local_nodes: node.local_nodes.clone(),
        docker_clients: docker_clients(node),
    })
}

/// Docker's names need our pod network, which knows the clients, and our proxy, which forwards all ports of a ClusterIP.
fn docker_clients(node: &NodeHost) -> Option<ClientLookup> {
    if node.disabled.contains(proxy::COMPONENT.name) {
        return None;
    }
    let network = node.network.get()?.clone();
    Some(ClientLookup(Arc::new(move |address| {
        let pod = network.docker_pod(address)?;
        Some(DockerClient {
            address,
            outside_names: outside_names(&pod),
            namespace: pod.namespace,
            service: pod.membership.service,
            networks: pod.membership.networks,
        })
    })))
}

/// An enclosed Pod may name servers too: its NetworkPolicies decide which of them it reaches.
fn outside_names(pod: &sampan_network::docker::DockerPod) -> OutsideNames {
    if !pod.membership.nameservers.is_empty() {
        let pod = pod.clone();
        OutsideNames::Own(OwnServers {
            addresses: pod.membership.nameservers.clone(),
            open_socket: SocketOpener(Arc::new(move |family, kind| pod.open_socket(family, kind))),
        })
    } else if pod.is_enclosed {
        OutsideNames::Denied
    } else {
        OutsideNames::Node
    }
}
