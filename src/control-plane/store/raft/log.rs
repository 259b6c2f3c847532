//! openraft's log storage: caches the newest entries in memory, and syncs all pending appends together.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, RaftLogReader};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::journal::JournalIndex;
use super::log_file::{LogFile, Tail};
use super::marks::{Mark, Marks};
use super::progress_file::IntegrityState;
use super::wire::{self, LogHeader};
use super::worker::{DiskHealth, Worker};
use super::{DiskIo, Entry, LogId, MemberId, Types, Vote};
use crate::Error;
use crate::sqlite::SpaceLevel;

/// How much of the synced log stays in memory for replication and apply.
const CACHE_BYTES: usize = 1 << 20;
/// The cache is periodically cut to this size, which is enough while the cluster is idle.
const IDLE_CACHE_BYTES: usize = 32 << 10;
/// The maximum size of an append request, unless a single entry is larger.
const REQUEST_BYTES: usize = 2 << 20;
/// The minimum interval between writes of new marks. A mark that comes sooner waits for the next append or tick.
const MARK_INTERVAL: Duration = Duration::from_millis(20);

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
    /// Its `membership` is not lowered when entries are replaced.
    tail: Tail,
    synced: Option<LogId>,
    knowledge: IntegrityState,
    marks_posted: Instant,
    is_flush_queued: bool,
    /// Until when the last election may still be waiting for disks as slow as this one; `None` while a vote is written.
    vote_settles: Option<Instant>,
    /// All entries before the first of these are in the file.
    newest: BTreeMap<u64, Entry>,
    newest_bytes: usize,
    unsynced: Vec<Entry>,
    /// Not called until `unsynced` has been written successfully.
    callbacks: Vec<IOFlushed<Types>>,
    appended_bytes: u64,
    space: SpaceLevel,
    may_use_journal: bool,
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

    fn evict_up_to(&mut self, synced: u64, max_bytes: usize) {
        while self.newest_bytes > max_bytes
            && let Some(oldest) = self.newest.first_entry().filter(|one| *one.key() <= synced)
        {
            self.newest_bytes -= size(&oldest.remove());
        }
    }
}

impl Shared {
    fn record_progress(&self, file: &mut LogFile) {
        let knowledge = self.memory.lock().knowledge.clone();
        file.record_progress(knowledge);
    }

