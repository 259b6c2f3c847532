//! Makes the server of this node an endpoint of the `kube-dns` Service.
//!
//! The node reports its addresses on its Node, and [the leader](crate::endpoints) writes one
//! EndpointSlice per node and address family. Its hint names the node, so that pods query their
//! local server.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use sampan_client::nodes::{self, OwnNode};
use sampan_client::{Client, DeleteOptions, Error, ListParams, Patch, Reconcile, Reconciler};
use sampan_types::keys;
use sampan_util::Shutdown;
use serde_json::json;

use crate::Settings;

pub const NAMESPACE: &str = "kube-system";
pub const SERVICE: &str = "kube-dns";
const MANAGER: &str = "sampan-dns";
/// The timeout for withdrawing the endpoint at shutdown.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(2);
const PORTS: [(&str, &str); 2] = [("dns", "UDP"), ("dns-tcp", "TCP")];

/// Keeps the report as it should be until shutdown, then withdraws it. `node_client` acts as the node.
pub async fn run(node_client: &Client, settings: &Settings, shutdown: &Shutdown) {
    let api = Reconciler::new(node_client.clone(), shutdown.clone());
    let addresses: Vec<String> = settings.listen.iter().map(ToString::to_string).collect();
    let mut publisher = Publisher {
        node: OwnNode::new(&settings.node_name, api.clone()),
        report: addresses.join(","),
    };
    api.run("dns-publish", &mut publisher).await;

    let patch = Patch::Merge(json!({"metadata": {"annotations": {keys::DNS_ADDRESSES: null}}}));
    let withdrawal = node_client.patch::<Node>(None, &settings.node_name, &patch);
    let withdrawn = tokio::time::timeout(WITHDRAW_TIMEOUT, withdrawal).await;
    if !matches!(withdrawn, Ok(Ok(_))) {
        tracing::debug!(?withdrawn, "cannot take this node's DNS out of its Service");
    }
}

struct Publisher {
    node: OwnNode,
    report: String,
}

impl Reconcile for Publisher {
    async fn reconcile(&mut self, _: &Reconciler) -> Result<(), Error> {
        self.node
            .annotate(keys::DNS_ADDRESSES, Some(&self.report))
            .await
    }
}

pub(crate) async fn write(
    client: &Client,
    current: Option<&EndpointSlice>,
    mut wanted: EndpointSlice,
) -> Result<(), Error> {
    let Some(current) = current else {
        return client.create(&wanted).await.map(drop);
    };
    wanted.metadata.resource_version = current.metadata.resource_version.clone();
    client.update(&wanted).await.map(drop)
}

pub(crate) fn name_of(slice: &EndpointSlice) -> &str {
    slice.metadata.name.as_deref().unwrap_or_default()
}

pub(crate) fn is_same(current: &EndpointSlice, wanted: &EndpointSlice) -> bool {
    current.endpoints == wanted.endpoints
        && current.ports == wanted.ports
        && current.metadata.labels == wanted.metadata.labels
        && current.metadata.owner_references == wanted.metadata.owner_references
}

/// One for each family among the addresses.
pub(crate) fn slices(node: &Node, addresses: &[SocketAddr]) -> Vec<EndpointSlice> {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let uid = node.metadata.uid.as_deref().unwrap_or_default();
    let of_family = |ipv6: bool| {
        let own = Vec::from_iter(
            addresses
                .iter()
                .copied()
                .filter(|one| one.is_ipv6() == ipv6),
        );
        (!own.is_empty()).then(|| slice(name, uid, &own, ipv6))
    };
    [false, true].into_iter().filter_map(of_family).collect()
}

pub(crate) fn withdrawn(slice: &EndpointSlice) -> EndpointSlice {
    let mut slice = slice.clone();
    for endpoint in slice.endpoints.iter_mut().flatten() {
        endpoint.conditions = Some(conditions(false));
    }
    slice
}

fn conditions(ready: bool) -> EndpointConditions {
    EndpointConditions {
        ready: Some(ready),
        serving: Some(ready),
        terminating: Some(!ready),
    }
}

