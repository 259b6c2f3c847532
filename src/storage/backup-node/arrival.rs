//! The task that checks whether this node can take an app's volumes and devices. It changes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use sampan_util::file_system::share_disk;
use sampan_util::text::shell_word;
use sampan_util::{disk, fstab, mountinfo};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::task::ArrivingVolume;
use sampan_volumes_backup_core::task::reply::Obstacles;
use sampan_volumes_backup_repository::blocking;
use sampan_volumes_backup_repository::control::Reserve;

use crate::TaskRun;
use crate::recover_static::has_own_files;
use crate::static_volume::content::{lacks_data_disk, mount_point, nearest_existing};

/// The beginnings of the types of file systems that several machines may have mounted.
const NETWORK_TYPES: [&str; 7] = ["nfs", "cifs", "smb", "fuse.", "ceph", "9p", "virtiofs"];

impl TaskRun<'_> {
    /// Reports every obstacle, so that the owner can remove them all at once.
    pub(super) async fn check_arrival(
        &self,
        arriving: Vec<ArrivingVolume>,
        host_paths: Vec<PathBuf>,
    ) -> anyhow::Result<Obstacles> {
        if !arriving.is_empty() {
            // This proves that the node can download, and installs restic if it is missing.
            self.probe().await?;
        }
        let mut volumes = Vec::new();
        for arrival in arriving {
            let destination = &arrival.destination;
            let volume = Volume::get(&self.client, &destination.volume).await?;
            let mut volume =
                volume.with_context(|| format!("claim {} has no volume", destination.claim))?;
            volume.path = self.path_of(destination).await?;
            volumes.push((volume, arrival));
        }

        let settings = self.worker.settings.clone();
        let obstacles = blocking(move || {
            let mut obstacles = Vec::new();
            // By the mount points of the disks.
            let mut needed = BTreeMap::<PathBuf, u64>::new();
            for (volume, arrival) in &volumes {
                match check_directory(volume, arrival.may_have_files) {
                    Ok(()) if arrival.may_have_files => {}
                    Ok(()) => {
                        let sum = needed.entry(mount_point(&volume.path)?).or_default();
                        *sum = sum.saturating_add(arrival.bytes);
                    }
                    Err(obstacle) => obstacles.push(format!("{obstacle:#}")),
                }
            }
            for (disk, bytes) in needed {
                // Only the node's own disk has an eviction threshold.
                let reserve = if share_disk(&settings.agent_dir(), &disk) == Some(false) {
                    Reserve::none()
                } else {
                    Reserve::of(&settings)
                };
                obstacles.extend(
                    reserve
                        .check(&disk, bytes)
                        .err()
                        .map(|error| error.to_string()),
                );
            }
            let absent = host_paths
                .iter()
                .filter_map(|path| check_exists(path).err());
            obstacles.extend(absent.map(|obstacle| format!("{obstacle:#}")));
            Ok(obstacles)
        });
        Ok(Obstacles {
            obstacles: obstacles.await?,
        })
    }
}

fn check_exists(path: &Path) -> anyhow::Result<()> {
    fstab::check(path)?;
    anyhow::ensure!(disk::exists(path)?, "{} is missing", path.display());
    Ok(())
}

fn check_directory(volume: &Volume, may_have_files: bool) -> anyhow::Result<()> {
    let path = &volume.path;
    fstab::check(path)?;
    if !volume.is_static {
        return Ok(());
    }

    if let Some(former) = volume.status().mount_point {
        anyhow::ensure!(
            !lacks_data_disk(nearest_existing(path)?, &former)?,
            "{} belongs on a disk at {}, and none is mounted there",
            path.display(),
            former.display()
        );
    }
    // A single file is set aside.
    if may_have_files || volume.is_file() || !has_own_files(volume)? {
        return Ok(());
    }
    let word = shell_word(&path.to_string_lossy());
    let shown = path.display();
    // Renaming a directory of a NAS would take it from the running app.
    anyhow::ensure!(
        !is_on_network(path)?,
        "{shown} has files already, on a network share. If that is the directory that the app uses now, add `--shared {word}`"
    );
    let time = sampan_data_dir::replaced::timestamp(jiff::Timestamp::now());
    anyhow::bail!(
        "{shown} has files already; set them aside there with `sudo mv -T {word} {word}.old-{time}`"
    )
}

fn is_on_network(path: &Path) -> anyhow::Result<bool> {
    let point = mount_point(path)?;
    let mut mounts = mountinfo::read()?.into_iter();
    Ok(mounts.any(|mount| {
        mount.mount_point == point
            && NETWORK_TYPES
                .iter()
                .any(|kind| mount.fs_type.starts_with(kind))
    }))
}
