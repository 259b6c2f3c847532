//! Storage protection: removes the finalizer of a deleted storage object once it is no longer in use.
//!
//! Claims wait for the pods that mount them, volumes for the claim they are bound to, and VolumeAttributesClasses for
//! the claims and volumes that name them. Admission adds the finalizers, and these controllers restore them.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use sampan_client::runtime::{Action, Controller, ObjectQuery, Plan, Step, Watches, WriteMode};
use sampan_client::volume_claims::claims_of;
use sampan_client::{Lister, ObjectKey, Resource};
use serde_json::json;

use crate::{Settings, owner, pods};

/// Restores the finalizer if an update has dropped it, as `kubectl replace` does. Removes it if the object is being
/// deleted and is unused according to both the cache and the API server.
fn protect<K: Resource>(object: &K, finalizer: &str, used: bool, users: &[ObjectQuery]) -> Plan {
    let mut plan = Plan::default();
    let metadata = object.metadata();
    let mut finalizers = metadata.finalizers.clone().unwrap_or_default();
    let is_protected = finalizers.iter().any(|name| name == finalizer);
    let is_deleting = owner::is_deleting(metadata);
    if !is_protected && !is_deleting {
        finalizers.push(finalizer.to_owned());
    } else if is_protected && is_deleting && !used {
        finalizers.retain(|name| name != finalizer);
    } else {
        return plan;
    }

    let change = json!({"metadata": {"finalizers": finalizers}});
    let mut step = Step::from(Action::write::<K>(
        &ObjectKey::of(metadata),
        WriteMode::Put,
        change,
    ));
    if is_deleting {
        step.only_without = users.to_vec();
    }
    plan.push(step);
    plan
}

pub struct ClaimProtection {
    claims: Lister<PersistentVolumeClaim>,
    pods: Lister<Pod>,
}

/// An object, and whether it is in use.
pub struct Protected<K> {
    object: Arc<K>,
    used: bool,
}

/// Whether the pod blocks the claim's deletion. An unscheduled pod does not: it cannot be scheduled while its claim is
/// being deleted, so the two would deadlock.
pub(crate) fn uses(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    let name = owner::name(&claim.metadata);
    let is_own = owner::is_controlled_by(&claim.metadata, owner::uid(&pod.metadata));
    let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref());
    let mut volumes = volumes.unwrap_or_default().iter();
    !pods::node_name(pod).is_empty()
        && volumes.any(|volume| match &volume.persistent_volume_claim {
            Some(source) => source.claim_name == name,
            None => {
                let made_for = format!("{}-{}", owner::name(&pod.metadata), volume.name);
                volume.ephemeral.is_some() && made_for == name && is_own && !is_shut_down(pod)
            }
        })
}

/// The kubelet is done with the pod; only finalizers remain, which may be waiting for the claim.
fn is_shut_down(pod: &Pod) -> bool {
    owner::is_deleting(&pod.metadata) && pod.metadata.deletion_grace_period_seconds == Some(0)
}

impl Controller<Settings> for ClaimProtection {
    const NAME: &'static str = "persistentvolumeclaim-protection-controller";
    const IDENTITY: &'static str = "pvc-protection-controller";
    const WORKERS: usize = 1;

    type Observed = Protected<PersistentVolumeClaim>;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        Self {
            claims: watches.primary::<PersistentVolumeClaim>(),
            pods: watches.mapped::<Pod>(|change| {
                let mut keys = Vec::new();
                for pod in change.states() {
                    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
                    let claims = claims_of(pod).into_iter();
                    keys.extend(claims.map(|claim| ObjectKey::new(namespace.clone(), claim)));
                }
                keys
            }),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Self::Observed> {
        let object = self.claims.get_key(key)?;
        // Usage only matters during deletion, and there may be many pods.
        let used = owner::is_deleting(&object.metadata)
            && self
                .pods
                .list(key.namespace())
                .iter()
                .any(|pod| uses(pod, &object));
        Some(Protected { object, used })
    }

    fn reconcile(observed: &Self::Observed, _: Timestamp) -> Plan {
        let claim = Arc::clone(&observed.object);
        let namespace = claim.metadata.namespace.clone();
        let users = ObjectQuery::new(namespace.as_deref(), None, move |pod: &Pod| {
            uses(pod, &claim)
        });
        protect(
            &*observed.object,
            "kubernetes.io/pvc-protection",
            observed.used,
            &[users],
        )
    }
}

pub struct VolumeProtection {
    volumes: Lister<PersistentVolume>,
}

impl Controller<Settings> for VolumeProtection {
    const NAME: &'static str = "persistentvolume-protection-controller";
    const IDENTITY: &'static str = "pv-protection-controller";
    const WORKERS: usize = 1;

