//! Paths of this node that no new Pod may mount, because they lie in a volume whose data is being exchanged.
//!
//! A `hostPath` has no PersistentVolume that could be [held](super::hold), so these holds are annotations of the Node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Node;
use parking_lot::Mutex;
use sampan_types::keys;

/// The reason for each held path.
static HELD: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());

/// The annotation's value. The paths are spelled as in the Pods' volumes.
pub fn annotation(reason: &str, paths: &BTreeSet<PathBuf>) -> String {
    let mut lines = vec![reason.replace('\n', " ")];
    lines.extend(paths.iter().map(|path| path.display().to_string()));
    lines.join("\n")
}

/// Makes this process's kubelet obey the holds on its Node, and no others.
pub fn enforce(node: &Node) {
    let mut held = BTreeMap::new();
    for (key, value) in node.metadata.annotations.iter().flatten() {
        if key.starts_with(keys::PATH_HOLD_PREFIX)
            && let Some((reason, paths)) = value.split_once('\n')
        {
            held.extend(paths.lines().map(|path| (path.into(), reason.to_owned())));
        }
    }
    *HELD.lock() = held;
}

/// Why the path may not be mounted now.
pub(super) fn refusal(path: &Path) -> Option<String> {
    HELD.lock()
        .get(path)
        .map(|reason| format!("the volume is held: {reason}"))
}
