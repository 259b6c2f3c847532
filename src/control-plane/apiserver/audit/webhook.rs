//! The webhook backend, which sends events in batches.
//!
//! [`Outbox`] decides what to batch and when to send it; one task does the sending. Requests do not wait for an
//! unavailable webhook, and its backlog is bounded by the queue's capacity. Upstream counterpart:
//! `staging/src/k8s.io/apiserver/plugin/pkg/audit/{webhook,buffered}`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use sampan_util::task;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use super::event;
use super::queue::{Entry, Loss, Mode, Queue, QueueCapacity, QueueReceiver};
use crate::auth::webhook::ReviewClient;

/// The timeout of one attempt.
const TIMEOUT: Duration = Duration::from_secs(30);
const TRIES: u32 = 5;
/// The maximum number of batches in flight, including retries.
const MAX_IN_FLIGHT: usize = 16;
/// How long shutdown waits for unsent events.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct Settings {
    pub mode: Mode,
    pub capacity: QueueCapacity,
    pub batch: Batch,
    pub throttle: Option<Throttle>,
    /// The backoff after the first failure; later ones are longer.
    pub initial_backoff: Duration,
}

/// The limits of one batch.
#[derive(Debug, Clone, Copy)]
pub struct Batch {
    pub events: usize,
    pub bytes: usize,
    /// How long an event waits for its batch to fill.
    pub max_wait: Duration,
}

/// A rate limit of one batch per `interval`, with bursts of up to `burst`.
#[derive(Debug, Clone, Copy)]
pub struct Throttle {
    pub interval: Duration,
    pub burst: u32,
}

/// Sends one batch.
type Deliver = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Must be called from within a runtime.
pub fn open(asked: ReviewClient, settings: &Settings) -> Queue {
    let asked = Arc::new(asked);
    let deliver = move |list| -> BoxFuture<'static, _> {
        let asked = Arc::clone(&asked);
        Box::pin(async move { asked.notify(list, TIMEOUT).await })
    };
    start(Arc::new(deliver), settings)
}

fn start(deliver: Deliver, settings: &Settings) -> Queue {
    let (queue, outlet) = Queue::new("webhook", settings.mode, settings.capacity);
    let sender = Sender {
        deliver,
        outlet,
        outbox: Outbox::new(settings, Instant::now()),
        sending: FuturesUnordered::new(),
        first_pause: settings.initial_backoff,
        is_away: false,
        leaving: None,
    };
    drop(task::spawn("audit webhook", sender.run()));
    queue
}

/// A batch in flight.
struct PendingBatch {
    list: Bytes,
    events: usize,
    bytes: usize,
    tries: u32,
    told: Vec<oneshot::Sender<bool>>,
}

/// The events waiting to be sent. Pure.
struct Outbox {
    batch: Batch,
    throttle: Option<Throttle>,
    /// The time of the next batch at the throttle's steady rate.
    even: Instant,
    lines: Vec<Entry>,
    bytes: usize,
    /// When the first pending event arrived.
    since: Instant,
    /// Set while flushing: send without waiting for a full batch.
    in_haste: bool,
}

impl Outbox {
    fn new(settings: &Settings, now: Instant) -> Self {
        let is_batch = settings.mode == Mode::Batch;
        let mut batch = settings.batch;
        if !is_batch {
            batch.max_wait = Duration::ZERO;
        }
        Self {
            batch,
            throttle: settings.throttle.filter(|_| is_batch),
            even: now,
            lines: Vec::new(),
            bytes: 0,
            since: now,
            in_haste: false,
        }
    }

    fn add(&mut self, entry: Entry, now: Instant) {
        if self.lines.is_empty() {
            self.since = now;
        }
        self.bytes += entry.line.len();
        self.lines.push(entry);
    }

    /// When the next batch is due if no more events arrive.
    fn due(&self, now: Instant) -> Option<Instant> {
        let is_full = self.lines.len() >= self.batch.events || self.bytes >= self.batch.bytes;
        let due = match self.lines.len() {
            0 => return None,
            _ if is_full || self.in_haste => now,
            _ => self.since + self.batch.max_wait,
        };
        let Some(throttle) = self.throttle.filter(|_| !self.in_haste) else {
            return Some(due);
        };
        let slack = throttle.interval * throttle.burst.saturating_sub(1);
        let is_free = self.even <= now + slack;
        Some(due.max(if is_free { now } else { self.even - slack }))
    }

