//! Binds PersistentVolumeClaims to PersistentVolumes and maintains the volumes' phase.
//!
//! Two controllers replace upstream's `persistentvolume-binder-controller`: [`ClaimBinder`] finds a volume for each
//! claim and binds the two, [`VolumeBinder`] maintains the phase of volumes and unbinds those whose claim was bound
//! elsewhere. External provisioners create and delete volumes; a claim that needs one is annotated for its provisioner.

mod choose;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::nodes::annotation;
use sampan_client::runtime::{
    Action, Controller, EventNote, ObjectQuery, Plan, Watches, WriteMode,
};
use sampan_client::{Change, Lister, ObjectKey};
use serde_json::{Value, json};

use crate::index::Index;
use crate::{Settings, owner, pods};

/// The claim and the volume reference each other.
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// The controller set the reference, not a user.
const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// The provisioner that created a volume and will delete it.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The provisioner that should create a volume for a claim.
const PROVISIONER: [&str; 2] = [
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/storage-provisioner",
];
/// Set by the scheduler: the first consumer runs there.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
const BETA_DEFAULT_CLASS: &str = "storageclass.beta.kubernetes.io/is-default-class";
/// Prefix of the in-tree provisioners, none of which exists any more.
const IN_TREE: &str = "kubernetes.io/";
/// Both controllers use the identity and permissions of upstream's single controller.
const IDENTITY: &str = "persistent-volume-binder";
const COMPONENT: &str = "persistentvolume-controller";

fn has(metadata: &ObjectMeta, annotation: &str) -> bool {
    let annotations = metadata.annotations.as_ref();
    annotations.is_some_and(|all| all.contains_key(annotation))
}

/// The volume that a claim names, if it names one.
fn volume_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    let name = claim.spec.as_ref()?.volume_name.as_deref()?;
    (!name.is_empty()).then_some(name)
}

pub(crate) fn claim_of(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

pub(crate) fn key_of(reference: &ObjectReference) -> ObjectKey {
    ObjectKey::new(
        reference.namespace.clone().unwrap_or_default(),
        reference.name.clone().unwrap_or_default(),
    )
}

/// Whether the volume's `claimRef` matches this claim: by name, and by UID if it has one.
fn is_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    claim_of(volume).is_some_and(|reference| {
        let uid = reference.uid.as_deref().filter(|uid| !uid.is_empty());
        key_of(reference) == ObjectKey::of(&claim.metadata)
            && uid.is_none_or(|uid| claim.metadata.uid.as_deref() == Some(uid))
    })
}

/// In an index, the term of volumes that name no claim and of claims that are not bound.
fn unbound() -> ObjectKey {
    ObjectKey::default()
}

/// Volumes by the claim that they name.
fn index_volumes(watches: &mut Watches<'_>) -> Index<PersistentVolume> {
    Index::new(watches.reads::<PersistentVolume>(), |volume| {
        vec![claim_of(volume).map_or_else(unbound, key_of)]
    })
}

/// The claims of a Pod that has no node yet.
fn awaited_claims(pod: &Pod) -> Vec<ObjectKey> {
    if pods::node_name(pod).is_empty() {
        pods::claim_keys(pod)
    } else {
        Vec::new()
    }
}

pub struct ClaimBinder {
    claims: Lister<PersistentVolumeClaim>,
    volumes: Lister<PersistentVolume>,
    volumes_by_claim: Index<PersistentVolume>,
    classes: Lister<StorageClass>,
    /// Unscheduled Pods by their claims.
    consumers: Index<Pod>,
}

pub struct ObservedClaim {
    claim: Arc<PersistentVolumeClaim>,
    /// The volume that the claim names, or else those that name this claim or none.
    volumes: Vec<Arc<PersistentVolume>>,
    classes: Vec<Arc<StorageClass>>,
    /// Names of pods that use the claim and have no node yet.
    consumers: Vec<String>,
}

impl Controller<Settings> for ClaimBinder {
    const NAME: &'static str = "persistentvolume-binder-controller";
    const IDENTITY: &'static str = IDENTITY;
    const COMPONENT: &'static str = COMPONENT;
    /// Concurrent workers could choose the same volume for two claims.
    const WORKERS: usize = 1;

    type Observed = ObservedClaim;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let volumes_by_claim = index_volumes(watches);
        let consumers = Index::new(watches.reads::<Pod>(), awaited_claims);
        watches.mapped::<Pod>(keys_of_pod);

