//! Whether two paths draw on the same free space.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

const BTRFS_MAGIC: u32 = 0x9123_683e;

/// Equal for all paths of one file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileSystemId {
    Device(u64),
    /// Each subvolume has a device number of its own.
    Btrfs(u64),
}

impl FileSystemId {
    /// `None` if the path cannot be read.
    pub(crate) fn of(path: &Path) -> Option<Self> {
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
}
