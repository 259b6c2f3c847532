//! RuntimeClass: overhead and scheduling rules of a pod's class.

use std::sync::Arc;

use sampan_api::Status;
use sampan_api::meta::{self, at, entries, get, integer, items, text};
use sampan_api::quota::amounts;
use serde_json::Value;

use super::{cached, forbidden, is};
use crate::registry::hooks::{Admission, AdmissionRequest, Operation};
use crate::registry::server::Core;

pub(super) struct RuntimeClass(pub(super) Arc<Core>);

impl RuntimeClass {
    /// The class of the pod, if it names one.
    fn class(&self, request: &AdmissionRequest<'_>) -> Result<Option<Value>, Status> {
        let Some(name) = at(&request.object, &["spec", "runtimeClassName"]).as_str() else {
            return Ok(None);
        };
        match cached(&self.0, "node.k8s.io", "runtimeclasses", None, name) {
            Some(class) => Ok(Some(class)),
            None => {
                let why = format!("pod rejected: RuntimeClass {name:?} not found");
                Err(forbidden(request, &why))
            }
        }
    }
}

impl Admission for RuntimeClass {
    fn name(&self) -> &'static str {
        "RuntimeClass"
    }

    fn handles(&self, operation: Operation) -> bool {
        operation == Operation::Create
    }

    fn mutate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if !is(request, "", "pods") {
            return Ok(());
        }
        let Some(class) = self.class(request)? else {
            return Ok(());
        };
        set_overhead(request, &class)?;
        set_scheduling(request, &class)
    }

    fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
        if !is(request, "", "pods") {
            return Ok(());
        }
        let class = self.class(request)?;
        let own = at(&request.object, &["spec", "overhead"]);
        let overhead = class
            .as_ref()
            .map_or(&Value::Null, |class| at(class, &["overhead", "podFixed"]));
        if amounts(own) == amounts(overhead) {
            return Ok(());
        }
        let why = if overhead.is_null() {
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"
        } else {
            "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead"
        };
        Err(forbidden(request, why))
    }
}

fn set_overhead(request: &mut AdmissionRequest<'_>, class: &Value) -> Result<(), Status> {
    let overhead = at(class, &["overhead", "podFixed"]);
    if overhead.is_null() {
        return Ok(());
    }
    let own = at(&request.object, &["spec", "overhead"]);
    if own.is_null() {
        meta::set(&mut request.object, &["spec", "overhead"], overhead.clone());
    } else if amounts(own) != amounts(overhead) {
        let why = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
        return Err(forbidden(request, why));
    }
    Ok(())
}

fn set_scheduling(request: &mut AdmissionRequest<'_>, class: &Value) -> Result<(), Status> {
    let scheduling = get(class, "scheduling");
    for (key, value) in entries(scheduling, &["nodeSelector"]) {
        let path = ["spec", "nodeSelector", key];
        match at(&request.object, &path) {
            Value::Null => meta::set(&mut request.object, &path, value.clone()),
            own if own == value => {}
            _ => {
                let why = format!(
                    "conflict: runtimeClass.scheduling.nodeSelector[{key}] and pod.spec.nodeSelector[{key}]"
                );
                return Err(forbidden(request, &why));
            }
        }
    }

    let added = items(scheduling, &["tolerations"]);
    if !added.is_empty() {
        let path = ["spec", "tolerations"];
        let merged = merge_tolerations(items(&request.object, &path), added);
        meta::set(&mut request.object, &path, merged);
    }
    Ok(())
}

/// The pod's and the class's tolerations, without those that another one covers. The first match decides how long a pod
/// stays on a tainted node, so the default of five minutes would hide a longer toleration of the class.
fn merge_tolerations(own: &[Value], added: &[Value]) -> Vec<Value> {
    let mut merged: Vec<Value> = Vec::new();
    for toleration in own.iter().chain(added) {
        if !merged.iter().any(|earlier| covers(earlier, toleration)) {
            merged.retain(|earlier| !covers(toleration, earlier));
            merged.push(toleration.clone());
        }
    }
    merged
}

/// Whether `wide` tolerates every taint that `narrow` does, and for at least as long.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let is_same = |field| text(wide, &[field]) == text(narrow, &[field]);
    let includes = |field| text(wide, &[field]).is_empty() || is_same(field);
    let is_exists = |toleration| text(toleration, &["operator"]) == "Exists";
    let seconds = |toleration| integer(toleration, &["tolerationSeconds"]).unwrap_or(i64::MAX);

    includes("key")
        && includes("effect")
        && (is_exists(wide) || (!is_exists(narrow) && is_same("value")))
        && seconds(wide) >= seconds(narrow)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::registry::hooks::{Chain, Hooks};
    use crate::registry::tests::bed_made;

    #[test]
    fn the_wider_of_two_tolerations_remains() {
        let lasting = json!({"key": "down", "operator": "Exists", "effect": "NoExecute"});
        let brief = json!({"key": "down", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300});
        let everything = json!({"operator": "Exists"});
        let red = json!({"key": "colour", "value": "red"});
        let blue = json!({"key": "colour", "value": "blue"});
        let any_colour = json!({"key": "colour", "operator": "Exists"});

        for (own, added, expected) in [
            (&brief, &lasting, json!([lasting])),
            (&lasting, &brief, json!([lasting])),
            (&brief, &everything, json!([everything])),
            (&red, &red, json!([red])),
            (&red, &blue, json!([red, blue])),
            (&red, &any_colour, json!([any_colour])),
            (&brief, &any_colour, json!([brief, any_colour])),
        ] {
            let merged = merge_tolerations(std::slice::from_ref(own), std::slice::from_ref(added));
            assert_eq!(json!(merged), expected, "{own} and {added}");
        }
    }

    #[tokio::test]
    async fn overheads_are_compared_as_amounts() {
        let bed = bed_made(|core| Hooks {
            admission: Chain(vec![Arc::new(RuntimeClass(core.clone()))]),
            ..Hooks::default()
        });
        let class = json!({"metadata": {"name": "vm"}, "handler": "vm", "overhead": {"podFixed": {"memory": "1Mi"}}});
        bed.create("node.k8s.io/v1/runtimeclasses", "-", class)
            .await
            .unwrap();

        for (memory, is_accepted) in [("1048576", true), ("1M", false)] {
            let pod = json!({"metadata": {"generateName": "p"}, "spec": {"runtimeClassName": "vm",
                "overhead": {"memory": memory}, "containers": [{"name": "c", "image": "i"}]}});
            let created = bed.create("v1/pods", "default", pod).await;
            assert_eq!(created.is_ok(), is_accepted, "{created:?}");
        }
    }
}
