//! Shared informers, which cache watched collections, and their listers.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use sampan_api::selector::LabelSet;
use sampan_util::{Shutdown, task};

use crate::cache::{Cache, Entry, Progress};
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

type Synced = Box<dyn Fn() -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

struct Registered {
    cache: Arc<dyn Any + Send + Sync>,
    synced: Synced,
}

/// One informer per kind, namespace and selector, started on first use and stopped at shutdown. Must be used within a
/// tokio runtime.
#[derive(Clone)]
pub struct Informers {
    client: Client,
    shutdown: Shutdown,
    /// Ends the handlers and waits created through this handle.
    scope: Shutdown,
    registered: Arc<Mutex<HashMap<InformerKey, Registered>>>,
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
            params: params.clone(),
        };
        let mut registered = self.registered();
        let known = registered
            .get(&key)
            .and_then(|known| Arc::clone(&known.cache).downcast::<Cache<K>>().ok());
        if let Some(cache) = known {
            return self.view(cache);
        }
        let cache = Arc::new(Cache::<K>::new());
        let lister = self.view(Arc::clone(&cache));
        let waiting = Lister {
            cache: Arc::clone(&cache),
            scope: self.shutdown.clone(),
        };
        registered.insert(
            key,
            Registered {
                cache: Arc::clone(&cache) as Arc<dyn Any + Send + Sync>,
                synced: Box::new(move || {
                    let lister = waiting.clone();
                    Box::pin(async move { lister.synced().await })
                }),
            },
        );
        drop(registered);
        self.start(namespace, params, cache);
        lister
    }

    fn view<K>(&self, cache: Arc<Cache<K>>) -> Lister<K> {
        Lister {
            cache,
            scope: self.scope.clone(),
        }
    }

    fn start<K: Resource>(
        &self,
        namespace: Option<&str>,
        params: ListParams,
        cache: Arc<Cache<K>>,
    ) {
        let client = self.client.clone();
        let target = target_of::<K>(namespace, None);
        let shutdown = self.shutdown.clone();
        let supervised = task::supervise(K::URL_PATH_SEGMENT, shutdown.clone(), move || {
            let reflector = Reflector {
                client: client.clone(),
                target: target.clone(),
                params: params.clone(),
                sink: Arc::clone(&cache),
            };
            reflector.run(shutdown.clone())
        });
        task::spawn("reflector", supervised);
    }

    fn registered(&self) -> MutexGuard<'_, HashMap<InformerKey, Registered>> {
        self.registered.lock()
    }

    /// Returns once every informer requested so far has synced, or at shutdown.
    pub async fn synced(&self) {
        let waits: Vec<_> = self
            .registered()
            .values()
            .map(|known| (known.synced)())
            .collect();
        for wait in waits {
            tokio::select! {
                () = wait => {}
                () = self.scope.wait() => return,
            }
        }
    }
}

/// A view on an informer's cache. Objects are shared: never expect to change one. They have no `managedFields`.
pub struct Lister<K> {
    cache: Arc<Cache<K>>,
    scope: Shutdown,
}

impl<K> Clone for Lister<K> {
    fn clone(&self) -> Self {
        Self {
            cache: Arc::clone(&self.cache),
            scope: self.scope.clone(),
        }
    }
}

impl<K: Resource> Lister<K> {
    pub fn get(&self, namespace: Option<&str>, name: &str) -> Option<Arc<K>> {
        self.get_key(&ObjectKey::new(namespace.unwrap_or_default(), name))
    }

    pub fn get_key(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.cache.get(key)?.decode()
    }

    /// The object's bytes as the server sent them.
    pub fn get_bytes(&self, key: &ObjectKey) -> Option<Bytes> {
        Some(self.cache.get(key)?.object().clone())
    }

    /// A marker for the cache's current state.
    pub fn mark(&self) -> u64 {
        self.cache.mark()
    }

