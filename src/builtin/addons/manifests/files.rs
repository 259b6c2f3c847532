//! Reads and watches the manifests directory, and that of k3s.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use sampan_util::inotify::{FileWatch, FileWatcher};
use sampan_util::{disk, task};
use tokio::task::JoinSet;

use super::parse::{Budget, Document, Problem, parse, too_large};

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const MAX_FILE_BYTES: u64 = 16 << 20;
const MAX_TOTAL_BYTES: u64 = 64 << 20;
/// Of any name, in all directories.
const MAX_ENTRIES: usize = 10_000;
/// Also ends a loop of symbolic links.
const MAX_DEPTH: usize = 8;
/// A file is read once it has been quiet for this long, not while it is being written.
const SETTLE: Duration = Duration::from_millis(300);

#[derive(Default)]
pub(super) struct Scan {
    /// In the order of the files' names.
    pub(super) documents: Vec<Document>,
    /// Files with a `.skip` file beside them.
    pub(super) skipped: BTreeSet<String>,
    /// Files that parse, and are plainly no manifests.
    pub(super) foreign: BTreeSet<String>,
    pub(super) problems: Vec<Problem>,
}

/// Whether a scan has found this file in k3s's directory. Those are named by their absolute paths, ours by relative ones.
pub(super) fn is_in_k3s_dir(file: &str) -> bool {
    file.starts_with('/')
}

/// Files that were refused, so that a retry does not parse them again.
type RejectedFiles = HashMap<String, (Attempt, Problem)>;

/// What the result of parsing a file depends on.
#[derive(PartialEq, Eq)]
struct Attempt {
    inode: u64,
    bytes: u64,
    changed: (i64, i64),
    budget: Budget,
}

pub(super) struct Watches {
    refused: RejectedFiles,
    watcher: Option<FileWatcher>,
    wake: Arc<dyn Fn() + Send + Sync>,
    waiting: JoinSet<()>,
}

impl Watches {
    pub(super) fn new(wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self {
            refused: RejectedFiles::new(),
            watcher: None,
            wake: Arc::new(wake),
            waiting: JoinSet::new(),
        }
    }

    /// Reads everything, and wakes once when any of it changes.
    pub(super) async fn scan(&mut self, root: PathBuf, k3s_dir: Option<PathBuf>) -> Scan {
        self.watcher = self.watcher.take().or_else(|| FileWatcher::new().ok());
        let mut walker = Walker {
            watcher: self.watcher.clone(),
            watches: Vec::new(),
            scan: Scan::default(),
            refused_before: std::mem::take(&mut self.refused),
            refused: RejectedFiles::new(),
            budget: Budget::FULL,
            entries: 0,
            bytes: 0,
        };
        let walked = task::spawn_blocking(move || {
            let k3s_dir = k3s_dir.filter(|path| walker.exists_or_watch(path));
            let resolved = |path: &Path| fs::canonicalize(path).ok();
            if k3s_dir
                .as_ref()
                .is_none_or(|path| resolved(path) != resolved(&root))
            {
                walker.root(&root, "");
            }
            if let Some(path) = k3s_dir {
                walker.root(&path, &format!("{}/", path.display()));
            }
            walker
        });
        let Walker {
            watches,
            scan,
            refused,
            ..
        } = match walked.await {
            Ok(walker) => walker,
            Err(error) => {
                return Scan {
                    problems: vec![Problem::of_file("manifests", error)],
                    ..Scan::default()
                };
            }
        };
        self.refused = refused;
        let wake = Arc::clone(&self.wake);
        self.waiting = JoinSet::new();
        if !watches.is_empty() {
            self.waiting.spawn(task::boxed(async move {
                let changed = || select_all(watches.iter().map(|watch| Box::pin(watch.changed())));
                changed().await;
                while tokio::time::timeout(SETTLE, changed()).await.is_ok() {}
                wake();
            }));
        }
        scan
    }
}

struct Walker {
    watcher: Option<FileWatcher>,
    watches: Vec<FileWatch>,
    scan: Scan,
    refused_before: RejectedFiles,
    refused: RejectedFiles,
    budget: Budget,
    /// Seen so far.
    entries: usize,
    /// Of the files so far, refused ones included.
    bytes: u64,
}

impl Walker {
    /// Before it is read, so that no change is missed. Without a watch the problem makes the caller poll.
    fn watch(&mut self, path: &Path) {
        let watcher = self
            .watcher
            .as_ref()
            .ok_or_else(|| io::Error::other("out of inotify instances"));
        match watcher.and_then(|watcher| watcher.watch(path)) {
            Ok(watch) => self.watches.push(watch),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => self.scan.problems.push(Problem::of_file(
                &path.to_string_lossy(),
                format!("cannot watch it: {error}"),
            )),
        }
    }

