//! Shared informers, which cache watched collections, and their listers.

use std::any::TypeId;
use std::collections::{BTreeMap, HashMap};
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use sampan_api::Target;
use sampan_api::selector::LabelSet;
use sampan_util::{Shutdown, task};
use tokio::sync::watch;

use crate::cache::{Cache, Entry, Kind, Object, ObjectChange, Progress};
use crate::client::{Client, ListParams, Resource, target_of};
use crate::key::ObjectKey;
use crate::reflector::Reflector;

/// A change to a cached object. An object that was deleted and recreated under the same name arrives as `Deleted` and
/// then `Applied`.
#[derive(Debug, Clone)]
pub enum Change<K> {
    Applied { old: Option<Arc<K>>, new: Arc<K> },
    Deleted(Arc<K>),
}

impl<K> Change<K> {
    /// The newest known state.
    pub fn object(&self) -> &Arc<K> {
        match self {
            Self::Applied { new, .. } => new,
            Self::Deleted(object) => object,
        }
    }

    /// The new state and, if there was one, the old.
    pub fn states(&self) -> impl Iterator<Item = &Arc<K>> {
        let (first, second) = match self {
            Self::Applied { old, new } => (Some(new), old.as_ref()),
            Self::Deleted(object) => (Some(object), None),
        };
        first.into_iter().chain(second)
    }
}

#[derive(PartialEq, Eq, Hash)]
struct InformerKey {
    kind: TypeId,
    namespace: Option<String>,
    params: ListParams,
}

/// One informer per kind, namespace and selector, started on first use and stopped at shutdown. Must be used within a
/// tokio runtime.
#[derive(Clone)]
pub struct Informers {
    client: Client,
    shutdown: Shutdown,
    /// Ends the handlers and waits created through this handle.
    scope: Shutdown,
    registered: Arc<Mutex<HashMap<InformerKey, Arc<Cache>>>>,
}

impl Informers {
    pub fn new(client: Client, shutdown: Shutdown) -> Self {
        Self {
            client,
            scope: shutdown.clone(),
            shutdown,
            registered: Arc::default(),
        }
    }

    /// The same informers for a shorter-lived user: when `scope` is shut down, the handlers added through this handle
    /// are removed and its waits return.
    pub fn scoped(&self, scope: Shutdown) -> Self {
        Self {
            scope,
            ..self.clone()
        }
    }

    /// All objects of a kind.
    pub fn lister<K: Resource>(&self) -> Lister<K> {
        self.lister_with(None, ListParams::default())
    }

    /// The objects of a kind in one namespace, or those that selectors pick.
    pub fn lister_with<K: Resource>(
        &self,
        namespace: Option<&str>,
        params: ListParams,
    ) -> Lister<K> {
        let key = InformerKey {
            kind: TypeId::of::<K>(),
            namespace: namespace.map(str::to_owned),
            params,
        };
        let cache = self.cache(key, Kind::of::<K>(), target_of::<K>(namespace, None));
        Lister::new(cache, self.scope.clone())
    }

    /// The cache of an informer, which is started if it is new.
    fn cache(&self, key: InformerKey, kind: Arc<Kind>, target: Target) -> Arc<Cache> {
        let mut registered = self.registered.lock();
        if let Some(cache) = registered.get(&key) {
            return Arc::clone(cache);
        }
        let plural = kind.plural;
        let cache = Arc::new(Cache::new(kind));
        let reflector = Reflector {
            client: self.client.clone(),
            target,
            params: key.params.clone(),
            sink: cache.clone(),
        };
        registered.insert(key, Arc::clone(&cache));
        drop(registered);

        let shutdown = self.shutdown.clone();
        let run = move || reflector.clone().run(shutdown.clone());
        task::spawn(
            "reflector",
            task::supervise(plural, self.shutdown.clone(), run),
        );
        cache
    }

