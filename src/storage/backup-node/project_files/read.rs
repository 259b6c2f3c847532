//! Reads a project's own files into their record.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use sampan_config::VOLUME_WORK_DIRECTORY as WORK_DIRECTORY;
use sampan_util::disk;
use sampan_volumes_backup_core::project_files::{
    FileKind, MAX_BYTES, MAX_ENTRIES, ProjectFile, ProjectFiles, is_below,
};
use sampan_volumes_backup_core::task::{FileReport, SomePaths};

use crate::stage::entry::Entry;
use crate::static_volume::content::mount_point;

/// The permissions and the sticky bit. Setuid and setgid are never restored.
pub(super) const MODE_BITS: u32 = 0o1777;

/// The most omitted paths that a record names.
const MAX_OMITTED: usize = 20;

/// Why a path is not in the record. Each message follows the path.
#[derive(Debug, thiserror::Error)]
pub enum Omission {
    #[error("it is outside the project's directory")]
    Outside,
    #[error("a link leads out of the project's directory")]
    LinkLeavesProject,
    #[error("the project's files would exceed {} KiB or {MAX_ENTRIES} entries", MAX_BYTES / 1024)]
    TooLarge,
    #[error("it is or holds a socket, pipe or device")]
    Special,
    #[error("it is on another disk than the project's directory")]
    OtherDisk,
    #[error("a name in it is not valid UTF-8")]
    InvalidName,
    #[error("it does not exist")]
    Missing,
    #[error("it cannot be read: {0}")]
    Unreadable(#[from] io::Error),
}

/// A record, and what was asked for and is not in it.
pub struct Reading {
    pub files: ProjectFiles,
    pub omitted: Vec<(PathBuf, Omission)>,
}

/// Reads each of the `sources` whole or not at all, in their order, and nothing of the `skipped` paths below them. Blocking.
pub fn record(
    project: &str,
    directory: &Path,
    sources: &[PathBuf],
    skipped: &[PathBuf],
) -> io::Result<Reading> {
    let real_directory = directory.canonicalize()?;
    if directory.to_str().and(real_directory.to_str()).is_none() {
        return Err(io::Error::other("the directory's path is not valid UTF-8"));
    }
    let root = Entry::open(&real_directory)?;
    let mut reader = Reader {
        directory,
        real_directory: &real_directory,
        root: &root,
        skipped,
        entries: BTreeMap::new(),
        bytes: 0,
    };
    let mut kept = Vec::new();
    let mut omitted = Vec::new();
    for source in sources {
        let before = reader.clone();
        match reader.add_source(source) {
            Ok(()) => kept.push(source.clone()),
            Err(omission) => {
                reader = before;
                omitted.push((source.clone(), omission));
            }
        }
    }

    let named = omitted
        .iter()
        .map(|(path, _)| path)
        .filter(|path| path.to_str().is_some());
    let files = ProjectFiles {
        project: project.to_owned(),
        directory: directory.to_owned(),
        mount_point: mount_point(&real_directory).map_err(io::Error::other)?,
        sources: kept,
        skipped: skipped.to_vec(),
        omitted: Vec::from_iter(named.take(MAX_OMITTED).cloned()),
        entries: reader.entries.into_values().collect(),
        real_directory,
    };
    Ok(Reading { files, omitted })
}

/// Compares a record with what its sources hold now. Blocking.
pub(super) fn compare(recorded: &ProjectFiles) -> io::Result<FileReport> {
    let ProjectFiles {
        project,
        directory,
        sources,
        skipped,
        ..
    } = recorded;
    let mut present = Vec::new();
    let mut conflicts = Vec::new();
    if disk::exists(directory)? {
        let Reading { files, omitted } = record(project, directory, sources, skipped)?;
        present = files.entries;
        let unknown = omitted
            .into_iter()
            .filter(|(_, omission)| !matches!(omission, Omission::Missing));
        conflicts.extend(unknown.map(|(path, _)| path));
    }

    let is_recorded = |found: &&ProjectFile| {
        let mut all = recorded.entries.iter();
        all.any(|entry| {
            entry.path == found.path && entry.kind == found.kind && entry.content == found.content
        })
    };
    let absolute = |entry: &ProjectFile| directory.join(&entry.path);
    conflicts.extend(
        present
            .iter()
            .filter(|found| !is_recorded(found))
            .map(absolute),
    );
    let missing = recorded.entries.iter().filter(|entry| {
        entry.kind != FileKind::Directory && present.iter().all(|found| found.path != entry.path)
    });
    Ok(FileReport {
        missing: SomePaths::of(
            missing
                .map(absolute)
                .filter(|path| !is_below(path, &conflicts))
                .collect(),
        ),
        conflicts: SomePaths::of(conflicts),
        ..FileReport::default()
    })
}

/// The bytes that a path takes in the record's index, where a control character takes six.
fn stored_length(path: &Path) -> Result<usize, Omission> {
    let text = serde_json::to_string(path).map_err(|_| Omission::InvalidName)?;
    Ok(text.len())
}

#[derive(Clone)]
struct Reader<'a> {
    directory: &'a Path,
    real_directory: &'a Path,
    root: &'a Entry,
    skipped: &'a [PathBuf],
    entries: BTreeMap<PathBuf, ProjectFile>,
    bytes: usize,
}

