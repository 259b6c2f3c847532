//! Copies a directory of an image into a volume.
//!
//! A running container may change the volume meanwhile. So each step works on an open file, and none follows a symlink.

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, Timespec, Timestamps, XattrFlags,
};
use rustix::io::Errno;

use super::fd_path;

/// Levels of directories. Each holds three file descriptors.
pub(super) const MAX_DEPTH: usize = 128;
/// The kernel's limit for a value, and for the list of names.
const MAX_XATTR_BYTES: usize = 64 << 10;
/// The others, such as overlayfs's and SELinux's, describe where the image is stored.
const COPIED_XATTRS: [&[u8]; 3] = [b"user.", b"security.capability", b"system.posix_acl_"];

/// Opens a handle on a file of any type below `directory`; for a symlink, on the link itself.
pub(crate) fn open_below(directory: &File, path: impl AsRef<Path>) -> io::Result<File> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    Ok(rustix::fs::openat2(directory, path.as_ref(), flags, Mode::empty(), resolve)?.into())
}

/// Creates a directory that only its owner may enter, and opens it.
pub(crate) fn create_directory(parent: &File, name: impl AsRef<Path>) -> io::Result<File> {
    rustix::fs::mkdirat(parent, name.as_ref(), Mode::RWXU)?;
    open_below(parent, name)
}

/// Copies the content and attributes of one directory to another, without devices and sockets.
pub(crate) fn copy_tree(source: &File, target: &File) -> io::Result<()> {
    let mut copy = TreeCopy {
        root: target,
        hard_links: HashMap::new(),
    };
    copy.copy_children(source, target, Path::new(""))?;
    copy_attributes(source, target)
}

struct TreeCopy<'a> {
    root: &'a File,
    /// The first copy of each file with several names, by the device and inode of the source.
    hard_links: HashMap<(u64, u64), PathBuf>,
}

impl TreeCopy<'_> {
    fn copy_children(&mut self, source: &File, target: &File, path: &Path) -> io::Result<()> {
        if path.components().count() > MAX_DEPTH {
            return Err(io::Error::other(format!(
                "it has more than {MAX_DEPTH} levels of directories"
            )));
        }
        for entry in fs::read_dir(fd_path(source))? {
            let name = entry?.file_name();
            self.copy_entry(&open_below(source, &name)?, target, &path.join(name))?;
        }
        Ok(())
    }

    /// `path` is that of the copy, relative to the root.
    fn copy_entry(&mut self, source: &File, parent: &File, path: &Path) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default();
        let target = fd_path(parent).join(name);
        let metadata = source.metadata()?;
        let inode = (metadata.dev(), metadata.ino());

        if metadata.is_dir() {
            self.copy_children(source, &create_directory(parent, name)?, path)?;
        } else if let Some(first) = self.hard_links.get(&inode) {
            let first = open_below(self.root, first)?;
            rustix::fs::linkat(CWD, fd_path(&first), parent, name, AtFlags::SYMLINK_FOLLOW)?;
        } else if metadata.is_file() {
            io::copy(
                &mut File::open(fd_path(source))?,
                &mut File::create_new(target)?,
            )?;
            if metadata.nlink() > 1 {
                self.hard_links.insert(inode, path.to_owned());
            }
        } else if metadata.is_symlink() {
            rustix::fs::symlinkat(
                rustix::fs::readlinkat(source, "", Vec::new())?,
                parent,
                name,
            )?;
        } else if metadata.file_type().is_fifo() {
            rustix::fs::mknodat(parent, name, FileType::Fifo, Mode::RUSR, 0)?;
        } else {
            return Ok(());
        }
        copy_attributes(source, &open_below(parent, name)?)
    }
}

/// Copies the owner, extended attributes, mode and times.
pub(crate) fn copy_attributes(source: &File, target: &File) -> io::Result<()> {
    let metadata = source.metadata()?;
    let target = fd_path(target);
    // First, since it clears set-user-ID bits and capabilities.
    chown(&target, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        match copy_xattrs(&fd_path(source), &target) {
            Ok(()) | Err(Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
        fs::set_permissions(&target, Permissions::from_mode(metadata.mode() & 0o7777))?;
    }

    let modified = Timespec {
        tv_sec: metadata.mtime(),
        tv_nsec: metadata.mtime_nsec() as _,
    };
    let times = Timestamps {
        last_access: modified,
        last_modification: modified,
    };
    Ok(rustix::fs::utimensat(
        CWD,
        target,
        &times,
        AtFlags::empty(),
    )?)
}

fn copy_xattrs(source: &Path, target: &Path) -> Result<(), Errno> {
    let mut names = vec![0; MAX_XATTR_BYTES];
    let length = rustix::fs::listxattr(source, &mut names[..])?;
    for name in names[..length].split(|byte| *byte == 0) {
        if COPIED_XATTRS.iter().any(|prefix| name.starts_with(prefix)) {
            let mut value = vec![0; MAX_XATTR_BYTES];
            let length = rustix::fs::getxattr(source, name, &mut value[..])?;
            rustix::fs::setxattr(target, name, &value[..length], XattrFlags::empty())?;
        }
    }
    Ok(())
}
