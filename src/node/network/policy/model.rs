//! Policies, Pods and namespaces, reduced to what rules depend on. Pure.
//!
//! Peers and ports that cannot be parsed allow nothing.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use sampan_api::selector::{LabelSet, Labels, Selector};
use sampan_netlink::nft::build::{SCTP, TCP, UDP};

/// Holds the UID under which the kubelet runs a static Pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Direction {
    Ingress,
    Egress,
}

impl Direction {
    pub const BOTH: [Self; 2] = [Self::Ingress, Self::Egress];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }
}

/// By namespace and name.
pub(super) type Namespaced<T> = BTreeMap<String, BTreeMap<String, T>>;

#[derive(Debug, Default)]
pub(super) struct Model {
    pub(super) policies: Namespaced<Policy>,
    pub(super) pods: Namespaced<PodFacts>,
    pub(super) namespaces: BTreeMap<String, LabelSet>,
    /// By node name.
    pub(super) pod_cidrs: BTreeMap<String, Vec<IpNet>>,
}

#[derive(Debug, PartialEq)]
pub(super) struct Policy {
    pub(super) resource_version: u64,
    pub(super) selector: Selector,
    /// `None` if the policy does not isolate in this direction.
    ingress: Option<Vec<Allow>>,
    egress: Option<Vec<Allow>>,
}

/// One rule of a policy; `None` stands for all.
#[derive(Debug, PartialEq)]
pub(super) struct Allow {
    pub(super) peers: Option<Vec<Peer>>,
    pub(super) ports: Option<Vec<Port>>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Peer {
    Pods(PodSelection),
    Block { cidr: IpNet, except: Vec<IpNet> },
}

#[derive(Debug, PartialEq)]
pub(super) struct PodSelection {
    /// Equal for equal selections, which share a set.
    pub(super) id: u64,
    pub(super) namespaces: Namespaces,
    pub(super) pods: Selector,
}

#[derive(Debug, PartialEq)]
pub(super) enum Namespaces {
    Named(String),
    Matching(Selector),
}

/// With the protocol's number.
#[derive(Debug, PartialEq, Hash)]
pub(super) enum Port {
    Range(u8, RangeInclusive<u16>),
    Named(u8, String),
}

#[derive(Debug, PartialEq)]
pub(super) struct PodFacts {
    pub(super) uid: String,
    pub(super) labels: LabelSet,
    pub(super) node: String,
    /// Empty for a Pod that has finished or uses the host network.
    pub(super) addresses: Vec<IpAddr>,
    /// Name, protocol and number.
    pub(super) named_ports: Vec<(String, u8, u16)>,
}

impl Policy {
    pub(super) fn of(policy: &NetworkPolicy) -> Self {
        let namespace = policy.metadata.namespace.as_deref().unwrap_or_default();
        let spec = policy.spec.clone().unwrap_or_default();
        let isolates = |kind: &str| spec.policy_types.iter().flatten().any(|one| one == kind);
        let allow = |peers: &Option<Vec<_>>, ports: &Option<Vec<_>>| Allow {
            peers: unless_empty(peers, |peer| Peer::of(peer, namespace)),
            ports: unless_empty(ports, Port::of),
        };
        let (ingress, egress) = (spec.ingress.iter().flatten(), spec.egress.iter().flatten());
        Self {
            resource_version: resource_version(&policy.metadata),
            selector: selector(spec.pod_selector.as_ref()).unwrap_or_else(Selector::everything),
            ingress: isolates("Ingress")
                .then(|| ingress.map(|r| allow(&r.from, &r.ports)).collect()),
            egress: isolates("Egress").then(|| egress.map(|r| allow(&r.to, &r.ports)).collect()),
        }
    }

