//! A service and its parts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Deserialize;

use super::StringMap;

/// The pull policy of a local build. No flag overrides it: a registry may have a stranger's image of that name.
pub(crate) const BUILT: &str = "built";

/// A service, with `extends`, `env_file` and `label_file` resolved.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Service {
    /// Absent only beside `build`, or `provider`, which is unmodelled.
    pub image: Option<String>,
    pub build: Option<Build>,
    pub pull_policy: Option<String>,
    pub profiles: Vec<String>,
    pub container_name: Option<String>,
    pub labels: StringMap,

    /// An empty list clears the image's entrypoint.
    pub entrypoint: Option<Vec<String>>,
    pub command: Option<Vec<String>>,
    /// `None` for a variable that is passed through but not set.
    pub environment: BTreeMap<String, Option<String>>,
    pub working_dir: Option<String>,
    pub init: Option<bool>,
    pub stdin_open: bool,
    pub tty: bool,

    /// Includes what `links`, `volumes_from` and `service:` modes imply. An optional dependency may be disabled.
    pub depends_on: BTreeMap<String, Dependency>,
    pub healthcheck: Option<Healthcheck>,
    /// As written: `no`, `always`, `unless-stopped` or `on-failure[:N]`.
    pub restart: Option<String>,
    pub post_start: Vec<Hook>,
    pub pre_stop: Vec<Hook>,
    pub stop_signal: Option<String>,
    pub stop_grace_period: Option<Duration>,
    pub scale: Option<u32>,
    pub deploy: Deploy,

    pub user: Option<String>,
    pub group_add: Vec<String>,
    pub privileged: bool,
    pub read_only: bool,
    pub cap_add: Vec<String>,
    pub cap_drop: Vec<String>,
    pub security_opt: Vec<String>,
    pub sysctls: StringMap,
    pub ipc: Option<String>,
    pub pid: Option<String>,
    pub userns_mode: Option<String>,
    pub runtime: Option<String>,

    pub cpus: Option<f64>,
    pub cpu_period: Option<i64>,
    pub cpu_quota: Option<i64>,
    pub mem_limit: Option<i64>,
    pub mem_reservation: Option<i64>,
    /// Memory and swap together; -1 is unlimited.
    pub memswap_limit: Option<i64>,
    pub shm_size: Option<i64>,
    pub pids_limit: Option<i64>,
    pub ulimits: BTreeMap<String, Ulimit>,

    pub network_mode: Option<String>,
    /// Empty with a `network_mode`; otherwise `default` unless the file names others.
    pub networks: BTreeMap<String, ServiceNetwork>,
    pub ports: Vec<Port>,
    /// As written: `PORT[-PORT][/PROTOCOL]`.
    pub expose: Vec<String>,
    /// `SERVICE[:ALIAS]`.
    pub links: Vec<String>,
    pub hostname: Option<String>,
    pub domainname: Option<String>,
    /// `NAME=ADDRESS`, where the address may be `host-gateway`.
    pub extra_hosts: Vec<String>,
    pub dns: Vec<String>,
    pub dns_opt: Vec<String>,
    pub dns_search: Vec<String>,

    pub volumes: Vec<Mount>,
    /// `SERVICE[:MODE]` or `container:NAME[:MODE]`.
    pub volumes_from: Vec<String>,
    /// `PATH[:OPTIONS]`.
    pub tmpfs: Vec<String>,
    pub devices: Vec<Device>,
    pub secrets: Vec<FileMount>,
    pub configs: Vec<FileMount>,
}

/// How a service's image is built.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Build {
    /// An absolute path, or a URL.
    pub context: String,
    /// Relative to the context.
    pub dockerfile: Option<String>,
    pub dockerfile_inline: Option<String>,
    pub args: StringMap,
    pub labels: StringMap,
    pub additional_contexts: StringMap,
    pub target: Option<String>,
    pub network: Option<String>,
    pub no_cache: bool,
    pub pull: bool,
}

/// An entry of `depends_on`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Dependency {
    pub condition: Condition,
    pub required: bool,
    pub restart: bool,
}

