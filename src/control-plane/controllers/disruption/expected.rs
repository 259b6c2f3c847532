//! Computes the expected pod count of a PodDisruptionBudget.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::core::v1::{Pod, ReplicationController};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use sampan_api::{Registry, Target};
use sampan_client::{Error, Lister};

use crate::deployment::scaled;
use crate::owner;

/// The sources of the owners' desired replicas.
pub(super) struct Scales {
    pub(super) deployments: Lister<Deployment>,
    pub(super) replica_sets: Lister<ReplicaSet>,
    pub(super) controllers: Lister<ReplicationController>,
    pub(super) stateful_sets: Lister<StatefulSet>,
    pub(super) registry: Arc<Registry>,
}

/// The desired replicas of some pods' owners.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ExpectedPods {
    /// The total for the cached owners.
    pub(super) pods: Result<i32, String>,
    /// Owners whose scale must be read from the API server.
    pub(super) others: Vec<UncachedOwner>,
    /// Some pods have no controller; they are not counted.
    pub(super) unmanaged: bool,
}

/// An uncached owner with a scale subresource.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct UncachedOwner {
    uid: String,
    /// One of its pods.
    pod: String,
    pub(super) scale: Target,
}

impl Scales {
    /// The sum over the different owners of these pods.
    pub(super) fn of(&self, pods: &[Arc<Pod>]) -> ExpectedPods {
        let mut expected = ExpectedPods {
            pods: Ok(0),
            others: Vec::new(),
            unmanaged: false,
        };
        let mut known = HashSet::new();
        let mut sizes: BTreeMap<String, i32> = BTreeMap::new();
        for pod in pods {
            let Some(reference) = owner::controller_of(&pod.metadata) else {
                expected.unmanaged = true;
                continue;
            };
            if !known.insert(reference.uid.as_str()) {
                continue;
            }
            let namespace = pod.metadata.namespace.as_deref();
            if let Some((uid, size)) = self.size(namespace, reference) {
                sizes.insert(uid, size);
                continue;
            }
            match self.scale_of(namespace, reference) {
                Ok(scale) => expected.others.push(UncachedOwner {
                    uid: reference.uid.clone(),
                    pod: owner::name(&pod.metadata).to_owned(),
                    scale,
                }),
                Err(why) => {
                    expected.pods = Err(why);
                    return expected;
                }
            }
        }
        expected.pods = Ok(sizes.into_values().fold(0, i32::saturating_add));
        expected
    }

    /// The UID and replicas of the topmost owner, if its kind is cached.
    fn size(&self, namespace: Option<&str>, reference: &OwnerReference) -> Option<(String, i32)> {
        let name = &reference.name;
        let is_it = |metadata: &ObjectMeta| metadata.uid.as_ref() == Some(&reference.uid);
        let size = |replicas: Option<i32>| Some((reference.uid.clone(), replicas.unwrap_or(1)));
        if owner::refers_to::<ReplicaSet>(reference) {
            let set = self.replica_sets.get(namespace, name);
            let set = set.filter(|set| is_it(&set.metadata))?;
            let parent = owner::controller_of(&set.metadata);
            let Some(parent) = parent.filter(|one| owner::refers_to::<Deployment>(one)) else {
                return size(set.spec.replicas);
            };
            let deployment = self.deployments.get(namespace, &parent.name)?;
            if deployment.metadata.uid.as_ref() != Some(&parent.uid) {
                return None;
            }
            let replicas = deployment.spec.replicas.unwrap_or(1);
            return Some((parent.uid.clone(), replicas));
        }
        if owner::refers_to::<ReplicationController>(reference) {
            let controller = self.controllers.get(namespace, name);
            let controller = controller.filter(|one| is_it(&one.metadata))?;
            return size(controller.spec.as_ref()?.replicas);
        }
        if owner::refers_to::<StatefulSet>(reference) {
            let set = self.stateful_sets.get(namespace, name);
            let set = set.filter(|set| is_it(&set.metadata))?;
            return size(set.spec.replicas);
        }
        None
    }

    /// The scale subresource of an uncached owner.
    fn scale_of(
        &self,
        namespace: Option<&str>,
        reference: &OwnerReference,
    ) -> Result<Target, String> {
        let (api_version, kind) = (&reference.api_version, &reference.kind);
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let rows = self.registry.snapshot();
        let row = rows.by_kind(group, version, kind);
        let row =
            row.ok_or_else(|| format!("no matches for kind {kind:?} in version {api_version:?}"))?;
        if row.subresource("scale").is_none() {
            let name = match row.group() {
                "" => row.plural.to_string(),
                group => format!("{}.{group}", row.plural),
            };
            return Err(format!("{name} does not implement the scale subresource"));
        }
        Ok(Target {
            resource: row.storage_gvr(),
            namespace: namespace.filter(|_| row.is_namespaced()).map(str::to_owned),
            name: Some(reference.name.clone()),
            subresource: Some("scale".into()),
        })
    }
}

impl ExpectedPods {
    /// Adds the scale responses for the uncached owners.
    pub(super) fn add(&mut self, answers: Vec<Result<Bytes, Error>>) {
        for (other, answer) in std::mem::take(&mut self.others).iter().zip(answers) {
            let size = other.size(answer);
            let pods = std::mem::replace(&mut self.pods, Ok(0));
            self.pods = pods.and_then(|pods| Ok(pods.saturating_add(size?)));
        }
    }
}

impl UncachedOwner {
    fn size(&self, answer: Result<Bytes, Error>) -> Result<i32, String> {
        let nobody = || format!("found no controllers for pod {:?}", self.pod);
        let scale = answer.map_err(|error| match error.is_not_found() {
            true => nobody(),
            false => error.to_string(),
        })?;
        let scale: Scale = serde_json::from_slice(&scale).map_err(|error| error.to_string())?;
        if scale.metadata.uid.as_ref() != Some(&self.uid) {
            return Err(nobody());
        }
        Ok(scale.spec.and_then(|spec| spec.replicas).unwrap_or(0))
    }
}

pub(super) struct Counts {
    pub(super) pods: i32,
    pub(super) desired: i32,
}

/// Whether the budget depends on the owners' desired replicas.
pub(super) fn needs_owners(budget: &PodDisruptionBudget) -> bool {
    budget.spec.as_ref().is_some_and(|spec| {
        spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
    })
}

/// An integer `minAvailable` needs no owners; every other budget is relative to their desired replicas.
pub(super) fn counts(
    spec: &PodDisruptionBudgetSpec,
    present: i32,
    wanted: &Result<i32, String>,
) -> Result<Counts, String> {
    if let Some(most) = &spec.max_unavailable {
        let pods = wanted.clone()?;
        let desired = (pods - scaled(most, pods, true)).max(0);
        return Ok(Counts { pods, desired });
    }
    match &spec.min_available {
        Some(IntOrString::Int(desired)) => Ok(Counts {
            pods: present,
            desired: *desired,
        }),
        Some(share) => {
            let pods = wanted.clone()?;
            let desired = scaled(share, pods, true);
            Ok(Counts { pods, desired })
        }
        None => Ok(Counts {
            pods: 0,
            desired: 0,
        }),
    }
}
