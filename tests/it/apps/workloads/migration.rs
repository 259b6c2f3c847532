//! StorageVersionMigrations of custom and built-in resources.

use serde_json::json;

use super::Space;

/// More than one page.
const HATS: usize = 105;
const CRD: &str = "crd hats.example.com";

fn apply_crd(space: &Space<'_>, versions: &[&str], storage: &str) {
    let version = |name: &&str| {
        json!({"name": name, "served": true, "storage": *name == storage,
            "schema": {"openAPIV3Schema": {"type": "object"}}})
    };
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "hats.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": {"plural": "hats", "kind": "Hat"},
            "versions": versions.iter().map(version).collect::<Vec<_>>()}});
    space.apply(&crd.to_string());
}

/// Runs a migration until it succeeds, and returns its message.
fn migrate(space: &Space<'_>, name: &str, group: &str, resource: &str) -> String {
    let migration = json!({"apiVersion": "storagemigration.k8s.io/v1", "kind": "StorageVersionMigration",
        "metadata": {"name": name}, "spec": {"resource": {"group": group, "resource": resource}}});
    space.apply(&migration.to_string());

    let what = format!("storageversionmigration {name}");
    let path = |field| format!("{{.status.conditions[?(@.status=='True')].{field}}}");
    space.becomes(&what, &path("type"), "Succeeded");
    space.get(&what, &path("message"))
}

pub fn storage_versions(space: &Space<'_>) -> String {
    apply_crd(space, &["v1", "v2"], "v1");
    space.kubectl(&format!("wait --for=condition=Established {CRD}"));
    let hat = |number| {
        format!("apiVersion: example.com/v1\nkind: Hat\nmetadata: {{name: h{number}}}\n---\n")
    };
    space.apply(&(0..HATS).map(hat).collect::<String>());
    let revisions = || space.get("hats", "{.items[*].metadata.resourceVersion}");
    let before = revisions();

    apply_crd(space, &["v1", "v2"], "v2");
    assert_eq!(space.get(CRD, "{.status.storedVersions[*]}"), "v1 v2");
    let message = migrate(space, "first", "example.com", "hats");
    assert_eq!(message, format!("{HATS} objects processed"));
    assert_eq!(space.get(CRD, "{.status.storedVersions[*]}"), "v2");
    let after = revisions();
    let pairs = before.split(' ').zip(after.split(' '));
    assert_eq!(pairs.filter(|(old, new)| old != new).count(), HATS);

    migrate(space, "second", "example.com", "hats");
    apply_crd(space, &["v2"], "v2");
    assert_eq!(revisions(), after, "current objects are not written again");

    migrate(space, "built-in", "", "configmaps");
    space.kubectl(&format!("delete {CRD}"));
    format!("{HATS} custom resources rewritten once, and their old version removed")
}
