//! Hands k3s's local-path volumes to Sampan's provisioner. Their directories stay where they are.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use sampan_api::meta::{self, items, text};
use sampan_types::keys;
use sampan_volumes::local_storage::directory;
use serde_json::{Value, json};

use super::{Context, Object, packaged};
use crate::Report;

const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
const K3S_PROVISIONER: &str = "rancher.io/local-path";
const HOSTNAME: &str = "kubernetes.io/hostname";
/// Sampan reads it as its own default directory.
const DEFAULT_PATH: &str = "%{DEFAULT_LOCAL_STORAGE_PATH}%";

fn path_of(volume: &Value) -> &Path {
    let mut paths = ["local", "hostPath"]
        .iter()
        .map(|source| text(volume, &["spec", source, "path"]));
    Path::new(paths.find(|path| !path.is_empty()).unwrap_or_default())
}

fn hostname_of(volume: &Value) -> Option<&str> {
    let term = items(
        volume,
        &["spec", "nodeAffinity", "required", "nodeSelectorTerms"],
    )
    .first()?;
    let expression = items(term, &["matchExpressions"])
        .iter()
        .find(|one| one["key"] == HOSTNAME)?;
    expression["values"][0].as_str()
}

/// Returns how many volumes are below k3s's data directory.
pub(super) fn adopt(objects: &mut [Object], context: &Context<'_>, report: &mut Report) -> usize {
    let is_volume = |one: &Object| one.kind() == "PersistentVolume";
    let volumes = objects.iter().filter(|one| is_volume(one));
    let endangered = volumes
        .filter(|one| path_of(&one.tree()).starts_with(context.k3s_data_dir))
        .count();
    let is_packaged_class =
        |one: &&mut Object| one.kind() == "StorageClass" && packaged::addon(one).is_some();
    // Without it, the provisioner is one of the user's workloads, and carries over as such.
    let Some(class) = objects.iter_mut().find(is_packaged_class) else {
        return endangered;
    };
    class.edit(|class| meta::set(class, &["provisioner"], keys::LOCAL_PATH_PROVISIONER));

    let nodes = objects.iter().filter(|one| one.kind() == "Node");
    let nodes = BTreeMap::from_iter(
        nodes.map(|node| (node.label(HOSTNAME).to_owned(), node.name().to_owned())),
    );
    let has_fs_group = |one: &&Object| {
        one.pod_spec()
            .is_some_and(|spec| !spec["securityContext"]["fsGroup"].is_null())
    };
    let with_fs_group = BTreeSet::from_iter(
        objects
            .iter()
            .filter(has_fs_group)
            .map(|one| one.namespace().to_owned()),
    );
    let (mut adopted, mut unmanaged, mut retained) = (0, Vec::new(), Vec::new());
    for object in objects {
        if object.kind() == "ConfigMap" && object.name() == "local-path-config" {
            object.edit(|config| forget_default_path(config, context));
        }
        if !is_volume(object) || object.annotation(PROVISIONED_BY) != K3S_PROVISIONER {
            continue;
        }
        let name = object.name().to_owned();
        object.edit(|volume| {
            let path = path_of(volume).to_owned();
            // fsGroup skips a hostPath volume, but would change the group and mode of every file in a local one.
            let changes_files = !volume["spec"]["hostPath"].is_null()
                && with_fs_group.contains(text(volume, &["spec", "claimRef", "namespace"]));
            let node = hostname_of(volume).and_then(|hostname| nodes.get(hostname));
            let Some(node) = node.filter(|_| directory::belongs_to(&path, &name) && !changes_files)
            else {
                return unmanaged.push(name);
            };
            meta::set(
                volume,
                &["metadata", "annotations", PROVISIONED_BY],
                keys::LOCAL_PATH_PROVISIONER,
            );
            meta::set(
                volume,
                &["metadata", "annotations", keys::VOLUME_NODE],
                node.as_str(),
            );
            if meta::remove(volume, &["spec", "hostPath"]).is_some() {
                meta::set(
                    volume,
                    &["spec", "local"],
                    json!({"path": path.to_string_lossy()}),
                );
            }
            let policy = ["spec", "persistentVolumeReclaimPolicy"];
            let is_released = matches!(text(volume, &["status", "phase"]), "Released" | "Failed");
            if is_released && text(volume, &policy) == "Delete" {
                meta::set(volume, &policy, "Retain");
                retained.push(name);
            }
            adopted += 1;
        });
    }
    if adopted > 0 {
        report.carry(format!(
            "local-path volumes ({adopted}), which are used where they are"
        ));
    }
    let remedy = "they stay usable, but Sampan neither backs them up nor deletes them with their claims; copy the data to a new claim to change that";
    report.warn_of("management of the volumes", &unmanaged, remedy);
    report.warn_of(
        "the reclaim policy Delete of the unbound volumes",
        &retained,
        "they are retained; delete them and their directories yourself",
    );
    endangered
}

/// New volumes must not be created where k3s's uninstaller deletes them.
fn forget_default_path(config: &mut Value, context: &Context<'_>) {
    let default = context.k3s_data_dir.join("storage");
    let default = context
        .options
        .get("default-local-storage-path")
        .map_or(default.to_string_lossy(), Into::into);
    if let Some(Value::String(paths)) = meta::at_mut(config, &["data", "config.json"]) {
        *paths = paths.replace(&format!("\"{default}\""), &format!("\"{DEFAULT_PATH}\""));
    }
}
