//! The tasks that download a snapshot, and that put data in a volume's place.

use std::path::PathBuf;

use sampan_client::ObjectKey;
use sampan_types::inventory::DirectoryPosition;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::overlap::{self, Overlap};
use sampan_volumes_backup_core::plan::PlanError;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_core::task::reply::{Fetched, Overlaps, Placed};
use sampan_volumes_backup_core::task::{Destination, Extent};
use sampan_volumes_backup_core::update::record::ImageRecord;
use sampan_volumes_backup_repository::blocking;

use crate::TaskRun;
use crate::fetch::Directory;

impl TaskRun<'_> {
    pub(super) async fn find_overlaps(
        &self,
        name: &str,
        paths: Vec<PathBuf>,
    ) -> anyhow::Result<Overlaps> {
        let Some(volume) = Volume::get(&self.client, name)
            .await?
            .filter(|_| !paths.is_empty())
        else {
            return Ok(Overlaps::default());
        };
        let directory = volume.path.clone();
        let mut overlaps = blocking(move || Ok(overlap::find(&directory, &paths)?)).await?;

        // If the directory cannot be read, all overlaps count.
        if volume.is_static
            && overlaps.values().any(|overlap| *overlap != Overlap::Above)
            && let Ok(spared) = self.spared(&volume, |_| Ok(())).await
        {
            overlaps.retain(
                |_, overlap| !matches!(overlap, Overlap::Inside(part) if spared.covers(part)),
            );
        }

        blocking(move || {
            for (path, overlap) in &mut overlaps {
                if *overlap != Overlap::Above
                    && let Some(mount_point) =
                        overlap::host_mount(&volume.path, path, volume.is_static)?
                {
                    *overlap = Overlap::HostMount(mount_point);
                }
            }
            Ok(Overlaps { overlaps })
        })
        .await
    }

    pub(super) async fn fetch(
        &self,
        destination: Destination,
        snapshot: Snapshot,
        extent: Extent,
    ) -> anyhow::Result<Fetched> {
        let restic = self.restic().await?;
        let directory = self.directory(&destination).await?;
        anyhow::ensure!(
            !snapshot.is_file || directory.is_file(),
            PlanError::SnapshotOfFile(snapshot.short_id().to_owned())
        );
        anyhow::ensure!(
            !directory.is_file() || extent.path.is_none(),
            "the volume is a single file, so it has no path inside"
        );
        Ok(Fetched {
            damage: blocking(move || directory.fetch(&restic, &snapshot, &extent)).await?,
        })
    }

    /// Like [`Self::install`], for all of a volume. `source` and `record` are those of the snapshot that it gets.
    pub(super) async fn install_whole(
        &self,
        destination: Destination,
        source: Option<DirectoryPosition>,
        record: Option<ImageRecord>,
        fill: impl FnOnce(Directory) -> anyhow::Result<Option<PathBuf>> + Send + 'static,
    ) -> anyhow::Result<Placed> {
        let name = destination.volume.clone();
        let claim = ObjectKey::new(&destination.namespace, &destination.claim);
        let reply = self.install(destination, fill).await?;
        if let Some(path) = &reply.path {
            self.guard()
                .exchange_record(&claim, path, record, reply.replaced.as_deref())
                .await;
            self.record_filled(&name, path, source).await?;
        }
        Ok(reply)
    }

    /// `fill` returns where the earlier content is.
    pub(super) async fn install(
        &self,
        destination: Destination,
        fill: impl FnOnce(Directory) -> anyhow::Result<Option<PathBuf>> + Send + 'static,
    ) -> anyhow::Result<Placed> {
        self.check_is_unused(&destination).await?;
        let path = self.path_of(&destination).await?;
        let directory = self.directory(&destination).await?;
        let directory = self.hide_replaced(directory).await?;
        let replaced = blocking(move || fill(directory)).await?;
        let claim = ObjectKey::new(&destination.namespace, &destination.claim);
        self.reset_expectation(&claim).await?;
        if destination.keeps_path {
            self.tidy_directory(self.arriving_volume(&destination.volume).await?)
                .await;
        } else {
            self.tidy(&destination.volume, true).await;
        }
        Ok(Placed {
            replaced,
            path: Some(path),
        })
    }

    /// Takes what restores have left out of a static volume. A held one may be in the middle of one, unless that `is_installed`.
    pub(super) async fn tidy(&self, name: &str, is_installed: bool) {
        let Ok(volume) = self.own_volume(name).await else {
            return;
        };
        if !volume.is_static
            || (!is_installed && (volume.hold().is_some() || volume.awaits_recovery()))
        {
            return;
        }
        self.tidy_directory(volume).await;
    }

    async fn tidy_directory(&self, volume: Volume) {
        if volume.is_file() {
            return;
        }
        let name = volume.name.clone();
        let agent_dir = self.worker.settings.agent_dir();
        let tidied = blocking(move || {
            for path in Directory::new(&volume.name, &volume.path).tidy()? {
                sampan_data_dir::replaced::record(&agent_dir, &path);
            }
            Ok(())
        });
        if let Err(error) = tidied.await {
            tracing::info!(
                volume = name,
                "cannot take our directory out of a volume: {error:#}"
            );
        }
    }
}
