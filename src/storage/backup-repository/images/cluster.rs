//! A running cluster's side of the images' backups: the owner's choice, what is in use, and the leader's upload.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use sampan_client::{Client, Error, ListParams, Patch, Waiter, nodes, optional};
use sampan_message::Untrusted;
use sampan_types::backup::{ClusterJob, NAME};
use sampan_types::release;
use sampan_util::disk;
use sampan_volumes_backup_core::images::{
    self, ImageChoice, ImageFacts, ImageStatus, ImageVersion, ImportedImage, SINCE, UsedImage,
};
use sampan_volumes_backup_core::workloads;
use serde_json::json;

use super::{IMPORTS_DIRECTORY, ImageError, ImageSnapshots, archive, forget};
use crate::NAMESPACE;
use crate::config::{Config, LAST_POLICY};
use crate::restic::{self, Restic};

/// The key of the [`ImageChoice`]. Version 0.8 would drop a field of the policy.
pub(crate) const CHOICE: &str = "images";
/// The key of the [`ImageStatus`].
pub const STATUS: &str = "image-status";

impl Config {
    pub fn image_choice(&self) -> ImageChoice {
        let is_new = self.policy().is_none() && self.text(LAST_POLICY).is_empty();
        match self.text(CHOICE) {
            "true" => ImageChoice::Included,
            "false" => ImageChoice::LeftOut,
            "" if is_new => ImageChoice::Included,
            _ => ImageChoice::Undecided,
        }
    }

    pub async fn choose_images(client: &Client, are_included: bool) -> Result<(), Error> {
        Self::write(client, json!({CHOICE: are_included.to_string()})).await
    }

    /// A damaged one makes the upload due, whose result replaces it.
    pub fn image_status(&self) -> ImageStatus {
        serde_json::from_str(self.text(STATUS)).unwrap_or_default()
    }

    /// Whether the leader uploads images after each backup of the cluster.
    pub fn uploads_images(&self) -> bool {
        self.policy().is_some() && self.image_choice() == ImageChoice::Included
    }

    /// Whether the cluster's last backup has had no upload of its images yet.
    pub fn awaits_images(&self) -> bool {
        let backup = self.status(ClusterJob::Backup).last_success;
        self.uploads_images() && backup.is_some() && self.image_status().served != backup
    }

    /// Why the last upload has failed.
    pub fn image_failure(&self) -> Option<String> {
        let error = self.image_status().status.error;
        error.filter(|_| self.uploads_images())
    }
}

/// The CRD is created with the first import.
async fn imports(client: &Client) -> Result<Vec<ImportedImage>, Error> {
    Ok(optional(client.list(None, &ListParams::default()).await)?.unwrap_or_default())
}

/// Without imports, this costs one request.
pub async fn facts(client: &Client) -> Result<ImageFacts, Error> {
    let imports = imports(client).await?;
    if imports.is_empty() {
        return Ok(ImageFacts::default());
    }
    let config = Config::load(client).await?;
    Ok(ImageFacts {
        imports,
        choice: config.image_choice(),
        stored: config.image_status().stored,
    })
}

/// The imports that each namespace uses.
pub async fn used(
    client: &Client,
    facts: &ImageFacts,
) -> Result<BTreeMap<String, Vec<UsedImage>>, Error> {
    if facts.imports.is_empty() {
        return Ok(BTreeMap::new());
    }
    let mut objects = workloads::list(client, "").await?;
    let all = ListParams::default();
    objects.extend(workloads::list_kind(client, "Namespace", "", &all).await?);
    Ok(images::used_by_namespace(&facts.imports, &objects))
}

/// The IDs that a backup of the cluster names now. The snapshots of images that are left out expire with the earlier backups.
pub(crate) async fn needed(client: &Client) -> Result<Vec<String>, Error> {
    let facts = facts(client).await?;
    if facts.choice == ImageChoice::LeftOut {
        return Ok(Vec::new());
    }
    let used = images::distinct(used(client, &facts).await?);
    Ok(used.into_keys().collect())
}

/// What an upload has achieved.
#[derive(Debug, Default)]
pub struct Uploaded {
    /// See [`ImageStatus::stored`].
    pub stored: BTreeSet<String>,
    /// One for each image that has failed.
    pub errors: Vec<String>,
}