        // A change to a volume or a class may unblock the unbound claims.
        let waiting = Index::new(watches.reads::<PersistentVolumeClaim>(), |claim| {
            Vec::from_iter((!has(&claim.metadata, BIND_COMPLETED)).then(unbound))
        });
        let for_classes = waiting.clone();
        // A lost claim waits for the volume that it names, which may come back without a `claimRef`.
        let by_volume = Index::new(watches.reads::<PersistentVolumeClaim>(), |claim| {
            Vec::from_iter(volume_of(claim).map(ObjectKey::cluster))
        });
        Self {
            claims: watches.primary(),
            volumes: watches.mapped::<PersistentVolume>(move |change| {
                let references = change.states().filter_map(|volume| claim_of(volume));
                let mut keys: Vec<ObjectKey> = references.map(key_of).collect();
                keys.extend(by_volume.keys(&[ObjectKey::of(&change.object().metadata)]));
                if claim_of(change.object()).is_none() {
                    keys.extend(waiting.keys(&[unbound()]));
                }
                keys
            }),
            classes: watches.mapped::<StorageClass>(move |_| for_classes.keys(&[unbound()])),
            volumes_by_claim,
            consumers,
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<ObservedClaim> {
        let claim = self.claims.get_key(key)?;
        let volumes = match volume_of(&claim) {
            Some(name) => self.volumes.get(None, name).into_iter().collect(),
            None => self.volumes_by_claim.objects(&[key.clone(), unbound()]),
        };
        let consumers = self.consumers.keys(std::slice::from_ref(key));
        Some(ObservedClaim {
            claim,
            volumes,
            classes: self.classes.list(None),
            consumers: consumers.into_iter().map(|pod| pod.name).collect(),
        })
    }

    fn reconcile(observed: &ObservedClaim, _: Timestamp) -> Plan {
        let claim = &*observed.claim;
        let mut plan = Plan::default();
        let named = volume_of(claim);
        let volume = named.and_then(|_| observed.volumes.first()).map(|it| &**it);
        match (has(&claim.metadata, BIND_COMPLETED), named, volume) {
            (true, ..) => keep_bound(claim, volume, &mut plan),
            (false, None, _) => find(observed, &mut plan),
            // The user may create the volume later.
            (false, Some(_), None) => pending(claim, &mut plan),
            (false, Some(name), Some(volume)) => take_named(claim, name, volume, &mut plan),
        }
        plan
    }
}

/// The claims of a new, unscheduled pod: they may be waiting for their first consumer.
fn keys_of_pod(change: &Change<Pod>) -> Vec<ObjectKey> {
    match change {
        Change::Applied { old: None, new } => awaited_claims(new),
        _ => Vec::new(),
    }
}

/// The event for a pending `WaitForFirstConsumer` claim.
fn waits_for(claim: &PersistentVolumeClaim, consumers: &[String]) -> EventNote {
    let names = consumers.join(",");
    let (reason, message) = match consumers.len() {
        0 => (
            "WaitForFirstConsumer",
            "waiting for first consumer to be created before binding".to_owned(),
        ),
        1 => (
            "WaitForPodScheduled",
            format!("waiting for pod {names} to be scheduled"),
        ),
        _ => (
            "WaitForPodScheduled",
            format!("waiting for pods {names} to be scheduled"),
        ),
    };
    EventNote::normal(claim, reason, message)
}

/// Reconciles a bound claim, and marks it `Lost` if the binding is broken.
fn keep_bound(claim: &PersistentVolumeClaim, volume: Option<&PersistentVolume>, plan: &mut Plan) {
    let lost = match volume {
        Some(volume) if claim_of(volume).is_none() || is_for(volume, claim) => {
            return bind(claim, volume, plan);
        }
        Some(_) => (
            "ClaimMisbound",
            "Two claims are bound to the same volume, this one is bound incorrectly",
        ),
        None if volume_of(claim).is_none() => (
            "ClaimLost",
            "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
        ),
        None => (
            "ClaimLost",
            "Bound claim has lost its PersistentVolume. Data on the volume is lost!",
        ),
    };
    if phase_of(claim) != Some("Lost") {
        plan.events.push(EventNote::warning(claim, lost.0, lost.1));
        without_volume(claim, "Lost", plan);
        if let (None, Some(name)) = (volume, volume_of(claim)) {
            let volume = ObjectQuery::new::<PersistentVolume>(None, Some(name), |_| true);
            for step in &mut plan.actions {
                step.only_without.push(volume.clone());
            }
        }
    }
}

/// Finds or provisions a volume for a claim that names none.
fn find(observed: &ObservedClaim, plan: &mut Plan) {
    let claim = &*observed.claim;
    let class_name = choose::class_of_claim(claim);
    let named = class_name.unwrap_or_default();
    let of_name = |class: &&Arc<StorageClass>| owner::name(&class.metadata) == named;
    let class = observed.classes.iter().find(of_name).map(|class| &**class);
    let is_late = class
        .is_some_and(|class| class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer"));
    if let Some(volume) = choose::best(claim, &observed.volumes, is_late) {
        return bind(claim, volume, plan);
    }
    if class_name.is_none()
        && let Some(default) = default_class(&observed.classes)
    {
        // The claim was created before there was a default class.
        let change = json!({"spec": {"storageClassName": default}});
        plan.push(Action::write::<PersistentVolumeClaim>(
            &ObjectKey::of(&claim.metadata),
            WriteMode::Put,
            change,
        ));
        return;
    }
    let waits_for_node = is_late && !has(&claim.metadata, SELECTED_NODE);
    let note = match class {
        _ if waits_for_node => waits_for(claim, &observed.consumers),
        _ if named.is_empty() => EventNote::normal(
            claim,
            "FailedBinding",
            "no persistent volumes available for this claim and no storage class is set",
        ),
        None => EventNote::warning(
            claim,
            "ProvisioningFailed",
            format!("storageclass.storage.k8s.io \"{named}\" not found"),
        ),
        Some(class) if class.provisioner.starts_with(IN_TREE) => EventNote::warning(
            claim,
            "ProvisioningFailed",
            format!("no volume plugin matched name: {}", class.provisioner),
        ),
        Some(class) => request_provisioning(claim, &class.provisioner, plan),
    };
    plan.events.push(note);
    pending(claim, plan);
}

/// Annotates the claim for its class's external provisioner, which watches for that annotation.
fn request_provisioning(claim: &PersistentVolumeClaim, name: &str, plan: &mut Plan) -> EventNote {
    let annotations = claim.metadata.annotations.as_ref();
    let says = |key: &&str| {
        annotations
            .and_then(|all| all.get(*key))
            .map(String::as_str)
    };
    if !PROVISIONER.iter().all(|key| says(key) == Some(name)) {
        let marks: Value = PROVISIONER
            .iter()
            .map(|key| ((*key).to_owned(), json!(name)))
            .collect();
        plan.push(Action::write::<PersistentVolumeClaim>(
            &ObjectKey::of(&claim.metadata),
            WriteMode::Put,
            json!({"metadata": {"annotations": marks}}),
        ));
    }
    EventNote::normal(
        claim,
        "ExternalProvisioning",
        format!(
            "Waiting for a volume to be created either by the external provisioner '{name}' or manually by the system \
             administrator. If volume creation is delayed, please verify that the provisioner is running and correctly registered."
        ),
    )
}

/// The newest of the classes that are marked as default.
fn default_class(classes: &[Arc<StorageClass>]) -> Option<&str> {
    let marked = classes.iter().filter(|class| {
        let is_set = |key| annotation(&class.metadata, key) == Some("true");
        is_set(DEFAULT_CLASS) || is_set(BETA_DEFAULT_CLASS)
    });
    let newest = marked.max_by_key(|class| {
        let made = class.metadata.creation_timestamp.as_ref().map(|at| at.0);
        (made, std::cmp::Reverse(owner::name(&class.metadata)))
    });
    newest.map(|class| owner::name(&class.metadata))
}

/// Binds a claim to the volume that it names.
fn take_named(
    claim: &PersistentVolumeClaim,
    name: &str,
    volume: &PersistentVolume,
    plan: &mut Plan,
) {
    let (reason, message) = match claim_of(volume) {
        _ if is_for(volume, claim) => return bind(claim, volume, plan),
        None => match choose::mismatch(claim, volume) {
            None => return bind(claim, volume, plan),
            Some(why) => (
                "VolumeMismatch",
                format!("Cannot bind to requested volume \"{name}\": {why}"),
            ),
        },
        Some(_) => (
            "FailedBinding",
            format!("volume \"{name}\" already bound to a different claim."),
        ),
    };
    plan.events.push(EventNote::warning(claim, reason, message));
    pending(claim, plan);
}

fn phase_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.phase.as_deref()
}

fn pending(claim: &PersistentVolumeClaim, plan: &mut Plan) {
    if phase_of(claim) != Some("Pending") {
        without_volume(claim, "Pending", plan);
    }
}

fn without_volume(claim: &PersistentVolumeClaim, phase: &str, plan: &mut Plan) {
    plan.push(Action::write_status::<PersistentVolumeClaim>(
        &ObjectKey::of(&claim.metadata),
        WriteMode::Put,
        json!({"status": {"phase": phase, "accessModes": null, "capacity": null,
            "currentVolumeAttributesClassName": null}}),
    ));
}

/// Binds claim and volume. The volume is written first, so after an interruption it is still reserved for this claim.
fn bind(claim: &PersistentVolumeClaim, volume: &PersistentVolume, plan: &mut Plan) {
    let claim_key = ObjectKey::of(&claim.metadata);
    let volume_key = ObjectKey::of(&volume.metadata);
    let known = claim_of(volume).and_then(|reference| reference.uid.as_deref());
    if !is_for(volume, claim) || known != claim.metadata.uid.as_deref() {
        let mut change = json!({"spec": {"claimRef": {
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "namespace": claim_key.namespace, "name": claim_key.name,
            "uid": claim.metadata.uid, "resourceVersion": claim.metadata.resource_version}}});
        if !is_for(volume, claim) {
            change["metadata"] = json!({"annotations": {BOUND_BY_CONTROLLER: "yes"}});
        }
        plan.push(Action::write::<PersistentVolume>(
            &volume_key,
            WriteMode::Put,
            change,
        ));
    }
    set_phase(volume, "Bound", None, plan);
    let names_it = volume_of(claim) == Some(&volume_key.name);
    if !names_it || !has(&claim.metadata, BIND_COMPLETED) {
        let mut marks = json!({BIND_COMPLETED: "yes"});
        if !names_it {
            marks[BOUND_BY_CONTROLLER] = json!("yes");
        }
        plan.push(Action::write::<PersistentVolumeClaim>(
            &claim_key,
            WriteMode::Put,
            json!({"metadata": {"annotations": marks}, "spec": {"volumeName": volume_key.name}}),
        ));
    }

    let spec = volume.spec.as_ref();
    let modes = spec.and_then(|spec| spec.access_modes.as_ref());
    let shown_modes = claim
        .status
        .as_ref()
        .and_then(|status| status.access_modes.as_ref());
    if phase_of(claim) != Some("Bound") {
        let mut status = json!({"status": {
            "phase": "Bound",
            "accessModes": modes,
            "capacity": spec.and_then(|spec| spec.capacity.clone())}});
        // From here on, the component that modifies the volume maintains this field.
        if let Some(class) = spec.and_then(|spec| spec.volume_attributes_class_name.as_ref()) {
            status["status"]["currentVolumeAttributesClassName"] = json!(class);
        }
        plan.push(Action::write_status::<PersistentVolumeClaim>(
            &claim_key,
            WriteMode::Put,
            status,
        ));
    } else if shown_modes != modes {
        plan.push(Action::write_status::<PersistentVolumeClaim>(
            &claim_key,
            WriteMode::Put,
            json!({"status": {"accessModes": modes}}),
        ));
    }
}

fn phase_of_volume(volume: &PersistentVolume) -> Option<&str> {
    volume.status.as_ref()?.phase.as_deref()
}

/// The reclaim policy.
fn policy(volume: &PersistentVolume) -> Option<&str> {
    let spec = volume.spec.as_ref()?;
    spec.persistent_volume_reclaim_policy.as_deref()
}

fn set_phase(volume: &PersistentVolume, phase: &str, message: Option<&str>, plan: &mut Plan) {
    if phase_of_volume(volume) != Some(phase) {
        plan.push(Action::write_status::<PersistentVolume>(
            &ObjectKey::of(&volume.metadata),
            WriteMode::Put,
            json!({"status": {"phase": phase, "message": message}}),
        ));
    }
}

pub struct VolumeBinder {
    volumes: Lister<PersistentVolume>,
    claims: Lister<PersistentVolumeClaim>,
}

pub struct ObservedVolume {
    volume: Arc<PersistentVolume>,
    /// The claim with the name in `claimRef`, whatever its UID.
    claim: Option<Arc<PersistentVolumeClaim>>,
}

impl Controller<Settings> for VolumeBinder {
    const NAME: &'static str = "persistentvolume-phase-controller";
    const IDENTITY: &'static str = IDENTITY;
    const COMPONENT: &'static str = COMPONENT;