    /// Returns once every informer requested so far has synced, or at shutdown.
    pub async fn synced(&self) {
        let caches: Vec<_> = self.registered.lock().values().cloned().collect();
        for cache in caches {
            let mut progress = cache.progress();
            while !cache.current().synced {
                let has_advanced = tokio::select! {
                    has_advanced = advance(&mut progress, &self.scope) => has_advanced,
                    () = self.shutdown.wait() => false,
                };
                if !has_advanced {
                    return;
                }
            }
        }
    }
}

/// Waits for the next change of a cache; `false` at shutdown.
fn advance<'a>(
    progress: &'a mut watch::Receiver<Progress>,
    scope: &'a Shutdown,
) -> BoxFuture<'a, bool> {
    Box::pin(async move {
        tokio::select! {
            biased;
            () = scope.wait() => false,
            changed = progress.changed() => changed.is_ok(),
        }
    })
}

/// A view on an informer's cache. Objects are shared: never expect to change one. They have no `managedFields`.
pub struct Lister<K> {
    pub(crate) cache: Arc<Cache>,
    scope: Shutdown,
    kind: PhantomData<fn() -> K>,
}

impl<K> Lister<K> {
    pub fn is_synced(&self) -> bool {
        self.cache.current().synced
    }

    /// Returns once the condition holds, checking at each change, or at shutdown.
    pub async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        let mut progress = self.cache.progress();
        while !condition(self) && advance(&mut progress, &self.scope).await {}
    }

    /// Returns once the first list has arrived, or at shutdown.
    pub async fn synced(&self) {
        self.wait_until(Self::is_synced).await;
    }

    pub(crate) fn untyped(&self) -> Lister<()> {
        Lister::new(Arc::clone(&self.cache), self.scope.clone())
    }

    fn new(cache: Arc<Cache>, scope: Shutdown) -> Self {
        Self {
            cache,
            scope,
            kind: PhantomData,
        }
    }
}

impl<K> Clone for Lister<K> {
    fn clone(&self) -> Self {
        Self::new(Arc::clone(&self.cache), self.scope.clone())
    }
}

impl<K: Resource> Lister<K> {
    pub fn get(&self, namespace: Option<&str>, name: &str) -> Option<Arc<K>> {
        self.get_key(&ObjectKey::new(namespace.unwrap_or_default(), name))
    }

    pub fn get_key(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.cache.get(key)?.decode().map(typed)
    }

    /// The object's bytes as the server sent them.
    pub fn get_bytes(&self, key: &ObjectKey) -> Option<Bytes> {
        Some(self.cache.get(key)?.object().clone())
    }

    /// In order of namespace and name.
    pub fn list(&self, namespace: Option<&str>) -> Vec<Arc<K>> {
        decode_all(&self.cache.entries(namespace))
    }

    /// Like [`Lister::list`], but decodes one object at a time, so that a large cluster is never decoded at once.
    pub fn iter(&self, namespace: Option<&str>) -> impl Iterator<Item = Arc<K>> + use<K> {
        let entries = self.cache.entries(namespace).into_iter();
        entries.filter_map(|entry| entry.decode().map(typed))
    }

    /// The number of objects; none is decoded.
    pub fn count(&self) -> usize {
        self.cache.count()
    }

    /// Like [`Lister::list`], but only those whose labels match are decoded.
    pub fn select(
        &self,
        namespace: Option<&str>,
        matches: impl Fn(&LabelSet) -> bool,
    ) -> Vec<Arc<K>> {
        decode_all(&matching(self.cache.entries(namespace), &matches))
    }

    /// The objects that an owner may claim: those that reference its UID, then the orphans whose labels match.
    ///
    /// Each appears once, even if it is adopted or released concurrently. A controller that counted one twice would
    /// delete another.
    pub fn claimable(
        &self,
        uid: &str,
        namespace: Option<&str>,
        matches: impl Fn(&LabelSet) -> bool,
    ) -> Vec<Arc<K>> {
        let [mut owned, free] = self.cache.owned_and_free(uid, namespace);
        owned.append(&mut matching(free, &matches));
        decode_all(&owned)
    }

