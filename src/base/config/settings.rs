//! The resolved settings.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;

use crate::apiserver::Arguments;

/// Settings of one process. Built once by [`crate::resolve()`], then only read.
#[derive(Clone, Default)]
pub struct Settings {
    pub data_dir: PathBuf,
    pub token: Option<String>,
    pub token_file: Option<PathBuf>,
    /// Set on an agent, and on a server that joins another one.
    pub server: Option<String>,
    pub agent_token: Option<String>,
    pub agent_token_file: Option<PathBuf>,
    pub cluster_init: bool,
    pub cluster_reset: bool,
    /// Implies `disable_agent`.
    pub witness: bool,
    /// The backup that `--cluster-reset` restores.
    pub cluster_reset_restore_path: Option<PathBuf>,
    pub etcd: Etcd,
    pub backups: Backups,
    pub raft_profile: RaftProfile,
    pub bind_addresses: Vec<IpAddr>,
    pub https_listen_port: u16,
    pub advertise_addresses: Vec<IpAddr>,
    pub tls_sans: Vec<String>,
    pub certificate_lifetime: Duration,
    /// `None` leaves it as the cluster has it.
    pub renew_expired_nodes: Option<bool>,
    pub node_name: Option<String>,
    pub with_node_id: bool,
    pub node_ips: Vec<IpAddr>,
    pub node_external_ips: Vec<IpAddr>,
    pub node_internal_dns: Vec<String>,
    pub node_external_dns: Vec<String>,
    /// `--flannel-iface`.
    pub node_interface: Option<String>,
    /// `None` leaves it as the cluster has it.
    pub flannel_iface_routing: Option<bool>,
    pub flannel_backend: FlannelBackend,
    pub flannel_external_ip: bool,
    pub node_labels: Vec<(String, String)>,
    pub node_taints: Vec<Taint>,
    pub link: NodeLink,
    /// In bytes for each month.
    pub link_allowance: Option<u64>,
    pub cluster_cidrs: Vec<IpNet>,
    pub node_masks: NodeMasks,
    pub service_cidrs: Vec<IpNet>,
    pub service_node_ports: (u16, u16),
    pub cluster_dns: Vec<IpAddr>,
    pub cluster_domain: String,
    pub write_kubeconfig: PathBuf,
    pub write_kubeconfig_mode: u32,
    pub write_kubeconfig_group: Option<String>,
    pub disable_agent: bool,
    pub disable_scheduler: bool,
    pub disable_controller_manager: bool,
    /// In lower case; the daemon resolves them against its component table.
    pub disable: Vec<String>,
    /// `--default-local-storage-path`.
    pub local_storage_path: Option<PathBuf>,
    pub shutdown_flush_timeout: Duration,
    pub lb_pool: Vec<RangeInclusive<IpAddr>>,
    pub api_vip: Option<IpAddr>,
    pub container_runtime_endpoint: Option<PathBuf>,
    pub private_registry: PathBuf,
    pub disable_default_registry_endpoint: bool,
    pub snapshotter: Option<String>,
    pub default_runtime: Option<DefaultRuntime>,
    pub pause_image: Option<String>,
    pub resolv_conf: Option<PathBuf>,
    pub kubelet_args: Vec<(String, String)>,
    pub apiserver: Arguments,
    /// Path of a `KubeSchedulerConfiguration`.
    pub scheduler_config: Option<PathBuf>,
    pub node_failover: NodeFailover,
    pub node_monitor_grace_period: Option<Duration>,
    /// `terminated-pod-gc-threshold`; 0 is no limit.
    pub max_finished_pods: Option<usize>,
    /// Health and metrics endpoints that are to listen elsewhere than on loopback, by their default port.
    pub health_addresses: BTreeMap<u16, SocketAddr>,
    pub debug: bool,
    /// One line for each option that has no effect, or another one than in k3s; each becomes a warning.
    pub notices: Vec<String>,
    /// The configuration file and its drop-ins, as far as they exist.
    pub config_files: Vec<PathBuf>,
    /// The node was installed as k3s is, and follows k3s where playbooks rely on that.
    pub is_k3s_mode: bool,
    /// The data directory holds a trial restore, and these settings are confined to it. No option sets this.
    pub is_trial: bool,
    /// In k3s mode, the directory whose manifests are applied beside our own.
    pub k3s_manifests_dir: Option<PathBuf>,
}