    fn take(&mut self, now: Instant) -> Option<PendingBatch> {
        self.due(now).filter(|due| *due <= now)?;
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            bytes += entry.line.len();
            bytes <= self.batch.bytes
        };
        let count = self.lines.iter().take(self.batch.events).take_while(fits);
        // An event larger than the batch limit is sent alone.
        let count = count.count().max(1);
        let entries: Vec<Entry> = self.lines.drain(..count).collect();
        if let Some(throttle) = self.throttle {
            self.even = self.even.max(now) + throttle.interval;
        }
        let lines: Vec<Bytes> = entries.iter().map(|entry| entry.line.clone()).collect();
        let bytes = lines.iter().map(Bytes::len).sum();
        self.bytes -= bytes;
        self.since = now;
        Some(PendingBatch {
            list: event::list(&lines),
            events: lines.len(),
            bytes,
            tries: 0,
            told: entries
                .into_iter()
                .filter_map(|entry| entry.written)
                .collect(),
        })
    }

    /// Unblocks the requests that wait for the pending events, reporting failure.
    fn release(&mut self) {
        for entry in &mut self.lines {
            acknowledge(entry.written.take(), false);
        }
    }
}

fn acknowledge(who: impl IntoIterator<Item = oneshot::Sender<bool>>, written: bool) {
    for one in who {
        // The receiver may have been dropped.
        let _heard = one.send(written);
    }
}

/// The backoff, which grows by a factor of 1.5 per failure.
fn pause(first: Duration, tries: u32) -> Duration {
    let exponent = i32::try_from(tries.saturating_sub(1)).unwrap_or_default();
    first.mul_f64(1.5_f64.powi(exponent))
}

type Sent = (PendingBatch, Result<(), String>);

struct Sender {
    deliver: Deliver,
    outlet: QueueReceiver,
    outbox: Outbox,
    sending: FuturesUnordered<BoxFuture<'static, Sent>>,
    first_pause: Duration,
    /// Whether the last attempt failed.
    is_away: bool,
    /// The callers waiting for a flush, and its deadline.
    leaving: Option<(Vec<oneshot::Sender<bool>>, Instant)>,
}

impl Sender {
    /// Runs until all senders are dropped and the last event is sent or abandoned.
    async fn run(mut self) {
        let mut is_open = true;
        while is_open || !self.is_idle() {
            let now = Instant::now();
            while self.sending.len() < MAX_IN_FLIGHT
                && let Some(parcel) = self.outbox.take(now)
            {
                self.send(parcel, Duration::ZERO);
            }
            self.let_go(now);
            let due = self.outbox.due(now);
            let due = due.filter(|_| self.sending.len() < MAX_IN_FLIGHT);
            let last = self.leaving.as_ref().map(|(_, until)| *until);
            let next = due.into_iter().chain(last).min();
            tokio::select! {
                entry = self.outlet.entries.recv(), if is_open => match entry {
                    Some(entry) => self.accept(entry),
                    None => {
                        is_open = false;
                        self.outbox.in_haste = true;
                    }
                },
                Some((parcel, result)) = self.sending.next() => self.settle(parcel, result),
                () = sleep_until(next.unwrap_or(now)), if next.is_some() => {}
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.outbox.lines.is_empty() && self.sending.is_empty()
    }

    fn accept(&mut self, mut entry: Entry) {
        let now = Instant::now();
        if entry.line.is_empty() {
            self.outbox.in_haste = true;
            let leaving = self
                .leaving
                .get_or_insert((Vec::new(), now + FLUSH_TIMEOUT));
            leaving.0.extend(entry.written);
            return;
        }
        if self.is_away {
            acknowledge(entry.written.take(), false);
        }
        self.outbox.add(entry, now);
    }

    /// Completes a pending flush once everything is sent or its deadline has passed.
    fn let_go(&mut self, now: Instant) {
        let is_idle = self.is_idle();
        let over = |(_, until): &mut (_, Instant)| is_idle || *until <= now;
        if let Some((who, _)) = self.leaving.take_if(over) {
            if !is_idle {
                tracing::warn!("failed to flush the last events to the audit webhook");
            }
            self.outbox.in_haste = false;
            acknowledge(who, is_idle);
        }
    }

    fn send(&self, mut parcel: PendingBatch, pause: Duration) {
        let deliver = Arc::clone(&self.deliver);
        self.sending.push(Box::pin(async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            parcel.tries += 1;
            let result = deliver(parcel.list.clone()).await;
            (parcel, result)
        }));
    }

    fn settle(&mut self, mut parcel: PendingBatch, result: Result<(), String>) {
        acknowledge(parcel.told.drain(..), result.is_ok());
        let was_away = std::mem::replace(&mut self.is_away, result.is_err());
        let counts = &self.outlet.counts;
        let Err(why) = result else {
            counts.gone(parcel.events, parcel.bytes);
            if was_away {
                tracing::info!("the audit webhook accepts events again");
            }
            return;
        };
        if !was_away {
            tracing::warn!(why, "failed to send events to the audit webhook");
            self.outbox.release();
        }
        if parcel.tries < TRIES {
            let pause = pause(self.first_pause, parcel.tries);
            self.send(parcel, pause);
        } else {
            counts.gone(parcel.events, parcel.bytes);
            counts.lose(parcel.events, Loss::Failed, &why);
        }
    }
}

#[cfg(test)]
mod tests;
