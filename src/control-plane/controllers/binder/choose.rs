//! Matches PersistentVolumes to a claim.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;
use sampan_api::Quantity;

use super::{claim_of, is_for};
use crate::{labels, owner};

/// The legacy class annotation; it takes precedence over `storageClassName`.
const CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// The claim's class: `None` if unset, empty if it requests no class.
pub(super) fn class_of_claim(claim: &PersistentVolumeClaim) -> Option<&str> {
    let annotations = claim.metadata.annotations.as_ref();
    let old = annotations.and_then(|all| all.get(CLASS));
    let new = claim.spec.as_ref()?.storage_class_name.as_ref();
    old.or(new).map(String::as_str)
}

fn class_of_volume(volume: &PersistentVolume) -> &str {
    let annotations = volume.metadata.annotations.as_ref();
    let old = annotations.and_then(|all| all.get(CLASS));
    let new = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.storage_class_name.as_ref());
    old.or(new).map_or("", String::as_str)
}

fn storage(amounts: Option<&BTreeMap<String, Text>>) -> Quantity {
    let text = amounts.and_then(|all| all.get("storage"));
    // Validation rejects invalid quantities.
    text.and_then(|text| text.0.parse().ok())
        .unwrap_or_default()
}

fn requested(claim: &PersistentVolumeClaim) -> Quantity {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    storage(resources.and_then(|resources| resources.requests.as_ref()))
}

fn capacity(volume: &PersistentVolume) -> Quantity {
    storage(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

fn same_mode(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    const USUAL: &str = "Filesystem";
    let wanted = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_mode.as_deref());
    let has = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_mode.as_deref());
    wanted.unwrap_or(USUAL) == has.unwrap_or(USUAL)
}

fn allows_access(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let wanted = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.access_modes.as_deref());
    let has = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.access_modes.as_deref());
    let has = has.unwrap_or_default();
    wanted
        .unwrap_or_default()
        .iter()
        .all(|mode| has.contains(mode))
}

fn same_attributes(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let wanted = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_attributes_class_name.as_deref());
    let has = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_attributes_class_name.as_deref());
    wanted.unwrap_or_default() == has.unwrap_or_default()
}

/// Why the volume that the claim names does not satisfy it.
pub(super) fn mismatch(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<String> {
    if owner::is_deleting(&volume.metadata) {
        let name = owner::name(&volume.metadata);
        return Some(format!("the volume is marked for deletion {name:?}"));
    }
    let reasons = [
        (
            capacity(volume) < requested(claim),
            "requested PV is too small",
        ),
        (
            class_of_volume(volume) != class_of_claim(claim).unwrap_or_default(),
            "storageClassName does not match",
        ),
        (
            !same_attributes(claim, volume),
            "volumeAttributesClassName does not match",
        ),
        (!same_mode(claim, volume), "incompatible volumeMode"),
        (!allows_access(claim, volume), "incompatible accessMode"),
    ];
    reasons
        .into_iter()
        .find_map(|(holds, reason)| holds.then(|| reason.to_owned()))
}

/// The volume reserved for this claim, or else the available match with the fewest access modes and then the smallest
/// size. For a `WaitForFirstConsumer` claim the scheduler, which knows the node, picks among available volumes.
pub(super) fn best<'a>(
    claim: &PersistentVolumeClaim,
    volumes: &'a [Arc<PersistentVolume>],
    waits_for_consumer: bool,
) -> Option<&'a PersistentVolume> {
    let wanted = requested(claim);
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let selector = selector.map(labels::selector_of);
    let usable = |volume: &&PersistentVolume| {
        !owner::is_deleting(&volume.metadata)
            && capacity(volume) >= wanted
            && same_mode(claim, volume)
            && same_attributes(claim, volume)
            && allows_access(claim, volume)
    };
    let free = |volume: &&PersistentVolume| {
        let phase = volume
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        let of_volume = volume.metadata.labels.clone().unwrap_or_default();
        claim_of(volume).is_none()
            && phase == Some("Available")
            && class_of_volume(volume) == class_of_claim(claim).unwrap_or_default()
            && selector
                .as_ref()
                .is_none_or(|selector| selector.matches(&of_volume))
    };
    let all: Vec<&PersistentVolume> = volumes
        .iter()
        .map(|volume| &**volume)
        .filter(usable)
        .collect();
    let own = all.iter().copied().find(|volume| is_for(volume, claim));
    own.or_else(|| {
        let free = all
            .into_iter()
            .filter(|volume| !waits_for_consumer && free(volume));
        free.min_by_key(|volume| {
            let access = volume
                .spec
                .as_ref()
                .and_then(|spec| spec.access_modes.as_ref());
            let ways = access.map_or(0, Vec::len);
            (ways, capacity(volume), owner::name(&volume.metadata))
        })
    })
}
