//! Discovery documents, which list the groups, versions and resources. Derived from the registry's resource definitions
//! and from extension API servers. Pure; the HTTP layer caches the results until either changes.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sampan_api::ResourceDef;
use sampan_api::registry::{ServedVersion, Snapshot, SubresourceDef};
use sampan_api::resource::{Verb, api_version, compare_versions};
use serde_json::{Map, Value, json};

use crate::aggregation::priority::{group_priority, version_priority};
use crate::aggregation::{AggregationSnapshot, DiscoveryResult};

/// A group with its versions, most preferred first.
struct Group {
    name: String,
    versions: Vec<String>,
}

fn groups(rows: &Snapshot, others: &AggregationSnapshot) -> Vec<Group> {
    let of_rows = rows.resources().iter().flat_map(|row| &row.versions);
    let of_rows = of_rows.filter(|version| version.served);
    let mut all: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for served in of_rows {
        all.entry(&served.group)
            .or_default()
            .insert(&served.version);
    }
    for one in others.table.all() {
        all.entry(&one.group).or_default().insert(&one.version);
    }
    let mut groups: Vec<(i64, Group)> = all
        .into_iter()
        .map(|(name, versions)| {
            let priority = |version: &str| version_rank(others, name, version);
            let mut versions: Vec<String> = versions.into_iter().map(str::to_owned).collect();
            versions.sort_by(|a, b| {
                let by_priority = priority(b).cmp(&priority(a));
                by_priority.then_with(|| compare_versions(a, b))
            });
            let name = name.to_owned();
            (group_rank(others, &name), Group { name, versions })
        })
        .collect();
    groups.sort_by(|(a, _), (b, _)| b.cmp(a));
    groups.into_iter().map(|(_, group)| group).collect()
}

/// The group's priority from its APIServices, or else the default.
fn group_rank(others: &AggregationSnapshot, group: &str) -> i64 {
    let of_group = others.table.all().filter(|one| one.group == group);
    of_group
        .map(|one| one.group_priority)
        .max()
        .unwrap_or_else(|| group_priority(group).into())
}

fn version_rank(others: &AggregationSnapshot, group: &str, version: &str) -> i64 {
    let known = others.table.of_version(group, version);
    known.map_or_else(
        || version_priority(group, version).into(),
        |one| one.version_priority,
    )
}

/// `/api`
pub fn legacy_versions(public_address: &str) -> Value {
    json!({
        "kind": "APIVersions",
        "versions": ["v1"],
        "serverAddressByClientCIDRs": [
            {"clientCIDR": "0.0.0.0/0", "serverAddress": public_address},
        ],
    })
}

/// `/apis`
pub fn group_list(rows: &Snapshot, others: &AggregationSnapshot) -> Value {
    let all: Vec<Value> = groups(rows, others)
        .iter()
        .filter(|group| !group.name.is_empty())
        .map(group_document)
        .collect();
    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": all})
}

/// `/apis/GROUP`
pub fn group(rows: &Snapshot, others: &AggregationSnapshot, name: &str) -> Option<Value> {
    let group = groups(rows, others)
        .into_iter()
        .find(|group| group.name == name && !name.is_empty())?;
    let mut document = group_document(&group);
    document["kind"] = "APIGroup".into();
    document["apiVersion"] = "v1".into();
    Some(document)
}

fn group_document(group: &Group) -> Value {
    let version = |version: &String| {
        json!({
            "groupVersion": api_version(&group.name, version),
            "version": version,
        })
    };
    let versions: Vec<Value> = group.versions.iter().map(version).collect();
    json!({
        "name": group.name,
        "preferredVersion": versions.first(),
        "versions": versions,
    })
}

/// The resource definitions served in a group version, sorted by plural.
fn served_rows<'a>(
    rows: &'a Snapshot,
    group: &str,
    version: &str,
) -> Vec<(&'a ResourceDef, &'a ServedVersion)> {
    let mut found: Vec<_> = rows
        .resources()
        .iter()
        .filter_map(|row| {
            let served = row.version(group, version)?;
            served.served.then_some((row.for_version(served), served))
        })
        .collect();
    found.sort_by(|a, b| a.0.plural.cmp(&b.0.plural));
    found
}

fn verbs(verbs: &[Verb]) -> Vec<&'static str> {
    let mut names: Vec<&'static str> = verbs.iter().map(|verb| verb.as_str()).collect();
    names.sort_unstable();
    names
}

