//! The directory of a volume.

use std::ffi::{CString, OsStr};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, openat, unlinkat};
use rustix::io::Errno;
use sampan_client::ObjectKey;

const MAX_NAME_BYTES: usize = 255;
/// Each level holds a file descriptor and a stack frame.
const MAX_DEPTH: usize = 512;

/// Named as in k3s, so that users can identify a volume's directory.
pub fn name(volume: &str, claim: &ObjectKey) -> String {
    let name = format!("{}{}_{}", prefix(volume), claim.namespace, claim.name);
    name.chars().take(MAX_NAME_BYTES).collect()
}

/// How the name of a volume's directory begins. A converted volume can have any name, but no directory of the owner's may
/// pass for its own.
fn prefix(volume: &str) -> String {
    format!("pvc-{}_", volume.strip_prefix("pvc-").unwrap_or(volume))
}

/// Whether `path` has the form of this volume's directory. Nothing else is mounted or deleted.
pub fn belongs_to(path: &Path, volume: &str) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    path.is_absolute()
        && !path.components().any(|part| part == Component::ParentDir)
        && name.is_some_and(|name| name.starts_with(&prefix(volume)))
}

/// Any user of a Pod may write to the volume; users of the host cannot reach it through a parent that we create.
pub fn create(path: &Path) -> io::Result<()> {
    sampan_util::fstab::check_volume(path).map_err(io::Error::other)?;
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    directory.set_permissions(Permissions::from_mode(0o777))?;
    // The PersistentVolume will survive a power cut, so its directory must too.
    directory.sync_all()?;
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

/// Returns the directory's real parent and its name, unless anything is mounted inside.
pub(super) fn check_unmounted(path: &Path) -> io::Result<(PathBuf, &OsStr)> {
    let (parent, name) = path
        .parent()
        .zip(path.file_name())
        .ok_or(ErrorKind::InvalidInput)?;
    // A missing parent is an error: the disk with the data may only be unmounted.
    let parent = fs::canonicalize(parent)?;
    let mounts = sampan_util::mountinfo::read()?;
    if let Some(mount) = mounts
        .iter()
        .find(|one| one.mount_point.starts_with(parent.join(name)))
    {
        return Err(io::Error::other(format!(
            "{} is a mount point",
            mount.mount_point.display()
        )));
    }
    Ok((parent, name))
}

/// Follows no link, and refuses while anything is mounted inside.
pub(super) fn delete(path: &Path) -> io::Result<()> {
    let (parent, name) = check_unmounted(path)?;
    remove(
        File::open(parent)?.as_fd(),
        &CString::new(name.as_bytes())?,
        0,
    )
}

/// Works by file descriptors, so a directory that is swapped for a link meanwhile leads nowhere.
fn remove(parent: BorrowedFd<'_>, name: &CString, depth: usize) -> io::Result<()> {
    match unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {}
        Err(Errno::NOENT) => return Ok(()),
        unlinked => return Ok(unlinked?),
    }
    if depth > MAX_DEPTH {
        return Err(io::Error::other(format!(
            "directories are nested deeper than {MAX_DEPTH} levels"
        )));
    }
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut directory = Dir::new(openat(parent, name, flags, Mode::empty())?)?;
    while let Some(entry) = directory.read() {
        let child = entry?.file_name().to_owned();
        if !matches!(child.as_bytes(), b"." | b"..") {
            remove(directory.fd()?, &child, depth + 1)?;
        }
    }
    Ok(unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}
