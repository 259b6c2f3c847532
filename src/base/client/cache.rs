//! An informer's cache: the served bytes of every object, decoded on demand.
//!
//! It is not generic over the kind, so that it is compiled once. [`Lister`](crate::Lister) restores the type.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Bound, Range};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use sampan_api::selector::LabelSet;
use sampan_api::text::member;
use sampan_util::Shutdown;
use sampan_util::memory::Shrink as _;
use serde::Deserialize;
use serde::de::Error as _;
use tokio::sync::watch;

use crate::client::{Resource, parse_revision};
use crate::key::ObjectKey;
use crate::reflector::Sink;

/// A decoded object of the cache's kind.
pub(crate) type Object = Arc<dyn Any + Send + Sync>;

/// What a cache knows of its kind.
#[derive(Clone, Copy)]
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    pub(crate) plural: &'static str,
    pub(crate) from_json: fn(&str) -> serde_json::Result<Object>,
}

impl Kind {
    pub(crate) fn of<K: Resource>() -> Self {
        Self {
            name: K::KIND,
            plural: K::URL_PATH_SEGMENT,
            from_json: |text| Ok(Arc::new(K::from_json(text)?)),
        }
    }
}

/// A [`Change`](crate::Change) without its type.
pub(crate) enum ObjectChange {
    Applied { old: Option<Object>, new: Object },
    Deleted(Object),
}

/// The subset of an object's metadata that stays decoded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) key: ObjectKey,
    pub(crate) uid: String,
    pub(crate) resource_version: String,
    pub(crate) labels: LabelSet,
    pub(crate) owners: Vec<String>,
    /// Whether one of the owners controls it.
    pub(crate) controlled: bool,
    pub(crate) deleting: bool,
    /// The byte range of the `managedFields` value.
    managed: Option<Range<usize>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PartialMeta {
    #[serde(default)]
    namespace: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    uid: String,
    #[serde(default)]
    resource_version: String,
    #[serde(default)]
    labels: Option<BTreeMap<String, String>>,
    deletion_timestamp: Option<String>,
    #[serde(default)]
    owner_references: Option<Vec<PartialOwner>>,
}

#[derive(Deserialize)]
struct PartialOwner {
    uid: String,
    #[serde(default)]
    controller: Option<bool>,
}

impl Meta {
    pub(crate) fn parse(object: &[u8]) -> Result<Self, serde_json::Error> {
        let text = member(object, "metadata")
            .ok_or_else(|| serde_json::Error::missing_field("metadata"))?;
        let metadata: PartialMeta = serde_json::from_slice(text)?;
        let owners = metadata.owner_references.unwrap_or_default();
        Ok(Self {
            key: ObjectKey::new(metadata.namespace, metadata.name),
            uid: metadata.uid,
            deleting: metadata.deletion_timestamp.is_some(),
            resource_version: metadata.resource_version,
            labels: metadata.labels.map(LabelSet::from).unwrap_or_default(),
            controlled: owners.iter().any(|owner| owner.controller == Some(true)),
            owners: owners.into_iter().map(|owner| owner.uid).collect(),
            managed: member(text, "managedFields").map(|raw| {
                let start = raw.as_ptr().addr() - object.as_ptr().addr();
                start..start + raw.len()
            }),
        })
    }

    fn by_label(&self, label: &str) -> Option<(String, ObjectKey)> {
        Some((self.labels.get(label)?.to_owned(), self.key.clone()))
    }

    /// Decodes the object without `managedFields`: they are half of the work, no component reads them, and a write that
    /// omits them leaves them unchanged.
    pub(crate) fn decode<T>(
        &self,
        object: &[u8],
        from_json: fn(&str) -> serde_json::Result<T>,
    ) -> serde_json::Result<T> {
        let text = str::from_utf8(object).map_err(serde_json::Error::custom)?;
        match &self.managed {
            Some(at) => from_json(&[&text[..at.start], "null", &text[at.end..]].concat()),
            None => from_json(text),
        }
    }
}

pub(crate) struct Entry {
    object: Bytes,
    pub(crate) meta: Meta,
    /// Unique among the entries of its cache.
    number: u64,
    decoded: Arc<Decoded>,
}

/// Decoded objects, shared by concurrent readers and freed with the last reference. A weak pointer retains the
/// allocation of the whole struct (kilobytes for a pod), so the entries of a cache share a limited number of slots.
struct Decoded {
    kind: Kind,
    entries: AtomicU64,
    slots: Mutex<HashMap<u64, Slot>>,
}

