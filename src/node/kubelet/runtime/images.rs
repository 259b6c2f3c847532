//! Imports image archives from `<data-dir>/agent/images/`, at startup and when they appear.

use super::Error;
use sampan_cri::import::{self, Importer};
use sampan_util::inotify::{FileWatch, FileWatcher, FileWriteStates};
use sampan_util::{Backoff, Shutdown, chain, task};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tokio::sync::watch;
use tokio::time::Instant;

const ENDINGS: [&str; 11] = [
    ".tar",
    ".tar.gz",
    ".tgz",
    ".tar.zst",
    ".tzst",
    ".tar.zstd",
    ".tar.xz",
    ".txz",
    ".tar.bz2",
    ".tbz",
    ".tar.lz4",
];

/// Without a close event, a file counts as complete after this long without changes.
const SETTLED: Duration = Duration::from_secs(2);
/// After a scan that the runtime could not serve. Each attempt may read gigabytes.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_mins(5));

/// A directory of image archives and what was imported from it.
#[derive(Debug)]
pub struct ImageDirectory {
    folder: PathBuf,
    /// Remembers what was imported, so that a restart does not read gigabytes again.
    record: PathBuf,
    scratch: PathBuf,
    importer: Importer,
    watcher: FileWatcher,
    seen: BTreeMap<String, ImportedArchive>,
    /// Skipped files that have been logged.
    skipped: Skipped,
    imported: watch::Sender<Imported>,
}

/// File names, and why each is not imported.
type Skipped = BTreeSet<(String, &'static str)>;

/// The names of all images imported from archives; `None` until the first scan has finished.
pub type Imported = Option<BTreeSet<String>>;

/// An archive as it was when it was read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ImportedArchive {
    size: u64,
    modified_nanos: i128,
    /// Empty if the import failed for good: not retried until the file changes or the agent restarts.
    images: Vec<String>,
}

impl ImageDirectory {
    /// `state` holds the record and unpacked archives. `imported` is updated after every scan.
    pub fn new(
        folder: PathBuf,
        state: &Path,
        (importer, watcher): (Importer, FileWatcher),
        imported: watch::Sender<Imported>,
    ) -> Self {
        let record = state.join("imported.json");
        let seen = read_record(&record);
        Self {
            folder,
            record,
            scratch: state.to_owned(),
            importer,
            watcher,
            seen,
            skipped: Skipped::new(),
            imported,
        }
    }

    /// The names of all imported images, which image garbage collection must not remove.
    pub fn pinned(&self) -> BTreeSet<String> {
        let images = self.seen.values().flat_map(|seen| &seen.images);
        images.cloned().collect()
    }

    /// Imports what is new. Bad archives are named in the log and do not stop the others.
    pub async fn import_new(&mut self) -> Result<(), Error> {
        let names = FileWriteStates::default();
        self.scan(&names, SystemTime::now()).await.map(|_| ())
    }

    /// Imports new, complete archives; returns when to rescan for incomplete ones.
    async fn scan(
        &mut self,
        names: &FileWriteStates,
        now: SystemTime,
    ) -> Result<Option<Duration>, Error> {
        std::fs::create_dir_all(&self.folder).map_err(Error::file("create", &self.folder))?;
        let (archives, skipped) = list(&self.folder).map_err(Error::file("read", &self.folder))?;
        for (file, reason) in newly_skipped(&mut self.skipped, skipped, &names.writing) {
            tracing::warn!(file, reason, "skipping a file in the images directory");
        }
        let mut again = None;
        for (name, archive) in archives {
            let known = self.seen.get(&name);
            let unchanged = known
                .filter(|seen| archive.is(seen))
                .map(|seen| seen.images.clone());
            if let Some(images) = unchanged
                && self.importer.has_all(&images).await?
            {
                continue;
            }
            match archive.readiness(&name, names, now) {
                Readiness::Whole => self.import_as(name, &archive).await?,
                Readiness::After(time) => again = again.max(Some(time)),
                Readiness::WhenClosed => {}
            }
        }
        Ok(again)
    }

    async fn import_as(&mut self, name: String, archive: &Archive) -> Result<(), Error> {
        let images = self.import(&name).await?;
        let failed = images.is_empty();
        let seen = ImportedArchive {
            size: archive.size,
            modified_nanos: archive.modified_nanos,
            images,
        };
        self.seen.insert(name, seen);
        if !failed {
            self.write_record();
        }
        Ok(())
    }

