//! Owner references: who controls an object, adoption and release.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use sampan_api::Selector;
pub use sampan_client::objects::{controller_of, refers_to};
pub use sampan_client::runtime::watches::controllers_of;
use sampan_client::runtime::{Action, Step, WriteMode};
use sampan_client::{Change, Lister, ObjectKey, Resource};
use serde_json::json;

/// The reference that an object controlled by `owner` carries.
pub fn controller_reference<O: Resource>(owner: &O) -> OwnerReference {
    let metadata = owner.metadata();
    OwnerReference {
        api_version: O::API_VERSION.to_owned(),
        kind: O::KIND.to_owned(),
        name: metadata.name.clone().unwrap_or_default(),
        uid: metadata.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

pub fn is_controlled_by(metadata: &ObjectMeta, uid: &str) -> bool {
    controller_of(metadata).is_some_and(|owner| owner.uid == uid)
}

pub fn uid(metadata: &ObjectMeta) -> &str {
    metadata.uid.as_deref().unwrap_or_default()
}

pub fn name(metadata: &ObjectMeta) -> &str {
    metadata.name.as_deref().unwrap_or_default()
}

pub fn is_deleting(metadata: &ObjectMeta) -> bool {
    metadata.deletion_timestamp.is_some()
}

/// The owners that control or controlled the object and, if it is an orphan now, all that would adopt it.
pub(crate) fn claimants_of<K: Resource, O: Resource>(
    change: &Change<K>,
    owners: &Lister<O>,
    selector: impl Fn(&O) -> Selector,
) -> Vec<ObjectKey> {
    let mut keys = controllers_of::<K, O>(change);
    let metadata = change.object().metadata();
    let is_orphan = matches!(change, Change::Applied { .. })
        && controller_of(metadata).is_none()
        && !is_deleting(metadata);
    if is_orphan {
        for owner in owners.list(metadata.namespace.as_deref()) {
            if selector(&owner).matches(&metadata.labels) {
                keys.push(ObjectKey::of(owner.metadata()));
            }
        }
    }
    keys
}

/// The result of claiming: the owned objects, and the ownership changes to write.
pub struct Claims<T> {
    /// Controlled and selected objects, including those being adopted.
    pub owned: Vec<T>,
    /// Adoptions and releases to be written.
    pub steps: Vec<Step>,
}

/// Sorts candidates into what `owner` controls. Objects with the owner's reference that are no
/// longer selected are released; unowned selected ones are adopted unless the owner is deleting.
pub fn claim<O: Resource, K: Resource, T: AsRef<K>>(
    owner: &O,
    selector: &Selector,
    candidates: Vec<T>,
) -> Claims<T> {
    claim_with(owner, selector, candidates, None)
}

/// Like [`claim`], but adds and removes a finalizer together with the owner reference.
pub fn claim_with<O: Resource, K: Resource, T: AsRef<K>>(
    owner: &O,
    selector: &Selector,
    candidates: Vec<T>,
    finalizer: Option<&str>,
) -> Claims<T> {
    let owner_metadata = owner.metadata();
    let owner_uid = uid(owner_metadata);
    let deleting = is_deleting(owner_metadata);
    let mut claims = Claims {
        owned: Vec::new(),
        steps: Vec::new(),
    };
    for candidate in candidates {
        let metadata = candidate.as_ref().metadata();
        let selected = selector.matches(&metadata.labels);
        match controller_of(metadata) {
            Some(reference) if reference.uid != owner_uid => {}
            Some(_) if selected => claims.owned.push(candidate),
            Some(_) if deleting => {}
            Some(_) => {
                let release = release::<K>(metadata, owner_uid, finalizer);
                claims.steps.push(release.into());
            }
            None if deleting || !selected || is_deleting(metadata) => {}
            None => {
                let adopt = adopt::<O, K>(owner, metadata, finalizer);
                let step = Step::from(adopt).only_while(owner);
                claims.steps.push(step);
                claims.owned.push(candidate);
            }
        }
    }
    claims
}

fn adopt<O: Resource, K: Resource>(
    owner: &O,
    metadata: &ObjectMeta,
    finalizer: Option<&str>,
) -> Action {
    let mut change = json!({"metadata": {
        "ownerReferences": [controller_reference(owner)],
        "uid": uid(metadata),
    }});
    if let Some(finalizer) = finalizer {
        change["metadata"]["finalizers"] = json!([finalizer]);
    }
    Action::write::<K>(&ObjectKey::of(metadata), WriteMode::Strategic, change)
}

fn release<K: Resource>(metadata: &ObjectMeta, owner_uid: &str, finalizer: Option<&str>) -> Action {
    let mut change = json!({"metadata": {
        "ownerReferences": [{"$patch": "delete", "uid": owner_uid}],
        "uid": uid(metadata),
    }});
    if let Some(finalizer) = finalizer {
        change["metadata"]["$deleteFromPrimitiveList/finalizers"] = json!([finalizer]);
    }
    Action::write::<K>(&ObjectKey::of(metadata), WriteMode::Strategic, change)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use k8s_openapi::api::apps::v1::ReplicaSet;
    use sampan_client::testing::FakeServer;

    use super::*;
    use crate::fixtures::{context, object, pod};
    use crate::labels::selector_of;

    #[tokio::test]
    async fn a_released_pod_is_offered_to_the_sets_that_select_it() {
        let server = FakeServer::new();
        let mut sets = Vec::new();
        for name in ["former", "next", "unrelated"] {
            let set: ReplicaSet = object(json!({
                "metadata": {"namespace": "ns", "name": name},
                "spec": {"selector": {"matchLabels": {"app": name}}},
            }));
            sets.push(server.client().create(&set).await.unwrap());
        }
        let context = context(&server);
        let lister = context.informers.lister::<ReplicaSet>();
        lister.synced().await;

        let mut released = pod("ns", "web");
        released.metadata.labels = object(json!({"app": "next"}));
        let mut owned = released.clone();
        owned.metadata.owner_references = Some(vec![controller_reference(&sets[0])]);
        let change = Change::Applied {
            old: Some(Arc::new(owned)),
            new: Arc::new(released),
        };
        let keys = claimants_of(&change, &lister, |set| selector_of(&set.spec.selector));
        let names: Vec<String> = keys.into_iter().map(|key| key.name).collect();
        assert_eq!(names, ["former", "next"]);
    }
}