impl Reader<'_> {
    fn add_source(&mut self, source: &Path) -> Result<(), Omission> {
        let relative = source
            .strip_prefix(self.directory)
            .map_err(|_| Omission::Outside)?;
        // The list of sources is a part of the record too.
        self.charge(stored_length(source)?)?;
        if self.add_path(relative)? {
            return Ok(());
        }

        // The link is in the record now, and what it leads to has to follow.
        let real = source.canonicalize()?;
        let target = real.strip_prefix(self.real_directory);
        self.add_path(target.map_err(|_| Omission::LinkLeavesProject)?)
            .map(drop)
    }

    /// Adds a path with its parents and all below it. Returns `false` if it has stopped at a link.
    fn add_path(&mut self, relative: &Path) -> Result<bool, Omission> {
        let mut path = PathBuf::new();
        let mut current = None;
        self.add(self.root, &path)?;
        for name in relative {
            let parent = current.as_ref().unwrap_or(self.root);
            let entry = parent.child(name)?.ok_or(Omission::Missing)?;
            path.push(name);
            self.add(&entry, &path)?;
            if entry.metadata.is_symlink() {
                return Ok(false);
            }
            current = Some(entry);
        }
        self.add_children(current.as_ref().unwrap_or(self.root), &path)?;
        Ok(true)
    }

    /// The limit on entries also bounds the depth.
    fn add_children(&mut self, parent: &Entry, relative: &Path) -> Result<(), Omission> {
        if !parent.metadata.is_dir() {
            return Ok(());
        }
        for (name, _) in parent.children()? {
            let path = relative.join(&name);
            if name == WORK_DIRECTORY || self.skipped.contains(&self.directory.join(&path)) {
                continue;
            }
            if let Some(child) = parent.child(&name)? {
                self.add(&child, &path)?;
                self.add_children(&child, &path)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, entry: &Entry, path: &Path) -> Result<(), Omission> {
        if self.entries.contains_key(path) {
            return Ok(());
        }
        if self.entries.len() == MAX_ENTRIES {
            return Err(Omission::TooLarge);
        }
        self.charge(stored_length(path)?)?;

        let metadata = &entry.metadata;
        let mut content = Vec::new();
        let kind = if metadata.is_dir() {
            // A restore could not tell whether that disk is mounted.
            if metadata.dev() != self.root.metadata.dev() {
                return Err(Omission::OtherDisk);
            }
            FileKind::Directory
        } else if metadata.is_symlink() {
            content = entry.link_target()?.into_vec();
            FileKind::Link
        } else if metadata.is_file() {
            let limit = (MAX_BYTES - self.bytes) as u64 + 1;
            File::open(entry.path())?
                .take(limit)
                .read_to_end(&mut content)?;
            FileKind::File
        } else {
            return Err(Omission::Special);
        };
        self.charge(content.len())?;

        let file = ProjectFile {
            path: path.to_owned(),
            kind,
            uid: metadata.uid(),
            gid: metadata.gid(),
            mode: metadata.mode() & MODE_BITS,
            content,
        };
        self.entries.insert(path.to_owned(), file);
        Ok(())
    }

    fn charge(&mut self, bytes: usize) -> Result<(), Omission> {
        self.bytes += bytes;
        if self.bytes > MAX_BYTES {
            return Err(Omission::TooLarge);
        }
        Ok(())
    }
}
