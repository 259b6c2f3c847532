//! What a node's proxy uses of the objects that may also hold credentials. Pure.
//!
//! The API server sends a node nothing else of them, and its offline cache stores nothing else. A reduced object compiles
//! to the same routes as the whole one, also in earlier releases, and reducing it again changes nothing.

use serde_json::{Map, Value, json};

use crate::fields::Document;
use crate::sources::annotations::is_restricting;
use crate::{hosts, issuing, settings, traefik};

/// Reduces an object to what a node uses.
pub type Reducer = fn(Value) -> Value;

const USED_SETTINGS: [&str; 5] = [
    "address",
    "defaultCertificate",
    "entryPoints",
    "mdns",
    "trustedProxies",
];
/// Replaces the value of an unknown setting that may restrict access, and closes the routes as that does.
const RESTRICTING_VALUE: &str = "hidden@kubernetescrd";

/// The reducer for the resource with this plural; `None` if nodes get its objects whole.
pub fn reducer(resource: &str) -> Option<Reducer> {
    match resource {
        "configmaps" => Some(config_map),
        "helmchartconfigs" => Some(chart_config),
        "middlewares" => Some(middleware),
        _ => None,
    }
}

/// The members of an object that have one of these names.
fn select(object: &Value, names: &[&str]) -> Value {
    let member = |name: &&str| Some((name.to_string(), object.get(name)?.clone()));
    names.iter().filter_map(member).collect()
}

/// The object's identity and one more field. Annotations are left out, since kubectl keeps a copy of the object in one.
fn identity_with(object: &Value, field: &str, content: Value) -> Value {
    const METADATA: [&str; 5] = [
        "creationTimestamp",
        "name",
        "namespace",
        "resourceVersion",
        "uid",
    ];
    let mut reduced = select(object, &["apiVersion", "kind"]);
    reduced["metadata"] = select(&object["metadata"], &METADATA);
    reduced[field] = content;
    reduced
}

fn chart_config(object: Value) -> Value {
    identity_with(&object, "spec", traefik::chart::used_spec(&object["spec"]))
}

/// A plugin is never run, and its settings often hold an API key.
fn middleware(object: Value) -> Value {
    let mut spec = object["spec"].clone();
    if let Some(plugin) = spec.get_mut("plugin").filter(|plugin| !plugin.is_null()) {
        *plugin = json!({});
    }
    identity_with(&object, "spec", spec)
}

fn config_map(object: Value) -> Value {
    let data = match object["metadata"]["name"].as_str() {
        Some(settings::NAME) => used_settings(&object["data"]),
        Some(issuing::NAME) => select(&object["data"], &[issuing::CHALLENGES, issuing::SHARED]),
        _ => return object,
    };
    identity_with(&object, "data", data)
}

fn used_settings(data: &Value) -> Value {
    let document = Document::new(data);
    let root = document.root();
    let mut used = Map::new();
    for field in USED_SETTINGS.map(|key| root.get(key).accept()) {
        if field.exists() {
            used.insert(field.name.to_owned(), field.value.clone());
        }
    }

    // This marks the issuer's keys as read, so that only unknown ones remain.
    hosts::issuer_settings(root);
    for (key, value) in root.unread() {
        if is_restricting(&key, value.as_str().unwrap_or_default()) {
            used.insert(key, RESTRICTING_VALUE.into());
        }
    }
    used.into()
}
