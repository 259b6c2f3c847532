//! The API objects that the compiler reads.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::ObjectKey;
use serde::Deserialize;
use serde_json::Value;

use crate::problem::Source;
use crate::sources::gateway::policies;

pub trait Objects {
    /// In seconds since 1970.
    fn now(&self) -> i64;
    fn ingresses(&self) -> Vec<Arc<Ingress>>;
    fn classes(&self) -> Vec<Arc<IngressClass>>;
    /// Empty if the CRD is not installed.
    fn list(&self, kind: Kind) -> Vec<Arc<CustomObject>>;
    /// The ConfigMap [`crate::SETTINGS_NAME`].
    fn settings(&self) -> Option<Arc<ConfigMap>>;
    /// The ConfigMap [`crate::issuing::NAME`].
    fn issued(&self) -> Option<Arc<ConfigMap>> {
        None
    }
    fn service(&self, key: &ObjectKey) -> Option<Arc<Service>>;
    fn slices(&self, service: &ObjectKey) -> Vec<Arc<EndpointSlice>>;
    /// The outer `None` means that the Secret has not been loaded yet.
    fn secret(&self, key: &ObjectKey) -> Option<Option<Arc<Secret>>>;
    /// False while the lists of [`Kind::ForeignPolicy`] are still to come. Gateways are closed meanwhile.
    fn has_policies(&self) -> bool {
        true
    }
    /// Only Gateways ask for it.
    fn namespace(&self, _name: &str) -> Option<Arc<Namespace>> {
        None
    }
}

/// A custom resource. Its spec stays JSON: the CRD may be anyone's, and a field of the wrong type must not hide the object.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct CustomObject {
    pub metadata: ObjectMeta,
    pub spec: Value,
    pub status: Value,
}

/// The custom resources that the ingress knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    IngressRoute,
    IngressRouteTcp,
    IngressRouteUdp,
    Middleware,
    MiddlewareTcp,
    ServersTransport,
    ServersTransportTcp,
    TlsOption,
    TlsStore,
    TraefikService,
    HelmChartConfig,
    GatewayClass,
    Gateway,
    HttpRoute,
    GrpcRoute,
    TlsRoute,
    TcpRoute,
    UdpRoute,
    ReferenceGrant,
    BackendTlsPolicy,
    /// Its CRD shows that MetalLB is installed.
    MetalLbPool,
    /// A policy of another implementation of the Gateway API, by its index in that table.
    ForeignPolicy(usize),
}

impl Kind {
    /// Those that are routes. Nothing else is watched until there is one, or an Ingress.
    pub(crate) const ROUTES: &[Self] = &[Self::IngressRoute, Self::Gateway];
    /// Routes too. Other routes do not wait for them, as the offline cache of an older version lacks them.
    pub(crate) const STREAM_ROUTES: &[Self] = &[Self::IngressRouteTcp, Self::IngressRouteUdp];
    /// Those that routes depend on.
    pub(crate) const SUPPORTING: &[Self] = &[
        Self::Middleware,
        Self::ServersTransport,
        Self::TlsOption,
        Self::TlsStore,
        Self::TraefikService,
        Self::HelmChartConfig,
    ];

    /// Those that are watched once there is a Gateway.
    pub(crate) const OF_GATEWAYS: &[Self] = &[
        Self::GatewayClass,
        Self::HttpRoute,
        Self::GrpcRoute,
        Self::TlsRoute,
        Self::ReferenceGrant,
        Self::BackendTlsPolicy,
    ];

    /// API version, kind and plural.
    pub(crate) fn resource(self) -> (&'static str, &'static str, &'static str) {
        const TRAEFIK: &str = "traefik.io/v1alpha1";
        const GATEWAY: &str = "gateway.networking.k8s.io/v1";
        match self {
            Self::IngressRoute => (TRAEFIK, "IngressRoute", "ingressroutes"),
            Self::IngressRouteTcp => (TRAEFIK, "IngressRouteTCP", "ingressroutetcps"),
            Self::IngressRouteUdp => (TRAEFIK, "IngressRouteUDP", "ingressrouteudps"),
            Self::Middleware => (TRAEFIK, "Middleware", "middlewares"),
            Self::MiddlewareTcp => (TRAEFIK, "MiddlewareTCP", "middlewaretcps"),
            Self::ServersTransport => (TRAEFIK, "ServersTransport", "serverstransports"),
            Self::ServersTransportTcp => (TRAEFIK, "ServersTransportTCP", "serverstransporttcps"),
            Self::TlsOption => (TRAEFIK, "TLSOption", "tlsoptions"),
            Self::TlsStore => (TRAEFIK, "TLSStore", "tlsstores"),
            Self::TraefikService => (TRAEFIK, "TraefikService", "traefikservices"),
            Self::HelmChartConfig => ("helm.cattle.io/v1", "HelmChartConfig", "helmchartconfigs"),
            Self::GatewayClass => (GATEWAY, "GatewayClass", "gatewayclasses"),
            Self::Gateway => (GATEWAY, "Gateway", "gateways"),
            Self::HttpRoute => (GATEWAY, "HTTPRoute", "httproutes"),
            Self::GrpcRoute => (GATEWAY, "GRPCRoute", "grpcroutes"),
            Self::TlsRoute => (GATEWAY, "TLSRoute", "tlsroutes"),
            Self::TcpRoute => (GATEWAY, "TCPRoute", "tcproutes"),
            Self::UdpRoute => (GATEWAY, "UDPRoute", "udproutes"),
            Self::MetalLbPool => ("metallb.io/v1beta1", "IPAddressPool", "ipaddresspools"),
            Self::ReferenceGrant => (GATEWAY, "ReferenceGrant", "referencegrants"),
            Self::BackendTlsPolicy => (GATEWAY, "BackendTLSPolicy", "backendtlspolicies"),
            Self::ForeignPolicy(index) => policies::KINDS[index].0,
        }
    }

    /// Whether it is a route of the Gateway API whose connections are copied as they are.
    pub(crate) fn is_stream(self) -> bool {
        matches!(self, Self::TlsRoute | Self::TcpRoute | Self::UdpRoute)
    }

    pub(crate) fn name(self) -> &'static str {
        self.resource().1
    }

    pub(crate) fn group_and_version(self) -> (&'static str, &'static str) {
        self.resource().0.split_once('/').unwrap_or_default()
    }

    pub(crate) fn definition_name(self) -> String {
        format!("{}.{}", self.resource().2, self.group_and_version().0)
    }

    pub(crate) fn source(self, object: &CustomObject) -> Source {
        Source::new(self.resource().0, self.name(), &object.metadata)
    }
}
