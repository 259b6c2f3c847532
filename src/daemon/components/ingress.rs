//! The Ingress controller and its reverse proxy.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;

use sampan_ingress::controller::{self, LoadBalancer};
use sampan_ingress::metrics::Metrics;
use sampan_ingress::{class, node};
use sampan_network::plan::ingress_address;
use sampan_types::keys;
use sampan_util::metrics::family::Family;

use super::addon::{self, EVENTS};
use super::{
    Cleanup, Component, Context, Disable, Disabled, Grant, Host as _, Identity, Instance, Role,
    network,
};
use crate::agent::NodeHost;

const INGRESSES: &str = "list,watch networking.k8s.io ingresses,ingressclasses";
const SERVICES: &str = "list,watch - services";
const DEFINITIONS: &str = "list,watch apiextensions.k8s.io customresourcedefinitions";
const TRAEFIK: &str = "list,watch traefik.io ingressroutes,ingressroutetcps,ingressrouteudps,middlewares,middlewaretcps,serverstransports,tlsoptions,tlsstores,traefikservices";
const GATEWAYS: &str = "list,watch gateway.networking.k8s.io gatewayclasses,gateways,httproutes,grpcroutes,tlsroutes,tcproutes,udproutes,referencegrants,backendtlspolicies";
// The policies of other implementations of the Gateway API, which close the routes that they guard.
const ENVOY: &str = "list,watch gateway.envoyproxy.io securitypolicies,envoyextensionpolicies,envoypatchpolicies,clienttrafficpolicies,backendtrafficpolicies";
const ISTIO: &str = "list,watch security.istio.io authorizationpolicies,requestauthentications";
const ISTIO_FILTERS: &str = "list,watch networking.istio.io envoyfilters";
const ISTIO_PLUGINS: &str = "list,watch extensions.istio.io wasmplugins";
const GLOO: &str = "list,watch gateway.solo.io routeoptions,virtualhostoptions";
const AIRLOCK: &str = "list,watch microgateway.airlock.com accesscontrolpolicies";
const KUADRANT_OIDC: &str = "list,watch extensions.kuadrant.io oidcpolicies";
const KUADRANT: &str = "list,watch kuadrant.io authpolicies,ratelimitpolicies";
const KGATEWAY: &str = "list,watch gateway.kgateway.dev trafficpolicies";
const AGENTGATEWAY: &str = "list,watch agentgateway.dev agentgatewaypolicies";
const NGINX: &str = "list,watch gateway.nginx.org snippetspolicies,clientsettingspolicies";
const NAMESPACES: &str = "list,watch - namespaces";
// Of these two, a node gets only what `sampan_ingress::node_view` leaves.
const SETTINGS: &str = "list,watch - configmaps sampan-ingress,sampan-certificates";
const CHART: &str = "list,watch helm.cattle.io helmchartconfigs traefik";

pub(super) const COMPONENT: Component = Component {
    name: "ingress",
    role: Role::EveryNode(|context| Box::pin(start(context))),
    // The controller adds the Secrets that routes name, in Roles of this user's name.
    identity: Identity::Own(&[Grant {
        namespace: None,
        rules: &[
            INGRESSES,
            EVENTS,
            SERVICES,
            DEFINITIONS,
            TRAEFIK,
            SETTINGS,
            CHART,
            GATEWAYS,
            ENVOY,
            ISTIO,
            ISTIO_FILTERS,
            ISTIO_PLUGINS,
            GLOO,
            AIRLOCK,
            KUADRANT_OIDC,
            KUADRANT,
            KGATEWAY,
            AGENTGATEWAY,
            NGINX,
            NAMESPACES,
            "list,watch discovery.k8s.io endpointslices",
            "list,watch rbac.authorization.k8s.io roles sampan:agent:ingress",
        ],
    }]),
    disable: Disable::ByName {
        aliases: &["traefik"],
        cleanup: Cleanup::OnEveryNode(|node| addon::remove_report(node, keys::INGRESS_PORTS)),
    },
    bootstrap: Some(|client, _| {
        Box::pin(async {
            addon::optional("the sampan IngressClass", class::ensure(client)).await?;
            addon::optional("Traefik's CRDs", sampan_ingress::ensure_definitions(client)).await
        })
    }),
    health: None,
};

