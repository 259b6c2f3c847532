//! The PVCs of a StatefulSet: they are created before their pod, and the retention policy determines their owner.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use sampan_client::runtime::{Action, EventNote, Plan, Step, WriteMode};
use sampan_client::{ObjectKey, Resource, json};
use serde_json::json;

use super::{StatefulSetSync, identity};
use crate::owner;

/// Whether claims are deleted on scale-down, and when the set is deleted.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Policy {
    scaled: bool,
    deleted: bool,
}

impl Policy {
    fn of(scene: &StatefulSetSync<'_>) -> Self {
        let policy = scene.spec.persistent_volume_claim_retention_policy.as_ref();
        let deletes = |when: Option<&String>| when.is_some_and(|when| when == "Delete");
        Self {
            scaled: deletes(policy.and_then(|policy| policy.when_scaled.as_ref())),
            deleted: deletes(policy.and_then(|policy| policy.when_deleted.as_ref())),
        }
    }
}

/// The possible owners of an ordinal's claims.
struct Owners<'a> {
    set: &'a StatefulSet,
    pod_name: String,
    pod: Option<&'a Pod>,
}

fn names<K: Resource>(reference: &OwnerReference, name: &str) -> bool {
    reference.api_version == K::API_VERSION && reference.kind == K::KIND && reference.name == name
}

impl<'a> Owners<'a> {
    fn new(scene: &StatefulSetSync<'a>, ordinal: i32, pod: Option<&'a Pod>) -> Self {
        Self {
            set: scene.set,
            pod_name: identity::pod_name(scene.set, ordinal),
            pod,
        }
    }

    /// The uid that a reference to the set or the pod has to have; `None` for one to anything else.
    fn uid_behind(&self, reference: &OwnerReference) -> Option<&str> {
        if names::<StatefulSet>(reference, owner::name(&self.set.metadata)) {
            Some(owner::uid(&self.set.metadata))
        } else if names::<Pod>(reference, &self.pod_name) {
            Some(self.pod.map_or("", |pod| owner::uid(&pod.metadata)))
        } else {
            None
        }
    }

    /// Whether the claim belongs to an earlier set or pod of the same name; the garbage collector handles it.
    fn is_stale(&self, claim: &PersistentVolumeClaim) -> bool {
        let mut references = claim.metadata.owner_references.iter().flatten();
        references.any(|one| self.uid_behind(one).is_some_and(|uid| uid != one.uid))
    }

    fn has_other_controller(&self, claim: &PersistentVolumeClaim) -> bool {
        let mut references = claim.metadata.owner_references.iter().flatten();
        references.any(|one| one.controller == Some(true) && self.uid_behind(one).is_none())
    }

    /// The corrected owner references, if the claim's differ.
    fn correct(
        &self,
        claim: &PersistentVolumeClaim,
        wanted: Option<OwnerReference>,
    ) -> Option<Vec<OwnerReference>> {
        if self.is_stale(claim) {
            return None;
        }
        let present = claim.metadata.owner_references.iter().flatten().cloned();
        let (own, mut others): (Vec<_>, Vec<_>) =
            present.partition(|one| self.uid_behind(one).is_some());
        let wanted = wanted.filter(|_| !self.has_other_controller(claim));
        let is_right = |one: &OwnerReference| {
            let wanted = wanted.as_ref();
            one.controller == Some(true) && wanted.is_some_and(|wanted| wanted.uid == one.uid)
        };
        if own.len() == usize::from(wanted.is_some()) && own.iter().all(is_right) {
            return None;
        }
        others.extend(wanted);
        Some(others)
    }
}

/// The owner of an ordinal's claims under the policy: the pod being scaled down, the set, or none.
fn wanted_owner(
    scene: &StatefulSetSync<'_>,
    ordinal: i32,
    pod: Option<&Pod>,
) -> Option<OwnerReference> {
    let policy = Policy::of(scene);
    if policy.scaled && !scene.wants(ordinal) {
        return pod.map(owner::controller_reference);
    }
    let set = policy.deleted.then_some(scene.set);
    set.map(owner::controller_reference)
}

fn present<'a>(
    scene: &'a StatefulSetSync<'_>,
    claim: &PersistentVolumeClaim,
) -> Option<&'a Arc<PersistentVolumeClaim>> {
    scene.observed.claims.get(owner::name(&claim.metadata))
}

