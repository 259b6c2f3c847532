//! The files of a volume: a tree, or a single file with the logs that SQLite keeps for it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use sampan_kubelet::retained::sqlite::logs_in_container;
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::plan::database::{SQLITE_JOURNAL_SUFFIX, with_suffix};

use super::entry::{Entry, unless_gone};

/// Begins a rollback journal that SQLite would play back. Other files have names like a journal's too.
const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];

/// A single file has the empty relative path, so that of its log is the log's suffix.
#[derive(Clone)]
pub(crate) struct Source {
    pub(super) path: PathBuf,
    /// Set for a single file, whose logs a container may have.
    agent_dir: Option<PathBuf>,
}

impl<P: AsRef<Path> + ?Sized> From<&P> for Source {
    fn from(directory: &P) -> Self {
        Self {
            path: directory.as_ref().to_owned(),
            agent_dir: None,
        }
    }
}

impl Source {
    /// `path` is the canonical one.
    pub(crate) fn of(volume: &Volume, path: &Path, agent_dir: &Path) -> Self {
        Self {
            path: path.to_owned(),
            agent_dir: volume.is_file().then(|| agent_dir.to_owned()),
        }
    }

    pub(super) fn is_file(&self) -> bool {
        self.agent_dir.is_some()
    }

    /// Follows no link. `None` if there is no such entry.
    pub(super) fn open(&self, relative: &Path) -> io::Result<Option<Entry>> {
        if let (Some(agent_dir), Some(suffix)) = (&self.agent_dir, relative.to_str())
            && !suffix.is_empty()
        {
            return self.open_log(agent_dir, suffix);
        }
        let mut entry = Entry::open(&self.path)?;
        for name in relative {
            if !entry.metadata.is_dir() {
                return Ok(None);
            }
            let Some(child) = entry.child(name)? else {
                return Ok(None);
            };
            entry = child;
        }
        Ok(Some(entry))
    }

    /// The kubelet keeps the logs in the container while that exists, and otherwise beside the file.
    fn open_log(&self, agent_dir: &Path, suffix: &str) -> io::Result<Option<Entry>> {
        let in_container = logs_in_container(agent_dir, &self.path)?;
        let log = if in_container.is_empty() {
            log_beside(&self.path, suffix)?
        } else {
            let own = in_container.into_iter().find(|(own, _)| *own == suffix);
            own.map(|(_, file)| Entry::of_file(file)).transpose()?
        };
        match log {
            Some(log) if is_log(&log, suffix)? => Ok(Some(log)),
            _ => Ok(None),
        }
    }
}

/// Whatever has the name of the file's log.
pub(crate) fn log_beside(file: &Path, suffix: &str) -> io::Result<Option<Entry>> {
    match Entry::open(&with_suffix(file, suffix)) {
        // No file has a name that the suffix makes too long.
        Err(error) if error.kind() == io::ErrorKind::InvalidFilename => Ok(None),
        opened => unless_gone(opened),
    }
}

/// Whether SQLite would use an entry that has this suffix.
pub(crate) fn is_log(entry: &Entry, suffix: &str) -> io::Result<bool> {
    if !entry.metadata.is_file() || suffix != SQLITE_JOURNAL_SUFFIX {
        return Ok(entry.metadata.is_file());
    }
    let mut magic = [0; JOURNAL_MAGIC.len()];
    let read = File::open(entry.path())?.read_at(&mut magic, 0)?;
    Ok(magic[..read] == JOURNAL_MAGIC)
}
