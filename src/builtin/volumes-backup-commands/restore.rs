//! `sampan volume restore`.

use anyhow::Context as _;
use sampan_client::ObjectKey;
use sampan_message::Title;
use sampan_volumes::claim_name;
use sampan_volumes::local_storage::claim::ClaimTemplate;
use sampan_volumes::local_storage::inventory;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::restore;
use sampan_volumes_backup_core::plan::source::{Copies, Source};
use sampan_volumes_backup_core::task::Extent;
use sampan_volumes_backup_repository::config::Config;
use sampan_volumes_backup_repository::restic::Restic;
use sampan_volumes_backup_repository::{blocking, receipt};

use crate::backup::snapshot_restored;
use crate::choice::{confirm_choice, describe_rivals};
use crate::create::create_from;
use crate::replace::replace;
use crate::trash::{delete_trashed, trash};
use crate::unclaimed::{confirm_over_orphan, delete_released, name_unclaimed};
use crate::{Admin, AppContents, Cluster, Dialog, RestoredVolume, Selection, Tasks};

/// Replaces the data of claims of one namespace, whose Pods stop once, and creates those again that were deleted. Also
/// returns why some claims were left out.
pub async fn restore(
    admin: &Admin,
    claims: &[ObjectKey],
    selection: &Selection,
    node: Option<&str>,
    app: Option<&AppContents>,
) -> anyhow::Result<(Vec<RestoredVolume>, Vec<String>)> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;
    let copies = copies(cluster, tasks, dialog, claims, selection).await?;
    let mut hold = holds.resume(claims).await?;
    let (mut observed, mut errors) = (Vec::new(), Vec::new());
    for claim in claims {
        name_alternatives(dialog, &copies, claim, selection);
        if cluster.lacks_volume(claim).await? {
            observed.push((claim.clone(), None));
            continue;
        }
        match cluster.volume_of(claim).await {
            Ok(volume) => {
                let volume = beside_named_copy(volume, &copies, selection);
                observed.push((claim.clone(), Some(volume)));
            }
            Err(error) => errors.push(format!("{error:#}")),
        }
    }
    let plan = restore::plan(observed, &copies, selection, node)?;
    for (claim, error) in plan.skipped {
        dialog.note(&format!(
            "warning: claim {} is left as it is",
            Title::of_key(&claim_name(&claim))
        ));
        errors.push(error.to_string());
    }

    if selection.is_newest() && !selection.needs_snapshot() {
        let created = plan.create.iter().map(|(claim, source, _)| (claim, source));
        let replaced = plan
            .replace
            .iter()
            .map(|(volume, source)| (&volume.claim, source));
        for (claim, source) in Vec::from_iter(created.chain(replaced)) {
            confirm_choice(dialog, &copies, claim, source, app).await?;
        }
    } else {
        for (claim, source, _) in &plan.create {
            confirm_over_orphan(cluster, dialog, claim, source, app).await?;
        }
    }
    if app.is_some() && !plan.create.is_empty() {
        let lines = String::from_iter(
            plan.create
                .iter()
                .map(|(_, source, _)| format!("\n  {}", dialog.describe(source, app))),
        );
        dialog
            .ask(format!(
                "This creates the missing volumes again, from:{lines}\nContinue?"
            ))
            .await?;
    }

    let mut placed = Vec::new();
    for (claim, source, node) in plan.create {
        match create_from(admin, &copies, source, &claim, node.as_deref(), app).await {
            Ok(one) => placed.push(one),
            Err(error) => errors.push(format!("{error:#}")),
        }
    }
    if !plan.replace.is_empty() {
        placed.extend(replace(admin, hold, &plan.replace, selection, app).await?);
    } else if hold.exists() && errors.is_empty() {
        holds.start_pods(&mut hold).await?;
    }

    // What may still lack files must not become the last good snapshot before the owner has seen it.
    if selection.extent == Extent::default() {
        snapshot_restored(cluster, tasks, dialog, &placed).await;
    }
    // The progress lines have buried these notes by now, and the newest copy may have been an empty one.
    if !placed.is_empty() {
        for claim in claims {
            name_alternatives(dialog, &copies, claim, selection);
        }
    }
    Ok((placed, errors))
}

