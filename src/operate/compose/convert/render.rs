//! Prints a plan as YAML, with the fields in the order that people write them.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Map, Value};

use super::context::identity;
use crate::plan::Plan;
use crate::print;

/// The fields that come first. The others follow by name.
#[rustfmt::skip]
const LEADING: &[&str] = &[
    "apiVersion", "kind", "name", "namespace", "labels", "metadata", "type", "replicas", "selector", "podSelector",
    "policyTypes", "ingress", "initContainers", "containers", "volumes", "image", "imagePullPolicy", "command", "args",
];

/// Returns the manifests. A hidden object becomes a comment, so that applying them cannot blank the real one.
pub fn render(plan: &Plan, show_secrets: bool) -> String {
    let mut header = String::new();
    let mut documents = Vec::new();
    for object in plan.objects() {
        let identity = identity(object);
        let (kind, name) = &identity;
        if show_secrets || !(kind == "Secret" || plan.confidential.contains(&identity)) {
            documents.push(print::yaml(&with_readable_data(object.clone()), LEADING));
            continue;
        }

        if header.is_empty() {
            header.push_str("# These objects are needed too. --show-secrets prints them.\n");
        }
        header.push_str(&format!("#   {kind} {name}\n"));
        for key in object["data"].as_object().into_iter().flat_map(Map::keys) {
            header.push_str(&format!("#     {key}\n"));
        }
    }
    header + &documents.join("---\n")
}

/// Turns a Secret's `data` into `stringData` if all of it is text.
fn with_readable_data(mut object: Value) -> Value {
    let decode = |(key, value): (&String, &Value)| {
        let bytes = BASE64_STANDARD.decode(value.as_str()?).ok()?;
        Some((key.clone(), String::from_utf8(bytes).ok()?))
    };
    let texts: Option<Value> = object["data"]
        .as_object()
        .and_then(|data| data.iter().map(decode).collect());
    if let Some((texts, fields)) = texts.zip(object.as_object_mut()) {
        fields.remove("data");
        fields.insert("stringData".to_owned(), texts);
    }
    object
}
