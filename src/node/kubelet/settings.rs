//! The kubelet's configuration.

use crate::eviction::EvictionPolicy;
use crate::node::cloud::CloudProvider;
use crate::qos::Amounts;
use crate::runtime::registries::Registries;
use crate::runtime::selection::RuntimeSelector;
use k8s_openapi::api::core::v1::Taint;
use sampan_api::link::{self, Link};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The name that containerd reports over CRI.
pub(crate) const CONTAINERD: &str = "containerd";

/// The image garbage collection policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageGc {
    /// Collection starts above this disk usage.
    pub high_percent: u8,
    /// Collection frees space down to this disk usage.
    pub low_percent: u8,
    /// Younger images stay.
    pub minimum_age: Duration,
    /// The running time after which an unused image expires.
    pub maximum_age: Option<Duration>,
}

impl ImageGc {
    /// For the `lan` nodes of clusters that were created with 0.5.0 or later.
    pub const DEFAULT_MAXIMUM_AGE: Duration = Duration::from_secs(30 * 24 * 3600);
}

#[derive(Debug, Clone)]
pub struct Settings {
    pub node_name: String,
    /// The machine's host name.
    pub hostname: String,
    /// The primary address first.
    pub node_ips: Vec<IpAddr>,
    /// If not, the addresses were detected.
    pub is_node_ip_given: bool,
    pub cloud: CloudProvider,
    /// Reported in the node's status only.
    pub external_ips: Vec<IpAddr>,
    pub internal_dns_names: Vec<String>,
    pub external_dns_names: Vec<String>,
    /// `<data-dir>/agent`.
    pub agent_dir: PathBuf,
    /// Exists from `sampan restore --from` on this machine until the volumes are marked for recovery.
    pub recovery_file: Option<PathBuf>,
    pub cluster_dns: Vec<IpAddr>,
    pub cluster_domain: String,
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    /// The resolv.conf for pods that do not use cluster DNS.
    pub resolv_conf: Option<PathBuf>,
    pub max_pods: u32,
    /// The path of the static pod manifests.
    pub static_pods: PathBuf,
    /// Where pod logs are exposed to log collectors; `None` disables it.
    pub pod_logs_dir: Option<PathBuf>,
    /// A container's log is rotated above this size.
    pub log_max_bytes: u64,
    /// Log files retained per container, including the current one.
    pub log_max_files: usize,
    /// Kernel parameters that pods may set beside the safe ones; `net.*` is a prefix.
    pub unsafe_sysctls: Option<Vec<String>>,
    /// Resources reserved for the host and Kubernetes components.
    pub reserved: Amounts,
    pub parallel_pulls: usize,
    /// Whether a cached image starts when its registry cannot be reached.
    pub image_fallback: bool,
    /// How long a pull that has such a fallback waits for the registry's first response.
    pub registry_timeout: Duration,
    pub image_sharing: bool,
    /// For the credentials of image pulls.
    pub registries: Arc<Registries>,
    /// How often the node's status is checked for changes.
    pub status_update_interval: Duration,
    pub image_gc: ImageGc,
    /// The sandbox image, if it is not the built-in one.
    pub pause_image: Option<String>,
    /// Sandboxes run the built-in program, which needs no seccomp profile.
    pub pause_confines_itself: bool,
    /// The runtime is the managed containerd, whose configuration is known.
    pub is_runtime_managed: bool,
    /// What the runtime calls itself, such as `cri-o`.
    pub runtime_name: String,
    /// Chooses between crun and runc; `None` leaves the choice to the runtime.
    pub runtime_selector: Option<Arc<RuntimeSelector>>,
    /// How many Pods share a shim of a managed runtime.
    pub pods_per_shim: usize,
    pub eviction: EvictionPolicy,
    /// How long Pods may take to stop when the machine shuts down.
    pub shutdown_grace: Duration,
    /// The share of `shutdown_grace` reserved for critical Pods, which stop last.
    pub shutdown_grace_critical: Duration,
    /// Where plugins expect the kubelet's directory; `None`: they are configured with `agent_dir`.
    pub root_dir: Option<PathBuf>,
    /// Whether an agent keeps on disk what it needs to start its Pods without a server.
    pub offline_cache: bool,
    /// Whether all Pods together are limited to the memory that the host can spare.
    pub memory_guard: bool,
    /// Where the kubelet's server listens.
    pub port: u16,
    /// What the node reports as its kubelet's version.
    pub version: String,
    /// As Go names it (`amd64`).
    pub architecture: &'static str,
}

impl Settings {
    /// Whether the node pays for every byte.
    pub(crate) fn is_metered(&self) -> bool {
        Link::from_label(self.labels.get(link::LABEL).map(String::as_str)) == Link::Metered
    }

    pub const DEFAULT_MAX_PODS: u32 = 110;
    pub const DEFAULT_PORT: u16 = 10250;

    /// Settings with all defaults.
    pub fn new(node_name: impl Into<String>, agent_dir: impl Into<PathBuf>) -> Self {
        let node_name = node_name.into();
        let agent_dir = agent_dir.into();
        Self {
            hostname: node_name.clone(),
            node_name,
            node_ips: Vec::new(),
            is_node_ip_given: false,
            cloud: CloudProvider::default(),
            external_ips: Vec::new(),
            internal_dns_names: Vec::new(),
            external_dns_names: Vec::new(),
            static_pods: agent_dir.join("pod-manifests"),
            agent_dir,
            recovery_file: None,
            cluster_dns: Vec::new(),
            cluster_domain: "cluster.local".to_owned(),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            resolv_conf: Some(PathBuf::from("/etc/resolv.conf")),
            max_pods: Self::DEFAULT_MAX_PODS,
            pod_logs_dir: Some(PathBuf::from("/var/log/pods")),
            log_max_bytes: 10 << 20,
            log_max_files: 5,
            unsafe_sysctls: None,
            reserved: Amounts::new(),
            parallel_pulls: 3,
            image_fallback: true,
            registry_timeout: Duration::from_secs(8),
            image_sharing: true,
            registries: Arc::default(),
            status_update_interval: Duration::from_secs(10),
            image_gc: ImageGc {
                high_percent: 85,
                low_percent: 80,
                minimum_age: Duration::from_secs(120),
                maximum_age: None,
            },
            pause_image: None,
            pause_confines_itself: false,
            is_runtime_managed: false,
            runtime_name: CONTAINERD.to_owned(),
            runtime_selector: None,
            pods_per_shim: 16,
            eviction: EvictionPolicy::default(),
            shutdown_grace: Duration::from_secs(60),
            shutdown_grace_critical: Duration::from_secs(10),
            offline_cache: true,
            memory_guard: true,
            root_dir: None,
            port: Self::DEFAULT_PORT,
            version: sampan_api::kubernetes_version!(full).to_owned(),
            architecture: architecture(),
        }
    }

    #[cfg(test)]
    pub(crate) fn for_test() -> Self {
        Self::new("n1", "/nowhere")
    }
}

/// The machine's architecture as Go calls it.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}
