//! The journal file: one JSON line when a change is made, and one when it is undone.

use std::collections::{BTreeMap, HashMap};
use std::fs::{File, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use sampan_util::disk;
use serde::{Deserialize, Serialize};

use crate::{Change, Error};

/// The id of an entry, unique within its journal.
pub type EntryId = u64;

/// A change that has not been undone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub id: EntryId,
    pub change: Change,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Line {
    Made {
        id: EntryId,
        change: Change,
    },
    Gone {
        gone: EntryId,
    },
    /// The boot id under which the following lines were written.
    Boot {
        boot: String,
    },
}

/// Names alone cannot distinguish the changes of earlier boots from those of the current one.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Dead lines are dropped once there are this many of them and more than live ones.
const COMPACT_AT: usize = 512;

/// Cloned into every component that changes the host.
#[derive(Debug, Clone)]
pub struct Journal(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    path: PathBuf,
    /// `None` after a compaction, until the next write opens the new file.
    file: Option<File>,
    live: BTreeMap<EntryId, Change>,
    by_change: HashMap<Change, EntryId>,
    next: EntryId,
    dead_lines: usize,
    boot: Option<String>,
    /// Lines deferred because the disk was full; they are written before the next line.
    owed: Vec<u8>,
}

impl Journal {
    /// Opens or creates `<data-dir>/agent/host-journal`. Drops a last line that a crash truncated, and the entries that
    /// a reboot has reverted.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, Error> {
        // Without a boot id, all entries stay.
        let boot = disk::read_text(Path::new(BOOT_ID)).ok().flatten();
        Self::open_in_boot(
            path,
            boot.as_deref()
                .map(str::trim)
                .filter(|boot| !boot.is_empty()),
        )
    }

    fn open_in_boot(path: impl Into<PathBuf>, boot: Option<&str>) -> Result<Self, Error> {
        let path = path.into();
        let fail = |what| fail(what, &path);
        if let Some(parent) = path.parent() {
            let created =
                disk::create_dir(parent, disk::EXECUTABLE).map_err(disk::Error::into_cause);
            created.map_err(fail("create the directory of"))?;
        }
        let content = disk::read(&path).map_err(disk::Error::into_cause);
        let content = content.map_err(fail("read"))?.unwrap_or_default();
        let file = open_for_append(&path).map_err(fail("open"))?;
        let whole_len = content
            .iter()
            .rposition(|b| *b == b'\n')
            .map_or(0, |i| i + 1);
        if whole_len < content.len() {
            file.set_len(whole_len as u64).map_err(fail("repair"))?;
        }
        let mut state = State {
            path: path.clone(),
            file: Some(file),
            live: BTreeMap::new(),
            by_change: HashMap::new(),
            next: 1,
            dead_lines: 0,
            boot: None,
            owed: Vec::new(),
        };
        content[..whole_len]
            .split(|b| *b == b'\n')
            .filter(|line| !line.is_empty())
            .for_each(|line| state.replay(line));
        state.enter_boot(boot)?;
        // Not every file system supports it.
        if let Err(error) = disk::sync_parent(&path) {
            tracing::debug!(%error, "cannot sync the directory of the host journal");
        }
        Ok(Self(Arc::new(Mutex::new(state))))
    }

    /// Records a change that is about to be made. The entry is synced only if the change survives a reboot; a crash
    /// that loses any other entry also reverts its change. Recording the same change again returns its first entry.
    pub fn record(&self, change: Change) -> Result<EntryId, Error> {
        let mut state = self.lock();
        let lasts = !change.ends_with_boot();
        let (id, is_new) = state.add(change)?;
        if is_new && lasts {
            state.sync()?;
        }
        Ok(id)
    }

    /// Records several changes with a single sync.
    pub fn record_all(&self, changes: impl IntoIterator<Item = Change>) -> Result<(), Error> {
        let mut state = self.lock();
        let mut any = false;
        for change in changes {
            let lasts = !change.ends_with_boot();
            let (_, is_new) = state.add(change)?;
            any |= is_new && lasts;
        }
        if any { state.sync() } else { Ok(()) }
    }

    /// Records that the change no longer exists (its link is deleted, its mount gone).
    pub fn forget(&self, change: &Change) -> Result<(), Error> {
        let mut state = self.lock();
        match state.by_change.get(change).copied() {
            Some(id) => state.end(id),
            None => Ok(()),
        }
    }

    pub fn forget_entry(&self, id: EntryId) -> Result<(), Error> {
        self.lock().end(id)
    }

    /// The changes in effect, oldest first.
    pub fn entries(&self) -> Vec<Entry> {
        let state = self.lock();
        let entry = |(id, change): (&EntryId, &Change)| Entry {
            id: *id,
            change: change.clone(),
        };
        state.live.iter().map(entry).collect()
    }

    pub fn contains(&self, change: &Change) -> bool {
        self.lock().by_change.contains_key(change)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic while holding the lock cannot leave the maps half changed in a harmful way.
        self.0.lock()
    }
}

