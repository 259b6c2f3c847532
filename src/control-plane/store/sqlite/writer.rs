//! The writer thread: commits the queued changes as one transaction, feeds the sinks and responds. Between batches it
//! does deferred work: flushing volatile values, compaction slices and WAL checkpoints.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use rusqlite::Connection;
use tokio::sync::oneshot;

use super::ballast::{Ballast, SpaceLevel};
use super::file::{self, Meta};
use super::file_guard::FileGuard;
use super::handle::Shared;
use super::ledger::{Ledger, Undo};
use super::linger::Linger;
use super::rewrite::rewrite_log;
use super::{SqliteOptions, rows};
use crate::{Class, Error, Event, Revision, Sink, Transaction};

type Reply<T> = oneshot::Sender<Result<T, Error>>;
type Commit = (Box<Transaction>, Reply<Revision>);

pub(super) enum Command {
    Start(
        Arc<dyn Sink>,
        crossbeam_channel::Sender<Result<Revision, Error>>,
    ),
    Commit(Box<Transaction>, Reply<Revision>),
    Compact(Revision, Reply<()>),
    Flush(Reply<()>),
    Stop,
}

/// The maximum number of commits in a batch; the rest wait for the next.
const BATCH: usize = 1_024;

/// Rows removed in one slice of compaction.
const SLICE: usize = 512;

/// The maximum number of pages vacuumed at once; more follow in the next idle period.
const VACUUM: i64 = 4_096;

/// Volatile writes are refused once the pending values exceed `volatile_bytes` by this factor, which means that flushes
/// have been failing for a long time.
const VOLATILE_LIMIT: usize = 4;

/// The minimum WAL size in pages for an idle checkpoint: an idle cluster rewrites the same few pages repeatedly.
const WAL_WORTH_IT: i32 = 256;

/// The WAL size in pages that triggers a checkpoint. SQLite's automatic checkpoints would hide a failed sync.
const LOG_PAGES: i32 = 1_000;

/// The retry interval for a failed rescue; the disk may have been full.
const RESCUE_AGAIN: Duration = Duration::from_secs(5);

/// The retry interval for a lock that another process holds.
const BUSY_AGAIN: Duration = Duration::from_secs(1);

pub(super) struct Writer {
    connection: Connection,
    queue: Receiver<Command>,
    linger: Linger<Reply<Revision>>,
    options: SqliteOptions,
    place: FileGuard,
    rescue: Rescue,
    shared: Arc<Shared>,
    ledger: Ledger,
    sinks: Vec<Arc<dyn Sink>>,
    started: bool,
    /// As on disk.
    meta: Meta,
    ballast: Ballast,
    /// An I/O error occurred: unsynced data may be lost although later syncs succeed.
    suspect: bool,
    /// The target revision of a requested compaction.
    compact_to: Revision,
    slice_was_full: bool,
    volatile_since: Option<Instant>,
    /// The time of the last transaction, if no idle checkpoint has run since.
    unsettled_since: Option<Instant>,
    /// The connection's current `synchronous` setting.
    sync: Sync,
    /// The last transaction was not synced.
    unsynced: bool,
    /// When to retry the database lock, while another process holds it.
    busy_again: Option<Instant>,
    /// Pages in the WAL after the last transaction.
    logged: Arc<AtomicI32>,
    /// The last transaction succeeded, and `logged` has not been checked since.
    log_grew: bool,
}

/// Whether the data of a removed or replaced database has been saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rescue {
    /// The files are at their paths, as far as known.
    None,
    /// Saving failed; retry at this time.
    Failed(Instant),
    Saved,
}

impl Rescue {
    /// Due at the first failed check, then periodically until the rescue succeeds.
    fn is_due(self, now: Instant) -> bool {
        match self {
            Self::None => true,
            Self::Failed(again) => now >= again,
            Self::Saved => false,
        }
    }

    fn again(self) -> Option<Instant> {
        match self {
            Self::Failed(again) => Some(again),
            Self::None | Self::Saved => None,
        }
    }
}

/// When a transaction is synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sync {
    /// Before it is acknowledged.
    Now,
    /// With the next synced transaction.
    Later,
}

