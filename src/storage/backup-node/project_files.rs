//! The tasks for a Compose project's own files: writing the missing ones, and comparing the others with their record.

pub mod read;
#[cfg(test)]
mod tests;
mod write;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::objects::controller_of;
use sampan_client::{DeleteOptions, ListParams, optional, pod};
use sampan_volumes_backup_core::project_files::ProjectFiles;
use sampan_volumes_backup_core::task::{FileReport, Outcome, SomePaths};
use sampan_volumes_backup_repository::blocking;

use crate::TaskRun;

impl TaskRun<'_> {
    /// Only the node itself may read its records.
    async fn project_files(&self, record: &str) -> anyhow::Result<ProjectFiles> {
        let files = ProjectFiles::load(&self.worker.node_client, record).await?;
        let files = files.context("the record of the project's files is gone")?;
        sampan_volumes::deadline::check(&files.directory).await?;
        Ok(files)
    }

    /// `unrestored` are the directories of the volumes that still wait for their snapshots.
    pub(super) async fn restore_files(
        &self,
        record: &str,
        unrestored: Vec<PathBuf>,
    ) -> anyhow::Result<Outcome> {
        let files = self.project_files(record).await?;
        let project = files.project.clone();
        let restored = blocking(move || Ok(write::missing(&files, &unrestored)?)).await?;
        self.restart_readers(&project, &restored.written).await?;
        Ok(Outcome {
            files: Some(FileReport {
                written: SomePaths::of(restored.written),
                conflicts: SomePaths::of(restored.obstructed),
                awaits_volumes: restored.awaits_volumes,
                ..FileReport::default()
            }),
            ..Outcome::default()
        })
    }

    pub(super) async fn compare_files(
        &self,
        record: &str,
        ignored: &[PathBuf],
    ) -> anyhow::Result<Outcome> {
        let mut files = self.project_files(record).await?;
        files.leave_out(ignored);
        let report = blocking(move || {
            write::locate(&files)?;
            Ok(read::compare(&files)?)
        });
        Ok(Outcome {
            files: Some(report.await?),
            ..Outcome::default()
        })
    }

    /// Replaces the Pods that have started on a directory without these files. Few apps read their configuration twice.
    async fn restart_readers(&self, project: &str, written: &[PathBuf]) -> anyhow::Result<()> {
        if written.is_empty() {
            return Ok(());
        }
        let client = &self.worker.node_client;
        let own = ListParams::fields(format!("spec.nodeName={}", self.worker.name));
        for pod in client.list::<Pod>(None, &own).await? {
            if pod::namespace(&pod) == project && may_have_missed(&pod, written) {
                let options = DeleteOptions::uid(pod::uid(&pod));
                optional(
                    client
                        .delete::<Pod>(Some(project), pod::name(&pod), &options)
                        .await,
                )?;
            }
        }
        Ok(())
    }
}

/// Whether the Pod mounts one of the files, and a controller would replace it. Deleting a Job's Pod would fail the Job.
fn may_have_missed(pod: &Pod, written: &[PathBuf]) -> bool {
    let volumes = pod::spec(pod).volumes.iter().flatten();
    let mut mounted =
        volumes.filter_map(|volume| Some(Path::new(&volume.host_path.as_ref()?.path)));
    controller_of(&pod.metadata).is_some_and(|owner| owner.kind != "Job")
        && mounted.any(|mount| written.iter().any(|file| file.starts_with(mount)))
}