/// Uploads those of the `used` versions that a backup of the cluster needs, and that have no snapshot. `open` opens a blob on a
/// node. One failure does not stop the others. Blocking.
pub fn upload(
    restic: &Restic,
    owner_password: &str,
    used: BTreeMap<String, UsedImage>,
    open: impl Fn(&str, &str) -> Box<dyn Read>,
) -> anyhow::Result<Uploaded> {
    let listing = restic.list()?;
    let needed = images::needed_by(&listing.snapshots);
    let snapshots = ImageSnapshots::new(restic, owner_password, listing.images.clone());
    let ids = used.keys().filter(|id| snapshots.has(id));
    let mut stored = BTreeSet::from_iter(ids.cloned());

    let mut missing = Vec::from_iter(used);
    missing.retain(|(id, _)| !stored.contains(id) && needed.contains(id.as_str()));
    missing.sort_by_key(|(_, image)| image.version.manifest.size());

    let mut errors = Vec::new();
    for (id, UsedImage { name, version }) in missing {
        let Err(error) = snapshots.upload(&version, &|digest| open(&version.node, digest)) else {
            stored.insert(id);
            continue;
        };
        // restic has made a snapshot of the rest, which would count as the image's.
        if matches!(error, ImageError::Restic(restic::Error::Incomplete { .. })) {
            let mut made = restic.list()?.images;
            made.retain(|snapshot| snapshot.run == id && !listing.images.contains(snapshot));
            let ids = made.into_iter().map(|snapshot| snapshot.id);
            forget(restic, &Vec::from_iter(ids))?;
        }
        let name = Untrusted::new(&name);
        errors.push(format!("cannot back up image {name}: {error}"));
    }
    Ok(Uploaded { stored, errors })
}

/// Waits until the leader has uploaded the images of the cluster's last backup. `announce` is called if it has any to upload.
pub async fn await_upload(client: &Client, announce: impl FnOnce()) -> anyhow::Result<()> {
    let facts = facts(client).await?;
    let used = images::distinct(used(client, &facts).await?);
    if used.is_empty() || facts.choice != ImageChoice::Included {
        return Ok(());
    }
    // An older leader would never answer.
    let all: Vec<Node> = client.list(None, &ListParams::default()).await?;
    for server in all.iter().filter(|node| nodes::is_server(node)) {
        let context = "the images may not be backed up";
        release::require(server, SINCE).map_err(|lack| anyhow::anyhow!("{context}: {lack}"))?;
    }
    if used.keys().any(|id| !facts.stored.contains(id)) {
        announce();
    }

    let mut changes = Waiter::of::<ConfigMap>(client, Some(NAMESPACE), Some(NAME));
    loop {
        let config = Config::load(client).await?;
        if !config.awaits_images() {
            return match config.image_failure() {
                Some(error) => Err(anyhow::anyhow!("{}", Untrusted::from_node(&error))),
                None => Ok(()),
            };
        }
        changes.wait().await;
    }
}

/// After a restore: records this server's `node` as the source of each import that it has whole. The former one may be gone.
pub async fn adopt(client: &Client, node: &str, agent_dir: &Path) -> anyhow::Result<()> {
    let store = agent_dir.join(IMPORTS_DIRECTORY);
    for import in imports(client).await? {
        for (architecture, version) in &import.architectures {
            if version.node != node && is_stored(&store, version)? {
                let name = import.metadata.name.as_deref().unwrap_or_default();
                let patch = Patch::Merge(json!({"architectures": {architecture: {"node": node}}}));
                client.patch::<ImportedImage>(None, name, &patch).await?;
            }
        }
    }
    Ok(())
}

fn is_stored(store: &Path, version: &ImageVersion) -> Result<bool, disk::Error> {
    for blob in version.manifest.blobs() {
        match archive::blob_path(store, blob) {
            Ok(path) if disk::is_file(&path)? => {}
            _ => return Ok(false),
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sampan_types::backup::POLICY;
    use serde_json::Value;

    use super::*;

    fn config(data: Value) -> Config {
        Config(serde_json::from_value(json!({"data": data})).unwrap())
    }

    #[test]
    fn a_repository_of_version_0_8_waits_for_its_owner_even_after_it_was_off() {
        assert_eq!(config(json!({})).image_choice(), ImageChoice::Included);
        for (data, expected) in [
            (json!({POLICY: "{}"}), ImageChoice::Undecided),
            (json!({POLICY: "{}", CHOICE: "true"}), ImageChoice::Included),
            (json!({POLICY: "{}", CHOICE: "false"}), ImageChoice::LeftOut),
        ] {
            let on = config(data);
            assert_eq!(on.image_choice(), expected);

            let mut kept = on.turn_off();
            let keys = kept.as_object_mut().unwrap();
            keys.retain(|_, value| !value.is_null());
            assert_eq!(config(kept).image_choice(), expected);
        }
    }
}
