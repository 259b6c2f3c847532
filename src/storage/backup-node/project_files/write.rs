//! Writes the files of a record that are missing: inside the project's directory, through no link, and over nothing.
//!
//! A Pod may change the directory at any time, so each step goes through the descriptor of the one before.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use sampan_util::{disk, fstab};
use sampan_volumes_backup_core::overlap::{self, Overlap};
use sampan_volumes_backup_core::project_files::{FileKind, ProjectFile, ProjectFiles};

use super::read::MODE_BITS;
use crate::stage::entry::{Entry, unless_gone};
use crate::static_volume::content::{holds_files, lacks_data_disk};

/// The name of a file until it is complete.
const PARTIAL: &str = ".sampan-partial";

#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error("{0} leads through a symbolic link to {1}; no file is written through a link")]
    ThroughLink(PathBuf, PathBuf),
    #[error(
        "{0} was on the disk at {1}, which is not mounted; mount it, or put any file into the directory if it has no such disk any more"
    )]
    DiskMissing(PathBuf, PathBuf),
    #[error(transparent)]
    NotMounted(#[from] fstab::NotMounted),
    #[error("cannot write {0}: {1}")]
    Io(PathBuf, io::Error),
}

/// What [`missing`] has done, with absolute paths.
#[derive(Debug, Default)]
pub(super) struct RestoredFiles {
    pub(super) written: Vec<PathBuf>,
    /// Something of another kind, such as a link, is in the place of each or of its directory.
    pub(super) obstructed: Vec<PathBuf>,
    /// Some files lie in a volume that waits for its snapshot, which only a volume without files gets.
    pub(super) awaits_volumes: bool,
}

/// The project's directory without links. Fails unless that is where it was, with its disk mounted. Blocking.
pub(super) fn locate(files: &ProjectFiles) -> Result<PathBuf, WriteError> {
    let directory = &files.directory;
    let failed = |error| WriteError::Io(directory.clone(), error);
    fstab::check_volume(directory)?;
    let real = resolve(directory).map_err(failed)?;
    if real != *directory && real != files.real_directory {
        return Err(WriteError::ThroughLink(directory.clone(), real));
    }
    if lacks_data_disk(&real, &files.mount_point).map_err(failed)?
        && !holds_files(&real).map_err(failed)?
    {
        return Err(WriteError::DiskMissing(
            directory.clone(),
            files.mount_point.clone(),
        ));
    }
    Ok(real)
}

/// Follows links as far as the path exists.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    match path.parent().zip(path.file_name()) {
        Some((parent, name)) if !disk::exists(path)? => Ok(resolve(parent)?.join(name)),
        _ => path.canonicalize(),
    }
}

/// Leaves the `unrestored` volumes as they are. It can be run again after a crash. Blocking.
pub(super) fn missing(
    files: &ProjectFiles,
    unrestored: &[PathBuf],
) -> Result<RestoredFiles, WriteError> {
    let real = locate(files)?;
    let overlaps =
        overlap::find(&real, unrestored).map_err(|error| WriteError::Io(real.clone(), error))?;
    let must_wait = |entry: &ProjectFile| {
        overlaps.values().any(|overlap| match overlap {
            Overlap::Inside(volume) => entry.path.starts_with(volume),
            Overlap::Above | Overlap::HostMount(_) => true,
        })
    };

    let mut restored = RestoredFiles::default();
    for entry in &files.entries {
        if must_wait(entry) {
            restored.awaits_volumes = true;
            continue;
        }
        let shown = files.directory.join(&entry.path);
        match restore(files, &real, entry) {
            Ok(true) if entry.kind != FileKind::Directory => restored.written.push(shown),
            Ok(_) => {}
            Err(error)
                if [ErrorKind::NotADirectory, ErrorKind::IsADirectory].contains(&error.kind()) =>
            {
                restored
                    .obstructed
                    .extend((entry.kind != FileKind::Directory).then_some(shown));
            }
            Err(error) => return Err(WriteError::Io(shown, error)),
        }
    }
    Ok(restored)
}

