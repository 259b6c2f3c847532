//! Owner references: who controls an object, adoption and release.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use sampan_api::Selector;
pub use sampan_client::objects::{controller_of, refers_to};
pub use sampan_client::runtime::watches::controllers_of;
use sampan_client::runtime::{Action, Step, WriteMode};
use sampan_client::{ObjectKey, Resource};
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
