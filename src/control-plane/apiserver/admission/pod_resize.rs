//! PodResizeValidator: rejects a resize beyond the node's total allocatable resources.

use std::sync::Arc;

use sampan_api::meta::{at, get, items, text};
use sampan_api::quantity::Quantity;
use sampan_api::status::Cause;
use sampan_api::{Status, quota};
use serde_json::{Value, json};

use super::{cached, forbidden};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::registry::server::Core;

pub(super) struct PodResizeValidator(pub(super) Arc<Core>);

impl Admission for PodResizeValidator {
    fn name(&self) -> &'static str {
        "PodResizeValidator"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation == Operation::Update
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        let pod = &request.object;
        let name = text(pod, &["spec", "nodeName"]);
        let is_same = |old: &Value| get(old, "spec") == get(pod, "spec");
        if request.subresource != "resize" || name.is_empty() || request.old.is_none_or(is_same) {
            return Ok(());
        }
        let node = cached(&self.0, "", "nodes", None, name)
            .ok_or_else(|| forbidden(request, &format!("node {name:?} not found")))?;
        let lacks = lacks(pod, &node).join("; ");
        if lacks.is_empty() {
            return Ok(());
        }
        let why = format!("node didn't have enough allocatable resources: {lacks}");
        if has_infeasible_resize(pod) {
            request.warnings.push(why);
            return Ok(());
        }

        let mut status = forbidden(request, &why);
        status.details.get_or_insert_default().causes.push(Cause {
            reason: "NodeCapacity".to_owned(),
            ..Cause::default()
        });
        Err(status)
    }
}

/// Whether the kubelet has turned down the pod's last resize. A further one is left to it too.
fn has_infeasible_resize(pod: &Value) -> bool {
    items(pod, &["status", "conditions"])
        .iter()
        .any(|condition| {
            text(condition, &["type"]) == "PodResizePending"
                && text(condition, &["reason"]) == "Infeasible"
        })
}

/// Describes the requests in the pod's spec that exceed the node. What the pod holds now does not count, or it could
/// not shrink to fit a node that has become smaller.
fn lacks(pod: &Value, node: &Value) -> Vec<String> {
    let amounts = [
        quota::requests(&json!({"spec": get(pod, "spec")})),
        quota::amounts(at(node, &["status", "allocatable"])),
    ];
    let lack = |name: &str, count: fn(Quantity) -> i64| {
        let [asked, there] = amounts
            .each_ref()
            .map(|of| of.get(name).copied().map_or(0, count));
        (asked > there).then(|| format!("{name}, requested: {asked}, allocatable: {there}"))
    };
    let found = [
        lack("cpu", Quantity::milli_value),
        lack("memory", Quantity::value),
    ];
    found.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_new_requests_must_fit_the_node() {
        let node = json!({"status": {"allocatable": {"cpu": "2"}}});
        let resized = |held: &str, wanted: &str| {
            let container = |cpu| json!([{"name": "c", "resources": {"requests": {"cpu": cpu}}}]);
            json!({"spec": {"containers": container(wanted)}, "status": {"containerStatuses": container(held)}})
        };

        assert!(lacks(&resized("3", "2"), &node).is_empty());
        assert_eq!(
            lacks(&resized("1", "3"), &node),
            ["cpu, requested: 3000, allocatable: 2000"]
        );
    }
}
