//! Evicts pods whose devices have `NoExecute` taints that their claims do not tolerate, or no longer tolerate.
//!
//! Watches pods, ResourceClaims, ResourceSlices and DeviceTaintRules; marks and deletes pods.
//! Upstream counterpart: `pkg/controller/devicetainteviction`.

pub mod rule_status;

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    Device, DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, DeviceToleration,
    ResourceClaim, ResourceSlice,
};
use parking_lot::Mutex;
use sampan_client::claims::{claim_names, is_reserved_for, rule_selects, tolerates};
use sampan_client::runtime::{Controller, EventNote, Plan, Watches};
use sampan_client::{Lister, ObjectKey};

use crate::tainteviction::evict;
use crate::{Settings, owner, pods};

const EVENT: &str = "DeviceTaintManagerEviction";
const NO_EXECUTE: &str = "NoExecute";

pub struct DeviceTaintController {
    pods: Lister<Pod>,
    claims: Lister<ResourceClaim>,
    slices: Lister<ResourceSlice>,
    rules: Lister<DeviceTaintRule>,
    /// UIDs of the pods with a pending eviction, so that its cancellation can be reported.
    due: Mutex<BTreeMap<ObjectKey, String>>,
}

pub struct Observed {
    pod: Arc<Pod>,
    deadline: Option<Timestamp>,
    was_due: bool,
}

impl Controller<Settings> for DeviceTaintController {
    const NAME: &'static str = "device-taint-eviction-controller";

    type Observed = Observed;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        let claims = watches.mapped::<ResourceClaim>(|change| {
            change.states().flat_map(|claim| users(claim)).collect()
        });
        let known = claims.clone();
        let slices = watches.mapped::<ResourceSlice>(move |change| {
            let has_taints = |slice: &Arc<ResourceSlice>| {
                slice
                    .spec
                    .devices
                    .iter()
                    .flatten()
                    .flat_map(evicting)
                    .next()
                    .is_some()
            };
            if !change.states().any(has_taints) {
                return Vec::new();
            }
            let mut claims = known.list(None);
            claims.retain(|claim| devices(claim).any(|device| is_of_pool(change.object(), device)));
            claims.iter().flat_map(|claim| users(claim)).collect()
        });
        let known = claims.clone();
        let rules = watches.mapped::<DeviceTaintRule>(move |change| {
            let mut claims = known.list(None);
            claims.retain(|claim| change.states().any(|rule| selects_claim(rule, claim)));
            claims.iter().flat_map(|claim| users(claim)).collect()
        });
        let pods = watches.mapped::<Pod>(|change| {
            let pod = change.object();
            Vec::from_iter(
                claim_names(pod)
                    .next()
                    .map(|_| ObjectKey::of(&pod.metadata)),
            )
        });
        Self {
            pods,
            claims,
            slices,
            rules,
            due: Mutex::default(),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
        let due = || self.due.lock();
        let before = due().remove(key);
        let pod = self
            .pods
            .get_key(key)
            .filter(|pod| pods::is_active(pod) && !pods::node_name(pod).is_empty())?;
        let uid = owner::uid(&pod.metadata);
        let slices = self.slices.list(None);
        let rules = self.rules.list(None);
        let deadline = claim_names(&pod)
            .filter_map(|name| self.claims.get(key.namespace(), name))
            .filter(|claim| is_reserved_for(claim, uid))
            .filter_map(|claim| {
                devices(&claim)
                    .filter_map(|device| deadline(device, &slices, &rules))
                    .min()
            })
            .min();
        if deadline.is_some() {
            due().insert(key.clone(), uid.to_owned());
        }
        Some(Observed {
            was_due: before.as_deref() == Some(uid),
            pod,
            deadline,
        })
    }

    fn reconcile(observed: &Observed, now: Timestamp) -> Plan {
        let mut plan = Plan::default();
        let pod = &*observed.pod;
        let note = |message| EventNote::normal(pod, EVENT, message);
        match observed.deadline {
            None if observed.was_due => plan.events.push(note("Cancelling deletion")),
            None => {}
            Some(at) if at > now => plan.requeue_within(pods::until(now, at)),
            Some(_) => {
                plan.events.push(note("Marking for deletion"));
                let message = "Device Taint manager: deleting due to NoExecute taint";
                evict(pod, "DeletionByDeviceTaintManager", message, now, &mut plan);
            }
        }
        plan
    }
}

fn users(claim: &ResourceClaim) -> impl Iterator<Item = ObjectKey> {
    let namespace = claim.metadata.namespace.as_deref().unwrap_or_default();
    let all = claim
        .status
        .iter()
        .flat_map(|status| status.reserved_for.iter().flatten());
    all.filter(|user| user.resource == "pods")
        .map(move |user| ObjectKey::new(namespace, user.name.as_str()))
}

fn devices(claim: &ResourceClaim) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    let status = claim.status.iter();
    status
        .filter_map(|status| {
            status
                .allocation
                .as_ref()?
                .devices
                .as_ref()?
                .results
                .as_ref()
        })
        .flatten()
}

fn is_of_pool(slice: &ResourceSlice, device: &DeviceRequestAllocationResult) -> bool {
    slice.spec.driver == device.driver && slice.spec.pool.name == device.pool
}