    type Observed = ObservedVolume;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let by_claim = index_volumes(watches);
        Self {
            volumes: watches.primary(),
            claims: watches.mapped::<PersistentVolumeClaim>(move |change| {
                by_claim.keys(&[ObjectKey::of(&change.object().metadata)])
            }),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<ObservedVolume> {
        let volume = self.volumes.get_key(key)?;
        let claim = claim_of(&volume).and_then(|reference| self.claims.get_key(&key_of(reference)));
        Some(ObservedVolume { volume, claim })
    }

    fn reconcile(observed: &ObservedVolume, _: Timestamp) -> Plan {
        let volume = &*observed.volume;
        let mut plan = Plan::default();
        let Some(reference) = claim_of(volume) else {
            set_phase(volume, "Available", None, &mut plan);
            return plan;
        };
        if reference.uid.as_deref().unwrap_or_default().is_empty() {
            // Reserved for a claim that may be created later.
            set_phase(volume, "Available", None, &mut plan);
            return plan;
        }
        let claim = observed.claim.as_deref();
        match claim.filter(|claim| is_for(volume, claim)) {
            None => release(volume, reference, &mut plan),
            Some(claim) => match volume_of(claim) {
                Some(name) if name == owner::name(&volume.metadata) => {
                    set_phase(volume, "Bound", None, &mut plan);
                }
                // Provisioned for the claim but not used: its provisioner deletes it.
                Some(_)
                    if has(&volume.metadata, PROVISIONED_BY)
                        && policy(volume) == Some("Delete") =>
                {
                    if phase_of_volume(volume) != Some("Failed") {
                        set_phase(volume, "Released", None, &mut plan);
                    }
                }
                Some(_) => unbind(volume, &mut plan),
                // The claim binder is about to complete the binding.
                None => {}
            },
        }
        plan
    }
}

/// Releases a volume whose claim was deleted, or fails it if its reclaim policy cannot be carried out.
fn release(volume: &PersistentVolume, claim: &ObjectReference, plan: &mut Plan) {
    if phase_of_volume(volume) == Some("Failed") {
        return;
    }
    let has_driver = volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some());
    let has_deleter = has_driver || has(&volume.metadata, PROVISIONED_BY);
    let reason = match policy(volume) {
        Some("Delete") if !has_deleter => (
            "VolumeFailedDelete",
            "no deletable volume plugin matched: the data of this volume is not deleted",
        ),
        Some("Recycle") => (
            "VolumeFailedRecycle",
            "no recycler for this volume: its data is retained",
        ),
        _ => ("", ""),
    };
    let message = Some(reason.1).filter(|message| !message.is_empty());
    let phase = message.map_or("Released", |_| "Failed");
    set_phase(volume, phase, message, plan);
    // A released volume may be deleted with its data, so confirm with the API server that the claim is gone.
    let key = key_of(claim);
    let uid = claim.uid.clone();
    let same = move |claim: &PersistentVolumeClaim| claim.metadata.uid == uid;
    let claim = ObjectQuery::new(key.namespace(), Some(&key.name), same);
    for step in &mut plan.actions {
        step.only_without.push(claim.clone());
        step.success = message.map(|text| EventNote::warning(volume, reason.0, text));
    }
}

/// Unbinds a volume whose claim is bound to another one. A `claimRef` that a user set keeps its name.
fn unbind(volume: &PersistentVolume, plan: &mut Plan) {
    let by_us = has(&volume.metadata, BOUND_BY_CONTROLLER);
    let change = match by_us {
        true => {
            json!({"metadata": {"annotations": {BOUND_BY_CONTROLLER: null}}, "spec": {"claimRef": null}})
        }
        false => json!({"spec": {"claimRef": {"uid": null, "resourceVersion": null}}}),
    };
    plan.push(Action::write::<PersistentVolume>(
        &ObjectKey::of(&volume.metadata),
        WriteMode::Put,
        change,
    ));
    set_phase(volume, "Available", None, plan);
}
