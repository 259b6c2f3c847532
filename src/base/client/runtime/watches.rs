//! What a controller watches.

use super::views::Views;
use crate::objects::{controller_of, refers_to};
use crate::{Change, Informers, ListParams, Lister, ObjectKey, Queue, Resource};

/// Handed to [`Controller::new`](super::Controller::new).
pub struct Watches<'a> {
    informers: &'a Informers,
    queue: Queue<ObjectKey>,
    views: Views,
}

impl<'a> Watches<'a> {
    pub fn new(informers: &'a Informers, queue: Queue<ObjectKey>) -> Self {
        Self {
            informers,
            queue,
            views: Views::default(),
        }
    }

    pub fn into_views(self) -> Views {
        self.views
    }

    /// For triggers that do not come from the API.
    pub fn queue(&self) -> Queue<ObjectKey> {
        self.queue.clone()
    }

    /// A lister whose changes enqueue nothing.
    pub fn reads<K: Resource>(&mut self) -> Lister<K> {
        self.reads_with(ListParams::default())
    }

    /// Like [`Watches::reads`], with a selector.
    pub fn reads_with<K: Resource>(&mut self, params: ListParams) -> Lister<K> {
        let lister = self.informers.lister_with::<K>(None, params.clone());
        self.views.add(&lister, None, params);
        lister
    }

    /// Each change enqueues the object itself.
    pub fn primary<K: Resource>(&mut self) -> Lister<K> {
        self.mapped(|change: &Change<K>| vec![ObjectKey::of(change.object().metadata())])
    }

    /// Each change enqueues the object's controller of kind `O`.
    pub fn owned<K: Resource, O: Resource>(&mut self) -> Lister<K> {
        self.mapped(controllers_of::<K, O>)
    }

    /// Each change enqueues the keys that `map` returns. `map` runs inline with the watch.
    pub fn mapped<K: Resource>(
        &mut self,
        map: impl Fn(&Change<K>) -> Vec<ObjectKey> + Send + Sync + 'static,
    ) -> Lister<K> {
        self.mapped_with(ListParams::default(), map)
    }

    /// Like [`Watches::mapped`], with a selector.
    pub fn mapped_with<K: Resource>(
        &mut self,
        params: ListParams,
        map: impl Fn(&Change<K>) -> Vec<ObjectKey> + Send + Sync + 'static,
    ) -> Lister<K> {
        let lister = self.reads_with::<K>(params);
        let queue = self.queue.clone();
        lister.on_change(move |change| {
            for key in map(change) {
                queue.add(key);
            }
        });
        lister
    }
}

/// Keys of the objects of kind `O` that control, or controlled, the changed object.
pub fn controllers_of<K: Resource, O: Resource>(change: &Change<K>) -> Vec<ObjectKey> {
    let mut keys = Vec::new();
    for state in change.states() {
        let metadata = state.metadata();
        let owner = controller_of(metadata).filter(|owner| refers_to::<O>(owner));
        if let Some(owner) = owner {
            let namespace = metadata.namespace.clone().unwrap_or_default();
            let key = ObjectKey::new(namespace, owner.name.clone());
            if !keys.contains(&key) {
                keys.push(key);
            }
        }
    }
    keys
}
