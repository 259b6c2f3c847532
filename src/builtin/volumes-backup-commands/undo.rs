//! `sampan undo` and `sampan compose undo`: a restore from the copies before an update, which also sets the images that they record.
//!
//! The volumes are held from before their data changes until no Pod of the undone version is left, so neither version ever starts
//! on the other's data.

pub(crate) mod backup;
mod decision;
mod images;
#[cfg(test)]
mod model;
mod observe;
mod question;
mod request;
pub(super) mod sharing;
mod workloads;

use anyhow::Context as _;
use sampan_client::ObjectKey;
use sampan_message::{Command, Style, Title, command};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::source::Source;
use sampan_volumes_backup_core::update::record::Update;
use sampan_volumes_backup_core::update::undo::{UndoPlan, UndoSubject, UpdateChoice};

use crate::hold::Hold;
use crate::protect::snapshot_update;
use crate::replace::{dead_nodes, exchange, stop_and_prepare};
use crate::{Admin, Dialog, RestoredVolume, Tasks};
use backup::back_up_if_undone;
use decision::Decision;
use images::ensure_images;
use observe::{claims_of_subject, observe_undo};
use workloads::revert_workloads;

pub use request::UndoRequest;

const END_HOLD: &str = "Another command has stopped these Pods, and has replaced no data. It was interrupted, or still runs. End it?";

/// An undo that the owner has agreed to, now or before an interruption.
pub struct ConfirmedUndo {
    pub plan: UndoPlan,
    /// An earlier run was interrupted.
    pub is_resumed: bool,
    /// The plan is that of an interrupted command, which asked for something else. The present request comes after it.
    pub precedes_request: bool,
    /// What to print once it is done.
    pub summary: String,
    hold: Hold,
}

/// The command that undoes the last update of a whole app.
pub(crate) fn undo_command(app: &sampan_types::app::App) -> Command {
    command!("sampan app undo").about(&app.namespace, &app.name)
}

/// Observes, plans and asks. `None` if the last update is undone already.
pub async fn confirm_undo(
    admin: &Admin,
    request: &UndoRequest,
) -> anyhow::Result<Option<ConfirmedUndo>> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;
    let claims = claims_of_subject(cluster, request).await?;
    let claims = Vec::from_iter(claims.iter().map(|claim| ObjectKey::of(&claim.metadata)));
    let mut hold = holds.find_hold(&claims).await?;
    if let Some(plan) = hold.committed_undo()? {
        return resume_undo(admin, request, plan, hold).await.map(Some);
    }

    let facts = observe_undo(cluster, tasks, dialog, request).await?;
    let decided = decision::decide(request, &facts);
    let Ok(Decision::Undo { plan, warnings }) = decided else {
        // No later run would end the hold of an interrupted one.
        if hold.exists() && dialog.ask(END_HOLD.to_owned()).await.is_ok() {
            holds.take_over(&mut hold).await?;
            holds.abandon().await;
        }
        if let Decision::UndoneAlready { notes, unsaved } =
            decided.context("nothing was changed")?
        {
            notes.iter().for_each(|note| dialog.note(note));
            back_up_if_undone(cluster, tasks, dialog, unsaved).await?;
        }
        return Ok(None);
    };

    warnings.iter().for_each(|warning| dialog.note(warning));
    dialog.ask(question::render(request, &plan, &facts)).await?;
    ensure_images(cluster, dialog, request, &plan).await?;
    holds.take_over(&mut hold).await?;
    Ok(Some(ConfirmedUndo {
        summary: plan.summary(),
        is_resumed: hold.exists(),
        precedes_request: false,
        plan,
        hold,
    }))
}

