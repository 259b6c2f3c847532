//! The objects of k3s's packaged components and control plane, which Sampan replaces with its own.

use super::{CRD, Context, Object, SYSTEM};

const OWNER_KIND: &str = "objectset.rio.cattle.io/owner-gvk";
const OWNER_NAME: &str = "objectset.rio.cattle.io/owner-name";

/// The files that k3s writes into its manifests directory, without `.yaml`. Each is an Addon named after the file.
const MANIFESTS: &[&str] = &[
    "ccm",
    "coredns",
    "gateway-api-crd",
    "local-storage",
    "rolebindings",
    "runtimes",
    "traefik",
    "metrics-server/aggregated-metrics-reader",
    "metrics-server/auth-delegator",
    "metrics-server/auth-reader",
    "metrics-server/metrics-apiservice",
    "metrics-server/metrics-server-deployment",
    "metrics-server/metrics-server-service",
    "metrics-server/resource-reader",
];

/// Kind and name of what k3s or its API server creates without a mark.
const NAMED: &[(&str, &str)] = &[
    ("Service", "default/kubernetes"),
    ("EndpointSlice", "default/kubernetes"),
    ("ServiceAccount", "kube-system/svclb"),
    ("Secret", "kube-system/k3s-serving"),
    (
        "ConfigMap",
        "kube-system/extension-apiserver-authentication",
    ),
    ("ConfigMap", "kube-system/k3s-etcd-snapshots"),
    ("Lease", "kube-system/k3s"),
    ("Lease", "kube-system/k3s-etcd"),
    ("Lease", "kube-system/k3s-cloud-controller-manager"),
    ("Lease", "kube-system/kube-controller-manager"),
    ("Lease", "kube-system/kube-scheduler"),
];

/// A packaged component may have brought these, but the user's data is in them or depends on them.
const ALWAYS_KEPT: &[&str] = &[
    CRD,
    "Namespace",
    "PersistentVolume",
    "PersistentVolumeClaim",
    "RuntimeClass",
    "StorageClass",
];

/// `path` is relative to the manifests directory.
pub(crate) fn is_packaged_manifest(path: &str) -> bool {
    path.strip_suffix(".yaml")
        .is_some_and(|name| MANIFESTS.contains(&name))
}

/// The packaged Addon that has applied the object.
pub(super) fn addon(object: &Object) -> Option<&str> {
    let name = object.annotation(OWNER_NAME);
    let is_packaged = MANIFESTS
        .iter()
        .any(|file| file.rsplit('/').next() == Some(name));
    (is_packaged && object.annotation(OWNER_KIND) == "k3s.cattle.io/v1, Kind=Addon").then_some(name)
}

pub(super) struct Replacements {
    /// The Helm releases of packaged HelmCharts. The user's own `traefik` is none.
    releases: Vec<String>,
    has_helm_controller: bool,
}

impl Replacements {
    pub(super) fn new(all: &[Object], context: &Context<'_>) -> Self {
        let charts = all
            .iter()
            .filter(|one| one.is("helm.cattle.io", "HelmChart") && addon(one).is_some());
        Self {
            releases: charts.map(|chart| chart.name().to_owned()).collect(),
            has_helm_controller: !context.options.is_on("disable-helm-controller"),
        }
    }

    pub(super) fn covers(&self, object: &Object) -> bool {
        let (kind, name) = (object.kind(), object.name());
        let is_system = object.namespace() == SYSTEM;
        let is_release = |name: &str| self.releases.iter().any(|release| release == name);
        let has_label = |key: &str| !object.label(key).is_empty();
        let is_of_control_plane = match kind {
            CRD => {
                name.ends_with(".k3s.cattle.io")
                    || (self.has_helm_controller && name.ends_with(".helm.cattle.io"))
            }
            // The API server derives them from the Services.
            "IPAddress" => has_label("ipaddress.kubernetes.io/ip-family"),
            "APIService" => has_label("kube-aggregator.kubernetes.io/automanaged"),
            "FlowSchema" | "PriorityLevelConfiguration" => {
                object.annotation("apf.kubernetes.io/autoupdate-spec") == "true"
            }
            "Lease" => {
                object.namespace() == "kube-node-lease"
                    || has_label("apiserver.kubernetes.io/identity")
            }
            "Secret" if is_system => {
                name.ends_with(".node-password.k3s")
                    || (object.label("owner") == "helm" && is_release(object.label("name")))
            }
            "DaemonSet" => has_label("svccontroller.k3s.cattle.io/svcname"),
            // The kubelet creates the mirror of a static Pod.
            "Pod" => !object.annotation("kubernetes.io/config.mirror").is_empty(),
            _ => object.resource.group() == "k3s.cattle.io",
        };
        if is_of_control_plane || NAMED.contains(&(kind, &object.full_name())) {
            return true;
        }
        if ALWAYS_KEPT.contains(&kind) || (kind, name) == ("ConfigMap", "local-path-config") {
            return false;
        }
        if object.resource.is_custom() {
            // Others may come from the user's values, such as a Middleware among the chart's extraObjects.
            let is_dashboard = is_system && name == "traefik-dashboard" && is_release("traefik");
            return is_dashboard
                || (object.is("helm.cattle.io", "HelmChart") && addon(object).is_some());
        }
        let is_of_release = is_release(object.annotation("meta.helm.sh/release-name"))
            && object.annotation("meta.helm.sh/release-namespace") == SYSTEM
            && kind != "Secret";
        // The Job that ran helm, and its cluster-admin account.
        let is_of_helm_job = self.has_helm_controller
            && object.annotation(OWNER_KIND) == "helm.cattle.io/v1, Kind=HelmChart";
        addon(object).is_some() || is_of_release || is_of_helm_job
    }
}
