//! File access. Every write is atomic, so a power cut leaves the old file or the new one.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use rustix::fs::Mode;
use sampan_util::disk;
pub(crate) use sampan_util::disk::{EXECUTABLE, PRIVATE, PUBLIC};

use crate::Error;

/// Keeps other users from writing to what this process and its children create, whatever the caller's umask.
pub fn restrict_umask() {
    let others = Mode::WGRP | Mode::WOTH;
    rustix::process::umask(rustix::process::umask(others) | others);
}

/// The text without a byte order mark, or `None` if the file does not exist.
pub(crate) fn read(path: impl AsRef<Path>) -> Result<Option<String>, Error> {
    Ok(disk::read_text(path.as_ref())?)
}

/// Creates the missing directories too.
pub(crate) fn write(path: impl AsRef<Path>, mode: u32, content: impl Read) -> Result<(), Error> {
    let path = path.as_ref();
    create_parent(path)?;
    Ok(disk::write(path, mode, content)?)
}

pub(crate) fn create_parent(path: &Path) -> Result<(), disk::Error> {
    disk::create_dir(path.parent().unwrap_or(path), EXECUTABLE)
}

pub(crate) fn copy_executable(from: &Path, to: &Path) -> Result<(), Error> {
    let source = File::open(from).map_err(Error::io("read", from))?;
    write(to, EXECUTABLE, source)
}

/// Unlike [`disk::exists`], false for a link that leads nowhere, as k3s's aliases and the runtime's links may.
pub(crate) fn exists(path: &Path) -> Result<bool, disk::Error> {
    match path.try_exists() {
        Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(false),
        found => found.map_err(|cause| disk::Error::unreadable(path, cause)),
    }
}

/// The first of the paths that [`exists`].
pub(crate) fn first_existing(
    paths: impl IntoIterator<Item = PathBuf>,
) -> Result<Option<PathBuf>, disk::Error> {
    for path in paths {
        if exists(&path)? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// The target of a symbolic link; `None` if the path is absent or something else.
pub(crate) fn link_target(path: &Path) -> Result<Option<PathBuf>, disk::Error> {
    if !disk::entry(path)?
        .as_ref()
        .is_some_and(Metadata::is_symlink)
    {
        return Ok(None);
    }
    disk::optional(path, fs::read_link(path))
}

/// SHA-256, in hex.
pub fn checksum(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
    let mut chunk = vec![0; 64 << 10];
    loop {
        match file.read(&mut chunk)? {
            0 => {
                return Ok(hash
                    .finish()
                    .as_ref()
                    .iter()
                    .map(|byte| format!("{byte:02x}"))
                    .collect());
            }
            length => hash.update(&chunk[..length]),
        }
    }
}

/// Whether both paths lead to the same place, through symbolic links too.
pub(crate) fn is_same(one: &Path, other: &Path) -> bool {
    let resolve = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    resolve(one) == resolve(other)
}
