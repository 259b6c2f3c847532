//! How much of its disk a restore may fill.
//!
//! Backups keep clear of the kubelet's eviction threshold. A volume that had grown beyond it must still come back.

use std::path::{Path, PathBuf};

use sampan_config::{Settings, VOLUME_WORK_DIRECTORY as WORK_DIRECTORY};
use sampan_util::disk;
use sampan_util::file_system::share_disk;
use sampan_volumes_backup_core::snapshot::Snapshot;
use sampan_volumes_backup_repository::restic::Restic;

use super::Directory;

/// A disk counts as empty while no more than one of this many blocks is used: by the file system itself, or an app's first files.
const EMPTY_SHARE: u64 = 10;

/// The free space that a download leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Headroom {
    /// The kubelet's eviction threshold, and the margin.
    Reserve,
    /// A margin for the Pods that write to the disk meanwhile.
    Margin,
    None,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Situation {
    /// The kubelet evicts Pods if this disk fills.
    is_nodes_disk: bool,
    is_disk_empty: bool,
    /// The volume's directory is missing or has no files.
    is_volume_empty: bool,
    /// The snapshot is of this claim on this node, which had the space for it.
    is_returning: bool,
}

impl Situation {
    /// `incoming` is the empty directory that gets the download.
    pub(super) fn observe(
        volume: &Directory,
        incoming: &Path,
        restic: &Restic,
        snapshot: &Snapshot,
    ) -> Self {
        let settings = Settings {
            data_dir: restic.data_dir.clone(),
            ..Settings::default()
        };
        let is_data =
            |path: &PathBuf| !path.ends_with(WORK_DIRECTORY) && !path.ends_with("lost+found");
        // What cannot be read may have files, and gets no more space than such a volume.
        let has_files =
            disk::list(&volume.path).map_or(true, |all| all.iter().flatten().any(is_data));
        let claim = format!("_{}", snapshot.host.replace('/', "_"));
        let is_same_claim = snapshot.volume == volume.volume || volume.name.ends_with(&claim);
        let node = sampan_data_dir::stored_node_name(&settings);

        Self {
            is_nodes_disk: share_disk(&settings.agent_dir(), incoming).unwrap_or(true),
            is_disk_empty: rustix::fs::statvfs(incoming).is_ok_and(|disk| {
                disk.f_blocks.saturating_sub(disk.f_bfree) <= disk.f_blocks / EMPTY_SHARE
            }),
            is_volume_empty: !has_files,
            is_returning: is_same_claim && node.as_ref() == Some(&snapshot.node),
        }
    }

    pub(super) fn headroom(self) -> Headroom {
        let may_take_all = self.is_returning || !self.is_nodes_disk;
        if self.is_disk_empty || (self.is_volume_empty && may_take_all) {
            Headroom::None
        } else if self.is_nodes_disk {
            Headroom::Reserve
        } else {
            Headroom::Margin
        }
    }
}

/// Counts the blocks that only root may use, as restic does here and the volume's Pods may have done.
pub(crate) fn check_fits(directory: &Path, needed: u64) -> anyhow::Result<()> {
    let disk = rustix::fs::statvfs(directory)?;
    let free = disk.f_bfree.saturating_mul(disk.f_frsize);
    anyhow::ensure!(
        needed <= free,
        "not enough free space in {}: {} MiB are needed, {} MiB are free",
        directory.display(),
        needed.div_ceil(1 << 20),
        free >> 20
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lost_data_may_fill_a_disk() {
        for (case, [is_nodes_disk, is_disk_empty, is_volume_empty, is_returning], expected) in [
            ("a new disk", [1, 1, 0, 0], Headroom::None),
            (
                "the last volume of a restored node",
                [1, 0, 1, 1],
                Headroom::None,
            ),
            (
                "the last volume of a data disk",
                [0, 0, 1, 0],
                Headroom::None,
            ),
            ("a second copy, or a move", [1, 0, 1, 0], Headroom::Reserve),
            ("beside the present data", [1, 0, 0, 1], Headroom::Reserve),
            ("the same on a data disk", [0, 0, 0, 1], Headroom::Margin),
        ] {
            let situation = Situation {
                is_nodes_disk: is_nodes_disk == 1,
                is_disk_empty: is_disk_empty == 1,
                is_volume_empty: is_volume_empty == 1,
                is_returning: is_returning == 1,
            };
            assert_eq!(situation.headroom(), expected, "{case}");
        }
    }
}
