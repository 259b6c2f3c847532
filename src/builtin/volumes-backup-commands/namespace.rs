//! `sampan restore --namespace`: creates what a namespace has lost, and leaves what exists as it is.

mod directories;
mod generations;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_api::meta::{self, items, text};
use sampan_client::nodes::annotation;
use sampan_client::volume_claims::SELECTED_NODE;
use sampan_client::{Client, Error, ObjectKey, Patch, optional};
use sampan_message::{Title, command};
use sampan_types::inventory::Reason;
use sampan_types::keys;
use sampan_volumes::claim_name;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::namespace::{Phase, SavedNamespace, SavedObject};
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_repository::config::Config;
use sampan_volumes_backup_repository::restic::Restic;
use serde_json::{Value, json};

use crate::backup::snapshot_restored;
use crate::choice::confirm_choice;
use crate::create::create_from;
use crate::project_files::restore_and_note_files;
use crate::trash::{copies_in_trash, trash};
use crate::{Admin, Cluster, Dialog, RestoredVolume, Tasks, versions};

/// The present UIDs, by those in the backup.
type Uids = BTreeMap<String, Value>;

pub struct RestoredNamespace {
    /// The number of objects that were missing.
    pub objects: usize,
    /// One line for each copy of a claim's data that the claim does not have, with the command that brings it back.
    pub earlier_data: Vec<String>,
}

/// A sentence for each container of the `missing` workloads that would not get the version which its claim's last snapshot records.
async fn version_changes(
    client: &Client,
    saved: &SavedNamespace,
    missing: &[&SavedObject],
    snapshots: &[Snapshot],
) -> BTreeSet<String> {
    let workloads = missing
        .iter()
        .filter(|object| object.phase == Phase::Workload);
    let workloads = Vec::from_iter(workloads.map(|object| object.saved.clone()));
    let mut remarks = BTreeSet::new();
    for claim in saved
        .objects
        .iter()
        .filter(|object| object.phase == Phase::Claim)
    {
        let volume = text(&claim.saved, &["spec", "volumeName"]);
        if let Some(last) = snapshots.iter().rfind(|snapshot| snapshot.volume == volume)
            && let Some(record) = last.record_for(&last.host)
        {
            remarks.extend(versions::changes(client, &last.node, &workloads, &record.images).await);
        }
    }
    remarks
}

/// `origin` describes the backup.
pub async fn restore_namespace(
    admin: &Admin,
    saved: &SavedNamespace,
    origin: &str,
) -> anyhow::Result<RestoredNamespace> {
    let Admin {
        cluster,
        tasks,
        dialog,
        ..
    } = admin;
    let mut snapshots = Vec::new();
    if Config::load(&cluster.client).await?.policy().is_some() {
        snapshots = cluster.snapshots().await.unwrap_or_else(|error| {
            dialog.note(&format!(
                "warning: the repository may hold earlier data: {error:#}"
            ));
            Vec::new()
        });
    }
    let mut earlier_data = Vec::new();
    for (claim, line) in earlier_copies(cluster, tasks, dialog, saved, &snapshots).await? {
        let key = ObjectKey::new(&saved.name, &claim[saved.name.len() + 1..]);
        let mut objects = saved.objects.iter();
        let is_saved =
            objects.any(|object| object.phase == Phase::Claim && object.name() == key.name);
        // A claim that is missing gets its data below.
        if !is_saved || !cluster.is_free(&key).await? {
            earlier_data.push(line);
        }
    }
    let objects = create_missing(admin, saved, origin, &snapshots).await?;
    Ok(RestoredNamespace {
        objects,
        earlier_data,
    })
}

