//! Extended resources that devices back: turns what a pod's containers request into a ResourceClaim.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ContainerExtendedResourceRequest as RequestMapping, Pod};
use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use sampan_api::devices::{CLASS_RESOURCE_PREFIX, extended_claim_name};
use sampan_api::{Quantity, is_extended_resource};

use super::request::ClaimRequests;
use crate::pod_info::PodInfo;

/// Marks the generated claim.
const ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";

/// What a pod requests of one extended resource, as the requests of a claim.
#[derive(Debug, Clone, PartialEq)]
pub struct ExtendedResource {
    pub name: String,
    /// The number of devices, by request name.
    requests: BTreeMap<String, i64>,
    /// The requests whose devices each container gets.
    mappings: Vec<RequestMapping>,
}

/// What one container requests of one extended resource.
struct ContainerRequest<'a> {
    container: &'a str,
    name: String,
    count: i64,
    /// False for an init container that ends before the next container starts.
    is_long_lived: bool,
}

impl ExtendedResource {
    /// The extended resources that a pod requests, sorted by name.
    pub fn all_of(pod: &Pod) -> Vec<Self> {
        let Some(spec) = &pod.spec else {
            return Vec::new();
        };
        let init = spec.init_containers.as_deref().unwrap_or_default();

        let mut by_resource = BTreeMap::<&str, Vec<ContainerRequest<'_>>>::new();
        for (position, container) in init.iter().chain(&spec.containers).enumerate() {
            let requests = container
                .resources
                .iter()
                .flat_map(|resources| resources.requests.iter().flatten());
            for (index, (resource, amount)) in requests.enumerate() {
                if (is_extended_resource(resource) || resource.starts_with(CLASS_RESOURCE_PREFIX))
                    && let Ok(count @ 1..) = amount.0.parse().map(Quantity::value)
                {
                    by_resource
                        .entry(resource)
                        .or_default()
                        .push(ContainerRequest {
                            container: &container.name,
                            name: format!("container-{position}-request-{index}"),
                            count,
                            is_long_lived: position >= init.len()
                                || container.restart_policy.as_deref() == Some("Always"),
                        });
                }
            }
        }
        by_resource
            .iter()
            .map(|(name, containers)| Self::new(name, containers))
            .collect()
    }

    /// A long-lived container gets devices of its own. An init container borrows those of the containers that start after
    /// it, and the init containers that need more share one request for the largest shortfall.
    fn new(name: &str, containers: &[ContainerRequest<'_>]) -> Self {
        let mapping = |user: &ContainerRequest<'_>, owner: &ContainerRequest<'_>| RequestMapping {
            container_name: user.container.to_owned(),
            request_name: owner.name.clone(),
            resource_name: name.to_owned(),
        };
        let mut requests = BTreeMap::new();
        let mut mappings = Vec::new();
        let mut shortfalls = Vec::new();

        for (index, user) in containers.iter().enumerate() {
            if user.is_long_lived {
                requests.insert(user.name.clone(), user.count);
            }
            let mut owners = containers[index..]
                .iter()
                .filter(|owner| owner.is_long_lived);
            let mut missing = user.count;
            while missing > 0
                && let Some(owner) = owners.next()
            {
                mappings.push(mapping(user, owner));
                missing -= owner.count;
            }
            if missing > 0 {
                shortfalls.push((user, missing));
            }
        }

        if let Some((owner, count)) = shortfalls.iter().rev().max_by_key(|(_, missing)| *missing) {
            requests.insert(owner.name.clone(), *count);
            mappings.extend(shortfalls.iter().map(|(user, _)| mapping(user, owner)));
        }
        Self {
            name: name.to_owned(),
            requests,
            mappings,
        }
    }
}

/// The claim for a pod's extended resources on one node. It is not stored yet.
pub(super) struct GeneratedClaim {
    pub claim: Arc<ResourceClaim>,
    pub compiled: Arc<ClaimRequests>,
    pub mappings: Vec<RequestMapping>,
}

impl GeneratedClaim {
    /// Takes each resource with the name of its class; `None` if there are none.
    pub(super) fn new<'a>(
        pod: &PodInfo,
        resources: impl Iterator<Item = (&'a ExtendedResource, &'a str)>,
    ) -> Option<Self> {
        let mut requests = Vec::new();
        let mut mappings = Vec::new();
        for (resource, class) in resources {
            mappings.extend_from_slice(&resource.mappings);
            requests.extend(resource.requests.iter().map(|(name, count)| DeviceRequest {
                name: name.clone(),
                exactly: Some(ExactDeviceRequest {
                    device_class_name: class.to_owned(),
                    allocation_mode: Some("ExactCount".to_owned()),
                    count: Some(*count),
                    ..ExactDeviceRequest::default()
                }),
                first_available: None,
            }));
        }
        if requests.is_empty() {
            return None;
        }
        requests.sort_by(|left, right| left.name.cmp(&right.name));

        let spec = ResourceClaimSpec {
            devices: Some(DeviceClaim {
                requests: Some(requests),
                ..DeviceClaim::default()
            }),
        };
        Some(Self {
            compiled: ClaimRequests::new(&spec),
            claim: Arc::new(ResourceClaim {
                metadata: claim_metadata(pod),
                spec: Some(spec),
                status: None,
            }),
            mappings,
        })
    }
}

fn claim_metadata(pod: &PodInfo) -> ObjectMeta {
    ObjectMeta {
        name: Some(extended_claim_name(&pod.name, &pod.uid)),
        namespace: Some(pod.namespace.clone()),
        annotations: Some([(ANNOTATION.to_owned(), "true".to_owned())].into()),
        owner_references: Some(vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Pod".to_owned(),
            name: pod.name.clone(),
            uid: pod.uid.to_string(),
            controller: Some(true),
            block_owner_deletion: None,
        }]),
        ..ObjectMeta::default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::resources::Requests;

    #[test]
    fn init_containers_borrow_the_devices_of_later_containers() {
        let container = |name: &str, count: &str| json!({"name": name, "resources": {"requests": {"cpu": "1", "x.test/gpu": count}}});
        let mut sidecar = container("sidecar", "1");
        sidecar["restartPolicy"] = json!("Always");
        let pod = json!({"spec": {"initContainers": [container("early", "4"), sidecar, container("late", "4")],
            "containers": [container("main", "2"), container("none", "0")]}});
        let pod = serde_json::from_value(pod).unwrap();

        let resources = ExtendedResource::all_of(&pod);
        assert_eq!(resources.len(), 1);
        let gpus = &resources[0];
        assert_eq!(
            gpus.requests.values().sum::<i64>(),
            Requests::of(&pod).exact.scalar("x.test/gpu")
        );

        for (name, owners) in [
            ("early", &[1, 3, 2][..]),
            ("sidecar", &[1]),
            ("late", &[3, 2]),
            ("main", &[3]),
            ("none", &[]),
        ] {
            let mapped = gpus
                .mappings
                .iter()
                .filter(|mapping| mapping.container_name == name);
            let mapped: Vec<_> = mapped.map(|mapping| mapping.request_name.clone()).collect();
            let expected = owners
                .iter()
                .map(|owner| format!("container-{owner}-request-1"));
            assert_eq!(mapped, Vec::from_iter(expected), "{name}");
        }
    }
}
