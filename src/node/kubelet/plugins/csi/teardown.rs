//! Unpublishes the CSI volumes of a Pod that has stopped.

use std::path::{Path, PathBuf};
use std::{fs, io};

use futures_util::future::join_all;
use sampan_util::{disk, task};

use super::CsiManager;
use super::api::VolumeAtPath;
use super::record::{MountStep, VolumeRecord};
use crate::dirs::PodDirs;
use crate::plugins::describe_failure;
use crate::volumes::mount;

#[derive(Debug, thiserror::Error)]
pub enum TeardownError {
    #[error("cannot unmount the subPaths: {0}")]
    Subpaths(io::Error),
    #[error("volume {handle:?}: {problem}")]
    Driver { handle: String, problem: String },
    #[error("cannot remove {}: {cause}", path.display())]
    Remove { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Record(disk::Error),
}

impl CsiManager {
    /// Unpublishes all volumes of a Pod, and releases those that no other Pod uses for unstaging.
    ///
    /// A volume that fails or hangs holds up no other. It keeps its record, so the next call tries it again.
    pub async fn tear_down(&self, dirs: &PodDirs) -> Result<(), Vec<TeardownError>> {
        let mut own = self.records().clone();
        own.retain(|file, _| file.starts_with(&dirs.root));
        if own.is_empty() {
            return Ok(());
        }

        // Binds of subPaths would keep the file system busy.
        let subpaths = dirs.root.join("volume-subpaths");
        let unmounted = task::spawn_blocking(move || mount::unmount_below(&subpaths)).await;
        unmounted
            .unwrap_or_else(|error| Err(io::Error::other(error)))
            .map_err(|error| vec![TeardownError::Subpaths(error)])?;

        let teardowns = own
            .iter()
            .map(|(file, record)| self.tear_down_volume(file, record));
        let results = join_all(teardowns).await;
        let errors: Vec<_> = results.into_iter().filter_map(Result::err).collect();
        if errors.is_empty() {
            Ok(())
        } else {
            Err(errors)
        }
    }

    async fn tear_down_volume(
        &self,
        file: &Path,
        known: &VolumeRecord,
    ) -> Result<(), TeardownError> {
        let _lock = self.lock(known).await;
        let Some(record) = self.records().get(file).cloned() else {
            return Ok(());
        };
        let may_be_published = record.reached >= MountStep::Publish;
        self.undo(
            "NodeUnpublishVolume",
            &record,
            &record.target,
            may_be_published,
        )
        .await?;

        match self.unshared_staging(file, &record) {
            Some(_) if record.reached >= MountStep::Stage => self.release(&record)?,
            Some(staging) => {
                self.undo("NodeUnstageVolume", &record, staging, false)
                    .await?;
            }
            None => {}
        }

        remove_mount_point(file)?;
        self.records().remove(file);
        self.nudge.notify_one();
        Ok(())
    }

    /// The staging path of the record in `file`, unless another record holds it too.
    pub(super) fn unshared_staging<'a>(
        &self,
        file: &Path,
        record: &'a VolumeRecord,
    ) -> Option<&'a Path> {
        let is_shared = self
            .records()
            .iter()
            .any(|(other_file, other)| other_file != file && other.holds_staging_of(record));
        record.staging.as_deref().filter(|_| !is_shared)
    }

    /// Has the driver unmount `path`, and removes it.
    pub(super) async fn undo(
        &self,
        method: &str,
        record: &VolumeRecord,
        path: &Path,
        may_be_mounted: bool,
    ) -> Result<(), TeardownError> {
        // The removal fails if something is mounted after all, and only then is the driver needed.
        let mount_point = self.dirs.resolve(path);
        if !may_be_mounted && remove_mount_point(&mount_point).is_ok() {
            return Ok(());
        }

        let failed = |problem| TeardownError::Driver {
            handle: record.volume_handle.clone(),
            problem,
        };
        let driver = self.driver(&record.driver_name).await.map_err(failed)?;
        let request = VolumeAtPath {
            volume_id: record.volume_handle.clone(),
            path: self.public(Some(path)),
        };
        match driver.try_call::<()>(method, request).await {
            Err(status) if !record.has_nothing_to_undo(status.code()) => {
                Err(failed(describe_failure(method, &status)))
            }
            _ => remove_mount_point(&mount_point),
        }
    }
}

/// Removes an empty directory or a file, and its parent if that is empty then. Never recursive:
/// whatever the driver has left there may be the volume's data.
fn remove_mount_point(path: &Path) -> Result<(), TeardownError> {
    let removed = match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => fs::remove_file(path),
        removed => removed,
    };
    match removed {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(TeardownError::Remove {
            path: path.to_owned(),
            cause,
        }),
        _ => {
            let _in_use = path.parent().map(fs::remove_dir);
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::dirs::Dirs;
    use crate::fixture;
    use crate::plugins::csi::volume::CsiVolume;

    #[tokio::test(start_paused = true)]
    async fn without_its_driver_only_a_volume_that_may_be_mounted_stays() {
        let root = std::env::temp_dir().join(format!("sampan-csi-{}", rand::random::<u64>()));
        let (dirs, context) = (Dirs::new(&root), fixture::context());
        let pod_dirs = dirs.of(&fixture::pod_of(json!({"containers": []})));
        let steps = [
            ("a-published", MountStep::Publish),
            ("b-never-mounted", MountStep::None),
            ("c-staged", MountStep::Stage),
            ("d-has-files", MountStep::None),
        ];
        for (name, reached) in steps {
            let mut volume = CsiVolume {
                name: name.to_owned(),
                ..CsiVolume::default()
            };
            volume.source.volume_handle = name.to_owned();
            let record = VolumeRecord {
                reached,
                is_attached: true,
                ..VolumeRecord::new("u-1", &volume, true)
            };
            record
                .save(&VolumeRecord::path(&pod_dirs, &volume))
                .unwrap();
        }
        let data = pod_dirs
            .root
            .join("volumes/kubernetes.io~csi/d-has-files/mount/data");
        fs::create_dir_all(&data).unwrap();

        let (client, recorder) = (context.client.clone(), context.recorder.clone());
        let start = || {
            let (client, recorder) = (client.clone(), recorder.clone());
            CsiManager::new(&dirs, root.clone(), "n", client, recorder, Arc::default())
        };
        let errors = start().tear_down(&pod_dirs).await.unwrap_err();
        // The Pod does not wait for the volume that is only staged, which a restart still knows.
        assert_eq!(errors.len(), 2, "{errors:?}");
        let in_use = start().in_use();
        let handles: Vec<_> = in_use
            .iter()
            .filter_map(|name| name.rsplit('^').next())
            .collect();
        assert_eq!(handles, ["a-published", "c-staged", "d-has-files"]);
        assert!(data.exists());
        fs::remove_dir_all(root).unwrap();
    }
}
