//! `sampan volume trash`.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_client::{Client, ObjectKey, Waiter};
use sampan_message::{Title, Untrusted, command};
use sampan_volumes::claim_name;
use sampan_volumes::local_storage::trash::TrashedVolume;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::source::{Copies, Source};
use sampan_volumes_backup_core::task::{Outcome, request};

use crate::parts::replicated::purge_replicated;
use crate::verbs::unclaimed::delete_released;
use crate::{Cluster, Dialog, Tasks};

const RECLAIM_TIMEOUT: Duration = Duration::from_secs(30);

/// The deleted volumes of these claims, or else all; oldest first.
pub async fn trash(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    claims: &[ObjectKey],
) -> anyhow::Result<Vec<TrashedVolume>> {
    Ok(copies_in_trash(cluster, tasks, dialog, claims).await?.trash)
}

/// Like [`trash`], with the nodes that may have more.
pub(crate) async fn copies_in_trash(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    claims: &[ObjectKey],
) -> anyhow::Result<Copies> {
    wait_for_reclaim(cluster, dialog, claims).await?;
    let mut silent_nodes = Vec::new();
    let mut all = cluster.replicated_trash().await?;
    all.retain(|entry| {
        claims.is_empty() || claims.iter().any(|claim| claim_name(claim) == entry.claim)
    });
    for node in cluster.node_names().await? {
        let action = request::ListTrash {
            claims: claims.iter().map(claim_name).collect(),
        };
        let outcome = tasks
            .outcome_of(&node, action)
            .await
            .unwrap_or_else(|error| Outcome::failed(format!("{error:#}")));
        if let Some(error) = outcome.error {
            let error = Untrusted::from_node(&error);
            dialog.note(&format!("warning: the trash may hold more: {error}"));
            silent_nodes.push(node.clone());
        }
        // A node speaks only for itself.
        all.extend(outcome.reply.trash.into_iter().map(|entry| TrashedVolume {
            node: node.clone(),
            ..entry
        }));
    }
    all.sort_by_key(|entry| entry.deleted);
    Ok(Copies {
        trash: all,
        silent_nodes,
        ..Copies::default()
    })
}

pub async fn empty_trash(
    client: &Client,
    tasks: &Tasks,
    dialog: &Dialog,
    entries: &[TrashedVolume],
) -> anyhow::Result<()> {
    dialog
        .ask("This deletes the data of these volumes for good. Continue?".to_owned())
        .await?;
    for entry in entries {
        delete_trashed(client, tasks, entry).await?;
    }
    Ok(())
}

pub(crate) async fn delete_trashed(
    client: &Client,
    tasks: &Tasks,
    entry: &TrashedVolume,
) -> anyhow::Result<()> {
    if entry.persistent_volume.is_some() {
        return purge_replicated(client, &entry.volume).await;
    }
    tasks
        .run(
            &entry.node,
            request::DeleteTrashed {
                trashed: entry.volume.clone(),
            },
        )
        .await?;
    Ok(())
}

/// The volume of a claim that was just deleted is still on its way to the trash.
async fn wait_for_reclaim(
    cluster: &Cluster,
    dialog: &Dialog,
    claims: &[ObjectKey],
) -> anyhow::Result<()> {
    let began = Instant::now();
    for volume in Volume::list(&cluster.client).await? {
        let is_bound = |uid: Option<String>| uid == volume.claim_reference().uid;
        if !claims.contains(&volume.claim)
            || cluster
                .claim(&volume.claim)
                .await?
                .is_some_and(|claim| is_bound(claim.metadata.uid))
        {
            continue;
        }
        let policy = volume
            .object
            .spec
            .as_ref()
            .and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
        let mut waiter = Waiter::of::<PersistentVolume>(&cluster.client, None, Some(&volume.name));
        while Volume::get(&cluster.client, &volume.name).await?.is_some() {
            if policy != Some("Delete")
                || began.elapsed() > RECLAIM_TIMEOUT
                || cluster.ready_node(&volume.node).await.is_err()
            {
                dialog.note(&format!(
                    "note: the released volume {} of {} still has its data in {}:{}; to use it, create the claim again and run `{}` on it",
                    volume.name,
                    Title::of_key(&volume.claim_name()),
                    volume.node,
                    volume.path.display(),
                    command!("sampan why")
                ));
                break;
            }
            waiter.wait().await;
        }
    }
    Ok(())
}

/// Removes the record of a volume that has left the trash, or the PersistentVolume that an unclaimed directory had.
pub(crate) async fn forget_source(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    source: &Source,
) {
    let Source::Trash(entry) = source else { return };
    let forgotten = match entry.unclaimed_path {
        Some(_) => delete_released(cluster, entry).await,
        None if source.replicated().is_some() => Ok(()),
        None => delete_trashed(&cluster.client, tasks, entry).await,
    };
    if let Err(error) = forgotten {
        dialog.note(&format!(
            "warning: {} is restored, but its old record remains: {error:#}",
            entry.volume
        ));
    }
}
