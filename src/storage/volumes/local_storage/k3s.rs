//! How k3s's provisioner is configured: parameters and annotations of a class, and the ConfigMap `local-path-config`.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use sampan_client::nodes::annotation;
use sampan_client::{Client, Error};
use sampan_util::encoding;
use serde::Deserialize;
use serde_json::Value;

use super::SYSTEM_NAMESPACE;

const CONFIG: &str = "local-path-config";
const NODE_PATH: &str = "nodePath";
const OTHER_NODES: &str = "DEFAULT_PATH_FOR_NON_LISTED_NODES";
/// In a file that was copied from k3s's sources.
const DEFAULT_PLACEHOLDER: &str = "%{DEFAULT_LOCAL_STORAGE_PATH}%";

const FIXED_NAME: &str = "a volume's directory is always named pvc-UID_NAMESPACE_NAME";
const FIXED_OWNER: &str = "a volume's directory belongs to root and has mode 0777; use fsGroup";
const NO_HELPER: &str = "there is no helper Pod";
/// Parameters of a class. All but the first two can also be annotations.
const UNSUPPORTED: [(&str, &str); 6] = [
    ("pathPattern", FIXED_NAME),
    (
        "nodeAffinityKey",
        "a volume is pinned by kubernetes.io/hostname",
    ),
    ("allowUnsafePathPattern", FIXED_NAME),
    ("userPattern", FIXED_OWNER),
    ("groupPattern", FIXED_OWNER),
    ("permPattern", FIXED_OWNER),
];

/// The lines of the scripts that k3s and the provisioner have shipped, without spaces, quotes and braces.
#[rustfmt::skip]
const STOCK_LINES: &[&str] = &[
    "", "set-eu", "whilegetoptsm:s:p:opt", "do", "case$optin", "p)", "s)", "m)", ";;", "esac", "done",
    "absolutePath=$OPTARG", "sizeInBytes=$OPTARG", "volMode=$OPTARG",
    "mkdir-m0777-p$DIR", "chmod700$DIR/..", "chmod701$DIR/..", "rm-rf$DIR",
];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidK3sConfig {
    #[error("config.json of ConfigMap kube-system/{CONFIG} is invalid: {0}")]
    Json(String),
    #[error("{0:?} of nodePath or {CONFIG} must be an absolute path without `..`, and not `/`")]
    Path(String),
    #[error("the nodePathMap of {CONFIG} allows no volumes on node {0}")]
    NoPaths(String),
}

