//! Cluster DNS: the built-in one, or a replacement in kube-system.

use serde_json::Value;

use super::{node, pod};
use crate::json::Json;
use crate::kind::Kind;
use crate::reader::{Outcome, Reader, Unseen};
use crate::report::{Finding, Layer};

pub(super) fn is_used_by(pod: &Value) -> bool {
    let by_policy = match pod.text("spec.dnsPolicy") {
        "ClusterFirstWithHostNet" => true,
        "ClusterFirst" | "" => pod.at("spec.hostNetwork") != true,
        _ => false,
    };
    by_policy && !pod::is_finished(pod)
}

/// The ready addresses of the Services in kube-system that serve port 53.
pub(super) fn addresses<'a>(reader: &Reader<'a>) -> Result<Vec<&'a str>, Unseen> {
    let is_dns = |slice: &&Value| {
        slice.at("metadata.labels")["kubernetes.io/service-name"] == "kube-dns"
            || slice.list("ports").iter().any(|port| port["port"] == 53)
    };
    let slices = reader
        .list(Kind::EndpointSlice, "kube-system")?
        .iter()
        .filter(is_dns);
    let ready = slices
        .flat_map(|slice| slice.list("endpoints"))
        .filter(|one| one.at("conditions.ready") != false);
    Ok(ready
        .flat_map(|one| one.list("addresses"))
        .filter_map(Value::as_str)
        .collect())
}

pub(super) fn not_running() -> Finding {
    let cause = "Cluster DNS is down or disabled, so the names of Services do not resolve";
    Finding::new(Layer::Dns, cause, "sudo sampan status   # on a server")
}

fn no_endpoints(reader: &Reader<'_>) -> Outcome {
    let finding = || not_running().with("no Service in kube-system has a ready endpoint for DNS");
    Ok(addresses(reader)?.is_empty().then(finding))
}

pub(super) fn for_pod(reader: &Reader<'_>, pod: &Value) -> Outcome {
    if !is_used_by(pod) {
        return Ok(None);
    }
    let own = pod::on_node(reader, pod, |reader, node| {
        node::component_down(reader, node, |name| name == "dns")
    });
    either(own, no_endpoints(reader))
}

pub(super) fn for_service(reader: &Reader<'_>, _: &Value) -> Outcome {
    either(
        node::component_down_anywhere(reader, &["dns"]),
        no_endpoints(reader),
    )
}

/// A finding of either counts, even if the other could not look.
fn either(first: Outcome, second: Outcome) -> Outcome {
    match (first, second) {
        (Ok(Some(finding)), _) | (_, Ok(Some(finding))) => Ok(Some(finding)),
        (first, second) => first.and(second),
    }
}
