//! The task that brings a missing volume back after the restore of its cluster.

use k8s_openapi::jiff::Timestamp;

use super::TaskRun;
use crate::fetch::Directory;
use crate::local_storage::directory;
use crate::plan::restore;
use crate::repository::blocking;
use crate::repository::restic::Restic;
use crate::task::{self, Extent, Outcome};
use crate::{Volume, static_volume};

impl TaskRun<'_> {
    pub(super) async fn recover(
        &self,
        name: &str,
        at: Option<Timestamp>,
        may_be_empty: bool,
    ) -> anyhow::Result<Outcome> {
        let restic = self.restic().await?;
        let volume = self.own_volume(name).await?;
        let trash = self.worker.trash();
        let captured = blocking(move || {
            // What is in the trash is newer than any snapshot.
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
    if volume.is_static {
        return static_volume::check_has_survived(volume, &restic.snapshots()?)
            .map(|()| Vec::new());
    }
    let directory = Directory::new(&volume.name, &volume.path);
    if directory.exists() {
        return Ok(Vec::new());
    }
    let all = restic.all_snapshots()?;
    let Some(snapshot) = restore::recovery(volume, &all, at, may_be_empty)?.cloned() else {
        directory::create(&volume.path)?;
        let warning = Some(
            "the repository holds no snapshot of the claim, so its volume starts empty".to_owned(),
        );
        return Ok(vec![task::Captured {
            warning,
            ..task::Captured::default()
        }]);
    };
    directory.fetch(restic, &snapshot, &Extent::default())?;
    directory.install(&snapshot.id, &volume.node)?;
    Ok(vec![task::Captured {
        snapshot,
        ..task::Captured::default()
    }])
}
