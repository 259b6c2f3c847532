//! What a node's taints mean for its load balancer ports. Pure.
//!
//! They close the ports, as in k3s. A node that served them before an upgrade or a migration has an annotation that keeps
//! them open, with a warning, because neither may cut off an app's clients.

use k8s_openapi::api::core::v1::{Node, Service, Taint, Toleration};
use sampan_client::nodes;
use sampan_types::keys::ENFORCE_LOAD_BALANCER_TAINTS;
use sampan_types::release::Release;

use super::is_managed;

/// The Service annotation from which k3s takes further tolerations for its load balancer Pods.
const TOLERATIONS: &str = "svccontroller.k3s.cattle.io/tolerations";
const CONTROL_PLANE_TAINTS: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];

/// The warning for a node that serves the Service despite a taint.
pub(super) fn tainted_node(service: &Service, node: &Node) -> Option<(&'static str, String)> {
    let taint = untolerated_taint(service, node)?;
    let name = nodes::name(node);
    let message = format!(
        "node {name} serves this Service despite its taint {}:{}. To close the ports there, run \
         `kubectl annotate --overwrite node {name} {ENFORCE_LOAD_BALANCER_TAINTS}=true`; to accept this, tolerate the \
         taint in the Service's annotation {TOLERATIONS}",
        taint.key, taint.effect
    );
    Some(("TaintIgnored", message))
}

pub(super) fn is_closed_by_taint(service: &Service, node: &Node) -> bool {
    nodes::annotation(&node.metadata, ENFORCE_LOAD_BALANCER_TAINTS) != Some("false")
        && untolerated_taint(service, node).is_some()
}

/// Whether the node comes from a release that ignored taints, and it is still undecided whether they apply.
pub fn needs_annotation(node: &Node) -> bool {
    Release::of_node(node).is_some_and(|release| release < Release::new(0, 9))
        && nodes::annotation(&node.metadata, ENFORCE_LOAD_BALANCER_TAINTS).is_none()
}

/// Whether the node has a taint that a Service would have to tolerate.
pub fn is_tainted(node: &Node) -> bool {
    untolerated_taint(&Service::default(), node).is_some()
}

/// Whether the node's taints would close no port of these Services.
pub fn can_enforce_taints(node: &Node, services: &[Service]) -> bool {
    let mut managed = services.iter().filter(|service| is_managed(service));
    managed.all(|service| untolerated_taint(service, node).is_none())
}

fn untolerated_taint<'a>(service: &Service, node: &'a Node) -> Option<&'a Taint> {
    let mut taints = node.spec.as_ref()?.taints.iter().flatten();
    taints.find(|taint| is_restricting(taint) && !is_tolerated(service, taint))
}

/// Whether an owner has set the taint to keep workloads away. Those below `node.kubernetes.io` report a node's state.
fn is_restricting(taint: &Taint) -> bool {
    let is_control_plane =
        CONTROL_PLANE_TAINTS.contains(&taint.key.as_str()) && taint.effect == "NoSchedule";
    taint.effect != "PreferNoSchedule"
        && taint.key != "CriticalAddonsOnly"
        && !taint.key.starts_with("node.kubernetes.io/")
        && !is_control_plane
}

fn is_tolerated(service: &Service, taint: &Taint) -> bool {
    let text = nodes::annotation(&service.metadata, TOLERATIONS).unwrap_or("[]");
    let tolerations: Vec<Toleration> = serde_saphyr::from_str(text).unwrap_or_default();
    let is_any_or = |field: &Option<String>, value: &str| {
        field
            .as_deref()
            .is_none_or(|text| text.is_empty() || text == value)
    };
    tolerations.iter().any(|toleration| {
        let has_value = toleration.value.as_deref().unwrap_or_default()
            == taint.value.as_deref().unwrap_or_default();
        is_any_or(&toleration.key, &taint.key)
            && is_any_or(&toleration.effect, &taint.effect)
            && (has_value || toleration.operator.as_deref() == Some("Exists"))
    })
}
