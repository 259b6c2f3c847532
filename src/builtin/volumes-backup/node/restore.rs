//! The tasks that download a snapshot, and that put data in a volume's place.

use std::path::PathBuf;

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
