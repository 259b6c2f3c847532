//! The task that moves aside the directory of a volume that is now elsewhere.

use std::path::PathBuf;

use sampan_volumes::local_storage::directory;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::task::reply::Placed;
use sampan_volumes_backup_core::update::record::ImageRecord;
use sampan_volumes_backup_repository::blocking;

use crate::TaskRun;
use crate::fetch::Directory;

impl TaskRun<'_> {
    pub(super) async fn retire(&self, name: String, path: PathBuf) -> anyhow::Result<Placed> {
        anyhow::ensure!(
            directory::belongs_to(&path, &name),
            "{} is not the volume's directory",
            path.display()
        );
        let has_left =
            |volume: &Volume| volume.node != self.worker.name || volume.replicated().is_some();
        let Some(volume) = Volume::get(&self.client, &name).await?.filter(has_left) else {
            return Ok(Placed::default());
        };

        let (claim, former) = (volume.claim.clone(), path.clone());
        let replaced = blocking(move || match volume.replicated() {
            Some(_) => Directory::new(&name, &path).move_aside(),
            None => Directory::new(&name, &path).retire(&volume.node),
        });
        let replaced = replaced.await?;
        // The record would be outdated if the volume came back.
        self.guard()
            .exchange_record(
                &claim,
                &former,
                Some(ImageRecord::default()),
                replaced.as_deref(),
            )
            .await;
        Ok(Placed {
            replaced,
            ..Placed::default()
        })
    }
}
