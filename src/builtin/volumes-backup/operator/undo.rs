//! `sampan undo` and `sampan compose undo`.
//!
//! The volumes are held from before their data changes until no Pod of the new version is left, so neither version ever starts on
//! the other's data.

mod backup;
mod images;
#[cfg(test)]
mod model;
mod question;
pub(super) mod sharing;
mod workloads;

use std::collections::BTreeSet;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::jiff::Timestamp;
use sampan_api::json::Json as _;
use sampan_client::{ListParams, ObjectKey};
use sampan_types::app::{App, workload_of};
use sampan_types::backup::Consistency;
use serde_json::Value;

use super::hold::Hold;
use super::{Operator, RestoredVolume, destination};
use crate::Volume;
use crate::repository::blocking;
use crate::task::Action;
use crate::update::history::{Update, UpdateKind};
use crate::update::undo::{self, ClaimHistory, UndoError, UndoPlan, UndoSubject, UpdateChoice};
use crate::update::{has_opted_out, workload};

/// The arguments of an undo.
pub struct UndoRequest {
    pub namespace: String,
    pub subject: UndoSubject,
    pub choice: UpdateChoice,
    /// The claims or absolute directories that go back although other apps can write to them.
    pub included: Vec<String>,
    /// The claims or absolute directories that stay as they are.
    pub excluded: Vec<String>,
    /// The owner has to decide on each volume whose snapshot is missing or live.
    pub is_strict: bool,
    /// The command line without the choice.
    pub command: String,
}

impl UndoRequest {
    fn includes(&self, volume: &Volume) -> bool {
        self.included
            .iter()
            .any(|name| sharing::is_named(volume, name))
    }

    fn excluded_claims(
        &self,
        claims: &[PersistentVolumeClaim],
        volumes: &[Volume],
        objects: &[Value],
    ) -> anyhow::Result<BTreeSet<String>> {
        let keys = Vec::from_iter(claims.iter().map(|claim| ObjectKey::of(&claim.metadata)));
        let find = |name: &String| {
            let is_meant = |key: &&ObjectKey| {
                key.name == *name
                    || volumes
                        .iter()
                        .any(|volume| volume.claim == **key && sharing::is_named(volume, name))
            };
            let found = keys.iter().find(is_meant).map(|key| key.name.clone());
            found.with_context(|| format!("nothing was changed: --exclude {name:?} names no workload or volume of this undo; see `sampan app list`"))
        };
        // A workload that keeps its image keeps its data.
        let is_left_out = |object: &&Value| match &self.subject {
            UndoSubject::App(app, named) => {
                workload::is_top(object)
                    && !workload::has_ended(object)
                    && App::of(object) == *app
                    && !named.contains(&workload_of(object))
            }
            _ => false,
        };
        let kept = keys.iter().filter(|key| {
            objects
                .iter()
                .filter(is_left_out)
                .any(|object| workload::writes_to_claim(object, &key.name))
        });
        self.excluded
            .iter()
            .map(find)
            .chain(kept.map(|key| Ok(key.name.clone())))
            .collect()
    }

    fn command_with_choice(&self) -> String {
        match &self.choice {
            UpdateChoice::Last => self.command.clone(),
            UpdateChoice::Redo => format!("{} --redo", self.command),
            UpdateChoice::Named(id) => format!("{} --before {id}", self.command),
        }
    }
}

/// An undo that the owner has agreed to.
pub struct ConfirmedUndo {
    pub plan: UndoPlan,
    /// An earlier run was interrupted.
    pub is_resumed: bool,
    hold: Hold,
}

