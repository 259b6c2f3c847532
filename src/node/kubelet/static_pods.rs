//! Static pods: defined by files, and run with or without an API server.
//!
//! [`ManifestSource`] scans a directory of manifests ([`manifest`] parses one). The manager runs
//! the pods, and [`mirrors`] maintains a mirror pod for each in the API. Upstream counterparts:
//! `config/file`, `pod/mirror_client`.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod manifest;
pub mod mirrors;

use crate::manager::{ManagerInbox, ManagerMessage};
use crate::node::node_reference;
use crate::pod;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::Recorder;
use sampan_util::inotify::{FileWatch, FileWatcher};
use sampan_util::{Backoff, Shutdown, disk, file};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

/// Back-off for watching a directory that is missing, or when inotify watches are exhausted.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(20));

/// Inode, size and mtime, to detect changed content.
type Stamp = (u64, u64, i64, i64);

/// A file that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestProblem {
    pub path: PathBuf,
    pub message: String,
}

/// A directory of manifests (or one file), as last read.
#[derive(Debug)]
pub struct ManifestSource {
    path: PathBuf,
    node_name: String,
    files: BTreeMap<PathBuf, ManifestFile>,
    /// Whether the last scan could not read something, which no event will announce as readable.
    is_incomplete: bool,
}

#[derive(Debug)]
struct ManifestFile {
    /// `None` if the file could not be read, so that the next scan tries again.
    stamp: Option<Stamp>,
    /// From the latest valid content.
    pod: Option<Arc<Pod>>,
}

impl ManifestSource {
    pub fn new(path: PathBuf, node_name: &str) -> Self {
        Self {
            path,
            node_name: node_name.to_owned(),
            files: BTreeMap::new(),
            is_incomplete: false,
        }
    }

    /// Reads changed files; an invalid file leaves its pod unchanged.
    pub fn scan(&mut self, now: Timestamp) -> Vec<ManifestProblem> {
        let listed = list(&self.path);
        self.is_incomplete = listed.is_err();
        let listed = match listed {
            Ok(listed) => listed,
            // Keep all pods if the directory cannot be read.
            Err(error) => return vec![problem(&self.path, format!("cannot be read: {error}"))],
        };
        self.files.retain(|path, _| listed.contains_key(path));
        let mut problems = Vec::new();
        for (path, stamp) in listed {
            let known = self.files.get(&path);
            if stamp.is_some() && known.is_some_and(|seen| seen.stamp == stamp) {
                continue;
            }
            let before = known.and_then(|seen| seen.pod.clone());
            let read = file::read_bytes(&path);
            // An error without a number is about the file's size or type, and lasts until that changes.
            let stamp = stamp.filter(|_| {
                !read
                    .as_ref()
                    .is_err_and(|error| error.raw_os_error().is_some())
            });
            self.is_incomplete |= stamp.is_none();
            let read = read.map_err(|error| format!("cannot be read: {error}"));
            let parsed = read.and_then(|text| manifest::parse(&text, &path, &self.node_name, now));
            let pod = match parsed {
                Ok(pod) => Some(Arc::new(pod)),
                Err(message) => {
                    problems.push(problem(&path, message));
                    before
                }
            };
            self.files.insert(path, ManifestFile { stamp, pod });
        }
        problems.extend(self.twins());
        problems
    }

    /// Drops removed files without reading any: others may be half written.
    pub fn prune_removed(&mut self) {
        if let Ok(listed) = list(&self.path) {
            self.files.retain(|path, _| listed.contains_key(path));
        }
    }

    /// The pods; on a name conflict the first file wins.
    pub fn pods(&self) -> Vec<Arc<Pod>> {
        let mut pods: BTreeMap<String, Arc<Pod>> = BTreeMap::new();
        for pod in self.files.values().filter_map(|seen| seen.pod.as_ref()) {
            pods.entry(pod::key(pod)).or_insert_with(|| Arc::clone(pod));
        }
        pods.into_values().collect()
    }

    fn twins(&self) -> Vec<ManifestProblem> {
        let mut first: BTreeMap<String, &Path> = BTreeMap::new();
        let mut problems = Vec::new();
        for (path, seen) in &self.files {
            let Some(pod) = &seen.pod else { continue };
            match first.get(&pod::key(pod)) {
                None => {
                    first.insert(pod::key(pod), path);
                }
                Some(other) => problems.push(problem(
                    path,
                    format!(
                        "defines a pod with the same name as {}, which takes precedence",
                        other.display()
                    ),
                )),
            }
        }
        problems
    }
}