/// The number of an entry, and its decoded object.
type Slot = (u64, Weak<dyn Any + Send + Sync>);

impl Decoded {
    const SLOTS: u64 = 1_024;

    fn get(&self, number: u64) -> Option<Object> {
        let slots = self.slots.lock();
        let (_, object) = slots
            .get(&(number % Self::SLOTS))
            .filter(|(of, _)| *of == number)?;
        object.upgrade()
    }

    fn put(&self, number: u64, object: &Object) {
        self.slots
            .lock()
            .insert(number % Self::SLOTS, (number, Arc::downgrade(object)));
    }

    fn forget(&self, number: u64) {
        let (mut slots, slot) = (self.slots.lock(), number % Self::SLOTS);
        if slots.get(&slot).is_some_and(|(of, _)| *of == number) {
            slots.remove(&slot);
            slots.shrink_if_sparse();
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.decoded.forget(self.number);
    }
}

impl Entry {
    fn new(object: Bytes, meta: Meta, decoded: &Arc<Decoded>) -> Arc<Self> {
        Arc::new(Self {
            object,
            meta,
            number: decoded.entries.fetch_add(1, Ordering::Relaxed),
            decoded: Arc::clone(decoded),
        })
    }

    pub(crate) fn object(&self) -> &Bytes {
        &self.object
    }

    pub(crate) fn labels(&self) -> &LabelSet {
        &self.meta.labels
    }

    /// `None` for an object that does not fit the type, which is logged.
    pub(crate) fn decode(&self) -> Option<Object> {
        if let Some(object) = self.decoded.get(self.number) {
            return Some(object);
        }
        match self.meta.decode(&self.object, self.decoded.kind.from_json) {
            Ok(object) => {
                self.decoded.put(self.number, &object);
                Some(object)
            }
            Err(error) => {
                tracing::error!(kind = self.decoded.kind.name, object = %self.meta.key, %error, "cannot decode a cached object");
                None
            }
        }
    }
}

/// How far the cache has followed the server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) synced: bool,
    pub(crate) revision: u64,
    /// Counts changes, so that waiting for a condition wakes at each.
    pub(crate) changes: u64,
}

/// A change handler, called until its scope is shut down.
pub(crate) struct Handler {
    scope: Shutdown,
    call: Call,
}

type Call = Box<dyn Fn(&ObjectChange) + Send + Sync>;

pub(crate) struct Cache {
    contents: RwLock<Contents>,
    /// Held while a change is applied and dispatched, so that a handler added meanwhile misses nothing and sees nothing
    /// twice.
    handlers: Mutex<Vec<Handler>>,
    progress: watch::Sender<Progress>,
    decoded: Arc<Decoded>,
}

struct Contents {
    objects: BTreeMap<ObjectKey, Arc<Entry>>,
    by_owner: Index,
    /// Indexes of the labels that have been queried.
    by_label: HashMap<&'static str, Index>,
    /// Objects without a controller: few, since controllers create most objects.
    free: BTreeSet<ObjectKey>,
    /// Later entries have at least this number.
    mark: u64,
}

/// Object keys, sorted by an indexed value.
type Index = BTreeSet<(String, ObjectKey)>;

impl Contents {
    fn index(&mut self, meta: &Meta) {
        if !meta.controlled {
            self.free.insert(meta.key.clone());
        }
        for owner in &meta.owners {
            self.by_owner.insert((owner.clone(), meta.key.clone()));
        }
        for (label, index) in &mut self.by_label {
            index.extend(meta.by_label(label));
        }
    }

    fn unindex(&mut self, meta: &Meta) {
        if !meta.controlled {
            self.free.remove(&meta.key);
        }
        for owner in &meta.owners {
            self.by_owner.remove(&(owner.clone(), meta.key.clone()));
        }
        for (label, index) in &mut self.by_label {
            if let Some(row) = meta.by_label(label) {
                index.remove(&row);
            }
        }
    }

    /// The entries that an index has under `text`.
    fn under(&self, index: &Index, text: &str, namespace: Option<&str>) -> Vec<Arc<Entry>> {
        let first = ObjectKey::new(namespace.unwrap_or_default(), "");
        index
            .range((text.to_owned(), first)..)
            .take_while(|(own, key)| {
                own == text && namespace.is_none_or(|namespace| key.namespace == namespace)
            })
            .filter_map(|(_, key)| self.objects.get(key).cloned())
            .collect()
    }
}

