//! Conversions between the served versions of a resource and its storage version.
//!
//! The versions of events (core/v1 and events.k8s.io/v1) and of horizontal pod autoscalers (v1 and v2) differ in shape.
//! Those of the other built-in resources differ at most in a deprecated field.

use serde_json::Value;

use crate::meta;
use crate::registry::{ResourceDef, ServedVersion};

mod autoscaler;
mod event;

/// Converts an object from a served version to the version that strategies see. Custom resources with a conversion
/// webhook are left unchanged.
pub fn to_storage(def: &ResourceDef, version: &ServedVersion, object: &mut Value) {
    if version == def.storage_version() {
        return;
    }
    if let Some(custom) = &def.custom {
        if custom.webhook.is_null() {
            let storage = def.storage_version();
            crate::custom::convert(custom, &storage.group, &storage.version, object);
        }
        return;
    }
    match (&*version.group, &*def.kind) {
        ("events.k8s.io", "Event") => event::to_core(object),
        ("autoscaling", "HorizontalPodAutoscaler") => autoscaler::to_v2(object),
        // v1 has only `stubPKCS10Request`, which validation then asks for.
        ("certificates.k8s.io", "PodCertificateRequest") => {
            meta::remove(object, &["spec", "pkixPublicKey"]);
            meta::remove(object, &["spec", "proofOfPossession"]);
        }
        _ => {}
    }
    set_version(object, def.storage_version());
}

/// The inverse of [`to_storage`], with the same exception for custom resources.
pub fn from_storage(def: &ResourceDef, version: &ServedVersion, object: &mut Value) {
    if let Some(custom) = &def.custom {
        if custom.webhook.is_null() {
            crate::custom::convert(custom, &version.group, &version.version, object);
        }
        return;
    }
    if version == def.storage_version() {
        return;
    }
    match (&*version.group, &*def.kind) {
        ("events.k8s.io", "Event") => event::from_core(object),
        ("autoscaling", "HorizontalPodAutoscaler") => autoscaler::from_v2(object),
        _ => {}
    }
    set_version(object, version);
}

fn set_version(object: &mut Value, version: &ServedVersion) {
    let text = crate::resource::api_version(&version.group, &version.version);
    meta::set(object, &["apiVersion"], text);
}

/// Maps a field selector's field in `version` to its name in the storage version; `None` if `version` has no such
/// field.
pub fn field_to_storage<'a>(version: &ServedVersion, field: &'a str) -> Option<&'a str> {
    if version.group == "events.k8s.io" {
        event::field(field)
    } else {
        Some(field)
    }
}