impl Operator {
    /// Shows what the undo would do, and asks. `None` if the last update is undone already.
    pub async fn confirm_undo(
        &self,
        request: &UndoRequest,
    ) -> anyhow::Result<Option<ConfirmedUndo>> {
        let UndoRequest {
            namespace,
            subject,
            choice,
            command,
            ..
        } = request;
        let objects = self.workloads(namespace).await?;
        let claims = self.claims_of_subject(request, &objects).await?;
        let key_of = |claim: &PersistentVolumeClaim| {
            ObjectKey::new(namespace, claim.metadata.name.clone().unwrap_or_default())
        };
        let hold = self
            .resume_any(&Vec::from_iter(claims.iter().map(key_of)))
            .await?;
        let is_resumed = hold.exists();
        if let Some(plan) = hold.committed_undo()? {
            return Ok(Some(ConfirmedUndo {
                plan,
                is_resumed,
                hold,
            }));
        }

        let mut volumes =
            Vec::from_iter(self.volumes().await?.into_iter().map(|(volume, _)| volume));
        let excluded = request.excluded_claims(&claims, &volumes, &objects)?;
        let stays = |claim: &PersistentVolumeClaim| {
            has_opted_out(claim) || excluded.contains(&key_of(claim).name)
        };
        volumes.retain(|volume| {
            claims
                .iter()
                .any(|claim| key_of(claim) == volume.claim && !stays(claim))
        });
        let sharing = sharing::Sharing::new(request, &objects, self.users_of(&volumes).await?)?;
        let mut histories = Vec::new();
        for claim in &claims {
            let key = key_of(claim);
            let mut known = ClaimHistory {
                claim: key.name.clone(),
                has_opted_out: stays(claim),
                is_shared: sharing.is_shared(&key.name),
                ..ClaimHistory::default()
            };
            if let Some(volume) = volumes.iter().find(|volume| volume.claim == key) {
                known.history = self.image_history(volume).await?;
            }
            histories.push(known);
        }
        let live = workload::images(objects.iter().filter(|object| workload::is_top(object)));
        let is_unknown = |claim: &ClaimHistory| {
            let mut updates = claim.history.updates.iter();
            !claim.has_opted_out
                && !updates.any(|update| match choice {
                    UpdateChoice::Named(id) => update.id.starts_with(id),
                    _ => true,
                })
        };
        if histories.iter().any(is_unknown)
            && let Err(error) = self
                .recover_histories(&mut histories, &volumes, &live)
                .await
        {
            self.console.note(&format!(
                "warning: the repository was not searched for updates: {error:#}"
            ));
        }
        let Some(mut plan) =
            undo::plan(&histories, &live, subject, choice).context("nothing was changed")?
        else {
            self.abandon_hold().await;
            self.console.note(&format!(
                "the last update is undone already; `{command} --redo` returns to it"
            ));
            for line in question::choices(&histories, subject, None) {
                self.console.note(&line);
            }
            for volume in &volumes {
                if undone_at(volume, &histories).is_none()
                    && matches!(subject, UndoSubject::App(..))
                {
                    self.console.note(&format!("warning: that undo left claim {} as it was; --before takes the whole app back", volume.claim.name));
                }
                anyhow::ensure!(
                    undone_at(volume, &histories).is_some() || !request.includes(volume),
                    "that undo left claim {} out; to take it back now, add --before",
                    volume.claim.name
                );
            }

            // The undo may have been interrupted before its backups.
            volumes.retain(|volume| undone_at(volume, &histories) > volume.status().last_success);
            if !volumes.is_empty() {
                self.back_up_undone(&[]).await;
                let (_, errors) = self
                    .back_up(&Vec::from_iter(
                        volumes.into_iter().map(|volume| volume.claim),
                    ))
                    .await?;
                errors
                    .iter()
                    .for_each(|error| self.console.note(&format!("warning: {error}")));
            }
            return Ok(None);
        };
        for volume in volumes
            .iter()
            .filter(|volume| request.is_strict && !request.includes(volume))
        {
            if plan
                .updates
                .get(&volume.claim.name)
                .is_some_and(|update| update.is_live)
            {
                return Err(UndoError::LiveCopy(volume.claim.name.clone()))
                    .context("nothing was changed");
            }
        }
        let app = self
            .apps(namespace)
            .await?
            .into_iter()
            .find(|app| app.is_subject(subject));
        plan.left_out = excluded.clone();
        if let Some(app) = &app {
            if request.is_strict {
                plan.check_covers(&histories, &app.written)
                    .context("nothing was changed")?;
            }
            let is_outside =
                |name: &&String| claims.iter().all(|claim| key_of(claim).name != **name);
            plan.left_out
                .extend(app.written.iter().filter(is_outside).cloned());
        }
        workloads::prepare(&mut plan, subject, &objects)?;
        self.check_images(request, &plan).await?;

        self.ask(question::render(
            request,
            &plan,
            &histories,
            &objects,
            &sharing,
            app.as_ref(),
        ))
        .await?;
        self.ensure_images(request, &plan).await?;
        Ok(Some(ConfirmedUndo {
            plan,
            is_resumed,
            hold,
        }))
    }