/// `/api/v1`, `/apis/GROUP/VERSION`
pub fn resource_list(rows: &Snapshot, group: &str, version: &str) -> Option<Value> {
    let found = served_rows(rows, group, version);
    if found.is_empty() {
        return None;
    }
    let mut resources = Vec::new();
    for (row, served) in found {
        resources.push(resource_document(row));
        for subresource in subresources(row) {
            resources.push(subresource_document(row, served, subresource));
        }
    }
    let mut list = json!({
        "kind": "APIResourceList",
        "groupVersion": api_version(group, version),
        "resources": resources,
    });
    // The core group's list predates this field.
    if !group.is_empty() {
        list["apiVersion"] = "v1".into();
    }
    Some(list)
}

/// Sorted by name, except for custom resources, which keep their order.
fn subresources(row: &ResourceDef) -> Vec<&SubresourceDef> {
    let mut all: Vec<&SubresourceDef> = row.subresources.iter().collect();
    if !row.is_custom() {
        all.sort_by(|a, b| a.name.cmp(&b.name));
    }
    all
}

/// Sorted by name, except for custom resources, which keep their order.
fn verbs_of(row: &ResourceDef) -> Vec<&'static str> {
    if row.is_custom() {
        return row.verbs.iter().map(|verb| verb.as_str()).collect();
    }
    verbs(&row.verbs)
}

fn resource_document(row: &ResourceDef) -> Value {
    let mut document = json!({
        "name": row.plural,
        "singularName": row.singular,
        "namespaced": row.is_namespaced(),
        "kind": row.kind,
        "verbs": verbs_of(row),
    });
    if !row.short_names.is_empty() {
        document["shortNames"] = json!(row.short_names);
    }
    if !row.categories.is_empty() {
        document["categories"] = json!(row.categories);
    }
    if row.is_stored() {
        document["storageVersionHash"] = storage_version_hash(row).into();
    }
    document
}

fn subresource_document(
    row: &ResourceDef,
    served: &ServedVersion,
    subresource: &SubresourceDef,
) -> Value {
    let mut document = json!({
        "name": format!("{}/{}", row.plural, subresource.name),
        "singularName": "",
        "namespaced": row.is_namespaced(),
        "kind": subresource.kind.as_ref().map_or(&row.kind, |kind| &kind.kind),
        "verbs": verbs(&subresource.verbs),
    });
    if let Some(kind) = &subresource.kind
        && (kind.group != served.group || kind.version != served.version)
    {
        if !kind.group.is_empty() {
            document["group"] = json!(kind.group);
        }
        document["version"] = json!(kind.version);
    }
    document
}

/// Changes with the storage version; storage migrators compare it.
fn storage_version_hash(row: &ResourceDef) -> String {
    let stored = row.storage_version();
    let version = match &*row.kind {
        // Upstream stores these in an older version.
        "CustomResourceDefinition"
        | "MutatingAdmissionPolicy"
        | "MutatingAdmissionPolicyBinding"
            if !row.is_custom() =>
        {
            "v1beta1"
        }
        _ => &*stored.version,
    };
    let text = format!("{}/{version}/{}", stored.group, row.kind);
    let hash = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    STANDARD.encode(&hash.as_ref()[..8])
}

/// Aggregated discovery: of the core group (`/api`) or of all others (`/apis`).
pub fn aggregated(rows: &Snapshot, others: &AggregationSnapshot, core: bool) -> Value {
    let items: Vec<Value> = groups(rows, others)
        .iter()
        .filter(|group| group.name.is_empty() == core)
        .filter_map(|group| aggregated_group(rows, others, group))
        .collect();
    json!({
        "kind": "APIGroupDiscoveryList",
        "apiVersion": "apidiscovery.k8s.io/v2",
        "metadata": {},
        "items": items,
    })
}

/// Omits versions without resources, which an APIService may still declare.
fn aggregated_group(rows: &Snapshot, others: &AggregationSnapshot, group: &Group) -> Option<Value> {
    let versions: Vec<Value> = group
        .versions
        .iter()
        .filter_map(|version| {
            if let Some(found) = others.of_version(&group.name, version) {
                return Some(delegated_version(version, &found));
            }
            let resources: Vec<Value> = served_rows(rows, &group.name, version)
                .into_iter()
                .map(|(row, served)| aggregated_resource(row, served))
                .collect();
            let document =
                json!({"version": version, "resources": resources, "freshness": "Current"});
            (!resources.is_empty()).then_some(document)
        })
        .collect();
    let mut metadata = Map::new();
    if !group.name.is_empty() {
        metadata.insert("name".to_owned(), group.name.as_str().into());
    }
    let document = json!({"metadata": metadata, "versions": versions});
    (!versions.is_empty()).then_some(document)
}

