//! Tells a site's outage from the failure of a node, so that the outage does not cancel the node's transfers. Pure.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use sampan_client::site;

/// Longer than restic waits for a repository, so a transfer that is still open after this has lost its machine.
const MAX_OUTAGE: SignedDuration = SignedDuration::from_hours(1);

/// Whether the node is behind an uplink and has only recently fallen silent. Its task then most likely goes on.
pub fn is_cut_off(node: &Node, all: &[Arc<Node>], now: Timestamp) -> bool {
    let conditions = node.status.iter().flat_map(|status| &status.conditions);
    let silent_since = conditions
        .flatten()
        .find(|condition| condition.type_ == "Ready" && condition.status == "Unknown")
        .and_then(|condition| condition.last_transition_time.as_ref());
    // The clock may have been set back since.
    silent_since.is_some_and(|since| now.duration_since(since.0).abs() < MAX_OUTAGE)
        && site::is_behind_uplink(node, all)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_recent_silence_behind_an_uplink_is_an_outage() {
        for (link, ready, minutes, expected) in [
            ("wan", "Unknown", 59, true),
            ("wan", "Unknown", 61, false),
            ("wan", "Unknown", -61, false),
            ("wan", "False", 1, false),
            ("wan", "True", 1, false),
            ("lan", "Unknown", 1, false),
        ] {
            let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": "1970-01-01T00:00:00Z"});
            let node = json!({"metadata": {"labels": {"sampan.io/link": link}}, "status": {"conditions": [condition]}});
            let node = serde_json::from_value(node).unwrap();
            let now = Timestamp::constant(minutes * 60, 0);
            assert_eq!(
                is_cut_off(&node, &[], now),
                expected,
                "{link} {ready} {minutes}"
            );
        }
    }
}