impl State {
    fn replay(&mut self, line: &[u8]) {
        match serde_json::from_slice(line) {
            Ok(Line::Made { id, change }) => self.insert(id, change),
            Ok(Line::Gone { gone }) => self.remove(gone),
            Ok(Line::Boot { boot }) => self.boot = Some(boot),
            Err(error) => {
                tracing::warn!(path = %self.path.display(), %error, "unreadable line in the host journal");
            }
        }
    }

    /// After a reboot, drops the entries for network state, mounts, cgroups and sysctls. A full disk must not prevent
    /// startup, because the API is needed to free space.
    fn enter_boot(&mut self, boot: Option<&str>) -> Result<(), Error> {
        let Some(boot) = boot.filter(|boot| self.boot.as_deref() != Some(boot)) else {
            return Ok(());
        };
        let mut lines = Vec::new();
        if self.boot.is_some() {
            let ended = |(id, change): (&EntryId, &Change)| change.ends_with_boot().then_some(*id);
            let ended: Vec<EntryId> = self.live.iter().filter_map(ended).collect();
            for id in ended {
                self.remove(id);
                lines.push(Line::Gone { gone: id });
            }
        }
        self.boot = Some(boot.to_owned());
        lines.push(Line::Boot {
            boot: boot.to_owned(),
        });
        for line in &lines {
            let bytes = encode(line).map_err(fail("encode a line of", &self.path))?;
            self.owed.extend(bytes);
        }
        match self.write(&[]) {
            Err(error) if !sampan_util::file::is_disk_full(&error) => {
                Err(fail("write", &self.path)(error))
            }
            _ => Ok(()),
        }
    }

    /// Adds an entry unless it exists. Returns its id, and whether it is new (and not synced yet).
    fn add(&mut self, change: Change) -> Result<(EntryId, bool), Error> {
        if let Some(id) = self.by_change.get(&change) {
            return Ok((*id, false));
        }
        let id = self.next;
        let line = Line::Made {
            id,
            change: change.clone(),
        };
        self.append(&line, change.ends_with_boot())?;
        self.insert(id, change);
        Ok((id, true))
    }

    /// A crash may lose the removal of an entry, as undoing it again is a no-op, but not its creation.
    fn sync(&mut self) -> Result<(), Error> {
        let synced = self.file().and_then(|file| file.sync_data());
        synced.map_err(fail("sync", &self.path))
    }

    fn file(&mut self) -> io::Result<&mut File> {
        let file = self
            .file
            .take()
            .map_or_else(|| open_for_append(&self.path), Ok)?;
        Ok(self.file.insert(file))
    }

    fn insert(&mut self, id: EntryId, change: Change) {
        self.next = self.next.max(id + 1);
        self.by_change.insert(change.clone(), id);
        self.live.insert(id, change);
    }

    fn remove(&mut self, id: EntryId) {
        if let Some(change) = self.live.remove(&id) {
            self.by_change.remove(&change);
            self.dead_lines += 2;
        }
    }

    fn end(&mut self, id: EntryId) -> Result<(), Error> {
        if !self.live.contains_key(&id) {
            return Ok(());
        }
        self.append(&Line::Gone { gone: id }, true)?;
        self.remove(id);
        if self.dead_lines >= COMPACT_AT
            && self.dead_lines > self.live.len()
            && let Err(error) = self.compact()
        {
            tracing::warn!(path = %self.path.display(), %error, "failed to compact the host journal");
            // Retry after as many dead lines again.
            self.dead_lines = 0;
        }
        Ok(())
    }

    /// With `may_wait`, a full disk defers the line instead of failing: pods must be able to terminate, or the disk
    /// stays full.
    fn append(&mut self, line: &Line, may_wait: bool) -> Result<(), Error> {
        let bytes = encode(line).map_err(fail("encode a line of", &self.path))?;
        match self.write(&bytes) {
            Err(error) if may_wait && sampan_util::file::is_disk_full(&error) => {
                self.owed.extend(bytes);
                Ok(())
            }
            written => written.map_err(fail("write", &self.path)),
        }
    }

    /// Writes the deferred lines and then `lines`, all or nothing.
    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        let bytes = [&self.owed, lines].concat();
        let end = self.file()?.seek(io::SeekFrom::End(0))?;
        let written = self.file()?.write_all(&bytes);
        match written {
            Ok(()) => self.owed.clear(),
            // A partial line would corrupt the next one.
            Err(_) => {
                if let Err(error) = self.file()?.set_len(end) {
                    tracing::error!(path = %self.path.display(), %error, "failed to truncate the host journal");
                }
            }
        }
        written
    }

    /// Replaces the file by one with only the live entries.
    fn compact(&mut self) -> io::Result<()> {
        let mut bytes = Vec::new();
        if let Some(boot) = self.boot.clone() {
            bytes.extend(encode(&Line::Boot { boot })?);
        }
        for (id, change) in &self.live {
            let line = Line::Made {
                id: *id,
                change: change.clone(),
            };
            bytes.extend(encode(&line)?);
        }

        // Even a write that fails may have replaced the file.
        self.file = None;
        disk::write(&self.path, disk::PRIVATE, &bytes[..])?;
        self.dead_lines = 0;
        self.owed.clear();
        Ok(())
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options
        .create(true)
        .append(true)
        .mode(disk::PRIVATE)
        .open(path)
}

