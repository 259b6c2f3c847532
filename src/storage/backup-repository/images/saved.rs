//! The images that a backup of the cluster needs, read from its objects.

use k8s_openapi::Resource as _;
use k8s_openapi::api::core::v1::ConfigMap;
use sampan_client::Resource as _;
use sampan_types::backup::NAME;
use sampan_volumes_backup_core::images::{self, ImageChoice, ImportedImage, UsedImage};
use sampan_volumes_backup_core::update::workload::KINDS;
use sampan_volumes_backup_core::workloads::target;
use serde_json::Value;

use crate::NAMESPACE;
use crate::config::Config;

/// Reads the objects of a backup whose keys are wanted, each with its key.
pub type ReadObjects<'a> =
    &'a dyn Fn(&dyn Fn(&str) -> bool) -> anyhow::Result<Vec<(String, Value)>>;

#[derive(Debug, Default)]
pub struct SavedImages {
    pub used: Vec<UsedImage>,
    /// The owner had chosen to do without their backups.
    pub are_left_out: bool,
}

impl SavedImages {
    pub fn read(read: ReadObjects<'_>) -> anyhow::Result<Self> {
        let of_imports = prefix(ImportedImage::GROUP, ImportedImage::URL_PATH_SEGMENT);
        let mut imports = Vec::new();
        for (_, object) in read(&|key| key.starts_with(&of_imports))? {
            imports.push(ImportedImage::from_tree(&object)?);
        }
        if imports.is_empty() {
            return Ok(Self::default());
        }

        let config_key = format!("{}{NAMESPACE}/{NAME}", prefix("", "configmaps"));
        let mut prefixes = Vec::new();
        for kind in KINDS.into_iter().chain(["Namespace"]) {
            let resource = target(kind, "", None)?.resource;
            prefixes.push(prefix(&resource.group, &resource.resource));
        }
        let is_wanted =
            |key: &str| key == config_key || prefixes.iter().any(|start| key.starts_with(start));

        let mut config = Config::default();
        let mut objects = Vec::new();
        for (key, object) in read(&is_wanted)? {
            if key == config_key {
                config = Config(ConfigMap::from_tree(&object)?);
            } else {
                objects.push(object);
            }
        }
        let used = images::distinct(images::used_by_namespace(&imports, &objects));
        Ok(Self {
            used: used.into_values().collect(),
            are_left_out: config.image_choice() == ImageChoice::LeftOut,
        })
    }
}

/// The start of a resource's keys in the store.
fn prefix(group: &str, plural: &str) -> String {
    let group = if group.is_empty() { "core" } else { group };
    format!("/registry/{group}/{plural}/")
}
