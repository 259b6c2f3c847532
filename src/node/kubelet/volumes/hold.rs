//! PersistentVolumes that a restore or `sampan volume move` has made off limits.

use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_client::nodes::annotation;
use sampan_types::backup::{RECOVER_IN_USE, RECOVER_LATEST};
use sampan_types::keys::{self, RECOVER};

const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";

/// Keeps an app from filling a static volume with its defaults, or from writing to an outdated directory, before the snapshot is
/// back. While `is_just_restored`, the server has yet to annotate the volumes.
pub(super) fn recovery_refusal(
    volume: &PersistentVolume,
    is_just_restored: bool,
) -> Option<String> {
    let recovery = annotation(&volume.metadata, RECOVER);
    let waits =
        if annotation(&volume.metadata, PROVISIONED_BY) == Some(keys::LOCAL_PATH_PROVISIONER) {
            recovery == Some(RECOVER_LATEST)
        } else {
            // No server restores a volume that has opted out since, nor removes its annotation.
            let wanted = annotation(&volume.metadata, keys::BACKUP)?;
            sampan_types::switch(wanted) == Some(true)
                && (is_just_restored || recovery.is_some_and(|state| state != RECOVER_IN_USE))
        };
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    waits.then(|| {
        format!(
            "the volume waits to be restored; see `sampan volume list`, or run `kubectl annotate pv {name} {RECOVER}-` to use it as it is"
        )
    })
}

pub(super) fn refusal(volume: &PersistentVolume, node: &str) -> Option<String> {
    let moved_to = annotation(&volume.metadata, keys::MOVED_TO).filter(|to| *to != node);
    let held = annotation(&volume.metadata, keys::HOLD)
        .map(|reason| format!("the volume is held: {reason}"));
    held.or(moved_to.map(|to| format!("the volume has moved to node {to}")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_static_volume_is_not_mounted_before_its_recovery() {
        for (recovery, is_just_restored, waits) in [
            (None, false, false),
            (None, true, true),
            (Some("latest"), false, true),
            (Some(RECOVER_IN_USE), false, false),
        ] {
            let volume = json!({"metadata": {"annotations": {keys::BACKUP: "true"}}});
            let mut volume: PersistentVolume = serde_json::from_value(volume).unwrap();
            let annotations = volume.metadata.annotations.as_mut().unwrap();
            annotations.extend(recovery.map(|state| (RECOVER.into(), state.into())));
            assert_eq!(recovery_refusal(&volume, is_just_restored).is_some(), waits);
        }
        assert_eq!(recovery_refusal(&PersistentVolume::default(), true), None);
    }

    #[test]
    fn a_local_path_volume_waits_while_its_directory_may_be_replaced() {
        for (provisioner, recovery, waits) in [
            (keys::LOCAL_PATH_PROVISIONER, RECOVER_LATEST, true),
            (keys::LOCAL_PATH_PROVISIONER, "2026-07-01T00:00:00Z", false),
            ("sampan.io/replicated", RECOVER_LATEST, false),
        ] {
            let annotations = json!({PROVISIONED_BY: provisioner, RECOVER: recovery});
            let volume = json!({"metadata": {"annotations": annotations}});
            let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
            assert_eq!(recovery_refusal(&volume, true).is_some(), waits);
        }
    }

    #[test]
    fn a_static_volume_that_has_opted_out_does_not_wait() {
        for (wanted, waits) in [("false", false), ("", false), (" Yes", true)] {
            let annotations = json!({keys::BACKUP: wanted, RECOVER: "latest"});
            let volume = json!({"metadata": {"annotations": annotations}});
            let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
            assert_eq!(recovery_refusal(&volume, false).is_some(), waits);
        }
    }
}
