//! For how long a backup may pause a database.
//!
//! That depends on the policy and on the Pods of other nodes, neither of which a node may read. So whoever asks for a backup
//! first notes it on the PersistentVolume.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use sampan_client::nodes::annotation;
use sampan_client::objects::controller_of;
use sampan_client::{Client, Error, pod};
use sampan_types::backup::Policy;
use sampan_volumes::claims_in_use;
use serde_json::json;

use crate::{Volume, annotate, uses_any};

/// On a PersistentVolume: the max pause for a database in it, if that is longer than for other files.
const DATABASE_PAUSE: &str = "sampan.io/database-pause-millis";
const DATABASE_PAUSE_MILLIS: u64 = 60_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MaxPause {
    /// The owner has set it, so it holds for databases too.
    is_chosen: bool,
}

impl MaxPause {
    /// Version 0.8 did not record that the owner `has_set` it.
    pub fn of(policy: &Policy, has_set: bool) -> Self {
        Self {
            is_chosen: has_set || policy.max_pause_millis != Policy::default().max_pause_millis,
        }
    }

    /// Tells the volume's node. `pods` include those of its namespace.
    pub async fn publish(
        self,
        client: &Client,
        volume: &Volume,
        pods: &[Pod],
    ) -> Result<(), Error> {
        let wanted = self.for_databases(std::slice::from_ref(volume), pods);
        if wanted.map(Duration::from_millis) == of_databases(volume) {
            return Ok(());
        }
        let text = wanted.map(|millis| millis.to_string());
        annotate(client, &volume.name, json!({DATABASE_PAUSE: text})).await
    }

    /// `None` if it is no longer than for other files.
    fn for_databases(self, volumes: &[Volume], pods: &[Pod]) -> Option<u64> {
        (!self.is_chosen && !has_replicas(volumes, pods)).then_some(DATABASE_PAUSE_MILLIS)
    }
}

/// What [`MaxPause::publish`] has noted.
pub fn of_databases(volume: &Volume) -> Option<Duration> {
    let millis = annotation(&volume.object.metadata, DATABASE_PAUSE)?
        .parse()
        .ok()?;
    Some(Duration::from_millis(DATABASE_PAUSE_MILLIS.min(millis)))
}

/// Whether a user of these volumes has a sibling with data of its own, which may take over while the user is paused.
fn has_replicas(volumes: &[Volume], pods: &[Pod]) -> bool {
    let owner = |pod: &Pod| controller_of(&pod.metadata).map(|owner| owner.uid.clone());
    let are_replicas = |user: &Pod, other: &Pod| {
        let shared = claims_in_use(user);
        let has_own_data = claims_in_use(other)
            .iter()
            .any(|claim| !shared.contains(claim));
        owner(user).is_some()
            && owner(user) == owner(other)
            && !pod::is_being_deleted(other)
            && has_own_data
    };
    let mut users = pods.iter().filter(|pod| uses_any(pod, volumes));
    users.any(|user| pods.iter().any(|other| are_replicas(user, other)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn pod(owner: &str, claim: &str) -> Pod {
        let owner = json!({"apiVersion": "v1", "kind": "Set", "name": owner, "uid": owner, "controller": true});
        let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": claim}});
        let metadata = json!({"namespace": "home", "ownerReferences": [owner]});
        let spec = json!({"containers": [], "volumes": [volume]});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn a_database_gets_a_minute_unless_the_owner_has_chosen_or_a_replica_would_take_over() {
        let volumes = [crate::tests::volume("db-0")];
        for (millis, has_set, other, expected) in [
            (5000, false, pod("web", "files"), Some(60_000)),
            (5000, false, pod("db", "db-0"), Some(60_000)),
            (5000, false, pod("db", "db-1"), None),
            (5000, true, pod("web", "files"), None),
            (2000, false, pod("web", "files"), None),
        ] {
            let policy = Policy {
                max_pause_millis: millis,
                ..Policy::default()
            };
            let pods = [pod("db", "db-0"), other];
            let pause = MaxPause::of(&policy, has_set).for_databases(&volumes, &pods);
            assert_eq!(pause, expected, "{millis} {has_set}");
        }
    }
}