    /// Writes and syncs all appends so far.
    fn flush(&self, file: &mut LogFile) -> Result<(), Error> {
        let (mut entries, mut callbacks, may_use_journal) = {
            let memory = &mut *self.memory.lock();
            (
                std::mem::take(&mut memory.unsynced),
                std::mem::take(&mut memory.callbacks),
                memory.may_use_journal,
            )
        };
        let result = match entries.is_empty() {
            true => Ok(()),
            false => self
                .health
                .record("raft.db", file.append(&entries, may_use_journal)),
        };
        let space = file.space();
        // Before the acknowledgement, so that a killed process leaves the file current.
        self.record_progress(file);
        let mut memory = self.memory.lock();
        (memory.space, memory.synced) = (space, file.synced().last);
        if result.is_err() {
            entries.append(&mut memory.unsynced);
            callbacks.append(&mut memory.callbacks);
            (memory.unsynced, memory.callbacks) = (entries, callbacks);
            return result;
        }
        if let Some(last) = entries.last() {
            memory.evict_up_to(last.log_id.index, CACHE_BYTES);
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
        tail: Tail,
        knowledge: IntegrityState,
        disk_io: &DiskIo,
    ) -> Result<Self, Error> {
        let memory = Memory {
            header: file.header(),
            tail,
            synced: tail.last,
            knowledge,
            marks_posted: Instant::now(),
            is_flush_queued: false,
            vote_settles: Some(Instant::now()),
            newest: BTreeMap::new(),
            newest_bytes: 0,
            unsynced: Vec::new(),
            callbacks: Vec::new(),
            appended_bytes: 0,
            space: file.space(),
            may_use_journal: file.header().journal_salt.is_some(),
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

    pub(super) fn overdue(&self) -> Option<Error> {
        self.worker.overdue("raft.db")
    }

    /// The persisted vote.
    pub(super) fn vote(&self) -> Option<wire::Vote> {
        self.shared.memory.lock().header.vote
    }

    pub(super) fn vote_settles(&self) -> Instant {
        let settles = self.shared.memory.lock().vote_settles;
        settles.unwrap_or_else(|| Instant::now() + Duration::from_millis(1))
    }

    /// The log's position, including entries that are not synced yet.
    pub(super) fn position(&self) -> Mark {
        let memory = self.shared.memory.lock();
        Mark {
            vote: memory.header.vote.map(wire::Vote::leader_id),
            log: memory.tail.last,
            membership: memory.tail.membership,
        }
    }

    pub(super) fn synced(&self) -> Option<LogId> {
        self.shared.memory.lock().synced
    }

    pub(super) fn marks(&self) -> Marks {
        self.shared.memory.lock().knowledge.marks.clone()
    }

    pub(super) fn mark(&self, member: MemberId) -> Mark {
        self.shared.memory.lock().knowledge.marks.of(member)
    }

    pub(super) fn raise_mark(&self, member: MemberId, mark: Mark) {
        let mut memory = self.shared.memory.lock();
        if memory.knowledge.marks.raise(member, mark)
            && memory.marks_posted.elapsed() >= MARK_INTERVAL
        {
            memory.marks_posted = Instant::now();
            drop(memory);
            self.flush_soon();
        }
    }

    /// Drops the marks of former members, and flushes delayed ones.
    pub(super) fn tidy_marks(&self, is_member: impl Fn(MemberId) -> bool) {
        let mut memory = self.shared.memory.lock();
        memory.knowledge.marks.retain(is_member);
        if memory.marks_posted.elapsed() < 4 * super::node::TICK {
            drop(memory);
            self.flush_soon();
        }
    }

    pub(super) fn rollback(&self) -> Option<String> {
        self.shared.memory.lock().knowledge.rollback.clone()
    }

    /// Returns whether the rollback state changed. The first reason is retained.
    pub(super) fn set_rollback(&self, why: Option<String>) -> bool {
        let mut memory = self.shared.memory.lock();
        let is_change = memory.knowledge.rollback.is_some() != why.is_some();
        if is_change {
            memory.knowledge.rollback = why;
            drop(memory);
            self.flush_soon();
        }
        is_change
    }

    pub(super) async fn supersede(&self, verdict: wire::Superseded) {
        self.shared.memory.lock().knowledge.superseded = Some(verdict);
        let shared = Arc::clone(&self.shared);
        let _ = self.worker.run(move |file| shared.flush(file)).await;
    }

    pub(super) fn space(&self) -> SpaceLevel {
        self.shared.memory.lock().space
    }

    pub(super) fn may_use_journal(&self) -> bool {
        self.shared.memory.lock().may_use_journal
    }

    /// Switches to log format 2 with the next append.
    pub(super) fn allow_journal(&self) {
        self.shared.memory.lock().may_use_journal = true;
    }

    /// The next append starts a new file.
    pub(super) async fn remove_journal(&self) -> Result<(), Error> {
        self.worker.run(LogFile::close_journal).await
    }

    pub(super) async fn journal_index(&self) -> Result<JournalIndex, Error> {
        self.worker
            .run(|file| Ok(file.journal_index().clone()))
            .await
    }

    /// Bytes appended since this process started.
    pub(super) fn appended_bytes(&self) -> u64 {
        self.shared.memory.lock().appended_bytes
    }

    /// Queues a flush, which also retries failed appends and detects recovered free space.
    pub(super) fn flush_soon(&self) {
        if !std::mem::replace(&mut self.shared.memory.lock().is_flush_queued, true) {
            let shared = Arc::clone(&self.shared);
            self.worker.post(move |file| {
                shared.memory.lock().is_flush_queued = false;
                let _ = shared.flush(file);
            });
        }
    }

    pub(super) fn release_memory(&self) {
        let mut memory = self.shared.memory.lock();
        if let Some(synced) = memory.synced {
            memory.evict_up_to(synced.index, IDLE_CACHE_BYTES);
        }
        self.worker.post(|file| file.release_memory());
    }

    pub(super) async fn close(&self) {
        let shared = Arc::clone(&self.shared);
        shared.memory.lock().may_use_journal = false;
        self.worker.post(move |file| {
            if let Err(error) = file.close_journal() {
                tracing::warn!(%error, "the log may still be in format 2; before a downgrade, start and stop this version again");
            }
            shared.record_progress(file);
        });
        self.worker.close().await;
    }

    /// A job that changes the header and deletes entries, after all earlier appends.
    fn update(
        &self,
        change: impl FnOnce(&mut LogHeader) + Clone + Send + 'static,
        deleted: Range<u64>,
    ) -> impl FnOnce(&mut LogFile) -> Result<(), Error> + Clone + Send + 'static {
        let shared = Arc::clone(&self.shared);
        move |file| {
            shared.flush(file)?;
            let mut header = file.header();
            change(&mut header);
            shared
                .health
                .record("raft.db", file.update(header, &deleted))?;
            shared.record_progress(file);
            let mut memory = shared.memory.lock();
            (memory.header, memory.synced) = (header, file.synced().last);
            memory.forget(&deleted);
            Ok(())
        }
    }

    async fn read(&self, indexes: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        if indexes.is_empty() {
            return Ok(Vec::new());
        }
        let (first_cached, cached) = {
            let memory = self.shared.memory.lock();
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
        Ok(self.shared.memory.lock().header.vote.map(Into::into))
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        // Wait for any purge that is still queued.
        self.worker.persist(|_| Ok(())).await?;
        let memory = self.shared.memory.lock();
        Ok(LogState {
            last_purged_log_id: memory.header.purged.map(Into::into),
            last_log_id: memory.tail.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (vote, started) = ((*vote).into(), Instant::now());
        self.shared.memory.lock().vote_settles = None;
        let job = self.update(move |header| header.vote = Some(vote), 0..0);
        self.worker.persist(job).await?;
        // A voter, the winner and then each follower store a vote in turn.
        let others = (3 * started.elapsed()).min(super::election::VOTE_TIMEOUT);
        self.shared.memory.lock().vote_settles = Some(Instant::now() + others);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut memory = self.shared.memory.lock();
        for entry in entries {
            memory.tail.push(&entry);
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
        let job = self.update(|_| {}, last.map_or(0, |id| id.index + 1)..u64::MAX);
        self.worker.persist(job).await?;
        let mut memory = self.shared.memory.lock();
        let purged = memory.header.purged.map(Into::into);
        memory.tail.last = memory.tail.last.min(last).max(purged);
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        let purged = Some(last.into());
        let job = self.update(move |header| header.purged = purged, 0..last.index + 1);
        // openraft sends no heartbeat while it waits, and a purge that fails is repeated by the next one. Only after a
        // snapshot must it come first, or the file would have a gap.
        if self
            .synced()
            .is_some_and(|synced| synced.index > last.index)
        {
            self.shared.memory.lock().forget(&(0..last.index + 1));
            self.worker.post(|file| drop(job(file)));
            return Ok(());
        }
        self.worker.persist(job).await?;
        let mut memory = self.shared.memory.lock();
        let later = memory.tail.last.filter(|id| id.index > last.index);
        memory.tail.last = later.or(Some(last));
        Ok(())
    }
}
