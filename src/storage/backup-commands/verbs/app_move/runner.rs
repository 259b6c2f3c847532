//! Carries out the [steps](AppStep) of an app's move.

use std::collections::BTreeSet;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Namespace;
use sampan_client::Patch;
use sampan_message::command;
use sampan_types::keys;
use sampan_volumes_backup_core::plan::relocate::MovePlan;
use serde_json::json;

use super::checks::{
    check_destination, check_files_are_recorded, hand_over_files, unrecorded_changes,
};
use super::steps::AppStep;
use super::workloads::{await_arrival, repoint_services, resume_own_jobs, suspend_own_jobs};
use super::{Journey, NOT_MOVED, files};
use crate::parts::file_backups::back_up_projects;
use crate::parts::hold::Hold;
use crate::parts::operation::Runner;
use crate::parts::project_files::{delete_orphaned_files, share_file_key};
use crate::verbs::backup::{back_up_exchanged, capture, snapshot_restored};
use crate::verbs::relocate::relocate;
use crate::verbs::relocate::runner::Mover;
use crate::verbs::undo::backup::back_up_cluster;
use crate::{Admin, RestoredVolume, Selection};

pub(super) struct AppMover<'a> {
    pub(super) admin: &'a Admin,
    pub(super) journey: &'a Journey<'a>,
    pub(super) sources: &'a MovePlan,
    /// The ID of the last snapshot of the project's files that this run has taken.
    pub(super) snapshot: Option<String>,
    pub(super) volumes: Mover<'a>,
}

impl<'a> Runner<Hold> for AppMover<'a> {
    type Step = AppStep<'a>;

    async fn run(&mut self, step: &AppStep<'a>, hold: &mut Hold) -> anyhow::Result<()> {
        let (admin, journey) = (self.admin, self.journey);
        let Admin {
            cluster,
            tasks,
            holds,
            dialog,
        } = admin;
        let (client, namespace, to) = (&cluster.client, &journey.app.app.namespace, journey.to);
        match step {
            AppStep::Upload(volumes) => {
                let volumes = Vec::from_iter(volumes.iter().copied().cloned());
                capture(client, tasks, &volumes, &[])
                    .await
                    .context(NOT_MOVED)?;
            }
            AppStep::CheckDestination => check_destination(cluster, tasks, journey, self.sources)
                .await
                .context(NOT_MOVED)?,
            AppStep::HandOverFiles(_) => {
                self.snapshot = files::snapshot(admin, journey).await.context(NOT_MOVED)?;
                hand_over_files(client, tasks, dialog, journey)
                    .await
                    .context(NOT_MOVED)?;
            }
            AppStep::ShareFileKey => {
                let nodes = journey
                    .single_files
                    .iter()
                    .map(|volume| volume.node.as_str());
                let nodes = Vec::from_iter(BTreeSet::from_iter(
                    nodes.chain(journey.home.as_deref()).chain([to]),
                ));
                share_file_key(client, namespace, &nodes)
                    .await
                    .context(NOT_MOVED)?;
            }
            AppStep::SuspendJobs => suspend_own_jobs(cluster, holds, hold, journey).await?,
            AppStep::CheckFiles => {
                check_files_are_recorded(tasks, journey).await?;
                if !journey.plan.written_files.is_empty() {
                    self.snapshot = files::snapshot(admin, journey).await?;
                }
            }
            AppStep::Volumes(step) => self.volumes.run(step, hold).await?,
            AppStep::RestoreFiles => files::restore(admin, journey, self.snapshot.clone()).await?,
            AppStep::RestrictFileKey => share_file_key(client, namespace, &[to]).await?,
            AppStep::Repoint => {
                repoint_services(cluster, dialog, journey).await?;
                let patch = Patch::Merge(
                    json!({"metadata": {"annotations": {keys::COMPOSE_HOME_NODE: to}}}),
                );
                client.patch::<Namespace>(None, namespace, &patch).await?;
            }
            AppStep::Release => drop(holds.release(hold).await?),
            AppStep::ResumeJobs => resume_own_jobs(cluster, journey).await?,
            AppStep::MoveReplicated(volume) => {
                relocate(
                    admin,
                    &volume.claim,
                    to,
                    &Selection::default(),
                    Some(journey.app),
                )
                .await?;
            }
            AppStep::AwaitArrival => await_arrival(cluster, dialog, journey).await?,
            AppStep::TidyFiles => {
                // A service without a volume has run until the new one replaced it.
                let changes = unrecorded_changes(tasks, journey).await;
                if let Some(changes) = changes.unwrap_or_else(|error| Some(format!("{error:#}"))) {
                    dialog.note(&format!(
                        "warning: node {to} has the project's files as they were before the move, \
                         and may lack this on the old node: {changes}"
                    ));
                }
                delete_orphaned_files(client, namespace, to).await?;
            }
            AppStep::BackUpVolumes => {
                // Only a lost volume's data was chosen by the owner. One that was behind its snapshots is so after the
                // move too.
                let was_lost = |placed: &RestoredVolume| {
                    self.sources
                        .lost
                        .iter()
                        .any(|(volume, _)| volume.claim_name() == placed.claim)
                };
                let (lost, present): (Vec<_>, Vec<_>) =
                    self.volumes.placed.iter().cloned().partition(was_lost);
                snapshot_restored(cluster, tasks, dialog, &lost).await;
                if let Err(error) = back_up_exchanged(cluster, tasks, dialog, &present, false).await
                {
                    dialog.note(&format!(
                        "warning: the restored data has no new snapshot yet: {error:#}"
                    ));
                }
            }
            AppStep::BackUpCluster => {
                // The destination's record may differ from the one that the last snapshot names.
                for error in back_up_projects(client, tasks, &[namespace]).await? {
                    dialog.note(&format!("warning: {error}"));
                }
                if let Err(error) = back_up_cluster(client, dialog).await {
                    dialog.note(&format!(
                        "warning: the cluster's last backup has the app on its old node, so run `{}`: {error}",
                        command!("sampan backup now")
                    ));
                }
            }
        }
        Ok(())
    }
}