/// An external etcd as the datastore.
#[derive(Clone, Default)]
pub struct Etcd {
    pub endpoints: Vec<String>,
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
}

impl Etcd {
    pub fn is_set(&self) -> bool {
        !self.endpoints.is_empty()
    }
}

/// Scheduled backups.
#[derive(Clone, Default)]
pub struct Backups {
    pub disabled: bool,
    /// A cron expression, which the daemon parses.
    pub schedule: String,
    /// 0 retains all.
    pub retention: usize,
    pub directory: Option<PathBuf>,
    pub s3: S3,
}

/// k3s's `--etcd-s3*` options. An empty string means unset.
#[derive(Clone, Default)]
pub struct S3 {
    pub is_enabled: bool,
    pub endpoint: String,
    pub ca_file: Option<PathBuf>,
    pub skips_verification: bool,
    pub is_insecure: bool,
    pub bucket: String,
    pub folder: String,
    pub region: String,
    pub access_key: String,
    pub secret_key: String,
    pub session_token: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RaftProfile {
    #[default]
    Fast,
    Slow,
}

impl RaftProfile {
    pub fn name(self) -> &'static str {
        match self {
            Self::Fast => "fast",
            Self::Slow => "slow",
        }
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut all = [Self::Fast, Self::Slow].into_iter();
        all.find(|one| one.name().eq_ignore_ascii_case(text))
            .ok_or_else(|| "expected fast or slow".to_owned())
    }
}

/// The value of `--default-runtime`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultRuntime {
    Crun,
    Runc,
}

impl DefaultRuntime {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "crun" => Ok(Self::Crun),
            "runc" => Ok(Self::Runc),
            _ => Err("expected crun or runc; for another runtime, such as nvidia, set runtimeClassName in its Pods".to_owned()),
        }
    }
}

/// The value of `--link`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NodeLink {
    #[default]
    Lan,
    Wan,
    Metered,
}

impl NodeLink {
    pub fn name(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::Wan => "wan",
            Self::Metered => "metered",
        }
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut all = [Self::Lan, Self::Wan, Self::Metered].into_iter();
        all.find(|link| link.name().eq_ignore_ascii_case(text))
            .ok_or_else(|| "expected lan, wan or metered".to_owned())
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NodeFailover {
    #[default]
    Fast,
    Upstream,
}

impl NodeFailover {
    pub fn name(self) -> &'static str {
        match self {
            Self::Fast => "fast",
            Self::Upstream => "upstream",
        }
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "fast" => Ok(Self::Fast),
            "upstream" => Ok(Self::Upstream),
            _ => Err("expected fast or upstream".to_owned()),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FlannelBackend {
    #[default]
    Vxlan,
    HostGw,
    WireguardNative,
    None,
}

impl FlannelBackend {
    pub fn name(self) -> &'static str {
        match self {
            Self::Vxlan => "vxlan",
            Self::HostGw => "host-gw",
            Self::WireguardNative => "wireguard-native",
            Self::None => "none",
        }
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut all = [Self::Vxlan, Self::HostGw, Self::WireguardNative, Self::None].into_iter();
        all.find(|one| one.name().eq_ignore_ascii_case(text))
            .ok_or_else(|| "expected vxlan, host-gw, wireguard-native or none".to_owned())
    }
}

/// Prefix lengths of the per-node Pod CIDRs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeMasks {
    pub ipv4: u8,
    pub ipv6: u8,
}

impl Default for NodeMasks {
    fn default() -> Self {
        Self { ipv4: 24, ipv6: 64 }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Taint {
    pub key: String,
    pub value: String,
    pub effect: String,
}

/// Prints only the fields that identify the process: the token must not reach the logs.
impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Settings")
            .field("data_dir", &self.data_dir)
            .field("server", &self.server)
            .field("node_name", &self.node_name)
            .field("has_token", &self.token.is_some())
            .finish_non_exhaustive()
    }
}

