//! Charges a ResourceClaim's devices as the extended resources of their classes, so that a claim cannot bypass the quota of
//! such a resource.

use serde_json::Value;

use super::{Amounts, BY_DEVICE_CLASS, POD, add};
use crate::devices::{CLASS_RESOURCE_PREFIX, extended_claim_name};
use crate::meta::{at, items, text};
use crate::quantity::Quantity;
use crate::validate::resources::is_extended;

/// Reads the other objects that a claim's usage depends on.
pub trait RelatedObjects {
    fn device_class(&self, name: &str) -> Option<Value>;
    fn pod(&self, namespace: &str, name: &str) -> Option<Value>;
}

/// Whether a DeviceClass could back the resource.
pub(super) fn is_device(resource: &str) -> bool {
    is_extended(resource) || resource.starts_with(CLASS_RESOURCE_PREFIX)
}

/// Adds the extended resources to a claim's `usage` by class.
pub(super) fn add_usage(
    claim: &Value,
    related: &dyn RelatedObjects,
    now: jiff::Timestamp,
    usage: &mut Amounts,
) {
    let mut extended = Amounts::new();
    for (name, count) in &*usage {
        let Some(class) = name.strip_suffix(BY_DEVICE_CLASS) else {
            continue;
        };
        extended.insert(format!("requests.{CLASS_RESOURCE_PREFIX}{class}"), *count);
        if let Some(class) = related.device_class(class)
            && let Some(resource) = at(&class, &["spec", "extendedResourceName"]).as_str()
        {
            add(
                &mut extended,
                &[(format!("requests.{resource}"), *count)].into(),
            );
        }
    }

    // A pod has already been charged for what it requests.
    let charged = generated_for(claim, related)
        .map(|pod| POD.usage(&pod, now))
        .unwrap_or_default();
    for (name, count) in extended {
        let rest = count - charged.get(&name).copied().unwrap_or(Quantity::ZERO);
        usage.insert(name, rest.max(Quantity::ZERO));
    }
}

/// The pod whose one extended resource claim this is.
fn generated_for(claim: &Value, related: &dyn RelatedObjects) -> Option<Value> {
    let owners = items(claim, &["metadata", "ownerReferences"]);
    let owner = owners.iter().find(|owner| owner["controller"] == true)?;
    let name = text(owner, &["name"]);
    let uid = text(owner, &["uid"]);
    let pod = related.pod(text(claim, &["metadata", "namespace"]), name)?;

    let recorded = at(
        &pod,
        &["status", "extendedResourceClaimStatus", "resourceClaimName"],
    )
    .as_str();
    let expected = recorded.map_or_else(|| extended_claim_name(name, uid), str::to_owned);
    let is_generated =
        text(&pod, &["metadata", "uid"]) == uid && text(claim, &["metadata", "name"]) == expected;
    is_generated.then_some(pod)
}
