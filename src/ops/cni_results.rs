//! What container runtimes note of the answers of network plugins.
//!
//! They write these files without a sync. One that a power cut has left empty makes every try to stop its sandbox fail, and
//! the Pod never gets a new one. Without the file the sandbox stops.

use std::fs;
use std::path::Path;

/// The same for all runtimes of a machine.
pub const FOLDER: &str = "/var/lib/cni/results";
/// Names begin with that of the network: ours, and the one that containerd makes for `lo`.
const OURS: [&str; 2] = ["sampan-", "cni-loopback-"];

/// Removes those of our networks that are not whole.
pub fn remove_torn(folder: &Path) {
    let is_torn = |text: Vec<u8>| serde_json::from_slice::<serde_json::Value>(&text).is_err();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let (name, file) = (entry.file_name(), entry.path());
        let is_ours = |start: &&str| name.as_encoded_bytes().starts_with(start.as_bytes());
        if !OURS.iter().any(is_ours) || !fs::read(&file).is_ok_and(is_torn) {
            continue;
        }
        let path = file.display();
        match fs::remove_file(&file) {
            Ok(()) => tracing::warn!(%path, "removed a half-written result of the pod network"),
            Err(error) => tracing::warn!(%path, %error, "a Pod cannot stop until this is removed"),
        }
    }
}
