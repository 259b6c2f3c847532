//! Whether policies allow one connection, decided on the model that the kernel's rules are rendered from. Pure.

use std::net::IpAddr;

use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Map, Value};

use super::model::{self, Allow, Direction, Namespaces, Peer, PodSelection, Policy, Port};
use super::render::{DNS_LABELS, DNS_PORT, DNS_PORT_NAMES, INGRESS_LABELS, SYSTEM_NAMESPACE};

pub type LabelMap = Map<String, Value>;

/// The other end of a connection.
#[derive(Debug, Clone, Copy)]
pub enum Party<'a> {
    Pod {
        namespace: &'a str,
        labels: &'a LabelMap,
    },
    BuiltInDns,
    BuiltInIngress,
}

impl Party<'_> {
    pub fn namespace(&self) -> &str {
        match self {
            Self::Pod { namespace, .. } => namespace,
            Self::BuiltInDns | Self::BuiltInIngress => SYSTEM_NAMESPACE,
        }
    }

    fn has_labels_of(&self, selection: &PodSelection) -> bool {
        match self {
            Self::Pod { labels, .. } => selection.pods.matches(*labels),
            Self::BuiltInDns => selection.selects_any(DNS_LABELS),
            Self::BuiltInIngress => selection.selects_any(INGRESS_LABELS),
        }
    }
}

/// A port of the Pod that is connected to.
#[derive(Debug, Clone, Copy)]
pub struct Destination<'a> {
    pub protocol: &'a str,
    pub number: u16,
    pub name: Option<&'a str>,
}

impl Destination<'_> {
    pub const DNS: Destination<'static> = Destination {
        protocol: "UDP",
        number: DNS_PORT,
        name: Some(DNS_PORT_NAMES[0].1),
    };

    fn is(&self, port: &Port) -> bool {
        let own = model::protocol(Some(self.protocol));
        match port {
            Port::Range(protocol, range) => Some(*protocol) == own && range.contains(&self.number),
            Port::Named(protocol, name) => {
                Some(*protocol) == own && self.name == Some(name.as_str())
            }
        }
    }
}

/// The policies that isolate one Pod in one direction.
#[derive(Debug)]
pub struct Isolation {
    direction: Direction,
    policies: Vec<(String, Policy)>,
}

impl Isolation {
    /// `policies` are those of the Pod's namespace.
    pub fn of(policies: &[NetworkPolicy], labels: &LabelMap, direction: Direction) -> Self {
        let named = |one: &NetworkPolicy| {
            (
                one.metadata.name.clone().unwrap_or_default(),
                Policy::of(one),
            )
        };
        let isolates = |(_, one): &(String, Policy)| {
            one.rules(direction).is_some() && one.selector.matches(labels)
        };
        Self {
            direction,
            policies: policies.iter().map(named).filter(isolates).collect(),
        }
    }

    pub fn is_isolated(&self) -> bool {
        !self.policies.is_empty()
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.policies.iter().map(|(name, _)| name.as_str())
    }

    fn rules<'a>(&'a self, port: Destination<'a>) -> impl Iterator<Item = &'a Allow> {
        let all = self
            .policies
            .iter()
            .flat_map(|(_, one)| one.rules(self.direction).unwrap_or_default());
        all.filter(move |allow| {
            allow
                .ports
                .as_ref()
                .is_none_or(|ports| ports.iter().any(|one| port.is(one)))
        })
    }

    fn peers<'a>(&'a self, port: Destination<'a>) -> impl Iterator<Item = &'a Peer> {
        self.rules(port)
            .flat_map(|allow| allow.peers.iter().flatten())
    }

    pub fn has_rule_for(&self, port: Destination<'_>) -> bool {
        self.rules(port).next().is_some()
    }

    pub fn allows_all(&self, port: Destination<'_>) -> bool {
        !self.is_isolated() || self.rules(port).any(|allow| allow.peers.is_none())
    }

    pub fn has_address_block(&self, port: Destination<'_>) -> bool {
        self.peers(port)
            .any(|peer| matches!(peer, Peer::Block { .. }))
    }

    /// Whether [`Self::allows_party`] depends on the labels of namespaces.
    pub fn selects_namespaces(&self, port: Destination<'_>) -> bool {
        self.peers(port).any(|peer| matches!(peer, Peer::Pods(one) if matches!(one.namespaces, Namespaces::Matching(_))))
    }

    pub fn allows_address(&self, port: Destination<'_>, address: IpAddr) -> bool {
        self.allows_all(port) || self.peers(port).any(|peer| peer.contains(address))
    }

    pub fn allows_party(
        &self,
        port: Destination<'_>,
        party: Party<'_>,
        namespace_labels: Option<&LabelMap>,
    ) -> bool {
        let selects = |one: &PodSelection| {
            one.selects_namespace(party.namespace(), namespace_labels) && party.has_labels_of(one)
        };
        self.allows_all(port)
            || self
                .peers(port)
                .any(|peer| matches!(peer, Peer::Pods(one) if selects(one)))
    }
}
