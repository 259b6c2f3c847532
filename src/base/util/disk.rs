//! The one way to read and replace Sampan's own files.
//!
//! A read has five outcomes: the content, absent (`Ok(None)`), and the errors [`Error::Unreadable`], [`Error::Damaged`]
//! and [`Error::Newer`]. Absent means that the kernel said so. `Path::exists` and a discarded error would also take a
//! failing card for an absent file, and the caller would then make an identity anew or drop a restriction.
//!
//! Paths that users supply, which may be pipes or huge, are read with [`crate::file`].

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use serde::de::DeserializeOwned;

/// The mode of keys, tokens and whatever holds them.
pub const PRIVATE: u32 = 0o600;
/// The mode of certificates and other files that every user may read.
pub const PUBLIC: u32 = 0o644;
/// The mode of executables, and of directories that every user may enter.
pub const EXECUTABLE: u32 = 0o755;
/// The mode of directories that only their owner may enter.
pub const PRIVATE_DIRECTORY: u32 = 0o700;

/// Why a file or a record cannot be used. `name` is the file's path, or says which annotation holds the record.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The content is unknown, and another attempt may succeed.
    #[error("cannot read {name}: {cause}")]
    Unreadable { name: String, cause: io::Error },
    /// The content was read, and is not what any release writes.
    #[error("{name} is damaged: {reason}")]
    Damaged { name: String, reason: String },
    /// A later release wrote it.
    #[error("{name} has format {found}, and this release reads up to {known}: upgrade Sampan")]
    Newer {
        name: String,
        found: u64,
        known: u64,
    },
    #[error("cannot write {name}: {cause}")]
    Unwritable { name: String, cause: io::Error },
}

impl Error {
    pub fn unreadable(path: &Path, cause: io::Error) -> Self {
        let name = path.display().to_string();
        Self::Unreadable { name, cause }
    }

    pub fn unwritable(path: &Path, cause: io::Error) -> Self {
        let name = path.display().to_string();
        Self::Unwritable { name, cause }
    }

    pub fn damaged(path: &Path, reason: impl ToString) -> Self {
        Self::Damaged {
            name: path.display().to_string(),
            reason: reason.to_string(),
        }
    }

    /// The kind of the system call's error, or `InvalidData` for damaged and newer content.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Unreadable { cause, .. } | Self::Unwritable { cause, .. } => cause.kind(),
            Self::Damaged { .. } | Self::Newer { .. } => ErrorKind::InvalidData,
        }
    }

    /// The error without the file's name, for a caller whose own error names the file.
    pub fn into_cause(self) -> io::Error {
        match self {
            Self::Unreadable { cause, .. } | Self::Unwritable { cause, .. } => cause,
            Self::Damaged { reason, .. } => io::Error::new(ErrorKind::InvalidData, reason),
            newer @ Self::Newer { .. } => newer.into(),
        }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(error.kind(), error)
    }
}

/// Turns the result of a system call on `path` into the content, absent or unreadable.
///
/// A path behind a dangling symbolic link is unreadable, not absent: the link usually leads to a disk that is not mounted.
pub fn optional<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(cause) if cause.kind() == ErrorKind::NotFound => match refuse_dangling_link(path) {
            Ok(()) => Ok(None),
            Err(cause) => Err(Error::unreadable(path, cause)),
        },
        Err(cause) => Err(Error::unreadable(path, cause)),
    }
}

/// Fails if the longest existing prefix of `path` is a symbolic link without a target.
fn refuse_dangling_link(path: &Path) -> io::Result<()> {
    for prefix in path.ancestors() {
        match fs::symlink_metadata(prefix) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
            Ok(entry) if entry.is_symlink() && !prefix.try_exists()? => {
                return Err(io::Error::other(format!(
                    "{} is a link to {}, which does not exist",
                    prefix.display(),
                    fs::read_link(prefix)?.display()
                )));
            }
            Ok(_) => break,
        }
    }
    Ok(())
}

/// The metadata of what `path` leads to.
pub fn metadata(path: &Path) -> Result<Option<Metadata>, Error> {
    optional(path, fs::metadata(path))
}

/// The metadata of the directory entry itself, which may be a symbolic link.
pub fn entry(path: &Path) -> Result<Option<Metadata>, Error> {
    optional(path, fs::symlink_metadata(path))
}

pub fn exists(path: &Path) -> Result<bool, Error> {
    Ok(metadata(path)?.is_some())
}

pub fn is_file(path: &Path) -> Result<bool, Error> {
    Ok(metadata(path)?.is_some_and(|found| found.is_file()))
}

pub fn is_dir(path: &Path) -> Result<bool, Error> {
    Ok(metadata(path)?.is_some_and(|found| found.is_dir()))
}

pub fn read(path: &Path) -> Result<Option<Vec<u8>>, Error> {
    optional(path, fs::read(path))
}

/// The text without a byte order mark.
pub fn read_text(path: &Path) -> Result<Option<String>, Error> {
    let Some(bytes) = read(path)? else {
        return Ok(None);
    };
    let text = sampan_encoding::utf8(&bytes)
        .ok_or_else(|| Error::damaged(path, "it is not valid UTF-8"))?;
    Ok(Some(text.to_owned()))
}

