//! Docker's names: what a name means depends on the networks of the Pod that asks. Pure.
//!
//! See `docs/decisions/0444-docker-names.md`.

mod upstream;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Name};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::ObjectKey;
use sampan_client::nodes::annotation;
use sampan_types::keys;

pub(crate) use self::upstream::ClientForwarder;
pub use self::upstream::{OutsideNames, OwnServers, SocketOpener};
use crate::aliases::{hides_service, is_valid_alias};
use crate::answer::{Answer, Reply, addresses};
use crate::name::{address_label, below};
use crate::records::{Records, ServiceKind};

/// Every node holds the names of every Service, whoever wrote them. This is enough for 64 aliases on 7 networks.
const MAX_NAMES: usize = 1024;

/// A Pod of this node that is on Docker networks.
#[derive(Debug, Clone)]
pub struct DockerClient {
    pub address: IpAddr,
    pub namespace: String,
    /// The Service that has its own names.
    pub service: String,
    pub networks: Vec<String>,
    pub outside_names: OutsideNames,
}

/// Finds the client that has an address. It must not block.
#[derive(Clone)]
pub struct ClientLookup(pub Arc<dyn Fn(IpAddr) -> Option<DockerClient> + Send + Sync>);

impl fmt::Debug for ClientLookup {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("ClientLookup")
    }
}

/// A Service that has a name on one network.
#[derive(Debug, Clone)]
struct Holder {
    service: ObjectKey,
    network: Option<String>,
}

/// The names on all Docker networks.
#[derive(Debug, Clone, Default)]
pub(crate) struct DockerNames {
    /// By lower-case name.
    holders: HashMap<String, Vec<Holder>>,
    /// The namespaces that have the [`keys::COMPOSE_PROJECT`].
    projects: HashSet<String>,
}

impl DockerNames {
    pub(crate) fn add(&mut self, key: &ObjectKey, service: &Service) {
        let list = annotation(&service.metadata, keys::DOCKER_NAMES).unwrap_or_default();
        if list.split(',').nth(MAX_NAMES).is_some() {
            tracing::warn!(service = %key, "ignoring Docker names beyond the first {MAX_NAMES}");
        }
        for entry in list.split(',').map(str::trim).take(MAX_NAMES) {
            let (network, name) = match entry.split_once('/') {
                Some((network, name)) => (Some(network.to_owned()), name),
                None => (None, entry),
            };
            if is_valid_alias(name) {
                let service = key.clone();
                let holders = self.holders.entry(name.to_ascii_lowercase()).or_default();
                holders.push(Holder { service, network });
            }
        }
    }

    pub(crate) fn remove(&mut self, service: &ObjectKey) {
        self.holders.retain(|_, holders| {
            holders.retain(|holder| holder.service != *service);
            !holders.is_empty()
        });
    }

    /// Follows a change of a Namespace.
    pub(crate) fn set_namespace(&mut self, metadata: &ObjectMeta, exists: bool) {
        let name = metadata.name.clone().unwrap_or_default();
        let labels = metadata.labels.as_ref();
        if exists && labels.is_some_and(|labels| labels.contains_key(keys::COMPOSE_PROJECT)) {
            self.projects.insert(name);
        } else {
            self.projects.remove(&name);
        }
    }

    fn holders(&self, name: &str) -> impl Iterator<Item = &Holder> {
        self.holders.get(name).into_iter().flatten()
    }

    /// Returns the Services that have the name on a network of the client.
    fn visible(&self, name: &str, client: &DockerClient) -> BTreeSet<&ObjectKey> {
        let is_visible = |holder: &&Holder| {
            let namespace = &holder.service.namespace;
            let is_own = *namespace == client.namespace;
            let are_projects =
                self.projects.contains(namespace) && self.projects.contains(&client.namespace);
            match &holder.network {
                Some(network) => (is_own || are_projects) && client.networks.contains(network),
                None => is_own,
            }
        };
        let holders = self.holders(name).filter(is_visible);
        holders.map(|holder| &holder.service).collect()
    }
}

