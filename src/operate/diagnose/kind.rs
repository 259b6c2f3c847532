//! The kinds that a diagnosis reads, and those that it can be about.

use std::fmt;

use serde::Serialize;
use serde_json::Value;

use crate::discovery::ApiResource;
use crate::json::Json;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Node,
    PersistentVolumeClaim,
    Deployment,
    StatefulSet,
    DaemonSet,
    Job,
    Pod,
    Service,
    Ingress,
    Gateway,
    HTTPRoute,
    GRPCRoute,
    TLSRoute,
    ClusterRole,
    ClusterRoleBinding,
    ConfigMap,
    EndpointSlice,
    Event,
    GatewayClass,
    HelmChartConfig,
    IngressClass,
    Lease,
    NotificationState,
    Middleware,
    MutatingWebhookConfiguration,
    Namespace,
    NetworkPolicy,
    NodeMetrics,
    PersistentVolume,
    ReplicaSet,
    ReplicatedVolume,
    Role,
    RoleBinding,
    Secret,
    ServersTransport,
    ServiceCidr,
    StorageClass,
    TlsOption,
    ValidatingWebhookConfiguration,
    APIService,
    CronJob,
    HelmChart,
    HorizontalPodAutoscaler,
    IngressRoute,
    PodDisruptionBudget,
    ResourceQuota,
    TraefikService,
    /// Found by discovery.
    Other(&'static ApiResource),
}

/// The kinds with rules of their own, causes before their symptoms, each with kubectl's short name.
pub const SUBJECTS: [(Kind, &str); 24] = [
    (Kind::Node, "no"),
    (Kind::APIService, "apiservice"),
    (Kind::Namespace, "ns"),
    (Kind::PersistentVolume, "pv"),
    (Kind::PersistentVolumeClaim, "pvc"),
    (Kind::Deployment, "deploy"),
    (Kind::StatefulSet, "sts"),
    (Kind::DaemonSet, "ds"),
    (Kind::Job, "job"),
    (Kind::Pod, "po"),
    (Kind::CronJob, "cj"),
    (Kind::HorizontalPodAutoscaler, "hpa"),
    (Kind::Service, "svc"),
    (Kind::Ingress, "ing"),
    (Kind::IngressRoute, "ingressroute"),
    (Kind::Gateway, "gtw"),
    (Kind::HTTPRoute, "httproute"),
    (Kind::GRPCRoute, "grpcroute"),
    (Kind::TLSRoute, "tlsroute"),
    (Kind::HelmChart, "helmchart"),
    (Kind::PodDisruptionBudget, "pdb"),
    (Kind::ResourceQuota, "quota"),
    (
        Kind::MutatingWebhookConfiguration,
        "mutatingwebhookconfiguration",
    ),
    (
        Kind::ValidatingWebhookConfiguration,
        "validatingwebhookconfiguration",
    ),
];

/// The kinds that an app can be.
pub(crate) const WORKLOADS: [Kind; 6] = [
    Kind::Deployment,
    Kind::StatefulSet,
    Kind::DaemonSet,
    Kind::CronJob,
    Kind::Job,
    Kind::Pod,
];

const GATEWAY_API: &str = "/apis/gateway.networking.k8s.io/v1";

impl Kind {
    /// Its CRD may not be installed.
    pub fn is_of_gateway_api(self) -> bool {
        self.resource().0 == GATEWAY_API
    }

    /// The path of its API group, its plural, and whether it is namespaced.
    #[rustfmt::skip]
    pub(crate) fn resource(self) -> (&'static str, &'static str, bool) {
        const CORE: &str = "/api/v1";
        const APPS: &str = "/apis/apps/v1";
        const NETWORKING: &str = "/apis/networking.k8s.io/v1";
        const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
        const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
        const TRAEFIK: &str = "/apis/traefik.io/v1alpha1";
        match self {
            Self::Node => (CORE, "nodes", false),
            Self::PersistentVolumeClaim => (CORE, "persistentvolumeclaims", true),
            Self::Deployment => (APPS, "deployments", true),
            Self::StatefulSet => (APPS, "statefulsets", true),
            Self::DaemonSet => (APPS, "daemonsets", true),
            Self::Job => ("/apis/batch/v1", "jobs", true),
            Self::Pod => (CORE, "pods", true),
            Self::Service => (CORE, "services", true),
            Self::Ingress => (NETWORKING, "ingresses", true),
            Self::Gateway => (GATEWAY_API, "gateways", true),
            Self::GatewayClass => (GATEWAY_API, "gatewayclasses", false),
            Self::HTTPRoute => (GATEWAY_API, "httproutes", true),
            Self::GRPCRoute => (GATEWAY_API, "grpcroutes", true),
            Self::TLSRoute => (GATEWAY_API, "tlsroutes", true),
            Self::ClusterRole => (RBAC, "clusterroles", false),
            Self::ClusterRoleBinding => (RBAC, "clusterrolebindings", false),
            Self::Role => (RBAC, "roles", true),
            Self::RoleBinding => (RBAC, "rolebindings", true),
            Self::ConfigMap => (CORE, "configmaps", true),
            Self::EndpointSlice => ("/apis/discovery.k8s.io/v1", "endpointslices", true),
            Self::Event => (CORE, "events", true),
            Self::HelmChartConfig => ("/apis/helm.cattle.io/v1", "helmchartconfigs", true),
Self::NotificationState => ("/apis/notify.sampan.io/v1", "notificationstates", false),
            Self::Middleware => (TRAEFIK, "middlewares", true),
            Self::ServersTransport => (TRAEFIK, "serverstransports", true),
            Self::TlsOption => (TRAEFIK, "tlsoptions", true),
            Self::IngressClass => (NETWORKING, "ingressclasses", false),
            Self::Lease => ("/apis/coordination.k8s.io/v1", "leases", true),
            Self::MutatingWebhookConfiguration => (ADMISSION, "mutatingwebhookconfigurations", false),
            Self::Namespace => (CORE, "namespaces", false),
            Self::NetworkPolicy => (NETWORKING, "networkpolicies", true),
            Self::NodeMetrics => ("/apis/metrics.k8s.io/v1beta1", "nodes", false),
            Self::PersistentVolume => (CORE, "persistentvolumes", false),
            Self::ReplicaSet => (APPS, "replicasets", true),
            Self::ReplicatedVolume => ("/apis/storage.sampan.io/v1", "replicatedvolumes", false),
            Self::Secret => (CORE, "secrets", true),
            Self::ServiceCidr => (NETWORKING, "servicecidrs", false),
            Self::StorageClass => ("/apis/storage.k8s.io/v1", "storageclasses", false),
            Self::ValidatingWebhookConfiguration => (ADMISSION, "validatingwebhookconfigurations", false),
            Self::APIService => ("/apis/apiregistration.k8s.io/v1", "apiservices", false),
            Self::CronJob => ("/apis/batch/v1", "cronjobs", true),
            Self::HelmChart => ("/apis/helm.cattle.io/v1", "helmcharts", true),
            Self::HorizontalPodAutoscaler => ("/apis/autoscaling/v2", "horizontalpodautoscalers", true),
            Self::IngressRoute => (TRAEFIK, "ingressroutes", true),
            Self::PodDisruptionBudget => ("/apis/policy/v1", "poddisruptionbudgets", true),
            Self::ResourceQuota => (CORE, "resourcequotas", true),
            Self::TraefikService => (TRAEFIK, "traefikservices", true),
            Self::Other(resource) => (&resource.path, &resource.plural, resource.is_namespaced),
        }
    }

