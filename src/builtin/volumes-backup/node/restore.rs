//! The tasks that download a snapshot, and that put data in a volume's place.

use std::path::PathBuf;

use sampan_volumes::position::DirectoryPosition;

use super::TaskRun;
use crate::fetch::Directory;
use crate::repository::blocking;
use crate::repository::snapshot::Snapshot;
use crate::task::{Destination, Extent, Outcome};

impl TaskRun<'_> {
    pub(super) async fn fetch(
        &self,
        destination: Destination,
        snapshot: Snapshot,
        extent: Extent,
    ) -> anyhow::Result<Outcome> {
        let restic = self.restic().await?;
        let directory = self.directory(&destination).await?;
        Ok(Outcome {
            damage: blocking(move || directory.fetch(&restic, &snapshot, &extent)).await?,
            ..Outcome::default()
        })
    }

    /// Like [`Self::install`], for all of a volume. `source` is the position of the snapshot that it gets.
    pub(super) async fn install_whole(
        &self,
        destination: Destination,
        source: Option<DirectoryPosition>,
        fill: impl FnOnce(Directory) -> anyhow::Result<Option<PathBuf>> + Send + 'static,
    ) -> anyhow::Result<Outcome> {
        let name = destination.volume.clone();
        let outcome = self.install(destination, fill).await?;
        if let Some(path) = &outcome.path {
            self.record_filled(&name, path, source).await?;
        }
        Ok(outcome)
    }

    /// `fill` returns where the earlier content is.
    pub(super) async fn install(
        &self,
        destination: Destination,
        fill: impl FnOnce(Directory) -> anyhow::Result<Option<PathBuf>> + Send + 'static,
    ) -> anyhow::Result<Outcome> {
        self.check_is_unused(&destination).await?;
        let path = self.path_of(&destination).await?;
        let directory = self.directory(&destination).await?;
        blocking(move || {
            Ok(Outcome {
                replaced: fill(directory)?,
                path: Some(path),
                ..Outcome::default()
            })
        })
        .await
    }
}