impl Cache {
    pub(crate) fn new(kind: Kind) -> Self {
        Self {
            contents: RwLock::new(Contents {
                objects: BTreeMap::new(),
                by_owner: Index::new(),
                by_label: HashMap::new(),
                free: BTreeSet::new(),
                mark: 0,
            }),
            handlers: Mutex::new(Vec::new()),
            progress: watch::Sender::new(Progress::default()),
            decoded: Arc::new(Decoded {
                kind,
                entries: AtomicU64::new(0),
                slots: Mutex::default(),
            }),
        }
    }

    fn kind(&self) -> Kind {
        self.decoded.kind
    }

    fn contents(&self) -> RwLockReadGuard<'_, Contents> {
        self.contents.read()
    }

    pub(crate) fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    pub(crate) fn current(&self) -> Progress {
        *self.progress.borrow()
    }

    pub(crate) fn get(&self, key: &ObjectKey) -> Option<Arc<Entry>> {
        self.contents().objects.get(key).cloned()
    }

    pub(crate) fn mark(&self) -> u64 {
        self.contents().mark
    }

    pub(crate) fn has_changed(&self, key: &ObjectKey, mark: u64) -> bool {
        self.get(key).is_some_and(|entry| entry.number >= mark)
    }

    pub(crate) fn entries(&self, namespace: Option<&str>) -> Vec<Arc<Entry>> {
        let contents = self.contents();
        let Some(namespace) = namespace else {
            return contents.objects.values().cloned().collect();
        };
        let first = ObjectKey::new(namespace, "");
        contents
            .objects
            .range((Bound::Included(first), Bound::Unbounded))
            .take_while(|(key, _)| key.namespace == namespace)
            .map(|(_, entry)| Arc::clone(entry))
            .collect()
    }

    pub(crate) fn deleting(&self, namespace: Option<&str>) -> Vec<Arc<Entry>> {
        let mut entries = self.entries(namespace);
        entries.retain(|entry| entry.meta.deleting);
        entries
    }

    /// The entries of a namespace whose names start with `prefix`.
    pub(crate) fn named(&self, namespace: &str, prefix: &str) -> Vec<Arc<Entry>> {
        let first = ObjectKey::new(namespace, prefix);
        let contents = self.contents();
        contents
            .objects
            .range((Bound::Included(first), Bound::Unbounded))
            .take_while(|(key, _)| key.namespace == namespace && key.name.starts_with(prefix))
            .map(|(_, entry)| Arc::clone(entry))
            .collect()
    }

    /// The entries with this owner, and the others without a controller, from one consistent view.
    pub(crate) fn owned_and_free(
        &self,
        uid: &str,
        namespace: Option<&str>,
    ) -> [Vec<Arc<Entry>>; 2] {
        let first = ObjectKey::new(namespace.unwrap_or_default(), "");
        let contents = self.contents();
        let free = contents
            .free
            .range((Bound::Included(first), Bound::Unbounded))
            .take_while(|key| namespace.is_none_or(|namespace| key.namespace == namespace))
            .filter_map(|key| contents.objects.get(key).cloned())
            .filter(|entry| entry.meta.owners.iter().all(|owner| owner != uid));
        [
            contents.under(&contents.by_owner, uid, None),
            free.collect(),
        ]
    }

    pub(crate) fn by_owner(&self, uid: &str) -> Vec<Arc<Entry>> {
        let contents = self.contents();
        contents.under(&contents.by_owner, uid, None)
    }

    /// A label's index is built on first use.
    pub(crate) fn labelled(
        &self,
        namespace: &str,
        label: &'static str,
        value: &str,
    ) -> Vec<Arc<Entry>> {
        let mut contents = self.contents.write();
        let Contents {
            objects, by_label, ..
        } = &mut *contents;
        let rows = objects
            .values()
            .filter_map(|entry| entry.meta.by_label(label));
        by_label.entry(label).or_insert_with(|| rows.collect());
        contents.under(&contents.by_label[label], value, Some(namespace))
    }

    /// The handlers whose scope is still active.
    fn handlers(&self) -> MutexGuard<'_, Vec<Handler>> {
        let mut handlers = self.handlers.lock();
        handlers.retain(|handler| !handler.scope.is_triggered());
        handlers
    }

    /// Registers a handler after calling it for every existing object.
    pub(crate) fn add_handler(&self, scope: Shutdown, call: Call) {
        let mut handlers = self.handlers();
        let existing = self.entries(None);
        for new in existing.iter().filter_map(|entry| entry.decode()) {
            call(&ObjectChange::Applied { old: None, new });
        }
        handlers.push(Handler { scope, call });
    }

    fn put(&self, object: Bytes, meta: Meta, handlers: &[Handler]) {
        let old = self.get(&meta.key);
        if let Some(old) = &old {
            if old.meta.resource_version == meta.resource_version && old.meta.uid == meta.uid {
                return;
            }
            if old.meta.uid != meta.uid {
                self.remove(&meta.key, None, handlers);
            }
        }
        let old = old.filter(|old| old.meta.uid == meta.uid);
        // Decode the old object before replacing it, so that handlers get both states.
        let before = old.as_ref().filter(|_| !handlers.is_empty());
        let before = before.and_then(|old| old.decode());
        let entry = Entry::new(object, meta, &self.decoded);
        {
            let mut contents = self.contents.write();
            if let Some(old) = &old {
                contents.unindex(&old.meta);
            }
            contents.index(&entry.meta);
            contents.mark = entry.number + 1;
            contents
                .objects
                .insert(entry.meta.key.clone(), Arc::clone(&entry));
        }
        if handlers.is_empty() {
            return;
        }
        if let Some(new) = entry.decode() {
            notify(handlers, &ObjectChange::Applied { old: before, new });
        }
    }

    fn remove(&self, key: &ObjectKey, last: Option<(&Meta, &[u8])>, handlers: &[Handler]) {
        let removed = {
            let mut contents = self.contents.write();
            let removed = contents.objects.remove(key);
            if let Some(entry) = &removed {
                contents.unindex(&entry.meta);
            }
            removed
        };
        let Some(entry) = removed else { return };
        if handlers.is_empty() {
            return;
        }
        let last = last.and_then(|(meta, object)| meta.decode(object, self.kind().from_json).ok());
        if let Some(object) = last.or_else(|| entry.decode()) {
            notify(handlers, &ObjectChange::Deleted(object));
        }
    }

    fn advance(&self, revision: Option<u64>, synced: Option<bool>) {
        self.progress.send_modify(|progress| {
            progress.revision = progress.revision.max(revision.unwrap_or(0));
            progress.synced |= synced.unwrap_or(false);
            progress.changes += 1;
        });
    }
}

