//! The watch cache: every object in the cluster as ready-to-serve bytes, plus the recent changes.
//!
//! It is the store's sink, so it is never behind an acknowledged write. Each resource has a [`Bucket`]: a copy-on-write
//! map for gets and lists, and a `history` of events for watches. Watches read the history at their own pace; one that
//! falls out of it gets a 410.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use sampan_api::{Registry, ResourceDef};
use sampan_store::{Event as StoreEvent, Key, Revision, Sink};
use tokio::sync::watch;

use super::ages::{self, RevisionAges};
use super::history::{self, History};
use super::map::Map;
use super::object::{Field, Object, Selectable, splice};
use super::storage::{Prepared, StorageCodec};
use super::topic::{Subject, Topic, Topics};
use crate::auth::{ChangeHandler, ObjectChange};
use crate::content::Content;

/// The maximum number of old snapshots per resource that paginated lists may retain.
const PAGES: usize = 32;
/// The maximum size of the since-changed objects that those snapshots retain.
const PAGE_BYTES: usize = 8 << 20;
/// How long those snapshots are retained.
const PAGE_AGE: Duration = ages::TTL;

/// One change of one object, as watches need it.
#[derive(Clone)]
pub struct Event {
    pub revision: Revision,
    /// The new state; `None` for a deletion.
    pub new: Option<Arc<Object>>,
    pub old: Option<Arc<Object>>,
    /// The object of a deletion event: the last state, with the deletion's revision.
    pub last: Option<Bytes>,
    /// Whether an update changes what other nodes use of the object. The first node's watch decides it for all.
    pub concerns_other_nodes: OnceLock<bool>,
}

impl Event {
    pub fn key(&self) -> &str {
        let object = self.new.as_ref().or(self.old.as_ref());
        object.map_or("", |object| &object.key)
    }

    /// The bytes that only the history retains. An update's old state is the new state of an earlier event.
    pub(super) fn size(&self) -> usize {
        let state = self.new.as_ref().or(self.old.as_ref());
        256 + state.map_or(0, |one| one.content.json_len())
            + self.last.as_ref().map_or(0, Bytes::len)
    }
}

/// A resource's objects at one revision.
#[derive(Clone)]
pub struct Snapshot {
    pub map: Map,
    /// Includes every change up to this revision, and none after it.
    pub revision: Revision,
}

/// The requested revision is older than the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooOld {
    pub oldest: Revision,
}

/// One resource's objects.
pub struct Bucket {
    /// `/registry/GROUP/PLURAL/`
    prefix: Box<str>,
    fields: RwLock<Arc<[Field]>>,
    state: Mutex<State>,
    /// The revision of the last change.
    changed: watch::Sender<Revision>,
}

/// A watch's subscription to a topic.
pub struct Subscription {
    bucket: Arc<Bucket>,
    topic: Arc<Topic>,
}

/// An old snapshot, retained for the paginated lists that began with it.
struct RetainedSnapshot {
    since: Instant,
    snapshot: Snapshot,
    /// The number of lists not known to have finished.
    lists: usize,
    /// The bytes that only this snapshot and older ones retain.
    bytes: usize,
}

#[derive(Default)]
struct State {
    map: Map,
    history: History,
    /// Changes after this revision are in the history.
    oldest: Revision,
    /// The last change of this resource.
    revision: Revision,
    /// Old snapshots that paginated lists still read.
    pages: VecDeque<RetainedSnapshot>,
    /// Notified of every change before its writer gets a response.
    observers: Vec<ChangeHandler>,
    topics: Topics,
}

impl Bucket {
    fn new(prefix: &str, fields: Arc<[Field]>, oldest: Revision) -> Self {
        Self {
            prefix: prefix.into(),
            fields: RwLock::new(fields),
            state: Mutex::new(State {
                oldest,
                ..State::default()
            }),
            changed: watch::Sender::new(0),
        }
    }