/// A namespace that was deleted and applied again has all of its objects, and none of its data. Returns each copy's
/// claim, and a line about it.
async fn earlier_copies(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    saved: &SavedNamespace,
    snapshots: &[Snapshot],
) -> anyhow::Result<Vec<(String, String)>> {
    let namespace = saved.name.as_str();
    let prefix = format!("{namespace}/");
    // Only this has the replicated volumes, and those of older nodes.
    let mut trash = trash(cluster, tasks, dialog, &[]).await?;
    trash.retain(|entry| entry.claim.starts_with(&prefix) && !entry.is_replaced);
    let mut unused = cluster.unused().await?;
    unused.retain(|volume| volume.claim.starts_with(&prefix) && volume.reason != Reason::Replaced);

    let mut lines = Vec::from_iter(
        unused
            .iter()
            .map(|volume| (volume.claim.clone(), volume.describe())),
    );
    let command = |claim: &str| {
        command!(
            "sampan volume restore {} -n {}",
            Title::of(namespace, &claim[prefix.len()..]),
            namespace
        )
    };
    let mut named = BTreeSet::from_iter(unused.iter().map(|volume| volume.volume.clone()));
    for entry in trash {
        if named.insert(entry.persistent_volume.unwrap_or(entry.volume.clone())) {
            let line = format!(
                "data of claim {} is in the trash; `{}` brings it back",
                Title::of_key(&entry.claim),
                command!(command(&entry.claim); "--from-trash {}", entry.volume)
            );
            lines.push((entry.claim, line));
        }
    }

    named.extend(
        Volume::list(&cluster.client)
            .await?
            .into_iter()
            .map(|volume| volume.name),
    );
    for snapshot in snapshots
        .iter()
        .rev()
        .filter(|snapshot| snapshot.host.starts_with(&prefix))
    {
        let key = ObjectKey::new(namespace, &snapshot.host[prefix.len()..]);
        if named.insert(snapshot.volume.clone()) && !was_restored(cluster, &key).await? {
            let line = format!(
                "an earlier volume's data is in {}; `{}` brings it back",
                dialog.describe_snapshot(snapshot),
                command!(command(&snapshot.host); "--snapshot {}", snapshot.short_id())
            );
            lines.push((snapshot.host.clone(), line));
        }
    }
    Ok(lines)
}

async fn was_restored(cluster: &Cluster, key: &ObjectKey) -> Result<bool, Error> {
    let claim = cluster.claim(key).await?;
    Ok(claim.is_some_and(|claim| annotation(&claim.metadata, keys::RESTORED_FROM).is_some()))
}

/// Returns the number of objects that were missing.
async fn create_missing(
    admin: &Admin,
    saved: &SavedNamespace,
    origin: &str,
    snapshots: &[Snapshot],
) -> anyhow::Result<usize> {
    let Admin {
        cluster,
        tasks,
        dialog,
        ..
    } = admin;
    let (missing, mut uids) = missing_objects(cluster, dialog, saved).await?;
    if missing.is_empty() {
        return Ok(0);
    }
    let lines = String::from_iter(missing.iter().map(|one| format!("\n  {}", one.title())));
    let changes = version_changes(&cluster.client, saved, &missing, snapshots).await;
    let changes = String::from_iter(changes.iter().map(|remark| format!("\n{remark}")));
    dialog.ask(format!("From {origin}, this creates:{lines}{changes}\nEach of these claims gets the last data of the volume that it had then, even if it had another one later. Continue?")).await?;

    let (mut placed, mut errors) = (Vec::new(), Vec::new());
    // These keep no workload from being created, because its Pods wait by themselves.
    let mut unrestored = Vec::new();
    for objects in missing.chunk_by(|one, next| one.phase == next.phase) {
        let phase = objects[0].phase;
        if phase == Phase::Claim {
            let marked = directories::mark(&cluster.client, dialog, objects).await?;
            restore_and_note_files(&cluster.client, tasks, dialog, &saved.name).await;
            // A directory's download begins with its claim, and can make the trash give way.
            let (last, first): (Vec<&SavedObject>, Vec<&SavedObject>) =
                objects.iter().copied().partition(|claim| {
                    let volume = text(&claim.saved, &["spec", "volumeName"]);
                    marked.iter().any(|name| name == volume)
                });
            for claims in [first, last] {
                let restored = restore_claims(admin, &saved.name, &claims, &mut placed).await;
                errors.extend(restored.unwrap_or_else(|error| vec![format!("{error:#}")]));
            }
            if errors.is_empty() {
                unrestored = directories::await_recovery(&cluster.client, dialog, &marked).await?;
            }
        } else {
            if phase == Phase::Workload {
                generations::announce(&cluster.client, objects).await?;
            }
            for object in objects {
                if let Err(error) =
                    create_object(&cluster.client, dialog, object, object.manifest()).await
                {
                    errors.push(format!("cannot create {}: {error}", object.title()));
                }
            }
        }
        // At once, in case the command is interrupted. A failure is reported by the last pass, which knows all owners.
        for object in objects {
            drop(restore_ownership(&cluster.client, object, &uids).await);
        }
        if phase <= Phase::Claim && !errors.is_empty() {
            errors.push(
                "the workloads were not created; run the command again to continue".to_owned(),
            );
            break;
        }
    }

    let mut workloads = Vec::new();
    for object in &missing {
        let present = observe(&cluster.client, object, &mut uids).await?;
        workloads.extend(present.filter(|_| object.phase == Phase::Workload));
    }
    generations::record(&cluster.client, &workloads).await?;
    for object in &missing {
        if let Err(error) = restore_ownership(&cluster.client, object, &uids).await {
            errors.push(format!(
                "cannot set the owners of {}: {error}",
                object.title()
            ));
        }
    }
    if errors.is_empty() {
        // Again, for those that lie inside a volume.
        restore_and_note_files(&cluster.client, tasks, dialog, &saved.name).await;
    }
    snapshot_restored(cluster, tasks, dialog, &placed).await;
    errors.extend(unrestored);
    anyhow::ensure!(errors.is_empty(), errors.join("\n"));
    Ok(missing.len())
}

