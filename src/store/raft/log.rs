//! openraft's log storage: the newest entries in memory, and one sync for all appends that are waiting.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::{Arc, Mutex};

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, RaftLogReader};

use super::log_file::LogFile;
use super::wire::LogHeader;
use super::worker::{DiskHealth, Worker};
use super::{DiskIo, Entry, LogId, Types, Vote, lock};
use crate::Error;
use crate::sqlite::Space;

/// How much of the synced log stays in memory for replication and apply.
const CACHE_BYTES: usize = 1 << 20;
/// The most that one append request carries, unless a single entry is larger.
const REQUEST_BYTES: usize = 2 << 20;

#[derive(Clone)]
pub(super) struct Log {
    worker: Worker<LogFile>,
    shared: Arc<Shared>,
}

struct Shared {
    memory: Mutex<Memory>,
    health: DiskHealth,
}

struct Memory {
    header: LogHeader,
    last: Option<LogId>,
    /// Everything below the first of these is in the file.
    newest: BTreeMap<u64, Entry>,
    newest_bytes: usize,
    unsynced: Vec<Entry>,
    /// Withheld while the disk refuses `unsynced`.
    callbacks: Vec<IOFlushed<Types>>,
    appended_bytes: u64,
    space: Space,
}

fn size(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => 256 + proposal.batch.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 256,
    }
}

impl Memory {
    fn forget(&mut self, indexes: &Range<u64>) {
        self.newest.retain(|index, _| !indexes.contains(index));
        self.newest_bytes = self.newest.values().map(size).sum();
    }

    fn evict_up_to(&mut self, synced: u64) {
        while self.newest_bytes > CACHE_BYTES
            && let Some(oldest) = self.newest.first_entry().filter(|one| *one.key() <= synced)
        {
            self.newest_bytes -= size(&oldest.remove());
        }
    }
}

impl Shared {
    /// Writes and syncs all appends so far.
    fn flush(&self, file: &mut LogFile) -> Result<(), Error> {
        let (mut entries, mut callbacks) = {
            let memory = &mut *lock(&self.memory);
            (
                std::mem::take(&mut memory.unsynced),
                std::mem::take(&mut memory.callbacks),
            )
        };
        let result = match entries.is_empty() {
            true => Ok(()),
            false => self.health.record("raft.db", file.append(&entries)),
        };
        let space = file.space();
        let mut memory = lock(&self.memory);
        memory.space = space;
        if result.is_err() {
            entries.append(&mut memory.unsynced);
            callbacks.append(&mut memory.callbacks);
            (memory.unsynced, memory.callbacks) = (entries, callbacks);
            return result;
        }
        if let Some(last) = entries.last() {
            memory.evict_up_to(last.log_id.index);
        }
        drop(memory);
        for callback in callbacks {
            callback.io_completed(Ok(()));
        }
        file.checkpoint_if_due();
        Ok(())
    }
}

impl Log {
    pub(super) fn new(
        mut file: LogFile,
        last: Option<LogId>,
        disk_io: DiskIo,
    ) -> Result<Self, Error> {
        let memory = Memory {
            header: file.header(),
            last,
            newest: BTreeMap::new(),
            newest_bytes: 0,
            unsynced: Vec::new(),
            callbacks: Vec::new(),
            appended_bytes: 0,
            space: file.space(),
        };
        Ok(Self {
            worker: Worker::spawn("raft-log", file, disk_io)?,
            shared: Arc::new(Shared {
                memory: Mutex::new(memory),
                health: DiskHealth::default(),
            }),
        })
    }

    pub(super) fn problem(&self) -> Option<Error> {
        self.shared.health.problem()
    }

    pub(super) fn space(&self) -> Space {
        lock(&self.shared.memory).space
    }

    /// Since this process started.
    pub(super) fn appended_bytes(&self) -> u64 {
        lock(&self.shared.memory).appended_bytes
    }

    /// Also retries appends that failed, and notices that there is free space again.
    pub(super) fn flush_soon(&self) {
        let shared = Arc::clone(&self.shared);
        self.worker.post(move |file| drop(shared.flush(file)));
    }

    pub(super) async fn close(&self) {
        self.worker.close().await;
    }

    /// Changes the header and deletes entries, after all earlier appends.
    async fn update(
        &self,
        change: impl FnOnce(&mut LogHeader),
        deleted: Range<u64>,
    ) -> io::Result<()> {
        let mut header = lock(&self.shared.memory).header;
        change(&mut header);
        let (shared, indexes) = (Arc::clone(&self.shared), deleted.clone());
        let job = move |file: &mut LogFile| {
            shared.flush(file)?;
            shared
                .health
                .record("raft.db", file.update(header, &indexes))
        };
        self.worker.persist(job).await?;
        let mut memory = lock(&self.shared.memory);
        memory.header = header;
        memory.forget(&deleted);
        Ok(())
    }

    async fn read(&self, indexes: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        if indexes.is_empty() {
            return Ok(Vec::new());
        }
        let (first_cached, cached) = {
            let memory = lock(&self.shared.memory);
            let mut bytes = 0;
            let cached = memory.newest.range(indexes.clone()).map(|(_, entry)| entry);
            let cached = cached.take_while(|entry| {
                let fits = bytes < max_bytes;
                bytes += size(entry);
                fits
            });
            let first = memory.newest.keys().next().copied();
            (
                first.unwrap_or(u64::MAX),
                cached.cloned().collect::<Vec<_>>(),
            )
        };
        if indexes.start >= first_cached {
            return Ok(cached);
        }
        let older = indexes.start..indexes.end.min(first_cached);
        let mut entries = self
            .worker
            .persist(move |file| file.read(&older, max_bytes))
            .await?;
        if max_bytes == usize::MAX || entries.is_empty() {
            entries.extend(cached);
        }
        Ok(entries)
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        self.read(start..end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, REQUEST_BYTES).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(lock(&self.shared.memory).header.vote.map(Into::into))
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let memory = lock(&self.shared.memory);
        Ok(LogState {
            last_purged_log_id: memory.header.purged.map(Into::into),
            last_log_id: memory.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.update(|header| header.vote = Some((*vote).into()), 0..0)
            .await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut memory = lock(&self.shared.memory);
        for entry in entries {
            memory.last = Some(entry.log_id);
            memory.newest_bytes += size(&entry);
            memory.appended_bytes += size(&entry) as u64;
            memory.unsynced.push(entry.clone());
            memory.newest.insert(entry.log_id.index, entry);
        }
        memory.callbacks.push(callback);
        let is_first = memory.callbacks.len() == 1;
        drop(memory);
        if is_first {
            self.flush_soon();
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.update(|_| {}, last.map_or(0, |id| id.index + 1)..u64::MAX)
            .await?;
        let mut memory = lock(&self.shared.memory);
        let purged = memory.header.purged.map(Into::into);
        memory.last = memory.last.min(last).max(purged);
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.update(
            |header| header.purged = Some(last.into()),
            0..last.index + 1,
        )
        .await?;
        let mut memory = lock(&self.shared.memory);
        memory.last = memory
            .last
            .filter(|id| id.index > last.index)
            .or(Some(last));
        Ok(())
    }
}