/// Answers a query for a Docker name, with or without a search domain. `None` leaves it to the usual records.
pub(crate) fn answer(query: &Query, client: &DockerClient, records: &Records) -> Option<Reply> {
    if query.query_class != DNSClass::IN || !query.query_type.is_ip_addr() {
        return None;
    }
    let (name, searched) = split_search_domain(&query.name, records)?;
    let namespace = searched.as_ref().unwrap_or(&client.namespace);
    let is_in_namespace = |service: &ObjectKey| service.namespace == *namespace;

    let mut services = records.docker.visible(&name, client);
    let mut holders = records.docker.holders(&name);
    if *namespace != client.namespace {
        services.retain(|service| is_in_namespace(service));
    } else if holders.any(|holder| is_in_namespace(&holder.service)) {
        // A project's own name wins, even on a network that the client is not on.
        services.retain(|service| is_in_namespace(service));
        if services.is_empty() {
            return searched.is_some().then(|| Reply::no_name(records));
        }
    } else {
        // So does a Service or alias of the namespace, and what the next search domain would find.
        let key = ObjectKey::new(namespace.clone(), name.clone());
        let is_taken = records.service(&key).is_some() || records.aliases.contains(&key);
        if is_taken || (searched.is_some() && hides_service(&name, records)) {
            return None;
        }
    }

    // A stopped service keeps its name, unless one that runs has it too.
    let runs = |service: &&ObjectKey| running_pods(service, records).next().is_some();
    if services.iter().any(runs) {
        services.retain(|service| runs(service) || is_client(service, client));
    }
    let found = services
        .into_iter()
        .flat_map(|service| addresses_of(service, client, records));
    let found = Vec::from_iter(found);
    (!found.is_empty()).then(|| addresses(query, &found, records))
}

/// Answers for a name of the cluster that lacks its last labels, such as `SERVICE.NAMESPACE`.
///
/// These clients have `ndots:1`, with which musl tries no search domain for a name that has a dot.
pub(crate) fn complete(query: &Query, client: &DockerClient, records: &Records) -> Option<Reply> {
    if query.name.iter().count() < 2 {
        return None;
    }
    let searches = [vec![client.namespace.as_str(), "svc"], vec!["svc"], vec![]];
    searches.into_iter().find_map(|labels| {
        let labels = query
            .name
            .iter()
            .chain(labels.into_iter().map(str::as_bytes));
        let mut whole = query.clone();
        whole.name = Name::from_labels(labels.chain(records.domain.iter())).ok()?;

        let found = answer(&whole, client, records).map(Answer::Reply);
        let Answer::Reply(mut reply) =
            found.unwrap_or_else(|| crate::answer::answer(&whole, records))
        else {
            return None;
        };
        for record in &mut reply.answers {
            record.name = query.name.clone();
        }
        (reply.code == ResponseCode::NoError && reply.chase.is_none()).then_some(reply)
    })
}

/// Returns the name by which a Service says that it has a fixed address of a Compose file.
pub fn fixed_address_name(address: IpAddr) -> String {
    format!("{}.address.invalid", address_label(address))
}

/// Replaces each fixed address of a service on the client's networks with the address that the service has here.
pub(crate) fn locate(servers: &[IpAddr], client: &DockerClient, records: &Records) -> Vec<IpAddr> {
    let mut found = Vec::new();
    for server in servers {
        let services = records.docker.visible(&fixed_address_name(*server), client);
        if services.is_empty() {
            found.push(*server);
        }
        for service in services {
            found.extend(addresses_of(service, client, records));
        }
    }
    found
}

/// Returns the name as the program gave it, and the namespace of the search domain if it has one.
fn split_search_domain(name: &Name, records: &Records) -> Option<(String, Option<String>)> {
    let Some(labels) = below(&records.domain, name) else {
        return Some((below(&Name::root(), name)?.join("."), None));
    };
    let [name @ .., namespace, branch] = labels.as_slice() else {
        return None;
    };
    (branch == "svc").then(|| (name.join("."), Some(namespace.clone())))
}

fn is_client(service: &ObjectKey, client: &DockerClient) -> bool {
    service.namespace == client.namespace && service.name == client.service
}

fn running_pods(service: &ObjectKey, records: &Records) -> impl Iterator<Item = IpAddr> {
    let endpoints = records.slices(service).flat_map(|slice| &slice.endpoints);
    let running = endpoints.filter(|endpoint| !endpoint.is_terminating);
    running.map(|endpoint| endpoint.address)
}

/// Returns the ClusterIP, which outlasts the Pods. A service's own Pods get Pod addresses, to bind to and to find replicas.
fn addresses_of(service: &ObjectKey, client: &DockerClient, records: &Records) -> BTreeSet<IpAddr> {
    if is_client(service, client) {
        let mut pods = BTreeSet::from_iter(running_pods(service, records));
        // The only endpoint is the client itself, perhaps at its address of before a reboot.
        if pods.len() == 1 {
            pods.clear();
        }
        pods.insert(client.address);
        return pods;
    }
    match records.service(service).map(|service| &service.kind) {
        Some(ServiceKind::Cluster(addresses)) => addresses.iter().copied().collect(),
        _ => BTreeSet::new(),
    }
}

#[cfg(test)]
mod tests;
