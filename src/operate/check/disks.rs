//! The file systems that hold this machine's data: how full they are, and whether they respond.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::StatVfs;
use sampan_config::Settings;
use sampan_kubelet::eviction::Signal;
use sampan_util::mountinfo::{self, MountInfo};

/// A disk is reported when no more than a tenth of it is free beyond the eviction threshold, and no more than this.
const MAX_HEADROOM_BYTES: u64 = 10 << 30;
const MAX_MOUNTS: usize = 64;
const LOCAL_TYPES: [&str; 9] = [
    "bcachefs", "btrfs", "exfat", "ext3", "ext4", "f2fs", "ntfs3", "xfs", "zfs",
];
const NETWORK_TYPES: [&str; 5] = ["ceph", "cifs", "nfs", "nfs4", "smb3"];

/// Names the largest paths on the disk of a path.
pub type DiskScanner = fn(&Path) -> Option<String>;

#[derive(Debug, Default)]
pub(super) struct Disks {
    pub(super) filling: Vec<FillingDisk>,
    /// Mount points, with the type of their file system.
    pub(super) hanging: Vec<(PathBuf, String)>,
    /// The capacity and the used percentage of each disk in `filling`.
    pub(super) reported: Vec<(u64, u64)>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct FillingDisk {
    pub(super) path: PathBuf,
    pub(super) used_percent: u64,
    /// It runs out of inodes, not of bytes.
    pub(super) lacks_inodes: bool,
    /// At how many percent Pods are evicted; `None` if the kubelet does not watch this disk.
    pub(super) eviction_percent: Option<u64>,
    /// Names the data that was set aside on it.
    pub(super) replaced: Option<String>,
    pub(super) largest: Option<String>,
}

/// In bytes, then in inodes: what is available, and the capacity.
type Space = [(u64, u64); 2];

fn space_of(disk: &StatVfs) -> Space {
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    [
        (bytes(disk.f_bavail), bytes(disk.f_blocks)),
        (disk.f_favail, disk.f_files),
    ]
}

impl FillingDisk {
    /// `reserve` is the kubelet's eviction threshold in bytes, or 0.
    fn of(path: &Path, [bytes, inodes]: Space, reserve: u64) -> Option<Self> {
        let used = |(available, capacity): (u64, u64)| {
            let used = capacity.saturating_sub(available) as f64;
            (used * 100.0 / capacity as f64).round() as u64
        };
        let lacks_bytes = bytes.1 > 0 && bytes.0 < reserve + (bytes.1 / 10).min(MAX_HEADROOM_BYTES);
        let lacks_inodes = !lacks_bytes && inodes.0 < inodes.1 / 10;
        (lacks_bytes || lacks_inodes).then(|| Self {
            path: path.to_owned(),
            used_percent: used(if lacks_inodes { inodes } else { bytes }),
            lacks_inodes,
            eviction_percent: (lacks_bytes && reserve > 0).then(|| used((reserve, bytes.1))),
            replaced: None,
            largest: None,
        })
    }
}

fn is_remote(mount: &MountInfo) -> bool {
    let kind = mount.fs_type.split('.').next().unwrap_or_default();
    kind == "fuse" || NETWORK_TYPES.contains(&kind)
}

/// The mounts that may hang, and the disks that the owner has put into `/etc/fstab`.
fn watched(mounts: Vec<MountInfo>, fstab: &str) -> Vec<MountInfo> {
    let entries = fstab
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    let points = entries.filter_map(|line| line.split_whitespace().nth(1));
    let points: Vec<PathBuf> = points.map(|one| one.replace(r"\040", " ").into()).collect();
    let is_disk = |mount: &MountInfo| {
        LOCAL_TYPES.contains(&mount.fs_type.as_str())
            && points.contains(&mount.mount_point)
            && !mount.mount_point.starts_with("/boot")
    };
    let all = mounts.into_iter();
    let chosen = all.filter(|mount| is_remote(mount) || is_disk(mount));
    chosen.take(MAX_MOUNTS).collect()
}

fn eviction_reserve(settings: &Settings, capacity: u64) -> u64 {
    if settings.disable_agent {
        return 0;
    }
    let mut kubelet = sampan_kubelet::Settings::new("", settings.agent_dir());
    // Invalid arguments are reported when the node starts.
    drop(sampan_kubelet::arguments::apply(
        &mut kubelet,
        &settings.kubelet_args,
    ));
    kubelet.eviction.reserve(Signal::NodeFs, capacity)
}

impl Disks {
    /// `None` before the data directory exists.
    pub(super) fn read(settings: &Settings, scan: DiskScanner, timeout: Duration) -> Option<Self> {
        let scan = Some(scan);
        let data = rustix::fs::statvfs(&settings.data_dir).ok()?;
        let fstab = std::fs::read_to_string("/etc/fstab").unwrap_or_default();
        let mounts = watched(mountinfo::read().unwrap_or_default(), &fstab);
        // All at once, as the mounts of one NAS hang together.
        let results: Vec<_> = std::thread::scope(|scope| {
            let calls = mounts.iter().map(|mount| {
                scope.spawn(move || sampan_host::mounts::stat(&mount.mount_point, timeout))
            });
            let calls: Vec<_> = calls.collect();
            calls.into_iter().map(|call| call.join()).collect()
        });

        let mut disks = Self::default();
        let reserve = eviction_reserve(settings, space_of(&data)[0].1);
        disks.add(&settings.data_dir, space_of(&data), reserve, scan);
        for (mount, result) in mounts.iter().zip(results) {
            match result {
                Ok(Err(error)) if error.kind() == ErrorKind::TimedOut => {
                    let (point, kind) = (mount.mount_point.clone(), mount.fs_type.clone());
                    disks.hanging.push((point, kind));
                }
                // A FUSE file system may make up its size.
                Ok(Ok(disk)) if !mount.fs_type.starts_with("fuse") => {
                    let is_writable = !disk.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY);
                    if is_writable {
                        disks.add(
                            &mount.mount_point,
                            space_of(&disk),
                            0,
                            scan.filter(|_| !is_remote(mount)),
                        );
                    }
                }
                _ => {}
            }
        }
        for disk in &mut disks.filling {
            disk.replaced = sampan_backup::replaced::describe_on_disk(settings, &disk.path);
        }
        Some(disks)
    }