    pub(super) fn rules(&self, direction: Direction) -> Option<&[Allow]> {
        match direction {
            Direction::Ingress => self.ingress.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

fn unless_empty<T, U>(given: &Option<Vec<T>>, read: impl Fn(&T) -> Option<U>) -> Option<Vec<U>> {
    let given = given.as_ref().filter(|given| !given.is_empty())?;
    Some(given.iter().filter_map(read).collect())
}

/// A missing selector selects everything.
fn selector(given: Option<&LabelSelector>) -> Option<Selector> {
    let Some(given) = given else {
        return Some(Selector::everything());
    };
    Selector::from_object(&serde_json::to_value(given).ok()?).ok()
}

impl PodSelection {
    /// `labels` are the namespace's, if it is known.
    pub(super) fn selects_namespace(&self, namespace: &str, labels: Option<&impl Labels>) -> bool {
        match &self.namespaces {
            Namespaces::Named(name) => name == namespace,
            Namespaces::Matching(selector) => labels.is_some_and(|labels| selector.matches(labels)),
        }
    }

    pub(super) fn selects_any(&self, label_sets: &[&[(&str, &str)]]) -> bool {
        label_sets.iter().any(|labels| {
            let owned = labels
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            self.pods.matches(&BTreeMap::from_iter(owned))
        })
    }
}

impl Peer {
    /// Whether it is an address block that has this address.
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        matches!(self, Self::Block { cidr, except } if cidr.contains(&address) && !except.iter().any(|hole| hole.contains(&address)))
    }

    fn of(peer: &NetworkPolicyPeer, namespace: &str) -> Option<Self> {
        if let Some(block) = &peer.ip_block {
            let except = block.except.iter().flatten();
            return Some(Self::Block {
                cidr: block.cidr.parse().ok()?,
                except: except
                    .map(|cidr| cidr.parse().ok())
                    .collect::<Option<_>>()?,
            });
        }
        let namespaces = match &peer.namespace_selector {
            None => Namespaces::Named(namespace.to_owned()),
            given => Namespaces::Matching(selector(given.as_ref())?),
        };
        let pods = selector(peer.pod_selector.as_ref())?;
        Some(Self::Pods(PodSelection {
            id: digest(format!("{namespaces:?} {pods:?}")),
            namespaces,
            pods,
        }))
    }
}

impl Port {
    fn of(port: &NetworkPolicyPort) -> Option<Self> {
        let protocol = protocol(port.protocol.as_deref())?;
        Some(match &port.port {
            None => Self::Range(protocol, 0..=u16::MAX),
            Some(IntOrString::String(name)) => Self::Named(protocol, name.clone()),
            Some(IntOrString::Int(first)) => {
                let last = port.end_port.unwrap_or(*first);
                Self::Range(protocol, (*first).try_into().ok()?..=last.try_into().ok()?)
            }
        })
    }
}

pub(super) fn protocol(name: Option<&str>) -> Option<u8> {
    match name {
        None | Some("TCP") => Some(TCP),
        Some("UDP") => Some(UDP),
        Some("SCTP") => Some(SCTP),
        Some(_) => None,
    }
}

impl PodFacts {
    pub(super) fn of(pod: &Pod) -> Self {
        let (spec, status) = (pod.spec.as_ref(), pod.status.as_ref());
        let phase = status.and_then(|status| status.phase.as_deref());
        let has_own_address = !matches!(phase, Some("Succeeded" | "Failed"))
            && spec.is_some_and(|spec| spec.host_network != Some(true));
        let ips = status.filter(|_| has_own_address).into_iter();
        let ips = ips.flat_map(|status| status.pod_ips.iter().flatten());
        let containers = spec.into_iter().flat_map(|spec| {
            let init = spec.init_containers.iter().flatten();
            let sidecars = init.filter(|one| one.restart_policy.as_deref() == Some("Always"));
            spec.containers.iter().chain(sidecars)
        });
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        let named = ports.filter_map(|port| {
            let number = port.container_port.try_into().ok()?;
            Some((
                port.name.clone()?,
                protocol(port.protocol.as_deref())?,
                number,
            ))
        });
        let mirrored = sampan_client::nodes::annotation(&pod.metadata, MIRROR_ANNOTATION);
        let uid = mirrored.or(pod.metadata.uid.as_deref());
        Self {
            uid: uid.unwrap_or_default().to_owned(),
            labels: labels(&pod.metadata),
            node: spec
                .and_then(|spec| spec.node_name.clone())
                .unwrap_or_default(),
            addresses: ips.filter_map(|one| one.ip.parse().ok()).collect(),
            named_ports: named.collect(),
        }
    }
}

pub(super) fn labels(metadata: &ObjectMeta) -> LabelSet {
    metadata.labels.clone().unwrap_or_default().into()
}

pub(super) fn resource_version(metadata: &ObjectMeta) -> u64 {
    let text = metadata.resource_version.as_deref();
    text.and_then(|text| text.parse().ok()).unwrap_or_default()
}

/// For the names of chains and sets. It may differ between releases, as each start replaces the table.
pub(super) fn digest(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
