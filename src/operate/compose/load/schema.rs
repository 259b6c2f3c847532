//! Every key of the Compose specification: its type, its short syntax, and how it is merged and printed.

use self::Shape::*;
use super::short::{self, Expander};

/// The type of a value in the long syntax.
pub enum Shape {
    /// An extension, which is not validated.
    Any,
    /// A string. Numbers and booleans become strings.
    Text,
    OneOf(&'static [&'static str]),
    /// A host path, relative to the project directory.
    HostPath,
    Bool,
    Int,
    Float,
    Bytes,
    Duration,
    /// Permission bits, which are octal in a string.
    FileMode,
    /// A list that later files append to.
    List(&'static Shape),
    /// A list in which an item replaces an earlier one with the same values of these keys, or an equal string.
    /// With keys, strings are compared up to their first colon.
    Set(&'static Shape, &'static [&'static str]),
    /// A mapping whose keys the user chooses.
    Named(&'static Shape),
    /// A mapping with fixed keys. A row lists all keys of one shape, separated by spaces.
    Object(&'static [(&'static str, Shape)]),
    /// A shape with a short syntax.
    Short(Expander, &'static Shape),
    With(Rule, &'static Shape),
}

/// An exception to how values are treated.
#[derive(Clone, Copy, PartialEq)]
pub enum Rule {
    Required,
    /// False, zero or empty differs from absent.
    KeepZero,
    /// A later file replaces the value, even with null.
    Replace,
    /// A later file replaces the value if it names another `driver`.
    ReplaceWithDriver,
    /// `config` prints the key even if it is absent.
    AlwaysPrint,
    /// `config` leaves the key out if it is true.
    OmitTrue,
}

impl Shape {
    /// The shape without its rules and short syntax.
    pub fn base(&self) -> &Shape {
        match self {
            Short(_, inner) | With(_, inner) => inner.base(),
            _ => self,
        }
    }

    pub fn has(&self, wanted: Rule) -> bool {
        match self {
            With(rule, _) if *rule == wanted => true,
            Short(_, inner) | With(_, inner) => inner.has(wanted),
            _ => false,
        }
    }

    /// Whether a mapping of this shape may have `key`.
    pub fn allows(&self, key: &str) -> bool {
        !matches!(self.base(), Object(_))
            || key.starts_with("x-")
            || self.fields().any(|(name, _)| name == key)
    }

    /// The keys of an object.
    pub fn fields(&self) -> impl Iterator<Item = (&'static str, &'static Shape)> {
        let rows = if let Object(rows) = self.base() {
            *rows
        } else {
            &[]
        };
        rows.iter()
            .flat_map(|(keys, shape)| keys.split(' ').map(move |key| (key, shape)))
    }

    /// The shape of the items of a list, or of the values of a `Named` mapping.
    pub fn item(&self) -> &'static Shape {
        match self.base() {
            List(item) | Set(item, _) | Named(item) => item,
            _ => &Any,
        }
    }

    /// The shape of the value at `key`; `Any` for an unknown key.
    pub fn child(&self, key: &str) -> &'static Shape {
        self.fields()
            .find(|(name, _)| *name == key)
            .map_or(self.item(), |(_, shape)| shape)
    }
}

/// The top-level sections whose entries services refer to.
pub const RESOURCES: [&str; 4] = ["networks", "volumes", "secrets", "configs"];

pub static PROJECT: Shape = Object(&[
    ("name version", Text),
    ("include", List(&INCLUDE)),
    ("services", With(Rule::AlwaysPrint, &Named(&SERVICE))),
    ("networks", Named(&Short(short::external, &NETWORK))),
    ("volumes", Named(&Short(short::external, &VOLUME))),
    (
        "secrets configs",
        Named(&Short(short::external, &FILE_SOURCE)),
    ),
    ("models", Named(&MODEL)),
]);

pub static SERVICE: Shape = Object(&[
    ("image platform pull_refresh_after container_name", Text),
    ("user working_dir restart stop_signal runtime", Text),
    ("hostname domainname mac_address network_mode", Text),
    ("ipc pid uts userns_mode isolation", Text),
    ("cgroup_parent cpuset pull_policy", Text),
    ("cgroup", OneOf(&["host", "private"])),
    ("privileged read_only stdin_open tty", Bool),
    ("oom_kill_disable use_api_socket", Bool),
    ("attach init", OPTIONAL_BOOL),
    ("cpu_count cpu_shares cpu_quota cpu_period", Int),
    ("cpu_rt_period cpu_rt_runtime", Int),
    ("oom_score_adj pids_limit", Int),
    ("scale", OPTIONAL_INT),
    ("cpus cpu_percent", Float),
    ("mem_limit mem_reservation shm_size", Bytes),
    ("mem_swappiness memswap_limit", Bytes),
    ("stop_grace_period", OPTIONAL_DURATION),
    ("cap_add cap_drop group_add security_opt", STRINGS),
    ("device_cgroup_rules profiles volumes_from", STRINGS),
    ("dns_opt expose external_links links", STRINGS),
    ("dns dns_search", STRING_OR_LIST),
    ("tmpfs", Short(short::list, &Set(&Text, &["target"]))),
    ("annotations labels sysctls storage_opt", PAIRS),
    ("command entrypoint", COMMAND),
    ("environment", VARIABLES),
    ("env_file", Short(short::list, &Set(&ENV_FILE, &["path"]))),
    ("label_file", PATHS),
    ("extends", EXTENDS),
    ("extra_hosts", HOSTS),
    ("depends_on", Short(short::depends_on, &Named(&DEPENDENCY))),
    ("networks", Short(short::names, &Named(&SERVICE_NETWORK))),
    ("ports", Short(short::ports, &PORTS)),
    ("volumes", Set(&Short(short::mount, &MOUNT), &["target"])),
    ("devices", Set(&Short(short::device, &DEVICE), &["target"])),
    (
        "secrets",
        Set(&Short(short::secret, &FILE_MOUNT), &["target"]),
    ),
    ("configs", Set(&FILE_MOUNT, &["target"])),
    ("healthcheck", HEALTHCHECK),
    ("pre_start post_start pre_stop", List(&HOOK)),
    ("ulimits", ULIMITS),
    ("logging", With(Rule::ReplaceWithDriver, &LOGGING)),
    ("deploy", DEPLOY),
    ("gpus", Short(short::gpus, &List(&DEVICE_REQUEST))),
    (
        "build",
        Short(|node, _| short::wrap(node, "context"), &BUILD),
    ),
    ("develop", Object(&[("watch", List(&WATCH))])),
    ("blkio_config", BLKIO),
    ("credential_spec", Object(&[("config file registry", Text)])),
    ("provider", PROVIDER),
    ("models", Short(short::names, &Named(&SERVICE_MODEL))),
]);

const REQUIRED_TEXT: Shape = With(Rule::Required, &Text);
const OPTIONAL_BOOL: Shape = With(Rule::KeepZero, &Bool);
const OPTIONAL_INT: Shape = With(Rule::KeepZero, &Int);
const OPTIONAL_DURATION: Shape = With(Rule::KeepZero, &Duration);
const STRINGS: Shape = Set(&Text, &[]);
const STRING_OR_LIST: Shape = Short(short::list, &STRINGS);
const PATHS: Shape = Short(short::list, &List(&HostPath));
const PAIRS: Shape = Short(short::pairs, &Named(&Text));
const VARIABLES: Shape = Short(short::variables, &Named(&With(Rule::Replace, &Text)));
const HOSTS: Shape = Short(short::hosts, &STRINGS);
const ARGUMENTS: Shape = With(Rule::Replace, &List(&Text));
const COMMAND: Shape = Short(
    short::command,
    &With(Rule::AlwaysPrint, &With(Rule::KeepZero, &ARGUMENTS)),
);

const INCLUDE: Shape = Short(
    |node, _| short::wrap(node, "path"),
    &Object(&[("path env_file", PATHS), ("project_directory", HostPath)]),
);

const EXTENDS: Shape = Short(
    |node, _| short::wrap(node, "service"),
    &Object(&[("service", Text), ("file", HostPath)]),
);

const ENV_FILE: Shape = Short(
    |node, _| short::wrap(node, "path"),
    &Object(&[
        ("path", With(Rule::Required, &HostPath)),
        ("format", OneOf(&["raw"])),
        ("required", OPTIONAL_BOOL),
    ]),
);

const DEPENDENCY: Shape = Object(&[
    (
        "condition",
        OneOf(&[
            "service_started",
            "service_healthy",
            "service_completed_successfully",
        ]),
    ),
    ("required", OPTIONAL_BOOL),
    ("restart", Bool),
]);

const SERVICE_NETWORK: Shape = Object(&[
    ("aliases link_local_ips", STRINGS),
    ("interface_name ipv4_address ipv6_address mac_address", Text),
    ("driver_opts", PAIRS),
    ("priority gw_priority", Int),
]);

const PORTS: Shape = Set(
    &Object(&[
        ("target", With(Rule::Required, &Int)),
        ("name mode host_ip published protocol app_protocol", Text),
    ]),
    &["host_ip", "published", "target", "protocol"],
);

const MOUNT: Shape = Object(&[
    ("type", With(Rule::Required, &MOUNT_TYPE)),
    ("source consistency", Text),
    ("target", REQUIRED_TEXT),
    ("read_only", Bool),
    ("bind", BIND),
    (
        "volume",
        Object(&[("labels", PAIRS), ("nocopy", Bool), ("subpath", Text)]),
    ),
    ("tmpfs", Object(&[("size", Bytes), ("mode", Int)])),
    ("image", Object(&[("subpath", Text)])),
]);

const MOUNT_TYPE: Shape = OneOf(&["bind", "volume", "tmpfs", "image", "npipe", "cluster"]);

const BIND: Shape = Object(&[
    ("propagation recursive", Text),
    ("selinux", OneOf(&["z", "Z"])),
    ("create_host_path", With(Rule::OmitTrue, &OPTIONAL_BOOL)),
]);

const DEVICE: Shape = Object(&[("source target", REQUIRED_TEXT), ("permissions", Text)]);

const FILE_MOUNT: Shape = Short(
    |node, _| short::wrap(node, "source"),
    &Object(&[
        ("source", REQUIRED_TEXT),
        ("target uid gid", Text),
        ("mode", With(Rule::KeepZero, &FileMode)),
    ]),
);

const HEALTHCHECK: Shape = Object(&[
    ("test", Short(short::health_test, &ARGUMENTS)),
    ("interval timeout", OPTIONAL_DURATION),
    ("start_period start_interval", OPTIONAL_DURATION),
    ("retries", OPTIONAL_INT),
    ("disable", Bool),
]);

const HOOK: Shape = Object(&[
    ("command", COMMAND),
    ("image user working_dir", Text),
    ("privileged per_replica", Bool),
    ("environment", VARIABLES),
]);

const ULIMITS: Shape = Named(&With(Rule::Replace, &Short(short::ulimit, &Any)));

const LOGGING: Shape = Object(&[("driver", Text), ("options", PAIRS)]);

const DEPLOY: Shape = Object(&[
    ("mode endpoint_mode", Text),
    ("replicas", OPTIONAL_INT),
    ("labels", PAIRS),
    ("rollback_config update_config", ROLLOUT),
    (
        "resources",
        With(
            Rule::AlwaysPrint,
            &Object(&[("limits reservations", AMOUNTS)]),
        ),
    ),
    ("restart_policy", RESTART_POLICY),
    ("placement", With(Rule::AlwaysPrint, &PLACEMENT)),
]);

const ROLLOUT: Shape = Object(&[
    ("parallelism", OPTIONAL_INT),
    ("delay monitor", Duration),
    ("failure_action order", Text),
    ("max_failure_ratio", Float),
]);

const AMOUNTS: Shape = Object(&[
    ("cpus", Float),
    ("memory", Bytes),
    ("pids", Int),
    ("generic_resources", List(&Any)),
    ("devices", List(&DEVICE_REQUEST)),
]);

const DEVICE_REQUEST: Shape = Short(
    short::device_count,
    &Object(&[
        ("capabilities device_ids", STRINGS),
        ("count", Int),
        ("driver", Text),
        ("options", PAIRS),
    ]),
);

const RESTART_POLICY: Shape = Object(&[
    ("condition", Text),
    ("delay window", OPTIONAL_DURATION),
    ("max_attempts", OPTIONAL_INT),
]);

const PLACEMENT: Shape = Object(&[
    ("constraints", List(&Text)),
    ("preferences", List(&Object(&[("spread", Text)]))),
    ("max_replicas_per_node", Int),
]);

const BUILD: Shape = Object(&[
    ("context", HostPath),
    ("dockerfile dockerfile_inline network target", Text),
    ("isolation provenance sbom", Text),
    ("cache_from cache_to entitlements platforms tags", STRINGS),
    ("no_cache_filter", STRING_OR_LIST),
    ("no_cache pull privileged", Bool),
    ("args", VARIABLES),
    ("labels", PAIRS),
    ("ssh", Any),
    (
        "additional_contexts",
        Short(short::pairs, &Named(&HostPath)),
    ),
    ("shm_size", Bytes),
    ("extra_hosts", HOSTS),
    ("secrets", List(&FILE_MOUNT)),
    ("ulimits", ULIMITS),
]);

const WATCH: Shape = Object(&[
    ("path", HostPath),
    ("action target", Text),
    ("ignore include", STRING_OR_LIST),
    ("exec", With(Rule::AlwaysPrint, &HOOK)),
    ("initial_sync", Bool),
]);

const BLKIO: Shape = Object(&[
    ("weight", Int),
    (
        "weight_device",
        List(&Object(&[("path", Text), ("weight", Int)])),
    ),
    (
        "device_read_bps device_read_iops device_write_bps device_write_iops",
        List(&Object(&[("path", Text), ("rate", Bytes)])),
    ),
]);

const PROVIDER: Shape = Object(&[("type", REQUIRED_TEXT), ("options", Named(&STRING_OR_LIST))]);

const SERVICE_MODEL: Shape = Object(&[("endpoint_var model_var", Text)]);

const MODEL: Shape = Object(&[
    ("name model", Text),
    ("context_size", Int),
    ("runtime_flags", List(&Text)),
]);

const NETWORK: Shape = Object(&[
    ("name driver", Text),
    ("driver_opts labels", PAIRS),
    ("external internal attachable", Bool),
    ("enable_ipv4 enable_ipv6", OPTIONAL_BOOL),
    ("ipam", With(Rule::AlwaysPrint, &IPAM)),
]);

const IPAM: Shape = Object(&[
    ("driver", Text),
    ("options", PAIRS),
    ("config", Set(&SUBNET, &["subnet"])),
]);

const SUBNET: Shape = Object(&[("subnet ip_range gateway", Text), ("aux_addresses", PAIRS)]);

const VOLUME: Shape = Object(&[
    ("name driver", Text),
    ("driver_opts labels", PAIRS),
    ("external", Bool),
]);

const FILE_SOURCE: Shape = Object(&[
    ("name environment driver template_driver", Text),
    ("content", With(Rule::KeepZero, &Text)),
    ("file", HostPath),
    ("driver_opts labels", PAIRS),
    ("external", Bool),
]);
