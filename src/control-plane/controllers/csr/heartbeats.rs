//! Node liveness: when each node's Lease was last renewed, by the local clock, so that clock skew does not matter.
//!
//! Entries outlive the Lease and the Node: a kubelet whose Node was deleted recreates both a moment later.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use parking_lot::Mutex;
use sampan_client::Change;

const NAMESPACE: &str = "kube-node-lease";
/// A kubelet renews every 10 or 20 s, and retries at once.
const SILENCE: Duration = Duration::from_secs(30);
/// Retention of an entry: longer than any caller needs, and it keeps deleted nodes from accumulating.
const RETENTION: Duration = Duration::from_secs(300);

/// An observed Lease update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeaseHeartbeat {
    pub(super) at: Timestamp,
    /// The renewal itself was observed. A Lease seen for the first time may be stale.
    pub(super) is_renewal: bool,
}

impl LeaseHeartbeat {
    /// How much longer the node counts as alive without another heartbeat; `None` if it no longer does.
    pub(super) fn left(&self, now: Timestamp) -> Option<Duration> {
        let end = self.at + SILENCE;
        // A heartbeat in the future means that the clock was set back; a live node renews again soon.
        let lives = self.at <= now && now < end;
        lives.then(|| Duration::try_from(end.duration_since(now)).unwrap_or(SILENCE))
    }
}

struct LeaseRecord {
    renewed: Option<Timestamp>,
    beat: LeaseHeartbeat,
}

/// The last heartbeat of each node.
#[derive(Clone, Default)]
pub(super) struct LeaseHeartbeats(Arc<Mutex<HashMap<String, LeaseRecord>>>);

impl LeaseHeartbeats {
    pub(super) fn see(&self, change: &Change<Lease>, now: Timestamp) {
        let Change::Applied { new: lease, .. } = change else {
            return;
        };
        let metadata = &lease.metadata;
        let Some(node) = metadata.name.as_deref() else {
            return;
        };
        if metadata.namespace.as_deref() != Some(NAMESPACE) {
            return;
        }
        let spec = lease.spec.as_ref();
        let renewed = spec.and_then(|spec| spec.renew_time.as_ref());
        self.note(node, renewed.map(|time| time.0), now);
    }

    fn note(&self, node: &str, renewed: Option<Timestamp>, now: Timestamp) {
        let mut table = self.0.lock();
        let is_current = |known: &LeaseRecord| now < known.beat.at + RETENTION;
        // Not for each renewal, which would take quadratic time in a large cluster.
        if !table.get(node).is_some_and(is_current) {
            table.retain(|_, known| is_current(known));
        }
        let before = table.get(node);
        if before.is_some_and(|known| known.renewed == renewed) {
            return;
        }
        let beat = LeaseHeartbeat {
            at: now,
            is_renewal: before.is_some(),
        };
        table.insert(node.to_owned(), LeaseRecord { renewed, beat });
    }

    pub(super) fn of(&self, node: &str) -> Option<LeaseHeartbeat> {
        let table = self.0.lock();
        table.get(node).map(|known| known.beat)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fixtures::{at, object};
    use serde_json::json;

    fn lease(namespace: &str, renewed: &str) -> Arc<Lease> {
        Arc::new(object(json!({
            "metadata": {"name": "a", "namespace": namespace}, "spec": {"renewTime": renewed},
        })))
    }

    #[test]
    fn a_lease_that_is_renewed_is_a_sign_of_life_whatever_its_clock_says() {
        let beats = LeaseHeartbeats::default();
        let see = |namespace: &str, renewed: &str, now: i64| {
            let new = lease(namespace, renewed);
            beats.see(&Change::Applied { old: None, new }, at(now));
        };
        see("default", "2001-01-01T00:00:00.000000Z", 1);
        assert_eq!(beats.of("a"), None, "a Lease of something else");
        see(NAMESPACE, "2001-01-01T00:00:00.000000Z", 10);
        let first = beats.of("a").unwrap();
        assert_eq!((first.at, first.is_renewal), (at(10), false));
        see(NAMESPACE, "2001-01-01T00:00:00.000000Z", 15);
        assert_eq!(beats.of("a"), Some(first), "seen again, not renewed");
        let gone = lease(NAMESPACE, "2001-01-01T00:00:00.000000Z");
        beats.see(&Change::Deleted(gone), at(18));
        assert_eq!(beats.of("a"), Some(first), "the Node was deleted");
        see(NAMESPACE, "2001-01-01T00:00:10.000000Z", 20);
        let second = beats.of("a").unwrap();
        assert_eq!((second.at, second.is_renewal), (at(20), true));
    }

    #[test]
    fn who_is_silent_for_long_does_not_count() {
        let beat = LeaseHeartbeat {
            at: at(100),
            is_renewal: true,
        };
        assert_eq!(beat.left(at(100)), Some(SILENCE));
        assert_eq!(beat.left(at(129)), Some(Duration::from_secs(1)));
        assert_eq!(beat.left(at(130)), None);
        assert_eq!(beat.left(at(50)), None, "the clock was set back");
        let beats = LeaseHeartbeats::default();
        beats.note("a", None, at(0));
        beats.note("b", None, at(1000));
        assert_eq!(beats.of("a"), None, "the table does not grow");
        assert!(beats.of("b").is_some());
    }
}