fn problem(path: &Path, message: String) -> ManifestProblem {
    ManifestProblem {
        path: path.to_owned(),
        message,
    }
}

/// The manifest files with their stamps, which are `None` if unknown. Skips hidden files, directories and dangling links.
fn list(path: &Path) -> io::Result<BTreeMap<PathBuf, Option<Stamp>>> {
    let stamp =
        |about: &fs::Metadata| (about.ino(), about.size(), about.mtime(), about.mtime_nsec());
    if let Some(about) = disk::metadata(path)?.filter(fs::Metadata::is_file) {
        return Ok(BTreeMap::from([(path.to_owned(), Some(stamp(&about)))]));
    }

    let mut files = BTreeMap::new();
    for file in disk::list(path)?.unwrap_or_default() {
        let name = file.file_name().unwrap_or_default();
        if name.as_encoded_bytes().starts_with(b".") {
            continue;
        }
        match fs::metadata(&file) {
            Ok(about) if !about.is_file() => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            about => {
                files.insert(file, about.ok().as_ref().map(stamp));
            }
        }
    }
    Ok(files)
}

/// Device and inode, to detect a replaced directory.
fn directory_id(path: &Path) -> Option<(u64, u64)> {
    let about = fs::metadata(path).ok()?;
    Some((about.dev(), about.ino()))
}

/// Watches the manifests and sends the static pods to the manager.
pub struct ManifestWatcher {
    pub source: ManifestSource,
    pub watcher: FileWatcher,
    pub recorder: Recorder,
    pub notes: Arc<ManagerInbox>,
}

