//! The k3s flags that have no entry in [`crate::options::OPTIONS`].

use super::Verdict::{Alias, Ignored, Refused};
use super::{K3sOption, Rule, Verdict};
use crate::options::Arity::{self, Many, One, Switch};
use crate::options::Role::{self, Both, Server};

const fn option(name: &'static str, arity: Arity, role: Role, otherwise: Verdict) -> K3sOption {
    let cases: &[_] = match (arity, otherwise) {
        (Switch, Refused(_)) => &[("false", Ignored("it is off by default"))],
        _ => &[],
    };
    K3sOption {
        rule: Rule {
            name,
            cases,
            otherwise,
        },
        arity,
        role,
    }
}

impl K3sOption {
    const fn except(mut self, cases: &'static [(&'static str, Verdict)]) -> Self {
        self.rule.cases = cases;
        self
    }
}

const NO_SPLIT_ROLES: Verdict =
    Refused("every server runs both the API server and the datastore; remove the option");
const NO_ETCD: Verdict = Ignored("there is no embedded etcd");
const NO_FLANNEL: Verdict =
    Refused("the pod network is not flannel; remove the option, or use --flannel-backend=none");
const NO_CLOUD_CONTROLLER: Verdict = Ignored("there is no cloud controller manager");
const NO_HELM_JOBS: Verdict =
    Ignored("the Helm controller runs the server's helm executable, not a Job");
const NO_LOAD_BALANCER: Verdict = Ignored("agents connect to the API server directly");
const NO_CREDENTIAL_PROVIDERS: Verdict = Refused(
    "credential provider plugins are not supported; use imagePullSecrets or registries.yaml",
);
const NO_VPN: Verdict = Refused(
    "VPN integration is not supported; join the VPN yourself and set --flannel-iface, or use --flannel-backend=wireguard-native",
);
const NO_SYSTEM_IMAGES: Verdict = Ignored("no system images are pulled");
const VERBOSITY: Verdict = Ignored("set the log level with --debug or SAMPAN_LOG");
const STDERR: Verdict = Ignored("logs go to standard error, which the service manager collects");
const ONE_PORT: Verdict = Refused("the API server has one port; use --https-listen-port");

#[rustfmt::skip]
pub static OPTIONS: &[K3sOption] = &[
    // Cluster and datastore
    option("disable-apiserver", Switch, Server, NO_SPLIT_ROLES),
    option("disable-etcd", Switch, Server, NO_SPLIT_ROLES),
    option("kine-tls", Switch, Server, Ignored("the datastore runs in the API server's process")),
    option("etcd-arg", Many, Server, NO_ETCD),
    option("etcd-expose-metrics", Switch, Server, NO_ETCD),
    option("etcd-snapshot-compress", Switch, Server, Ignored("backups are always compressed")),
    option("etcd-snapshot-name", One, Server, Ignored("backups are named after the server and the time")),
    option("etcd-snapshot-reconcile-interval", One, Server, Ignored("backups are not recorded in the API; see `sampan backup list`")),
    option("etcd-s3-bucket-lookup-type", One, Server, Ignored("restic chooses the lookup type")),
    option("etcd-s3-retention", One, Server, Ignored("the repository has its own retention; see `sampan backup setup --help`")),
    option("etcd-s3-proxy", One, Server, Ignored("set HTTPS_PROXY for the service on every node instead")),
    option("etcd-s3-config-secret", One, Server, Ignored("give the other etcd-s3 options, or run `sampan backup setup s3:https://HOST/BUCKET`")),
    option("etcd-s3-timeout", One, Server, Ignored("a transfer is given up only when it stalls")),
    // Listeners
    option("advertise-port", One, Server, ONE_PORT).except(&[("0", Ignored("the listen port is advertised"))]),
    option("supervisor-port", One, Server, ONE_PORT),
    option("apiserver-port", One, Server, ONE_PORT),
    option("apiserver-bind-address", One, Server, Refused("use --bind-address")),
    option("tls-san-security", Switch, Server, Ignored("clients never add names to the certificate; list them in --tls-san")),
    option("lb-server-port", One, Both, NO_LOAD_BALANCER),
    option("disable-apiserver-lb", Switch, Both, NO_LOAD_BALANCER),
    option("egress-selector-mode", One, Server, Ignored("kubelets and Pods are reached through the tunnel, as in mode `cluster`; for mode `disabled` use --disable=tunnel")),
    // Pod network
    option("flannel-ipv6-masq", Switch, Server, Ignored("IPv6 traffic that leaves the cluster is always masqueraded")),
    option("flannel-conf", One, Both, NO_FLANNEL),
    option("flannel-cni-conf", One, Both, NO_FLANNEL),
    option("vpn-auth", One, Both, NO_VPN),
    option("vpn-auth-file", One, Both, NO_VPN),
    // Secrets
    option("secrets-encryption", Switch, Server, Ignored("Secrets are always encrypted at rest")),
    option("secrets-encryption-provider", One, Server, Ignored("Secrets are always encrypted at rest; to choose the provider, use --kube-apiserver-arg=encryption-provider-config=FILE")),
    // Packaged components
    option("disable-cloud-controller", Switch, Server, NO_CLOUD_CONTROLLER),
    option("kube-cloud-controller-manager-arg", Many, Server, NO_CLOUD_CONTROLLER),
    option("kube-cloud-controller-arg", Many, Server, NO_CLOUD_CONTROLLER),
    option("kube-controller-arg", Many, Server, Alias("kube-controller-manager-arg")),
    option("no-deploy", Arity::List, Server, Alias("disable")),
    option("helm-job-image", One, Server, NO_HELM_JOBS),
    option("helm-controller-arg", Many, Server, NO_HELM_JOBS),
    option("servicelb-namespace", One, Server, Ignored("ServiceLB needs no Pods")),
    option("disable-servicelb", Switch, Server, Ignored("use --disable=servicelb")),
    option("embedded-registry", Switch, Server, Ignored("nodes share their images by default, with no port or mirror to configure")),
    option("supervisor-metrics", Switch, Server, Ignored("the API server always serves /metrics")),
    option("system-default-registry", One, Both, NO_SYSTEM_IMAGES),
    option("airgap-extra-registry", Many, Both, NO_SYSTEM_IMAGES),
    // Container runtime and host
    option("docker", Switch, Both, Refused("cri-dockerd is not included; remove the option to use containerd, or use --container-runtime-endpoint")),
    option("nonroot-devices", Switch, Both, Ignored("devices keep the owner they have on the host; add their group to supplementalGroups")),
    option("image-service-endpoint", One, Both, Refused("a separate image service is not supported; use --container-runtime-endpoint alone")),
    option("image-credential-provider-bin-dir", One, Both, NO_CREDENTIAL_PROVIDERS),
    option("image-credential-provider-config", One, Both, NO_CREDENTIAL_PROVIDERS),
    option("prefer-bundled-bin", Switch, Both, Ignored("no host tools are bundled")),
    option("protect-kernel-defaults", Switch, Both, Ignored("the kubelet neither changes nor checks the kernel's memory and panic settings")),
    option("rootless", Switch, Both, Refused("a node needs root; remove the option, or run only the control plane with --disable-agent")),
    option("selinux", Switch, Both, Refused("containers would not be confined by SELinux; remove the option to run without it")),
    // Logging
    option("v", One, Both, VERBOSITY),
    option("vmodule", One, Both, VERBOSITY),
    option("log", One, Both, STDERR),
    option("alsologtostderr", Switch, Both, STDERR),
    option("enable-pprof", Switch, Both, Ignored("there is no pprof endpoint")),
];