    /// Imports until shutdown whatever appears.
    pub async fn run(mut self, shutdown: Shutdown) -> Result<(), Error> {
        std::fs::create_dir_all(&self.folder).map_err(Error::file("create", &self.folder))?;
        let watched = self.watcher.watch_names(&self.folder);
        let watch = watched.map_err(|source| Error::Watch {
            path: self.folder.clone(),
            source,
        })?;
        let (mut is_first, mut failures) = (true, 0);
        loop {
            let again = match self.scan(&watch.names(), SystemTime::now()).await {
                Ok(again) => {
                    failures = 0;
                    again
                }
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "cannot import image archives now");
                    failures += 1;
                    Some(RETRY.delay(failures - 1))
                }
            };
            // Starting pods wait one more scan for freshly copied archives, but not for a copy that
            // never ends.
            if again.is_none() || !is_first {
                self.imported.send_replace(Some(self.pinned()));
            }
            is_first = false;
            tokio::select! {
                () = shutdown.wait() => return Ok(()),
                () = wait_for_change(&watch, again) => {}
            }
        }
    }

    /// Fails only if a later attempt may succeed. A bad archive has no images.
    async fn import(&self, name: &str) -> Result<Vec<String>, Error> {
        let path = self.folder.join(name);
        match self.import_file(&path).await {
            Ok(images) => {
                tracing::info!(
                    archive = name,
                    images = images.join(", "),
                    "images imported"
                );
                Ok(images)
            }
            Err(error) if is_runtime_unavailable(&error) => Err(error),
            Err(error) => {
                tracing::warn!(archive = name, error = %chain(&error), "cannot import images");
                Ok(Vec::new())
            }
        }
    }

    async fn import_file(&self, path: &Path) -> Result<Vec<String>, Error> {
        let (archive, scratch) = (path.to_owned(), self.scratch.clone());
        let reading = task::spawn_blocking(move || import::layout::read(&archive, &scratch));
        let bundle = match reading.await {
            Ok(bundle) => bundle?,
            Err(error) => return Err(Error::file("read", path)(std::io::Error::other(error))),
        };
        Ok(self.importer.import(&bundle).await?)
    }

    fn write_record(&self) {
        let imported: BTreeMap<&String, &ImportedArchive> = self
            .seen
            .iter()
            .filter(|(_, seen)| !seen.images.is_empty())
            .collect();
        let written = serde_json::to_vec(&imported)
            .map_err(std::io::Error::other)
            .and_then(|bytes| std::fs::write(&self.record, bytes));
        if let Err(error) = written {
            tracing::warn!(%error, "cannot record which archives were imported");
        }
    }
}

/// The runtime is down, or an interrupted import still writes the same blob.
fn is_runtime_unavailable(error: &Error) -> bool {
    matches!(error, Error::Import(import::Error::Runtime(error)) if error.is_unavailable())
}

fn read_record(path: &Path) -> BTreeMap<String, ImportedArchive> {
    // Missing or damaged: everything is imported again, which is harmless.
    std::fs::read(path)
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default()
}

/// Returns when a file is closed, `SETTLED` after any other change, or after `after`.
async fn wait_for_change(watch: &FileWatch, after: Option<Duration>) {
    let mut until = after.map(|time| Instant::now() + time);
    loop {
        let time = async {
            match until {
                Some(until) => tokio::time::sleep_until(until).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = watch.changed() => {
                if changed.closed {
                    return;
                }
                until = until.or_else(|| Some(Instant::now() + SETTLED));
            }
            () = time => return,
        }
    }
}

/// The current metadata of an archive file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Archive {
    size: u64,
    modified_nanos: i128,
    /// The ctime, since the epoch.
    touched: Duration,
}

#[derive(Debug, PartialEq, Eq)]
enum Readiness {
    Whole,
    /// No writer was observed; the file is complete if it stays unchanged for this long.
    After(Duration),
    WhenClosed,
}

impl Archive {
    fn is(&self, seen: &ImportedArchive) -> bool {
        seen.size == self.size && seen.modified_nanos == self.modified_nanos
    }

    fn readiness(&self, name: &str, names: &FileWriteStates, now: SystemTime) -> Readiness {
        if names.writing.contains(name) {
            return Readiness::WhenClosed;
        }
        if names.closed.contains(name) {
            return Readiness::Whole;
        }
        // A ctime in the future means that the clock was set back; treat the file as settled.
        let age = now
            .duration_since(SystemTime::UNIX_EPOCH + self.touched)
            .unwrap_or(SETTLED);
        match SETTLED.checked_sub(age) {
            None | Some(Duration::ZERO) => Readiness::Whole,
            Some(left) => Readiness::After(left),
        }
    }
}

