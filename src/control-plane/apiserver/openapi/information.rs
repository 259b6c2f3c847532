//! The OpenAPI paths for discovery, `/version` and the service account issuer.

use sampan_api::registry::ServedVersion;
use serde_json::{Value, json};

use super::definitions::Definitions;
use super::operation::{self, JSON, Operation, PROTOBUF, YAML};
use super::paths::{camel_group, camel_version, capitalized, tag};
use crate::url::root;

const DOCUMENT: &[&str] = &[JSON, YAML, PROTOBUF];

/// The paths that always exist: `(index key, path, operation ID, description, response type)`.
#[rustfmt::skip]
const ALWAYS: &[(&str, &str, &str, &str, &str)] = &[
    (".well-known/openid-configuration", "/.well-known/openid-configuration/", "getServiceAccountIssuerOpenIDConfiguration",
        "get service account issuer OpenID configuration, also known as the 'OIDC discovery doc'", ""),
    ("api", "/api/", "getCoreAPIVersions", "get available API versions", "APIVersions"),
    ("apis", "/apis/", "getAPIVersions", "get available API versions", "APIGroupList"),
    ("openid/v1/jwks", "/openid/v1/jwks/", "getServiceAccountIssuerOpenIDKeyset",
        "get service account issuer OpenID JSON Web Key Set (contains public token verification keys)", ""),
    ("version", "/version/", "getCodeVersion", "get the version information for this server", "Info"),
];

/// The index keys that do not depend on the resource definitions.
pub(super) fn always() -> impl Iterator<Item = &'static str> {
    ALWAYS.iter().map(|row| row.0)
}

/// The path item for one of those keys.
pub(super) fn of_key(key: &str, definitions: &mut Definitions) -> Option<(String, Value)> {
    let (key, path, id, text, answer) = ALWAYS.iter().find(|row| row.0 == key)?;
    let first = key.split('/').next().unwrap_or_default();
    let tag = match first {
        "api" => "core".to_owned(),
        ".well-known" => "WellKnown".to_owned(),
        first => first.to_owned(),
    };
    let (schema, produces) = match *answer {
        "" if first == "openid" => (json!({"type": "string"}), &["application/jwk-set+json"][..]),
        "" => (json!({"type": "string"}), &[JSON][..]),
        "Info" => (
            definitions.named_type("io.k8s.apimachinery.pkg.version.Info"),
            &[JSON][..],
        ),
        answer => (definitions.meta(answer), DOCUMENT),
    };
    let operation = get((*id).to_owned(), text, tag, schema, produces);
    Some(((*path).to_owned(), item(definitions, operation)))
}

pub(super) fn of_group(group: &str, definitions: &mut Definitions) -> (String, Value) {
    let camel = camel_group(group);
    let schema = definitions.meta("APIGroup");
    let id = format!("get{}APIGroup", capitalized(&camel));
    let text = "get information of a group";
    let operation = get(id, text, camel, schema, DOCUMENT);
    (format!("/apis/{group}/"), item(definitions, operation))
}

pub(super) fn of_version(served: &ServedVersion, definitions: &mut Definitions) -> (String, Value) {
    let schema = definitions.meta("APIResourceList");
    let id = format!("get{}APIResources", camel_version(served));
    let text = "get available resources";
    let operation = get(id, text, tag(served), schema, DOCUMENT);
    let path = format!("{}/", root(&served.group, &served.version));
    (path, item(definitions, operation))
}

fn item(definitions: &Definitions, operation: Operation) -> Value {
    operation::item(definitions.flavor(), "", &[operation])
}

fn get(
    id: String,
    description: &str,
    tag: String,
    schema: Value,
    produces: &'static [&'static str],
) -> Operation {
    Operation {
        method: "get",
        id,
        description: description.to_owned(),
        tag,
        action: None,
        parameters: Vec::new(),
        body: None,
        responses: vec![(200, schema)],
        consumes: produces,
        produces,
    }
}