/// The data of `local-path-config`; empty without one.
#[derive(Debug, Default)]
pub(super) struct K3sConfig(pub(super) BTreeMap<String, String>);

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Paths {
    node_path_map: Option<Vec<NodePaths>>,
    shared_file_system_path: String,
    storage_class_configs: Option<BTreeMap<String, Paths>>,
    #[serde(flatten)]
    other: BTreeMap<String, Value>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct NodePaths {
    node: String,
    paths: Option<Vec<String>>,
}

impl K3sConfig {
    pub(super) async fn get(client: &Client) -> Result<Self, Error> {
        match client
            .get::<ConfigMap>(Some(SYSTEM_NAMESPACE), CONFIG)
            .await
        {
            Err(error) if error.is_not_found() => Ok(Self::default()),
            found => Ok(Self(found?.data.unwrap_or_default())),
        }
    }

    fn all_paths(&self) -> Result<Paths, InvalidK3sConfig> {
        let text = self.0.get("config.json").map_or("{}", String::as_str);
        serde_json::from_str(encoding::without_bom(text))
            .map_err(|error| InvalidK3sConfig::Json(error.to_string()))
    }

    fn paths(&self, class: &StorageClass) -> Result<Paths, InvalidK3sConfig> {
        let mut all = self.all_paths()?;
        let mut classes = all.storage_class_configs.take().unwrap_or_default();
        let own = classes.remove(class.metadata.name.as_deref().unwrap_or_default());
        let Some(mut own) = own else { return Ok(all) };
        own.other.append(&mut all.other);
        Ok(own)
    }

    /// Every directory that a volume of these classes can get on the node.
    pub(super) fn roots(&self, classes: &[StorageClass], node: &str) -> Vec<PathBuf> {
        let mut roots = Vec::new();
        for class in classes {
            let paths = self.paths(class).unwrap_or_default();
            let entries = paths.node_path_map.into_iter().flatten();
            let entries =
                entries.filter(|entry| [node, OTHER_NODES].contains(&entry.node.as_str()));
            roots.extend(entries.flat_map(|entry| entry.paths.unwrap_or_default()));
            roots.push(paths.shared_file_system_path);
            roots.extend(node_path(class).cloned());
        }
        roots.into_iter().map(PathBuf::from).collect()
    }

    fn has_own_script(&self, name: &str) -> bool {
        let is_stock = |line: &str| {
            let line = line.replace([' ', '\t', '"', '{', '}'], "");
            let line = line
                .replace("$VOL_DIR", "$DIR")
                .replace("$absolutePath", "$DIR");
            line.starts_with('#') || STOCK_LINES.contains(&line.as_str())
        };
        self.0
            .get(name)
            .is_some_and(|text| !text.lines().all(is_stock))
    }

    /// It may archive the data instead of deleting it.
    pub(super) fn has_own_teardown(&self) -> bool {
        let has_command = |paths: Paths| {
            paths
                .other
                .get("teardownCommand")
                .is_some_and(|it| it != "")
        };
        let keeps_data = self
            .0
            .get("teardown")
            .is_some_and(|text| !text.contains("rm "));
        self.has_own_script("teardown") || keeps_data || self.all_paths().is_ok_and(has_command)
    }
}

fn node_path(class: &StorageClass) -> Option<&String> {
    let path = class.parameters.as_ref()?.get(NODE_PATH);
    path.filter(|path| !path.is_empty())
}

/// The directory for a new volume, if k3s's settings choose one. `own` is the node's own option, which comes before what is
/// said of all nodes.
pub(super) fn root(
    config: &K3sConfig,
    class: &StorageClass,
    node: &str,
    own: Option<&Path>,
    volume: &str,
) -> Result<Option<PathBuf>, InvalidK3sConfig> {
    let paths = config.paths(class)?;
    let entry = |name| {
        paths
            .node_path_map
            .iter()
            .flatten()
            .find(|one| one.node == name)
    };
    let entry = entry(node).or_else(|| entry(OTHER_NODES).filter(|_| own.is_none()));
    let is_mapped = paths
        .node_path_map
        .as_ref()
        .is_some_and(|map| !map.is_empty());
    let listed = entry.map(|entry| entry.paths.as_deref().unwrap_or_default());
    // k3s takes any one. Ours stays the same when the node tries again.
    let spread: usize = volume.bytes().map(usize::from).sum();
    let chosen = match listed {
        Some([]) => return Err(InvalidK3sConfig::NoPaths(node.to_owned())),
        Some(listed) => Some(&listed[spread % listed.len()]),
        None if is_mapped && own.is_none() => {
            return Err(InvalidK3sConfig::NoPaths(node.to_owned()));
        }
        None => Some(&paths.shared_file_system_path),
    };
    let chosen = node_path(class).or(chosen);
    let Some(text) = chosen.filter(|text| !["", DEFAULT_PLACEHOLDER].contains(&text.as_str()))
    else {
        return Ok(None);
    };
    let path = Path::new(text);
    let is_plain = path.components().all(|part| part != Component::ParentDir);
    match path.is_absolute() && path.parent().is_some() && is_plain {
        true => Ok(Some(path.to_owned())),
        false => Err(InvalidK3sConfig::Path(text.clone())),
    }
}

/// One message for each setting that the volume at `path` does not follow.
pub(super) fn ignored(
    config: &K3sConfig,
    class: &StorageClass,
    claim: &PersistentVolumeClaim,
    path: &Path,
) -> Vec<String> {
    let mut all = Vec::new();
    let mut ignore = |name: &str, owner: &str, reason: &str| {
        all.push(format!("{name} of {owner} is ignored: {reason}"));
    };
    let owner = format!(
        "StorageClass {}",
        class.metadata.name.as_deref().unwrap_or_default()
    );
    for name in class.parameters.iter().flat_map(BTreeMap::keys) {
        match UNSUPPORTED.iter().find(|(known, _)| known == name) {
            Some((_, reason)) => ignore(name, &owner, reason),
            None if name != NODE_PATH => ignore(name, &owner, "there is no such parameter"),
            None if node_path(class).is_some_and(|root| !path.starts_with(root)) => {
                ignore(name, &owner, "the volume was created in another directory");
            }
            None => {}
        }
    }
    for (name, reason) in &UNSUPPORTED[2..] {
        if annotation(&class.metadata, name).is_some() {
            ignore(name, &owner, reason);
        }
    }
    if class
        .mount_options
        .as_ref()
        .is_some_and(|all| !all.is_empty())
    {
        ignore("mountOptions", &owner, "a volume is a directory");
    }
    let types = [
        (&claim.metadata, "volumeType", "the claim"),
        (&class.metadata, "defaultVolumeType", owner.as_str()),
    ];
    let mut types = types.into_iter();
    let chosen = types.find_map(|(of, name, owner)| Some((annotation(of, name)?, name, owner)));
    if let Some((_, name, owner)) = chosen.filter(|(kind, ..)| !kind.eq_ignore_ascii_case("local"))
    {
        ignore(
            name,
            owner,
            "volumes have the type local, so fsGroup applies",
        );
    }
    for name in config.0.keys() {
        match name.as_str() {
            "config.json" | "helperPod.yaml" => {}
            "setup" if config.has_own_script(name) => ignore(name, CONFIG, NO_HELPER),
            "teardown" if config.has_own_teardown() => ignore(name, CONFIG, NO_HELPER),
            "setup" | "teardown" => {}
            _ => ignore(name, CONFIG, "there is no such key"),
        }
    }
    let paths = config.paths(class).unwrap_or_default();
    for name in paths.other.keys() {
        match name.as_str() {
            "setupCommand" | "teardownCommand" | "cmdTimeoutSeconds" => {
                ignore(name, CONFIG, NO_HELPER)
            }
            _ => ignore(name, CONFIG, "there is no such key"),
        }
    }
    if !paths.shared_file_system_path.is_empty() {
        all.push(format!(
            "sharedFileSystemPath of {CONFIG} holds the volume, but its Pods still run on one node; to share it, use an nfs volume"
        ));
    }
    all
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::local_storage::testing::object;

    fn config(data: Value) -> K3sConfig {
        K3sConfig(serde_json::from_value(data).unwrap())
    }

    fn class(name: &str, parameters: &Value) -> std::sync::Arc<StorageClass> {
        object(json!({"metadata": {"name": name}, "provisioner": "", "parameters": parameters}))
    }

    #[test]
    fn the_class_and_then_the_config_map_choose_the_directory() {
        let map = json!({
            "nodePathMap": [{"node": OTHER_NODES, "paths": ["/all"]}, {"node": "a", "paths": ["/a"]}, {"node": "b", "paths": []}],
            "storageClassConfigs": {"slow": {"nodePathMap": [{"node": "a", "paths": ["/hdd"]}]}, "nas": {"sharedFileSystemPath": "/nas"}},
        });
        let mapped = config(json!({"config.json": map.to_string()}));
        let none = K3sConfig::default();
        let (at, own) = (|path: &str| Ok(Some(path.into())), Some(Path::new("/own")));
        let no_paths = |node: &str| Err(InvalidK3sConfig::NoPaths(node.to_owned()));
        let invalid = |path: &str| Err(InvalidK3sConfig::Path(path.to_owned()));
        for (config, name, node_path, node, own, expected) in [
            (&none, "x", "", "a", None, Ok(None)),
            (&none, "x", "/ssd", "a", own, at("/ssd")),
            (&none, "x", "ssd", "a", None, invalid("ssd")),
            (&none, "x", "/ssd/..", "a", None, invalid("/ssd/..")),
            (&none, "x", "/", "a", None, invalid("/")),
            (&mapped, "x", "/ssd", "a", None, at("/ssd")),
            (&mapped, "x", "", "a", own, at("/a")),
            (&mapped, "x", "/ssd", "b", None, no_paths("b")),
            (&mapped, "x", "", "c", None, at("/all")),
            (&mapped, "x", "", "c", own, Ok(None)),
            (&mapped, "slow", "", "a", None, at("/hdd")),
            (&mapped, "slow", "", "c", None, no_paths("c")),
            (&mapped, "nas", "", "c", None, at("/nas")),
        ] {
            let class = class(name, &json!({NODE_PATH: node_path}));
            let found = root(config, &class, node, own, "pvc-1");
            assert_eq!(found, expected, "{name} {node_path} {node}");
        }
        let broken = config(json!({"config.json": "{"}));
        assert!(root(&broken, &class("x", &json!({})), "a", None, "pvc-1").is_err());
    }

    #[test]
    fn what_is_not_carried_out_is_named() {
        let stock = config(json!({
            "config.json": "{}", "helperPod.yaml": "",
            "setup": "#!/bin/sh\nset -eu\nmkdir -m 0777 -p \"$VOL_DIR\"\n", "teardown": "rm -rf \"${VOL_DIR}\"",
        }));
        let path = Path::new("/ssd/pvc-1_a_b");
        let ssd = class("x", &json!({NODE_PATH: "/ssd/"}));
        assert!(ignored(&stock, &ssd, &PersistentVolumeClaim::default(), path).is_empty());
        assert!(!stock.has_own_teardown());

        let own = config(
            json!({"config.json": r#"{"setupCommand": "/x"}"#, "teardown": "mv $VOL_DIR /archive"}),
        );
        assert!(own.has_own_teardown());
        let class = class(
            "x",
            &json!({NODE_PATH: "/hdd", "pathPattern": "a", "size": "1"}),
        );
        let claim = object::<PersistentVolumeClaim>(
            json!({"metadata": {"annotations": {"volumeType": "hostPath"}}}),
        );
        let messages = ignored(&own, &class, &claim, path);
        let names = Vec::from_iter(messages.iter().filter_map(|one| one.split(' ').next()));
        assert_eq!(
            names.join(" "),
            "nodePath pathPattern size volumeType teardown setupCommand"
        );
    }
}
