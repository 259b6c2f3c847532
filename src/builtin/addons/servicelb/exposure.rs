//! Warnings about ports that are open here and would be closed in k3s. Pure.
//!
//! They stay open because earlier releases served them, and an upgrade must not cut off an app's clients.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Service, Taint, Toleration};
use sampan_client::nodes;

use super::EXCLUDE_LABEL;

/// The Service annotation from which k3s takes further tolerations for its load balancer Pods.
const TOLERATIONS: &str = "svccontroller.k3s.cattle.io/tolerations";
const CONTROL_PLANE_TAINTS: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];

/// The warning for a node that serves the Service despite a taint.
pub(super) fn tainted_node(service: &Service, node: &Node) -> Option<(&'static str, String)> {
    let mut taints = node.spec.as_ref()?.taints.iter().flatten();
    let taint = taints.find(|taint| is_restricting(taint) && !is_tolerated(service, taint))?;
    let name = nodes::name(node);
    let message = format!(
        "node {name} serves this Service despite its taint {}:{}. To close the ports there, run \
         `kubectl label node {name} {EXCLUDE_LABEL}=true`; to accept this, tolerate the taint in the Service's \
         annotation {TOLERATIONS}",
        taint.key, taint.effect
    );
    Some(("TaintIgnored", message))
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

/// The warning for a Service with an address of a family that its source ranges do not restrict.
pub(super) fn unrestricted_family(
    service: &Service,
    addresses: &[IpAddr],
) -> Option<(&'static str, String)> {
    let ranges = service
        .spec
        .as_ref()?
        .load_balancer_source_ranges
        .as_ref()?;
    if ranges.iter().all(|range| range.trim() == "0.0.0.0/0") {
        return None;
    }
    let is_restricted = |address: &IpAddr| {
        ranges
            .iter()
            .any(|range| range.contains(':') == address.is_ipv6())
    };
    let (family, empty_range) = match addresses.iter().find(|address| !is_restricted(address))? {
        IpAddr::V4(_) => ("IPv4", "0.0.0.0/32"),
        IpAddr::V6(_) => ("IPv6", "::/128"),
    };
    let message = format!(
        "loadBalancerSourceRanges has no {family} range, so every {family} client is admitted. Add the ranges to \
         admit, or {empty_range} to admit none"
    );
    Some(("SourceRangesIncomplete", message))
}
