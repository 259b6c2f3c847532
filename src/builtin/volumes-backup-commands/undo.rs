//! `sampan undo` and `sampan compose undo`: a restore from the copies before an update, which also sets the images that they record.
//!
//! The volumes are held from before their data changes until no Pod of the undone version is left, so neither version ever starts
//! on the other's data.

mod backup;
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
use std::sync::atomic::Ordering;

use crate::hold::Hold;
use crate::{Operator, RestoredVolume};
use decision::Decision;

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

impl Operator {
    /// Observes, plans and asks. `None` if the last update is undone already.
    pub async fn confirm_undo(
        &self,
        request: &UndoRequest,
    ) -> anyhow::Result<Option<ConfirmedUndo>> {
        let claims = self.claims_of_subject(request).await?;
        let claims = Vec::from_iter(claims.iter().map(|claim| ObjectKey::of(&claim.metadata)));
        let mut hold = self.find_hold(&claims).await?;
        if let Some(plan) = hold.committed_undo()? {
            return self.resume_undo(request, plan, hold).await.map(Some);
        }

        let facts = self.observe_undo(request).await?;
        let decided = decision::decide(request, &facts);
        let Ok(Decision::Undo { plan, warnings }) = decided else {
            // No later run would end the hold of an interrupted one.
            if hold.exists() && self.ask(END_HOLD.to_owned()).await.is_ok() {
                self.take_over(&mut hold).await?;
                self.abandon_hold().await;
            }
            if let Decision::UndoneAlready { notes, unsaved } =
                decided.context("nothing was changed")?
            {
                notes.iter().for_each(|note| self.console.note(note));
                self.back_up_if_undone(unsaved).await?;
            }
            return Ok(None);
        };

        warnings
            .iter()
            .for_each(|warning| self.console.note(warning));
        self.ask(question::render(request, &plan, &facts)).await?;
        self.ensure_images(request, &plan).await?;
        self.take_over(&mut hold).await?;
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
        &self,
        request: &UndoRequest,
        plan: UndoPlan,
        mut hold: Hold,
    ) -> anyhow::Result<ConfirmedUndo> {
        self.console
            .note("an interrupted undo has begun to exchange the data, so it is finished first");
        self.take_over(&mut hold).await?;

        let mut summary = format!("The interrupted undo is finished. {}", plan.summary());
        for claim in plan.updates.keys() {
            let volume = self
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

    /// Brings back the data and the images, and lets the Pods start. The caller then takes [new backups](Self::back_up_undone).
    pub async fn undo(
        &self,
        request: &UndoRequest,
        confirmed: ConfirmedUndo,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        self.has_undone.store(true, Ordering::Relaxed);
        let ConfirmedUndo { plan, mut hold, .. } = confirmed;
        if hold.is_undone() {
            let volumes = self.release(&mut hold).await?;
            let restored = |volume: &Volume| RestoredVolume {
                claim: volume.claim_name(),
                ..RestoredVolume::default()
            };
            return Ok(volumes.iter().map(restored).collect());
        }
        if plan.updates.is_empty() {
            self.abandon_hold().await;
            self.revert_workloads(&request.namespace, &plan).await?;
            return Ok(Vec::new());
        }

        let mut sources = Vec::new();
        for (claim, update) in &plan.updates {
            let volume = self
                .volume_of(&ObjectKey::new(&request.namespace, claim))
                .await?;
            sources.push((volume, Source::BeforeUpdate(update.id.clone())));
        }
        // An interrupted undo fetches again: a node that booted without a server may not have known of the hold.
        let dead = self.dead_nodes(&sources).await?;
        let prepared = self
            .stop_and_prepare(
                &mut hold,
                &sources,
                &request.command_to_continue(&plan).render(&Style::PLAIN),
                &dead,
            )
            .await?;
        if hold.committed_undo()?.is_none() {
            self.copy_for_redo(&plan, &sources).await?;
        }
        hold.set_undo(&plan)?;
        let restored = self.exchange(&mut hold, prepared).await?;
        for (claim, volume) in plan.updates.keys().zip(&restored) {
            if let Some(path) = &volume.replaced {
                self.console.note(&format!(
                    "the replaced data of {claim} is kept in {path}",
                    claim = Title::own(claim)
                ));
            }
        }
        self.revert_workloads(&request.namespace, &plan).await?;
        hold.set_undone();

        // A Job gets no new Pod that could be awaited.
        let gets_pod = |name: &String| !name.starts_with("CronJob/");
        match &request.subject {
            UndoSubject::Workload(name) if gets_pod(name) => self.start_pods(hold).await?,
            UndoSubject::App(_, workloads) if workloads.iter().any(gets_pod) => {
                self.start_pods(hold).await?
            }
            _ => drop(self.release(&mut hold).await?),
        }
        Ok(restored)
    }

    async fn copy_for_redo(
        &self,
        plan: &UndoPlan,
        sources: &[(Volume, Source)],
    ) -> anyhow::Result<()> {
        let volumes = Vec::from_iter(sources.iter().map(|(volume, _)| volume.clone()));
        let after = plan
            .images
            .iter()
            .map(|(key, revert)| (key.clone(), revert.to.clone()));
        for failure in self
            .snapshot_update(&volumes, &Update::pending_undo(after.collect()))
            .await?
        {
            self.ask(format!("The present data is set aside, but --redo cannot return to it, because {failure}. Continue?")).await?;
        }
        Ok(())
    }
}
