//! Carries out the steps of a restore.

use std::collections::BTreeMap;

use jiff::Timestamp;
use sampan_types::app::AppKind;
use sampan_volumes_backup_core::file_snapshot::FileChoice;
use sampan_volumes_backup_core::plan::source::Copies;

use super::steps::RestoreStep;
use crate::parts::create::Creator;
use crate::parts::hold::Hold;
use crate::parts::operation::Runner;
use crate::parts::project_files::restore_and_note_files;
use crate::parts::replace::{Download, Filled, Prepared, exchange_directory, prepare, rebind};
use crate::parts::stop::stop_pods;
use crate::verbs::backup::snapshot_restored;
use crate::verbs::trash::forget_source;
use crate::{Admin, AppContents, RestoredVolume};

pub(super) struct Restorer<'a> {
    admin: &'a Admin,
    /// It has the titles of the volumes.
    app: Option<&'a AppContents>,
    /// The time to which a project's own files go back.
    pub(super) at: Option<Timestamp>,
    creator: Creator<'a>,
    has_stopped: bool,
    filled: Vec<Filled>,
    /// By the names of the PersistentVolumes.
    downloads: BTreeMap<String, Download>,
    pub(super) placed: Vec<RestoredVolume>,
    /// Why some claims were not created, or a project's files not written. That does not stop the others.
    pub(super) errors: Vec<String>,
}

impl<'a> Restorer<'a> {
    pub(super) fn new(admin: &'a Admin, copies: &'a Copies, app: Option<&'a AppContents>) -> Self {
        Self {
            admin,
            app,
            creator: Creator::new(admin, copies, app),
            at: None,
            has_stopped: false,
            filled: Vec::new(),
            downloads: BTreeMap::new(),
            placed: Vec::new(),
            errors: Vec::new(),
        }
    }
}

impl<'a> Runner<Hold> for Restorer<'a> {
    type Step = RestoreStep<'a>;

    async fn run(&mut self, step: &RestoreStep<'a>, hold: &mut Hold) -> anyhow::Result<()> {
        let Admin {
            cluster,
            tasks,
            holds,
            dialog,
        } = self.admin;
        match step {
            RestoreStep::Create { step, claim, .. } => match self.creator.run(*step, claim).await {
                Ok(placed) => self.placed.extend(placed),
                Err(error) => self.errors.push(format!("{error:#}")),
            },
            RestoreStep::CancelStaleTasks(volume) => {
                let volumes = std::slice::from_ref(*volume);
                tasks.cancel_stale_tasks(&volume.node, volumes).await?;
            }
            RestoreStep::Stop {
                volumes,
                command,
                dead,
                jobs,
            } => {
                stop_pods(self.admin, hold, volumes, command, dead, *jobs).await?;
                self.has_stopped = true;
            }
            RestoreStep::Fetch(volume, source) => {
                match prepare(cluster, tasks, dialog, volume, source, self.app).await? {
                    Prepared::Filled(filled) => self.filled.push(*filled),
                    Prepared::Download(download) => {
                        self.downloads.insert(volume.name.clone(), *download);
                    }
                }
            }
            RestoreStep::Rebind => {
                let filled = std::mem::take(&mut self.filled);
                self.placed
                    .extend(rebind(cluster, holds, dialog, hold, filled).await?);
            }
            RestoreStep::Install(volume, source) => {
                if let Some(download) = self.downloads.remove(&volume.name) {
                    let exchanged =
                        exchange_directory(self.admin, hold, download, source, self.app);
                    self.placed.push(exchanged.await?);
                }
            }
            RestoreStep::RestoreFiles(app) if app.app.kind != AppKind::ComposeProject => {}
            RestoreStep::RestoreFiles(app) => {
                let (project, choice) = (&app.app.namespace, FileChoice::of_app(self.at));
                let errors =
                    restore_and_note_files(&cluster.client, tasks, dialog, project, &choice);
                self.errors.extend(errors.await);
            }
            // An interrupted command's hold stays while one of its claims may be missing.
            RestoreStep::Release if !self.has_stopped && !self.errors.is_empty() => {}
            RestoreStep::Release => holds.start_pods(hold).await?,
            RestoreStep::Forget(_, source) => forget_source(cluster, tasks, dialog, source).await,
            RestoreStep::Snapshot => snapshot_restored(cluster, tasks, dialog, &self.placed).await,
        }
        Ok(())
    }
}
