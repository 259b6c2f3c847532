//! Triggers a recount of a ResourceQuota when usage may have dropped or has never been counted.
//!
//! Only the API server knows which writes are charged but not yet stored, so it does the counting; this controller
//! decides when (decision record 100). Creations need no recount, because admission charged them.

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota, Service};
use k8s_openapi::api::resource::v1::DeviceClass;
use sampan_api::quota::Subject;
use sampan_client::client::target_of;
use sampan_client::{
    Change, Client, Error, ListParams, Lister, ObjectKey, Queue, Resource, json, runtime,
};
use serde_json::{Value, json};

use crate::context::Context;
use crate::pods;

pub const NAME: &str = "resourcequota-controller";
const WORKERS: usize = 4;
/// After this many consecutive conflicts, the queue retries with back-off.
const MAX_ATTEMPTS: usize = 16;
/// Debounces recounts: each takes time proportional to the number of objects.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Fields that decide for which quotas an object counts, and until when.
const DECIDING: [&str; 5] = [
    "/metadata/deletionTimestamp",
    "/spec/activeDeadlineSeconds",
    "/spec/volumeAttributesClassName",
    "/status/currentVolumeAttributesClassName",
    "/status/modifyVolumeStatus",
];

/// Runs until shutdown. Deletions of every kind matter, so it is not a [`Controller`](sampan_client::runtime::Controller), but
/// it uses the same queue.
pub async fn run(context: Arc<Context>) {
    let queue: Queue<ObjectKey> = Queue::new();
    let quotas = context.informers.lister::<ResourceQuota>();
    let own = queue.clone();
    quotas.on_change(move |change| {
        if let Change::Applied { old, new } = change
            && (old.is_none() || is_uncounted(new))
        {
            own.add(ObjectKey::of(&new.metadata));
        }
    });
    let waker = Waker {
        quotas: quotas.clone(),
        queue: queue.clone(),
    };
    let departed = waker.clone();
    context
        .departures
        .on_deletion(move |namespace| departed.wake(namespace));
    waker.follow::<Pod>(&context);
    waker.follow::<Service>(&context);
    waker.follow::<PersistentVolumeClaim>(&context);
    // A class decides which extended resource its claims count as.
    context
        .informers
        .lister::<DeviceClass>()
        .on_change(move |_| waker.wake(None));
    quotas.synced().await;
    let client = (context.client_of)(NAME);
    let pods = context.informers.lister::<Pod>();
    pods.synced().await;
    let clock = Arc::clone(&context);
    runtime::work(
        NAME,
        WORKERS,
        context.runtime(),
        queue,
        move |key: ObjectKey| {
            let (client, quota, pods) = (client.clone(), quotas.get_key(&key), pods.clone());
            let now = clock.now();
            async move {
                let Some(quota) = quota else {
                    return Ok(None);
                };
                count(&client, &quota).await?;
                Ok(next_overdue(&pods.deleting(key.namespace()), now))
            }
        },
    )
    .await;
}

/// Puts quotas on the queue.
#[derive(Clone)]
struct Waker {
    quotas: Lister<ResourceQuota>,
    queue: Queue<ObjectKey>,
}

impl Waker {
    fn wake(&self, namespace: Option<&str>) {
        for quota in self.quotas.list(namespace) {
            self.queue
                .add_after(ObjectKey::of(&quota.metadata), DEBOUNCE);
        }
    }

    /// Watches a kind whose usage can drop while the object exists.
    fn follow<K: Resource>(&self, context: &Context) {
        let waker = self.clone();
        context.informers.lister::<K>().on_change(move |change| {
            let Change::Applied {
                old: Some(old),
                new,
            } = change
            else {
                return;
            };
            let namespace = new.metadata().namespace.as_deref();
            let limited = !waker.quotas.list(namespace).is_empty();
            if limited
                && costs_other(
                    &json::to_value(&**old),
                    &json::to_value(&**new),
                    K::GROUP,
                    K::URL_PATH_SEGMENT,
                )
            {
                waker.wake(namespace);
            }
        });
    }
}

/// Whether an object's quota usage has changed.
fn costs_other(old: &Value, new: &Value, group: &str, plural: &str) -> bool {
    let subject = Subject { group, plural };
    let now = Timestamp::UNIX_EPOCH;
    subject.usage(old, now) != subject.usage(new, now)
        || DECIDING
            .iter()
            .any(|field| old.pointer(field) != new.pointer(field))
}

