//! Withholds from a remote node the tokens that a Middleware or a route adds to requests. Pure.
//!
//! They are written in the object and not in a Secret, so only the header's name tells what they are.

use sampan_types::keys;
use serde_json::{Value, json};

use crate::serve_on;
use crate::sources::annotations;

/// Returns what the remote node of this name gets of an object.
pub type Withholder = fn(Value, &str) -> Value;

/// Parts of the names of headers that carry a credential.
const WORDS: [&str; 8] = [
    "authentication",
    "authorization",
    "cookie",
    "credential",
    "jwt",
    "passw",
    "secret",
    "token",
];
/// These count only at the end of a name.
const ENDINGS: [&str; 3] = ["auth", "key", "pass"];
/// Replaces a token, inside a list. No header can have that value, so nodes of earlier releases close the route too.
const WITHHELD: &str = "withheld; see sampan.io/serve-on";

/// The withholder for the resource with this plural; `None` if its objects set no headers.
pub fn withholder(resource: &str) -> Option<Withholder> {
    ["middlewares", "httproutes", "grpcroutes"]
        .contains(&resource)
        .then_some(withhold)
}

pub(crate) fn is_withheld(value: &Value) -> bool {
    value[0] == WITHHELD
}

pub(crate) fn has_token(spec: &Value) -> bool {
    !tokens(&mut spec.clone()).is_empty()
}

fn withhold(mut object: Value, node: &str) -> Value {
    let released_to = object["metadata"]["annotations"][keys::SERVE_ON].as_str();
    if serve_on::names(released_to.unwrap_or_default(), node) || !has_token(&object["spec"]) {
        return object;
    }
    for token in tokens(&mut object["spec"]) {
        *token = json!([WITHHELD]);
    }

    // kubectl and other tools keep a copy of the object in an annotation.
    let metadata = serde_json::from_value(object["metadata"].clone()).unwrap_or_default();
    let used = annotations::for_proxies(&metadata);
    if let Some(Value::Object(all)) = object.pointer_mut("/metadata/annotations") {
        all.retain(|key, _| used.get(key).is_some() || key.starts_with("sampan.io/"));
    }
    object
}

/// An empty value removes the header.
fn is_token(name: &str, value: &Value) -> bool {
    let name = name.to_ascii_lowercase();
    let is_credential = ENDINGS.iter().any(|ending| name.ends_with(ending))
        || WORDS.iter().any(|word| name.contains(word));
    is_credential && !value.is_null() && value != ""
}

/// The values of all request headers with a token, at any depth of a spec.
fn tokens(spec: &mut Value) -> Vec<&mut Value> {
    if let Value::Array(items) = spec {
        return items.iter_mut().flat_map(tokens).collect();
    }
    let mut found = Vec::new();
    for (key, value) in members(spec) {
        if key.eq_ignore_ascii_case("customRequestHeaders") {
            let headers = members(value).filter(|(name, value)| is_token(name, value));
            found.extend(headers.map(|(_, value)| value));
        } else if key == "requestHeaderModifier" {
            let headers = members(value)
                .filter_map(|(_, list)| list.as_array_mut())
                .flatten()
                .filter(|header| {
                    is_token(
                        header["name"].as_str().unwrap_or_default(),
                        &header["value"],
                    )
                });
            found.extend(headers.filter_map(|header| header.get_mut("value")));
        } else {
            found.extend(tokens(value));
        }
    }
    found
}

fn members(value: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    value.as_object_mut().into_iter().flatten()
}
