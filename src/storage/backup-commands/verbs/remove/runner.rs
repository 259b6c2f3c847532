//! Carries out the steps of a removal, and keeps its record.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use super::deletion::{check_trash, delete, wait_until_unused};
use super::owners::detach_claims;
use super::space::check_trash_space;
use super::steps::RemovalStep;
use super::{BACKUP_FAILED, RemovalRequest, back_up_for_removal, report};
use crate::parts::hold::Hold;
use crate::parts::operation::{Checkpoint, Journal, Runner};
use crate::{Admin, Dialog, Holds};

pub(super) struct RemovalRunner<'a, F> {
    pub(super) admin: &'a Admin,
    pub(super) request: &'a RemovalRequest,
    pub(super) save_cluster: F,
    /// The backup of the cluster that brings the app back, once there is one.
    pub(super) file: Option<PathBuf>,
    /// The claims whose volumes the trash deletes at once.
    pub(super) evicted: BTreeSet<String>,
}

impl<'a, F: AsyncFnMut() -> anyhow::Result<PathBuf>> Runner<Hold> for RemovalRunner<'a, F> {
    type Step = RemovalStep<'a>;

    async fn run(&mut self, step: &RemovalStep<'a>, hold: &mut Hold) -> anyhow::Result<()> {
        let result = self.run_step(step, hold).await;
        result.with_context(|| match step {
            RemovalStep::BackUpVolumes | RemovalStep::SaveCluster | RemovalStep::CheckSpace => {
                "nothing was removed".to_owned()
            }
            _ => format!("{} is only partly removed", self.request.plan.app.title),
        })
    }
}

impl<F: AsyncFnMut() -> anyhow::Result<PathBuf>> RemovalRunner<'_, F> {
    pub(super) fn file(&self) -> anyhow::Result<&Path> {
        self.file.as_deref().context("the cluster was not saved")
    }

    async fn run_step(&mut self, step: &RemovalStep<'_>, hold: &mut Hold) -> anyhow::Result<()> {
        let Admin {
            cluster,
            tasks,
            dialog,
            ..
        } = self.admin;
        let (request, plan) = (self.request, &self.request.plan);
        let back_up = || back_up_for_removal(self.admin, plan);
        let check_space =
            || check_trash_space(cluster, tasks, plan, request.backups, request.allows_loss);
        match step {
            RemovalStep::BackUpVolumes => back_up().await.context(BACKUP_FAILED)?,
            RemovalStep::SaveCluster => self.file = Some((self.save_cluster)().await?),
            RemovalStep::CheckSpace => self.evicted = check_space().await?,
            RemovalStep::NameWayBack => dialog.note(&format!(
                "If this is interrupted, run it again, or bring {} back with `{}`.",
                plan.app.title,
                report::restore_command(plan, self.file()?)
            )),
            RemovalStep::DetachClaims => detach_claims(cluster, plan).await?,
            RemovalStep::Delete(stage, objects) => {
                delete(cluster, dialog, plan, *stage, objects).await?;
            }
            RemovalStep::AwaitUnused(claims) => wait_until_unused(cluster, dialog, claims).await?,
            RemovalStep::BackUpStopped => back_up()
                .await
                .context("the volumes stay, because their last backup failed")?,
            RemovalStep::CheckSpaceLast => drop(check_space().await.context("the volumes stay")?),
            RemovalStep::CheckTrash => check_trash(cluster, tasks, dialog, plan).await?,
            RemovalStep::Release => delete_record(self.admin, hold).await,
        }
        Ok(())
    }
}

/// A record that stays is harmless, so a failure is a warning.
pub(super) async fn delete_record(admin: &Admin, hold: &mut Hold) {
    if hold.exists()
        && let Err(error) = admin.holds.release(hold).await
    {
        let warning = format!("warning: the record of this removal stays: {error}");
        admin.dialog.note(&warning);
    }
}

/// A journal that gives up at its first failure. An owner may remove an app because it has filled the datastore's disk, or because
/// its webhook rejects every write. The saved cluster lets such a removal continue without a record.
pub(super) struct OptionalJournal<'a> {
    holds: &'a Holds,
    dialog: &'a Dialog,
    has_failed: Cell<bool>,
}

impl<'a> OptionalJournal<'a> {
    pub(super) fn new(holds: &'a Holds, dialog: &'a Dialog) -> Self {
        Self {
            holds,
            dialog,
            has_failed: Cell::new(false),
        }
    }

    async fn attempt(&self, write: impl Future<Output = Result<(), <Holds as Journal>::Error>>) {
        if !self.has_failed.get()
            && let Err(error) = write.await
        {
            self.has_failed.set(true);
            let note = format!("note: the removal goes on without recording its steps: {error}");
            self.dialog.note(&note);
        }
    }
}

impl Journal for OptionalJournal<'_> {
    type Record = Hold;
    type Error = Infallible;

    fn checkpoint<'a>(&self, hold: &'a Hold) -> Option<&'a Checkpoint> {
        hold.checkpoint()
    }

    async fn take_over(&self, hold: &mut Hold) -> Result<(), Infallible> {
        self.attempt(Journal::take_over(self.holds, hold)).await;
        Ok(())
    }

    async fn write(
        &self,
        hold: &mut Hold,
        checkpoint: Checkpoint,
        commits: bool,
    ) -> Result<(), Infallible> {
        self.attempt(self.holds.write(hold, checkpoint, commits))
            .await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use sampan_client::testing::FakeServer;

    use super::*;
    use crate::parts::operation::Operation;
    use crate::parts::operation::tests::harness::dialog;

    #[tokio::test]
    async fn a_record_that_cannot_be_written_is_tried_once_and_stops_nothing() {
        let (server, dialog) = (FakeServer::new(), dialog());
        let holds = Holds::new(server.client(), dialog.clone());
        let checkpoint = Checkpoint {
            operation: Operation::Remove {
                namespace: "home".to_owned(),
                app: "blog".to_owned(),
            },
            finished: Vec::new(),
            begun: None,
        };
        // The record of another command makes the write fail.
        let (mut other, mut hold) = (Hold::default(), Hold::default());
        holds
            .write(&mut other, checkpoint.clone(), false)
            .await
            .unwrap();
        let journal = OptionalJournal::new(&holds, &dialog);
        let Ok(()) = journal.write(&mut hold, checkpoint.clone(), false).await;
        assert!(!hold.exists());

        holds.release(&mut other).await.unwrap();
        let Ok(()) = journal.write(&mut hold, checkpoint, false).await;
        assert!(!hold.exists());
    }
}
