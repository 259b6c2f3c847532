//! The packaged components: volumes, load balancer, ingress, virtual addresses, manifests and Helm charts.

mod entry_points;
mod files;
pub(crate) mod gateway;
mod helm;
mod ingress;
pub mod lan;
mod tour;
mod virtual_addresses;

use crate::support::process::Sampan;
use crate::support::{attempt, eventually};

/// Waits until kubectl's output contains `part`, and returns it.
fn shows(server: &Sampan, arguments: &str, part: &str) -> String {
    eventually(&format!("`{arguments}` shows {part:?}"), || {
        containing(part, attempt(&mut server.kubectl(arguments)))
    })
}

fn is_gone(server: &Sampan, object: &str) {
    eventually(&format!("{object} is gone"), || {
        let left =
            attempt(&mut server.kubectl(&format!("get {object} --ignore-not-found -o name")))?;
        left.is_empty().then_some(()).ok_or(left)
    });
}

fn containing(part: &str, output: Result<String, String>) -> Result<String, String> {
    output.and_then(|text| {
        if text.contains(part) {
            Ok(text)
        } else {
            Err(text)
        }
    })
}
