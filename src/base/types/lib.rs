//! Sampan's own API: its [`keys`], and the resources, orders and replies that one component writes and another reads.
//!
//! Released versions read and write all of this, so a name or a format may be added, but not changed.

pub mod app;
pub mod backup;
pub mod certificate;
pub mod crd;
pub mod inventory;
pub mod keys;
pub mod load_balancer;
pub mod project_start;
pub mod reboot;
pub mod release;
pub mod replicated;
pub mod upgrade;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Reads an annotation that turns something on or off.
pub fn switch(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}