/// The state of a dependency that a service waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    #[default]
    ServiceStarted,
    ServiceHealthy,
    ServiceCompletedSuccessfully,
}

/// A health check. What is absent comes from the image.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Healthcheck {
    /// Empty, or begins with `CMD`, `CMD-SHELL` or `NONE`.
    pub test: Vec<String>,
    pub disable: bool,
    pub interval: Option<Duration>,
    pub timeout: Option<Duration>,
    pub retries: Option<u32>,
    pub start_period: Option<Duration>,
    pub start_interval: Option<Duration>,
}

/// A command of `post_start` or `pre_stop`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Hook {
    pub command: Vec<String>,
}

/// The `deploy` section.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Deploy {
    pub replicas: Option<u32>,
    pub resources: Resources,
    pub restart_policy: Option<RestartPolicy>,
}

/// `deploy.resources`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Resources {
    pub limits: ResourceAmounts,
    pub reservations: ResourceAmounts,
}

/// Limits or reservations.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ResourceAmounts {
    pub cpus: Option<f64>,
    pub memory: Option<i64>,
    pub pids: Option<i64>,
}

/// A value of `ulimits`. A negative number is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum Ulimit {
    Both(i64),
    Pair { soft: i64, hard: i64 },
}

impl Ulimit {
    pub fn soft_and_hard(self) -> (i64, i64) {
        match self {
            Self::Both(limit) => (limit, limit),
            Self::Pair { soft, hard } => (soft, hard),
        }
    }
}

/// `deploy.restart_policy`, which takes precedence over `restart`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct RestartPolicy {
    /// As written: `none`, `on-failure` or `any`.
    pub condition: Option<String>,
    pub max_attempts: Option<u32>,
}

/// A service's membership of a network.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ServiceNetwork {
    pub aliases: Vec<String>,
    pub ipv4_address: Option<String>,
    pub ipv6_address: Option<String>,
}

/// One published container port.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Port {
    pub target: u16,
    /// A host port, or a range from which Docker picks one. Absent or 0 for any.
    pub published: Option<String>,
    pub host_ip: Option<IpAddr>,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// `ingress` or `host`, which differ only in Swarm.
    pub mode: String,
    pub name: Option<String>,
}

impl Port {
    /// The host ports of `published`.
    pub fn published_range(&self) -> Option<RangeInclusive<u16>> {
        port_range(self.published.as_deref()?)
    }
}

/// Parses `PORT` or `FIRST-LAST`.
pub fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok()?..=last.parse().ok()?;
    (!range.is_empty()).then_some(range)
}

/// An entry of a service's `volumes`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Mount {
    #[serde(rename = "type")]
    pub kind: MountKind,
    /// A host path, an image or the key of a top-level volume. Absent for an anonymous volume.
    pub source: Option<String>,
    pub target: String,
    pub read_only: bool,
    pub bind: BindOptions,
    pub volume: VolumeOptions,
    pub tmpfs: TmpfsOptions,
    pub image: ImageOptions,
}

/// The `type` of a mount.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MountKind {
    #[default]
    Volume,
    Bind,
    Tmpfs,
    Image,
    Npipe,
    Cluster,
}

/// The options of a bind mount.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct BindOptions {
    /// Whether a missing source is created as a directory, as with the short syntax.
    pub create_host_path: bool,
    pub propagation: Option<String>,
}

/// The options of a volume mount.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct VolumeOptions {
    pub nocopy: bool,
    pub subpath: Option<String>,
}

/// The options of a tmpfs mount.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct TmpfsOptions {
    pub size: Option<i64>,
    pub mode: Option<u32>,
}

/// The options of an image mount.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ImageOptions {
    pub subpath: Option<String>,
}

/// An entry of `devices`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Device {
    /// A host path or a CDI name.
    pub source: String,
    pub target: String,
    /// May be empty in the long syntax.
    pub permissions: String,
}

/// An entry of a service's `secrets` or `configs`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct FileMount {
    pub source: String,
    /// Absent for `source`. A relative path is below `/run/secrets` for a secret, and below `/` for a config.
    pub target: Option<String>,
    pub mode: Option<u32>,
    pub uid: Option<String>,
    pub gid: Option<String>,
}