/// The skipped files that have not been logged yet. A file that is still being written is judged later.
fn newly_skipped(
    logged: &mut Skipped,
    mut current: Skipped,
    writing: &BTreeSet<String>,
) -> Skipped {
    current.retain(|file| logged.contains(file) || !writing.contains(&file.0));
    let new = &current - &*logged;
    *logged = current;
    new
}

/// Hidden files are left out silently: copy tools use them as temporary files.
fn list(folder: &Path) -> std::io::Result<(BTreeMap<String, Archive>, Skipped)> {
    let (mut archives, mut skipped) = (BTreeMap::new(), Skipped::new());
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') {
            continue;
        }
        match inspect(&entry) {
            Ok(archive) => {
                archives.insert(name, archive);
            }
            Err(reason) => {
                skipped.insert((name, reason));
            }
        }
    }
    Ok((archives, skipped))
}

/// The archive, or why the file is skipped.
fn inspect(entry: &std::fs::DirEntry) -> Result<Archive, &'static str> {
    let name = entry.file_name().to_ascii_lowercase();
    let name = name.to_str().ok_or("its name is not valid UTF-8")?;
    let meta = std::fs::metadata(entry.path()).map_err(|_| "it cannot be accessed")?;
    if !meta.is_file() {
        return Err("it is not a regular file");
    }
    if !ENDINGS.iter().any(|ending| name.ends_with(ending)) {
        return Err(
            "its name does not end in .tar, .tar.gz, .tar.zst, .tar.xz, .tar.bz2 or .tar.lz4",
        );
    }
    if meta.len() == 0 {
        return Err("it is empty");
    }
    let seconds = u64::try_from(meta.ctime()).unwrap_or_default();
    let fraction = u32::try_from(meta.ctime_nsec()).unwrap_or_default();
    Ok(Archive {
        size: meta.len(),
        modified_nanos: i128::from(meta.mtime()) * 1_000_000_000 + i128::from(meta.mtime_nsec()),
        touched: Duration::new(seconds, fraction),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_file_is_read_when_its_writer_is_done() {
        let archive = Archive {
            size: 1,
            modified_nanos: 0,
            touched: Duration::from_secs(100),
        };
        let names = |writing: &[&str], closed: &[&str]| {
            let set = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
            FileWriteStates {
                writing: set(writing),
                closed: set(closed),
            }
        };
        let at = |millis| SystemTime::UNIX_EPOCH + Duration::from_millis(millis);
        let ask = |names: &FileWriteStates, millis| archive.readiness("a.tar", names, at(millis));
        let silent = names(&[], &["b.tar"]);
        assert_eq!(
            ask(&silent, 100_500),
            Readiness::After(Duration::from_millis(1500))
        );
        assert_eq!(ask(&silent, 102_000), Readiness::Whole);
        assert_eq!(ask(&silent, 99_000), Readiness::Whole);
        assert_eq!(ask(&names(&[], &["a.tar"]), 100_000), Readiness::Whole);
        assert_eq!(ask(&names(&["a.tar"], &[]), 900_000), Readiness::WhenClosed);
    }

    #[test]
    fn only_whole_archives_are_listed() {
        let folder = std::env::temp_dir().join(format!("sampan-images-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        for (name, body) in [
            ("a.tar", "x"),
            ("b.tar.zst", "x"),
            ("C.TAR.Gz", "x"),
            (".hidden.tar", "x"),
            ("notes.txt", "x"),
            ("empty.tar", ""),
        ] {
            std::fs::write(folder.join(name), body).unwrap();
        }
        let (archives, skipped) = list(&folder).unwrap();
        let names: Vec<String> = archives.into_keys().collect();
        assert_eq!(names, ["C.TAR.Gz", "a.tar", "b.tar.zst"]);
        let skipped: Vec<String> = skipped.into_iter().map(|(name, _)| name).collect();
        assert_eq!(skipped, ["empty.tar", "notes.txt"]);
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn a_skipped_file_is_logged_once() {
        let file = Skipped::from([("a.tar".to_owned(), "it is empty")]);
        let (idle, writing) = (BTreeSet::new(), BTreeSet::from(["a.tar".to_owned()]));
        let mut logged = Skipped::new();
        let mut count =
            |current: &Skipped, writing| newly_skipped(&mut logged, current.clone(), writing).len();
        assert_eq!(count(&file, &writing), 0);
        assert_eq!(count(&file, &idle), 1);
        assert_eq!(count(&file, &writing) + count(&file, &idle), 0);
        // Removed and put back.
        assert_eq!(count(&Skipped::new(), &idle), 0);
        assert_eq!(count(&file, &idle), 1);
    }
}
