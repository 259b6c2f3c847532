//! Gathers the facts of an undo. It changes nothing.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use sampan_api::json::Json as _;
use sampan_client::{ListParams, ObjectKey};
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::update::has_opted_out;
use sampan_volumes_backup_core::update::saved::ProjectHistory;
use sampan_volumes_backup_core::update::undo::{ClaimRecord, UndoSubject, UpdateChoice};
use sampan_volumes_backup_core::workloads;
use sampan_volumes_backup_repository::blocking;

use super::decision::{self, UndoFacts};
use super::request::UndoRequest;
use super::sharing::Sharing;
use crate::parts::users::users_of;
use crate::{Cluster, Dialog, Tasks};

/// The claims of the request's subject.
pub(super) async fn claims_of_subject(
    cluster: &Cluster,
    request: &UndoRequest,
) -> anyhow::Result<Vec<PersistentVolumeClaim>> {
    let objects = workloads::list_with_revisions(&cluster.client, &request.namespace).await?;
    let claims = cluster
        .client
        .list(Some(&request.namespace), &ListParams::default())
        .await?;
    Ok(decision::claims_of_subject(request, claims, &objects)?)
}

pub(super) async fn observe_undo(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    request: &UndoRequest,
) -> anyhow::Result<UndoFacts> {
    let claims = claims_of_subject(cluster, request).await?;
    let objects = cluster.workloads(&request.namespace).await?;
    let mut volumes = Vec::from_iter(
        cluster
            .volumes()
            .await?
            .into_iter()
            .map(|(volume, _)| volume),
    );
    let excluded = request.excluded_claims(&claims, &volumes, &objects)?;

    let key_of = |claim: &PersistentVolumeClaim| ObjectKey::of(&claim.metadata);
    let stays = |claim: &PersistentVolumeClaim| {
        has_opted_out(claim) || excluded.contains(&key_of(claim).name)
    };
    volumes.retain(|volume| {
        claims
            .iter()
            .any(|claim| key_of(claim) == volume.claim && !stays(claim))
    });
    let sharing = Sharing::new(
        request,
        &objects,
        users_of(cluster, tasks, dialog, &volumes).await?,
    )?;

    let mut records = Vec::new();
    for claim in &claims {
        let key = key_of(claim);
        let mut known = ClaimRecord {
            has_opted_out: stays(claim),
            is_shared: sharing.is_shared(&key.name),
            ..ClaimRecord::default()
        };
        if let Some(volume) = volumes.iter().find(|volume| volume.claim == key) {
            known.record = tasks.image_record(volume).await?;
        }
        records.push(ClaimRecord {
            claim: key.name,
            ..known
        });
    }

    let mut apps = cluster.apps(&request.namespace).await?.into_iter();
    let created_at = |claim: &PersistentVolumeClaim| {
        let time = claim.metadata.creation_timestamp.as_ref()?;
        Some((key_of(claim).name, time.0.as_second()))
    };
    let mut history = ProjectHistory::default();
    if request.subject == UndoSubject::Project {
        history = ProjectHistory::load(&cluster.client, &request.namespace).await?;
    }
    let mut facts = UndoFacts {
        claims_created: claims.iter().filter_map(created_at).collect(),
        existing: existing_objects(cluster, &request.namespace).await?,
        history,
        with_revisions: workloads::list_with_revisions(&cluster.client, &request.namespace).await?,
        app: apps.find(|app| app.is_subject(&request.subject)),
        dead_nodes: cluster.nodes_not_ready().await?,
        objects,
        volumes,
        records,
        excluded,
        sharing,
    };
    facts.adopt_later_updates();
    if let Err(error) = add_released_uploads(cluster, dialog, request, &mut facts).await {
        dialog.note(&format!(
            "warning: the repository was not searched for updates: {error:#}"
        ));
    }
    Ok(facts)
}

/// The `KIND/NAME` of all that a Pod can mount, or read variables from.
async fn existing_objects(cluster: &Cluster, namespace: &str) -> anyhow::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for kind in ["PersistentVolumeClaim", "Secret", "ConfigMap"] {
        let params = ListParams::metadata_only();
        let all = workloads::list_kind(&cluster.client, kind, namespace, &params).await?;
        names.extend(all.iter().map(|object| format!("{kind}/{}", object.name())));
    }
    Ok(names)
}

/// Data that has come from a snapshot of version 0.6 has no record, but the repository has its copies.
async fn add_released_uploads(
    cluster: &Cluster,
    dialog: &Dialog,
    request: &UndoRequest,
    facts: &mut UndoFacts,
) -> anyhow::Result<()> {
    let is_unknown = |claim: &ClaimRecord| {
        let mut updates = claim.record.updates.iter();
        !claim.has_opted_out
            && !updates.any(|update| match &request.choice {
                UpdateChoice::Named(id) => update.id.starts_with(id),
                UpdateChoice::Last | UpdateChoice::Redo => true,
            })
    };
    if !facts.records.iter().any(is_unknown) {
        return Ok(());
    }

    dialog.phase("listing the snapshots");
    let restic = cluster.restic().await?;
    let lineage = restic.repository.cluster.clone();
    let snapshots = blocking(move || restic.list()).await?.before_updates;
    let live = facts.live_images();
    for volume in &facts.volumes {
        let own = snapshots.iter().filter(|snapshot| {
            snapshot.volume == volume.name
                && !snapshot.is_foreign(&lineage)
                && (!volume.is_static || volume.original_uid() == snapshot.static_uid)
        });
        let uploaded = own.filter_map(Snapshot::update_with_copy).collect();
        if let Some(known) = facts
            .records
            .iter_mut()
            .find(|known| known.claim == volume.claim.name)
        {
            known.record.add_uploaded(uploaded, &live);
        }
    }
    Ok(())
}