impl Writer {
    pub(super) fn new(
        connection: Connection,
        queue: Receiver<Command>,
        meta: Meta,
        options: SqliteOptions,
        place: FileGuard,
        shared: Arc<Shared>,
    ) -> Self {
        shared.compacted.store(meta.compacted, Ordering::Release);
        let mut ledger = Ledger::default();
        ledger.continue_at(meta.ceiling);
        let mut writer = Self {
            connection,
            queue,
            linger: Linger::new(),
            place,
            rescue: Rescue::None,
            shared,
            ledger,
            sinks: Vec::new(),
            started: false,
            compact_to: meta.compacted,
            slice_was_full: false,
            ballast: Ballast::new(options.ballast_file(), options.ballast),
            meta,
            suspect: false,
            volatile_since: None,
            unsettled_since: None,
            sync: Sync::Now,
            unsynced: false,
            busy_again: None,
            logged: Arc::default(),
            log_grew: false,
            options,
        };
        writer.count_log();
        writer
    }

    pub(super) fn run(mut self) {
        loop {
            match self.next() {
                Ok(Command::Stop) | Err(RecvTimeoutError::Disconnected) => break,
                Ok(command) => {
                    if !self.take(command) {
                        break;
                    }
                }
                Err(RecvTimeoutError::Timeout) => self.offer(Vec::new()),
            }
            self.put_off_work();
            self.write_back();
        }
        self.commit_lingering();
        self.finish();
    }

    fn count_log(&mut self) {
        let logged = self.logged.clone();
        let hook = move |_: &mut rusqlite::hooks::Wal, pages: i32| {
            logged.store(pages, Ordering::Relaxed);
            Ok(())
        };
        if let Err(error) = self.connection.wal_hook(Some(hook)) {
            tracing::warn!(%error, "the WAL will be checkpointed only when the server stops");
        }
    }

    /// The next command, or a timeout when deferred work is due.
    fn next(&self) -> Result<Command, RecvTimeoutError> {
        if self.compacting() {
            return self.queue.recv_timeout(Duration::ZERO);
        }
        if self.queue.is_empty() {
            sampan_util::memory::release_to_kernel();
        }
        let volatile = self
            .volatile_since
            .map(|since| since + self.options.volatile_delay);
        let settle = self.unsettled_since.map(|since| since + self.options.idle);
        let (rescue, linger) = (self.rescue.again(), self.linger.deadline());
        let times = [volatile, settle, rescue, self.busy_again, linger];
        match times.into_iter().flatten().min() {
            Some(due) => self.queue.recv_deadline(due),
            None => self
                .queue
                .recv()
                .map_err(|_| RecvTimeoutError::Disconnected),
        }
    }

    /// Handles one command and, if it is a commit, the commits queued behind it. Returns false if the store must stop.
    fn take(&mut self, command: Command) -> bool {
        let mut batch: Vec<Commit> = Vec::new();
        let mut next = Some(command);
        let mut other = None;
        while let Some(command) = next {
            match command {
                Command::Commit(transaction, reply) => batch.push((transaction, reply)),
                command => {
                    other = Some(command);
                    break;
                }
            }
            next = if batch.len() < BATCH {
                self.queue.try_recv().ok()
            } else {
                None
            };
        }
        self.offer(batch);
        if other.is_some() {
            self.commit_lingering();
        }
        match other {
            None | Some(Command::Commit(..)) => {}
            Some(Command::Start(sink, reply)) => {
                let _ = reply.send(self.start(sink));
            }
            Some(Command::Compact(revision, reply)) => {
                let _ = reply.send(self.compact(revision));
            }
            Some(Command::Flush(reply)) => {
                let _ = reply.send(self.flush_now());
            }
            Some(Command::Stop) => return false,
        }
        true
    }

    /// Commits those of the batch, and of earlier ones, that do not wait for a shared sync.
    fn offer(&mut self, batch: Vec<Commit>) {
        let due = self.linger.offer(batch, Instant::now());
        self.commit(due);
    }

    fn commit_lingering(&mut self) {
        let held = self.linger.release();
        self.commit(held);
    }