/// Returns the object as it is now, and records its UID.
async fn observe(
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

async fn missing_objects<'a>(
    cluster: &Cluster,
    dialog: &Dialog,
    saved: &'a SavedNamespace,
) -> anyhow::Result<(Vec<&'a SavedObject>, Uids)> {
    let (mut missing, mut uids) = (Vec::new(), Uids::new());
    for object in &saved.objects {
        let Some(present) = observe(&cluster.client, object, &mut uids).await? else {
            missing.push(object);
            continue;
        };
        anyhow::ensure!(
            present["metadata"]["deletionTimestamp"].is_null(),
            "nothing was changed: {} is still being deleted; run the command again when it is gone",
            object.title()
        );
        if object.phase != Phase::Claim {
            continue;
        }
        let (namespace, name) = (&saved.name, object.name());
        if cluster.is_free(&ObjectKey::new(namespace, name)).await? {
            missing.push(object);
        } else if present["spec"]["volumeName"] != object.saved["spec"]["volumeName"] {
            dialog.note(&format!(
                "note: claim {name} was created again, and keeps its present data; `{}` replaces that",
                command!("sampan volume restore {} -n {}", Title::of(namespace, name), namespace),
                name = Title::of(namespace, name)
            ));
        }
    }
    Ok((missing, uids))
}