    fn add(&mut self, path: &Path, space: Space, reserve: u64, scan: Option<DiskScanner>) {
        let Some(mut filling) = FillingDisk::of(path, space, reserve) else {
            return;
        };
        // Subvolumes and bind mounts of one disk have its size and its usage.
        let identity = (space[0].1, filling.used_percent);
        if !self.reported.contains(&identity) {
            self.reported.push(identity);
            filling.largest = scan.and_then(|scan| scan(path));
            self.filling.push(filling);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_reported_some_way_before_pods_are_evicted() {
        const GIB: u64 = 1 << 30;
        for (free, capacity, free_inodes, expected) in [
            (5, 32, 500, None),
            (4, 32, 500, Some((88, false, Some(95)))),
            (75, 250, 500, None),
            (400, 4000, 500, None),
            (205, 4000, 500, Some((95, false, Some(95)))),
            (20, 32, 50, Some((95, true, None))),
            (0, 0, 500, None),
        ] {
            let space = [(free * GIB, capacity * GIB), (free_inodes, 1000)];
            let found = FillingDisk::of(Path::new("/"), space, capacity * GIB / 20);
            let found = found.map(|one| (one.used_percent, one.lacks_inodes, one.eviction_percent));
            assert_eq!(found, expected, "{free} of {capacity} GiB");
        }
    }

    #[test]
    fn network_mounts_and_the_disks_of_fstab_are_watched() {
        let rows = [
            ("/", "ext4"),
            ("/boot", "ext4"),
            ("/media/stick", "exfat"),
            ("/mnt/my\\040disk", "xfs"),
            ("/mnt/nas", "nfs4"),
            ("/mnt/cloud", "fuse.rclone"),
            ("/sys/fs/fuse/connections", "fusectl"),
        ];
        let table = rows.map(|(point, kind)| format!("2 1 0:1 / {point} rw - {kind} source rw\n"));
        let fstab = "a / ext4\nb /boot ext4\n# /media/stick\nc /mnt/my\\040disk xfs\n";
        let found = watched(mountinfo::parse(table.concat().as_bytes()), fstab);
        let points: Vec<PathBuf> = found.into_iter().map(|one| one.mount_point).collect();
        let expected = ["/", "/mnt/my disk", "/mnt/nas", "/mnt/cloud"];
        assert_eq!(points, expected.map(PathBuf::from));
    }

    #[test]
    fn a_second_disk_of_the_same_model_is_reported_and_a_bind_mount_is_not() {
        let mut disks = Disks::default();
        for (path, free) in [("/first", 500), ("/second", 20), ("/bind", 20)] {
            disks.add(Path::new(path), [(free, 1000), (9, 10)], 0, None);
        }
        assert!(matches!(&disks.filling[..], [one] if one.path == Path::new("/second")));
    }
}
