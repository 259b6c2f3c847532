//! An informer's cache: the served bytes of every object, decoded on demand.
//!
//! It is not generic over the kind, so that it is compiled once. [`Lister`](crate::Lister) restores the type.

mod contents;
mod decoded;
mod entry;
mod meta;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use sampan_util::Shutdown;
use tokio::sync::watch;

use crate::client::parse_revision;
use crate::key::ObjectKey;
use crate::reflector::Sink;
use contents::{Contents, IndexKind, Term};
pub(crate) use entry::{Entry, Kind, Object};
pub(crate) use meta::Meta;

/// A [`Change`](crate::Change) without its type.
pub(crate) enum ObjectChange {
    Applied { old: Option<Object>, new: Object },
    Deleted(Object),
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
    kind: Arc<Kind>,
}

impl Cache {
    pub(crate) fn new(kind: Arc<Kind>) -> Self {
        Self {
            contents: RwLock::default(),
            handlers: Mutex::new(Vec::new()),
            progress: watch::Sender::new(Progress::default()),
            kind,
        }
    }

    fn contents(&self) -> RwLockReadGuard<'_, Contents> {
        self.contents.read()
    }

    fn indexed_contents(&self, index: IndexKind) -> RwLockReadGuard<'_, Contents> {
        if !self.contents().has_index(index) {
            self.contents.write().build_index(index);
        }
        self.contents()
    }

    pub(crate) fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    pub(crate) fn current(&self) -> Progress {
        *self.progress.borrow()
    }

    pub(crate) fn get(&self, key: &ObjectKey) -> Option<Arc<Entry>> {
        self.contents().get(key).cloned()
    }

    pub(crate) fn count(&self) -> usize {
        self.contents().count()
    }

    pub(crate) fn mark(&self) -> u64 {
        self.contents().mark()
    }

    pub(crate) fn has_changed(&self, key: &ObjectKey, mark: u64) -> bool {
        self.contents().has_changed(key, mark)
    }

    pub(crate) fn entries(&self, namespace: Option<&str>) -> Vec<Arc<Entry>> {
        match namespace {
            Some(namespace) => self.named(namespace, ""),
            None => self
                .contents()
                .iter_from(&ObjectKey::default())
                .cloned()
                .collect(),
        }
    }

    pub(crate) fn deleting(&self, namespace: Option<&str>) -> Vec<Arc<Entry>> {
        let mut entries = self.entries(namespace);
        entries.retain(|entry| entry.meta.deleting);
        entries
    }

    /// The entries of a namespace whose names start with `prefix`.
    pub(crate) fn named(&self, namespace: &str, prefix: &str) -> Vec<Arc<Entry>> {
        let has_prefix =
            |key: &ObjectKey| key.namespace == namespace && key.name.starts_with(prefix);
        self.contents()
            .iter_from(&ObjectKey::new(namespace, prefix))
            .take_while(|entry| has_prefix(&entry.meta.key))
            .cloned()
            .collect()
    }

    /// The entries with this owner, and the others without a controller, from one consistent view.
    pub(crate) fn owned_and_free(
        &self,
        uid: &str,
        namespace: Option<&str>,
    ) -> [Vec<Arc<Entry>>; 2] {
        let contents = self.indexed_contents(IndexKind::Owners);
        let mut free = contents.under(&[Term::NoController], namespace);
        free.retain(|entry| entry.meta.owners.iter().all(|owner| owner != uid));
        [contents.under(&[Term::Owner { uid }], None), free]
    }

    pub(crate) fn by_owner(&self, uid: &str) -> Vec<Arc<Entry>> {
        self.indexed_contents(IndexKind::Owners)
            .under(&[Term::Owner { uid }], None)
    }

    /// The entries of a namespace that have all of these labels; none if no label is given.
    pub(crate) fn labelled(&self, namespace: &str, labels: &[(&str, &str)]) -> Vec<Arc<Entry>> {
        let terms = labels.iter().map(|(key, value)| Term::Label {
            namespace,
            key,
            value,
        });
        self.indexed_contents(IndexKind::Labels)
            .under(&Vec::from_iter(terms), Some(namespace))
    }

    pub(crate) fn on_node(&self, name: &str) -> Vec<Arc<Entry>> {
        let name = name.as_bytes();
        self.indexed_contents(IndexKind::Nodes)
            .under(&[Term::Node { name }], None)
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

    fn put(&self, entry: Arc<Entry>, handlers: &[Handler]) {
        let meta = &entry.meta;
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
        self.contents.write().put(Arc::clone(&entry));
        if handlers.is_empty() {
            return;
        }
        if let Some(new) = entry.decode() {
            let old = old.and_then(|old| old.decode());
            notify(handlers, &ObjectChange::Applied { old, new });
        }
    }

    fn remove(&self, key: &ObjectKey, last: Option<&Entry>, handlers: &[Handler]) {
        let removed = self.contents.write().remove(key);
        let Some(entry) = removed else { return };
        if handlers.is_empty() {
            return;
        }
        if let Some(object) = last.and_then(Entry::decode).or_else(|| entry.decode()) {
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
        match self.kind.entry(object) {
            Ok(entry) => {
                let revision = parse_revision(&entry.meta.resource_version);
                self.put(entry, &self.handlers());
                self.advance(revision, None);
            }
            Err(error) => {
                tracing::error!(kind = self.kind.name, %error, "cannot read a watched object")
            }
        }
    }

    fn delete(&self, object: Bytes) {
        match self.kind.entry(object) {
            Ok(last) => {
                let revision = parse_revision(&last.meta.resource_version);
                self.remove(&last.meta.key, Some(&last), &self.handlers());
                self.advance(revision, None);
            }
            Err(error) => {
                tracing::error!(kind = self.kind.name, %error, "cannot read a deleted object")
            }
        }
    }

    fn bookmark(&self, resource_version: &str) {
        self.advance(parse_revision(resource_version), None);
    }

    /// Replaces the contents with a list; handlers receive only the differences.
    fn replace(&self, items: Vec<Bytes>, resource_version: &str) {
        let handlers = self.handlers();
        let known = self.entries(None).into_iter();
        let mut gone: BTreeSet<ObjectKey> = known.map(|entry| entry.meta.key.clone()).collect();
        for object in items {
            match self.kind.entry(object) {
                Ok(entry) => {
                    gone.remove(&entry.meta.key);
                    self.put(entry, &handlers);
                }
                Err(error) => {
                    tracing::error!(kind = self.kind.name, %error, "cannot read a listed object");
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