    /// Whether the object was added or changed since [`Lister::mark`] returned `mark`.
    pub fn has_changed(&self, key: &ObjectKey, mark: u64) -> bool {
        self.cache.has_changed(key, mark)
    }

    /// In order of namespace and name.
    pub fn list(&self, namespace: Option<&str>) -> Vec<Arc<K>> {
        let entries = self.cache.entries(namespace);
        entries.iter().filter_map(|entry| entry.decode()).collect()
    }

    /// Like [`Lister::list`], but only those whose labels match are decoded.
    pub fn select(
        &self,
        namespace: Option<&str>,
        matches: impl Fn(&LabelSet) -> bool,
    ) -> Vec<Arc<K>> {
        decode_matching(&self.cache.entries(namespace), matches)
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
        let [owned, free] = self.cache.owned_and_free(uid, namespace);
        let mut all = decode_matching(&owned, |_| true);
        all.extend(decode_matching(&free, matches));
        all
    }

    /// Like [`Lister::select`], but uses an index to visit only the objects whose label has this value.
    pub fn labelled(
        &self,
        namespace: &str,
        (label, value): (&'static str, &str),
        matches: impl Fn(&LabelSet) -> bool,
    ) -> Vec<Arc<K>> {
        decode_matching(&self.cache.labelled(namespace, label, value), matches)
    }

    /// The objects that are being deleted; the others are not decoded.
    pub fn deleting(&self, namespace: Option<&str>) -> Vec<Arc<K>> {
        let entries = self.cache.entries(namespace);
        let deleting = entries.iter().filter(|entry| entry.is_deleting());
        deleting.filter_map(|entry| entry.decode()).collect()
    }

    /// The objects of a namespace whose names start with `prefix`, in order, by range lookup.
    pub fn named(&self, namespace: Option<&str>, prefix: &str) -> Vec<Arc<K>> {
        let entries = self.cache.named(namespace.unwrap_or_default(), prefix);
        entries.iter().filter_map(|entry| entry.decode()).collect()
    }

    /// The objects that name this uid among their owners.
    pub fn by_owner(&self, uid: &str) -> Vec<Arc<K>> {
        let entries = self.cache.by_owner(uid);
        entries.iter().filter_map(|entry| entry.decode()).collect()
    }

    pub fn is_synced(&self) -> bool {
        self.cache.progress().borrow().synced
    }

    /// Returns once the first list has arrived, or at shutdown.
    pub async fn synced(&self) {
        self.wait(|progress| progress.synced).await;
    }

    /// Returns once the cache has reached this revision, or at shutdown. A writer waits here before it reads the cache
    /// again. The revision must be that of a write to an object of this cache; any other may be reached only with the
    /// next bookmark.
    pub async fn wait_for(&self, revision: u64) {
        self.wait(|progress| progress.revision >= revision).await;
    }

    /// Returns once the condition holds, checking at each change, or at shutdown.
    pub async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        self.wait(|_| condition(self)).await;
    }

    async fn wait(&self, mut condition: impl FnMut(&Progress) -> bool) {
        let mut progress = self.cache.progress();
        tokio::select! {
            // The sender lives in the cache that `self` holds: this cannot fail.
            _ = progress.wait_for(|progress| condition(progress)) => {}
            () = self.scope.wait() => {}
        }
    }

    /// Calls the handler for every existing object, then for each change. It runs inline with the watch: it may read
    /// listers and enqueue, nothing else.
    pub fn on_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) {
        self.cache
            .add_handler(self.scope.clone(), Box::new(handler));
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

fn decode_matching<K: Resource>(
    entries: &[Arc<Entry<K>>],
    matches: impl Fn(&LabelSet) -> bool,
) -> Vec<Arc<K>> {
    let matching = entries.iter().filter(|entry| matches(entry.labels()));
    matching.filter_map(|entry| entry.decode()).collect()
}

#[cfg(test)]
mod tests;
