//! Records Events (`core/v1`).

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use parking_lot::Mutex;
use sampan_util::lru::Lru;
use sampan_util::{Clock, task};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::client::{Client, Patch, Resource};

/// Max queued events; further ones are dropped.
const MAX_QUEUED: usize = 1200;
/// The part of the queue that routine events cannot fill.
const RESERVED_FOR_WARNINGS: usize = 200;
/// Max events that are written together. One at a time would fall behind a controller's several workers.
const MAX_BATCH: usize = 64;
/// Differing messages of one object and reason within [`SIMILAR_INTERVAL`] before they are combined.
const SIMILAR_LIMIT: u32 = 10;
const SIMILAR_INTERVAL: Duration = Duration::from_secs(600);
/// The rate limit per object and event type: the burst size and the refill interval.
const BURST: f64 = 25.0;
const REFILL_INTERVAL: Duration = Duration::from_secs(300);
/// Entries in each of the correlator's caches.
const CACHE_SIZE: usize = 1024;
/// The API server deletes an Event this long after its last repeat.
const EVENT_TTL: Duration = Duration::from_secs(3600);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(120);
/// Between the writes of an event that [`Recorder::sparing`] names. Within [`EVENT_TTL`], so that the Event stays.
const SPARED_INTERVAL: Duration = Duration::from_secs(1800);

static DROPPED: AtomicU64 = AtomicU64::new(0);

/// How many events this process has dropped because the queue was full.
pub fn dropped() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Records events without blocking; a background task writes them and increments the count of repeats. Must be created
/// within a tokio runtime; the task ends with the last clone.
#[derive(Clone)]
pub struct Recorder {
    queue: mpsc::Sender<PendingEvent>,
    clock: Clock,
}

/// An occurrence that is not yet written as an Event.
#[derive(Debug, Clone)]
struct PendingEvent {
    about: ObjectReference,
    warning: bool,
    reason: String,
    message: String,
    at: SystemTime,
}

impl Recorder {
    /// `component` is the reporter (`deployment-controller`), `host` the node it runs on or empty.
    pub fn new(client: Client, component: &str, host: &str) -> Self {
        Self::sparing(client, component, host, &[])
    }

    /// Like [`Self::new`], but the repeats of events with these `reasons` are counted here, and written only rarely.
    pub fn sparing(
        client: Client,
        component: &str,
        host: &str,
        reasons: &'static [&'static str],
    ) -> Self {
        let (queue, notes) = mpsc::channel(MAX_QUEUED);
        let writer = Writer {
            client,
            source: EventSource {
                component: Some(component.to_owned()),
                host: (!host.is_empty()).then(|| host.to_owned()),
            },
            correlator: Mutex::default(),
            spared_reasons: reasons,
        };
        task::spawn("event-recorder", writer.run(notes));
        Self {
            queue,
            clock: Clock::system(),
        }
    }

    pub fn normal<K: Resource>(
        &self,
        object: &K,
        reason: impl Into<String>,
        message: impl Into<String>,
    ) {
        self.record(reference_to(object), false, reason, message);
    }

    pub fn warning<K: Resource>(
        &self,
        object: &K,
        reason: impl Into<String>,
        message: impl Into<String>,
    ) {
        self.record(reference_to(object), true, reason, message);
    }

    /// Records an event for an object reference, which may have a `fieldPath`.
    pub fn record(
        &self,
        about: ObjectReference,
        warning: bool,
        reason: impl Into<String>,
        message: impl Into<String>,
    ) {
        let note = PendingEvent {
            about,
            warning,
            reason: reason.into(),
            message: message.into(),
            at: self.clock.now(),
        };
        let has_room = warning || self.queue.capacity() > RESERVED_FOR_WARNINGS;
        if !has_room || self.queue.try_send(note).is_err() {
            let count = DROPPED.fetch_add(1, Ordering::Relaxed) + 1;
            if count.is_power_of_two() {
                tracing::warn!(count, "event queue is full, dropping events");
            }
        }
    }
}

