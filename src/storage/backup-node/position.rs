//! Records where a directory is in its volume's history, and finds the volumes that are behind their own backups.

use std::collections::BTreeMap;
use std::path::Path;

use sampan_types::backup::NewerSnapshot;
use sampan_types::inventory::DirectoryPosition;
use sampan_volumes::position;
use sampan_volumes_backup_core::plan::order;
use sampan_volumes_backup_core::task::reply::Compared;
use sampan_volumes_backup_core::{Volume, lineage};
use sampan_volumes_backup_repository::{blocking, branch};

use crate::TaskRun;

impl TaskRun<'_> {
    pub async fn compare(&self, names: &[String]) -> anyhow::Result<Compared> {
        let mut volumes = Vec::new();
        for name in names {
            // It may have moved meanwhile. Its backup reports any other fault.
            volumes.extend(self.own_volume(name).await.ok());
        }
        Ok(Compared {
            newer_snapshots: self.newer_snapshots(volumes).await?,
        })
    }

    pub(super) async fn newer_snapshots(
        &self,
        volumes: Vec<Volume>,
    ) -> anyhow::Result<BTreeMap<String, NewerSnapshot>> {
        let restic = self.restic().await?;
        let agent_dir = self.worker.settings.agent_dir();
        blocking(move || {
            let copies = restic.copies(restic.list()?);
            let newer = volumes.iter().filter_map(|volume| {
                // A directory that is missing, or whose disk is, has no record to read.
                sampan_util::fstab::check_volume(&volume.path).ok()?;
                sampan_util::disk::metadata(&volume.path).ok()??;
                let position = volume.position(&agent_dir);
                let newer = copies.newer_than(volume, position.as_ref())?;
                Some((volume.name.clone(), newer))
            });
            Ok(newer.collect())
        })
        .await
    }

    /// Records that `path` has just got the data of a volume, from a snapshot at `source` if any. It supersedes all earlier copies,
    /// except those that the source was behind.
    pub(super) async fn record_filled(
        &self,
        name: &str,
        path: &Path,
        source: Option<DirectoryPosition>,
    ) -> anyhow::Result<()> {
        let lineage = branch::load(&self.client).await?;
        let volume = Volume::get(&self.client, name).await?;
        if let Some(volume) = &volume {
            self.reset_expectation(&volume.claim).await?;
        }
        let spare = volume
            .as_ref()
            .filter(|volume| volume.path == path)
            .and_then(|volume| volume.spare_position(&self.worker.settings.agent_dir()));
        let last_snapshot = volume
            .and_then(|volume| volume.status().position)
            .filter(|last| last.generation == lineage::generation(&lineage));
        let revision = last_snapshot.map_or(self.revision, |last| last.sequence.max(self.revision));

        let path = path.to_owned();
        blocking(move || {
            let before = position::last_recorded(&path, spare.as_deref());
            let mut filled = order::advance(&lineage, revision, before.iter().chain(&source));
            filled.behind = source.map(|source| source.behind).unwrap_or_default();
            record(&path, spare.as_deref(), &filled);
            Ok(())
        })
        .await
    }
}

/// Returns whether it could. A disk that takes no record must still be backed up and restored.
pub fn record(path: &Path, spare: Option<&Path>, position: &DirectoryPosition) -> bool {
    let written = position::write(path, spare, position);
    if let Err(error) = &written {
        tracing::warn!(%error, "cannot record a volume's position, so a rollback of its disk may go unnoticed");
    }
    written.is_ok()
}
