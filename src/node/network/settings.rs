//! The pod network's settings and paths.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use sampan_netlink::nft::{Family, Table};

use crate::key::PrivateKey;
use crate::overlay::Backend;

pub const TABLE_NAME: &str = "sampan-network";
/// The link that holds the node's address in its pod range and the route for services.
pub const NODE_LINK: &str = "sampan0";
/// Its other end, in the same namespace: not every kernel has a dummy device.
pub const NODE_LINK_PEER: &str = "sampan0p";
/// Marks our routes, so that others' are never touched (`rtm_protocol`; no well-known number).
pub const ROUTE_PROTOCOL: u8 = 83;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    pub paths: Paths,
    pub node_name: String,
    /// `interface_ips` first. Pod traffic uses the first address of each family.
    pub node_ips: Vec<IpAddr>,
    /// The addresses of `--flannel-iface` that take the place of node IPs for Pod traffic.
    pub interface_ips: Vec<IpAddr>,
    pub cluster_cidrs: Vec<IpNet>,
    pub service_cidrs: Vec<IpNet>,
    /// The addresses of the `kube-dns` Service.
    pub cluster_dns: Vec<IpAddr>,
    /// What the runtime is to run as CNI plugin: our own executable.
    pub executable: PathBuf,
    pub backend: Backend,
    /// `--flannel-external-ip`.
    pub use_external_ips: bool,
    /// Set if the backend is WireGuard.
    pub wireguard_key: Option<PrivateKey>,
}

/// Paths below the agent's data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Paths {
    /// Holds the address allocations and the cached node list.
    pub state: PathBuf,
    /// Where the runtime looks for plugins.
    pub cni_bin: PathBuf,
    /// Where the runtime looks for network configurations.
    pub cni_conf: PathBuf,
}

impl Paths {
    /// `agent_dir` is `<data-dir>/agent`.
    pub fn new(agent_dir: &Path) -> Self {
        Self {
            state: agent_dir.join("network"),
            cni_bin: agent_dir.join("cni/bin"),
            cni_conf: agent_dir.join("cni/conf"),
        }
    }

    pub fn socket(&self) -> PathBuf {
        self.state.join("cni.sock")
    }

    pub fn addresses(&self) -> PathBuf {
        self.state.join("addresses")
    }

    pub fn wireguard_key(&self) -> PathBuf {
        self.state.join("wireguard.key")
    }

    /// The cached node list, for a start without the API.
    pub fn last_node(&self) -> PathBuf {
        self.state.join("node.json")
    }
}

impl Settings {
    pub fn new(agent_dir: &Path, node_name: impl Into<String>, executable: PathBuf) -> Self {
        Self {
            paths: Paths::new(agent_dir),
            node_name: node_name.into(),
            node_ips: Vec::new(),
            interface_ips: Vec::new(),
            cluster_cidrs: Vec::new(),
            service_cidrs: Vec::new(),
            cluster_dns: Vec::new(),
            executable,
            backend: Backend::default(),
            use_external_ips: false,
            wireguard_key: None,
        }
    }

    /// Sends and receives Pod traffic at these addresses, in place of the node IPs of their families.
    pub fn use_interface_ips(&mut self, ips: Vec<IpAddr>) {
        self.node_ips = [&ips[..], &self.node_ips[..]].concat();
        self.interface_ips = ips;
    }

    /// The families that pods have addresses of.
    pub fn families(&self) -> Vec<Family> {
        let has = |ipv6: bool| {
            self.cluster_cidrs
                .iter()
                .any(|c| c.addr().is_ipv6() == ipv6)
        };
        let mut families = Vec::new();
        if has(false) || !has(true) {
            families.push(Family::Ip);
        }
        if has(true) {
            families.push(Family::Ip6);
        }
        families
    }
}

pub fn table(family: Family) -> Table {
    Table::new(family, TABLE_NAME)
}

pub fn family_of(address: IpAddr) -> Family {
    if address.is_ipv6() {
        Family::Ip6
    } else {
        Family::Ip
    }
}