async fn create_object(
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
async fn restore_ownership(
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

/// Returns why some could not be restored.
async fn restore_claims(
    admin: &Admin,
    namespace: &str,
    claims: &[&SavedObject],
    placed: &mut Vec<RestoredVolume>,
) -> anyhow::Result<Vec<String>> {
    let Admin {
        cluster,
        tasks,
        dialog,
        ..
    } = admin;
    let mut lost = Vec::new();
    for claim in claims {
        let key = ObjectKey::new(namespace, claim.name());
        if !bind_again(&cluster.client, dialog, claim, &key)
            .await
            .with_context(|| format!("cannot create {}", claim.title()))?
        {
            lost.push((key, *claim));
        }
    }
    if lost.is_empty() {
        return Ok(Vec::new());
    }

    // A repository that is down is an error here, or a claim that has snapshots would start empty.
    let keys = Vec::from_iter(lost.iter().map(|(key, _)| key.clone()));
    let mut copies = copies_in_trash(cluster, tasks, dialog, &keys).await?;
    if Config::load(&cluster.client).await?.policy().is_some() {
        copies = cluster
            .with_snapshots(copies, Restic::list_verified)
            .await?;
    }

    // The trash comes first, because a download can make it give way.
    let unused = cluster.unused().await?;
    copies.unclaimed = unused.clone();
    copies
        .unclaimed
        .retain(|found| found.reason != Reason::Trashed);
    let mut errors = Vec::new();
    let mut sources = Vec::new();
    for (key, claim) in &lost {
        let volume = text(&claim.saved, &["spec", "volumeName"]);
        let node = claim.saved["metadata"]["annotations"][SELECTED_NODE].as_str();
        match copies.find_volume(key, volume, node).known() {
            Ok(source) => {
                if let Some(source) = &source {
                    confirm_choice(dialog, &copies.of_volume(volume), key, source, None).await?;
                }
                sources.push((key, claim, source));
            }
            Err(reason) => errors.push(format!(
                "claim {} was not created: {reason}. `{}` restores it by itself; a claim that you create starts empty",
                Title::of(&key.namespace, &key.name),
                command!("sampan volume restore")
            )),
        }
    }
    sources.sort_by_key(|(.., source)| {
        source
            .as_ref()
            .is_some_and(|source| source.snapshot().is_some())
    });
    for (key, claim, source) in sources {
        for line in copies.alternatives(key, source.as_ref()) {
            dialog.note(&format!(
                "note: {line} to `{}`",
                command!("sampan volume restore")
            ));
        }
        let mut manifest = claim.manifest();
        let Some(source) = source else {
            // It is in a directory that only the owner can choose, or in the trash of a node that is down.
            if let Some(volume) = unused.iter().find(|volume| volume.claim == claim_name(key)) {
                errors.push(volume.describe());
                continue;
            }
            dialog.note(&format!(
                "warning: claim {} starts EMPTY, because no copy of its data was found",
                Title::of(&key.namespace, &key.name)
            ));
            meta::remove(&mut manifest, &["spec", "volumeName"]);
            create_object(&cluster.client, dialog, claim, manifest).await?;
            continue;
        };
        match create_from(admin, &copies, source, key, None, None).await {
            Ok(one) => placed.push(one),
            Err(error) => errors.push(format!("{error:#}")),
        }
        // Not every copy records the claim's labels.
        let patch = Patch::Merge(json!({"metadata": manifest["metadata"]}));
        optional(cluster.client.patch_raw(&claim.target, &patch).await)?;
    }
    Ok(errors)
}

/// Creates the claim on its former volume if that was retained.
async fn bind_again(
    client: &Client,
    dialog: &Dialog,
    claim: &SavedObject,
    key: &ObjectKey,
) -> Result<bool, Error> {
    let name = text(&claim.saved, &["spec", "volumeName"]);
    if name.is_empty() {
        return Ok(false);
    }
    let Some(volume) = client.get_opt::<PersistentVolume>(None, name).await? else {
        return Ok(false);
    };
    let spec = volume.spec.unwrap_or_default();
    let is_its_own = spec.claim_ref.is_none_or(|bound| {
        bound.namespace.as_ref() == Some(&key.namespace) && bound.name.as_ref() == Some(&key.name)
    });
    if !is_its_own
        || spec.persistent_volume_reclaim_policy.as_deref() != Some("Retain")
        || volume.metadata.deletion_timestamp.is_some()
    {
        return Ok(false);
    }

    let reserved =
        json!({"namespace": key.namespace, "name": key.name, "uid": null, "resourceVersion": null});
    client
        .patch::<PersistentVolume>(
            None,
            name,
            &Patch::Merge(json!({"spec": {"claimRef": reserved}})),
        )
        .await?;
    create_object(client, dialog, claim, claim.manifest()).await?;
    dialog.note(&format!(
        "claim {} has its retained volume {name} again",
        Title::of(&key.namespace, &key.name)
    ));
    Ok(true)
}