    /// Loads the state into the sink, and subscribes the sink to later changes.
    fn start(&mut self, sink: Arc<dyn Sink>) -> Result<Revision, Error> {
        if self.started {
            return Err(Error::Unavailable);
        }
        let ledger = &mut self.ledger;
        rows::scan_index(&self.connection, |key, revision| {
            ledger.index_row(key, revision)
        })?;
        rows::scan_log(&self.connection, |revision, key, created, value| {
            let live = ledger.load_row(revision, key, created, value.is_none());
            if let (Some(key), Some(value)) = (live, value) {
                sink.record(&key, value, created, revision);
            }
        })?;
        ledger.sort_garbage();
        let revision = ledger.revision();
        self.publish();
        sink.loaded(revision);
        self.sinks.push(sink);
        self.started = true;
        Ok(revision)
    }

    fn publish(&self) {
        let shared = &self.shared;
        shared
            .revision
            .store(self.ledger.revision(), Ordering::Release);
        shared
            .keys
            .store(self.ledger.keys() as u64, Ordering::Release);
    }

    fn commit(&mut self, batch: Vec<Commit>) {
        if batch.is_empty() {
            return;
        }
        if !self.started {
            for (_, reply) in batch {
                let _ = reply.send(Err(Error::Unavailable));
            }
            return;
        }
        if self.ballast.space() != SpaceLevel::Enough {
            self.ballast.reserve();
        }
        loop {
            let mut undo = Undo::default();
            let mut events = Vec::with_capacity(batch.len());
            let admitted: Vec<_> = batch
                .iter()
                .map(|(transaction, _)| self.admit(transaction, &mut undo, &mut events))
                .collect();
            let durable = batch.iter().zip(&admitted).any(|((transaction, _), one)| {
                one.is_ok()
                    && transaction
                        .mutations()
                        .any(|mutation| mutation.class == Class::Durable)
            });
            let result = if durable {
                self.write(&events, Sync::Now)
            } else {
                self.defer(&events)
            };
            match result {
                Ok(()) => return self.committed(batch, admitted, &events),
                Err(error) => {
                    self.ledger.undo(undo);
                    if error == Error::NoSpace && self.free_space() {
                        continue;
                    }
                    tracing::error!(%error, "a transaction failed");
                    return answer(batch, std::iter::repeat(Err(error)));
                }
            }
        }
    }

    /// Admits one transaction, if the level of free space allows it.
    fn admit(
        &mut self,
        transaction: &Transaction,
        undo: &mut Undo,
        events: &mut Vec<Event>,
    ) -> Result<Revision, Error> {
        let mutation = &transaction.mutation;
        match self
            .ballast
            .space()
            .admits(mutation, self.ledger.is_live(&mutation.key))
        {
            true => self.ledger.transact(transaction, undo, events),
            false => Err(Error::NoSpace),
        }
    }

    /// Releases ballast. Returns whether there was any, so that the transaction may be retried.
    fn free_space(&mut self) -> bool {
        if !self.ballast.release() {
            return false;
        }
        // The WAL's content usually fits into the database's free pages, so a checkpoint frees the WAL's space.
        let _ = self.checkpoint();
        true
    }

    fn committed(
        &mut self,
        batch: Vec<Commit>,
        admitted: Vec<Result<Revision, Error>>,
        events: &[Event],
    ) {
        self.publish();
        if !events.is_empty() {
            for sink in &self.sinks {
                sink.committed(events);
            }
        }
        answer(batch, admitted);
    }

    /// Buffers a batch of volatile changes in memory, below a ceiling that is on disk.
    fn defer(&mut self, events: &[Event]) -> Result<(), Error> {
        if self.ledger.pending_bytes() > VOLATILE_LIMIT * self.options.volatile_bytes {
            return Err(Error::NoSpace);
        }
        if self.ledger.revision() > self.meta.ceiling {
            let meta = Meta {
                ceiling: self.ledger.revision() + self.options.reserve,
                ..self.meta.clone()
            };
            self.set_sync(Sync::Now)?;
            self.transaction(|connection, old| {
                file::write_meta(connection, old, &meta)?;
                Ok(meta)
            })?;
        }
        for event in events {
            self.ledger.defer(event);
        }
        if self.ledger.has_pending() && self.volatile_since.is_none() {
            self.volatile_since = Some(Instant::now());
        }
        Ok(())
    }

