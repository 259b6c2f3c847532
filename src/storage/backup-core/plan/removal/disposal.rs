//! What the deletion of a claim would do to its data.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use sampan_api::json::Json as _;
use sampan_types::app::App;
use sampan_volumes::local_storage::PROVISIONED_BY;
use sampan_volumes::local_storage::node::skips_trash;
use serde::Deserialize as _;
use serde_json::Value;

use crate::Volume;

const POLICY: &str = "spec.persistentVolumeReclaimPolicy";

/// What becomes of a claim's data when its app is removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Disposal {
    /// The claim has no volume yet.
    Unbound,
    Trash,
    /// The claim and the app's own PersistentVolume go, and this directory of the host stays.
    Directory(String),
    /// The claim stays, for this reason.
    Kept(String),
}

impl Disposal {
    /// `volume` and `class` are `None` only if they are known not to exist.
    pub fn of(app: &App, claim: &Value, volume: Option<&Value>, class: Option<&Value>) -> Self {
        let kept = |reason: &str| Self::Kept(reason.to_owned());
        let Some(volume) = volume else {
            return match claim.text("spec.volumeName") {
                "" => Self::Unbound,
                _ => kept("its PersistentVolume is missing"),
            };
        };
        if let Some(path) = directory(volume).filter(|_| super::is_marked_outside(volume, app)) {
            return Self::Directory(path.to_owned());
        }

        let (Ok(typed), Ok(claim), Ok(class)) = (
            PersistentVolume::deserialize(volume),
            PersistentVolumeClaim::deserialize(claim),
            class.map(StorageClass::deserialize).transpose(),
        ) else {
            return kept("its volume cannot be read");
        };
        match Volume::of(&typed).filter(|found| !found.is_static) {
            None => kept("its volume has no trash"),
            Some(_) if volume.text(POLICY) != "Delete" => kept("its volume is set to be retained"),
            Some(_) if skips_trash(&typed, class.as_ref(), Some(&claim)) => {
                kept("its volume has no trash")
            }
            Some(found) if found.awaits_recovery() => kept("its data has yet to be restored"),
            Some(_) => Self::Trash,
        }
    }
}

/// The host's directory, if that outlives this PersistentVolume.
pub(super) fn directory(volume: &Value) -> Option<&str> {
    let path = volume.at("spec.hostPath.path").as_str();
    path.or(volume.at("spec.local.path").as_str()).filter(|_| {
        volume.text(POLICY) == "Retain"
            && volume.annotation(PROVISIONED_BY).is_none()
            && PersistentVolume::deserialize(volume)
                .is_ok_and(|typed| Volume::of(&typed).is_none_or(|found| found.is_static))
    })
}
