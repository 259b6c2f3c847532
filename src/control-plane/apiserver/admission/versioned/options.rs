//! The options of a request as an object.

use serde_json::{Value, json};

use crate::registry::hooks::{AdmissionRequest, Operation};

pub(super) fn of(request: &AdmissionRequest<'_>) -> Value {
    let options = request.options;
    let kind = match request.operation {
        Operation::Create => "CreateOptions",
        Operation::Update => "UpdateOptions",
        Operation::Delete => "DeleteOptions",
        Operation::Connect => return Value::Null,
    };
    let mut shown = json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"});
    if !options.dry_run.is_empty() {
        shown["dryRun"] = json!(options.dry_run);
    }
    if request.operation == Operation::Delete {
        let seconds = options.grace_period_seconds.map(Value::from);
        let orphans = options.orphan_dependents.map(Value::from);
        let policy = options.propagation_policy.as_deref().map(Value::from);
        for (key, value) in [
            ("gracePeriodSeconds", seconds),
            ("orphanDependents", orphans),
            ("propagationPolicy", policy),
        ] {
            if let Some(value) = value {
                shown[key] = value;
            }
        }
        return shown;
    }
    for (key, value) in [
        ("fieldManager", &options.field_manager),
        ("fieldValidation", &options.field_validation),
    ] {
        if let Some(value) = value.as_deref().filter(|value| !value.is_empty()) {
            shown[key] = json!(value);
        }
    }
    shown
}
