//! The container runtimes' cache of CNI results.
//!
//! Runtimes write these files without a sync. If a power cut leaves one empty, every attempt to stop its sandbox fails,
//! and the Pod never gets a new sandbox. Without the file, the sandbox stops.

use std::fs;
use std::path::Path;

/// Shared by all runtimes on the machine.
pub const CACHE_DIR: &str = "/var/lib/cni/results";
/// File names start with the network's name: ours, or containerd's loopback network.
const OURS: [&str; 2] = ["sampan-", "cni-loopback-"];

/// Removes the truncated results of our networks.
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
