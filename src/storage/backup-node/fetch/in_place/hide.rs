//! Hides the directories that get a volume's replaced files from running containers that mount a parent of the volume.
//!
//! A restore does not stop those. The kubelet does the same for each container that starts later.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::fs::{Mode, OFlags};
use rustix::mount::MountFlags;
use rustix::thread::{LinkNameSpaceType, UnshareFlags};
use sampan_client::pod;
use sampan_config::VOLUME_WORK_DIRECTORY as WORK_DIRECTORY;
use sampan_util::disk;
use sampan_util::mountinfo::{self, MountInfo};
use sampan_volumes_backup_repository::blocking;

use super::Directory;
use crate::TaskRun;
use crate::freezer::PodCgroup;

impl TaskRun<'_> {
    /// Runs before the directory's files are replaced.
    pub(crate) async fn hide_replaced(&self, directory: Directory) -> anyhow::Result<Directory> {
        if directory.excludes.is_none() && !directory.is_file() {
            return Ok(directory);
        }
        let pods = self.own_pods().await?;
        let agent_dir = self.worker.settings.agent_dir();
        blocking(move || {
            let running = pods
                .iter()
                .filter_map(|pod| PodCgroup::find(&agent_dir, pod::uid(pod)));
            directory.hide_replaced(&Vec::from_iter(running))?;
            Ok(directory)
        })
        .await
    }
}

impl Directory {
    /// For a static volume. Blocking.
    fn hide_replaced(&self, pods: &[PodCgroup]) -> anyhow::Result<()> {
        let work = if self.is_file() || self.replaced_outside().is_some() {
            self.path.with_file_name(WORK_DIRECTORY)
        } else {
            self.path.join(WORK_DIRECTORY)
        };
        let Some(wanted) = disk::entry(&work)?.filter(|entry| entry.is_dir()) else {
            return Ok(());
        };

        let own = mountinfo::read()?;
        let mut seen = BTreeSet::from([Path::new("/proc/self/ns/mnt").metadata()?.ino()]);
        for process in pods.iter().flat_map(PodCgroup::processes) {
            // A process may end at any time.
            let Ok(namespace) = File::open(process.join("ns/mnt")) else {
                continue;
            };
            let Ok(Some(table)) = disk::read(&process.join("mountinfo")) else {
                continue;
            };
            if !seen.insert(namespace.metadata()?.ino()) {
                continue;
            }
            for path in paths_to(&work, &own, &mountinfo::parse(&table)) {
                cover(&namespace, &path, (wanted.dev(), wanted.ino())).with_context(|| {
                    format!("cannot hide {} from a running container", work.display())
                })?;
            }
        }
        Ok(())
    }
}

/// The paths at which a container with the mounts `theirs` may have a directory of the host.
fn paths_to(directory: &Path, own: &[MountInfo], theirs: &[MountInfo]) -> Vec<PathBuf> {
    let above = own
        .iter()
        .filter_map(|mount| Some((mount, directory.strip_prefix(&mount.mount_point).ok()?)));
    let Some((disk, relative)) =
        above.max_by_key(|(mount, _)| mount.mount_point.components().count())
    else {
        return Vec::new();
    };
    let on_disk = disk.root.join(relative);
    // Below a shared mount, ours would propagate to the host.
    let alike = theirs
        .iter()
        .filter(|mount| mount.fs_type == disk.fs_type && !mount.is_shared);
    let paths = alike.filter_map(|mount| {
        let inside = on_disk.strip_prefix(&mount.root).ok()?;
        inside.file_name().map(|_| mount.mount_point.join(inside))
    });
    paths.collect()
}

/// Mounts an empty directory on `path` in a mount namespace, if that is the directory with this device and inode.
fn cover(namespace: &File, path: &Path, wanted: (u64, u64)) -> io::Result<()> {
    let inside = || {
        // SAFETY: only this thread's root and working directory become its own.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS) }?;
        rustix::thread::move_into_link_name_space(
            namespace.as_fd(),
            Some(LinkNameSpaceType::Mount),
        )?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let Ok(found) = rustix::fs::open(path, flags, Mode::empty()).map(File::from) else {
            return Ok(());
        };
        let metadata = found.metadata()?;
        if (metadata.dev(), metadata.ino()) != wanted {
            return Ok(());
        }
        // Through the descriptor, since the container may swap the path.
        rustix::process::fchdir(&found)?;
        let flags = MountFlags::NODEV | MountFlags::NOSUID | MountFlags::NOEXEC;
        Ok(rustix::mount::mount(
            "tmpfs",
            ".",
            "tmpfs",
            flags,
            c"size=4k,nr_inodes=8,mode=755",
        )?)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, inside)?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_found_below_each_mount_of_a_parent() {
        let own = b"1 0 8:1 / / rw - ext4 a rw\n2 1 8:2 /@srv /srv rw - btrfs b rw\n";
        let theirs = b"3 0 0:1 / / rw - overlay c rw\n4 3 8:2 /@srv/site /files rw master:1 - btrfs b rw\n\
            5 3 8:2 /@srv /host rw shared:1 - btrfs b rw\n6 3 8:2 /@srv/other /other rw - btrfs b rw\n";
        let [own, theirs] = [&own[..], &theirs[..]].map(mountinfo::parse);
        assert_eq!(
            paths_to("/srv/site/.sampan-backup".as_ref(), &own, &theirs),
            [Path::new("/files/.sampan-backup")]
        );
    }
}
