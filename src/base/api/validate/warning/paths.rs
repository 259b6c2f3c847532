//! Warnings about overlapping paths in a volume.

use serde_json::Value;

use crate::field::go_quote;
use crate::meta::{get, items, text};

/// A path and its source.
#[derive(Clone, PartialEq)]
struct File {
    path: String,
    source: String,
}

impl File {
    fn new(path: &str, source: &str) -> Self {
        Self {
            path: path.trim_end_matches('/').to_owned(),
            source: source.to_owned(),
        }
    }

    fn shown(&self) -> String {
        match self.source.as_str() {
            "" => go_quote(&self.path),
            source => format!("{} ({source})", go_quote(&self.path)),
        }
    }

    /// The same path, or one of them inside the other.
    fn meets(&self, other: &Self) -> bool {
        let is_within = |inner: &str, outer: &str| {
            inner
                .strip_prefix(outer)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        is_within(&self.path, &other.path) || is_within(&other.path, &self.path)
    }
}

fn mapped(holder: &Value, source: &str) -> Vec<File> {
    items(holder, &["items"])
        .iter()
        .map(|item| File::new(text(item, &["path"]), source))
        .collect()
}

/// Compares each file with the earlier ones.
fn collisions(files: Vec<File>) -> Vec<String> {
    let mut told = Vec::new();
    let mut seen: Vec<File> = Vec::new();
    for file in files {
        if !file.path.is_empty() {
            let others = seen
                .iter()
                .filter(|other| !other.path.is_empty() && other.meets(&file));
            told.extend(others.map(|other| format!("{} with {}", file.shown(), other.shown())));
        }
        seen.push(file);
    }
    told
}

/// The files of one source of a projected volume.
fn projected(source: &Value) -> Vec<File> {
    let named =
        |kind: &str, holder: &Value| format!("{kind} {}", go_quote(text(holder, &["name"])));
    let of = |key: &str| Some(get(source, key)).filter(|holder| !holder.is_null());
    if let Some(map) = of("configMap").filter(|map| !get(map, "items").is_null()) {
        return mapped(map, &named("ConfigMap", map));
    }
    if let Some(secret) = of("secret").filter(|secret| !get(secret, "items").is_null()) {
        return mapped(secret, &named("Secret", secret));
    }
    if let Some(files) = of("downwardAPI").filter(|files| !get(files, "items").is_null()) {
        return mapped(files, "DownwardAPI");
    }
    if let Some(token) = of("serviceAccountToken") {
        return vec![File::new(text(token, &["path"]), "ServiceAccountToken")];
    }
    if let Some(bundle) = of("clusterTrustBundle") {
        let name = match get(bundle, "name").as_str() {
            Some(name) => name,
            None => text(bundle, &["signerName"]),
        };
        let source = format!("ClusterTrustBundle {}", go_quote(name));
        return vec![File::new(text(bundle, &["path"]), &source)];
    }
    let certificate = of("podCertificate").into_iter();
    let parts = [
        ("certificateChainPath", "PodCertificate chain"),
        ("keyPath", "PodCertificate key"),
        ("credentialBundlePath", "PodCertificate credential bundle"),
    ];
    certificate
        .flat_map(|one| parts.map(|(key, source)| File::new(text(one, &[key]), source)))
        .filter(|file| !file.path.is_empty())
        .collect()
}

pub(super) fn overlaps(volumes: &[Value], said: &mut Vec<String>) {
    for volume in volumes {
        let name = || go_quote(text(volume, &["name"]));
        let mut tell = |kind: &str, source: Option<&str>, files: Vec<File>| {
            for collision in collisions(files) {
                let source = source
                    .map(|source| format!(" {}", go_quote(source)))
                    .unwrap_or_default();
                said.push(format!(
                    "volume {} ({kind}{source}): overlapping paths: {collision}",
                    name()
                ));
            }
        };
        let map = get(volume, "configMap");
        tell("ConfigMap", Some(text(map, &["name"])), mapped(map, ""));
        let secret = get(volume, "secret");
        tell(
            "Secret",
            Some(text(secret, &["secretName"])),
            mapped(secret, ""),
        );
        tell("DownwardAPI", None, mapped(get(volume, "downwardAPI"), ""));
        let sources = items(volume, &["projected", "sources"]);
        tell(
            "Projected",
            None,
            sources.iter().flat_map(projected).collect(),
        );
        let empty = |source: &&Value| source.as_object().is_none_or(serde_json::Map::is_empty);
        for _ in sources.iter().filter(empty) {
            said.push(format!(
                "volume {} (Projected) has no sources provided",
                name()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn files_in_files() {
        let volumes = [
            json!({"name": "a", "configMap": {"name": "m", "items": [{"path": "x"}, {"path": "x/y/"}, {"path": "xy"}]}}),
            json!({"name": "b", "projected": {"sources": [
                {"secret": {"name": "s", "items": [{"path": "t"}]}}, {"serviceAccountToken": {"path": "t"}}, {}]}}),
        ];
        let mut said = Vec::new();
        overlaps(&volumes, &mut said);
        assert_eq!(
            said,
            [
                "volume \"a\" (ConfigMap \"m\"): overlapping paths: \"x/y\" with \"x\"",
                "volume \"b\" (Projected): overlapping paths: \"t\" (ServiceAccountToken) with \"t\" (Secret \"s\")",
                "volume \"b\" (Projected) has no sources provided",
            ]
        );
    }
}