/// The reference that an event about this object carries.
pub fn reference_to<K: Resource>(object: &K) -> ObjectReference {
    let metadata = object.metadata();
    ObjectReference {
        api_version: Some(K::API_VERSION.to_owned()),
        kind: Some(K::KIND.to_owned()),
        namespace: metadata.namespace.clone(),
        name: metadata.name.clone(),
        uid: metadata.uid.clone(),
        resource_version: metadata.resource_version.clone(),
        field_path: None,
    }
}

/// Identifies repeats of the same event.
type SameKey = (String, Option<String>, bool, String, String);
/// Identifies similar events, which differ only in their message.
type SimilarKey = (String, bool, String);

struct Correlator {
    written: Lru<SameKey, RecordedEvent>,
    similar: Lru<SimilarKey, SimilarEvents>,
    /// By object and type, so that routine events cannot suppress a Warning.
    budgets: Lru<(String, bool), Budget>,
}

impl Default for Correlator {
    fn default() -> Self {
        Self {
            written: Lru::new(CACHE_SIZE),
            similar: Lru::new(CACHE_SIZE),
            budgets: Lru::new(CACHE_SIZE),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct RecordedEvent {
    namespace: String,
    name: String,
    count: i32,
    last: SystemTime,
}

struct SimilarEvents {
    messages: std::collections::HashSet<String>,
    last: SystemTime,
}

struct Budget {
    tokens: f64,
    at: SystemTime,
}

impl Budget {
    fn tokens_at(&self, now: SystemTime) -> f64 {
        let refill = since(self.at, now).as_secs_f64() / REFILL_INTERVAL.as_secs_f64();
        (self.tokens + refill).min(BURST)
    }
}

fn since(earlier: SystemTime, now: SystemTime) -> Duration {
    now.duration_since(earlier).unwrap_or_default()
}

impl Correlator {
    /// The event to write, or `None` if its object is rate-limited.
    fn admit(&mut self, mut note: PendingEvent) -> Option<(SameKey, PendingEvent)> {
        let subject = subject_of(&note.about);
        if self.is_similar_flood(&subject, &note) {
            note.message = format!("(combined from similar events): {}", note.message);
        }
        if !self.spend(&subject, note.warning, note.at) {
            return None;
        }
        let field = note.about.field_path.clone();
        // Combined events share one key, whatever their messages.
        let message = if note.message.starts_with("(combined") {
            String::new()
        } else {
            note.message.clone()
        };
        let key = (subject, field, note.warning, note.reason.clone(), message);
        Some((key, note))
    }

    /// Drops the entries that no later event would be treated differently for.
    fn expire(&mut self, now: SystemTime) {
        self.written
            .retain(|event| since(event.last, now) < EVENT_TTL);
        self.similar
            .retain(|similar| since(similar.last, now) <= SIMILAR_INTERVAL);
        self.budgets.retain(|budget| budget.tokens_at(now) < BURST);
    }

    fn is_empty(&self) -> bool {
        self.written.is_empty() && self.similar.is_empty() && self.budgets.is_empty()
    }

    fn is_similar_flood(&mut self, subject: &str, note: &PendingEvent) -> bool {
        let key = (subject.to_owned(), note.warning, note.reason.clone());
        let similar = self.similar.get_or_insert_with(key, || SimilarEvents {
            messages: std::collections::HashSet::new(),
            last: note.at,
        });
        if since(similar.last, note.at) > SIMILAR_INTERVAL {
            similar.messages.clear();
        }
        similar.last = note.at;
        let limit = SIMILAR_LIMIT as usize;
        if similar.messages.len() < limit {
            similar.messages.insert(note.message.clone());
            return similar.messages.len() >= limit;
        }
        true
    }

    fn spend(&mut self, subject: &str, is_warning: bool, now: SystemTime) -> bool {
        let budget = self
            .budgets
            .get_or_insert_with((subject.to_owned(), is_warning), || Budget {
                tokens: BURST,
                at: now,
            });
        budget.tokens = budget.tokens_at(now);
        budget.at = now;
        if budget.tokens < 1.0 {
            return false;
        }
        budget.tokens -= 1.0;
        true
    }
}

fn subject_of(about: &ObjectReference) -> String {
    let part = |value: &Option<String>| value.clone().unwrap_or_default();
    format!(
        "{}/{}/{}/{}",
        part(&about.kind),
        part(&about.namespace),
        part(&about.name),
        part(&about.uid)
    )
}

struct Writer {
    client: Client,
    source: EventSource,
    correlator: Mutex<Correlator>,
    spared_reasons: &'static [&'static str],
}

impl Writer {
    async fn run(self, mut notes: mpsc::Receiver<PendingEvent>) {
        let mut next_expiry = Instant::now();
        loop {
            let mut batch = Vec::new();
            let has_entries = !self.correlator.lock().is_empty();
            tokio::select! {
                count = notes.recv_many(&mut batch, MAX_BATCH) => match count {
                    0 => return,
                    _ => self.write_all(batch).await,
                },
                () = sleep_until(next_expiry), if has_entries => {
                    self.correlator.lock().expire(Clock::system().now());
                    next_expiry = Instant::now() + EXPIRY_INTERVAL;
                }
            }
        }
    }

    /// Writes the events of each object in order, and those of different objects concurrently.
    async fn write_all(&self, batch: Vec<PendingEvent>) {
        let mut positions = HashMap::new();
        let mut by_subject: Vec<Vec<(SameKey, PendingEvent)>> = Vec::new();
        for note in batch {
            if let Some((key, note)) = self.correlator.lock().admit(note) {
                let position = *positions.entry(key.0.clone()).or_insert_with(|| {
                    by_subject.push(Vec::new());
                    by_subject.len() - 1
                });
                by_subject[position].push((key, note));
            }
        }
        join_all(by_subject.into_iter().map(|notes| async move {
            for (key, note) in notes {
                self.write(key, note).await;
            }
        }))
        .await;
    }

    async fn write(&self, key: SameKey, note: PendingEvent) {
        let written = self.correlator.lock().written.get(&key).cloned();
        if let Some(written) = written
            && let Some(counted) = self.count_up(written, &note).await
        {
            self.correlator.lock().written.insert(key, counted);
            return;
        }
        let event = render(&note, &self.source);
        match self.client.create(&event).await {
            Ok(event) => {
                let written = RecordedEvent {
                    namespace: event.metadata.namespace.unwrap_or_default(),
                    name: event.metadata.name.unwrap_or_default(),
                    count: 1,
                    last: note.at,
                };
                self.correlator.lock().written.insert(key, written);
            }
            Err(error) => {
                tracing::debug!(reason = note.reason, %error, "cannot record an event");
            }
        }
    }

    /// `None` if the Event is gone and must be recreated.
    async fn count_up(
        &self,
        mut written: RecordedEvent,
        note: &PendingEvent,
    ) -> Option<RecordedEvent> {
        written.count += 1;
        let age = note.at.duration_since(written.last);
        if self.spared_reasons.contains(&note.reason.as_str())
            && age.is_ok_and(|age| age < SPARED_INTERVAL)
        {
            return Some(written);
        }
        written.last = note.at;
        let patch = Patch::Merge(json!({
            "count": written.count,
            "lastTimestamp": time_of(note.at),
            "message": note.message,
        }));
        let result = self
            .client
            .patch::<Event>(Some(&written.namespace), &written.name, &patch)
            .await;
        match result {
            Err(error) if error.is_not_found() => None,
            Err(error) => {
                tracing::debug!(reason = note.reason, %error, "failed to update an event's count");
                Some(written)
            }
            Ok(_) => Some(written),
        }
    }
}

fn time_of(at: SystemTime) -> Time {
    Time(Timestamp::try_from(at).unwrap_or(Timestamp::UNIX_EPOCH))
}

fn render(note: &PendingEvent, source: &EventSource) -> Event {
    let time = time_of(note.at);
    let namespace = note.about.namespace.clone().filter(|name| !name.is_empty());
    let subject = note.about.name.as_deref().unwrap_or_default();
    let nanos = u64::try_from(time.0.as_nanosecond()).unwrap_or_default();
    Event {
        metadata: ObjectMeta {
            name: Some(format!("{subject}.{nanos:x}")),
            namespace: Some(namespace.unwrap_or_else(|| "default".to_owned())),
            ..ObjectMeta::default()
        },
        involved_object: note.about.clone(),
        reason: Some(note.reason.clone()),
        message: Some(note.message.clone()),
        type_: Some(if note.warning { "Warning" } else { "Normal" }.to_owned()),
        count: Some(1),
        first_timestamp: Some(time.clone()),
        last_timestamp: Some(time),
        reporting_component: source.component.clone(),
        reporting_instance: Some(source.host.clone().unwrap_or_default()),
        source: Some(source.clone()),
        ..Event::default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn note(message: &str, at_secs: u64) -> PendingEvent {
        PendingEvent {
            about: ObjectReference {
                kind: Some("Pod".to_owned()),
                namespace: Some("ns".to_owned()),
                name: Some("web".to_owned()),
                ..ObjectReference::default()
            },
            warning: true,
            reason: "BackOff".to_owned(),
            message: message.to_owned(),
            at: SystemTime::UNIX_EPOCH + Duration::from_secs(at_secs),
        }
    }

    #[test]
    fn repeats_share_a_key_and_many_messages_are_combined() {
        let mut correlator = Correlator::default();
        let (first, _) = correlator.admit(note("a", 0)).unwrap();
        let (again, _) = correlator.admit(note("a", 1)).unwrap();
        assert_eq!(first, again);
        for number in 0..9 {
            correlator.admit(note(&number.to_string(), 2));
        }
        let (_, combined) = correlator.admit(note("z", 3)).unwrap();
        assert_eq!(combined.message, "(combined from similar events): z");
    }

    #[tokio::test]
    async fn the_repeats_of_a_spared_reason_are_counted_and_written_later() {
        let server = crate::testing::FakeServer::new();
        let writer = Writer {
            client: server.client(),
            source: EventSource::default(),
            correlator: Mutex::default(),
            spared_reasons: &["BackOff"],
        };
        for (seconds, expected) in [(0, 1), (12, 1), (1799, 1), (1800, 4), (1812, 4)] {
            let (key, note) = writer.correlator.lock().admit(note("a", seconds)).unwrap();
            writer.write(key, note).await;
            assert_eq!(server.all::<Event>()[0].count, Some(expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_routine_events_drops_no_warning_and_repeats_are_counted() {
        let server = crate::testing::FakeServer::new();
        let recorder = Recorder::new(server.client(), "test", "");
        for number in 0..2 * MAX_QUEUED {
            let about = ObjectReference {
                name: Some(format!("pod-{number}")),
                ..note("", 0).about
            };
            recorder.record(about, false, "Scheduled", "");
        }
        for _ in 0..3 {
            recorder.record(note("", 0).about, true, "BackOff", "");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;

        let mut events = server.all::<Event>();
        assert_eq!(events.len(), MAX_QUEUED - RESERVED_FOR_WARNINGS + 1);
        events.retain(|event| event.reason.as_deref() == Some("BackOff"));
        assert_eq!(events[0].count, Some(3));
    }

    #[test]
    fn one_object_cannot_flood() {
        let mut correlator = Correlator::default();
        let admitted = (0..100).filter(|_| correlator.admit(note("a", 0)).is_some());
        assert_eq!(admitted.count(), 25);
        assert!(correlator.admit(note("a", 300)).is_some());
    }

    #[test]
    fn normal_events_do_not_suppress_a_warning() {
        let mut correlator = Correlator::default();
        let normal = || PendingEvent {
            warning: false,
            ..note("a", 0)
        };
        while correlator.admit(normal()).is_some() {}
        assert!(correlator.admit(note("a", 0)).is_some());
    }

    #[test]
    fn entries_expire_but_not_while_they_limit_a_flood() {
        let mut correlator = Correlator::default();
        correlator.admit(note("a", 0));
        correlator.expire(note("", 601).at);
        assert!(correlator.is_empty());

        while correlator.admit(note("a", 0)).is_some() {}
        correlator.expire(note("", 601).at);
        let admitted = (0..9).filter_map(|_| correlator.admit(note("a", 601)));
        assert_eq!(admitted.count(), 2);
    }
}
