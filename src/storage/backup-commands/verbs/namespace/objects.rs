//! Reads and creates the objects of a backup.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_api::meta::{self, items, text};
use sampan_client::{Client, Error, ObjectKey, Patch, optional};
use sampan_message::Title;
use sampan_volumes_backup_core::plan::namespace::SavedObject;
use serde_json::{Value, json};

use crate::Dialog;

/// The present UIDs, by those in the backup.
pub(super) type Uids = BTreeMap<String, Value>;

pub(super) fn key_of(object: &SavedObject) -> ObjectKey {
    ObjectKey::new(
        text(&object.saved, &["metadata", "namespace"]),
        object.name(),
    )
}

/// Returns the object as it is now, and records its UID.
pub(super) async fn read_object(
    client: &Client,
    object: &SavedObject,
    uids: &mut Uids,
) -> anyhow::Result<Option<Value>> {
    let Some(body) = optional(client.get_raw(&object.target).await)? else {
        return Ok(None);
    };
    let present: Value = serde_json::from_slice(&body)?;
    uids.insert(
        text(&object.saved, &["metadata", "uid"]).to_owned(),
        present["metadata"]["uid"].clone(),
    );
    Ok(Some(present))
}

pub(super) async fn create_object(
    client: &Client,
    dialog: &Dialog,
    object: &SavedObject,
    mut manifest: Value,
) -> Result<(), Error> {
    let mut collection = object.target.clone();
    collection.name = None;
    match client.create_raw(&collection, manifest.clone()).await {
        // The controller's own lacks the image pull secrets.
        Err(error) if error.is_already_exists() && object.is_default_account() => client
            .patch_raw(&object.target, &Patch::Merge(manifest))
            .await
            .map(drop),
        Err(error) if error.is_already_exists() => Ok(()),
        Err(error) if manifest["kind"] == "Service" && error.to_string().contains("clusterIP") => {
            dialog.note(&format!(
                "warning: {} gets a new cluster IP: {error}",
                object.title()
            ));
            meta::remove(&mut manifest, &["spec", "clusterIP"]);
            meta::remove(&mut manifest, &["spec", "clusterIPs"]);
            client.create_raw(&collection, manifest).await.map(drop)
        }
        created => created.map(drop),
    }
}

/// Without its field managers, the next server-side apply by Helm would conflict with this command. A reference to an owner
/// that is gone would have the object collected.
pub(super) async fn restore_ownership(
    client: &Client,
    object: &SavedObject,
    uids: &Uids,
) -> Result<(), Error> {
    let owners = Vec::from_iter(
        items(&object.saved, &["metadata", "ownerReferences"])
            .iter()
            .filter_map(|owner| {
                let mut owner = owner.clone();
                owner["uid"] = uids.get(text(&owner, &["uid"]))?.clone();
                Some(owner)
            }),
    );
    let mut metadata = json!({"managedFields": object.saved["metadata"]["managedFields"]});
    if !owners.is_empty() {
        metadata["ownerReferences"] = owners.into();
    }
    let patch = Patch::Merge(json!({"metadata": metadata}));
    optional(client.patch_raw(&object.target, &patch).await).map(drop)
}

/// Whether the volume was retained for this claim.
pub(super) fn can_bind(volume: &PersistentVolume, claim: &ObjectKey) -> bool {
    let spec = volume.spec.clone().unwrap_or_default();
    let is_its_own = spec.claim_ref.is_none_or(|bound| {
        bound.namespace.as_ref() == Some(&claim.namespace)
            && bound.name.as_ref() == Some(&claim.name)
    });
    is_its_own
        && spec.persistent_volume_reclaim_policy.as_deref() == Some("Retain")
        && volume.metadata.deletion_timestamp.is_none()
}

/// Creates the claim on its former volume.
pub(super) async fn bind_again(
    client: &Client,
    dialog: &Dialog,
    claim: &SavedObject,
) -> anyhow::Result<()> {
    let (key, name) = (key_of(claim), text(&claim.saved, &["spec", "volumeName"]));
    // Hours may have passed at the prompt.
    let volume = client.get_opt::<PersistentVolume>(None, name).await?;
    anyhow::ensure!(
        volume.is_some_and(|volume| can_bind(&volume, &key)),
        "its volume {name} has changed meanwhile"
    );

    let reserved =
        json!({"namespace": key.namespace, "name": key.name, "uid": null, "resourceVersion": null});
    let patch = Patch::Merge(json!({"spec": {"claimRef": reserved}}));
    client.patch::<PersistentVolume>(None, name, &patch).await?;
    create_object(client, dialog, claim, claim.manifest()).await?;
    dialog.note(&format!(
        "claim {} has its retained volume {name} again",
        Title::of(&key.namespace, &key.name)
    ));
    Ok(())
}
