//! The ext4 file system on a volume's device, and the processes that use it.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use sampan_host::programs::command;
use sampan_util::disk;
use sampan_util::mountinfo::{self, MountInfo};

use super::setup::MOUNT_POINTS;
use super::{DATA, Error, Slot, VOLUMES, at, make_directory, run_within, unless_missing};

pub(super) const DRBD_MAJOR: u32 = 147;
/// A check or a resize of a large file system takes long, and should not be interrupted.
const TIMEOUT: Duration = Duration::from_hours(6);
/// A flush ends when it is done. Its caller follows the progress.
const FLUSH_TIMEOUT: Duration = Duration::MAX;
/// The image starts as zeros, so neither inode tables nor the journal need to be cleared.
const FORMAT: &str = "mke2fs -q -F -t ext4 -T default -b 4096 -I 256 -m 0 -E nodiscard,lazy_itable_init=1,lazy_journal_init=1";
/// The same on every distribution, so that the standby's tools can check what the primary's have made.
const FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,large_file,huge_file,dir_nlink,extra_isize,metadata_csum";
/// Without discards, Linux 6.1 logs an error for each request to zero a range.
const NO_ZEROING: &str = "UNIX_IO_NOZEROOUT";
const MOUNT: &str = "mount -t ext4 -o noatime,noinit_itable,errors=remount-ro";
/// In the exit code of e2fsck.
const ERRORS_LEFT: i32 = 4;
/// What e2fsck says of a file system that a newer mke2fs has made with its own defaults.
const UNKNOWN_FEATURE: &str = "has unsupported feature";

impl Slot {
    fn device_path(&self) -> String {
        format!("/dev/drbd{}", self.number)
    }

    pub(super) fn mount_point(&self) -> PathBuf {
        Path::new(VOLUMES).join(&self.volume)
    }

    pub(crate) fn format(&self, creates_data_directory: bool) -> Result<(), Error> {
        let content = self.file("content");
        make_directory(&content)?;
        if creates_data_directory {
            make_directory(content.join(DATA))?;
            at(content.join(DATA), |path| {
                fs::set_permissions(path, Permissions::from_mode(0o777))
            })?;
        }
        run_within(
            TIMEOUT,
            command(FORMAT)
                .env(NO_ZEROING, "1")
                .args(["-O", FEATURES, "-d"])
                .arg(content)
                .arg(self.device_path()),
        )
    }

    pub(crate) fn mount(&self) -> Result<(), Error> {
        // Other codes mean that it has repaired something, or that a container still has the file system mounted.
        match run_within(TIMEOUT, command("e2fsck -p").arg(self.device_path())) {
            Err(Error::Command { output, .. }) if output.contains(UNKNOWN_FEATURE) => {
                tracing::warn!(
                    volume = self.volume,
                    "e2fsck is too old for this volume, so only the kernel checks it; upgrade e2fsprogs"
                );
            }
            Err(
                error @ Error::Command {
                    code: Some(code), ..
                },
            ) if code & ERRORS_LEFT != 0 => return Err(error),
            _ => {}
        }
        make_directory(Path::new(MOUNT_POINTS).join(&self.volume))?;
        run_within(
            TIMEOUT,
            command(MOUNT)
                .arg(self.device_path())
                .arg(self.mount_point()),
        )
    }

    pub(crate) fn grow_filesystem(&self) -> Result<(), Error> {
        run_within(TIMEOUT, command("resize2fs").arg(self.device_path()))
    }

    /// Flushes, unmounts and demotes, however long that takes. The kernel refuses the demotion while a process still uses the
    /// volume, and so proves that all data is written.
    pub(crate) fn release(&self) -> Result<(), Error> {
        // An unmount flushes only if it ends the last use, and a backup or a shell may outlast it.
        if let Some(mount) = self.mounts_of("self".as_ref())?.into_iter().next()
            && let Err(error) = run_within(FLUSH_TIMEOUT, command("sync -f").arg(mount.mount_point))
        {
            tracing::warn!(volume = self.volume, %error, "cannot flush a replicated volume");
        }
        self.unmount_everywhere(FLUSH_TIMEOUT)?;
        self.setup("secondary")
    }

    /// That includes the kubelet's mounts for `subPath`.
    pub(super) fn unmount_everywhere(&self, timeout: Duration) -> Result<(), Error> {
        // One unmount can take others with it, through propagation.
        while let Some(mount) = self.mounts_of("self".as_ref())?.pop() {
            run_within(timeout, command("umount -l").arg(mount.mount_point))?;
        }
        // This also detaches the copies in other mount namespaces, as of a monitoring Pod that mounts the host's root.
        at(Path::new(MOUNT_POINTS).join(&self.volume), |path| {
            unless_missing(fs::remove_dir(path))
        })
    }

    /// Kills the containers that have the volume, or a part of it, as one of their own mounts.
    pub(super) fn kill_users(&self) -> Result<(), Error> {
        let namespace = |process: &Path| {
            fs::metadata(process.join("ns/mnt"))
                .map(|one| one.ino())
                .ok()
        };
        let own = namespace("/proc/self".as_ref());

        for process in disk::list("/proc".as_ref())?.unwrap_or_default() {
            let name = process.file_name().and_then(|name| name.to_str());
            let Some(pid) = name.and_then(|name| Pid::from_raw(name.parse().ok()?)) else {
                continue;
            };
            // Services of the host with a mount namespace of their own see the mounts for `subPath` too.
            let is_users = |mount: &MountInfo| {
                mount.root != Path::new("/")
                    && !mount
                        .mount_point
                        .iter()
                        .any(|name| name == "volume-subpaths")
            };
            if namespace(&process) != own && self.mounts_of(&process)?.iter().any(is_users) {
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        Ok(())
    }

    /// A process that has ended has none.
    fn mounts_of(&self, process: &Path) -> Result<Vec<MountInfo>, Error> {
        let has_ended = |cause: &io::Error| {
            matches!(
                Errno::from_io_error(cause),
                Some(Errno::SRCH | Errno::INVAL)
            )
        };
        let table = match disk::read(&Path::new("/proc").join(process).join("mountinfo")) {
            Err(disk::Error::Unreadable { cause, .. }) if has_ended(&cause) => Vec::new(),
            table => table?.unwrap_or_default(),
        };
        let device = format!("{DRBD_MAJOR}:{}", self.number);
        let is_of_device =
            |line: &&[u8]| line.split(|byte| *byte == b' ').nth(2) == Some(device.as_bytes());
        Ok(table
            .split(|byte| *byte == b'\n')
            .filter(is_of_device)
            .flat_map(mountinfo::parse)
            .collect())
    }
}