/// The extension API server's last discovery result, marked stale if its last check failed.
fn delegated_version(version: &str, found: &DiscoveryResult) -> Value {
    let mut document = json!({"version": version});
    if let Some(resources) = &found.resources {
        document["resources"] = resources.clone();
    }
    let freshness = if found.current { "Current" } else { "Stale" };
    document["freshness"] = freshness.into();
    document
}

fn aggregated_resource(row: &ResourceDef, served: &ServedVersion) -> Value {
    let own_kind = if row.is_custom() {
        json!({"group": served.group, "version": served.version, "kind": row.kind})
    } else {
        json!({"group": "", "version": "", "kind": row.kind})
    };
    let mut document = json!({
        "resource": row.plural,
        "responseKind": own_kind,
        "scope": if row.is_namespaced() { "Namespaced" } else { "Cluster" },
        "singularResource": row.singular,
        "verbs": verbs_of(row),
    });
    if !row.short_names.is_empty() {
        document["shortNames"] = json!(row.short_names);
    }
    if !row.categories.is_empty() {
        document["categories"] = json!(row.categories);
    }
    let subresources: Vec<Value> = subresources(row)
        .into_iter()
        .map(|subresource| {
            let kind = match &subresource.kind {
                Some(kind) if kind.group != served.group || kind.version != served.version => {
                    json!({"group": kind.group, "version": kind.version, "kind": kind.kind})
                }
                Some(kind) => json!({"group": "", "version": "", "kind": kind.kind}),
                None => own_kind.clone(),
            };
            json!({
                "subresource": subresource.name,
                "responseKind": kind,
                "verbs": verbs(&subresource.verbs),
            })
        })
        .collect();
    if !subresources.is_empty() {
        document["subresources"] = subresources.into();
    }
    document
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_api::Registry;

    use super::*;

    #[test]
    fn documents_of_the_builtin_rows() {
        let registry = Registry::builtin();
        let rows = registry.snapshot();
        let list = resource_list(&rows, "", "v1").unwrap();
        let names: Vec<&str> = list["resources"]
            .as_array()
            .unwrap()
            .iter()
            .map(|one| one["name"].as_str().unwrap())
            .collect();
        for name in ["pods", "pods/exec", "nodes/proxy", "namespaces/finalize"] {
            assert!(names.contains(&name), "{name}");
        }
        let pods = list["resources"]
            .as_array()
            .unwrap()
            .iter()
            .find(|one| one["name"] == "pods")
            .unwrap();
        assert_eq!(pods["storageVersionHash"], "xPOwRZ+Yhw8=");
        let none = AggregationSnapshot::default();
        let autoscaling = group(&rows, &none, "autoscaling").unwrap();
        assert_eq!(autoscaling["preferredVersion"]["version"], "v2");
        assert!(resource_list(&rows, "apps", "v9").is_none());
        let all = aggregated(&rows, &none, false);
        assert_eq!(
            all["items"][0]["metadata"]["name"],
            "apiregistration.k8s.io"
        );
        let core = aggregated(&rows, &none, true);
        assert_eq!(core["items"].as_array().unwrap().len(), 1);
    }

    #[test]
    fn versions_of_others() {
        let registry = Registry::builtin();
        let rows = registry.snapshot();
        let mut others = AggregationSnapshot::default();
        for (version, priority) in [("v1alpha1", 200), ("v1", 100)] {
            let name = format!("{version}.m.example");
            let object = json!({"metadata": {"name": name}, "spec": {"group": "m.example", "version": version,
                "groupPriorityMinimum": 17_900, "versionPriority": priority, "service": {"namespace": "n", "name": "s"}}});
            others.add(&object, DiscoveryResult::default());
        }
        let known = DiscoveryResult {
            resources: Some(json!([{"resource": "boats"}])),
            current: true,
            ..DiscoveryResult::default()
        };
        others.found.insert("v1.m.example".to_owned(), known);
        let group = group(&rows, &others, "m.example").unwrap();
        assert_eq!(group["preferredVersion"]["version"], "v1alpha1");
        let all = aggregated(&rows, &others, false);
        assert_eq!(all["items"][1]["metadata"]["name"], "m.example");
        assert_eq!(
            all["items"][1]["versions"],
            json!([{"version": "v1alpha1", "freshness": "Stale"},
                {"version": "v1", "resources": [{"resource": "boats"}], "freshness": "Current"}])
        );
    }
}