    /// Whether the path exists. If not, its nearest ancestor is watched, so that its creation is noticed.
    fn exists_or_watch(&mut self, path: &Path) -> bool {
        let mut watched = None;
        loop {
            // What cannot be told is read, which reports the error.
            let nearest = path
                .ancestors()
                .find(|above| above.try_exists().unwrap_or(true));
            match nearest {
                Some(above) if above != path && nearest != watched => self.watch(above),
                _ => return nearest == Some(path),
            }
            watched = nearest;
        }
    }

    fn root(&mut self, path: &Path, prefix: &str) {
        if let Err(error) = self.directory(path, prefix, 0) {
            let problem = Problem::of_file(&path.to_string_lossy(), error);
            self.scan.problems.push(problem);
        }
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the listing is bounded, and every error is returned"
    )]
    fn directory(&mut self, path: &Path, prefix: &str, depth: usize) -> io::Result<()> {
        if depth > MAX_DEPTH {
            return Err(io::Error::other(format!(
                "directories are nested deeper than {MAX_DEPTH} levels"
            )));
        }
        self.watch(path);
        let names = fs::read_dir(path)?.map(|entry| Ok(entry?.file_name()));
        let names = names
            .take(MAX_ENTRIES + 1)
            .collect::<io::Result<BTreeSet<_>>>()?;
        self.entries += names.len();
        if self.entries > MAX_ENTRIES {
            // First, since a loop of links has caused many other problems by now.
            let message = too_large(MAX_ENTRIES, "files and directories");
            let problem = Problem::of_file(&path.to_string_lossy(), message);
            self.scan.problems.insert(0, problem);
            return Ok(());
        }
        for name in names {
            let (path, name) = (path.join(&name), name.to_string_lossy());
            let relative = format!("{prefix}{name}");
            let extension = name
                .rsplit_once('.')
                .map(|(_, last)| last.to_ascii_lowercase())
                .unwrap_or_default();
            let is_dir = fs::metadata(&path).map(|found| found.is_dir());
            let read = if name.starts_with('.')
                || (self.entries > MAX_ENTRIES && matches!(is_dir, Ok(true)))
            {
                Ok(())
            } else if let Some(skipped) = relative.strip_suffix(".skip") {
                self.scan.skipped.insert(skipped.to_owned());
                Ok(())
            } else if matches!(is_dir, Ok(true)) {
                self.directory(&path, &format!("{relative}/"), depth + 1)
            } else if EXTENSIONS.contains(&extension.as_str()) {
                self.file(&path, &relative)
            } else {
                // A dangling link may stand for a directory on a disk that is not mounted.
                is_dir.map(drop)
            };
            if let Err(error) = read {
                self.scan.problems.push(Problem::of_file(&relative, error));
            }
        }
        Ok(())
    }

    fn file(&mut self, path: &Path, name: &str) -> io::Result<()> {
        if disk::entry(&path.with_added_extension("skip"))?.is_some() {
            return Ok(());
        }
        if path.symlink_metadata()?.is_symlink() {
            self.watch(path);
        }
        let metadata = fs::metadata(path)?;
        if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
            return Err(io::Error::other(format!(
                "expected a regular file of at most {} MiB",
                MAX_FILE_BYTES >> 20
            )));
        }
        if self.bytes + metadata.len() > MAX_TOTAL_BYTES {
            return Err(io::Error::other(too_large(MAX_TOTAL_BYTES >> 20, "MiB")));
        }
        self.bytes += metadata.len();
        let attempt = Attempt {
            inode: metadata.ino(),
            bytes: metadata.len(),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
            budget: self.budget,
        };
        // A refused file takes nothing from those after it.
        let mut budget = self.budget;
        let parsed = match self.refused_before.remove(name) {
            Some((earlier, problem)) if earlier == attempt => Err(problem),
            _ => {
                let mut bytes = Vec::new();
                fs::File::open(path)?
                    .take(MAX_FILE_BYTES)
                    .read_to_end(&mut bytes)?;
                parse(name, bytes, metadata.modified().ok(), &mut budget)
            }
        };
        match parsed {
            Ok(None) => self.scan.foreign.extend([name.to_owned()]),
            Ok(Some(documents)) => {
                self.budget = budget;
                self.scan.documents.extend(documents);
            }
            Err(problem) => {
                self.scan.problems.push(problem.clone());
                self.refused.insert(name.to_owned(), (attempt, problem));
            }
        }
        Ok(())
    }
}