impl Settings {
    /// Where the health endpoint with this default port listens. It stays reachable on loopback unless its port is moved.
    pub fn health_listeners(&self, port: u16) -> Vec<SocketAddr> {
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        match self.health_addresses.get(&port) {
            None => vec![loopback],
            Some(&set) if set.ip().is_unspecified() || set.port() != port || set == loopback => {
                vec![set]
            }
            Some(&set) => vec![set, loopback],
        }
    }

    /// Pods and agents reach the API by the cluster's primary address family.
    pub(crate) fn default_bind_address(&mut self) {
        let services = self.service_cidrs.first().map(IpNet::addr);
        let is_ipv6 = services
            .iter()
            .chain(self.node_ips.first())
            .any(IpAddr::is_ipv6);
        if self.bind_addresses.is_empty() {
            self.bind_addresses.push(match is_ipv6 {
                true => std::net::Ipv6Addr::UNSPECIFIED.into(),
                false => Ipv4Addr::UNSPECIFIED.into(),
            });
        }
    }

    pub(crate) fn note(&mut self, notice: String) {
        if !self.notices.contains(&notice) {
            self.notices.push(notice);
        }
    }

    pub fn server_dir(&self) -> PathBuf {
        self.data_dir.join("server")
    }

    pub fn agent_dir(&self) -> PathBuf {
        self.data_dir.join("agent")
    }

    /// Outside the server directory, which a restore replaces.
    pub fn backup_dir(&self) -> PathBuf {
        let given = self.backups.directory.clone();
        given.unwrap_or_else(|| self.data_dir.join("backups"))
    }

    /// The files that a server with these settings reads; they need not exist.
    pub fn input_files(&self) -> impl Iterator<Item = &PathBuf> {
        let api = &self.apiserver;
        let named = [
            &self.token_file,
            &self.agent_token_file,
            &self.scheduler_config,
            &self.etcd.ca_file,
            &self.etcd.cert_file,
            &self.etcd.key_file,
            &self.backups.s3.ca_file,
            &api.access.configuration_file,
            &api.access.webhook.kubeconfig,
            &api.admission.configuration_file,
            &api.audit.policy_file,
            &api.audit.webhook.kubeconfig,
            &api.encryption.configuration_file,
            &api.identity.configuration_file,
            &api.identity.oidc.ca_file,
            &api.identity.token_auth_file,
            &api.identity.webhook.kubeconfig,
        ];
        let own = self.config_files.iter().chain([&self.private_registry]);
        own.chain(named.into_iter().flatten())
    }

    /// Where local-path volumes are unless `--default-local-storage-path` is set.
    pub fn storage_dir(&self) -> PathBuf {
        self.data_dir.join("storage")
    }

    /// The cluster's DNS address: as given, else the tenth address of the first service range.
    pub fn cluster_dns_address(&self) -> Option<IpAddr> {
        self.cluster_dns
            .first()
            .copied()
            .or_else(|| nth_address(self.service_cidrs.first()?, 10))
    }

    /// The address of the `kubernetes` Service: the first one of the first service range.
    pub fn kubernetes_service_address(&self) -> Option<IpAddr> {
        nth_address(self.service_cidrs.first()?, 1)
    }

    /// Where clients on this machine reach the API.
    pub fn local_url(&self) -> String {
        format!("https://{}", self.local_address())
    }

    /// The same without a scheme.
    pub fn local_address(&self) -> SocketAddr {
        let bound = self.bind_addresses.first().copied();
        let address = bound
            .filter(|address| !address.is_unspecified())
            .unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
        SocketAddr::new(address, self.https_listen_port)
    }
}

/// The address at offset `index` from the network address, if it is within the range.
pub fn nth_address(range: &IpNet, index: u32) -> Option<IpAddr> {
    let address = match range.network() {
        IpAddr::V4(network) => IpAddr::V4(u32::from(network).checked_add(index)?.into()),
        IpAddr::V6(network) => IpAddr::V6(u128::from(network).checked_add(index.into())?.into()),
    };
    range.contains(&address).then_some(address)
}

/// Resolves a relative `path` from the command line; separate so that resolving options does no I/O.
pub fn absolute(path: &Path, working_directory: &Path) -> PathBuf {
    if path.is_absolute() {
        path.to_owned()
    } else {
        working_directory.join(path)
    }
}
