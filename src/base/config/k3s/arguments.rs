//! Upstream arguments that k3s configurations commonly pass with `--kube-*-arg` and `--kubelet-arg`, and that have no
//! effect here. An argument that is neither implemented nor listed is an error.

use super::Verdict::{Alias, Ignored, Refused};
use super::{Rule, Verdict};

const fn any(name: &'static str, otherwise: Verdict) -> Rule {
    when(name, &[], otherwise)
}

const fn when(
    name: &'static str,
    cases: &'static [(&'static str, Verdict)],
    otherwise: Verdict,
) -> Rule {
    Rule {
        name,
        cases,
        otherwise,
    }
}

const ALREADY: Verdict = Ignored("this is the built-in behaviour");
const FIXED: Verdict = Refused("it cannot be changed; remove the argument");
const ON: &[(&str, Verdict)] = &[("true", ALREADY)];
const OFF: &[(&str, Verdict)] = &[("false", ALREADY)];
const EVENT_DRIVEN: Verdict = Ignored("changes are handled as they happen");

const VERBOSITY: Rule = any("v", Ignored("set the log level with --debug or SAMPAN_LOG"));
const PROFILING: Rule = any("profiling", Ignored("there is no pprof endpoint"));
const LEADER_ELECTION: Rule = any(
    "leader-elect*",
    Ignored("the component runs on the Raft leader"),
);
const CIPHERS: Rule = any(
    "tls-cipher-suites",
    Ignored("only AEAD cipher suites with forward secrecy are offered"),
);
const TLS_VERSION: Rule = when("tls-min-version", &[("VersionTLS12", ALREADY)], FIXED);
const FEATURE_GATES: Rule = any(
    "feature-gates",
    Ignored("this component has no feature gates; see --kube-apiserver-arg=feature-gates"),
);
const TUNING: Verdict = Ignored("this interval, rate or size is not configurable");
const API_RATE: Rule = any("kube-api-*", TUNING);
const REMOVED: Verdict = Ignored("Kubernetes has removed it");
const NO_FLEX_VOLUMES: Verdict = Ignored("there are no FlexVolume plugins");
const NO_PINNING: Verdict = Ignored("Pods are not pinned to CPUs or NUMA nodes");
const NO_CADVISOR: Verdict =
    Ignored("there is no cAdvisor; metrics come from the container runtime");
const OWN_CERTIFICATES: Verdict =
    Ignored("certificates are always issued and renewed automatically");
const NO_ADDRESS: Verdict = Ignored("the address is detected unless --node-ip is set");
const NFTABLES: Verdict = Ignored("Services always use nftables");
const LOGGING: Rule = any("logging-format", Ignored("logs are plain text"));

#[rustfmt::skip]
pub static API_SERVER: &[Rule] = &[
    any("advertise-address", Alias("advertise-address")),
    when("allow-privileged", ON, Refused("restrict privileged Pods with Pod Security admission")),
    any("audit-webhook-batch-initial-backoff", Refused("use audit-webhook-initial-backoff")),
    when("bind-address", &[("0.0.0.0", Ignored("the API server listens on --bind-address, by default on all addresses"))], Refused("use --bind-address")),
    any("default-watch-cache-size", TUNING),
    any("enable-aggregator-routing", Ignored("aggregated APIs are reached through the tunnel")),
    any("etcd-compaction-interval", TUNING),
    any("etcd-healthcheck-timeout", TUNING),
    any("etcd-servers", Refused("use --datastore-endpoint, or remove the argument to use the built-in SQLite")),
    any("event-ttl", Ignored("events expire after an hour")),
    any("goaway-chance", TUNING),
    any("kubelet-preferred-address-types", Ignored("kubelets are reached through the tunnel")),
    LOGGING,
    any("min-request-timeout", TUNING),
    PROFILING,
    any("request-timeout", Ignored("the request timeout is 60s")),
    any("secure-port", Refused("use --https-listen-port")),
    when("service-account-lookup", ON, FIXED),
    any("service-cluster-ip-range", Refused("use --service-cidr")),
    any("service-node-port-range", Alias("service-node-port-range")),
    CIPHERS,
    TLS_VERSION,
    VERBOSITY,
    any("watch-cache*", TUNING),
];