/// Some data may be exchanged already, so that undo has to end before anything else can begin.
async fn resume_undo(
    admin: &Admin,
    request: &UndoRequest,
    plan: UndoPlan,
    mut hold: Hold,
) -> anyhow::Result<ConfirmedUndo> {
    let Admin {
        cluster,
        holds,
        dialog,
        ..
    } = admin;
    dialog.note("an interrupted undo has begun to exchange the data, so it is finished first");
    holds.take_over(&mut hold).await?;

    let mut summary = format!("The interrupted undo is finished. {}", plan.summary());
    for claim in plan.updates.keys() {
        let volume = cluster
            .volume_of(&ObjectKey::new(&request.namespace, claim))
            .await?;
        if request
            .excluded
            .iter()
            .any(|name| sharing::is_named(&volume, name))
        {
            summary += &format!(
                " That includes claim {claim}, for which --exclude came too late.",
                claim = Title::own(claim)
            );
        }
    }
    Ok(ConfirmedUndo {
        is_resumed: true,
        // The present request may be of more volumes. Planning it again names those.
        precedes_request: !plan.serves(&request.choice)
            || (request.choice == UpdateChoice::Last && !plan.left_out.is_empty()),
        summary,
        plan,
        hold,
    })
}

/// Brings back the data and the images, and lets the Pods start. The caller then takes [new backups](back_up_undone).
pub async fn undo(
    admin: &Admin,
    request: &UndoRequest,
    confirmed: ConfirmedUndo,
) -> anyhow::Result<Vec<RestoredVolume>> {
    let Admin {
        cluster,
        tasks,
        holds,
        dialog,
    } = admin;

    let ConfirmedUndo { plan, mut hold, .. } = confirmed;
    if hold.is_undone() {
        let volumes = holds.release(&mut hold).await?;
        let restored = |volume: &Volume| RestoredVolume {
            claim: volume.claim_name(),
            ..RestoredVolume::default()
        };
        return Ok(volumes.iter().map(restored).collect());
    }
    if plan.updates.is_empty() {
        holds.abandon().await;
        revert_workloads(cluster, dialog, &request.namespace, &plan).await?;
        return Ok(Vec::new());
    }

    let mut sources = Vec::new();
    for (claim, update) in &plan.updates {
        let volume = cluster
            .volume_of(&ObjectKey::new(&request.namespace, claim))
            .await?;
        sources.push((volume, Source::BeforeUpdate(update.id.clone())));
    }
    // An interrupted undo fetches again: a node that booted without a server may not have known of the hold.
    let dead = dead_nodes(tasks, &sources).await?;
    let prepared = stop_and_prepare(
        admin,
        &mut hold,
        &sources,
        &request.command_to_continue(&plan).render(&Style::PLAIN),
        &dead,
        None,
    )
    .await?;
    if hold.committed_undo()?.is_none() {
        copy_for_redo(tasks, dialog, &plan, &sources).await?;
    }
    hold.set_undo(&plan)?;
    let restored = exchange(admin, &mut hold, prepared, None).await?;
    for (claim, volume) in plan.updates.keys().zip(&restored) {
        if let Some(path) = &volume.replaced {
            dialog.note(&format!(
                "the replaced data of {claim} is kept in {path}",
                claim = Title::own(claim)
            ));
        }
    }
    revert_workloads(cluster, dialog, &request.namespace, &plan).await?;
    hold.set_undone();

    // A Job gets no new Pod that could be awaited.
    let gets_pod = |name: &String| !name.starts_with("CronJob/");
    match &request.subject {
        UndoSubject::Workload(name) if gets_pod(name) => holds.start_pods(&mut hold).await?,
        UndoSubject::App(_, workloads) if workloads.iter().any(gets_pod) => {
            holds.start_pods(&mut hold).await?
        }
        _ => drop(holds.release(&mut hold).await?),
    }
    Ok(restored)
}

async fn copy_for_redo(
    tasks: &Tasks,
    dialog: &Dialog,
    plan: &UndoPlan,
    sources: &[(Volume, Source)],
) -> anyhow::Result<()> {
    let volumes = Vec::from_iter(sources.iter().map(|(volume, _)| volume.clone()));
    let after = plan
        .images
        .iter()
        .map(|(key, revert)| (key.clone(), revert.to.clone()));
    for failure in snapshot_update(tasks, &volumes, &Update::pending_undo(after.collect())).await? {
        dialog.ask(format!("The present data is set aside, but --redo cannot return to it, because {failure}. Continue?")).await?;
    }
    Ok(())
}
