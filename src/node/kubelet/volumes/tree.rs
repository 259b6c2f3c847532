//! Bind mounts that include the mounts below their source.
//!
//! A plain recursive bind is a peer of the host's mounts, so unmounting it would unmount the host's disks too. These are slaves:
//! they follow the host, and never change it.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{CWD, StatVfsMountFlags, statvfs};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags,
    mount_bind_recursive, mount_change, mount_remount, move_mount, open_tree, unmount,
};
use sampan_util::mountinfo;

use super::mount::is_mount_point;

/// The extension of a mount point whose mounts were slaves before they were attached.
pub(super) const SLAVE_EXTENSION: &str = "slave";
/// How many directories [`hides_files`] reads.
const MAX_DIRECTORIES: usize = 1000;

/// `struct mount_attr` of `mount_setattr(2)`.
#[repr(C)]
struct MountAttributes {
    set: u64,
    clear: u64,
    propagation: u64,
    user_namespace: u64,
}

/// Returns a detached slave copy of the mounts at and below `source`, or `None` before Linux 5.12.
pub(super) fn clone_as_slave(
    source: BorrowedFd<'_>,
    read_only: bool,
) -> io::Result<Option<OwnedFd>> {
    const MOUNT_ATTR_RDONLY: u64 = 1;

    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH
        | OpenTreeFlags::AT_RECURSIVE;
    let tree = open_tree(source, "", flags)?;
    let attributes = MountAttributes {
        set: if read_only { MOUNT_ATTR_RDONLY } else { 0 },
        clear: 0,
        propagation: MountPropagationFlags::DOWNSTREAM.bits().into(),
        user_namespace: 0,
    };
    // SAFETY: the path and the attributes outlive the call, which only reads them, and the size is theirs.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | libc::AT_RECURSIVE,
            &raw const attributes,
            size_of::<MountAttributes>(),
        )
    };
    if result == 0 {
        return Ok(Some(tree));
    }
    match io::Error::last_os_error() {
        error if error.raw_os_error() == Some(libc::ENOSYS) => Ok(None),
        error => Err(error),
    }
}

/// Mounts the result of [`clone_as_slave`].
pub(super) fn attach(tree: OwnedFd, target: &Path) -> io::Result<()> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    Ok(move_mount(tree, "", CWD, target, flags)?)
}

/// Does the work of [`clone_as_slave`] and [`attach`] on an older kernel, one mount at a time.
pub(super) fn bind_stepwise(
    source: BorrowedFd<'_>,
    target: &Path,
    read_only: bool,
) -> io::Result<()> {
    mount_bind_recursive(format!("/proc/self/fd/{}", source.as_raw_fd()), target)?;
    make_slave(target)?;
    if !read_only {
        return Ok(());
    }

    let table = mountinfo::read()?;
    for row in table
        .iter()
        .filter(|row| row.mount_point.starts_with(target))
    {
        match restrict(&row.mount_point, MountFlags::RDONLY) {
            // Another mount covers this one, which is then out of the container's reach too.
            Err(Errno::NOENT | Errno::INVAL) => {}
            result => result?,
        }
    }
    Ok(())
}

/// Adds flags to a bind mount.
pub(crate) fn restrict(mount_point: &Path, flags: MountFlags) -> Result<(), Errno> {
    // A remount clears the flags that it does not repeat.
    let restrictions = StatVfsMountFlags::RDONLY
        | StatVfsMountFlags::NOSUID
        | StatVfsMountFlags::NODEV
        | StatVfsMountFlags::NOEXEC;
    let kept = statvfs(mount_point)?.f_flag & restrictions;
    let kept = MountFlags::from_bits_retain(kept.bits().try_into().unwrap_or_default());
    mount_remount(mount_point, MountFlags::BIND | flags | kept, "")
}

fn make_slave(path: &Path) -> io::Result<()> {
    let flags = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
    Ok(mount_change(path, flags)?)
}

/// Removes the bind at `target` with all mounts below it, and leaves the host's as they are.
pub(super) fn unbind(target: &Path) -> io::Result<()> {
    while is_mount_point(target)? {
        // Even a plain bind receives the disks that the host mounts later, as peers. The peers of a slave are only its own
        // copies, which have to go with it.
        if target.extension() != Some(SLAVE_EXTENSION.as_ref()) {
            make_slave(target)?;
        }
        unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
    }
    Ok(())
}

/// Whether the file system beneath a mount point has files there. Empty directories, as of further mount points, do not count.
#[expect(
    clippy::disallowed_methods,
    reason = "one file is enough, and every error is returned"
)]
pub(crate) fn hides_files(mount_point: &Path) -> io::Result<bool> {
    let Some((parent, name)) = mount_point.parent().zip(mount_point.file_name()) else {
        return Ok(false);
    };
    // A copy without the mounts below it, which ends with its descriptor.
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let bare = open_tree(CWD, parent, flags)?;
    let beneath = Path::new(&format!("/proc/self/fd/{}", bare.as_raw_fd())).join(name);
    if !fs::symlink_metadata(&beneath)?.is_dir() {
        return Ok(false);
    }

    let mut pending = vec![beneath];
    for _ in 0..MAX_DIRECTORIES {
        let Some(directory) = pending.pop() else {
            return Ok(false);
        };
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if !entry.file_type()?.is_dir() || pending.len() > MAX_DIRECTORIES {
                return Ok(true);
            }
            pending.push(entry.path());
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests;
