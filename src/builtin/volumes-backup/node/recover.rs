//! The task that brings a missing volume back after the restore of its cluster.

use std::path::Path;

use k8s_openapi::jiff::Timestamp;
use sampan_config::VOLUME_TRASH_DIRECTORY;

use super::TaskRun;
use crate::Volume;
use crate::fetch::Directory;
use crate::local_storage::directory;
use crate::plan::presence::Presence;
use crate::plan::source::Copies;
use crate::plan::{PlanError, restore};
use crate::repository::blocking;
use crate::repository::restic::Restic;
use crate::task::{self, Extent, Outcome};

impl TaskRun<'_> {
    pub(super) async fn recover(
        &self,
        name: &str,
        at: Option<Timestamp>,
        may_be_empty: bool,
    ) -> anyhow::Result<Outcome> {
        let volume = self.own_volume(name).await?;
        let mut outcome = if volume.is_static {
            self.recover_static(volume.clone(), at, may_be_empty)
                .await?
        } else {
            self.recover_provisioned(volume.clone(), at, may_be_empty)
                .await?
        };
        if outcome.error.is_some() {
            return Ok(outcome);
        }

        if let Some(restored) = outcome.captured.first() {
            let source = restored.snapshot.directory_position();
            self.record_filled(name, &volume.path, Some(source)).await?;
            if restored.snapshot.behind.is_empty() {
                return Ok(outcome);
            }
        }
        // The data is there, so a repository that is down must not fail this. The next backup compares again.
        match self.newer_snapshots(vec![volume]).await {
            Ok(newer) => outcome.newer_snapshots = newer,
            Err(error) => tracing::warn!("cannot compare a volume with its snapshots: {error:#}"),
        }
        Ok(outcome)
    }

    async fn recover_provisioned(
        &self,
        volume: Volume,
        at: Option<Timestamp>,
        may_be_empty: bool,
    ) -> anyhow::Result<Outcome> {
        let restic = self.restic().await?;
        let trash = self.worker.trash();
        let captured = blocking(move || {
            // What is in the trash is compared like any directory that has survived.
            trash.put_back(&volume.name)?;
            recover(&restic, &volume, at, may_be_empty)
        });
        Ok(Outcome {
            captured: captured.await?,
            ..Outcome::default()
        })
    }
}

/// Returns the snapshot that was restored, if any.
fn recover(
    restic: &Restic,
    volume: &Volume,
    at: Option<Timestamp>,
    may_be_empty: bool,
) -> anyhow::Result<Vec<task::Captured>> {
    let copies = || {
        restic
            .list_verified()
            .map(|listing| Copies::of(restic, listing))
    };
    if exists(&volume.path)? {
        return Ok(Vec::new());
    }
    // The directory may be on a disk that is not mounted yet.
    sampan_util::fstab::check_volume(&volume.path)?;

    let copies = copies()?;
    let Some(snapshot) = restore::recovery(volume, &copies, at, may_be_empty)
        .known()?
        .cloned()
    else {
        let name = volume.path.file_name().unwrap_or_default();
        let trashed = volume
            .path
            .with_file_name(VOLUME_TRASH_DIRECTORY)
            .join(name);
        anyhow::ensure!(
            !exists(&trashed)?,
            PlanError::UnrecordedTrash(trashed.display().to_string())
        );
        directory::create(&volume.path)?;
        let warning = Some(
            "the repository holds no snapshot of the claim, so its volume starts empty".to_owned(),
        );
        return Ok(vec![task::Captured {
            warning,
            ..task::Captured::default()
        }]);
    };

    let directory = Directory::new(&volume.name, &volume.path);
    directory.fetch(restic, &snapshot, &Extent::default())?;
    directory.install(&snapshot.id, &volume.node)?;
    Ok(vec![task::Captured {
        snapshot,
        ..task::Captured::default()
    }])
}

fn exists(path: &Path) -> Result<bool, PlanError> {
    Ok(Presence::on_disk(path, path.symlink_metadata())
        .known()?
        .is_some())
}