fn encode(line: &Line) -> io::Result<Vec<u8>> {
    let mut bytes = serde_json::to_vec(line)?;
    bytes.push(b'\n');
    Ok(bytes)
}

fn fail(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error + use<> {
    let path = path.display().to_string();
    move |source| Error::Journal { what, path, source }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use super::*;

    fn link(name: &str) -> Change {
        Change::Link {
            name: name.into(),
            namespace: 7,
        }
    }

    fn changes(journal: &Journal) -> Vec<Change> {
        journal.entries().into_iter().map(|e| e.change).collect()
    }

    #[test]
    fn a_full_disk_keeps_nobody_from_starting_nor_pods_from_ending() {
        let dir = crate::undo::tests::scratch("journal-full");
        let path = dir.join("host-journal");
        let file = Change::File {
            path: "/etc/x".into(),
        };
        let journal = Journal::open_in_boot(&path, Some("one")).unwrap();
        journal.record(link("old")).unwrap();
        journal.record(file.clone()).unwrap();
        {
            let mut state = journal.lock();
            let full = OpenOptions::new().append(true).open("/dev/full").unwrap();
            let real = state.file.replace(full);
            state.enter_boot(Some("two")).unwrap();
            assert!(!state.owed.is_empty());
            let (ended, _) = state.add(link("ended")).unwrap();
            state.add(link("new")).unwrap();
            state.end(ended).unwrap();
            // A change that survives a reboot must be recorded before it is made.
            assert!(state.add(Change::File { path: "/y".into() }).is_err());
            state.file = real;
        }
        journal.record(link("newer")).unwrap();
        drop(journal);
        let journal = Journal::open_in_boot(&path, Some("two")).unwrap();
        assert_eq!(changes(&journal), [file, link("new"), link("newer")]);
    }

    #[test]
    fn what_was_recorded_survives_and_what_ended_does_not() {
        let dir = crate::undo::tests::scratch("journal");
        let path = dir.join("host-journal");
        let journal = Journal::open(&path).unwrap();
        let first = journal.record(link("a")).unwrap();
        assert_eq!(journal.record(link("a")).unwrap(), first);
        journal.record(link("b")).unwrap();
        journal.forget(&link("a")).unwrap();
        drop(journal);
        let journal = Journal::open(&path).unwrap();
        assert_eq!(changes(&journal), [link("b")]);
        assert!(journal.record(link("a")).unwrap() > first);
    }

    #[test]
    fn a_torn_last_line_is_dropped_at_every_length() {
        let dir = crate::undo::tests::scratch("torn");
        let path = dir.join("host-journal");
        let journal = Journal::open(&path).unwrap();
        journal.record(link("a")).unwrap();
        let whole = fs::read(&path).unwrap();
        journal.record(link("b")).unwrap();
        let both = fs::read(&path).unwrap();
        for cut in whole.len()..both.len() {
            fs::write(&path, &both[..cut]).unwrap();
            let journal = Journal::open(&path).unwrap();
            assert_eq!(changes(&journal), [link("a")], "cut at {cut}");
            journal.record(link("c")).unwrap();
            let again = Journal::open(&path).unwrap();
            assert_eq!(changes(&again), [link("a"), link("c")]);
        }
    }

    #[test]
    fn a_new_boot_ends_what_the_kernel_held_and_keeps_files() {
        let path = crate::undo::tests::scratch("boot").join("host-journal");
        let file = Change::File { path: "/x".into() };
        let journal = Journal::open_in_boot(&path, Some("one")).unwrap();
        journal.record(link("a")).unwrap();
        journal.record(file.clone()).unwrap();
        let journal = Journal::open_in_boot(&path, Some("one")).unwrap();
        assert_eq!(changes(&journal), [link("a"), file.clone()]);
        let journal = Journal::open_in_boot(&path, Some("two")).unwrap();
        assert_eq!(changes(&journal).as_slice(), std::slice::from_ref(&file));
        journal.record(link("b")).unwrap();
        let journal = Journal::open_in_boot(&path, Some("two")).unwrap();
        assert_eq!(changes(&journal), [file, link("b")]);
    }

    #[test]
    fn churn_does_not_let_the_file_grow() {
        let dir = crate::undo::tests::scratch("churn");
        let path = dir.join("host-journal");
        let journal = Journal::open(&path).unwrap();
        journal.record(link("stays")).unwrap();
        for i in 0..COMPACT_AT {
            let change = link(&format!("veth{i}"));
            journal.record(change.clone()).unwrap();
            journal.forget(&change).unwrap();
        }
        let lines = fs::read_to_string(&path).unwrap().lines().count();
        assert!(lines <= COMPACT_AT, "{lines} lines");
        assert_eq!(changes(&Journal::open(&path).unwrap()), [link("stays")]);
    }
}
