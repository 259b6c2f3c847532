//! The Secrets that routes name. A node watches each by name, once the controller has granted it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Secret};
use k8s_openapi::api::rbac::v1::Role;
use sampan_client::{Informers, ListParams, Lister, ObjectKey, Reconciler, Resource, site};
use sampan_util::Shutdown;

use crate::NODE_USER;

/// How long a new table waits for a Secret that is loading, before other routes' changes go ahead without it.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// The Roles or RoleBindings that hold the grants, one in each namespace that needs it.
pub(crate) async fn grants<K: Resource>(api: &Reconciler) -> Lister<K> {
    let ours = ListParams::fields(format!("metadata.name={NODE_USER}"));
    api.follow_with(None, ours, |_| true).await
}

/// The Secrets that the nodes on the LAN may read. Routes may name many more.
fn granted(roles: &[Arc<Role>]) -> BTreeSet<ObjectKey> {
    let mut granted = BTreeSet::new();
    for role in roles {
        let namespace = role.metadata.namespace.as_deref().unwrap_or_default();
        let rules = role.rules.iter().flatten();
        let names = rules.flat_map(|rule| rule.resource_names.iter().flatten());
        granted.extend(names.map(|name| ObjectKey::new(namespace, name)));
    }
    granted
}

/// Those of the Secrets that the API server lets this node read.
pub(crate) async fn allowed_on(
    node: &Node,
    mut secrets: BTreeSet<ObjectKey>,
    api: &Reconciler,
) -> BTreeSet<ObjectKey> {
    if !site::is_remote(node) || secrets.is_empty() {
        return secrets;
    }
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let roles = grants::<Role>(api).await.list(None);
    let granted = granted(&roles);
    secrets.retain(|key| {
        let is_own = |role: &&Arc<Role>| role.metadata.namespace.as_deref() == key.namespace();
        let mut own = roles.iter().filter(is_own);
        granted.contains(key) && own.any(|role| site::secrets::is_granted(role, name, &key.name))
    });
    secrets
}

#[derive(Default, Clone)]
pub(crate) struct Secrets(BTreeMap<ObjectKey, (Lister<Secret>, Shutdown)>);

impl Secrets {
    /// Returns whether it has begun to watch another.
    pub(crate) async fn update(
        &mut self,
        wanted: &BTreeSet<ObjectKey>,
        api: &Reconciler,
        stop: &Shutdown,
    ) -> bool {
        for (_, (_, watching)) in self.0.extract_if(.., |key, _| !wanted.contains(key)) {
            watching.trigger();
        }
        let mut on_lan = BTreeSet::new();
        if wanted.len() > self.0.len() {
            on_lan = granted(&grants::<Role>(api).await.list(None));
        }
        let mut loading = Vec::new();
        for key in wanted {
            if on_lan.contains(key) && !self.0.contains_key(key) {
                let watching = stop.child();
                let by_name = ListParams::fields(format!("metadata.name={}", key.name));
                let informers = Informers::new(api.client.clone(), watching.clone());
                let lister = informers.lister_with::<Secret>(key.namespace(), by_name);
                let wake = api.waker();
                lister.on_change(move |_| wake());
                self.0.insert(key.clone(), (lister, watching));
                loading.push(async move { informers.synced().await });
            }
        }
        let has_begun = !loading.is_empty();
        let loaded = futures_util::future::join_all(loading);
        drop(tokio::time::timeout(LOAD_TIMEOUT, loaded).await);
        if self.0.values().any(|(lister, _)| !lister.is_synced()) {
            // A list that turns out empty calls no handler.
            api.again_after(LOAD_TIMEOUT);
        }
        has_begun
    }

    /// The outer `None` means that the Secret has not been loaded.
    pub(crate) fn get(&self, key: &ObjectKey) -> Option<Option<Arc<Secret>>> {
        let (lister, _) = self.0.get(key)?;
        let found = lister.get_key(key);
        (found.is_some() || lister.is_synced()).then_some(found)
    }
}
