//! The queue between requests and an audit backend, which reports the outcome of each event.
//!
//! A request that must not complete before its event is written waits for its [`Receipt`]. Events dropped from a full
//! queue are counted and logged.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The minimum interval between log messages about lost events.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Whether a request waits for its event to be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The response waits for the write, and is sent even if the write fails.
    Blocking,
    /// A request whose event cannot be written is rejected.
    BlockingStrict,
    /// The request does not wait.
    Batch,
}

/// The capacity of a queue.
#[derive(Debug, Clone, Copy)]
pub struct QueueCapacity {
    pub events: usize,
    pub bytes: usize,
}

impl QueueCapacity {
    pub const UNBOUNDED: Self = Self {
        events: usize::MAX,
        bytes: usize::MAX,
    };
}

/// Why an event is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// The write failed.
    Failed,
    /// The queue is full.
    QueueFull,
    /// The event is too large.
    TooLarge,
}

/// A queued event. An empty line is a flush marker, acknowledged once all earlier entries are written.
pub(super) struct Entry {
    pub(super) line: Bytes,
    pub(super) written: Option<oneshot::Sender<bool>>,
}

/// The counters shared by both ends of the queue.
pub(super) struct Counts {
    name: &'static str,
    events: AtomicUsize,
    bytes: AtomicUsize,
    lost: [AtomicU64; 3],
    /// When losses were last logged, and their total at that time.
    told: Mutex<Option<(Instant, u64)>>,
}

impl Counts {
    /// Removes written or lost events from the queue's size.
    pub(super) fn gone(&self, events: usize, bytes: usize) {
        self.events.fetch_sub(events, Ordering::Relaxed);
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn has(&self, room: QueueCapacity) -> bool {
        self.events.load(Ordering::Relaxed) < room.events
            && self.bytes.load(Ordering::Relaxed) < room.bytes
    }

    fn lost(&self, loss: Loss) -> u64 {
        self.lost[loss as usize].load(Ordering::Relaxed)
    }

    pub(super) fn lose(&self, events: usize, loss: Loss, why: &str) {
        let events = u64::try_from(events).unwrap_or(u64::MAX);
        self.lost[loss as usize].fetch_add(events, Ordering::Relaxed);
        let all = [Loss::Failed, Loss::QueueFull, Loss::TooLarge];
        let total: u64 = all.into_iter().map(|loss| self.lost(loss)).sum();
        let mut told = self.told.lock();
        if told.is_some_and(|(last, _)| last.elapsed() < LOG_INTERVAL) {
            return;
        }
        let before = told.map_or(0, |(_, before)| before);
        *told = Some((Instant::now(), total));
        let events = total.saturating_sub(before);
        tracing::error!(backend = self.name, events, why, "audit events were lost");
    }
}

/// The sending end of the queue.
pub struct Queue {
    mode: Mode,
    room: QueueCapacity,
    entries: UnboundedSender<Entry>,
    counts: Arc<Counts>,
}

/// The receiving end of the queue.
pub(super) struct QueueReceiver {
    pub(super) entries: UnboundedReceiver<Entry>,
    pub(super) counts: Arc<Counts>,
}

/// The pending write results for an event, one from each blocking backend.
#[derive(Default)]
pub struct Receipt(Vec<(Mode, oneshot::Receiver<bool>)>);

impl Receipt {
    pub fn join(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Waits for all backends, and returns whether all of them wrote the event.
    pub async fn settled(self) -> bool {
        let mut written = true;
        for (_, receipt) in self.0 {
            written &= receipt.await.unwrap_or(false);
        }
        written
    }

    /// Waits for the strict backends, and returns whether all of them wrote the event.
    pub async fn permits(mut self) -> bool {
        self.0.retain(|(mode, _)| *mode == Mode::BlockingStrict);
        self.settled().await
    }
}

impl Queue {
    /// `name` is upstream's name for the backend.
    pub(super) fn new(
        name: &'static str,
        mode: Mode,
        room: QueueCapacity,
    ) -> (Self, QueueReceiver) {
        let (entries, queue) = unbounded_channel();
        let counts = Arc::new(Counts {
            name,
            events: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            lost: Default::default(),
            told: Mutex::default(),
        });
        let outlet = QueueReceiver {
            entries: queue,
            counts: Arc::clone(&counts),
        };
        let queue = Self {
            mode,
            room,
            entries,
            counts,
        };
        (queue, outlet)
    }

    pub fn name(&self) -> &'static str {
        self.counts.name
    }

    /// Events that were not written.
    pub fn lost(&self, loss: Loss) -> u64 {
        self.counts.lost(loss)
    }

    pub fn write(&self, line: Bytes) -> Receipt {
        let (written, receipt) = oneshot::channel();
        let waits = self.mode != Mode::Batch;
        if self.counts.has(self.room) {
            self.send(line, waits.then_some(written));
        } else {
            self.lose(Loss::QueueFull, "the audit queue is full");
        }
        Receipt(if waits {
            vec![(self.mode, receipt)]
        } else {
            Vec::new()
        })
    }

    /// Waits until all queued events have been written.
    pub async fn flush(&self) {
        let (written, receipt) = oneshot::channel();
        self.send(Bytes::new(), Some(written));
        // A stopped writer also ends the wait.
        receipt.await.unwrap_or_default();
    }

    fn send(&self, line: Bytes, written: Option<oneshot::Sender<bool>>) {
        let events = usize::from(!line.is_empty());
        let bytes = line.len();
        self.counts.events.fetch_add(events, Ordering::Relaxed);
        self.counts.bytes.fetch_add(bytes, Ordering::Relaxed);
        if self.entries.send(Entry { line, written }).is_err() {
            self.counts.gone(events, bytes);
            self.counts
                .lose(events, Loss::Failed, "the audit writer has stopped");
        }
    }

    pub(super) fn lose(&self, loss: Loss, why: &str) {
        self.counts.lose(1, loss, why);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn what_finds_no_room_is_counted_and_nobody_waits() {
        let line = Bytes::from_static(b"1234");
        let room = QueueCapacity {
            events: 3,
            bytes: 8,
        };
        for mode in [Mode::Batch, Mode::BlockingStrict] {
            let (queue, mut outlet) = Queue::new("x", mode, room);
            for _ in 0..2 {
                drop(queue.write(line.clone()));
            }
            let receipt = queue.write(line.clone());
            assert_eq!(queue.lost(Loss::QueueFull), 1, "8 bytes wait");
            assert_eq!(receipt.permits().await, mode == Mode::Batch);
            outlet.entries.recv().await.unwrap();
            outlet.counts.gone(1, 4);
            drop(queue.write(line.clone()));
            assert_eq!(queue.lost(Loss::QueueFull), 1);
        }
    }

    #[tokio::test]
    async fn only_who_is_strict_forbids() {
        let mut all = Receipt::default();
        let mut ends = Vec::new();
        for mode in [Mode::Blocking, Mode::BlockingStrict] {
            let (queue, mut outlet) = Queue::new("x", mode, QueueCapacity::UNBOUNDED);
            all.join(queue.write(Bytes::from_static(b"a")));
            let entry = outlet.entries.recv().await.unwrap();
            ends.push(entry.written.unwrap());
        }
        ends.pop().unwrap().send(true).unwrap();
        assert!(all.permits().await, "the other one may take its time");
    }
}
