//! Which agents may read the credentials of the backup repository, with which they can read and delete every snapshot.
//!
//! The role of their component allows it, and this denies it to each that neither holds a volume nor has been given a task
//! that needs them, as when a volume is about to arrive. Admission keeps a node from giving itself a task.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use parking_lot::RwLock;
use sampan_apiserver::auth::revocation::node_of;
use sampan_apiserver::auth::{ObjectChange, ObjectSource};
use sampan_apiserver::request::{Attributes, Authorizer, Decision};
use sampan_client::Resource as _;
use sampan_types::backup::{NAME, NAMESPACE};
use sampan_volumes_backup_core::Volume;
use sampan_volumes_backup_core::task::{self, Action};

use super::volume_backup::COMPONENT;

pub(crate) struct RepositoryAccess {
    source: Arc<dyn ObjectSource>,
    /// The node of each volume that backups can cover.
    holders: Arc<RwLock<HashMap<String, String>>>,
}

impl RepositoryAccess {
    pub(crate) fn follow(source: Arc<dyn ObjectSource>) -> Arc<Self> {
        let holders = Arc::<RwLock<HashMap<String, String>>>::default();
        let followed = Arc::clone(&holders);
        let apply = move |change: &ObjectChange| {
            let object = change
                .new
                .as_ref()
                .and_then(|bytes| PersistentVolume::from_bytes(bytes).ok());
            match object.as_ref().and_then(Volume::of) {
                Some(volume) => followed.write().insert(volume.name, volume.node),
                None => followed.write().remove(&change.name),
            };
        };
        source.subscribe("", "persistentvolumes", Arc::new(apply));
        Arc::new(Self { source, holders })
    }

    fn is_needed_by(&self, node: &str) -> bool {
        if self.holders.read().values().any(|holder| holder == node) {
            return true;
        }
        let object = self.source.object("", "nodes", "", node);
        let node = object.and_then(|bytes| Node::from_bytes(&bytes).ok());
        let tasks = node.as_ref().map(task::tasks).unwrap_or_default();
        tasks
            .iter()
            .any(|(_, task)| !goes_to_all_nodes(&task.action))
    }
}

/// Whether a node gets this task whether or not it has to do with a volume.
fn goes_to_all_nodes(action: &Action) -> bool {
    matches!(
        action,
        Action::Ping | Action::Probe | Action::ListEnded { .. } | Action::ListTrash { .. }
    )
}

impl Authorizer for RepositoryAccess {
    fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        let is_for_credentials = attributes.resource.is_some_and(|wanted| {
            (wanted.resource, wanted.namespace, wanted.name) == ("secrets", NAMESPACE, NAME)
        });
        if is_for_credentials
            && COMPONENT.user().as_deref() == Some(&*attributes.user.username)
            && let Some(node) = node_of(attributes.user)
            && !self.is_needed_by(node)
        {
            return Decision::Deny(format!("node {node} holds no volume"));
        }
        Decision::NoOpinion(String::new())
    }
}