/// Creates a new pod's missing claims; returns whether the pod can be created too.
pub(super) fn provide(scene: &StatefulSetSync<'_>, ordinal: i32, plan: &mut Plan) -> bool {
    let claims = identity::claims_for(scene, ordinal);
    let owners = Owners::new(scene, ordinal, None);
    let there = || claims.iter().filter_map(|claim| present(scene, claim));
    // The claims of the previous pod with this name must be deleted, not reused.
    if Policy::of(scene).scaled && there().any(|claim| owners.is_stale(claim)) {
        return false;
    }
    create_missing(scene, ordinal, plan);
    settle(scene, ordinal, None, plan);
    let Some(leaving) = there().find(|claim| owner::is_deleting(&claim.metadata)) else {
        return true;
    };
    let claim = owner::name(&leaving.metadata);
    let error = format!("pvc {claim} is being deleted");
    let mut note = super::steps::creation_failed(scene.set, &owners.pod_name);
    note.message = note.message.replacen("{}", &error, 1);
    plan.events.push(note);
    false
}

/// Keeps those of a claim template's owners that also own the set, as an operator's custom resource does. Any other may
/// be gone, since a template keeps its UIDs through a restore, and the new claim would be collected with its data.
fn drop_unshared_owners(set: &StatefulSet, claim: &mut PersistentVolumeClaim, plan: &mut Plan) {
    let Some(references) = &mut claim.metadata.owner_references else {
        return;
    };
    let of_set = set.metadata.owner_references.as_deref().unwrap_or_default();
    let is_unshared =
        |reference: &mut OwnerReference| of_set.iter().all(|owner| owner.uid != reference.uid);
    for OwnerReference { kind, name, .. } in references.extract_if(.., is_unshared) {
        let claim = claim.metadata.name.as_deref().unwrap_or_default();
        let message = format!(
            "PersistentVolumeClaim {claim} does not get its template's owner {kind} {name}, whose UID is not among the \
             StatefulSet's owners"
        );
        plan.events
            .push(EventNote::warning(set, "ClaimOwnerIgnored", message));
    }
}

pub(super) fn create_missing(scene: &StatefulSetSync<'_>, ordinal: i32, plan: &mut Plan) {
    let set = scene.set;
    let name = owner::name(&set.metadata);
    let pod = identity::pod_name(set, ordinal);
    for mut claim in identity::claims_for(scene, ordinal) {
        if present(scene, &claim).is_some() {
            continue;
        }
        drop_unshared_owners(set, &mut claim, plan);
        let wanted = wanted_owner(scene, ordinal, None);
        if let Some(references) = Owners::new(scene, ordinal, None).correct(&claim, wanted) {
            claim.metadata.owner_references = Some(references);
        }
        let claim_name = owner::name(&claim.metadata);
        let done = format!("Create Claim {claim_name} Pod {pod} in StatefulSet {name} success");
        let failed = format!(
            "Create Claim {claim_name} for Pod {pod} in StatefulSet {name} failed error: {{}}"
        );
        plan.push(
            Step::from(Action::create(&claim))
                .only_while(set)
                .on_success(EventNote::normal(set, "SuccessfulCreate", done))
                .on_failure(EventNote::warning(set, "FailedCreate", failed)),
        );
    }
}

/// Sets the owner of an ordinal's claims according to the policy.
pub(super) fn settle(
    scene: &StatefulSetSync<'_>,
    ordinal: i32,
    pod: Option<&Pod>,
    plan: &mut Plan,
) {
    let owners = Owners::new(scene, ordinal, pod);
    let policy = Policy::of(scene);
    for claim in identity::claims_for(scene, ordinal) {
        let Some(claim) = present(scene, &claim) else {
            continue;
        };
        let wanted = wanted_owner(scene, ordinal, pod);
        let correct = owners.correct(claim, wanted);
        let is_ignored = (policy.scaled || policy.deleted) && owners.has_other_controller(claim);
        if is_ignored && (pod.is_none() || correct.is_some()) {
            let name = owner::name(&claim.metadata);
            let message = format!(
                "PersistentVolumeClaim {name} has a conflicting OwnerReference that acts as a manging controller, the retention policy is ignored for this claim"
            );
            plan.events.push(EventNote::warning(
                scene.set,
                "ConflictingController",
                message,
            ));
        }
        let Some(references) = correct else { continue };
        let references = match references.is_empty() {
            true => json!(null),
            false => json::to_value(&references),
        };
        let change = json!({"metadata": {"ownerReferences": references}});
        let key = ObjectKey::of(&claim.metadata);
        let write = Action::write::<PersistentVolumeClaim>(&key, WriteMode::Put, change);
        plan.push(write);
    }
}
