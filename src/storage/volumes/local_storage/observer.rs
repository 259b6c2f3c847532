//! What the provisioner and its controller know of claims and volumes. A reconcile reads only those that have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use parking_lot::Mutex;
use sampan_client::nodes::annotation;
use sampan_client::{Change, Lister, ObjectKey, Reconciler, Resource};
use sampan_types::keys;

use super::{
    CLASS, K3S_PROVISIONER, UnprovisionedClaim, is_ours, is_to_be_deleted, is_waiting, volume_name,
};

/// A lister, and which of its objects have changed since they were last taken.
struct Changes<K> {
    lister: Lister<K>,
    keys: Arc<Mutex<BTreeSet<ObjectKey>>>,
}

impl<K: Resource> Changes<K> {
    /// Notes a change, and reconciles again, if `matters` holds before or after it. At first every object counts as changed.
    async fn follow(api: &Reconciler, matters: fn(&K) -> bool) -> Self {
        let lister = api.follow::<K>(|_| false).await;
        let keys = Arc::<Mutex<BTreeSet<ObjectKey>>>::default();
        let (changed, wake) = (Arc::clone(&keys), api.waker());
        lister.on_change(move |change| {
            // A deletion may report a state that was never seen.
            let is_gone = matches!(change, Change::Deleted(_));
            if is_gone || change.states().any(|state| matters(state)) {
                let key = ObjectKey::of(change.object().metadata());
                changed.lock().insert(key);
                wake();
            }
        });
        Self { lister, keys }
    }

    /// Each with its present state, or `None` if it is gone.
    fn take(&self) -> Vec<(ObjectKey, Option<Arc<K>>)> {
        let keys = std::mem::take(&mut *self.keys.lock());
        let with_state = |key| {
            let object = self.lister.get_key(&key);
            (key, object)
        };
        keys.into_iter().map(with_state).collect()
    }
}

pub(super) struct Observer {
    claims: Changes<PersistentVolumeClaim>,
    volumes: Changes<PersistentVolume>,
    /// The claims that wait for a volume from us.
    waiting: BTreeMap<ObjectKey, Arc<PersistentVolumeClaim>>,
    /// The names of our volumes, by node.
    pub(super) by_node: BTreeMap<String, BTreeSet<String>>,
    /// The names of our volumes that are to be deleted.
    reclaimed: BTreeSet<String>,
}

impl Observer {
    /// Changes of claims for which `matters` does not hold cause no reconcile.
    pub(super) async fn new(api: &Reconciler, matters: fn(&PersistentVolumeClaim) -> bool) -> Self {
        Self {
            claims: Changes::follow(api, matters).await,
            volumes: Changes::follow(api, is_ours).await,
            waiting: BTreeMap::new(),
            by_node: BTreeMap::new(),
            reclaimed: BTreeSet::new(),
        }
    }

    pub(super) fn claims(&self) -> &Lister<PersistentVolumeClaim> {
        &self.claims.lister
    }

    /// All volumes, also those of other provisioners.
    pub(super) fn volumes(&self) -> &Lister<PersistentVolume> {
        &self.volumes.lister
    }

    /// Takes in what has changed. Returns the names of the volumes that have, or whose claims have.
    pub(super) async fn update(&mut self, api: &Reconciler) -> BTreeSet<String> {
        // Returns once the listers show our own writes.
        api.follow::<PersistentVolume>(|_| false).await;
        let mut changed = BTreeSet::new();

        for (key, claim) in self.claims.take() {
            let spec = claim.as_ref().and_then(|claim| claim.spec.as_ref());
            changed.extend(spec.and_then(|spec| spec.volume_name.clone()));
            match claim.filter(|claim| is_waiting(claim)) {
                Some(claim) => self.waiting.insert(key, claim),
                None => self.waiting.remove(&key),
            };
        }

        for (ObjectKey { name, .. }, volume) in self.volumes.take() {
            self.reclaimed.remove(&name);
            self.by_node.retain(|_, names| {
                names.remove(&name);
                !names.is_empty()
            });
            if let Some(volume) = volume.filter(|volume| is_ours(volume)) {
                let names = self.by_node.entry(node_of(&volume).to_owned());
                names.or_default().insert(name.clone());
                if is_to_be_deleted(&volume) {
                    self.reclaimed.insert(name.clone());
                }
            }
            changed.insert(name);
        }
        changed
    }

    /// One of our volumes, as it is now.
    pub(super) fn volume(&self, name: &str) -> Option<Arc<PersistentVolume>> {
        let volume = self.volumes().get(None, name);
        volume.filter(|volume| is_ours(volume))
    }

    /// Our volumes that are to be deleted.
    pub(super) fn reclaimed(&self) -> Vec<Arc<PersistentVolume>> {
        let volumes = self.reclaimed.iter().filter_map(|name| self.volume(name));
        volumes.filter(|volume| is_to_be_deleted(volume)).collect()
    }

    /// The claims without a volume that we serve.
    pub(super) async fn pending(&self, api: &Reconciler) -> Vec<UnprovisionedClaim> {
        let has_volume = |claim: &PersistentVolumeClaim| {
            let key = ObjectKey::cluster(volume_name(claim));
            self.volumes().get_bytes(&key).is_some()
        };
        let mut claims = Vec::from_iter(self.waiting.values().cloned());
        claims.retain(|claim| !has_volume(claim));
        if claims.is_empty() {
            return Vec::new();
        }

        let classes = api.follow::<StorageClass>(|_| true).await;
        // A `local-path` class of the user's own means that the real provisioner is installed.
        let stands_in = classes
            .get(None, CLASS)
            .is_some_and(|class| class.provisioner == keys::LOCAL_PATH_PROVISIONER);
        let pending = claims.into_iter().filter_map(|claim| {
            let name = annotation(&claim.metadata, "volume.beta.kubernetes.io/storage-class");
            let class = classes.get(
                None,
                name.or(claim.spec.as_ref()?.storage_class_name.as_deref())?,
            )?;
            let is_served = class.provisioner == keys::LOCAL_PATH_PROVISIONER
                || (stands_in && class.provisioner == K3S_PROVISIONER);
            is_served.then_some(UnprovisionedClaim { claim, class })
        });
        pending.collect()
    }
}

/// The node that has the directory of one of our volumes.
pub(super) fn node_of(volume: &PersistentVolume) -> &str {
    annotation(&volume.metadata, keys::VOLUME_NODE).unwrap_or_default()
}