    /// Completes the histories from the repository. A node that was replaced has none.
    async fn recover_histories(
        &self,
        histories: &mut [ClaimHistory],
        volumes: &[Volume],
        live: &workload::Images,
    ) -> anyhow::Result<()> {
        self.phase("listing the snapshots");
        let restic = self.restic().await?;
        let cluster = restic.repository.cluster.clone();
        let snapshots = blocking(move || restic.list()).await?.before_updates;

        for known in histories {
            let Some(volume) = volumes
                .iter()
                .find(|volume| volume.claim.name == known.claim)
            else {
                continue;
            };
            let own = snapshots.iter().filter(|snapshot| {
                snapshot.volume == volume.name
                    && !snapshot.is_foreign(&cluster)
                    && (!volume.is_static
                        || volume.object.metadata.uid.as_ref() == Some(&snapshot.static_uid))
            });
            let updates = own.filter_map(|snapshot| {
                Some(Update {
                    is_live: snapshot.consistency == Consistency::Live,
                    ..*snapshot.update.clone()?
                })
            });
            known.history.recover(updates.collect(), live);
        }
        Ok(())
    }

    async fn claims_of_subject(
        &self,
        request: &UndoRequest,
        objects: &[Value],
    ) -> anyhow::Result<Vec<PersistentVolumeClaim>> {
        let namespace = request.namespace.as_str();
        let mut claims: Vec<PersistentVolumeClaim> = self
            .client
            .list(Some(namespace), &ListParams::default())
            .await?;
        match &request.subject {
            UndoSubject::Project => {}
            UndoSubject::App(app, _) => {
                let own = || {
                    objects
                        .iter()
                        .filter(|object| workload::is_top(object) && App::of(object) == *app)
                };
                claims.retain(|claim| {
                    own().any(|object| {
                        workload::writes_to_claim(object, &ObjectKey::of(&claim.metadata).name)
                    })
                });
                anyhow::ensure!(
                    !claims.is_empty(),
                    "{app} writes to no volume, and so has no snapshot; `helm rollback` or `kubectl rollout undo` brings back its images"
                );
            }
            UndoSubject::Claim(name) => {
                claims.retain(|claim| claim.metadata.name.as_ref() == Some(name));
                anyhow::ensure!(
                    !claims.is_empty(),
                    "there is no claim {name} in namespace {namespace}"
                );
            }
            UndoSubject::Workload(name) => {
                let found = objects
                    .iter()
                    .find(|object| workload::is_top(object) && workload_of(object) == *name);
                let object = found
                    .with_context(|| format!("there is no {name} in namespace {namespace}"))?;
                anyhow::ensure!(
                    !workload::is_of_project(object),
                    "{} is a Compose service; run `sampan compose undo` in its project's directory",
                    object.name()
                );
                claims.retain(|claim| {
                    claim
                        .metadata
                        .name
                        .iter()
                        .any(|claim| workload::uses_claim(object, claim))
                });
                anyhow::ensure!(
                    !claims.is_empty(),
                    "{name} has no claim, and so no snapshot; `kubectl rollout undo` brings back its images, and `sampan app undo` also the data of its app"
                );
            }
        }
        Ok(claims)
    }