/// Returns whether the entry was missing.
fn restore(files: &ProjectFiles, real: &Path, entry: &ProjectFile) -> io::Result<bool> {
    let path = PathBuf::from_iter(real.iter().chain(&entry.path));
    let Some((parent, name)) = path.parent().zip(path.file_name()) else {
        return Ok(false);
    };
    let parent = open_directory(parent)?;
    let present = parent.child(name)?;
    match (entry.kind, &present) {
        (FileKind::Directory, _) => {
            let directory = subdirectory(&parent, name)?;
            if present.is_none() || is_placeholder(&directory, files, &entry.path)? {
                set_owner_and_mode(&File::open(directory.path())?, entry)?;
            }
        }
        (FileKind::File, Some(present)) if present.metadata.is_dir() => {
            return Err(ErrorKind::IsADirectory.into());
        }
        (_, Some(_)) => {}
        (FileKind::File, None) => create_file(&parent, name, entry)?,
        (FileKind::Link, None) => {
            let link = parent.path().join(name);
            std::os::unix::fs::symlink(OsStr::from_bytes(&entry.content), &link)?;
            std::os::unix::fs::lchown(link, Some(entry.uid), Some(entry.gid))?;
        }
    }
    if present.is_none() {
        File::open(parent.path())?.sync_all()?;
    }
    Ok(present.is_none())
}

/// Opens an absolute path, and creates what is missing of it.
fn open_directory(path: &Path) -> io::Result<Entry> {
    let mut names = path.iter().skip(1);
    names.try_fold(Entry::open(Path::new("/"))?, |parent, name| {
        subdirectory(&parent, name)
    })
}

/// Opens or creates a directory. A link counts as no directory.
fn subdirectory(parent: &Entry, name: &OsStr) -> io::Result<Entry> {
    let path = parent.path().join(name);
    if parent.child(name)?.is_none() {
        fs::DirBuilder::new().mode(disk::EXECUTABLE).create(&path)?;
    }
    let entry = Entry::open(&path)?;
    if !entry.metadata.is_dir() {
        return Err(ErrorKind::NotADirectory.into());
    }
    Ok(entry)
}

/// Whether a mount or the restore of a volume has created the directory: it has their owner and mode, and none of its files.
fn is_placeholder(directory: &Entry, files: &ProjectFiles, relative: &Path) -> io::Result<bool> {
    let metadata = &directory.metadata;
    if metadata.uid() != 0 || metadata.gid() != 0 || metadata.mode() & MODE_BITS != disk::EXECUTABLE
    {
        return Ok(false);
    }
    for entry in files
        .entries
        .iter()
        .filter(|entry| entry.kind != FileKind::Directory)
    {
        if let Ok(below) = entry.path.strip_prefix(relative)
            && unless_gone(directory.path().join(below).symlink_metadata())?.is_some()
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Changes only what differs, because some file systems refuse any change.
fn set_owner_and_mode(file: &File, entry: &ProjectFile) -> io::Result<()> {
    let present = file.metadata()?;
    if present.uid() != entry.uid || present.gid() != entry.gid {
        std::os::unix::fs::fchown(file, Some(entry.uid), Some(entry.gid))?;
    }
    if present.mode() & MODE_BITS != entry.mode & MODE_BITS {
        file.set_permissions(Permissions::from_mode(entry.mode & MODE_BITS))?;
    }
    file.sync_all()
}

/// The file appears whole or not at all, because a later attempt would take a part of it for the owner's version.
fn create_file(parent: &Entry, name: &OsStr, entry: &ProjectFile) -> io::Result<()> {
    let partial = parent.path().join(PARTIAL);
    let target = parent.path().join(name);
    unless_gone(fs::remove_file(&partial))?;
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(disk::PRIVATE)
        .open(&partial)?;
    let mut complete = || {
        file.write_all(&entry.content)?;
        set_owner_and_mode(&file, entry)?;
        match renameat_with(CWD, &partial, CWD, &target, RenameFlags::NOREPLACE) {
            // NFS has no such rename.
            Err(Errno::INVAL) => fs::hard_link(&partial, &target),
            renamed => Ok(renamed?),
        }
    };
    let created = complete();
    unless_gone(fs::remove_file(&partial))?;
    created
}