    /// Like [`Lister::select`], but uses an index to visit only the objects whose label has this value.
    pub fn labelled(
        &self,
        namespace: &str,
        (label, value): (&'static str, &str),
        matches: impl Fn(&LabelSet) -> bool,
    ) -> Vec<Arc<K>> {
        let entries = self.cache.labelled(namespace, &[(label, value)]);
        decode_all(&matching(entries, &matches))
    }

    /// The objects of a namespace that have all of these labels, by index. Like a Service's selector, an empty set
    /// selects nothing.
    pub fn with_labels(&self, namespace: &str, labels: &BTreeMap<String, String>) -> Vec<Arc<K>> {
        let pairs = labels
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()));
        decode_all(&self.cache.labelled(namespace, &Vec::from_iter(pairs)))
    }

    /// The objects that are being deleted; the others are not decoded.
    pub fn deleting(&self, namespace: Option<&str>) -> Vec<Arc<K>> {
        decode_all(&self.cache.deleting(namespace))
    }

    /// The objects of a namespace whose names start with `prefix`, in order, by range lookup.
    pub fn named(&self, namespace: Option<&str>, prefix: &str) -> Vec<Arc<K>> {
        decode_all(&self.cache.named(namespace.unwrap_or_default(), prefix))
    }

    /// The objects that name this uid among their owners.
    pub fn by_owner(&self, uid: &str) -> Vec<Arc<K>> {
        decode_all(&self.cache.by_owner(uid))
    }

    /// Returns once the cache has reached this revision, or at shutdown. A writer waits here before it reads the cache
    /// again. The revision must be that of a write to an object of this cache; any other may be reached only with the
    /// next bookmark.
    pub async fn wait_for(&self, revision: u64) {
        self.wait_until(|lister| lister.cache.current().revision >= revision)
            .await;
    }

    /// Calls the handler for every existing object, then for each change. It runs inline with the watch: it may read
    /// listers and enqueue, nothing else.
    pub fn on_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) {
        let call = move |change: &ObjectChange| handler(&typed_change(change));
        self.cache.add_handler(self.scope.clone(), Box::new(call));
    }

    /// Like [`Lister::on_change`], but skips the initial list, which [`Lister::synced`] signals.
    pub fn on_later_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) {
        let progress = self.cache.progress();
        self.on_change(move |change| {
            if progress.borrow().synced {
                handler(change);
            }
        });
    }
}

impl Lister<Pod> {
    /// The Pods that are bound to this node, by index.
    pub fn on_node(&self, name: &str) -> Vec<Arc<Pod>> {
        decode_all(&self.cache.on_node(name))
    }
}

fn matching(mut entries: Vec<Arc<Entry>>, matches: &dyn Fn(&LabelSet) -> bool) -> Vec<Arc<Entry>> {
    entries.retain(|entry| matches(entry.labels()));
    entries
}

/// A plain loop, because a chain of iterators is compiled once for each kind.
fn decode_all<K: Resource>(entries: &[Arc<Entry>]) -> Vec<Arc<K>> {
    let mut objects = Vec::with_capacity(entries.len());
    for entry in entries {
        if let Some(object) = entry.decode() {
            objects.push(typed(object));
        }
    }
    objects
}

fn typed<K: Resource>(object: Object) -> Arc<K> {
    match object.downcast() {
        Ok(object) => object,
        Err(_) => unreachable!("caches are registered by the type that they decode to"),
    }
}

fn typed_change<K: Resource>(change: &ObjectChange) -> Change<K> {
    match change {
        ObjectChange::Applied { old, new } => Change::Applied {
            old: old.clone().map(typed),
            new: typed(Arc::clone(new)),
        },
        ObjectChange::Deleted(object) => Change::Deleted(typed(Arc::clone(object))),
    }
}

#[cfg(test)]
mod tests;
