//! The task that brings a missing or outdated volume back after the restore of its cluster.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use k8s_openapi::jiff::Timestamp;
use sampan_config::VOLUME_TRASH_DIRECTORY;
use sampan_types::inventory::DirectoryPosition;
use sampan_types::keys::RECOVER;
use sampan_volumes::local_storage::directory;
use sampan_volumes::position;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::presence::Presence;
use sampan_volumes_backup_core::plan::{PlanError, restore};
use sampan_volumes_backup_core::snapshot::{Snapshot, position_of};
use sampan_volumes_backup_core::task::reply::Recovered;
use sampan_volumes_backup_core::task::{self, Extent, Outcome};
use sampan_volumes_backup_repository::blocking;
use sampan_volumes_backup_repository::restic::Restic;

use crate::TaskRun;
use crate::fetch::{Directory, is_mounted_anywhere};

impl TaskRun<'_> {
    pub(super) async fn recover(
        &self,
        name: &str,
        at: Option<Timestamp>,
        may_be_empty: bool,
        nested: Vec<PathBuf>,
    ) -> anyhow::Result<Outcome<Recovered>> {
        let volume = self.own_volume(name).await?;
        let mut outcome = if volume.is_static {
            self.recover_static(volume.clone(), at, may_be_empty, nested)
                .await?
        } else {
            Outcome::of(
                self.recover_provisioned(volume.clone(), at, may_be_empty)
                    .await?,
            )
        };
        if outcome.error.is_some() {
            return Ok(outcome);
        }

        if let Some(restored) = outcome.reply.captured.first() {
            let record = restored.snapshot.record_for(&volume.claim_name());
            self.guard()
                .exchange_record(
                    &volume.claim,
                    &volume.path,
                    record,
                    outcome.reply.replaced.as_deref(),
                )
                .await;
            let source = restored.snapshot.directory_position();
            self.record_filled(name, &volume.path, Some(source)).await?;
            if restored.snapshot.behind.is_empty() {
                return Ok(outcome);
            }
        }
        // The data is there, so a repository that is down must not fail this. The next backup compares again.
        match self.newer_snapshots(vec![volume]).await {
            Ok(newer) => outcome.reply.newer_snapshots = newer,
            Err(error) => tracing::warn!("cannot compare a volume with its snapshots: {error:#}"),
        }
        Ok(outcome)
    }

    async fn recover_provisioned(
        &self,
        volume: Volume,
        at: Option<Timestamp>,
        may_be_empty: bool,
    ) -> anyhow::Result<Recovered> {
        let trash = self.worker.trash();
        let name = volume.name.clone();
        let path = volume.path.clone();
        let survey = blocking(move || {
            // What is in the trash is compared like any directory that has survived.
            trash.put_back(&name)?;
            Ok((exists(&path)?, position::read(&path, None)))
        });
        let (has_survived, position) = survey.await?;
        if has_survived {
            let wants_newest = at.is_none() && volume.replicated().is_none();
            return match position.filter(|_| wants_newest) {
                Some(position) => self.replace_if_older(volume, position).await,
                None => Ok(Recovered::default()),
            };
        }

        let restic = self.restic().await?;
        let agent_dir = self.worker.settings.agent_dir();
        let captured = blocking(move || recover(&restic, &agent_dir, &volume, at, may_be_empty));
        Ok(Recovered {
            captured: captured.await?,
            ..Recovered::default()
        })
    }

    /// Gives a volume its last snapshot in place of a directory that is proven older. One that an app has begun to use stays.
    async fn replace_if_older(
        &self,
        volume: Volume,
        position: DirectoryPosition,
    ) -> anyhow::Result<Recovered> {
        let way_out = format!(
            "the directory is older than its last snapshot, which cannot be restored yet. To go on with the directory, run `sudo sampan kubectl annotate pv {} {RECOVER}-`",
            volume.name
        );
        let (restic, snapshot) = match self.superseding(&volume, &position).await {
            Ok(Some(found)) => found,
            Err(error) if volume.status().position > Some(position_of(&position)) => {
                return Err(error.context(way_out));
            }
            // Nothing newer is known, so a repository that is down must not stop the app.
            Ok(None) | Err(_) => return Ok(Recovered::default()),
        };
        if self.is_in_use(&volume).await? {
            return Ok(Recovered::default());
        }

        let target = volume.clone();
        let download = blocking(move || {
            // This may be an old copy under the mount point of the volume's disk.
            sampan_util::fstab::check_volume(&target.path)?;
            let directory = Directory::new(&target.name, &target.path);
            directory.fetch(&restic, &snapshot, &Extent::default())?;
            Ok((directory, snapshot))
        });
        let (directory, snapshot) = download.await.context(way_out)?;

        // The owner may have chosen the directory during the download.
        let volume = self.own_volume(&volume.name).await?;
        if !volume.awaits_recovery() || self.is_in_use(&volume).await? {
            blocking(move || Ok(directory.discard_download()?)).await?;
            return Ok(Recovered::default());
        }
        blocking(move || {
            Ok(Recovered {
                replaced: directory.install(&snapshot.id, &volume.node)?,
                captured: vec![task::Captured {
                    snapshot,
                    ..task::Captured::default()
                }],
                ..Recovered::default()
            })
        })
        .await
    }

    async fn superseding(
        &self,
        volume: &Volume,
        position: &DirectoryPosition,
    ) -> anyhow::Result<Option<(Restic, Snapshot)>> {
        let restic = self.restic().await?;
        let lister = restic.clone();
        let copies = restic.copies(blocking(move || lister.list_verified()).await?);
        copies.check_lists(volume)?;
        let snapshot = restore::superseding(volume, position, &copies);
        Ok(snapshot.map(|snapshot| (restic, snapshot.clone())))
    }

    async fn is_in_use(&self, volume: &Volume) -> anyhow::Result<bool> {
        let (pods, _) = self.running_pods(std::slice::from_ref(volume)).await?;
        let path = volume.path.clone();
        Ok(!pods.is_empty() || blocking(move || is_mounted_anywhere(&path)).await?)
    }
}

/// Restores a missing directory. Returns the snapshot that it got, if any.
fn recover(
    restic: &Restic,
    agent_dir: &Path,
    volume: &Volume,
    at: Option<Timestamp>,
    may_be_empty: bool,
) -> anyhow::Result<Vec<task::Captured>> {
    // The directory may be on a disk that is not mounted yet.
    sampan_util::fstab::check_volume(&volume.path)?;

    let copies = restic.copies(restic.list_verified()?);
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
    // First, because after a power cut the next attempt takes a directory that exists as it is.
    crate::record_file::exchange(
        agent_dir,
        &volume.claim,
        &volume.path,
        snapshot.record_for(&volume.claim_name()),
        None,
    )?;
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