    /// Ends all watches, for example because the resource definition has changed or been removed.
    pub fn end_watches(&self) {
        self.state().topics.end();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    pub fn fields(&self) -> Arc<[Field]> {
        self.fields.read().clone()
    }

    pub fn get(&self, key: &str) -> Option<Arc<Object>> {
        self.state().map.get(key).cloned()
    }

    pub fn len(&self) -> usize {
        self.state().map.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The current snapshot. `known` is the global revision read before this call: the snapshot includes everything up
    /// to it, because buckets are updated before the global revision is published.
    fn snapshot(&self, known: Revision) -> Snapshot {
        let state = self.state();
        Snapshot {
            map: state.map.clone(),
            revision: known.max(state.revision),
        }
    }

    /// The snapshot at `revision`, if it is still in memory.
    pub fn snapshot_at(&self, revision: Revision) -> Option<Snapshot> {
        let state = self.state();
        if state.revision <= revision {
            return Some(Snapshot {
                map: state.map.clone(),
                revision,
            });
        }
        state
            .pages
            .iter()
            .find(|page| page.snapshot.revision == revision)
            .map(|page| page.snapshot.clone())
    }

    /// Retains a snapshot for the following pages of a new list.
    pub fn hold(&self, snapshot: &Snapshot) {
        let mut state = self.state();
        if let Some(page) = state.page(snapshot.revision) {
            page.lists += 1;
            page.since = Instant::now();
            return;
        }
        let at = state
            .pages
            .partition_point(|page| page.snapshot.revision < snapshot.revision);
        let page = RetainedSnapshot {
            since: Instant::now(),
            snapshot: snapshot.clone(),
            lists: 1,
            bytes: 0,
        };
        state.pages.insert(at, page);
        state.trim_pages();
    }

    /// Releases a snapshot after a list's last page.
    pub fn release(&self, revision: Revision) {
        let mut state = self.state();
        let Some(page) = state.page(revision) else {
            return;
        };
        page.lists -= 1;
        if page.lists > 0 {
            return;
        }
        let at = state
            .pages
            .partition_point(|page| page.snapshot.revision < revision);
        let gone = state.pages.remove(at).map_or(0, |page| page.bytes);
        // Older snapshots may retain the same objects.
        if let Some(older) = at.checked_sub(1).and_then(|at| state.pages.get_mut(at)) {
            older.bytes += gone;
        }
    }

    /// The number of retained snapshots.
    #[cfg(test)]
    pub(crate) fn held(&self) -> usize {
        self.state().pages.len()
    }

    /// Appends at most `limit` events after `after` to `events`.
    pub fn events_after(
        &self,
        after: Revision,
        limit: usize,
        events: &mut Vec<Arc<Event>>,
    ) -> Result<(), TooOld> {
        let state = self.state();
        if after < state.oldest {
            return Err(TooOld {
                oldest: state.oldest,
            });
        }
        events.extend(state.history.after(after).take(limit).cloned());
        Ok(())
    }

    /// Subscribes to the changes of `subject`, both future ones and those still in the history.
    pub fn follow(self: &Arc<Self>, subject: Subject) -> Subscription {
        let mut state = self.state();
        let (oldest, last) = (state.oldest, state.revision.max(state.oldest));
        Subscription {
            topic: state.topics.subscribe(subject, oldest, last),
            bucket: self.clone(),
        }
    }

    /// A receiver that is notified whenever the bucket changes.
    pub fn subscribe(&self) -> watch::Receiver<Revision> {
        self.changed.subscribe()
    }

    fn load(&self, object: Arc<Object>) {
        let mut state = self.state();
        state.revision = state.revision.max(object.revision);
        state.map.insert(object);
    }

    /// Applies an event and adds the topics to notify to `topics`. Returns the growth of the history in bytes.
    fn apply(
        &self,
        event: &StoreEvent,
        codec: &StorageCodec,
        topics: &mut Vec<Arc<Topic>>,
    ) -> usize {
        let Some(new) = self.state_after(event, codec) else {
            return 0;
        };
        let mut state = self.state();
        let old = match &new {
            Some(object) => state.map.insert(object.clone()),
            None => state.map.remove(&event.key),
        };
        let last = match (&new, &old) {
            (None, Some(old)) => Some(match prepared(event) {
                Some(prepared) => splice(&prepared.plain, event.revision),
                None => old.at(event.revision),
            }),
            _ => None,
        };
        let entry = Arc::new(Event {
            revision: event.revision,
            new,
            old,
            last,
            concerns_other_nodes: OnceLock::new(),
        });
        state.topics.changed(&entry, topics);
        state.push(entry.clone());
        state.revision = event.revision;
        let observers = state.observers.clone();
        drop(state);
        if !observers.is_empty() {
            let change = self.change(entry.key(), entry.old.as_ref(), entry.new.as_ref());
            observers.iter().for_each(|observer| observer(&change));
        }
        entry.size()
    }

    /// Drops expired events and snapshots, and events beyond `max_bytes`. Returns the history's remaining size.
    fn trim(&self, max_bytes: usize, now: Instant) -> usize {
        let mut state = self.state();
        while let Some(gone) = state.history.evict(max_bytes, now) {
            state.oldest = state.oldest.max(gone.revision);
            state.topics.lost(&gone);
        }
        state.trim_pages();
        state.history.bytes()
    }

    /// The last revision of a bucket that has no objects, history or observers.
    fn empty_since(&self) -> Option<Revision> {
        let state = self.state();
        let is_empty = state.map.is_empty() && state.history.bytes() == 0;
        (is_empty && state.observers.is_empty()).then_some(state.oldest)
    }

    /// `None` if the value cannot be read, which must not look like a deletion.
    fn state_after(&self, event: &StoreEvent, codec: &StorageCodec) -> Option<Option<Arc<Object>>> {
        match &event.value {
            Some(value) => self
                .object(event, value, codec)
                .map(|object| Some(Arc::new(object))),
            None => Some(None),
        }
    }

    /// Jumps to the state at `revision` in one step. The intermediate events are unknown, so watches get a 410.
    fn restore(&self, changes: Vec<(Key, Option<Arc<Object>>)>, revision: Revision) {
        let mut state = self.state();
        let mut seen = Vec::new();
        for (key, new) in changes {
            let old = match &new {
                Some(object) => state.map.insert(object.clone()),
                None => state.map.remove(&key),
            };
            seen.push(self.change(&key, old.as_ref(), new.as_ref()));
        }
        state.history = History::default();
        (state.oldest, state.revision) = (revision, revision);
        state.topics.expire(revision);
        let observers = state.observers.clone();
        drop(state);
        for change in &seen {
            observers.iter().for_each(|observer| observer(change));
        }
    }

    fn change(
        &self,
        key: &str,
        old: Option<&Arc<Object>>,
        new: Option<&Arc<Object>>,
    ) -> ObjectChange {
        let rest = key.strip_prefix(&*self.prefix).unwrap_or(key);
        let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
        ObjectChange {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            old: old.map(|object| object.bytes()),
            new: new.map(|object| object.bytes()),
        }
    }

    /// Replays the existing objects to `observer`, then notifies it of every change.
    pub fn observe(&self, observer: ChangeHandler) {
        let mut state = self.state();
        for object in state.map.iter_from("") {
            observer(&self.change(&object.key, None, Some(object)));
        }
        state.observers.push(observer);
    }

    fn object(&self, event: &StoreEvent, value: &Bytes, codec: &StorageCodec) -> Option<Object> {
        if let Some(prepared) = prepared(event) {
            return Some(Object {
                key: event.key.clone(),
                revision: event.revision,
                content: Content::compact(splice(&prepared.plain, event.revision)),
                selectable: prepared.selectable.clone(),
            });
        }
        read(&event.key, value, event.revision, &self.fields(), codec)
    }

    /// Sets the selectable fields and re-extracts their values.
    fn set_fields(&self, fields: Arc<[Field]>) {
        *self.fields.write() = fields;
        self.renew(Revision::MAX, |bytes| Some(bytes.clone()));
    }

    /// Replaces the bytes of each object older than `before` with the result of `form`, unless that is `None`.
    pub fn renew(&self, before: Revision, form: impl Fn(&Bytes) -> Option<Bytes>) {
        let fields = self.fields();
        let mut state = self.state();
        let all = state.map.iter_from("");
        let objects: Vec<Arc<Object>> = all
            .filter(|object| object.revision < before)
            .cloned()
            .collect();
        for object in objects {
            let Some(bytes) = form(&object.bytes()) else {
                continue;
            };
            if let Ok(selectable) = Selectable::of_bytes(&bytes, &fields) {
                state.map.insert(Arc::new(Object {
                    key: object.key.clone(),
                    revision: object.revision,
                    content: Content::compact(bytes),
                    selectable,
                }));
            }
        }
    }
}

impl Subscription {
    /// Appends at most `limit` changes after `position` to `events`, including those of other topics.
    pub fn read(
        &self,
        position: Revision,
        limit: usize,
        events: &mut Vec<Arc<Event>>,
    ) -> Result<(), TooOld> {
        let state = self.bucket.state();
        if let Some(start) = self.topic.start(position)? {
            events.extend(state.history.after(start).take(limit).cloned());
        }
        Ok(())
    }

    /// Whether the topic has had no change since `position`, published or not.
    pub fn is_quiet(&self, position: Revision) -> bool {
        let _state = self.bucket.state();
        matches!(self.topic.start(position), Ok(None))
    }

    /// The revision of the resource's last change, in any topic.
    pub fn last_change(&self) -> Revision {
        self.bucket.state().revision
    }

    /// Whether changes after `position` have been published.
    pub fn has_changes(&self, position: Revision) -> bool {
        self.topic.has_changes(position)
    }

    /// Waits until changes after `position` are published or the subscription ends.
    pub async fn wait_for_changes(&self, position: Revision) {
        self.topic.wait_for_changes(position).await;
    }

    /// Whether the subscription has ended, because the resource definition has changed or been removed.
    pub fn is_closed(&self) -> bool {
        self.topic.is_closed()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.bucket.state().topics.unsubscribe(&self.topic);
    }
}

/// The writer's attachment, if the write was made on this server.
fn prepared(event: &StoreEvent) -> Option<&Prepared> {
    event.attachment.as_ref()?.downcast_ref()
}

impl State {
    fn page(&mut self, revision: Revision) -> Option<&mut RetainedSnapshot> {
        self.pages
            .iter_mut()
            .find(|page| page.snapshot.revision == revision)
    }

    fn trim_pages(&mut self) {
        self.pages.retain(|page| page.since.elapsed() <= PAGE_AGE);
        let bytes = |state: &Self| state.pages.iter().map(|page| page.bytes).sum::<usize>();
        while self.pages.len() > PAGES || bytes(self) > PAGE_BYTES {
            self.pages.pop_front();
        }
    }

    fn push(&mut self, event: Arc<Event>) {
        // A retained snapshot costs memory only once its objects have changed.
        if let (Some(page), Some(old)) = (self.pages.back_mut(), &event.old)
            && old.revision <= page.snapshot.revision
        {
            page.bytes += 256 + old.content.json_len();
        }
        self.trim_pages();
        self.history.push(event, Instant::now());
    }
}

/// Decodes a stored value. An unreadable one is logged and skipped.
fn read(
    key: &Key,
    value: &[u8],
    revision: Revision,
    fields: &[Field],
    codec: &StorageCodec,
) -> Option<Object> {
    let plain = codec
        .open(key, value)
        .map_err(|error| codec.report(key, &error))
        .ok()?;
    let selectable = Selectable::of_bytes(&plain, fields)
        .map_err(|error| tracing::error!(%key, %error, "failed to decode a stored object"))
        .ok()?;
    Some(Object {
        key: key.clone(),
        revision,
        content: Content::compact(splice(&plain, revision)),
        selectable,
    })
}

/// All buckets.
pub struct Cache {
    registry: Arc<Registry>,
    codec: Arc<StorageCodec>,
    buckets: RwLock<HashMap<Box<str>, Arc<Bucket>>>,
    /// Every bucket includes all changes up to this revision.
    revision: AtomicU64,
    changed: watch::Sender<Revision>,
    /// The oldest revision from which a newly created bucket can be watched.
    floor: AtomicU64,
    ages: RevisionAges,
    /// The total size of all histories: exact after a trim, then increased by each event.
    history_bytes: AtomicUsize,
}

impl Cache {
    pub fn new(registry: Arc<Registry>, codec: Arc<StorageCodec>) -> Arc<Self> {
        let cache = Self {
            registry,
            codec,
            buckets: RwLock::default(),
            revision: AtomicU64::new(0),
            changed: watch::Sender::new(0),
            floor: AtomicU64::new(0),
            ages: RevisionAges::default(),
            history_bytes: AtomicUsize::new(0),
        };
        for def in cache.registry.snapshot().resources() {
            if def.is_stored() {
                cache.register(def);
            }
        }
        Arc::new(cache)
    }

    /// The bucket of a resource, created if necessary and with its selectable fields updated.
    pub fn register(&self, def: &ResourceDef) -> Arc<Bucket> {
        let fields = Field::of(def);
        let bucket = self.bucket_of_prefix(&def.prefix());
        if *bucket.fields() != *fields {
            bucket.set_fields(fields);
        }
        bucket
    }

    pub fn bucket(&self, def: &ResourceDef) -> Arc<Bucket> {
        let prefix = def.prefix();
        let found = self.find(&prefix);
        found.unwrap_or_else(|| self.register(def))
    }

    fn find(&self, prefix: &str) -> Option<Arc<Bucket>> {
        self.buckets.read().get(prefix).cloned()
    }

    fn bucket_of_prefix(&self, prefix: &str) -> Arc<Bucket> {
        if let Some(bucket) = self.find(prefix) {
            return bucket;
        }
        let mut buckets = self.buckets.write();
        let floor = self.floor.load(Ordering::Acquire);
        buckets
            .entry(prefix.into())
            .or_insert_with(|| Arc::new(Bucket::new(prefix, Arc::new([]), floor)))
            .clone()
    }

    /// The global revision, which a list made now would report.
    pub fn revision(&self) -> Revision {
        self.revision.load(Ordering::Acquire)
    }

    pub fn snapshot(&self, bucket: &Bucket) -> Snapshot {
        bucket.snapshot(self.revision())
    }

    /// Whether `revision` is too old to be listed. Also call this when issuing a continue token, to record its age.
    pub fn is_expired(&self, revision: Revision) -> bool {
        self.ages
            .is_expired(revision, self.revision(), Instant::now())
    }

    /// One object of a resource.
    pub fn get(
        &self,
        def: &ResourceDef,
        namespace: Option<&str>,
        name: &str,
    ) -> Option<Arc<Object>> {
        self.bucket(def).get(&def.key(namespace, name))
    }

    fn all_buckets(&self) -> Vec<Arc<Bucket>> {
        let buckets = self.buckets.read();
        buckets.values().cloned().collect()
    }

    fn trim_histories(&self, now: Instant) {
        let buckets = self.all_buckets();
        let counted = self.history_bytes.load(Ordering::Relaxed);
        let sizes = buckets.iter().map(|bucket| bucket.state().history.bytes());
        let max_bytes = history::share(sizes.collect());
        let left: usize = buckets.iter().map(|one| one.trim(max_bytes, now)).sum();
        // At worst, concurrent events are counted twice.
        let replace = |bytes: usize| Some(bytes.saturating_sub(counted) + left);
        let _ = (self.history_bytes).try_update(Ordering::Relaxed, Ordering::Relaxed, replace);
    }

    /// Frees what no write would free: old events, old snapshots, and the buckets of deleted CRDs.
    pub fn sweep(&self, now: Instant) {
        self.trim_histories(now);
        let mut buckets = self.buckets.write();
        let registry = self.registry.snapshot();
        let served: HashSet<String> = registry
            .resources()
            .iter()
            .map(|def| def.prefix())
            .collect();
        buckets.retain(|prefix, bucket| {
            let is_unused = !served.contains(&**prefix) && Arc::strong_count(bucket) == 1;
            let Some(revision) = is_unused.then(|| bucket.empty_since()).flatten() else {
                return true;
            };
            // If the CRD comes back, its old revisions must not be watchable.
            self.floor.fetch_max(revision, Ordering::AcqRel);
            false
        });
    }

    #[cfg(test)]
    pub(crate) fn history_bytes(&self) -> usize {
        let buckets = self.all_buckets();
        buckets.iter().map(|one| one.state().history.bytes()).sum()
    }

    /// Ends all watches. Clients resume them, on another server if this one has fallen behind.
    pub fn end_watches(&self) {
        self.all_buckets()
            .iter()
            .for_each(|bucket| bucket.end_watches());
    }

    /// A receiver that is notified whenever any bucket changes.
    pub fn subscribe(&self) -> watch::Receiver<Revision> {
        self.changed.subscribe()
    }
}

/// `/registry/GROUP/PLURAL/` of a key.
fn prefix_of(key: &str) -> Option<&str> {
    let end = key.match_indices('/').nth(3)?.0;
    key.get(..=end)
}

impl Sink for Cache {
    fn record(&self, key: &Key, value: &[u8], _created: Revision, revision: Revision) {
        let Some(prefix) = prefix_of(key) else {
            return;
        };
        let bucket = self.bucket_of_prefix(prefix);
        if let Some(object) = read(key, value, revision, &bucket.fields(), &self.codec) {
            bucket.load(Arc::new(object));
        }
    }

    fn loaded(&self, revision: Revision) {
        self.floor.store(revision, Ordering::Release);
        for bucket in self.all_buckets() {
            bucket.state().oldest = revision;
        }
        self.revision.store(revision, Ordering::Release);
        self.changed.send_replace(revision);
    }

    fn restored(&self, changes: &mut dyn Iterator<Item = StoreEvent>, revision: Revision) {
        // Each stored value is dropped once it is decoded, so that a snapshot is in memory only once.
        let mut by_prefix: HashMap<String, Vec<_>> = HashMap::new();
        for change in changes {
            if let Some(prefix) = prefix_of(&change.key)
                && let Some(new) = self
                    .bucket_of_prefix(prefix)
                    .state_after(&change, &self.codec)
            {
                let decoded = by_prefix.entry(prefix.to_owned()).or_default();
                decoded.push((change.key, new));
            }
        }
        self.floor.store(revision, Ordering::Release);
        let buckets = self.all_buckets();
        for bucket in &buckets {
            bucket.restore(
                by_prefix.remove(bucket.prefix()).unwrap_or_default(),
                revision,
            );
        }
        self.revision.store(revision, Ordering::Release);
        for bucket in buckets {
            bucket.changed.send_replace(revision);
        }
        self.changed.send_replace(revision);
    }

    fn committed(&self, batch: &[StoreEvent]) {
        let mut touched: Vec<Arc<Bucket>> = Vec::new();
        let mut topics = Vec::new();
        let mut last: Option<Arc<Bucket>> = None;
        let mut bytes = 0;
        for event in batch {
            let Some(prefix) = prefix_of(&event.key) else {
                continue;
            };
            let bucket = match last.take() {
                Some(bucket) if *bucket.prefix == *prefix => bucket,
                _ => self.bucket_of_prefix(prefix),
            };
            bytes += bucket.apply(event, &self.codec, &mut topics);
            if !touched.iter().any(|one| Arc::ptr_eq(one, &bucket)) {
                touched.push(bucket.clone());
            }
            last = Some(bucket);
        }
        let Some(revision) = batch.last().map(|event| event.revision) else {
            return;
        };
        self.revision.store(revision, Ordering::Release);
        for bucket in touched {
            bucket.changed.send_replace(revision);
        }
        for topic in topics {
            topic.publish();
        }
        self.changed.send_replace(revision);
        if self.history_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > history::BUDGET {
            self.trim_histories(Instant::now());
        }
    }
}
