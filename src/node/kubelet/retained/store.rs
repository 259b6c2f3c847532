//! The directories of retained containers, and their records. Blocking.

use std::path::{Path, PathBuf};

use sampan_util::disk::{self, Error, PRIVATE, PRIVATE_DIRECTORY};
use serde::{Deserialize, Serialize};

use super::sqlite::MountedFile;

pub(super) const FORMAT: u64 = 1;
const RECORD: &str = "record.json";
/// Below a container's directory: its writable layer.
pub(super) const FILES: &str = "files";

/// Whose a retained container is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub format: u64,
    pub namespace: String,
    /// The name of the workload, and of its headless Service.
    pub service: String,
    pub container: String,
    /// The number of a StatefulSet's replica. Those of other workloads are interchangeable.
    pub ordinal: Option<u32>,
    /// `None` for a container that ends with its Pod, as that of `compose run` does.
    pub incarnation: Option<String>,
    /// The ID of the image below the files.
    pub image: String,
    pub snapshotter: String,
    /// The Pod that uses it, or did so last.
    pub holder: Holder,
    /// The log of the latest run, until that is appended to the retained log.
    pub log: Option<PathBuf>,
    pub files: Vec<MountedFile>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub name: String,
    pub uid: String,
}

impl Record {
    pub fn is_held(&self, pod_uid: &str, container: &str) -> bool {
        self.holder.uid == pod_uid && self.container == container
    }

    /// Whether both are replicas of the same container of a service.
    pub(super) fn is_sibling(&self, other: &Self) -> bool {
        self.incarnation.is_some()
            && self.incarnation == other.incarnation
            && self.namespace == other.namespace
            && self.service == other.service
            && self.container == other.container
    }
}

#[derive(Debug, Clone)]
pub(crate) struct RetainedContainer {
    pub directory: PathBuf,
    pub record: Record,
}

impl RetainedContainer {
    pub fn files(&self) -> PathBuf {
        self.directory.join(FILES)
    }

    /// Beside the store: the SQLite logs whose databases were gone when their containers ended.
    pub(super) fn orphaned_logs(&self) -> PathBuf {
        let store = self.directory.parent().unwrap_or(&self.directory);
        store.with_file_name("sqlite-logs")
    }

    /// The log of its earlier runs, in the runtime's format.
    pub fn log(&self) -> PathBuf {
        self.directory.join("log")
    }

    pub(super) fn save(&self) -> Result<(), Error> {
        let path = self.directory.join(RECORD);
        let text = serde_json::to_vec(&self.record);
        let text = text.map_err(|error| Error::unwritable(&path, error.into()))?;
        disk::write(&path, PRIVATE, text.as_slice())
    }

    /// Deletes the record, which leaves the directory to [`Store::abandoned`]. That needs no free space.
    pub(super) fn forget(&self) -> Result<(), Error> {
        let path = self.directory.join(RECORD);
        disk::remove(&path)?;
        disk::sync_parent(&path)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Store {
    root: PathBuf,
}

impl Store {
    /// It lies beside containerd's snapshots, so that a rename reaches it and the same disk threshold covers it.
    pub fn new(agent_dir: &Path) -> Self {
        Self {
            root: agent_dir.join("containerd/compose"),
        }
    }

    /// A directory whose record is damaged or of a later release is neither used nor deleted.
    pub fn list(&self) -> Result<Vec<RetainedContainer>, Error> {
        let mut all = Vec::new();
        for directory in self.directories()? {
            match disk::read_record(&directory.join(RECORD), FORMAT) {
                Ok(record) => {
                    all.extend(record.map(|record| RetainedContainer { directory, record }))
                }
                Err(error @ (Error::Damaged { .. } | Error::Newer { .. })) => {
                    tracing::warn!(%error, "skipping the files of a Compose container");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    }

    /// The directories without a record.
    pub(super) fn abandoned(&self) -> Result<Vec<PathBuf>, Error> {
        let mut found = Vec::new();
        for directory in self.directories()? {
            if !disk::exists(&directory.join(RECORD))? {
                found.push(directory);
            }
        }
        Ok(found)
    }

    pub(super) fn create(&self, record: Record) -> Result<RetainedContainer, Error> {
        let id: u64 = rand::random();
        let name = format!("{}_{}_{id:016x}", record.namespace, record.container);
        let directory = self.root.join(name);
        disk::create_dir(&directory, PRIVATE_DIRECTORY)?;
        disk::sync_parent(&self.root)?;
        disk::sync_parent(&directory)?;

        let created = RetainedContainer { directory, record };
        created.save()?;
        Ok(created)
    }

    /// The container with its present record.
    pub(super) fn reload(&self, known: &RetainedContainer) -> Result<RetainedContainer, Error> {
        let mut all = self.list()?.into_iter();
        all.find(|found| found.directory == known.directory)
            .ok_or_else(|| Error::damaged(&known.directory, "its record is gone"))
    }

    fn directories(&self) -> Result<Vec<PathBuf>, Error> {
        let mut directories = Vec::new();
        for path in disk::list(&self.root)?.unwrap_or_default() {
            if disk::is_dir(&path)? {
                directories.push(path);
            }
        }
        Ok(directories)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const FORMAT_1: &str = r#"{"format":1,"namespace":"notes","service":"web","container":"web","ordinal":0,"incarnation":"u/m","image":"sha256:a","snapshotter":"overlayfs","holder":{"name":"web-0","uid":"p"},"log":"/l/0.log","files":[{"host":"/srv/a.db","volume":null,"path":"app/a.db","identity":{"inode":12,"birthNanos":34}}]}"#;

    #[test]
    fn format_1_opens_whole_and_an_unknown_record_is_left_alone() {
        let agent_dir =
            std::env::temp_dir().join(format!("sampan-store-{}", rand::random::<u64>()));
        let store = Store::new(&agent_dir);
        for (name, text) in [("a", FORMAT_1), ("b", r#"{"format":2}"#), ("c", "{")] {
            std::fs::create_dir_all(store.root.join(name)).unwrap();
            std::fs::write(store.root.join(name).join(RECORD), text).unwrap();
        }
        let all = store.list().unwrap();
        assert_eq!(all.len(), 1);
        assert_eq!(serde_json::to_string(&all[0].record).unwrap(), FORMAT_1);

        all[0].forget().unwrap();
        assert_eq!(store.abandoned().unwrap(), [store.root.join("a")]);
        std::fs::remove_dir_all(agent_dir).unwrap();
    }
}
