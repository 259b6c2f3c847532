//! Resources of aggregated API servers: converts between the two discovery formats, and builds resource definitions, so
//! that garbage collection and namespace deletion cover these resources too.

use serde_json::{Value, json};

use crate::kinds;
use crate::meta::{boolean, get, items, text};
use crate::registry::{ResourceDef, Scope, ServedVersion};
use crate::resource::{Name, Verb};

/// One group version and its resources, in the aggregated discovery format.
#[derive(Debug, Clone, PartialEq)]
pub struct DiscoveredVersion {
    pub group: String,
    pub version: String,
    pub resources: Value,
}

fn owned(text: &str) -> Name {
    Name::Owned(text.to_owned())
}

/// One resource definition per resource, covering all its versions.
pub fn resource_defs(all: &[DiscoveredVersion]) -> Vec<ResourceDef> {
    let mut rows: Vec<ResourceDef> = Vec::new();
    for one in all {
        let served = ServedVersion {
            group: owned(&one.group),
            version: owned(&one.version),
            served: true,
        };
        for resource in items(&one.resources, &[]) {
            let plural = text(resource, &["resource"]);
            let known = rows
                .iter_mut()
                .find(|row| row.group() == one.group && row.plural == plural);
            match known {
                Some(row) => row.versions.push(served.clone()),
                None => rows.extend(row(resource, served.clone())),
            }
        }
    }
    rows
}

fn row(resource: &Value, served: ServedVersion) -> Option<ResourceDef> {
    let kind = text(resource, &["responseKind", "kind"]);
    let plural = text(resource, &["resource"]);
    if kind.is_empty() || plural.is_empty() {
        return None;
    }
    let names = |key: &str| -> Vec<Name> {
        let listed = items(resource, &[key]).iter();
        listed.filter_map(Value::as_str).map(owned).collect()
    };
    let verbs = names("verbs");
    Some(ResourceDef {
        plural: owned(plural),
        singular: owned(text(resource, &["singularResource"])),
        kind: owned(kind),
        list_kind: Name::Owned(format!("{kind}List")),
        short_names: names("shortNames"),
        categories: names("categories"),
        scope: match text(resource, &["scope"]) {
            "Namespaced" => Scope::Namespaced,
            _ => Scope::Cluster,
        },
        verbs: Verb::ALL
            .into_iter()
            .filter(|verb| verbs.iter().any(|name| name == verb.as_str()))
            .collect(),
        versions: vec![served],
        storage: 0,
        subresources: Vec::new(),
        generations: false,
        volatile: false,
        selectable: Vec::new(),
        strategy: kinds::strategy("", ""),
        custom: None,
        delegated: true,
        per_version: Vec::new(),
    })
}

/// Converts an `APIResourceList` to the aggregated discovery format.
pub fn from_resource_list(list: &Value) -> Value {
    let all = items(list, &["resources"]);
    let is_main = |one: &&Value| !text(one, &["name"]).contains('/');
    let (main, subresources): (Vec<&Value>, Vec<&Value>) = all.iter().partition(is_main);
    let mut resources: Vec<Value> = main.into_iter().map(main_resource).collect();
    for one in subresources {
        let name = text(one, &["name"]);
        let (parent, subresource) = name.split_once('/').unwrap_or((name, ""));
        let known = resources
            .iter()
            .position(|known| text(known, &["resource"]) == parent);
        // A subresource without its parent resource gets a placeholder parent.
        let at = known.unwrap_or_else(|| {
            resources.push(
                json!({"resource": parent, "responseKind": kind(&Value::Null), "scope": scope(one),
                "singularResource": "", "verbs": null}),
            );
            resources.len() - 1
        });
        let entry = json!({"subresource": subresource, "responseKind": kind(one), "verbs": get(one, "verbs")});
        match resources[at]["subresources"].as_array_mut() {
            Some(list) => list.push(entry),
            None => resources[at]["subresources"] = json!([entry]),
        }
    }
    resources.into()
}

fn main_resource(one: &Value) -> Value {
    let mut resource = json!({
        "resource": get(one, "name"),
        "responseKind": kind(one),
        "scope": scope(one),
        "singularResource": text(one, &["singularName"]),
        "verbs": get(one, "verbs"),
    });
    for key in ["shortNames", "categories"] {
        if !items(one, &[key]).is_empty() {
            resource[key] = get(one, key).clone();
        }
    }
    resource
}

fn scope(one: &Value) -> &'static str {
    match boolean(one, &["namespaced"]) {
        true => "Namespaced",
        false => "Cluster",
    }
}

fn kind(one: &Value) -> Value {
    json!({
        "group": text(one, &["group"]),
        "version": text(one, &["version"]),
        "kind": text(one, &["kind"]),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resource_list_becomes_rows() {
        let list = json!({"resources": [
            {"name": "boats/status", "singularName": "", "namespaced": true, "kind": "Boat", "verbs": ["get"]},
            {"name": "boats", "singularName": "boat", "namespaced": true, "kind": "Boat", "shortNames": ["bt"],
                "verbs": ["create", "delete", "list", "odd", "watch"]},
            {"name": "alone/x", "singularName": "", "namespaced": false, "kind": "X", "group": "g", "version": "v9", "verbs": []},
        ]});
        let resources = from_resource_list(&list);
        assert_eq!(
            resources,
            json!([
                {"resource": "boats", "responseKind": {"group": "", "version": "", "kind": "Boat"}, "scope": "Namespaced",
                    "singularResource": "boat", "shortNames": ["bt"], "verbs": ["create", "delete", "list", "odd", "watch"],
                    "subresources": [{"subresource": "status", "responseKind": {"group": "", "version": "", "kind": "Boat"},
                        "verbs": ["get"]}]},
                {"resource": "alone", "responseKind": {"group": "", "version": "", "kind": ""}, "scope": "Cluster",
                    "singularResource": "", "verbs": null, "subresources": [{"subresource": "x", "responseKind": {"group": "g", "version": "v9", "kind": "X"},
                        "verbs": []}]},
            ])
        );
        let version = |version: &str| DiscoveredVersion {
            group: "sea.example".to_owned(),
            version: version.to_owned(),
            resources: resources.clone(),
        };
        let rows = resource_defs(&[version("v1"), version("v1beta1")]);
        let [boats] = rows.as_slice() else {
            panic!("{rows:?}");
        };
        assert!(boats.is_namespaced() && boats.delegated && !boats.is_stored());
        assert_eq!(
            boats.verbs,
            [Verb::List, Verb::Watch, Verb::Create, Verb::Delete]
        );
        assert_eq!(boats.versions.len(), 2);
    }
}
