//! Whether two paths draw on the same free space, and whether a rename leads from one to the other.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

const BTRFS_MAGIC: u32 = 0x9123_683e;

/// Whether two paths are on one file system, also in different btrfs subvolumes. `None` if one cannot be read.
pub fn share_disk(one: &Path, other: &Path) -> Option<bool> {
    Some(FileSystemId::of(one)? == FileSystemId::of(other)?)
}

/// Whether an entry of one directory can be renamed into the other. No rename leaves its mount or its btrfs subvolume.
pub fn can_rename(from: &Path, to: &Path) -> io::Result<bool> {
    // Kernels before 5.8 report the same ID for all mounts.
    let mount = |path: &Path| {
        statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).map(|found| found.stx_mnt_id)
    };
    Ok(from.metadata()?.dev() == to.metadata()?.dev() && mount(from) == mount(to))
}

/// Equal for all paths of one file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileSystemId {
    Device(u64),
    /// Each subvolume has a device number of its own.
    Btrfs(u64),
}

impl FileSystemId {
    /// `None` if the path cannot be read.
    fn of(path: &Path) -> Option<Self> {
        if u32::try_from(rustix::fs::statfs(path).ok()?.f_type) == Ok(BTRFS_MAGIC) {
            return Some(Self::of_btrfs(rustix::fs::statvfs(path).ok()?.f_fsid));
        }
        Some(Self::Device(path.metadata().ok()?.dev()))
    }

    /// The kernel derives the ID from the UUID, and mixes the subvolume's number into its upper half.
    fn of_btrfs(id: u64) -> Self {
        Self::Btrfs(id & u64::from(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_subvolume_is_of_its_file_system() {
        // As `statvfs` reports them for two btrfs images.
        let [root, subvolume, other] = [
            0xdfe2_fd7f_f7cf_4713,
            0xdfe2_fc7a_f7cf_4713,
            0xd41e_5414_27d5_e8c8,
        ]
        .map(FileSystemId::of_btrfs);
        assert_eq!(root, subvolume);
        assert_ne!(root, other);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_bind_mount_shares_the_disk_but_stops_a_rename() {
        let root = std::env::temp_dir().join(format!("sampan-rename-{}", std::process::id()));
        let inner = root.join("inner");
        std::fs::create_dir_all(&inner).unwrap();
        assert!(can_rename(&inner, &root).unwrap());
        rustix::mount::mount_bind(&inner, &inner).unwrap();
        let seen = (
            share_disk(&inner, &root),
            can_rename(&inner, &root).unwrap(),
        );
        rustix::mount::unmount(&inner, rustix::mount::UnmountFlags::DETACH).unwrap();
        assert_eq!(seen, (Some(true), false));
        assert_eq!(share_disk(&root, "/proc".as_ref()), Some(false));
        std::fs::remove_dir_all(&root).unwrap();
        assert_eq!(share_disk(&root, &root), None);
    }
}
