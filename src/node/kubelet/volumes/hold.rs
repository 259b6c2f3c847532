//! PersistentVolumes that `sampan volume restore` or `move` has made off limits.

use k8s_openapi::api::core::v1::PersistentVolume;
use sampan_client::nodes::annotation;

/// Blocks mounting the volume; the value is the reason.
pub const HOLD_ANNOTATION: &str = "sampan.io/hold";
/// The only node that may mount the volume. Another may have an old copy at the same path.
pub const MOVED_TO_ANNOTATION: &str = "sampan.io/moved-to";

pub(super) fn refusal(volume: &PersistentVolume, node: &str) -> Option<String> {
    let moved_to = annotation(&volume.metadata, MOVED_TO_ANNOTATION).filter(|to| *to != node);
    let held = annotation(&volume.metadata, HOLD_ANNOTATION)
        .map(|reason| format!("the volume is held: {reason}"));
    held.or(moved_to.map(|to| format!("the volume has moved to node {to}")))
}