/// Restores a copy of `source`, which need not exist any more, into a new claim.
pub async fn restore_to(
    admin: &Admin,
    source: &ObjectKey,
    new: &ObjectKey,
    selection: &Selection,
    node: Option<&str>,
) -> anyhow::Result<RestoredVolume> {
    let Admin {
        cluster,
        tasks,
        dialog,
        ..
    } = admin;
    anyhow::ensure!(
        cluster.is_free(new).await?,
        "claim {} exists; choose another name",
        Title::of_key(&claim_name(new))
    );
    let mut copies = copies(
        cluster,
        tasks,
        dialog,
        std::slice::from_ref(source),
        selection,
    )
    .await?;
    // The trash has only the original, which goes to another claim only on request.
    copies.unclaimed.clear();
    if selection.trashed.is_none() {
        for entry in copies.trash.drain(..) {
            dialog.note(&format!(
                "note: --from-trash {} would move the data in the trash to the new claim",
                entry.volume
            ));
        }
    }
    name_alternatives(dialog, &copies, source, selection);
    let chosen = copies.choose(source, selection)?;
    if selection.is_newest() {
        for line in describe_rivals(dialog, &copies, source, &chosen, None) {
            dialog.note(&format!("note: another copy may be newer: {line}"));
        }
    }
    create_from(admin, &copies, chosen, new, node, None).await
}

pub(super) async fn copies(
    cluster: &Cluster,
    tasks: &Tasks,
    dialog: &Dialog,
    claims: &[ObjectKey],
    selection: &Selection,
) -> anyhow::Result<Copies> {
    let mut copies = Copies::default();
    if !selection.needs_snapshot() {
        copies.trash = trash(cluster, tasks, dialog, claims).await?;
        copies.unclaimed = cluster.unclaimed().await?;
        let named = copies
            .unclaimed
            .iter()
            .find(|found| selection.trashed.as_ref() == Some(&found.id));
        copies.trash.extend(named.map(inventory::as_source));
    }
    name_unclaimed(dialog, &copies, claims, selection);

    let is_set_up = Config::load(&cluster.client).await?.policy().is_some();
    let is_on_disk = |claim| copies.choose(claim, selection).is_ok();
    let has_directory = !copies.trash.is_empty() || claims.iter().any(is_on_disk);
    if selection.trashed.is_some() || (has_directory && !is_set_up) {
        return Ok(copies);
    }

    let list = match selection.id {
        Some(_) => Restic::list_with_updates,
        None => Restic::list,
    };
    match (
        cluster.with_snapshots(copies.clone(), list).await,
        copies.trash.last(),
    ) {
        (Err(error), Some(entry)) => {
            // An existing claim may have snapshots that are newer than anything in the trash.
            for claim in claims {
                anyhow::ensure!(
                    cluster.is_free(claim).await?,
                    "{error:#}; --from-trash {} needs no repository",
                    entry.volume
                );
            }
            dialog.note(&format!("warning: only the trash is searched: {error:#}"));
        }
        (listed, _) => return Ok(listed?),
    }
    Ok(copies)
}

fn name_alternatives(dialog: &Dialog, copies: &Copies, claim: &ObjectKey, selection: &Selection) {
    let chosen = copies.choose(claim, selection).ok();
    if chosen.is_some() && (selection.id.is_some() || selection.trashed.is_some()) {
        return;
    }
    for line in copies.alternatives(claim, chosen.as_ref()) {
        dialog.note(&format!("note: {line}"));
    }
}

/// Removes the record of a volume that has left the trash, or the PersistentVolume that an unclaimed directory had.
pub(super) async fn forget_source(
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

/// A copy under another name gets no labels, or the original's release would take it for its own.
pub(super) async fn template(
    cluster: &Cluster,
    dialog: &Dialog,
    copies: &Copies,
    source: &Source,
    key: &ObjectKey,
) -> ClaimTemplate {
    let snapshot = match source {
        Source::Snapshot(snapshot, _) if snapshot.host == claim_name(key) => Some(snapshot),
        Source::Trash(entry) if entry.claim == claim_name(key) => match &entry.template {
            Some(template) => return template.clone(),
            None => copies
                .snapshots
                .iter()
                .rfind(|one| one.volume == entry.volume && one.is_complete()),
        },
        _ => return ClaimTemplate::default(),
    };
    let read = async {
        let snapshot = snapshot.context("the trash does not record them")?.clone();
        let restic = cluster.restic().await?;
        blocking(move || receipt::claim_of(&restic, &snapshot)).await
    };
    read.await.unwrap_or_else(|error| {
        dialog.note(&format!(
            "warning: the claim comes back without its labels and annotations: {error:#}"
        ));
        ClaimTemplate::default()
    })
}

/// A directory leaves its node only through the repository, so the volume goes to the node of the copy that the owner has named.
fn beside_named_copy(volume: Volume, copies: &Copies, selection: &Selection) -> Volume {
    let is_local = !volume.is_static && volume.replicated().is_none();
    let named = copies.trash.iter().find(|entry| {
        selection.trashed.as_ref() == Some(&entry.volume)
            && entry.claim == volume.claim_name()
            && entry.persistent_volume.is_none()
    });
    match named {
        Some(entry) if is_local => Volume {
            node: entry.node.clone(),
            ..volume
        },
        _ => volume,
    }
}