impl ManifestWatcher {
    pub async fn run(mut self, shutdown: Shutdown) {
        let watched = match self.source.path.parent() {
            Some(parent) if disk::is_file(&self.source.path).unwrap_or(false) => parent.to_owned(),
            _ => self.source.path.clone(),
        };
        if let Err(error) = fs::create_dir_all(&watched) {
            self.complain(&problem(&watched, format!("cannot be created: {error}")));
        }
        let (mut failures, mut has_looked) = (0, false);
        while !shutdown.is_triggered() {
            let place = directory_id(&watched);
            // Watched first: what changes while it is read is then read again.
            let error = match self.watcher.watch(&watched) {
                Ok(watch) => {
                    self.rescan();
                    (failures, has_looked) = (0, true);
                    let is_same = || directory_id(&watched) == place;
                    self.follow(&watch, is_same, &shutdown).await;
                    continue;
                }
                Err(error) => error,
            };
            // A directory that is being replaced is briefly missing; keep its pods meanwhile.
            let is_away = failures == 0 && has_looked;
            if !is_away {
                if failures <= 1 {
                    self.complain(&problem(&watched, format!("cannot be watched: {error}")));
                }
                self.rescan();
                has_looked = true;
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY.delay(failures)) => {}
                () = shutdown.wait() => return,
            }
            failures += 1;
        }
    }

    /// Follows changes until the directory is replaced, which invalidates the watch.
    async fn follow(&mut self, watch: &FileWatch, is_same: impl Fn() -> bool, shutdown: &Shutdown) {
        let mut retries = 0;
        loop {
            let changed = tokio::select! {
                changed = watch.changed() => changed,
                () = tokio::time::sleep(RETRY.delay(retries)), if self.source.is_incomplete => {
                    retries = retries.saturating_add(1);
                    self.rescan();
                    continue;
                }
                () = shutdown.wait() => return,
            };
            // A new directory may reuse the old inode number.
            if changed.ended || !is_same() {
                return;
            }
            if changed.closed {
                self.rescan();
            } else {
                self.source.prune_removed();
                self.notify();
            }
        }
    }

    fn rescan(&mut self) {
        for problem in self.source.scan(Timestamp::now()) {
            self.complain(&problem);
        }
        self.notify();
    }

    fn notify(&self) {
        self.notes.send(ManagerMessage::Static(self.source.pods()));
    }

    fn complain(&self, problem: &ManifestProblem) {
        let (path, message) = (problem.path.display(), &problem.message);
        tracing::warn!(%path, %message, "ignoring a static pod manifest");
        let about = node_reference(&self.source.node_name);
        let message = format!("Static pod manifest {path}: {message}");
        self.recorder
            .record(about, true, "InvalidStaticPod", message);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn text(name: &str, image: &str) -> String {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {{containers: [{{name: a, image: '{image}'}}]}}\n"
        )
    }

    fn images(source: &ManifestSource) -> String {
        let images = source
            .pods()
            .iter()
            .map(|pod| {
                let image = pod::spec(pod).containers[0].image.clone().unwrap();
                format!("{}={image}", pod::name(pod))
            })
            .collect::<Vec<_>>();
        images.join(" ")
    }

    #[tokio::test]
    async fn a_folder_that_takes_the_place_of_another_is_followed() {
        let root = std::env::temp_dir().join(format!("sampan-static-{}", rand::random::<u64>()));
        let folder = root.join("manifests");
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("a.yaml"), text("a", "x:1")).unwrap();
        let (notes, shutdown) = (Arc::<ManagerInbox>::default(), Shutdown::new());
        let follower = ManifestWatcher {
            source: ManifestSource::new(folder.clone(), "n"),
            watcher: FileWatcher::new().unwrap(),
            recorder: crate::fixture::context().recorder.clone(),
            notes: Arc::clone(&notes),
        };
        let running = tokio::spawn(follower.run(shutdown.clone()));
        let told = async |image: &str| loop {
            let ManagerMessage::Static(pods) = notes.take().await else {
                panic!("something else was told");
            };
            assert_eq!(pods.len(), 1, "the pod is away for a moment");
            if pod::spec(&pods[0]).containers[0].image.as_deref() == Some(image) {
                return;
            }
        };
        let limit = Duration::from_secs(60);
        tokio::time::timeout(limit, told("x:1")).await.unwrap();
        fs::create_dir(root.join("new")).unwrap();
        fs::write(root.join("new/a.yaml"), text("a", "x:22")).unwrap();
        fs::rename(&folder, root.join("old")).unwrap();
        fs::rename(root.join("new"), &folder).unwrap();
        tokio::time::timeout(limit, told("x:22")).await.unwrap();
        fs::write(folder.join("a.yaml"), text("a", "x:333")).unwrap();
        tokio::time::timeout(limit, told("x:333")).await.unwrap();
        shutdown.trigger();
        running.await.unwrap();
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn files_come_change_break_and_go() {
        let dir = std::env::temp_dir().join(format!("sampan-static-{}", rand::random::<u64>()));
        let mut source = ManifestSource::new(dir.clone(), "N1");
        assert_eq!(source.scan(Timestamp::UNIX_EPOCH), []);
        fs::create_dir_all(dir.join("folder")).unwrap();
        fs::write(dir.join("a.yaml"), text("a", "x:1")).unwrap();
        fs::write(dir.join(".hidden"), text("h", "x:1")).unwrap();
        assert_eq!(source.scan(Timestamp::UNIX_EPOCH), []);
        assert_eq!(images(&source), "a-n1=x:1");
        let uid = pod::uid(&source.pods()[0]).to_owned();
        fs::write(dir.join("a.yaml"), text("a", "x:22")).unwrap();
        source.scan(Timestamp::UNIX_EPOCH);
        assert_eq!(images(&source), "a-n1=x:22");
        assert_ne!(pod::uid(&source.pods()[0]), uid);
        // Invalid: reported once, and the old pod stays.
        fs::write(dir.join("a.yaml"), "apiVersion: v1\nkind: Pod\nmeta").unwrap();
        assert_eq!(source.scan(Timestamp::UNIX_EPOCH).len(), 1);
        assert_eq!(source.scan(Timestamp::UNIX_EPOCH), []);
        assert_eq!(images(&source), "a-n1=x:22");
        fs::write(dir.join("b.yaml"), text("a", "x:333")).unwrap();
        let problems = source.scan(Timestamp::UNIX_EPOCH);
        assert!(problems[0].message.contains("same name"), "{problems:?}");
        assert_eq!(images(&source), "a-n1=x:22");
        fs::remove_file(dir.join("a.yaml")).unwrap();
        source.prune_removed();
        assert_eq!(images(&source), "a-n1=x:333");
        fs::remove_dir_all(&dir).unwrap();
        source.scan(Timestamp::UNIX_EPOCH);
        assert_eq!(images(&source), "");
    }
}