#[rustfmt::skip]
pub static CONTROLLER_MANAGER: &[Rule] = &[
    any("address", REMOVED),
    when("allocate-node-cidrs", ON, Ignored("every Node gets a Pod CIDR, which a CNI plugin with its own IPAM does not use")),
    any("cloud-provider", Ignored("no cloud controller is built in; see --kubelet-arg=use-cloud-provider")),
    any("cluster-cidr", Refused("use --cluster-cidr")),
    any("concurrent-*", TUNING),
    FEATURE_GATES,
    any("flex-volume-plugin-dir", NO_FLEX_VOLUMES),
    any("horizontal-pod-autoscaler-*", TUNING),
    API_RATE,
    LEADER_ELECTION,
    LOGGING,
    any("node-monitor-period", EVENT_DRIVEN),
    any("node-startup-grace-period", TUNING),
    any("pod-eviction-timeout", Ignored("Kubernetes has removed it; use --kube-apiserver-arg=default-unreachable-toleration-seconds")),
    PROFILING,
    when("secure-port", &[("10257", ALREADY)], FIXED),
    CIPHERS,
    TLS_VERSION,
    when("use-service-account-credentials", ON, FIXED),
    VERBOSITY,
];

#[rustfmt::skip]
pub static SCHEDULER: &[Rule] = &[
    any("address", REMOVED),
    FEATURE_GATES,
    API_RATE,
    LEADER_ELECTION,
    LOGGING,
    PROFILING,
    when("secure-port", &[("10259", ALREADY)], FIXED),
    CIPHERS,
    TLS_VERSION,
    VERBOSITY,
];

#[rustfmt::skip]
pub static KUBE_PROXY: &[Rule] = &[
    any("conntrack-*", Ignored("the node always sets kube-proxy's default conntrack values")),
    FEATURE_GATES,
    any("iptables-*", NFTABLES),
    any("ipvs-*", NFTABLES),
    API_RATE,
    LOGGING,
    when("nodeport-addresses", &[("0.0.0.0/0", Ignored("NodePorts are open on all of the node's addresses"))], FIXED),
    PROFILING,
    any("proxy-mode", NFTABLES),
    VERBOSITY,
];

#[rustfmt::skip]
pub static KUBELET: &[Rule] = &[
    when("address", &[("0.0.0.0", ALREADY), ("::", ALREADY)], FIXED),
    when("anonymous-auth", OFF, FIXED),
    when("authentication-token-webhook", ON, FIXED),
    when("authorization-mode", &[("Webhook", ALREADY)], FIXED),
    any("cgroup-driver", Ignored("the container runtime's cgroup driver is used")),
    when("cgroups-per-qos", ON, FIXED),
    any("config-dir", Refused("put the settings into one file and pass it with --kubelet-arg=config=FILE")),
    any("container-runtime", REMOVED),
    any("container-runtime-endpoint", Alias("container-runtime-endpoint")),
    any("containerd", NO_CADVISOR),
    any("cpu-manager-*", NO_PINNING),
    any("event-burst", TUNING),
    any("event-qps", TUNING),
    when("fail-swap-on", OFF, FIXED),
    FEATURE_GATES,
    any("file-check-frequency", EVENT_DRIVEN),
    any("hostname-override", Alias("node-name")),
    any("housekeeping-interval", NO_CADVISOR),
    any("image-pull-progress-deadline", Ignored("a pull continues as long as data arrives")),
    any("image-service-endpoint", Refused("use --container-runtime-endpoint")),
    API_RATE,
    any("kubeconfig", Refused("use --server and --token")),
    any("kubelet-cgroups", Ignored("sampan stays in its service's cgroup")),
    LOGGING,
    any("make-iptables-util-chains", NFTABLES),
    any("memory-manager-policy", NO_PINNING),
    when("node-ip", &[("0.0.0.0", NO_ADDRESS), ("::", NO_ADDRESS)], Alias("node-ip")),
    any("node-status-max-images", TUNING),
    any("pod-infra-container-image", Alias("pause-image")),
    any("pods-per-core", Ignored("only max-pods limits the number of Pods")),
    any("protect-kernel-defaults", Ignored("the kubelet neither changes nor checks the kernel's memory and panic settings")),
    when("read-only-port", &[("0", ALREADY)], Ignored("there is no unauthenticated port; use port 10250")),
    any("registry-burst", TUNING),
    any("registry-qps", TUNING),
    any("reserved-cpus", Ignored("Pods are not pinned to CPUs; reserve CPU time with system-reserved")),
    when("root-dir", &[("/var/lib/kubelet", Ignored("that is a link to the kubelet's directory; see root-dir-link"))], Refused("use --data-dir")),
    any("rotate-certificates", OWN_CERTIFICATES),
    any("rotate-server-certificates", OWN_CERTIFICATES),
    any("runtime-cgroups", Ignored("sampan stays in its service's cgroup")),
    any("runtime-request-timeout", TUNING),
    any("streaming-connection-idle-timeout", Ignored("the container runtime times out idle streams")),
    any("sync-frequency", EVENT_DRIVEN),
    CIPHERS,
    TLS_VERSION,
    any("topology-manager-*", NO_PINNING),
    VERBOSITY,
    any("volume-plugin-dir", NO_FLEX_VOLUMES),
    any("volume-stats-agg-period", TUNING),
];
