//! Tries what the runtime needs from the host. Capabilities and file system types do not tell: root of a user namespace has
//! every capability, and only some versions of ZFS carry an overlay.

use std::ffi::CString;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::{fs, io};

use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use sampan_util::disk;

use super::Error;
use super::info::DEFAULT_SNAPSHOTTER;

/// Copies each layer, and so works on any file system.
const NATIVE_SNAPSHOTTER: &str = "native";

/// Whether the kernel accepts the lowest OOM score that the runtime sets.
pub(super) fn may_lower_oom_score() -> bool {
    const SCORE: &str = "/proc/self/oom_score_adj";
    fs::read(SCORE)
        .and_then(|own| fs::write(SCORE, "-999").and_then(|()| fs::write(SCORE, own)))
        .is_ok()
}

/// The snapshotter that has the images below containerd's `root`, or else one that works there.
pub(super) fn snapshotter(root: &Path) -> Result<&'static str, Error> {
    let has_images = |name: &str| {
        let snapshots =
            disk::list(&root.join(format!("io.containerd.snapshotter.v1.{name}/snapshots")));
        snapshots.map(|all| all.is_some_and(|all| !all.is_empty()))
    };
    let is_overlay = match (
        has_images(DEFAULT_SNAPSHOTTER)?,
        has_images(NATIVE_SNAPSHOTTER)?,
    ) {
        (true, false) => true,
        (false, true) => false,
        // A full disk says nothing about overlays, and must not keep a node from evicting its Pods.
        _ => can_mount_overlay(root).unwrap_or(true),
    };
    if is_overlay {
        return Ok(DEFAULT_SNAPSHOTTER);
    }
    tracing::warn!(
        "using the native snapshotter, which copies the image for each container; overlayfs needs a data directory on ext4, XFS, btrfs or ZFS 2.2"
    );
    Ok(NATIVE_SNAPSHOTTER)
}

fn can_mount_overlay(root: &Path) -> io::Result<bool> {
    let trial = root.join("overlay-trial");
    let merged = trial.join("merged");
    // A start that was killed may have left its mount.
    _ = unmount(&merged, UnmountFlags::DETACH);
    for name in ["lower", "upper", "work", "merged"] {
        fs::create_dir_all(trial.join(name))?;
    }

    // The data directory's own path may have a comma or a colon.
    let open = fs::File::open(&trial)?;
    let base = format!("/proc/self/fd/{}", open.as_raw_fd());
    let options = CString::new(format!(
        "lowerdir={base}/lower,upperdir={base}/upper,workdir={base}/work"
    ))?;
    let mounted = mount(
        "overlay",
        &merged,
        "overlay",
        MountFlags::empty(),
        Some(&*options),
    );
    if mounted.is_ok() {
        unmount(&merged, UnmountFlags::DETACH)?;
    }
    fs::remove_dir_all(trial)?;
    match mounted {
        Ok(()) => Ok(true),
        Err(Errno::INVAL | Errno::NODEV | Errno::PERM | Errno::ACCESS) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn the_snapshotter_is_tried_only_on_a_node_without_images() {
        let root = std::env::temp_dir().join(format!("sampan-snapshotter-{}", std::process::id()));
        fs::create_dir_all(&root).unwrap();
        mount("tmpfs", &root, "tmpfs", MountFlags::empty(), None).unwrap();
        for name in ["l", "u", "w", "overlay", "a,b"] {
            fs::create_dir(root.join(name)).unwrap();
        }
        let options = CString::new(format!(
            "lowerdir={0}/l,upperdir={0}/u,workdir={0}/w",
            root.display()
        ))
        .unwrap();
        mount(
            "overlay",
            root.join("overlay"),
            "overlay",
            MountFlags::empty(),
            Some(&*options),
        )
        .unwrap();

        let chosen = [("a,b", "native"), ("overlay", "overlayfs")].map(|(place, used)| {
            let place = root.join(place);
            let when_empty = snapshotter(&place).unwrap();
            fs::create_dir_all(
                place.join(format!("io.containerd.snapshotter.v1.{used}/snapshots/1")),
            )
            .unwrap();
            [when_empty, snapshotter(&place).unwrap()]
        });
        unmount(&root, UnmountFlags::DETACH).unwrap();
        fs::remove_dir(root).unwrap();
        assert_eq!(chosen, [["overlayfs", "native"], ["native", "overlayfs"]]);
    }
}