pub(super) const CONTROLLER: Component = Component {
    name: "ingress-controller",
    role: Role::Leader(|context| {
        let settings = &context.host.settings;
        let is_replaced = |all: Disabled| all.contains(super::servicelb::COMPONENT.name);
        let balancer = match Disabled::of(settings).is_ok_and(is_replaced) {
            _ if !settings.lb_pool.is_empty() => LoadBalancer::Pool,
            true => LoadBalancer::Other,
            false => LoadBalancer::NodeAddresses,
        };
        Box::pin(addon::start(context, move |client, stop| {
            controller::run(client, balancer, stop)
        }))
    }),
    identity: Identity::Own(&[
        Grant {
            namespace: None,
            rules: &[
                INGRESSES,
                EVENTS,
                SERVICES,
                DEFINITIONS,
                TRAEFIK,
                SETTINGS,
                CHART,
                GATEWAYS,
                ENVOY,
                ISTIO,
                ISTIO_FILTERS,
                ISTIO_PLUGINS,
                GLOO,
                AIRLOCK,
                KUADRANT_OIDC,
                KUADRANT,
                KGATEWAY,
                AGENTGATEWAY,
                NGINX,
                NAMESPACES,
                "create gateway.networking.k8s.io gatewayclasses",
                "patch gateway.networking.k8s.io gatewayclasses/status,gateways/status,httproutes/status,grpcroutes/status,tlsroutes/status,tcproutes/status,udproutes/status",
                "patch networking.k8s.io ingresses/status",
                "list,watch - nodes",
                "list,watch,create,patch,delete,bind,escalate rbac.authorization.k8s.io roles,rolebindings sampan:agent:ingress",
            ],
        },
        Grant {
            // For the Services of the ingress, its entry points and the Gateways.
            namespace: Some(sampan_ingress::SETTINGS_NAMESPACE),
            rules: &[
                "create,patch,delete,get - services",
                "list,watch,create,patch discovery.k8s.io endpointslices",
                // For the list of routes that share the dashboard's host.
                "patch networking.k8s.io ingresses sampan-dashboard",
                // For the issuer.
                "create,patch - configmaps sampan-certificates",
            ],
        },
    ]),
    disable: Disable::With {
        component: COMPONENT.name,
        cleanup: Cleanup::InCluster(|client, _| {
            Box::pin(async { Ok(controller::clean_up(client).await?) })
        }),
    },
    bootstrap: None,
    health: None,
};

async fn start(context: Context<NodeHost>) -> anyhow::Result<Option<Instance>> {
    let host = Arc::clone(&context.host);
    let source = source_address(&host)?;
    let node_client = host.client(None).await?;
    let settings = move || node::Settings {
        node_name: host.identity.name.clone(),
        node_client: node_client.clone(),
        metrics: Arc::clone(&host.ingress_metrics),
        source: Arc::clone(&source),
        local_nodes: host.local_nodes.clone(),
    };
    addon::start(context, move |client, stop| {
        node::run(client, settings(), stop)
    })
    .await
}

/// Pods see the ingress under an address of its own, so that NetworkPolicies can select it.
fn source_address(node: &NodeHost) -> anyhow::Result<node::SourceAddress> {
    let mut cluster_cidrs = node.cluster_cidrs()?;
    cluster_cidrs.retain(|_| network::is_enabled(node));
    let health = node.network_health.clone();
    Ok(Arc::new(move |endpoint: IpAddr| {
        if !cluster_cidrs.iter().any(|cidr| cidr.contains(&endpoint)) {
            return Ok(None);
        }
        let mut own = health
            .state()
            .pod_cidrs
            .into_iter()
            .filter_map(ingress_address);
        let address = own.find(|address| address.is_ipv6() == endpoint.is_ipv6());
        address.map(Some).ok_or(ErrorKind::AddrNotAvailable.into())
    }))
}

/// For the kubelet's `/metrics`, which Prometheus already scrapes on every node.
pub(super) fn render_metrics(metrics: &Metrics, text: &mut String) {
    let ingresses = metrics.ingresses();
    if ingresses.is_empty() {
        return;
    }
    let mut family = Family::new(
        text,
        "sampan_ingress_open_connections",
        "gauge",
        "Open client connections.",
    );
    family.sample(&[], metrics.open_connections());
    let mut family = Family::new(
        text,
        "sampan_ingress_requests_total",
        "counter",
        "Requests by Ingress and class of status code.",
    );
    for (key, counted) in &ingresses {
        for (code, count) in counted.responses() {
            family.sample(
                &[
                    ("namespace", &key.namespace),
                    ("ingress", &key.name),
                    ("code", code),
                ],
                count,
            );
        }
    }
    let mut family = Family::new(
        text,
        "sampan_ingress_response_seconds_total",
        "counter",
        "Sum of the times until the response header.",
    );
    for (key, counted) in &ingresses {
        family.sample(
            &[("namespace", &key.namespace), ("ingress", &key.name)],
            counted.waited().as_secs_f64(),
        );
    }
}
