//! Reads a project's own files into their record, or into the index of a snapshot.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use sampan_config::VOLUME_WORK_DIRECTORY as WORK_DIRECTORY;
use sampan_message::command;
use sampan_util::disk;
use sampan_volumes_backup_core::file_snapshot;
use sampan_volumes_backup_core::project_files::{
    FileKind, MAX_BYTES, MAX_ENTRIES, ProjectFile, ProjectFiles, is_below,
};
use sampan_volumes_backup_core::task::{FileReport, SomePaths};

use crate::stage::entry::{Entry, check_depth};
use crate::static_volume::content::mount_point;

/// The permissions and the sticky bit. Setuid and setgid are never restored.
pub(super) const MODE_BITS: u32 = 0o1777;

/// The most omitted paths that a record names.
const MAX_OMITTED: usize = 50;

/// Why a path is not in the record. Each message follows the path.
#[derive(Debug, thiserror::Error)]
pub enum Omission {
    #[error("it is outside the project's directory")]
    Outside,
    #[error("a link leads out of the project's directory")]
    LinkLeavesProject,
    #[error("the project's files would exceed {} KiB or {MAX_ENTRIES} entries", MAX_BYTES / 1024)]
    TooLarge,
    #[error(
        "the project's read-only mounts would exceed 1 GiB or {} entries; `{}` adds it",
        file_snapshot::MAX_ENTRIES,
        command!("sampan compose up --include PATH")
    )]
    OverLimit,
    #[error("its node's link is metered; `{}` adds it", command!("sampan compose up --include PATH"))]
    Metered,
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
    /// The size of all content and names.
    pub bytes: usize,
}

/// Takes a file, and returns the IDs of its chunks and its length.
type Splitter<'a> = dyn Fn(&mut dyn Read) -> io::Result<(Vec<u8>, usize)> + 'a;

/// What an entry gets as the content of its file.
#[derive(Clone, Copy)]
pub(super) enum Content<'a> {
    /// That content itself, as in a record.
    Inline,
    /// Nothing, but its size counts.
    SizeOnly,
    Chunks(&'a Splitter<'a>),
}

impl Content<'_> {
    /// A snapshot has the project's own files beside its read-only mounts.
    fn max_bytes(self) -> usize {
        match self {
            Self::Inline => MAX_BYTES,
            Self::SizeOnly | Self::Chunks(_) => MAX_BYTES + file_snapshot::MAX_BYTES,
        }
    }

    fn max_entries(self) -> usize {
        match self {
            Self::Inline => MAX_ENTRIES,
            Self::SizeOnly | Self::Chunks(_) => file_snapshot::MAX_ENTRIES,
        }
    }

    fn excess(self) -> Omission {
        match self {
            Self::Inline => Omission::TooLarge,
            Self::SizeOnly | Self::Chunks(_) => Omission::OverLimit,
        }
    }
}

/// Reads each of the `sources` whole or not at all, in their order, and nothing of the `skipped` paths below them. Blocking.
pub fn record(
    project: &str,
    directory: &Path,
    sources: &[PathBuf],
    skipped: &[PathBuf],
) -> io::Result<Reading> {
    with_content(project, directory, sources, skipped, Content::Inline)
}

/// Like [`record`], within the limits that go with that kind of content.
pub(super) fn with_content(
    project: &str,
    directory: &Path,
    sources: &[PathBuf],
    skipped: &[PathBuf],
    content: Content<'_>,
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
        content,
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
    let bytes = reader.bytes;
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
    Ok(Reading {
        files,
        omitted,
        bytes,
    })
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
        let Reading { files, omitted, .. } = record(project, directory, sources, skipped)?;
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
    content: Content<'a>,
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

    fn add_children(&mut self, parent: &Entry, relative: &Path) -> Result<(), Omission> {
        if !parent.metadata.is_dir() {
            return Ok(());
        }
        check_depth(relative.components().count())?;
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
        if self.entries.len() == self.content.max_entries() {
            return Err(self.content.excess());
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
            self.charge(content.len())?;
            FileKind::Link
        } else if metadata.is_file() {
            content = self.content_of(entry)?;
            FileKind::File
        } else {
            return Err(Omission::Special);
        };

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

    fn content_of(&mut self, entry: &Entry) -> Result<Vec<u8>, Omission> {
        let limit = (self.content.max_bytes() - self.bytes) as u64 + 1;
        let open = || File::open(entry.path()).map(|file| file.take(limit));
        let mut content = Vec::new();
        let length = match self.content {
            Content::Inline => open()?.read_to_end(&mut content)?,
            Content::SizeOnly => usize::try_from(entry.metadata.len()).unwrap_or(usize::MAX),
            Content::Chunks(split) => {
                let (ids, length) = split(&mut open()?)?;
                content = ids;
                length
            }
        };
        self.charge(length)?;
        Ok(content)
    }

    fn charge(&mut self, bytes: usize) -> Result<(), Omission> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > self.content.max_bytes() {
            return Err(self.content.excess());
        }
        Ok(())
    }
}