fn evicting(device: &Device) -> impl Iterator<Item = &DeviceTaint> {
    device
        .taints
        .iter()
        .flatten()
        .filter(|taint| taint.effect == NO_EXECUTE)
}

fn selects(rule: &DeviceTaintRule, used: &DeviceRequestAllocationResult) -> bool {
    rule_selects(rule, &used.driver, &used.pool, &used.device)
}

fn selects_claim(rule: &DeviceTaintRule, claim: &ResourceClaim) -> bool {
    devices(claim).any(|used| selects(rule, used))
}

/// An allocated device as the newest generation of its pool lists it.
fn published<'a>(
    used: &DeviceRequestAllocationResult,
    slices: &'a [Arc<ResourceSlice>],
) -> Option<&'a Device> {
    let pool = || slices.iter().filter(|slice| is_of_pool(slice, used));
    let newest = pool().map(|slice| slice.spec.pool.generation).max()?;
    pool()
        .filter(|slice| slice.spec.pool.generation == newest)
        .flat_map(|slice| slice.spec.devices.iter().flatten())
        .find(|device| device.name == used.device)
}

/// When the device's toleration ends; `None` means never. Rules also apply to a device that is no longer published.
fn deadline(
    used: &DeviceRequestAllocationResult,
    slices: &[Arc<ResourceSlice>],
    rules: &[Arc<DeviceTaintRule>],
) -> Option<Timestamp> {
    let from_driver = published(used, slices).into_iter().flat_map(evicting);
    let from_rules = rules
        .iter()
        .filter(|rule| rule.spec.taint.effect == NO_EXECUTE && selects(rule, used))
        .map(|rule| &rule.spec.taint);

    let tolerations = used.tolerations.as_deref().unwrap_or_default();
    from_driver
        .chain(from_rules)
        .filter_map(|taint| borne_until(taint, tolerations))
        .min()
}

/// One unlimited toleration is enough; otherwise the shortest counts.
fn borne_until(taint: &DeviceTaint, tolerations: &[DeviceToleration]) -> Option<Timestamp> {
    let fitting = tolerations.iter().filter(|one| tolerates(one, taint));
    let seconds = fitting
        .map(|one| one.toleration_seconds)
        .min()
        .unwrap_or(Some(0))?;
    let since = taint
        .time_added
        .as_ref()
        .map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    since
        .checked_add(SignedDuration::from_secs(seconds.max(0)))
        .ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::{at, object, pod};

    /// Each effect is that of the taint in one generation of the pool.
    fn end(effects: &[&str], tolerations: Value) -> Option<Timestamp> {
        let slice = |(generation, effect)| {
            let taint =
                json!({"key": "hot", "effect": effect, "timeAdded": "1970-01-01T00:01:40Z"});
            Arc::new(object(
                json!({"spec": {"driver": "d", "devices": [{"name": "gpu", "taints": [taint]}],
                "pool": {"name": "p", "generation": generation, "resourceSliceCount": 1}}}),
            ))
        };
        let slices: Vec<_> = effects.iter().enumerate().map(slice).collect();
        let used = json!({"request": "r", "driver": "d", "pool": "p", "device": "gpu", "tolerations": tolerations});
        deadline(&object(used), &slices, &[])
    }

    #[test]
    fn a_device_is_used_as_long_as_its_taints_are_tolerated() {
        let bears = |seconds: Option<i64>| json!({"key": "hot", "effect": NO_EXECUTE, "tolerationSeconds": seconds});
        assert_eq!(end(&[NO_EXECUTE], json!([{"key": "cold"}])), Some(at(100)));
        assert_eq!(
            end(&[NO_EXECUTE], json!([bears(Some(60)), bears(Some(30))])),
            Some(at(130))
        );
        assert_eq!(
            end(&[NO_EXECUTE], json!([bears(Some(60)), bears(None)])),
            None
        );
        assert_eq!(end(&[NO_EXECUTE, "NoSchedule"], json!([])), None);
    }

    #[test]
    fn only_a_no_execute_rule_that_selects_the_device_evicts() {
        let end = |device: &str, effect: &str| {
            let rule = json!({"spec": {"deviceSelector": {"device": device},
                "taint": {"key": "hot", "effect": effect, "timeAdded": "1970-01-01T00:01:40Z"}}});
            let used =
                json!({"device": "gpu", "tolerations": [{"key": "hot", "tolerationSeconds": 30}]});
            deadline(&object(used), &[], &[Arc::new(object(rule))])
        };
        assert_eq!(end("gpu", NO_EXECUTE), Some(at(130)));
        assert_eq!(end("gpu", "None"), None);
        assert_eq!(end("other", NO_EXECUTE), None);
    }

    #[test]
    fn pods_go_at_their_time_or_hear_that_they_stay() {
        let plan = |deadline| {
            let observed = Observed {
                pod: Arc::new(pod("ns", "web")),
                deadline,
                was_due: true,
            };
            DeviceTaintController::reconcile(&observed, at(100))
        };
        assert_eq!(plan(Some(at(130))).to_string(), "; again in 30s");
        assert_eq!(plan(Some(at(100))).lines()[1], "delete pods ns/web");
        assert_eq!(plan(None).events[0].message, "Cancelling deletion");
    }
}
