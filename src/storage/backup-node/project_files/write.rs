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
use sampan_volumes_backup_core::real_path::resolve;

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
    /// These differed from the snapshot, and are now in the directory `aside`.
    pub(super) set_aside: Vec<PathBuf>,
    pub(super) aside: Option<PathBuf>,
    /// The files are now those of one snapshot.
    pub(super) is_exact: bool,
}

impl RestoredFiles {
    pub(super) fn add(&mut self, other: Self) {
        self.written.extend(other.written);
        self.obstructed.extend(other.obstructed);
        self.awaits_volumes |= other.awaits_volumes;
    }
}

/// Writes the content of an entry into its new file.
type Filler<'a> = dyn Fn(&ProjectFile, &mut File) -> io::Result<()> + 'a;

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

/// Leaves the `unrestored` volumes as they are. It can be run again after a crash. Blocking.
pub(super) fn missing(
    files: &ProjectFiles,
    unrestored: &[PathBuf],
) -> Result<RestoredFiles, WriteError> {
    missing_from(files, unrestored, &|entry, file| {
        file.write_all(&entry.content)
    })
}

/// Moves the files at these relative paths into a new directory that only root can read, and returns that. Blocking.
pub(super) fn set_aside(files: &ProjectFiles, paths: &[PathBuf]) -> Result<PathBuf, WriteError> {
    let real = locate(files)?;
    let time = sampan_data_dir::replaced::timestamp(jiff::Timestamp::now());
    let name = format!("files-{time}-{:04x}", rand::random::<u16>());
    let aside = real.join(sampan_config::VOLUME_WORK_DIRECTORY).join(name);
    let private = Permissions::from_mode(disk::PRIVATE_DIRECTORY);
    open_directory(&aside)
        .and_then(|directory| File::open(directory.path())?.set_permissions(private))
        .map_err(|error| WriteError::Io(aside.clone(), error))?;

    let move_aside = |path: &Path| {
        let (parent, name) = path
            .parent()
            .zip(path.file_name())
            .ok_or(ErrorKind::InvalidInput)?;
        let from = open_directory(&real.join(parent))?;
        let to = open_directory(&aside.join(parent))?;
        fs::rename(from.path().join(name), to.path().join(name))?;
        File::open(to.path())?.sync_all()
    };
    for path in paths {
        move_aside(path).map_err(|error| WriteError::Io(aside.join(path), error))?;
    }
    Ok(aside)
}

/// Like [`missing`], for entries whose content is elsewhere.
pub(super) fn missing_from(
    files: &ProjectFiles,
    unrestored: &[PathBuf],
    fill: &Filler<'_>,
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
        match restore(files, &real, entry, fill) {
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
fn restore(
    files: &ProjectFiles,
    real: &Path,
    entry: &ProjectFile,
    fill: &Filler<'_>,
) -> io::Result<bool> {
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
        (FileKind::File, None) => create_file(&parent, name, entry, fill)?,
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
    let first = files
        .entries
        .partition_point(|entry| entry.path.as_path() < relative);
    let inside = files.entries[first..]
        .iter()
        .take_while(|entry| entry.path.starts_with(relative));
    for entry in inside.filter(|entry| entry.kind != FileKind::Directory) {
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
fn create_file(
    parent: &Entry,
    name: &OsStr,
    entry: &ProjectFile,
    fill: &Filler<'_>,
) -> io::Result<()> {
    let partial = parent.path().join(PARTIAL);
    let target = parent.path().join(name);
    unless_gone(fs::remove_file(&partial))?;
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(disk::PRIVATE)
        .open(&partial)?;
    let mut complete = || {
        fill(entry, &mut file)?;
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
