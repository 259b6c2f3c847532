//! Pods on Docker networks: which they are, and their resolver at Docker's address.
//!
//! Cluster DNS answers such a Pod by its networks. It learns them here, because the API has a Pod's address only after
//! its containers have started. See `docs/decisions/0444-docker-names.md`.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use sampan_host::sysctl;
use sampan_netlink::Namespace;
use sampan_netlink::nft::build::{
    Field, TCP, UDP, destination_port, dnat, in_network, masquerade, pick_random, protocol,
    was_redirected,
};
use sampan_netlink::nft::expr::FIRST_REGISTER;
use sampan_netlink::nft::set::Key;
use sampan_netlink::nft::{
    BaseChain, ChainType, Connection, Family, Hook, KeyType, Rule, Ruleset, Table, priority,
};
use sampan_types::keys;
use serde::{Deserialize, Serialize};

use crate::attach::AttachError;
use crate::cni::protocol::Request;
use crate::rules::{chain, guard_loopback, loopback};

/// The CNI capability with which the runtime passes a Pod's annotations.
pub(crate) const ANNOTATIONS_CAPABILITY: &str = "io.kubernetes.cri.pod-annotations";

/// On a Pod: the addresses of the servers that resolve its outside names, separated by commas.
pub const DOCKER_DNS: &str = "docker.sampan.io/dns";
const MAX_NAMESERVERS: usize = 8;

const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const DNS_PORT: u16 = 53;
const TABLE_NAME: &str = "sampan-resolver";

/// What a Pod's annotations say about its Docker networks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The Service that has the Pod's own names; empty if it has none.
    pub service: String,
    pub networks: Vec<String>,
    /// The servers for outside names; empty for the node's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nameservers: Vec<IpAddr>,
}

/// A Pod of this node that is on Docker networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerPod {
    pub namespace: String,
    pub membership: Membership,
    /// Whether all its networks are internal.
    pub is_enclosed: bool,
    pub(crate) network_namespace: PathBuf,
}

impl DockerPod {
    /// Opens a non-blocking socket in the Pod's network namespace. Blocking.
    pub fn open_socket(&self, family: AddressFamily, kind: SocketType) -> io::Result<OwnedFd> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let opened = Namespace::open(&self.network_namespace)
            .and_then(|namespace| namespace.run(|| socket_with(family, kind, flags, None)));
        Ok(opened.map_err(io::Error::other)??)
    }
}

impl Membership {
    /// Returns `None` for a Pod that is on no Docker network.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let annotations = &request.config["runtimeConfig"][ANNOTATIONS_CAPABILITY];
        let networks = annotations[keys::DOCKER_NETWORKS].as_str()?.split(',');
        let service = annotations[keys::DOCKER_SERVICE]
            .as_str()
            .unwrap_or_default();
        let servers = annotations[DOCKER_DNS].as_str().unwrap_or_default();
        let servers = servers.split(',').flat_map(|text| text.trim().parse());
        Some(Self {
            nameservers: servers.take(MAX_NAMESERVERS).collect(),
            service: service.to_owned(),
            networks: networks.map(|name| name.trim().to_owned()).collect(),
        })
    }
}

/// Sends a Pod's queries for Docker's resolver to cluster DNS. The rules are in the Pod's namespace, and end with it.
pub(crate) fn redirect_resolver(
    namespace: &Namespace,
    interface: &str,
    cluster_dns: Ipv4Addr,
) -> Result<(), AttachError> {
    let rules = render(cluster_dns).replace(&Table::new(Family::Ip, TABLE_NAME));
    Connection::open_in(namespace)?.commit(&rules)?;

    // A query starts with a loopback address as its source, which the kernel would not route.
    let key = format!("net.ipv4.conf.{interface}.route_localnet");
    namespace
        .run(|| sysctl::write(&key, "1"))?
        .map_err(|error| AttachError::Broken(format!("cannot set {key} in the pod: {error}")))
}

fn render(cluster_dns: Ipv4Addr) -> Ruleset {
    let family = Family::Ip;
    let target = [Key::new()
        .address(cluster_dns.into())
        .port(DNS_PORT)
        .bytes()];
    let types = [KeyType::address(false), KeyType::Port];
    let resolver = IpAddr::from(RESOLVER).into();
    let redirect = |number| {
        Rule::new()
            .with(in_network(
                Field::DestinationAddress(family),
                resolver,
                true,
            ))
            .with(protocol(number))
            .with(destination_port(DNS_PORT))
            .with(pick_random(&target, &types, FIRST_REGISTER))
            .with([dnat(family, FIRST_REGISTER)])
    };
    let from_pod_address = Rule::new()
        .with(in_network(
            Field::SourceAddress(family),
            loopback(family),
            true,
        ))
        .with(in_network(
            Field::DestinationAddress(family),
            loopback(family),
            false,
        ))
        .with(was_redirected())
        .with([masquerade()]);

    let mut rules = Ruleset::default();
    let base = BaseChain::new(ChainType::Nat, Hook::Output, priority::DSTNAT);
    rules.chain("nat-output", chain(base, [UDP, TCP].map(redirect).into()));
    let base = BaseChain::new(ChainType::Nat, Hook::Postrouting, priority::SRCNAT);
    rules.chain("nat-postrouting", chain(base, vec![from_pod_address]));
    let base = BaseChain::new(ChainType::Filter, Hook::Prerouting, priority::RAW);
    rules.chain("raw-prerouting", chain(base, vec![guard_loopback(family)]));
    rules
}
