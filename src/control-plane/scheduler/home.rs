//! Which workloads have run at home, that is, on a node without a `wan` or `metered` link.
//!
//! The scheduler learns that from the pods that it sees. What it saw before a restart is in the [`HomeWorkload`]
//! records, which the failover controller writes. See `docs/decisions/0380-sites.md`.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sampan_client::{Client, ListParams, Resource};
use sampan_types::crd::{CustomResource, whole};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The condition of a home node whose message lists the remote nodes that answer on its pod network, with spaces between.
pub const REACHED_CONDITION: &str = "RemoteNodesReachable";
/// The condition of a Pod that is at a remote site by accident.
pub const MISPLACED_CONDITION: &str = "MisplacedAtSite";

/// At this size the history drops its older half, since Jobs with generated names add to it without end.
const MAX_WORKLOADS: usize = 8192;
/// A CronJob appends the minutes since 1970 to the names of its Jobs.
const SCHEDULE_DIGITS: usize = 8;
const LIST_ATTEMPTS: u32 = 10;
const LIST_RETRY: Duration = Duration::from_secs(1);

/// Identifies a workload across its rollouts and runs, by a hash of its namespace, kind and name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct WorkloadId(u64);

impl WorkloadId {
    fn new(namespace: Option<&str>, kind: &str, name: &str) -> Self {
        let is_schedule = |suffix: &str| {
            suffix.len() >= SCHEDULE_DIGITS && suffix.bytes().all(|byte| byte.is_ascii_digit())
        };
        let workload = match name.rsplit_once('-') {
            Some((cron, suffix)) if kind == "Job" && is_schedule(suffix) => ("CronJob", cron),
            _ => (kind, name),
        };

        let mut hasher = DefaultHasher::new();
        (namespace, workload).hash(&mut hasher);
        Self(hasher.finish())
    }

    /// The workload of a pod, unless the pod stands alone or belongs to its node. The names tell, so no owner is read.
    pub fn of_pod(metadata: &ObjectMeta) -> Option<Self> {
        let mut owners = metadata.owner_references.iter().flatten();
        let owner = owners.find(|owner| owner.controller == Some(true))?;
        let deployment = || {
            let hash = metadata.labels.as_ref()?.get("pod-template-hash")?;
            owner.name.strip_suffix(hash.as_str())?.strip_suffix('-')
        };

        let namespace = metadata.namespace.as_deref();
        match (owner.kind.as_str(), deployment()) {
            ("DaemonSet" | "Node", _) => None,
            ("ReplicaSet", Some(name)) => Some(Self::new(namespace, "Deployment", name)),
            (kind, _) => Some(Self::new(namespace, kind, &owner.name)),
        }
    }
}

/// For each workload, the home node on which it was last seen, and the number of that sighting.
#[derive(Debug, Clone, Default)]
pub(crate) struct HomeHistory {
    nodes: HashMap<WorkloadId, (Arc<str>, usize)>,
    sightings: usize,
}

impl HomeHistory {
    pub(crate) fn insert(&mut self, workload: WorkloadId, node: Arc<str>) {
        self.sightings = self.sightings.wrapping_add(1);
        self.nodes.insert(workload, (node, self.sightings));
        if self.nodes.len() >= MAX_WORKLOADS {
            let mut numbers = Vec::from_iter(self.nodes.values().map(|(_, number)| *number));
            let median = *numbers.select_nth_unstable(MAX_WORKLOADS / 2).1;
            self.nodes.retain(|_, (_, number)| *number >= median);
        }
    }

    pub(crate) fn node_of(&self, workload: WorkloadId) -> Option<&str> {
        self.nodes.get(&workload).map(|(node, _)| &**node)
    }
}

/// The record that a workload has run at home. It is named after the workload's UID, and deleted with it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HomeWorkload {
    pub metadata: ObjectMeta,
    /// A node on which it ran. The record is void if that node has been declared remote since.
    pub node: String,
}

impl HomeWorkload {
    pub(crate) fn workload(&self) -> Option<WorkloadId> {
        let owner = self.metadata.owner_references.as_ref()?.first()?;
        let namespace = self.metadata.namespace.as_deref();
        Some(WorkloadId::new(namespace, &owner.kind, &owner.name))
    }

    /// All records. A lasting error is only logged, because nothing is scheduled until this returns.
    pub(crate) async fn list(client: &Client) -> Vec<Self> {
        for _ in 0..LIST_ATTEMPTS {
            match client.list(None, &ListParams::default()).await {
                Ok(records) => return records,
                // The resource is defined with its first record.
                Err(error) if error.is_not_found() => break,
                Err(error) => tracing::warn!(%error, "cannot list the workloads that ran at home"),
            }
            tokio::time::sleep(LIST_RETRY).await;
        }
        Vec::new()
    }
}

sampan_types::custom_resource!(
    HomeWorkload,
    "scheduling.sampan.io",
    "homeworkloads",
    NamespaceResourceScope
);
impl Resource for HomeWorkload {}

impl CustomResource for HomeWorkload {
    fn schema() -> Value {
        whole(serde_json::json!({"node": {"type": "string"}}))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stored_record_of_v1_names_the_workload_of_later_pods() -> serde_json::Result<()> {
        let metadata = |kind: &str, name: &str| {
            let owner = json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": "u", "controller": true});
            json!({"namespace": "ns", "labels": {"pod-template-hash": "5d8f"}, "ownerReferences": [owner]})
        };
        for (recorded, (kind, name), is_same) in [
            (("Deployment", "web"), ("ReplicaSet", "web-5d8f"), true),
            (("Deployment", "web"), ("ReplicaSet", "web-2-5d8f"), false),
            (("Deployment", "web"), ("StatefulSet", "web"), false),
            (("CronJob", "sync"), ("Job", "sync-29453760"), true),
            (("Job", "sync-20260101"), ("Job", "sync-20260101"), true),
            (("Job", "step-1"), ("Job", "step-2"), false),
            (("DaemonSet", "logs"), ("DaemonSet", "logs"), false),
        ] {
            let stored = json!({"metadata": metadata(recorded.0, recorded.1), "node": "pi"});
            let record = HomeWorkload::deserialize(&stored)?;
            assert_eq!(json!(record), stored);

            let of_pod = WorkloadId::of_pod(&ObjectMeta::deserialize(metadata(kind, name))?);
            assert_eq!(record.workload() == of_pod, is_same, "{kind} {name}");
        }
        Ok(())
    }

    #[test]
    fn the_history_is_bounded_and_keeps_what_it_sees_again() {
        let mut history = HomeHistory::default();
        for number in 1..3 * MAX_WORKLOADS as u64 {
            history.insert(WorkloadId(number), "pi".into());
            if number % 1000 == 1 {
                history.insert(WorkloadId(0), "nas".into());
            }
        }
        assert!(history.nodes.len() < MAX_WORKLOADS);
        assert_eq!(history.node_of(WorkloadId(0)), Some("nas"));
        assert_eq!(history.node_of(WorkloadId(1)), None);
    }
}