    /// Writes one transaction: the deferred changes, the events, a share of compaction, and the ceiling.
    fn write(&mut self, events: &[Event], sync: Sync) -> Result<(), Error> {
        let pending = self.ledger.pending_rows();
        let revision = self.ledger.revision();
        let oldest = revision
            .saturating_sub(self.options.history)
            .max(self.compact_to);
        let share = 2 * (events.len() + pending.len()) + 16;
        let garbage = self.ledger.removable(oldest, share);
        let mut meta = self.meta.clone();
        meta.compacted = garbage
            .last()
            .map_or(meta.compacted, |last| last.since.max(meta.compacted));
        if meta.ceiling < revision + self.options.reserve / 2 {
            meta.ceiling = revision + self.options.reserve;
        }

        // Readers must not trust what the transaction is about to remove.
        self.shared
            .compacted
            .fetch_max(meta.compacted, Ordering::AcqRel);
        self.set_sync(sync)?;
        self.transaction(|connection, old| {
            for row in &pending {
                meta.sum ^= rows::insert(connection, row)?;
            }
            for event in events {
                meta.sum ^= rows::insert(connection, &rows::LogRow::of(event))?;
            }
            for garbage in &garbage {
                meta.sum ^= rows::delete(connection, garbage.row)?;
            }
            file::write_meta(connection, old, &meta)?;
            Ok(meta)
        })?;

        self.ledger.pending_written();
        for event in events {
            self.ledger.written(event);
        }
        self.ledger.removed(garbage.len());
        self.volatile_since = None;
        Ok(())
    }

    fn set_sync(&mut self, sync: Sync) -> Result<(), Error> {
        if self.sync == sync {
            return Ok(());
        }
        let mode = match sync {
            Sync::Now => "FULL",
            Sync::Later => "NORMAL",
        };
        self.connection.pragma_update(None, "synchronous", mode)?;
        self.sync = sync;
        Ok(())
    }

    /// Runs `work` atomically. `work` returns the new contents of the meta table.
    fn transaction(
        &mut self,
        work: impl FnOnce(&Connection, &Meta) -> Result<Meta, rusqlite::Error>,
    ) -> Result<(), Error> {
        self.check_files()?;
        if self.is_still_locked() {
            return Err(Error::Busy);
        }
        let result = self.guarded(|this| this.transact(work));
        self.publish_busy(&result);
        self.log_grew = result.is_ok();
        result
    }

