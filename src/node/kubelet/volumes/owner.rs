//! Applies `fsGroup` ownership to a volume. Upstream counterpart: `volume.SetVolumeOwnership`.
//!
//! Running containers may replace directories with symlinks meanwhile, so the walk opens one path
//! component at a time, relative to an open directory.

use super::Error;
use rustix::fs::{AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, chownat, fstat, openat};
use rustix::io::Errno;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

const READ_WRITE: u32 = 0o660;
const READ_ONLY: u32 = 0o440;
const ENTER: u32 = 0o110;
const SETGID: u32 = 0o2000;

/// Everything below `root` gets the group and its access; without a group nothing changes.
pub fn set(root: &Path, group: Option<u32>, read_only: bool) -> Result<(), Error> {
    let Some(group) = group else {
        return Ok(());
    };
    let access = if read_only { READ_ONLY } else { READ_WRITE };
    let failed = |error: Errno| Error::file("cannot apply fsGroup to", root)(error.into());
    let root = open(CWD, root).map_err(failed)?;
    give(&root, group, access).map_err(failed)
}

/// Whether the root directory already has the group and mode, for `OnRootMismatch`.
pub fn is_set(root: &Path, group: u32) -> bool {
    use std::os::unix::fs::MetadataExt;
    let wanted = wanted(0, true, READ_WRITE);
    let found = std::fs::symlink_metadata(root);
    found.is_ok_and(|found| found.gid() == group && found.mode() & wanted == wanted)
}

fn wanted(mode: u32, is_folder: bool, access: u32) -> u32 {
    match is_folder {
        true => mode | access | SETGID | ENTER,
        false => mode | access,
    }
}

/// A handle that neither follows a link nor waits for a pipe.
fn open(folder: BorrowedFd<'_>, name: impl rustix::path::Arg) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(folder, name, flags, Mode::empty())
}

/// NFS with root squash, exFAT and read-only mounts refuse new owners and modes. As upstream, the Pod starts anyway.
fn unless_refused(result: rustix::io::Result<()>) -> rustix::io::Result<()> {
    match result {
        Err(Errno::PERM | Errno::ACCESS | Errno::ROFS | Errno::NOTSUP | Errno::INVAL) => Ok(()),
        result => result,
    }
}

/// A directory comes after its content, so that `OnRootMismatch` resumes a walk that was interrupted.
fn give(file: &OwnedFd, group: u32, access: u32) -> rustix::io::Result<()> {
    let found = fstat(file)?;
    let kind = FileType::from_raw_mode(found.st_mode);
    let is_folder = kind == FileType::Directory;
    if is_folder {
        give_content(file, group, access)?;
    }

    let gid = Some(Gid::from_raw(group));
    unless_refused(chownat(file, "", None, gid, AtFlags::EMPTY_PATH))?;
    if kind == FileType::Symlink {
        return Ok(());
    }
    let mode = wanted(found.st_mode & 0o7777, is_folder, access);
    // `fchmod` does not work on an `O_PATH` descriptor.
    let itself = format!("/proc/self/fd/{}", file.as_raw_fd());
    unless_refused(rustix::fs::chmod(itself, Mode::from_raw_mode(mode)))
}

fn give_content(file: &OwnedFd, group: u32, access: u32) -> rustix::io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let folder = openat(file, ".", flags, Mode::empty())?;
    for entry in Dir::read_from(&folder)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        match open(std::os::fd::AsFd::as_fd(&folder), name) {
            Ok(inner) => give(&inner, group, access)?,
            // Removed since it was listed.
            Err(Errno::NOENT) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    #[test]
    fn all_in_it_is_the_groups_and_nothing_behind_a_link() {
        let root = std::env::temp_dir().join(format!("sampan-owner-{}", std::process::id()));
        let (volume, outside) = (root.join("volume"), root.join("outside"));
        fs::create_dir_all(volume.join("sub")).unwrap();
        fs::create_dir_all(&outside).unwrap();
        for file in [volume.join("sub/key"), outside.join("key")] {
            fs::write(&file, "").unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        }
        symlink(&outside, volume.join("link")).unwrap();
        let group = fs::metadata(&root).unwrap().gid();
        assert!(!is_set(&volume, group));
        set(&volume, Some(group), false).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;
        assert_eq!(mode(&volume.join("sub")) & 0o2770, 0o2770);
        assert_eq!(mode(&volume.join("sub/key")), 0o660);
        assert_eq!(mode(&outside.join("key")), 0o600);
        assert!(is_set(&volume, group) && !is_set(&volume, group + 1));
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn a_file_that_refuses_the_group_does_not_fail_the_volume() {
        use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
        let volume = std::env::temp_dir().join(format!("sampan-refuse-{}", std::process::id()));
        fs::create_dir_all(&volume).unwrap();
        let file = fs::File::create(volume.join("fixed")).unwrap();
        // Root is refused by the flag, anybody else by the foreign group.
        let flags = ioctl_getflags(&file).unwrap_or(IFlags::empty());
        let _only_root = ioctl_setflags(&file, flags | IFlags::IMMUTABLE);
        let result = set(&volume, Some(54321), false);
        let _only_root = ioctl_setflags(&file, flags);
        assert!(result.is_ok(), "{result:?}");
        assert_eq!(fs::metadata(&volume).unwrap().mode() & 0o2070, 0o2070);
        fs::remove_dir_all(volume).unwrap();
    }
}