    /// The namespace in which to list it: none for a cluster-scoped kind.
    pub(crate) fn scope(self, namespace: &str) -> &str {
        if self.resource().2 { namespace } else { "" }
    }

    pub(crate) fn lowercase(self) -> String {
        match self {
            Self::Other(resource) if !resource.group().is_empty() => {
                format!("{}.{}", resource.kind.to_lowercase(), resource.group())
            }
            _ => self.to_string().to_lowercase(),
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Other(resource) => out.write_str(&resource.kind),
            _ => fmt::Debug::fmt(self, out),
        }
    }
}

impl Serialize for Kind {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum SubjectError {
    #[error("{0:?} is neither KIND/NAME, such as pod/web, nor a URL")]
    Format(String),
    #[error(
        "the kind {0:?} is not known: see `kubectl api-resources`, or begin a URL with http:// or https://"
    )]
    Kind(String),
    #[error("why takes one object, such as pod/web, or none for all that are unhealthy")]
    Several,
    #[error("{0:?} is not a valid name")]
    Name(String),
    #[error("that is not a valid http or https URL")]
    Url,
}

/// The object that a diagnosis is about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Subject {
    pub kind: Kind,
    /// Empty for a cluster-scoped kind.
    pub namespace: String,
    pub name: String,
}

impl Subject {
    /// Reads `KIND/NAME` as kubectl does: singular, plural or short, in any case, with or without the API group.
    pub fn parse(text: &str, namespace: &str) -> Result<Self, SubjectError> {
        let (given, name) = text
            .split_once('/')
            .ok_or_else(|| SubjectError::Format(text.to_owned()))?;
        let lowercase = given.to_lowercase();
        let (word, group) = lowercase.split_once('.').unwrap_or((&lowercase, ""));
        let is_meant = |(kind, short): &&(Kind, &str)| {
            let (path, plural, _) = kind.resource();
            path.contains(group.trim_start_matches("v1."))
                && [short, plural, &kind.lowercase()].contains(&word)
        };
        let Some(&(kind, _)) = SUBJECTS.iter().find(is_meant) else {
            return Err(SubjectError::Kind(given.to_owned()));
        };
        Self::new(kind, namespace, name)
    }

    pub(crate) fn new(kind: Kind, namespace: &str, name: &str) -> Result<Self, SubjectError> {
        // The names of RBAC objects may have colons.
        check_name(&name.replace(':', "-")).map_err(|_| SubjectError::Name(name.to_owned()))?;
        let namespace = match kind.resource().2 {
            true => check_name(namespace)?,
            false => "",
        };
        Ok(Self::named(kind, namespace, name))
    }

    /// Reads a command line, where `KIND NAME` is `KIND/NAME`, as with kubectl.
    pub fn from_words(words: &[&str], namespace: &str) -> Result<Self, SubjectError> {
        match words {
            [one] => Self::parse(one, namespace),
            [kind, name] if !kind.contains('/') && !name.contains('/') => {
                Self::parse(&format!("{kind}/{name}"), namespace)
            }
            _ => Err(SubjectError::Several),
        }
    }

    /// For names that come from the API server, and need no check.
    pub(crate) fn named(kind: Kind, namespace: &str, name: &str) -> Self {
        Self {
            kind,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    pub(crate) fn of(kind: Kind, object: &Value) -> Self {
        Self::named(kind, object.namespace(), object.name())
    }

    /// `pod/web -n default`, for commands.
    pub fn arguments(&self) -> String {
        match self.namespace.as_str() {
            "" => self.to_string(),
            namespace => format!("{self} -n {namespace}"),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.kind.lowercase(), self.name)
    }
}

/// Names end up in paths and in commands that the user will paste.
pub fn check_name(name: &str) -> Result<&str, SubjectError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-.".contains(c);
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    match starts_well && name.len() <= 253 && name.chars().all(is_allowed) {
        true => Ok(name),
        false => Err(SubjectError::Name(name.to_owned())),
    }
}