impl Sink for Cache {
    fn apply(&self, object: Bytes) {
        match Meta::parse(&object) {
            Ok(meta) => {
                let revision = parse_revision(&meta.resource_version);
                self.put(object, meta, &self.handlers());
                self.advance(revision, None);
            }
            Err(error) => {
                tracing::error!(kind = self.kind().name, %error, "cannot read a watched object")
            }
        }
    }

    fn delete(&self, object: Bytes) {
        match Meta::parse(&object) {
            Ok(meta) => {
                let revision = parse_revision(&meta.resource_version);
                self.remove(&meta.key, Some((&meta, &object)), &self.handlers());
                self.advance(revision, None);
            }
            Err(error) => {
                tracing::error!(kind = self.kind().name, %error, "cannot read a deleted object")
            }
        }
    }

    fn bookmark(&self, resource_version: &str) {
        self.advance(parse_revision(resource_version), None);
    }

    /// Replaces the contents with a list; handlers receive only the differences.
    fn replace(&self, items: Vec<Bytes>, resource_version: &str) {
        let handlers = self.handlers();
        let mut gone: BTreeSet<ObjectKey> = self.contents().objects.keys().cloned().collect();
        for object in items {
            match Meta::parse(&object) {
                Ok(meta) => {
                    gone.remove(&meta.key);
                    self.put(object, meta, &handlers);
                }
                Err(error) => {
                    tracing::error!(kind = self.kind().name, %error, "cannot read a listed object");
                }
            }
        }
        for key in gone {
            self.remove(&key, None, &handlers);
        }
        drop(handlers);
        self.advance(parse_revision(resource_version), Some(true));
    }
}

fn notify(handlers: &[Handler], change: &ObjectChange) {
    for handler in handlers {
        (handler.call)(change);
    }
}
