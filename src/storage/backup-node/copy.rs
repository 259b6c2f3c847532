//! The task that copies a held volume into a new one on the same node.

use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::task::Destination;
use sampan_volumes_backup_core::task::reply::Placed;
use sampan_volumes_backup_repository::blocking;
use sampan_volumes_backup_repository::control::Reserve;

use crate::TaskRun;
use crate::fetch::Directory;
use crate::position::record;

impl TaskRun<'_> {
    pub(super) async fn copy(
        &self,
        source: Volume,
        destination: Destination,
    ) -> anyhow::Result<Placed> {
        self.check_is_held(&source).await?;
        let path = self.new_path(&destination).await?;
        anyhow::ensure!(path != source.path, "the volume is in that place already");
        // Filling a replicated volume evicts no Pod.
        let reserve = if sampan_volumes_replicated::is_name(&destination.volume) {
            Reserve::none()
        } else {
            Reserve::of(&self.worker.settings)
        };

        let node = self.worker.name.clone();
        let agent_dir = self.worker.settings.agent_dir();
        let control = self.control.clone();
        let watched = [source.path.clone()];
        let name = destination.volume.clone();
        let target = path.clone();
        let claim = source.claim.clone();
        let images = self
            .guard()
            .edit(&claim, &source.path, |record| record.clone())
            .await
            .ok();
        let copy = blocking(move || {
            let directory = Directory::new(&destination.volume, &target);
            let replaced = directory.copy_from(&source.path, &node, &reserve, &control)?;
            // The copy is as old as its original.
            let position = source.position(&agent_dir);
            let is_recorded = position.is_some_and(|position| record(&target, None, &position));
            Ok((replaced, is_recorded))
        });
        // The task's end cancels a copy that is given up.
        let (replaced, is_recorded) = sampan_volumes::deadline::watch(&watched, copy).await??;
        self.guard()
            .exchange_record(&claim, &path, images, replaced.as_deref())
            .await;
        if !is_recorded {
            self.record_filled(&name, &path, None).await?;
        }
        Ok(Placed {
            replaced,
            path: Some(path),
        })
    }
}