/// A file that holds one JSON record; see [`parse_record`].
pub fn read_record<T: DeserializeOwned>(path: &Path, known: u64) -> Result<Option<T>, Error> {
    let text = read_text(path)?;
    text.map(|text| parse_record(&path.display().to_string(), &text, known))
        .transpose()
}

/// Parses a JSON record from a file or an annotation, which errors call `name`.
///
/// `known` is the newest format that this release reads. A record gives its own in a numeric field `format` or
/// `version`, which is compared first, because a newer record need not fit `T`.
pub fn parse_record<T: DeserializeOwned>(name: &str, text: &str, known: u64) -> Result<T, Error> {
    let damaged = |error: serde_json::Error| Error::Damaged {
        name: name.to_owned(),
        reason: error.to_string(),
    };
    let record: serde_json::Value = serde_json::from_str(text).map_err(damaged)?;

    let format = record["format"].as_u64().or(record["version"].as_u64());
    if let Some(found) = format.filter(|found| *found > known) {
        let name = name.to_owned();
        return Err(Error::Newer { name, found, known });
    }
    serde_json::from_str(text).map_err(damaged)
}

/// The paths in a directory, sorted. A listing is whole or an error, never partial.
pub fn list(directory: &Path) -> Result<Option<Vec<PathBuf>>, Error> {
    let listing = fs::read_dir(directory).and_then(|entries| {
        let paths = entries.map(|entry| Ok(entry?.path()));
        let mut paths = paths.collect::<io::Result<Vec<PathBuf>>>()?;
        paths.sort();
        Ok(paths)
    });
    optional(directory, listing)
}

/// Creates a directory and its missing parents with at most `mode`. An existing directory is left as it is.
pub fn create_dir(path: &Path, mode: u32) -> Result<(), Error> {
    let mut builder = fs::DirBuilder::new();
    let created = builder.recursive(true).mode(mode).create(path);
    created.map_err(|cause| Error::unwritable(path, cause))
}

/// Removes a file, unless it is absent.
pub fn remove(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(cause) if cause.kind() != ErrorKind::NotFound => Err(Error::unwritable(path, cause)),
        _ => Ok(()),
    }
}

/// Makes the creation, renaming or removal of `path` survive a power cut.
pub fn sync_parent(path: &Path) -> Result<(), Error> {
    let parent = path.parent().filter(|parent| *parent != Path::new(""));
    let directory = File::open(parent.unwrap_or(Path::new(".")));
    let synced = directory.and_then(|directory| directory.sync_all());
    synced.map_err(|cause| Error::unwritable(path, cause))
}

/// Replaces a file atomically and durably: a reader, or a boot after a power cut, sees the old content or the new.
/// The directory must exist. A symbolic link at `path` is replaced, not followed.
pub fn write(path: &Path, mode: u32, content: impl Read) -> Result<(), Error> {
    replace(path, mode, content, File::sync_all)?;
    sync_parent(path)
}

/// Like [`write`], without waiting for the disk: for files that are rebuilt after a boot.
pub fn write_volatile(path: &Path, mode: u32, content: impl Read) -> Result<(), Error> {
    replace(path, mode, content, |_| Ok(()))
}

fn replace(
    path: &Path,
    mode: u32,
    mut content: impl Read,
    sync: fn(&File) -> io::Result<()>,
) -> Result<(), Error> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temporary = path.with_file_name(format!(".{name}.new"));
    let mut file = claim(&temporary).map_err(|cause| Error::unwritable(path, cause))?;

    // The file stays private until it is complete, and then gets its mode whatever the umask.
    let written = io::copy(&mut content, &mut file)
        .and_then(|_| file.set_permissions(Permissions::from_mode(mode)))
        .and_then(|()| sync(&file))
        .and_then(|()| fs::rename(&temporary, path));
    if written.is_err() {
        // If this fails too, the next write removes the file.
        drop(fs::remove_file(&temporary));
    }
    written.map_err(|cause| Error::unwritable(path, cause))
}

/// Creates and locks a temporary file.
///
/// Its name is fixed, so that killed writers leave at most one behind. The lock tells such a leftover from the file of
/// a concurrent writer, which this waits for. A leftover is removed, not reused: another user may have it open.
fn claim(temporary: &Path) -> io::Result<File> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    let mut options = File::options();
    options.write(true).mode(PRIVATE).custom_flags(flags);
    loop {
        let (file, is_ours) = match options.clone().create_new(true).open(temporary) {
            Ok(file) => (file, true),
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            Err(_) => match options.open(temporary) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                file => (file?, false),
            },
        };
        file.lock()?;

        // Another writer may have renamed or removed the file before the lock was granted.
        let is_in_place = match fs::symlink_metadata(temporary) {
            Err(error) if error.kind() == ErrorKind::NotFound => false,
            entry => entry?.ino() == file.metadata()?.ino(),
        };
        if is_in_place && is_ours {
            return Ok(file);
        }
        if is_in_place {
            fs::remove_file(temporary)?;
        }
    }
}

#[cfg(test)]
mod tests;
