//! Upstream arguments that k3s configurations commonly pass with `--kube-*-arg` and `--kubelet-arg`, and that have no
//! effect here. An argument that is neither implemented nor listed is an error.

use super::Verdict::{Ignored, Refused};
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
    Refused("feature gates are set with --kube-apiserver-arg=feature-gates"),
);

#[rustfmt::skip]
pub static API_SERVER: &[Rule] = &[
    any("advertise-address", Refused("use --advertise-address")),
    when("allow-privileged", ON, Refused("restrict privileged Pods with Pod Security admission")),
    any("audit-webhook-batch-initial-backoff", Refused("use audit-webhook-initial-backoff")),
    any("bind-address", Refused("use --bind-address")),
    when("enable-admission-plugins", &[("NodeRestriction", ALREADY)], Refused("NodeRestriction and upstream's default plugins are always enabled, and there are no others; remove the argument")),
    any("etcd-servers", Refused("there is no etcd; remove the argument to use the built-in SQLite")),
    PROFILING,
    any("request-timeout", Ignored("the request timeout is 60s")),
    any("secure-port", Refused("use --https-listen-port")),
    when("service-account-lookup", ON, FIXED),
    any("service-cluster-ip-range", Refused("use --service-cidr")),
    any("service-node-port-range", Refused("use --service-node-port-range")),
    CIPHERS,
    TLS_VERSION,
    VERBOSITY,
];

#[rustfmt::skip]
pub static CONTROLLER_MANAGER: &[Rule] = &[
    when("allocate-node-cidrs", ON, FIXED),
    any("cluster-cidr", Refused("use --cluster-cidr")),
    FEATURE_GATES,
    LEADER_ELECTION,
    when("node-cidr-mask-size", &[("24", ALREADY)], FIXED),
    when("node-cidr-mask-size-ipv4", &[("24", ALREADY)], FIXED),
    when("node-cidr-mask-size-ipv6", &[("64", ALREADY)], FIXED),
    any("node-monitor-period", EVENT_DRIVEN),
    PROFILING,
    when("secure-port", &[("10257", ALREADY)], FIXED),
    any("terminated-pod-gc-threshold", Ignored("terminated Pods are collected above 12500")),
    CIPHERS,
    TLS_VERSION,
    when("use-service-account-credentials", ON, FIXED),
    VERBOSITY,
];

#[rustfmt::skip]
pub static SCHEDULER: &[Rule] = &[
    FEATURE_GATES,
    LEADER_ELECTION,
    PROFILING,
    when("secure-port", &[("10259", ALREADY)], FIXED),
    CIPHERS,
    TLS_VERSION,
    VERBOSITY,
];

#[rustfmt::skip]
pub static KUBE_PROXY: &[Rule] = &[
    any("conntrack-*", Ignored("conntrack limits are left as the host sets them")),
    FEATURE_GATES,
    any("ipvs-*", Ignored("Services always use nftables")),
    PROFILING,
    any("proxy-mode", Ignored("Services always use nftables")),
    VERBOSITY,
];

#[rustfmt::skip]
pub static KUBELET: &[Rule] = &[
    when("address", &[("0.0.0.0", ALREADY), ("::", ALREADY)], FIXED),
    when("anonymous-auth", OFF, FIXED),
    when("authentication-token-webhook", ON, FIXED),
    when("authorization-mode", &[("Webhook", ALREADY)], FIXED),
    any("config", Refused("a KubeletConfiguration file is not supported; pass each setting with --kubelet-arg")),
    any("container-runtime-endpoint", Refused("use --container-runtime-endpoint")),
    when("fail-swap-on", OFF, FIXED),
    FEATURE_GATES,
    any("file-check-frequency", EVENT_DRIVEN),
    any("hostname-override", Refused("use --node-name")),
    any("image-pull-progress-deadline", Ignored("a pull continues as long as data arrives")),
    any("image-service-endpoint", Refused("use --container-runtime-endpoint")),
    any("kubeconfig", Refused("use --server and --token")),
    any("make-iptables-util-chains", Ignored("Services always use nftables")),
    any("node-ip", Refused("use --node-ip")),
    any("pod-infra-container-image", Refused("use --pause-image")),
    any("protect-kernel-defaults", Ignored("the kubelet neither changes nor checks the kernel's memory and panic settings")),
    when("read-only-port", &[("0", ALREADY)], Refused("there is no unauthenticated port; use port 10250")),
    any("root-dir", Refused("use --data-dir")),
    any("streaming-connection-idle-timeout", Ignored("the container runtime times out idle streams")),
    any("sync-frequency", EVENT_DRIVEN),
    CIPHERS,
    TLS_VERSION,
    VERBOSITY,
];