fn slice(node: &str, uid: &str, addresses: &[SocketAddr], ipv6: bool) -> EndpointSlice {
    let endpoints = addresses.iter().map(|address| Endpoint {
        addresses: vec![address.ip().to_string()],
        conditions: Some(conditions(true)),
        hints: Some(EndpointHints {
            for_nodes: Some(vec![ForNode {
                name: node.to_owned(),
            }]),
            ..EndpointHints::default()
        }),
        node_name: Some(node.to_owned()),
        ..Endpoint::default()
    });
    let port = addresses.first().map_or(53, SocketAddr::port);
    EndpointSlice {
        metadata: ObjectMeta {
            name: Some(nodes::dns_slice_name(node, ipv6)),
            namespace: Some(NAMESPACE.to_owned()),
            labels: Some(BTreeMap::from([
                ("kubernetes.io/service-name".to_owned(), SERVICE.to_owned()),
                (
                    "endpointslice.kubernetes.io/managed-by".to_owned(),
                    MANAGER.to_owned(),
                ),
                ("k8s-app".to_owned(), SERVICE.to_owned()),
            ])),
            owner_references: Some(vec![OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Node".to_owned(),
                name: node.to_owned(),
                uid: uid.to_owned(),
                ..OwnerReference::default()
            }]),
            ..ObjectMeta::default()
        },
        address_type: if ipv6 { "IPv6" } else { "IPv4" }.to_owned(),
        endpoints: Some(endpoints.collect()),
        ports: Some(
            PORTS
                .iter()
                .map(|(name, protocol)| EndpointPort {
                    name: Some((*name).to_owned()),
                    port: Some(i32::from(port)),
                    protocol: Some((*protocol).to_owned()),
                    ..EndpointPort::default()
                })
                .collect(),
        ),
    }
}

/// Deletes the EndpointSlices of all nodes.
pub async fn remove_slices(client: &Client) -> Result<(), Error> {
    let ours = ListParams::labels(format!("endpointslice.kubernetes.io/managed-by={MANAGER}"));
    for slice in client.list::<EndpointSlice>(Some(NAMESPACE), &ours).await? {
        let (name, options) = (
            slice.metadata.name.unwrap_or_default(),
            DeleteOptions::default(),
        );
        client
            .delete::<EndpointSlice>(Some(NAMESPACE), &name, &options)
            .await?;
    }
    Ok(())
}

/// Makes the Service if it is not there. Called where the cluster is set up.
pub async fn ensure_service(client: &Client, cluster_ips: &[IpAddr]) -> Result<(), Error> {
    let stored = client.get_opt::<Service>(Some(NAMESPACE), SERVICE).await?;
    if stored.is_some() {
        return Ok(());
    }
    match client.create(&service(cluster_ips)).await {
        Err(error) if !error.is_already_exists() => Err(error),
        _ => Ok(()),
    }
}

/// No selector: the slices come from the nodes' reports.
pub fn service(cluster_ips: &[IpAddr]) -> Service {
    let addresses: Vec<String> = cluster_ips.iter().map(IpAddr::to_string).collect();
    let ports = PORTS.iter().map(|(name, protocol)| ServicePort {
        name: Some((*name).to_owned()),
        port: 53,
        protocol: Some((*protocol).to_owned()),
        target_port: Some(IntOrString::Int(53)),
        ..ServicePort::default()
    });
    Service {
        metadata: ObjectMeta {
            name: Some(SERVICE.to_owned()),
            namespace: Some(NAMESPACE.to_owned()),
            labels: Some(BTreeMap::from([
                ("k8s-app".to_owned(), SERVICE.to_owned()),
                (
                    "kubernetes.io/cluster-service".to_owned(),
                    "true".to_owned(),
                ),
                ("kubernetes.io/name".to_owned(), "CoreDNS".to_owned()),
            ])),
            ..ObjectMeta::default()
        },
        spec: Some(ServiceSpec {
            cluster_ip: addresses.first().cloned(),
            cluster_ips: (!addresses.is_empty()).then_some(addresses),
            ports: Some(ports.collect()),
            traffic_distribution: Some("PreferSameNode".to_owned()),
            type_: Some("ClusterIP".to_owned()),
            ..ServiceSpec::default()
        }),
        status: None,
    }
}
