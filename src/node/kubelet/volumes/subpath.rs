//! Mounts a `subPath` without escaping the volume.
//!
//! Containers control the volume's content and may plant symlinks. The path is therefore opened
//! with `RESOLVE_BENEATH`, and the open file is bind-mounted at a path that the kubelet owns, which
//! the runtime then mounts.

use super::{Error, mount, tree};
use rustix::fs::{Mode, OFlags, ResolveFlags, mkdirat, openat2};
use std::fs;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

/// Binds `volume/sub` to `target`; directories that are missing are made like the volume's root.
pub fn prepare(volume: &Path, sub: &str, target: &Path) -> Result<(), Error> {
    let opened = open(volume, sub)?;
    let is_dir = rustix::fs::fstat(&opened)
        .map(|s| rustix::fs::FileType::from_raw_mode(s.st_mode).is_dir())
        .map_err(|error| Error::file("cannot read", &volume.join(sub))(error.into()))?;
    make_target(target, is_dir)?;
    use std::os::fd::AsFd;
    mount::bind_open(opened.as_fd(), target).map_err(Error::file("cannot bind to", target))
}

/// Binds an open file or directory with the mounts below it, and returns the mount point: `target`, or a name beside it.
pub(crate) fn bind_tree(
    source: BorrowedFd<'_>,
    target: &Path,
    read_only: bool,
) -> Result<PathBuf, Error> {
    let failed = |error: io::Error| Error::file("cannot bind to", target)(error);
    let stat = rustix::fs::fstat(source).map_err(|error| failed(error.into()))?;
    let is_dir = rustix::fs::FileType::from_raw_mode(stat.st_mode).is_dir();

    let Some(copy) = tree::clone_as_slave(source, read_only).map_err(failed)? else {
        make_target(target, is_dir)?;
        tree::bind_stepwise(source, target, read_only).map_err(failed)?;
        return Ok(target.to_owned());
    };
    let target = target.with_extension(tree::SLAVE_EXTENSION);
    make_target(&target, is_dir)?;
    tree::attach(copy, &target).map_err(failed)?;
    Ok(target)
}

/// Opens a handle on `volume/sub`, and creates the directories that are missing.
pub(crate) fn open(volume: &Path, sub: &str) -> Result<OwnedFd, Error> {
    let refused = |error: io::Error| Error::Source(format!("cannot use subPath {sub:?}: {error}"));
    let root: OwnedFd = fs::File::open(volume)
        .map_err(Error::file("cannot open", volume))?
        .into();
    let resolved = resolve_links(volume, sub).map_err(refused)?;
    match open_beneath(&root, &resolved) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let mode = fs::metadata(volume)
                .map_err(Error::file("cannot read", volume))?
                .permissions()
                .mode();
            make_dirs(&root, &resolved, mode & 0o7777).map_err(refused)
        }
        other => other.map_err(refused),
    }
}

/// A text file of a volume, which no link can swap for one of the node.
pub fn read_text(volume: &Path, sub: &str) -> io::Result<String> {
    use std::os::fd::AsRawFd;
    let file = open_beneath(&fs::File::open(volume)?.into(), sub)?;
    sampan_util::file::read_text(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref())
}

/// The sub path without links, which may be absolute or leave the volume and come back; its end may
/// not exist yet. A link that is planted afterwards is still stopped by [`open_beneath`].
fn resolve_links(volume: &Path, sub: &str) -> io::Result<PathBuf> {
    let volume = volume.canonicalize()?;
    let whole = volume.join(sub);
    let resolved = whole.ancestors().find_map(|existing| {
        let mut path = existing.canonicalize().ok()?;
        path.extend(whole.strip_prefix(existing).ok()?);
        Some(Path::new(".").join(path.strip_prefix(&volume).unwrap_or(&path)))
    });
    let inside = resolved.filter(|path| path.is_relative());
    inside.ok_or_else(|| io::Error::other("it leads out of the volume"))
}

/// Checks the syntax of a sub path before anything is opened.
pub fn validate(sub: &str) -> Result<(), String> {
    let path = Path::new(sub);
    if path.is_absolute() {
        return Err(format!(
            "error SubPath `{sub}` must not be an absolute path"
        ));
    }
    if path.components().any(|c| c == Component::ParentDir) {
        return Err(format!(
            "unable to provision SubPath `{sub}`: must not contain '..'"
        ));
    }
    Ok(())
}

fn open_beneath(root: &OwnedFd, path: impl AsRef<Path>) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    Ok(openat2(root, path.as_ref(), flags, Mode::empty(), resolve)?)
}

fn make_dirs(root: &OwnedFd, path: impl AsRef<Path>, mode: u32) -> io::Result<OwnedFd> {
    let mut at = open_beneath(root, ".")?;
    for part in path.as_ref().components() {
        let Component::Normal(name) = part else {
            continue;
        };
        match mkdirat(&at, name, Mode::from_raw_mode(mode)) {
            Ok(()) => {
                let made = open_beneath(&at, name)?;
                // The umask took part of the mode away.
                let proc_path = {
                    use std::os::fd::AsRawFd;
                    format!("/proc/self/fd/{}", made.as_raw_fd())
                };
                fs::set_permissions(proc_path, fs::Permissions::from_mode(mode))?;
                at = made;
            }
            Err(rustix::io::Errno::EXIST) => at = open_beneath(&at, name)?,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(at)
}

fn make_target(target: &Path, is_dir: bool) -> Result<(), Error> {
    // A restarted container may find the bind of its last run.
    tree::unbind(target).map_err(Error::file("cannot unmount", target))?;
    if is_dir {
        return fs::create_dir_all(target).map_err(Error::file("cannot create", target));
    }
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent).map_err(Error::file("cannot create", parent))?;
    }
    let file = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(target);
    file.map(|_| ())
        .map_err(Error::file("cannot create", target))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn paths_that_leave_the_volume_are_refused() {
        assert!(validate("/etc").is_err());
        assert!(validate("a/../../b").is_err());
        assert!(validate("a/b").is_ok());
        let dir = std::env::temp_dir().join(format!("sampan-sub-{}", rand::random::<u64>()));
        fs::create_dir(&dir).unwrap();
        std::os::unix::fs::symlink("/etc", dir.join("out")).unwrap();
        fs::create_dir(dir.join("real")).unwrap();
        std::os::unix::fs::symlink("real", dir.join("in")).unwrap();
        let root: OwnedFd = fs::File::open(&dir).unwrap().into();
        assert!(open_beneath(&root, "out/passwd").is_err());
        assert!(open_beneath(&root, "in").is_ok());
        std::os::unix::fs::symlink(dir.join("real"), dir.join("absolute")).unwrap();
        std::os::unix::fs::symlink("../in", dir.join("real/up")).unwrap();
        for (sub, resolved) in [
            ("absolute", "./real"),
            ("real/up/new/x", "./real/new/x"),
            (".", "."),
        ] {
            assert_eq!(resolve_links(&dir, sub).unwrap(), Path::new(resolved));
        }
        assert!(resolve_links(&dir, "out/new").is_err());
        make_dirs(&root, "new/deep", 0o777).unwrap();
        let mode = fs::metadata(dir.join("new/deep"))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o777);
        fs::remove_dir_all(&dir).unwrap();
    }
}
