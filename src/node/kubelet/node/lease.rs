//! The node's heartbeat Lease.

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use sampan_client::{Client, Error, Patch};
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::{NodeLoop, RETRY, link_of};

pub const NAMESPACE: &str = "kube-node-lease";
pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
/// A timer that fires early by less than this is no reason for another renewal.
const MIN_GAP: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub struct LeaseRenewal {
    due: Option<Instant>,
    exists: bool,
}

fn stamp() -> MicroTime {
    let now = Timestamp::now();
    MicroTime(Timestamp::from_microsecond(now.as_microsecond()).unwrap_or(now))
}

/// Renewals fall on multiples of the interval by the wall clock, so that those of all nodes can share one disk sync.
fn until_next(interval: Duration, since_epoch: Duration) -> Duration {
    let past = (since_epoch + MIN_GAP).as_nanos() % interval.as_nanos().max(1);
    interval + MIN_GAP - Duration::from_nanos(u64::try_from(past).unwrap_or_default())
}

/// Four intervals, as upstream's.
fn duration_seconds(interval: Duration) -> i32 {
    i32::try_from(4 * interval.as_secs()).unwrap_or(i32::MAX)
}

impl NodeLoop {
    /// Renews the Lease while the Node is registered. It waits for neither the runtime nor a status write: on a busy machine
    /// their timeouts add up to the grace period.
    ///
    /// Notifies `reconnected` when renewals succeed again, as the node may have been marked unreachable meanwhile.
    pub(super) async fn keep_lease(
        &self,
        mut registered: watch::Receiver<Option<Arc<Node>>>,
        reconnected: &Notify,
    ) {
        let mut renewal = LeaseRenewal::default();
        let mut failures: u32 = 0;
        loop {
            let node = match registered.wait_for(Option::is_some).await {
                Ok(node) => node.clone().unwrap_or_default(),
                Err(_) => return,
            };
            let uid = node.metadata.uid.as_deref().unwrap_or_default();
            let interval = (self.lease_interval)(link_of(Some(&node)));
            let renewed = renewal.renew(&self.client, &self.settings.node_name, uid, interval);
            let pause = match self.in_time(renewed).await {
                Ok(wait) => {
                    if std::mem::take(&mut failures) > 0 {
                        reconnected.notify_one();
                    }
                    wait
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to renew the node's Lease");
                    failures = failures.saturating_add(1);
                    RETRY.base(failures - 1)
                }
            };
            // A change of the interval takes effect after the next status check.
            drop(tokio::time::timeout(pause, registered.changed()).await);
        }
    }
}

impl LeaseRenewal {
    /// Renews the Lease if due; returns the time until the next renewal.
    pub async fn renew(
        &mut self,
        client: &Client,
        node: &str,
        node_uid: &str,
        interval: Duration,
    ) -> Result<Duration, Error> {
        let left = self
            .due
            .map(|due| due.saturating_duration_since(Instant::now()));
        if let Some(left) = left.filter(|left| *left > MIN_GAP && *left <= interval + MIN_GAP) {
            return Ok(left);
        }
        if self.exists {
            match touch(client, node, interval).await {
                Err(error) if error.is_not_found() => {}
                other => {
                    other?;
                    return Ok(self.done(interval));
                }
            }
        }
        create(client, node, node_uid, interval).await?;
        self.exists = true;
        Ok(self.done(interval))
    }

    fn done(&mut self, interval: Duration) -> Duration {
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let left = until_next(interval, since_epoch);
        self.due = Some(Instant::now() + left);
        left
    }
}

/// Changes nothing but the time, unless the interval has changed.
async fn touch(client: &Client, node: &str, interval: Duration) -> Result<(), Error> {
    let spec = json!({"renewTime": stamp(), "leaseDurationSeconds": duration_seconds(interval)});
    let patch = Patch::Merge(json!({"spec": spec}));
    let lease: Result<Lease, Error> = client.patch(Some(NAMESPACE), node, &patch).await;
    lease.map(|_| ())
}

async fn create(
    client: &Client,
    node: &str,
    node_uid: &str,
    interval: Duration,
) -> Result<(), Error> {
    let lease = Lease {
        metadata: ObjectMeta {
            name: Some(node.to_owned()),
            namespace: Some(NAMESPACE.to_owned()),
            owner_references: Some(vec![OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Node".to_owned(),
                name: node.to_owned(),
                uid: node_uid.to_owned(),
                ..OwnerReference::default()
            }]),
            ..ObjectMeta::default()
        },
        spec: Some(LeaseSpec {
            holder_identity: Some(node.to_owned()),
            lease_duration_seconds: Some(duration_seconds(interval)),
            renew_time: Some(stamp()),
            ..LeaseSpec::default()
        }),
    };
    match client.create(&lease).await {
        Ok(_) => Ok(()),
        // It is there from an earlier run of this node.
        Err(error) if error.is_already_exists() => touch(client, node, interval).await,
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_fall_on_multiples_of_the_interval() {
        for (now, left) in [
            (40_000, 20_000),
            (43_500, 16_500),
            (59_800, 200),
            (59_990, 20_010),
        ] {
            let found = until_next(Duration::from_secs(20), Duration::from_millis(now));
            assert_eq!(found, Duration::from_millis(left), "at {now} ms");
        }
    }
}
