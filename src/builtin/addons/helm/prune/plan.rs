//! The objects of a release, and which of them outlast its pruning. Pure.

use serde_json::Value;

/// By group and kind. A chart's Secret often holds the only copy of the password for its data.
const KEPT_KINDS: [(&str, &str); 5] = [
    ("", "Namespace"),
    ("", "PersistentVolume"),
    ("", "PersistentVolumeClaim"),
    ("", "Secret"),
    ("apiextensions.k8s.io", "CustomResourceDefinition"),
];

#[derive(Debug)]
pub(super) struct ReleaseObject {
    pub(super) group: String,
    pub(super) kind: String,
    /// Without meaning if the kind has no namespaces.
    pub(super) namespace: String,
    pub(super) name: String,
    /// A StatefulSet whose claims are deleted with it.
    pub(super) deletes_claims: bool,
    /// The chart asks helm never to delete it.
    has_keep_policy: bool,
}

impl ReleaseObject {
    fn of(object: &Value, release_namespace: &str) -> Option<Self> {
        let metadata = &object["metadata"];
        let (group, _) = object["apiVersion"]
            .as_str()?
            .split_once('/')
            .unwrap_or_default();
        let kind = object["kind"].as_str()?;
        let namespace = metadata["namespace"]
            .as_str()
            .filter(|name| !name.is_empty());
        let policy = metadata["annotations"]["helm.sh/resource-policy"].as_str();
        let when_deleted = &object["spec"]["persistentVolumeClaimRetentionPolicy"]["whenDeleted"];
        Some(Self {
            group: group.to_owned(),
            kind: kind.to_owned(),
            namespace: namespace.unwrap_or(release_namespace).to_owned(),
            name: metadata["name"].as_str()?.to_owned(),
            deletes_claims: (group, kind) == ("apps", "StatefulSet") && when_deleted == "Delete",
            has_keep_policy: policy
                .is_some_and(|policy| policy.trim().eq_ignore_ascii_case("keep")),
        })
    }

    pub(super) fn is_kept(&self) -> bool {
        self.has_keep_policy || KEPT_KINDS.contains(&(&self.group, &self.kind))
    }
}

/// Reads the output of `helm get manifest`. Fails with the line of a document that is not YAML.
pub(super) fn objects(manifest: &str, namespace: &str) -> Result<Vec<ReleaseObject>, usize> {
    let mut objects = Vec::new();
    for (line, text) in sampan_yaml::documents(manifest) {
        let mut options = serde_saphyr::Options::default();
        options.duplicate_keys = serde_saphyr::DuplicateKeyPolicy::LastWins;
        // Helm has already expanded it, and a chart's CRDs can be very large.
        options.budget = None;
        options.strict_booleans = true;
        let document: Value =
            serde_saphyr::from_str_with_options(text, options).map_err(|_| line)?;
        let items = match document["items"].as_array() {
            Some(items) => items.as_slice(),
            None => std::slice::from_ref(&document),
        };
        objects.extend(
            items
                .iter()
                .filter_map(|item| ReleaseObject::of(item, namespace)),
        );
    }
    Ok(objects)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn data_stays_and_the_rest_goes() {
        let manifest = "---\n# Source: empty.yaml\n---
{apiVersion: v1, kind: List, items: [{apiVersion: v1, kind: Secret, metadata: {name: a}}, {apiVersion: v1, kind: Service, metadata: {name: b}}]}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: c, namespace: other, labels: {x: a, x: b}}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: d, annotations: {helm.sh/resource-policy: keep}}}
---
{apiVersion: example.test/v1, kind: Secret, metadata: {name: e}}
";
        let found = objects(manifest, "app").unwrap();
        let found = found
            .iter()
            .map(|object| (&*object.namespace, &*object.name, object.is_kept()));
        let expected = [
            ("app", "a", true),
            ("app", "b", false),
            ("other", "c", true),
            ("app", "d", true),
            ("app", "e", false),
        ];
        assert_eq!(Vec::from_iter(found), expected);
        assert_eq!(objects("---\na: b: c\n", "app").unwrap_err(), 2);
    }
}
