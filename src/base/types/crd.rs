//! The one way to define a custom resource: [`custom_resource!`](crate::custom_resource) names it, and [`CustomResource`]
//! describes it.

use std::any::TypeId;

use k8s_openapi::ClusterResourceScope;
use serde_json::{Value, json};

/// Gives a struct with a `metadata` field its place in version `v1` of an API group.
#[macro_export]
macro_rules! custom_resource {
    ($kind:ident, $group:literal, $plural:literal, $scope:ident) => {
        impl k8s_openapi::Resource for $kind {
            const API_VERSION: &str = concat!($group, "/v1");
            const GROUP: &str = $group;
            const KIND: &str = stringify!($kind);
            const VERSION: &str = "v1";
            const URL_PATH_SEGMENT: &str = $plural;
            type Scope = k8s_openapi::$scope;
        }

        impl k8s_openapi::Metadata for $kind {
            type Ty = k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

            fn metadata(&self) -> &Self::Ty {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut Self::Ty {
                &mut self.metadata
            }
        }
    };
}

/// A resource whose CRD Sampan installs.
pub trait CustomResource: k8s_openapi::Resource<Scope: 'static> {
    const SHORT_NAMES: &[&str] = &[];
    /// The columns of `kubectl get`: title, JSON path and priority.
    const COLUMNS: &[(&str, &str, u8)] = &[];
    const CRD_ANNOTATIONS: &[(&str, &str)] = &[];

    /// The API server prunes the fields that this does not describe; see [`pruned_fields`].
    fn schema() -> Value;

    fn crd_name() -> String {
        format!("{}.{}", Self::URL_PATH_SEGMENT, Self::GROUP)
    }

    fn crd() -> Value {
        let mut crd = definition(
            Self::GROUP,
            Self::VERSION,
            Self::KIND,
            Self::URL_PATH_SEGMENT,
            &Self::schema(),
        );
        if TypeId::of::<Self::Scope>() == TypeId::of::<ClusterResourceScope>() {
            crd["spec"]["scope"] = json!("Cluster");
        }
        if !Self::SHORT_NAMES.is_empty() {
            crd["spec"]["names"]["shortNames"] = json!(Self::SHORT_NAMES);
        }
        if !Self::COLUMNS.is_empty() {
            let column = |&(name, path, priority)| json!({"name": name, "type": "string", "jsonPath": path, "priority": priority});
            crd["spec"]["versions"][0]["additionalPrinterColumns"] =
                Self::COLUMNS.iter().map(column).collect();
        }
        for (key, value) in Self::CRD_ANNOTATIONS {
            crd["metadata"]["annotations"][key] = json!(value);
        }
        crd
    }
}

/// The CRD of a namespaced kind with one version.
pub fn definition(group: &str, version: &str, kind: &str, plural: &str, schema: &Value) -> Value {
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
            "versions": [{"name": version, "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
        },
    })
}

/// The schema of an object whose properties are optional.
pub fn object(properties: Value) -> Value {
    json!({"type": "object", "properties": properties})
}

/// The schema of an object that needs all of its properties.
pub fn whole(properties: Value) -> Value {
    let required = Vec::from_iter(
        properties
            .as_object()
            .into_iter()
            .flat_map(|all| all.keys()),
    );
    json!({"type": "object", "required": required, "properties": properties})
}

/// The schema of an object with any fields.
pub fn open() -> Value {
    json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})
}

pub fn map(values: Value) -> Value {
    json!({"type": "object", "additionalProperties": values})
}

pub fn array(items: Value) -> Value {
    json!({"type": "array", "items": items})
}

/// The names of the fields in `value` that the API server would drop, because `schema` lacks them.
pub fn pruned_fields<'a>(value: &'a Value, schema: &Value) -> Vec<&'a str> {
    let items = value.as_array().into_iter().flatten();
    let mut pruned = Vec::from_iter(items.flat_map(|item| pruned_fields(item, &schema["items"])));
    for (name, field) in value.as_object().into_iter().flatten() {
        match schema["properties"]
            .get(name)
            .or(schema.get("additionalProperties"))
        {
            _ if ["apiVersion", "kind", "metadata"].contains(&name.as_str()) => {}
            Some(described) => pruned.extend(pruned_fields(field, described)),
            None if schema["x-kubernetes-preserve-unknown-fields"] == true => {}
            None => pruned.push(name),
        }
    }
    pruned
}