    type Observed = Protected<PersistentVolume>;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        Self {
            volumes: watches.primary::<PersistentVolume>(),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Self::Observed> {
        let object = self.volumes.get_key(key)?;
        let phase = object
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        let used = phase == Some("Bound");
        Some(Protected { object, used })
    }

    fn reconcile(observed: &Self::Observed, _: Timestamp) -> Plan {
        protect(
            &*observed.object,
            "kubernetes.io/pv-protection",
            observed.used,
            // No live check: the volume's own phase shows its use, and a stale write would conflict.
            &[],
        )
    }
}

pub struct ClassProtection {
    classes: Lister<VolumeAttributesClass>,
    claims: Lister<PersistentVolumeClaim>,
    volumes: Lister<PersistentVolume>,
}

fn classes_of_claim(claim: &PersistentVolumeClaim) -> Vec<String> {
    let spec = claim.spec.as_ref();
    let status = claim.status.as_ref();
    let target = status.and_then(|status| status.modify_volume_status.as_ref());
    [
        spec.and_then(|spec| spec.volume_attributes_class_name.clone()),
        status.and_then(|status| status.current_volume_attributes_class_name.clone()),
        target.and_then(|target| target.target_volume_attributes_class_name.clone()),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn class_of_volume(volume: &PersistentVolume) -> Option<String> {
    volume.spec.as_ref()?.volume_attributes_class_name.clone()
}

impl Controller<Settings> for ClassProtection {
    const NAME: &'static str = "volumeattributesclass-protection-controller";
    const WORKERS: usize = 1;

    type Observed = Protected<VolumeAttributesClass>;

    fn new(watches: &mut Watches<'_>, _: &Settings) -> Self {
        Self {
            classes: watches.primary::<VolumeAttributesClass>(),
            claims: watches.mapped::<PersistentVolumeClaim>(|change| {
                let names = change.states().flat_map(|claim| classes_of_claim(claim));
                names.map(ObjectKey::cluster).collect()
            }),
            volumes: watches.mapped::<PersistentVolume>(|change| {
                let names = change.states().filter_map(|volume| class_of_volume(volume));
                names.map(ObjectKey::cluster).collect()
            }),
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Self::Observed> {
        let object = self.classes.get_key(key)?;
        let is_of_claim =
            |claim: &Arc<PersistentVolumeClaim>| classes_of_claim(claim).contains(&key.name);
        let is_of_volume =
            |volume: &Arc<PersistentVolume>| class_of_volume(volume).as_ref() == Some(&key.name);
        let used = owner::is_deleting(&object.metadata)
            && (self.claims.list(None).iter().any(is_of_claim)
                || self.volumes.list(None).iter().any(is_of_volume));
        Some(Protected { object, used })
    }

    fn reconcile(observed: &Self::Observed, _: Timestamp) -> Plan {
        let class = owner::name(&observed.object.metadata).to_owned();
        let of_claims = class.clone();
        let users = [
            ObjectQuery::new(None, None, move |claim: &PersistentVolumeClaim| {
                classes_of_claim(claim).contains(&of_claims)
            }),
            ObjectQuery::new(None, None, move |volume: &PersistentVolume| {
                class_of_volume(volume).as_ref() == Some(&class)
            }),
        ];
        protect(
            &*observed.object,
            "kubernetes.io/vac-protection",
            observed.used,
            &users,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, object};

    #[test]
    fn what_is_deleted_and_unused_is_let_go() {
        let claim = |deleting: bool| -> Arc<PersistentVolumeClaim> {
            let mut value = json!({"metadata": {"namespace": "n", "name": "c", "uid": "u", "resourceVersion": "1",
                "finalizers": ["kubernetes.io/pvc-protection", "x/y"]}});
            if deleting {
                value["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:00:00Z");
            }
            Arc::new(object(value))
        };
        let plan = |deleting, used| {
            let object = claim(deleting);
            ClaimProtection::reconcile(&Protected { object, used }, at(0))
                .lines()
                .len()
        };
        assert_eq!(plan(true, false), 1);
        assert_eq!(plan(true, true) + plan(false, false), 0);
    }

    #[test]
    fn only_a_pod_with_a_node_needs_its_claims() {
        let pod = |node: &str, metadata: serde_json::Value| -> Pod {
            let mut pod = json!({"metadata": metadata, "spec": {"nodeName": node, "containers": [], "volumes": [
                {"name": "a", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "b", "ephemeral": {}}]}});
            pod["metadata"]["name"] = json!("p");
            pod["metadata"]["uid"] = json!("u");
            object(pod)
        };
        let claim = |name: &str, owner: &str| -> PersistentVolumeClaim {
            object(json!({"metadata": {"name": name, "ownerReferences": [
                {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": owner, "controller": true}]}}))
        };
        let runs = pod("n", json!({}));
        assert!(uses(&runs, &claim("c", "")) && uses(&runs, &claim("p-b", "u")));
        assert!(!uses(&runs, &claim("d", "u")) && !uses(&runs, &claim("p-b", "another")));
        assert!(
            !uses(&pod("", json!({})), &claim("c", "")),
            "it waits for a node"
        );
        let held =
            json!({"deletionTimestamp": "1970-01-01T00:00:00Z", "deletionGracePeriodSeconds": 0});
        let held = pod("n", held);
        assert!(!uses(&held, &claim("p-b", "u")) && uses(&held, &claim("c", "")));
    }

    #[test]
    fn a_finalizer_that_an_update_dropped_is_restored() {
        let plan = |metadata: serde_json::Value| {
            let object = Arc::new(object(json!({"metadata": metadata})));
            ClaimProtection::reconcile(&Protected { object, used: true }, at(0))
        };
        let restored = plan(json!({"name": "c", "finalizers": ["x/y"]}));
        assert!(restored.lines()[0].contains(r#"["x/y","kubernetes.io/pvc-protection"]"#));
        assert!(
            restored.actions[0].only_without.is_empty(),
            "also while it is in use"
        );
        let deleted = json!({"name": "c", "deletionTimestamp": "1970-01-01T00:00:00Z"});
        assert!(plan(deleted).is_nothing());
    }
}
