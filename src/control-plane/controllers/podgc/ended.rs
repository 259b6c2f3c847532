//! Finished pods, in the order in which they are deleted when there are too many.

use std::collections::{BTreeSet, HashMap, HashSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use sampan_client::{Change, ObjectKey};

use crate::{owner, pods};

/// Max finished pods to retain.
const LIMIT: usize = 12_500;

/// Evicted pods sort first, since the owners of other pods may still need to count them; then older pods.
type Rank = (bool, Option<Timestamp>);

#[derive(Default)]
pub(super) struct FinishedPods {
    order: BTreeSet<(Rank, ObjectKey)>,
    ranks: HashMap<ObjectKey, Rank>,
    /// Pods beyond the limit.
    surplus: HashSet<ObjectKey>,
}

impl FinishedPods {
    /// Returns the pod to delete now, if any.
    pub(super) fn note(&mut self, change: &Change<Pod>) -> Option<ObjectKey> {
        let pod = change.object();
        let key = ObjectKey::of(&pod.metadata);
        if let Some(rank) = self.ranks.remove(&key) {
            self.order.remove(&(rank, key.clone()));
        }
        let is_there = matches!(change, Change::Applied { .. });
        if !is_there || !pods::is_finished(pod) || owner::is_deleting(&pod.metadata) {
            self.surplus.remove(&key);
            return None;
        }
        if self.surplus.contains(&key) {
            return None;
        }
        let status = pod.status.as_ref();
        let is_evicted = status.is_some_and(|status| status.reason.as_deref() == Some("Evicted"));
        let created = pod.metadata.creation_timestamp.as_ref();
        let rank = (!is_evicted, created.map(|time| time.0));
        self.ranks.insert(key.clone(), rank);
        self.order.insert((rank, key));
        if self.order.len() <= LIMIT {
            return None;
        }
        let (_, first) = self.order.pop_first()?;
        self.ranks.remove(&first);
        self.surplus.insert(first.clone());
        Some(first)
    }

    pub(super) fn is_surplus(&self, key: &ObjectKey) -> bool {
        self.surplus.contains(key)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;
    use crate::fixtures::{at, pod};

    #[test]
    fn evicted_and_old_pods_go_first_and_only_beyond_the_limit() {
        let mut ended = FinishedPods::default();
        let mut note = |number: usize, phase: &str, reason: Option<&str>| {
            let mut pod = pod("ns", &format!("p{number}"));
            pod.metadata.creation_timestamp = Some(Time(at(i64::try_from(number).unwrap())));
            let status = pod.status.as_mut().unwrap();
            status.phase = Some(phase.to_owned());
            status.reason = reason.map(str::to_owned);
            let (old, new) = (None, Arc::new(pod));
            let goes = ended.note(&Change::Applied { old, new });
            goes.map(|key| key.name)
        };
        for number in 0..LIMIT {
            assert_eq!(note(number, "Succeeded", None), None);
        }
        assert_eq!(note(LIMIT, "Running", None), None);
        let evicted = note(LIMIT + 1, "Failed", Some("Evicted"));
        assert_eq!(evicted, Some(format!("p{}", LIMIT + 1)));
        assert_eq!(note(LIMIT + 2, "Failed", None).as_deref(), Some("p0"));
        assert!(ended.is_surplus(&ObjectKey::new("ns", "p0")));
        ended.note(&Change::Deleted(Arc::new(pod("ns", "p0"))));
        assert!(!ended.is_surplus(&ObjectKey::new("ns", "p0")));
    }
}
