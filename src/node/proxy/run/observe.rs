//! The informer caches, and the set of Services changed since the last sync.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use sampan_client::site::LocalNodes;
use sampan_client::{Lister, ObjectKey};
use sampan_util::memory::Shrink as _;
use tokio::sync::Notify;

use crate::model::{self, ServiceName};
use crate::render::Slices;

/// What the next sync has to cover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SyncScope {
    Everything,
    Services(BTreeSet<ServiceName>),
}

/// Collects changes until the loop takes them. Starts with everything to do.
#[derive(Debug, Clone)]
pub(super) struct PendingChanges(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    state: Mutex<(bool, BTreeSet<ServiceName>)>,
    wake: Notify,
}

impl PendingChanges {
    pub(super) fn new() -> Self {
        Self(Arc::new(Inner {
            state: Mutex::new((true, BTreeSet::new())),
            wake: Notify::new(),
        }))
    }

    pub(super) fn add(&self, services: impl IntoIterator<Item = ServiceName>) {
        self.0.state.lock().1.extend(services);
        self.0.wake.notify_one();
    }

    pub(super) fn add_all(&self) {
        self.0.state.lock().0 = true;
        self.0.wake.notify_one();
    }

    pub(super) async fn next(&self) -> SyncScope {
        loop {
            if let Some(work) = self.take() {
                return work;
            }
            self.0.wake.notified().await;
        }
    }

    fn take(&self) -> Option<SyncScope> {
        let mut state = self.0.state.lock();
        let (everything, services) = std::mem::take(&mut *state);
        if everything {
            return Some(SyncScope::Everything);
        }
        (!services.is_empty()).then_some(SyncScope::Services(services))
    }
}

type Index = HashMap<ServiceName, HashSet<ObjectKey>>;

#[derive(Clone)]
pub(super) struct Observed {
    services: Lister<Service>,
    slices: Lister<EndpointSlice>,
    nodes: Lister<Node>,
    local_nodes: LocalNodes,
    /// Which slices belong to a Service: the cache knows them by their own names only.
    index: Arc<Mutex<Index>>,
}

impl Observed {
    pub(super) fn new(
        services: Lister<Service>,
        slices: Lister<EndpointSlice>,
        nodes: Lister<Node>,
        local_nodes: LocalNodes,
    ) -> Self {
        Self {
            services,
            slices,
            nodes,
            local_nodes,
            index: Arc::default(),
        }
    }

    pub(super) async fn synced(&self) {
        self.services.synced().await;
        self.slices.synced().await;
    }

    pub(super) fn subscribe(&self) -> PendingChanges {
        let pending = PendingChanges::new();
        let changed = pending.clone();
        self.services.on_change(move |change| {
            changed.add([ServiceName::of(&change.object().metadata)]);
        });
        let changed = pending.clone();
        let index = Arc::clone(&self.index);
        self.slices.on_change(move |change| {
            use sampan_client::Change;
            let (old, new) = match change {
                Change::Applied { old, new } => (old.as_deref(), Some(new.as_ref())),
                Change::Deleted(old) => (Some(old.as_ref()), None),
            };
            let touched = reindex(&mut index.lock(), old, new);
            changed.add(touched);
        });
        let changed = pending.clone();
        self.nodes.on_change(move |change| {
            let mut addresses = change.states().map(|node| model::node_addresses(node));
            let one = addresses.next();
            // Node status updates are frequent and rarely change the addresses.
            if addresses.next() != one {
                changed.add([ServiceName::reserved()]);
            }
        });
        pending
    }

    pub(super) fn service(&self, name: &ServiceName) -> Option<Arc<Service>> {
        self.services.get(Some(&name.namespace), &name.name)
    }

    pub(super) fn slices_of(&self, name: &ServiceName) -> Vec<Arc<EndpointSlice>> {
        let keys: Vec<_> = self
            .index
            .lock()
            .get(name)
            .into_iter()
            .flatten()
            .cloned()
            .collect();
        keys.iter()
            .filter_map(|key| self.slices.get_key(key))
            .map(|slice| self.local_nodes.restore(slice))
            .collect()
    }

    pub(super) fn node_addresses(&self) -> Vec<IpAddr> {
        let nodes = self.nodes.list(None);
        nodes
            .iter()
            .flat_map(|n| model::node_addresses(n))
            .collect()
    }

    /// All Services and their slices.
    pub(super) fn all(&self) -> (Vec<Arc<Service>>, Slices) {
        let mut slices: Slices = BTreeMap::new();
        for slice in self.slices.list(None) {
            if let Some(name) = ServiceName::of_slice(&slice) {
                let slice = self.local_nodes.restore(slice);
                slices.entry(name).or_default().push(slice);
            }
        }
        (self.services.list(None), slices)
    }
}

/// Updates the index for a changed slice; returns the Services it belongs or belonged to.
fn reindex(
    index: &mut Index,
    old: Option<&EndpointSlice>,
    new: Option<&EndpointSlice>,
) -> Vec<ServiceName> {
    let mut touched = Vec::new();
    if let Some(old) = old
        && let Some(name) = ServiceName::of_slice(old)
    {
        if let Some(keys) = index.get_mut(&name) {
            keys.remove(&ObjectKey::of(&old.metadata));
            if keys.is_empty() {
                index.remove(&name);
                index.shrink_if_sparse();
            }
        }
        touched.push(name);
    }
    if let Some(new) = new
        && let Some(name) = ServiceName::of_slice(new)
    {
        let keys = index.entry(name.clone()).or_default();
        keys.insert(ObjectKey::of(&new.metadata));
        touched.push(name);
    }
    touched
}
