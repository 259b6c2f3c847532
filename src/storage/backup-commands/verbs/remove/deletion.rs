//! Deletes the objects of a removal. Each deletion checks again that it loses no data, and can be repeated.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use sampan_api::json::Json as _;
use sampan_client::{DeleteOptions, ListParams, ObjectKey, Propagation, Waiter, optional};
use sampan_message::{Title, command};
use sampan_volumes::claim_name;
use sampan_volumes_backup_core::plan::namespace::SavedObject;
use sampan_volumes_backup_core::plan::removal::{Disposal, RemovalPlan, Stage, uid};
use sampan_volumes_backup_core::update::workload;
use sampan_volumes_backup_core::workloads::target;
use serde_json::Value;

use super::goes_to_trash;
use crate::verbs::trash::trash;
use crate::{Cluster, Dialog, Tasks};

/// How long a deletion may take beyond the grace period.
pub(super) const DELETION_TIMEOUT: Duration = Duration::from_mins(3);

/// Returns when all of them are gone.
pub(super) async fn delete(
    cluster: &Cluster,
    dialog: &Dialog,
    plan: &RemovalPlan,
    stage: Stage,
    objects: &[&SavedObject],
) -> anyhow::Result<()> {
    for object in objects {
        delete_planned(cluster, plan, stage, object).await?;
    }
    for object in objects {
        wait_until_deleted(cluster, dialog, object).await?;
    }
    Ok(())
}

/// The object as it is now, and not a later one of its name.
pub(super) async fn present(
    cluster: &Cluster,
    object: &SavedObject,
) -> anyhow::Result<Option<Value>> {
    let found = cluster.get_json(&object.target).await?;
    Ok(found.filter(|found| found["metadata"]["uid"] == uid(object)))
}

async fn delete_planned(
    cluster: &Cluster,
    plan: &RemovalPlan,
    stage: Stage,
    object: &SavedObject,
) -> anyhow::Result<()> {
    let Some(present) = present(cluster, object)
        .await?
        .filter(|found| !found.is_deleting())
    else {
        return Ok(());
    };
    anyhow::ensure!(
        is_as_planned(cluster, plan, object, &present).await?,
        "{} stays, because it has changed meanwhile",
        object.title()
    );

    let mut options = DeleteOptions::uid(uid(object));
    if stage == Stage::Workloads {
        options = options.propagation(Propagation::Foreground);
    }
    optional(cluster.client.delete_raw(&object.target, &options).await)
        .with_context(|| format!("cannot delete {}", object.title()))?;
    Ok(())
}

/// Whether the deletion of an object still does to the data what the owner has agreed to.
async fn is_as_planned(
    cluster: &Cluster,
    plan: &RemovalPlan,
    object: &SavedObject,
    present: &Value,
) -> anyhow::Result<bool> {
    Ok(match present.text("kind") {
        "PersistentVolumeClaim" => {
            let volume = cluster
                .get_named("PersistentVolume", present.text("spec.volumeName"))
                .await?;
            let class = volume
                .as_ref()
                .map_or("", |volume| volume.text("spec.storageClassName"));
            let class = cluster.get_named("StorageClass", class).await?;
            let disposal = Disposal::of(&plan.app.app, present, volume.as_ref(), class.as_ref());
            plan.claims.get(object.name()) == Some(&disposal)
        }
        "PersistentVolume" => present.text("spec.persistentVolumeReclaimPolicy") == "Retain",
        "Namespace" => {
            let mut content = cluster.workloads(object.name()).await?;
            let all = ListParams::default();
            content.extend(
                cluster
                    .list_json("PersistentVolumeClaim", object.name(), &all)
                    .await?,
            );
            content.iter().all(|object| object.is_deleting())
        }
        _ => true,
    })
}

async fn wait_until_deleted(
    cluster: &Cluster,
    dialog: &Dialog,
    object: &SavedObject,
) -> anyhow::Result<()> {
    let grace = ["spec.template.spec", "spec"]
        .map(|spec| object.saved.at(spec).int("terminationGracePeriodSeconds"));
    let timeout = DELETION_TIMEOUT + Duration::from_secs(grace[0].max(grace[1]).unsigned_abs());
    let began = Instant::now();
    let mut changes = Waiter::new(&cluster.client, object.target.clone());
    while present(cluster, object).await?.is_some() {
        anyhow::ensure!(
            began.elapsed() < timeout,
            "{} is still being deleted; see `{}`",
            object.title(),
            command!("sampan why")
        );
        dialog.phase(&format!("removing {}", object.title()));
        changes.wait().await;
    }
    Ok(())
}

/// An operator's Pods end after their owner, and a tool may have installed the app again.
pub(super) async fn wait_until_unused(
    cluster: &Cluster,
    dialog: &Dialog,
    claims: &[&SavedObject],
) -> anyhow::Result<()> {
    let began = Instant::now();
    for claim in claims {
        let namespace = claim.saved.namespace();
        let mut changes = Waiter::new(&cluster.client, target("Pod", namespace, None)?);
        loop {
            let all = cluster.workloads(namespace).await?;
            let Some(user) = all
                .iter()
                .find(|user| workload::uses_claim(user, claim.name()))
            else {
                break;
            };
            let user = format!("{} {}", user.text("kind"), user.name());
            anyhow::ensure!(
                began.elapsed() < DELETION_TIMEOUT,
                "the volumes stay, because {user} uses {}",
                claim.name()
            );
            dialog.phase(&format!("waiting for the end of {user}"));
            changes.wait().await;
        }
    }
    Ok(())
}

/// Waits until the nodes have moved the volumes, and names any that is not in the trash.
pub(super) async fn check_trash(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    plan: &RemovalPlan,
) -> anyhow::Result<()> {
    let mut claims = Vec::from_iter(
        plan.claims
            .keys()
            .map(|name| ObjectKey::new(&plan.app.app.namespace, name)),
    );
    claims.retain(|claim| goes_to_trash(plan, claim));
    if claims.is_empty() {
        return Ok(());
    }
    let trashed = trash(cluster, tasks, dialog, &claims).await?.into_iter();
    let trashed = BTreeSet::from_iter(trashed.map(|entry| entry.claim));
    for claim in claims
        .iter()
        .map(claim_name)
        .filter(|claim| !trashed.contains(claim))
    {
        dialog.note(&format!(
            "warning: {claim} is not in the trash yet, or its disk was too full; see `{}`",
            command!("sampan volume trash"),
            claim = Title::of_key(&claim)
        ));
    }
    Ok(())
}
