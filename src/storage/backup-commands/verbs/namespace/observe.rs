//! Finds what a namespace has lost, and where the data of its claims is. It changes nothing.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_api::json::Json as _;
use sampan_api::meta::{items, text};
use sampan_client::volume_claims::SELECTED_NODE;
use sampan_client::{Client, ObjectKey, Resource as _};
use sampan_message::{Title, command};
use sampan_types::inventory::{Reason, UnusedVolume};
use sampan_volumes::claim_name;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::namespace::{Phase, SavedNamespace, SavedObject};
use sampan_volumes_backup_core::plan::source::Copies;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_repository::config::Config;
use sampan_volumes_backup_repository::restic::Restic;
use serde_json::Value;

use super::objects::{Uids, can_bind, key_of, read_object};
use super::steps::{ClaimData, Facts};
use crate::parts::create::NewClaim;
use crate::parts::versions;
use crate::verbs::trash::copies_in_trash;
use crate::{Cluster, Dialog, Tasks};

/// Also returns the UIDs of the objects that exist.
pub(super) async fn observe<'a>(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    saved: &'a SavedNamespace,
    snapshots: &[Snapshot],
) -> anyhow::Result<(Facts<'a>, Uids)> {
    let (mut facts, uids) = missing_objects(cluster, dialog, saved).await?;
    facts.version_changes =
        version_changes(&cluster.client, saved, &facts.missing, snapshots).await;

    let mut lost = Vec::new();
    for claim in facts
        .missing
        .iter()
        .filter(|object| object.phase == Phase::Claim)
    {
        let former = former_volume(&cluster.client, claim, &facts.missing).await?;
        match former.filter(|volume| can_bind(volume, &key_of(claim))) {
            Some(volume) if Volume::of(&volume).is_some_and(|volume| volume.is_static) => {
                facts.claims.push((claim, ClaimData::Directory))
            }
            Some(_) => facts.claims.push((claim, ClaimData::Retained)),
            None => lost.push(*claim),
        }
    }
    if lost.is_empty() {
        return Ok((facts, uids));
    }

    match copies_of(cluster, tasks, dialog, &lost).await {
        Ok((copies, unused)) => {
            for claim in lost {
                match find_data(cluster, dialog, claim, &copies, &unused).await {
                    Ok(data) => facts.claims.push((claim, data)),
                    Err(error) => facts.errors.push(format!("{error:#}")),
                }
            }
            facts.copies = copies;
        }
        Err(error) => facts.errors.push(format!("{error:#}")),
    }
    Ok((facts, uids))
}

async fn missing_objects<'a>(
    cluster: &Cluster,
    dialog: &Dialog,
    saved: &'a SavedNamespace,
) -> anyhow::Result<(Facts<'a>, Uids)> {
    let (mut missing, mut unowned, mut uids) = (Vec::new(), Vec::new(), Uids::new());
    for object in &saved.objects {
        let Some(present) = read_object(&cluster.client, object, &mut uids).await? else {
            missing.push(object);
            continue;
        };
        anyhow::ensure!(
            present["metadata"]["deletionTimestamp"].is_null(),
            "nothing was changed: {} is still being deleted; run the command again when it is gone",
            object.title()
        );
        if object.phase != Phase::Claim {
            // A claim may have other data by now, which an owner's deletion would take along.
            unowned.extend(lacks_owners(&present, &object.saved).then_some(object));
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
    Ok((
        Facts {
            missing,
            unowned,
            ..Facts::default()
        },
        uids,
    ))
}

/// Whether `present` is another object than `saved`, and has no owner although that had one.
pub(super) fn lacks_owners(present: &Value, saved: &Value) -> bool {
    let has_owner = |object: &Value| !items(object, &["metadata", "ownerReferences"]).is_empty();
    present["metadata"]["uid"] != saved["metadata"]["uid"]
        && has_owner(saved)
        && !has_owner(present)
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

/// The PersistentVolume that the claim had, as it will be once the `missing` objects are created.
async fn former_volume(
    client: &Client,
    claim: &SavedObject,
    missing: &[&SavedObject],
) -> anyhow::Result<Option<PersistentVolume>> {
    let name = claim.saved.text("spec.volumeName");
    if name.is_empty() {
        return Ok(None);
    }
    let is_former = |object: &&&SavedObject| {
        object.saved["kind"] == "PersistentVolume" && object.name() == name
    };
    Ok(match missing.iter().find(is_former) {
        Some(volume) => Some(PersistentVolume::from_tree(&volume.manifest())?),
        None => client.get_opt(None, name).await?,
    })
}

/// Also returns the unused directories of all nodes.
async fn copies_of(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    claims: &[&SavedObject],
) -> anyhow::Result<(Copies, Vec<UnusedVolume>)> {
    let keys = Vec::from_iter(claims.iter().copied().map(key_of));
    let mut copies = copies_in_trash(cluster, tasks, dialog, &keys).await?;
    // A repository that is down is an error here, or a claim that has snapshots would start empty.
    if Config::load(&cluster.client).await?.policy().is_some() {
        copies = cluster
            .with_snapshots(copies, Restic::list_verified)
            .await?;
    }
    let unused = cluster.unused().await?;
    let unclaimed = unused
        .iter()
        .filter(|found| found.reason != Reason::Trashed);
    copies.unclaimed = unclaimed.cloned().collect();
    Ok((copies, unused))
}

/// Fails unless it is known which copy the claim gets, or that there is none.
async fn find_data(
    cluster: &Cluster,
    dialog: &Dialog,
    claim: &SavedObject,
    copies: &Copies,
    unused: &[UnusedVolume],
) -> anyhow::Result<ClaimData> {
    let key = key_of(claim);
    let node = claim.saved["metadata"]["annotations"][SELECTED_NODE].as_str();
    let found = copies.find_volume(&key, claim.saved.text("spec.volumeName"), node);
    let source = found.known().map_err(|reason| {
        anyhow::anyhow!(
            "claim {} was not created: {reason}. `{}` restores it by itself; a claim that you create starts empty",
            Title::of(&key.namespace, &key.name),
            command!("sampan volume restore")
        )
    })?;
    for line in copies.alternatives(&key, source.as_ref()) {
        dialog.note(&format!(
            "note: {line} to `{}`",
            command!("sampan volume restore")
        ));
    }
    if let Some(source) = source {
        let new = NewClaim::observe(cluster, key, source, None).await?;
        return Ok(ClaimData::Copy(Box::new(new)));
    }
    // It is in a directory that only the owner can choose, or in the trash of a node that is down.
    if let Some(volume) = unused
        .iter()
        .find(|volume| volume.claim == claim_name(&key))
    {
        anyhow::bail!(volume.describe());
    }
    Ok(ClaimData::Empty)
}