    /// Wraps every write to the files: first heals the WAL after a failure, and keeps the store's own truncation (a WAL
    /// reset) from being reported as external.
    fn guarded<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        self.heal()?;
        self.place.forget_lengths();
        let result = work(self);
        self.place.record_lengths();
        self.suspect |= matches!(result, Err(Error::Io { .. }));
        result
    }

    fn transact(
        &mut self,
        work: impl FnOnce(&Connection, &Meta) -> Result<Meta, rusqlite::Error>,
    ) -> Result<(), Error> {
        let run = |sql| -> Result<(), rusqlite::Error> {
            self.connection.prepare_cached(sql)?.execute([])?;
            Ok(())
        };
        run("BEGIN IMMEDIATE")?;
        let result = work(&self.connection, &self.meta).and_then(|meta| {
            run("COMMIT")?;
            Ok(meta)
        });
        match result {
            Ok(meta) => {
                self.meta = meta;
                self.unsettled_since = Some(Instant::now());
                self.unsynced = self.sync == Sync::Later;
                Ok(())
            }
            Err(error) => {
                if !self.connection.is_autocommit() {
                    let _ = run("ROLLBACK");
                }
                Err(error.into())
            }
        }
    }

    /// Checkpoints a large WAL after the writers have their responses. A failure is retried after the next transaction.
    fn write_back(&mut self) {
        if !std::mem::take(&mut self.log_grew)
            || self.logged.load(Ordering::Relaxed) < LOG_PAGES
            || self.check_files().is_err()
        {
            return;
        }
        let pragma = "PRAGMA wal_checkpoint(PASSIVE)";
        let written = self.guarded(|this| Ok(this.connection.query_row(pragma, [], |_| Ok(()))?));
        if let Err(error) = written {
            tracing::warn!(%error, "failed to checkpoint the WAL");
        }
    }

    /// Publishes whether another process holds the lock. The retry is on a timer, as no writes may arrive while it is
    /// reported.
    fn publish_busy(&mut self, result: &Result<(), Error>) {
        let busy = *result == Err(Error::Busy);
        self.busy_again = busy.then(|| Instant::now() + BUSY_AGAIN);
        self.shared.busy.store(busy, Ordering::Release);
    }

    /// Retries the lock at most once a second, so that writers fail fast instead of each waiting for it in turn.
    fn is_still_locked(&mut self) -> bool {
        if self.busy_again.is_some_and(|again| Instant::now() >= again) {
            self.try_lock();
        }
        self.busy_again.is_some()
    }

    /// Probes the lock without waiting.
    fn try_lock(&mut self) {
        let tried = self
            .connection
            .busy_timeout(Duration::ZERO)
            .and_then(|()| self.connection.execute_batch("BEGIN IMMEDIATE; ROLLBACK"));
        let _ = self.connection.busy_timeout(file::BUSY_TIMEOUT);
        self.publish_busy(&tried.map_err(Error::from));
    }

    /// Fails while the files are removed, replaced or truncated.
    fn check_files(&mut self) -> Result<(), Error> {
        let mut found = self.place.check();
        // Another process may have checkpointed the WAL or vacuumed the database.
        if matches!(found, Err(Error::Cut { .. })) && self.rescue == Rescue::None && self.is_whole()
        {
            tracing::warn!("another process truncated the database files; no data was lost");
            self.place.record_lengths();
            found = Ok(());
        }
        match &found {
            Ok(()) => self.found_again(),
            // A truncated file holds no consistent state; leave it unchanged for the next start.
            Err(error @ Error::Cut { .. }) => {
                if std::mem::replace(&mut self.rescue, Rescue::Saved) == Rescue::None {
                    tracing::error!(%error, "the database was damaged");
                    self.mark_cut();
                }
            }
            Err(error) if self.rescue.is_due(Instant::now()) => self.save_lost(error),
            Err(_) => {}
        }
        found
    }

    /// Whether everything written can be read from the files. Uses a new connection, to bypass this one's cache.
    fn is_whole(&self) -> bool {
        let path = self.options.database();
        let found = file::connect(&self.options, &path, true)
            .and_then(|connection| file::check(&connection, &path));
        found.is_ok_and(|meta| meta == self.meta)
    }

    fn mark_cut(&self) {
        let mark = self.options.truncation_marker();
        if let Err(error) = std::fs::write(&mark, "") {
            tracing::error!(mark = %mark.display(), %error, "failed to mark the database as truncated; the next start will not ask for recovery");
        }
    }

    /// Ends a rescue, if any: the files are back at their paths, and hold everything that was saved.
    fn found_again(&mut self) {
        if std::mem::replace(&mut self.rescue, Rescue::None) == Rescue::None {
            return;
        }
        // The next start would make the operator choose between the two files. Only this process can have created the
        // rescued copy, as the store does not open while one exists. It may exist even if the rescue's last step
        // failed.
        let rescued = self.options.rescued();
        let _ = std::fs::remove_file(self.options.truncation_marker());
        match std::fs::remove_file(&rescued) {
            Ok(()) => tracing::warn!(
                rescued = %rescued.display(),
                "the database file is back; removed the rescued copy"
            ),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(
                rescued = %rescued.display(),
                %error,
                "the database file is back; move the rescued copy aside before the next start"
            ),
        }
    }

    /// Saves the data of the lost files to the rescued copy; not repeated once it succeeds.
    fn save_lost(&mut self, error: &Error) {
        let (database, rescued) = (self.options.database(), self.options.rescued());
        let path = database.display();
        // An open transaction blocks the copy, and its changes were never acknowledged.
        let saved = self
            .roll_back()
            .and_then(|()| file::copy_unverified(&self.connection, &rescued));
        self.rescue = match &saved {
            Ok(()) => Rescue::Saved,
            Err(_) => Rescue::Failed(Instant::now() + RESCUE_AGAIN),
        };
        match saved {
            Ok(()) => tracing::error!(
                %error,
                "all acknowledged writes were saved in {rescued}; to recover: stop the server, move {path}, {path}-wal \
                 and {path}-shm aside, rename {rescued} to {path}, start the server. If the file was only moved, move it back; \
                 if the server is stopped by then, also move {rescued} aside",
                rescued = rescued.display(),
            ),
            Err(why) => tracing::error!(
                %error,
                %why,
                "the data cannot be saved in {rescued} yet; retrying every few seconds and at shutdown, so provide free \
                 space and a writable disk before you stop the server. If that is impossible: stop the server, restore \
                 the file as {path} (the newest copy may be {path}.good), start the server",
                rescued = rescued.display(),
            ),
        }
    }

    /// After a failed sync the kernel may have dropped the unwritten pages, and the next sync succeeds without them. So
    /// the WAL is rewritten before any further acknowledgement, and before any checkpoint: recovery from a power cut
    /// during a checkpoint needs the WAL.
    fn heal(&mut self) -> Result<(), Error> {
        self.roll_back()?;
        if self.suspect {
            self.connection.execute_batch("BEGIN IMMEDIATE")?;
            let rewritten = rewrite_log(&self.connection);
            self.roll_back()?;
            rewritten?;
            self.suspect = false;
            tracing::warn!("the disk accepts writes again");
        }
        Ok(())
    }

    /// Ends a transaction whose own rollback failed.
    fn roll_back(&self) -> Result<(), Error> {
        if !self.connection.is_autocommit() {
            self.connection.execute_batch("ROLLBACK")?;
        }
        Ok(())
    }

    /// Checkpoints the whole WAL and truncates it.
    fn checkpoint(&mut self) -> Result<(), Error> {
        match self.try_checkpoint("TRUNCATE")? {
            true => Ok(()),
            false => Err(Error::Io {
                what: "cannot checkpoint the WAL while it is being read".to_owned(),
            }),
        }
    }

    /// Returns false if a reader held the WAL for longer than the busy timeout.
    fn try_checkpoint(&mut self, mode: &str) -> Result<bool, Error> {
        let pragma = &format!("PRAGMA wal_checkpoint({mode})");
        self.guarded(|this| {
            let busy: bool = this.connection.query_row(pragma, [], |row| row.get(0))?;
            Ok(!busy)
        })
    }

    /// Makes every acknowledged write durable, including those written without a sync.
    fn flush_now(&mut self) -> Result<(), Error> {
        self.flush(Sync::Now)?;
        if !self.unsynced {
            return Ok(());
        }
        self.sync_log()
    }

    /// Syncs the WAL with a dummy change, as SQLite only syncs a transaction that changes something.
    fn sync_log(&mut self) -> Result<(), Error> {
        let meta = Meta {
            ceiling: self.meta.ceiling + 1,
            ..self.meta.clone()
        };
        self.set_sync(Sync::Now)?;
        self.transaction(|connection, old| {
            file::write_meta(connection, old, &meta)?;
            Ok(meta)
        })
    }

    fn flush(&mut self, sync: Sync) -> Result<(), Error> {
        if self.ledger.has_pending() {
            self.write(&[], sync)?;
        }
        Ok(())
    }

    fn compact(&mut self, revision: Revision) -> Result<(), Error> {
        let current = self.ledger.revision();
        if revision > current {
            return Err(Error::FutureRevision {
                asked: revision,
                current,
            });
        }
        self.compact_to = self.compact_to.max(revision);
        self.shared.compacted.fetch_max(revision, Ordering::AcqRel);
        Ok(())
    }

    fn compacting(&self) -> bool {
        self.slice_was_full || self.compact_to > self.meta.compacted
    }

    fn put_off_work(&mut self) {
        let now = Instant::now();
        if self.rescue.again().is_some_and(|again| now >= again) {
            // `check_files` logs its own failures.
            let _ = self.check_files();
        }
        if self.busy_again.is_some_and(|again| now >= again) {
            self.try_lock();
        }
        let due = self
            .volatile_since
            .is_some_and(|since| now >= since + self.options.volatile_delay);
        let many = self.ledger.pending_bytes() > self.options.volatile_bytes;
        if due || (many && self.ballast.space() == SpaceLevel::Enough) {
            let flushed = self.flush(Sync::Later);
            if flushed == Err(Error::NoSpace) && self.ballast.space() == SpaceLevel::Enough {
                self.free_space();
            }
            self.report("flush volatile values", flushed);
            // A failure is not retried immediately.
            self.volatile_since = self.ledger.has_pending().then_some(now);
        }
        if self.compacting() {
            let sliced = self.compact_slice();
            if sliced.is_err() {
                self.compact_to = self.meta.compacted;
                self.slice_was_full = false;
            }
            self.report("compact", sliced);
        }
        if self
            .unsettled_since
            .is_some_and(|since| now >= since + self.options.idle)
        {
            let settled = self.settle();
            self.report("checkpoint the WAL", settled);
        }
    }

    fn report(&self, what: &str, result: Result<(), Error>) {
        if let Err(error) = result {
            tracing::warn!(%error, "cannot {what}");
        }
    }

    fn compact_slice(&mut self) -> Result<(), Error> {
        let garbage = self.ledger.removable(self.compact_to, SLICE);
        let full = garbage.len() == SLICE;
        let mut meta = self.meta.clone();
        meta.compacted = match garbage.last() {
            Some(last) if full => meta.compacted.max(last.since),
            _ => self.compact_to,
        };
        self.set_sync(Sync::Later)?;
        self.transaction(|connection, old| {
            for garbage in &garbage {
                meta.sum ^= rows::delete(connection, garbage.row)?;
            }
            file::write_meta(connection, old, &meta)?;
            Ok(meta)
        })?;
        self.ledger.removed(garbage.len());
        // More rows may share the last one's revision, so continue until a slice is not full.
        self.slice_was_full = full;
        Ok(())
    }

    /// Vacuums free pages and restarts the WAL, if it is large enough to be worth the writes. The WAL is not truncated:
    /// syncing an overwrite takes half as long as syncing an append.
    fn settle(&mut self) -> Result<(), Error> {
        self.unsettled_since = None;
        self.check_files()?;
        // A burst has filled the page cache; the kernel caches the file too.
        self.connection.execute_batch("PRAGMA shrink_memory")?;
        if self.logged.load(Ordering::Relaxed) < WAL_WORTH_IT {
            return Ok(());
        }
        let count = |pragma: &str| -> Result<i64, rusqlite::Error> {
            self.connection.query_row(pragma, [], |row| row.get(0))
        };
        let free = count("PRAGMA freelist_count")?;
        if free > 256 && free > count("PRAGMA page_count")? / 4 {
            self.guarded(|this| Ok(this.give_back((free / 2).min(VACUUM))?))?;
        }
        // Writers must not wait for readers: the frames that readers pin are checkpointed next time.
        self.connection.busy_timeout(Duration::ZERO)?;
        let emptied = self.try_checkpoint("RESTART");
        self.connection.busy_timeout(file::BUSY_TIMEOUT)?;
        if !emptied? {
            self.unsettled_since = Some(Instant::now());
            return Ok(());
        }
        // The old WAL stays valid until its header is rewritten; if damaged, its valid prefix would hide newer data in
        // the database.
        self.sync_log()?;
        self.unsettled_since = None;
        Ok(())
    }

    /// The pragma frees one page for each result row that is read.
    fn give_back(&self, pages: i64) -> Result<(), rusqlite::Error> {
        let pragma = format!("PRAGMA incremental_vacuum({pages})");
        let mut statement = self.connection.prepare(&pragma)?;
        let mut rows = statement.query([])?;
        while rows.next()?.is_some() {}
        Ok(())
    }

    /// Shuts down cleanly: flushes everything, and lowers the ceiling to the current revision.
    fn finish(mut self) {
        if !self.started {
            return;
        }
        // The last chance to rescue a lost database, so ignore the retry interval.
        if let Rescue::Failed(again) = &mut self.rescue {
            *again = Instant::now();
        }
        let _ = self.check_files();
        let flushed = self.flush(Sync::Now).and_then(|()| {
            self.set_sync(Sync::Now)?;
            let meta = Meta {
                ceiling: self.ledger.revision(),
                ..self.meta.clone()
            };
            self.transaction(|connection, old| {
                file::write_meta(connection, old, &meta)?;
                Ok(meta)
            })?;
            self.checkpoint()
        });
        self.report("close cleanly", flushed);
    }
}

fn answer(batch: Vec<Commit>, results: impl IntoIterator<Item = Result<Revision, Error>>) {
    for ((_, reply), result) in batch.into_iter().zip(results) {
        let _ = reply.send(result);
    }
}

#[cfg(test)]
mod tests;
