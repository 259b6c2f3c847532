//! Validation of the `status` subresource of several kinds.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{core, dns_subdomain, label_name, resources};
use crate::field::{ErrorList, Path};
use crate::meta::{entries, get, integer, items, text};

const STATUS: Path<'static> = Path::new("status");

pub(crate) fn quota(quota: &Value, errors: &mut ErrorList) {
    for list in ["hard", "used"] {
        let path = STATUS.child(list);
        core::quota_list(get(quota, "status"), list, &path, errors);
    }
}

/// Flow schemas and priority levels: each condition needs a unique type.
pub(crate) fn flow(object: &Value, errors: &mut ErrorList) {
    let path = STATUS.child("conditions");
    let mut seen = BTreeSet::new();
    for (index, condition) in items(object, &["status", "conditions"]).iter().enumerate() {
        let kind = text(condition, &["type"]);
        let at = path.index(index);
        let at = at.child("type");
        if !seen.insert(kind) {
            errors.duplicate(&at, kind);
        }
        if kind.is_empty() {
            errors.required(&at, "");
        }
    }
}

const RESIZES: &[&str] = &[
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

pub(crate) fn claim(claim: &Value, errors: &mut ErrorList) {
    let status = get(claim, "status");
    for (name, amount) in entries(status, &["capacity"]) {
        resources::size(amount, &STATUS.child("capacity").key(name), errors);
    }
    let path = STATUS.child("allocatedResourceStatuses");
    for (name, state) in entries(status, &["allocatedResourceStatuses"]) {
        claimed(name, &path, errors);
        if !RESIZES.contains(&state.as_str().unwrap_or_default()) {
            errors.not_supported(&path, name.as_str(), RESIZES);
        }
    }
    let path = STATUS.child("allocatedResources");
    for (name, amount) in entries(status, &["allocatedResources"]) {
        let before = errors.len();
        claimed(name, &path, errors);
        if errors.len() == before {
            resources::size(amount, &path.key(name), errors);
        }
    }
}

/// The only native resource name that a claim allows is `storage`.
fn claimed(name: &str, path: &Path<'_>, errors: &mut ErrorList) {
    let before = errors.len();
    label_name(name, path, errors);
    if errors.len() == before && resources::is_native(name) && name != "storage" {
        errors.not_supported(path, name, &["storage"]);
    }
}

pub(super) fn pod_claims(pod: &Value, errors: &mut ErrorList) {
    let path = STATUS.child("resourceClaimStatuses");
    let known = items(pod, &["spec", "resourceClaims"]);
    let mut seen = BTreeSet::new();
    let statuses = items(pod, &["status", "resourceClaimStatuses"]);
    for (index, status) in statuses.iter().enumerate() {
        let at = path.index(index);
        let name = text(status, &["name"]);
        if !known.iter().any(|claim| text(claim, &["name"]) == name) {
            let why = "must match the name of an entry in `spec.resourceClaims`";
            errors.invalid(&at.child("name"), name, why);
        }
        if !seen.insert(name) {
            errors.duplicate(&at.child("name"), name);
        }
        if let Some(claim) = get(status, "resourceClaimName").as_str() {
            dns_subdomain(claim, &at.child("resourceClaimName"), errors);
        }
    }
}

pub(super) fn attachment(attachment: &Value, errors: &mut ErrorList) {
    const MOST: usize = 256 << 10;
    let status = get(attachment, "status");
    if super::size_of_map(get(status, "attachmentMetadata")) > MOST {
        errors.too_long(&STATUS.child("attachmentMetadata"), MOST);
    }
    for key in ["attachError", "detachError"] {
        let path = STATUS.child(key);
        // Upstream's message states a different limit than it enforces.
        if text(status, &[key, "message"]).len() > 1024 {
            errors.too_long(&path.child("message"), MOST);
        }
        if let Some(code @ ..0) = integer(status, &[key, "errorCode"]) {
            errors.invalid(
                &path.child("errorCode"),
                code,
                crate::names::inclusive_range(0, i32::MAX.into()),
            );
        }
    }
}

pub(super) fn api_service(service: &Value, errors: &mut ErrorList) {
    let path = STATUS.child("conditions");
    for (index, one) in items(service, &["status", "conditions"]).iter().enumerate() {
        let valid = ["True", "False", "Unknown"];
        super::one_of(
            text(one, &["status"]),
            &valid,
            &path.index(index).child("status"),
            errors,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn told(check: impl Fn(&mut ErrorList)) -> Vec<String> {
        let mut errors = ErrorList::new();
        check(&mut errors);
        errors.into_iter().map(|error| error.to_string()).collect()
    }

    #[test]
    fn statuses_of_claims_and_flows() {
        let pod = json!({"status": {"resourceClaimStatuses": [{"name": "n"}]}});
        assert_eq!(
            told(|errors| pod_claims(&pod, errors)),
            [
                "status.resourceClaimStatuses[0].name: Invalid value: \"n\": must match the name of an entry in `spec.resourceClaims`"
            ]
        );
        let level = json!({"status": {"conditions": [{"type": "A"}, {"type": "A"}, {}]}});
        assert_eq!(
            told(|errors| flow(&level, errors)),
            [
                "status.conditions[1].type: Duplicate value: \"A\"",
                "status.conditions[2].type: Required value",
            ]
        );
        let claim = json!({"status": {"allocatedResourceStatuses": {"storage": "NodeResizePending", "k": "x"}}});
        assert_eq!(told(|errors| self::claim(&claim, errors)).len(), 2);
    }
}
