//! Finds a kind that has no rules of its own in the API server's discovery documents.

use serde_json::Value;

use crate::json::Json;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiResource {
    /// The path of its group and version, such as `/apis/cert-manager.io/v1`.
    pub(crate) path: String,
    pub(crate) plural: String,
    pub(crate) kind: String,
    pub(crate) is_namespaced: bool,
    pub(crate) has_status: bool,
}

impl ApiResource {
    /// Empty for the core group.
    pub(crate) fn group(&self) -> &str {
        let rest = self.path.strip_prefix("/apis/").unwrap_or_default();
        rest.split('/').next().unwrap_or_default()
    }

    /// Looks in an `APIResourceList` for a kind, plural, singular or short name in lower case.
    pub(crate) fn find(path: &str, document: &Value, word: &str) -> Option<Self> {
        let all = document.list("resources");
        let found = all
            .iter()
            .filter(|one| !one.text("name").contains('/'))
            .find(|one| {
                ["name", "singularName", "kind"]
                    .iter()
                    .any(|key| one.text(key).eq_ignore_ascii_case(word))
                    || one.list("shortNames").iter().any(|short| short == word)
            })?;
        let status = format!("{}/status", found.text("name"));
        Some(Self {
            path: path.to_owned(),
            plural: found.text("name").to_owned(),
            kind: found.text("kind").to_owned(),
            is_namespaced: found["namespaced"] == true,
            has_status: all.iter().any(|one| one.text("name") == status),
        })
    }
}

pub(crate) fn path_of(api_version: &str) -> String {
    let root = if api_version.contains('/') {
        "apis"
    } else {
        "api"
    };
    format!("/{root}/{api_version}")
}

/// The paths to search, in kubectl's order. `qualifier` is empty, `GROUP` or `VERSION.GROUP`.
pub(crate) fn candidates(groups: &Value, qualifier: &str) -> Vec<String> {
    let mut paths = Vec::from_iter(["", "v1"].contains(&qualifier).then(|| path_of("v1")));
    for group in groups.list("groups") {
        let versions = [&group["preferredVersion"]]
            .into_iter()
            .chain(group.list("versions"));
        for version in versions {
            let (name, path) = (group.text("name"), path_of(version.text("groupVersion")));
            let is_meant = name.starts_with(qualifier)
                || qualifier == format!("{}.{name}", version.text("version"));
            if is_meant && version.has("groupVersion") && !paths.contains(&path) {
                paths.push(path);
            }
        }
    }
    paths
}