    /// Brings back the data and the images, and lets the Pods start. The caller then takes [new backups](Self::back_up_undone).
    pub async fn undo(
        &self,
        request: &UndoRequest,
        confirmed: ConfirmedUndo,
    ) -> anyhow::Result<Vec<RestoredVolume>> {
        let ConfirmedUndo { plan, mut hold, .. } = confirmed;
        if hold.is_undone() {
            let volumes = self.release(&mut hold).await?;
            return Ok(as_restored(&volumes));
        }
        if plan.updates.is_empty() {
            self.abandon_hold().await;
            self.revert_workloads(&request.namespace, &plan).await?;
            return Ok(Vec::new());
        }
        let mut volumes = Vec::new();
        for claim in plan.updates.keys() {
            let volume = self
                .volume_of(&ObjectKey::new(&request.namespace, claim))
                .await?;
            self.cancel_stale_tasks(&volume.node, std::slice::from_ref(&volume))
                .await?;
            volumes.push(volume);
        }
        self.prepare_undo(request, &plan, &volumes, &mut hold)
            .await?;

        let mut restored = Vec::new();
        for (volume, update) in volumes.iter().zip(plan.updates.values()) {
            let action = Action::InstallUpdate {
                destination: destination(volume),
                update: update.id.clone(),
            };
            let replaced = self.run(&volume.node, action).await?.replaced;
            let replaced = replaced.map(|path| format!("{}:{}", volume.node, path.display()));
            if let Some(path) = &replaced {
                self.console.note(&format!(
                    "the replaced data of {} is kept in {path}",
                    volume.claim.name
                ));
            }
            restored.push(RestoredVolume {
                claim: volume.claim_name(),
                replaced,
                ..RestoredVolume::default()
            });
        }
        self.revert_workloads(&request.namespace, &plan).await?;
        hold.set_undone();

        // A Job gets no new Pod that could be awaited.
        match &request.subject {
            UndoSubject::Workload(name) if !name.starts_with("CronJob/") => {
                self.start_pods(hold).await?
            }
            UndoSubject::App(_, workloads)
                if workloads.iter().any(|name| !name.starts_with("CronJob/")) =>
            {
                self.start_pods(hold).await?
            }
            _ => drop(self.release(&mut hold).await?),
        }
        Ok(restored)
    }

    /// Does all that leaves the present data and images as they are, and then commits to the rest.
    ///
    /// An interrupted undo fetches the snapshot again: a node that booted without a server may not have known of the hold.
    async fn prepare_undo(
        &self,
        request: &UndoRequest,
        plan: &UndoPlan,
        volumes: &[Volume],
        hold: &mut Hold,
    ) -> anyhow::Result<()> {
        let mut command = request.command_with_choice();
        if !request.included.is_empty() {
            command.extend(
                plan.updates
                    .keys()
                    .map(|claim| format!(" --include {claim}")),
            );
        }
        // A static volume's download goes into the volume, where no Pod may tamper with it.
        let stops_first = volumes.iter().any(|volume| volume.is_static);
        if stops_first {
            self.stop_pods(hold, volumes, &command, &[]).await?;
        }
        for (volume, update) in volumes.iter().zip(plan.updates.values()) {
            let action = Action::FetchUpdate {
                destination: destination(volume),
                update: update.id.clone(),
            };
            self.run(&volume.node, action).await?;
        }
        if !stops_first {
            self.stop_pods(hold, volumes, &command, &[]).await?;
        }

        let after = plan
            .images
            .iter()
            .map(|(key, revert)| (key.clone(), revert.to.clone()));
        let undo = Update::pending_undo(after.collect());
        if hold.committed_undo()?.is_none() {
            for failure in self.snapshot_update(volumes, &undo).await? {
                self.ask(format!("The present data is set aside, but --redo cannot return to it, because {failure}. Continue?")).await?;
            }
        }
        hold.set_undo(plan)?;
        self.commit(hold, Vec::new()).await
    }
}

/// When the volume's data was taken back, if that is its last change.
fn undone_at(volume: &Volume, histories: &[ClaimHistory]) -> Option<Timestamp> {
    let known = histories
        .iter()
        .find(|known| known.claim == volume.claim.name)?;
    let last = known.history.updates.last()?;
    (last.kind == UpdateKind::Undo).then_some(last.time)
}

fn as_restored(volumes: &[Volume]) -> Vec<RestoredVolume> {
    let restored = |volume: &Volume| RestoredVolume {
        claim: volume.claim_name(),
        ..RestoredVolume::default()
    };
    volumes.iter().map(restored).collect()
}