/// Whether `status.hard` differs from `spec.hard`, or `status.used` lacks an entry.
fn is_uncounted(quota: &ResourceQuota) -> bool {
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.as_ref());
    let status = quota.status.as_ref();
    let counted = status.and_then(|status| status.hard.as_ref());
    let used = status.and_then(|status| status.used.as_ref());
    let complete = |name: &String| used.is_some_and(|used| used.contains_key(name));
    hard != counted || !hard.is_none_or(|hard| hard.keys().all(complete))
}

/// A pod that outlasts its grace period, as on a lost node, stops counting without any watch event.
fn next_overdue(all: &[Arc<Pod>], now: Timestamp) -> Option<Duration> {
    let overdue = |pod: &Arc<Pod>| {
        let grace = pod
            .metadata
            .deletion_grace_period_seconds?
            .saturating_add(1);
        pod.metadata
            .deletion_timestamp
            .as_ref()?
            .0
            .checked_add(SignedDuration::from_secs(grace))
            .ok()
    };
    let next = all
        .iter()
        .filter_map(overdue)
        .filter(|at| *at > now)
        .min()?;
    Some(pods::until(now, next))
}

/// Admission updates a quota constantly, so the cached one may be stale; on a conflict the live one is read at once.
async fn count(client: &Client, cached: &ResourceQuota) -> Result<(), Error> {
    let key = ObjectKey::of(&cached.metadata);
    let mut target = target_of::<ResourceQuota>(key.namespace(), Some(&key.name));
    target.subresource = Some("status".into());
    let mut object = json::to_value(cached);
    for attempt in 1.. {
        let hard = object["spec"]["hard"].clone();
        object["status"] = json!({"hard": if hard.is_null() { json!({}) } else { hard }});
        match client.update_raw(&target, object).await {
            Err(error) if error.is_conflict() && attempt < MAX_ATTEMPTS => {}
            Err(error) if error.is_not_found() => break,
            result => return result.map(drop),
        }
        // The role allows no get.
        let by_name = ListParams::fields(format!("metadata.name={}", key.name));
        let current = client.list::<ResourceQuota>(key.namespace(), &by_name);
        let Some(current) = current.await?.pop() else {
            break;
        };
        object = json::to_value(&current);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, object};

    #[test]
    fn a_pod_that_does_not_go_is_counted_out_after_its_grace() {
        let going = json!({"metadata": {"deletionTimestamp": "1970-01-01T00:01:40Z", "deletionGracePeriodSeconds": 30}});
        assert!(costs_other(&json!({}), &going, "", "pods"));
        let all = [Arc::new(object(going)), Arc::default()];
        assert_eq!(next_overdue(&all, at(100)), Some(Duration::from_secs(31)));
        assert_eq!(next_overdue(&all, at(131)), None);
    }

    #[test]
    fn a_claim_of_another_class_leaves_the_quota_of_the_old_one() {
        let claim = |class: &str| json!({"status": {"currentVolumeAttributesClassName": class}});
        assert!(costs_other(
            &claim("gold"),
            &claim("tin"),
            "",
            "persistentvolumeclaims"
        ));
    }

    #[test]
    fn what_is_to_be_counted() {
        let quota = |status: Value| -> ResourceQuota {
            serde_json::from_value(json!({"metadata": {"name": "q"},
                "spec": {"hard": {"pods": "1"}}, "status": status}))
            .unwrap_or_default()
        };
        assert!(is_uncounted(&quota(json!({}))));
        assert!(is_uncounted(&quota(
            json!({"hard": {"pods": "2"}, "used": {"pods": "0"}})
        )));
        assert!(is_uncounted(&quota(
            json!({"hard": {"pods": "1"}, "used": {}})
        )));
        assert!(!is_uncounted(&quota(
            json!({"hard": {"pods": "1"}, "used": {"pods": "0"}})
        )));
    }

    #[test]
    fn pods_that_end_cost_less() {
        let pod = |phase: &str| json!({"spec": {"containers": [{"name": "c"}]}, "status": {"phase": phase}});
        assert!(costs_other(&pod("Running"), &pod("Succeeded"), "", "pods"));
        assert!(!costs_other(&pod("Pending"), &pod("Running"), "", "pods"));
    }
}
